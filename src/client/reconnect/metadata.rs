//! Replays metadata operations, one request at a time.
//!
//! Each operation keeps its inode number and its time. The monitors refuse a change of a name that
//! would undo another machine's work, or that another machine has made already.

use std::fmt::Display;

use super::{Outcome, Reconnector};
use crate::losses::Loss;
use crate::reconnect::replay_plan::Skip;
use crate::session::change_error::ChangeError;
use crate::session::wrong_reply;
use okapifs_protocol::types::{Errno, FileKind, Ino, SessionId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::lost_attrs::LostAttrs;
use okapifs_protocol::wire::mutations::{HeldAttrs, Op, Reply};
use okapifs_protocol::wire::queries::Query;
use okapifs_runtime::sometimes;

impl Reconnector {
    pub(super) async fn replay_name(
        &self,
        session: SessionId,
        op: &DeferredOp,
        made_in: SessionId,
        skip: Option<Skip>,
    ) -> Outcome {
        if let Some(skip) = skip {
            return self.lose_name(op, skip);
        }
        let mut op = op.clone();
        if let DeferredOp::Make { create, .. } = &mut op {
            // A file from an earlier session gets its grant when its data is replayed.
            create.open &= made_in == session;
        }
        self.files.pin_if_used(&mut op);
        sometimes!("a name is replayed");
        match self.send(session, Op::Redo(op.clone())).await {
            Err(ChangeError::TryAgain) => Outcome::Interrupted,
            Ok(_) => Outcome::Applied,
            Err(_) if self.was_made(&op).await => {
                self.session.journal.drop_redone_op();
                Outcome::Applied
            }
            Err(ChangeError::Failed(Errno::Busy)) => {
                self.lose_name(&op, "another machine has written to the file or has it open")
            }
            Err(ChangeError::IN_DOUBT) => self.lose_name(&op, Skip::InDoubt),
            Err(error) => self.lose_name(&op, error),
        }
    }

    /// Returns true if the inode that `op` makes exists. A parked journal can be older than the
    /// cluster's state, because the power may have failed before it was deleted.
    async fn was_made(&self, op: &DeferredOp) -> bool {
        op.made().is_some() && self.session.ask_aside(Query::Attr { ino: op.ino() }).await.is_ok()
    }

    pub(super) async fn replay_attrs(
        &self,
        session: SessionId,
        lost: &LostAttrs,
        skip: Option<Skip>,
    ) -> Outcome {
        if let Some(skip) = skip {
            return self.lose_attrs(lost, skip);
        }
        match self.send(session, Op::RedoAttrs(Box::new(lost.clone()))).await {
            Err(ChangeError::TryAgain) => Outcome::Interrupted,
            Ok(Reply::Inode(is)) if lost.are_in(&is) => Outcome::Applied,
            Ok(Reply::Inode(_)) => self.lose_attrs(lost, OVERTAKEN),
            Ok(_) => self.lose_attrs(lost, wrong_reply()),
            Err(error) => self.lose_attrs(lost, error),
        }
    }

    pub(super) async fn send(&self, session: SessionId, op: Op) -> Result<Reply, ChangeError> {
        let mut replies = self.session.mutate_for_replay(session, vec![op]).await;
        replies.remove(0)
    }

    fn lose_name(&self, op: &DeferredOp, why: impl Display) -> Outcome {
        log::error!("{} is lost ({why}): check it, and do it again", described(op));
        self.flusher.spool.note_lost_change(format!("{} is lost ({why})", described(op)));
        sometimes!("a name is lost");
        self.session.losses().record(Loss::Name(op));
        self.locks.creators.note_lost(op);
        let is_file = op.made().is_none_or(|create| create.kind == FileKind::Regular);
        if is_file && op.new_name().is_some() {
            self.fail_file(op.ino());
        }
        Outcome::Lost
    }

    pub(super) fn lose_attrs(&self, lost: &LostAttrs, why: impl Display) -> Outcome {
        let HeldAttrs { ino, changes, .. } = lost.set;
        let change =
            format!("attributes of inode {ino} are lost ({why}): set them again: {changes:?}");
        log::error!("{change}");
        self.flusher.spool.note_lost_change(change);
        match lost.base.kind {
            FileKind::Regular => self.fail_file(ino),
            _ => self.session.losses().record(Loss::Directory(ino)),
        }
        Outcome::Lost
    }

    /// Makes the next fsync of a file fail, even if no program has opened the file yet.
    fn fail_file(&self, ino: Ino) {
        let file = self.files.get(ino);
        self.flusher.fail_replay(ino, &mut file.change(), Errno::Io);
    }
}

/// The reason that is logged for attributes that another machine has set too.
pub(super) const OVERTAKEN: &str = "another machine has changed them meanwhile";

/// Describes a deferred operation for the log. It names the inode, because parked data is stored
/// under that number.
pub(crate) fn described(op: &DeferredOp) -> String {
    let (ino, text) = (op.ino(), String::from_utf8_lossy);
    let (deed, name, parent) = match op {
        DeferredOp::Set(_) => return format!("setting attributes of inode {ino}"),
        DeferredOp::Make { create, .. } => ("making".to_owned(), &create.name, create.parent),
        DeferredOp::Remove { entry, .. } => ("removing".to_owned(), &entry.name, entry.parent),
        DeferredOp::Rename { entry, new_name, .. } => {
            (format!("giving the name {:?} to", text(new_name)), &entry.name, entry.parent)
        }
    };
    format!("{deed} inode {ino}, {:?} in directory {parent},", text(name))
}
