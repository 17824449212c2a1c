//! Sending [steps](super::core::steps), and giving directories back.
//!
//! Steps are refused when their session is lost: the machine was cut off or slept, and others may have been in its directories since.
//! Then each is replayed as an ordinary change, under its old number and with its old time. What others have done meanwhile stays.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::core::dirty_attrs::{LostAttrs, merged};
use super::core::slots::BATCH_MAX;
use super::core::steps::{IDLE, Unsaved};
use super::files::Files;
use super::session::Session;
use super::vital;
use super::write::flusher::Flusher;
use crate::types::{Attr, Errno, Ino};
use crate::wire::mutations::{Create, HeldAttrs, Op, Reply, Step};
use crate::wire::queries::{Answer, Query};

pub(crate) struct WriteBack {
    pub(crate) session: Arc<Session>,
    pub(crate) files: Arc<Files>,
    pub(crate) flusher: Arc<Flusher>,
}

impl WriteBack {
    /// Sends steps in their order, one request at a time, for ever.
    pub(crate) async fn run(self) {
        let (session, list) = (&self.session, self.session.steps());
        loop {
            list.due().await;
            let mut batch = list.lock().batch();
            batch.iter_mut().for_each(|unsaved| self.release_if_closed(&mut unsaved.step));
            let op = Op::Steps(batch.iter().map(|unsaved| unsaved.step.clone()).collect());
            if let [Err(errno)] = session.send(vec![op], Some(session.leases().ask())).await.1[..] {
                let sent = batch.len();
                batch.extend(list.lock().stop().into_iter().skip(sent));
                log::warn!(
                    "{} changes of names were refused ({errno}): they are made again",
                    batch.len()
                );
                self.replay(&batch).await;
            }
            list.settle(batch.len());
        }
    }

    /// A file that is closed and empty by now needs neither grant nor pin.
    fn release_if_closed(&self, step: &mut Step) {
        let Step::Make { create, .. } = step else { return };
        let Some(file) = self.files.find(create.ino) else { return };
        let mut state = file.state.lock();
        if !state.is_used() && state.may_release() && !state.grant.has_dirty_attrs() {
            state.grant.revoked();
            create.open = false;
        }
    }

    /// Nothing of it is cached meanwhile: whoever asks waits until all is as it was shown.
    async fn replay(&self, steps: &[Unsaved]) {
        self.session.leases().clear(&self.files, self.session.monotonic()).await;
        let (mut made, mut attrs) = (Vec::new(), BTreeMap::<Ino, LostAttrs>::new());
        for unsaved in steps {
            match (&unsaved.step, &unsaved.before) {
                (Step::Make { create, time }, _) => {
                    // Our own doing, which is not to be taken for that of others.
                    if let Some(LostAttrs { set, base }) = attrs.get_mut(&create.parent) {
                        (base.mtime, base.ctime, set.changes.mtime) = (*time, *time, None);
                    }
                    let open = create.open && unsaved.session == self.session.id();
                    made.push(Op::Remake {
                        create: Create { open, ..create.clone() },
                        time: *time,
                    });
                }
                (Step::Set(set), Some(before)) => {
                    let first = || LostAttrs { set: *set, base: (**before).clone() };
                    let lost = attrs.entry(set.ino).or_insert_with(first);
                    lost.set = merged(Some(&lost.set), *set);
                }
                (Step::Set(_), None) => unreachable!("attributes are set of what is known"),
            }
        }
        for portion in made.chunks(BATCH_MAX) {
            self.redo(portion.to_vec()).await;
        }
        for portion in Vec::from_iter(attrs.values()).chunks(BATCH_MAX) {
            self.replay_attrs(portion).await;
        }
        // What others have moved may have been found by its new name, and cached half made.
        self.session.leases().clear(&self.files, self.session.monotonic()).await;
    }

    async fn replay_attrs(&self, all: &[&LostAttrs]) {
        let queries = all.iter().map(|lost| Query::Attr { ino: lost.set.ino }).collect();
        let (mut ops, mut untouched) = (Vec::new(), Vec::new());
        for (lost, answer) in all.iter().zip(self.session.ask_all(queries, None).await) {
            match answer {
                Ok(Answer::Attr(is)) => {
                    let changes = lost.replayed_over(&is).changes;
                    if changes.mode.is_some() && changes.mode != lost.set.changes.mode {
                        self.lose_attrs(lost, "others have changed it meanwhile");
                    }
                    ops.push(Op::SetAttr { ino: is.ino, changes });
                    untouched.extend((is.ctime == lost.base.ctime).then_some(is.ino));
                }
                // What is gone needs none.
                Err(Errno::Stale) => {}
                _ => self.lose_attrs(lost, "it cannot be asked for"),
            }
        }
        // More may be replayed with their content, which is not to take this ctime for that of others.
        for attr in self.redo(ops).await.iter().filter(|attr| untouched.contains(&attr.ino)) {
            if let Some(file) = self.files.find(attr.ino)
                && let Some(replay) = file.state.lock().grant.replay_mut()
                && let Some(lost) = &mut replay.attrs
            {
                lost.base.ctime = attr.ctime;
            }
        }
    }

    /// Gives the inodes of which it has set attributes.
    async fn redo(&self, mut ops: Vec<Op>) -> Vec<Attr> {
        let mut changed = Vec::new();
        while !ops.is_empty() {
            let under = self.session.id();
            let (sent, replies) = self.session.send(std::mem::take(&mut ops), None).await;
            for (op, reply) in sent.into_iter().zip(replies) {
                match reply {
                    Err(Errno::Stale) if self.session.id() != under => ops.push(op),
                    Err(errno) => self.lose(&op, errno),
                    Ok(Reply::Inode(attr)) => changed.push(attr),
                    Ok(_) => {}
                }
            }
        }
        changed
    }

    fn lose_attrs(&self, lost: &LostAttrs, why: &str) {
        self.session.steps().note_loss();
        let HeldAttrs { ino, changes, .. } = lost.set;
        log::error!("not all was set of inode {ino}, for {why}; set it again: {changes:?}");
    }

    fn lose(&self, op: &Op, errno: Errno) {
        self.session.steps().note_loss();
        let Op::Remake { create, .. } = op else {
            return log::error!("a change is lost ({errno}), make it again: {op:?}");
        };
        log::error!("{} could not be made ({errno}): make it again", described(create));
        self.session.steps().lost_names.lock().note(create);
        if let Some(file) = self.files.find(create.ino) {
            self.flusher.fail(&mut file.state.lock(), Errno::Io);
        }
    }
}

/// Which file that is, for whoever finds its content kept under its number.
pub(crate) fn described(create: &Create) -> String {
    let name = String::from_utf8_lossy(&create.name);
    format!("inode {}, {name:?} in directory {},", create.ino, create.parent)
}

/// Gives back directories in which nothing happens, for ever.
pub(crate) async fn release_idle(session: Arc<Session>) {
    loop {
        tokio::time::sleep(IDLE / 2).await;
        let idle = session.steps().lock().take_idle(session.monotonic());
        release(&session, idle);
    }
}

/// Gives directories back, behind their steps.
pub(crate) fn release(session: &Arc<Session>, directories: Vec<Ino>) {
    if directories.is_empty() {
        return;
    }
    let session = Arc::clone(session);
    let ops = directories.into_iter().map(|ino| Op::Release { ino }).collect();
    vital::spawn(async move {
        let replies = session.mutate_all(ops).await;
        for errno in replies.into_iter().filter_map(Result::err) {
            log::debug!("a directory was given back together with its session: {errno}");
        }
    });
}
