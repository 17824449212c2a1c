//! Sending [steps](super::core::steps), and giving directories back.
//!
//! Steps are refused when their session is lost: the machine was cut off or slept, and others may have been in its directories since.
//! Then each is replayed as an ordinary change, under its old number and with its old time. What others have done meanwhile stays.
//! After a step that is lost nothing more is removed: what was lost may have been its copy.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use super::core::dirty_attrs::{LostAttrs, merged};
use super::core::slots::BATCH_MAX;
use super::core::steps::{IDLE, Unsaved};
use super::files::Files;
use super::session::Session;
use super::vital;
use super::write::flusher::Flusher;
use crate::types::{Attr, Errno, Ino};
use crate::wire::mutations::{HeldAttrs, Op, Reply};
use crate::wire::queries::{Answer, Query};
use crate::wire::steps::Step;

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
            for Unsaved { step, .. } in &mut batch {
                self.release_if_closed(step);
                self.pin_if_used(step);
            }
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

    /// A file that the kernel has not forgotten with its name is mounted somewhere by itself, say: the monitors are to keep it.
    fn pin_if_used(&self, step: &mut Step) {
        if let Step::Remove { entry, pin, .. } = step {
            *pin = self.files.pins_of(&[entry.ino]).pop().map(|(_, generation)| generation);
        }
    }

    /// Nothing of it is cached meanwhile: whoever asks waits until all is as it was shown.
    async fn replay(&self, steps: &[Unsaved]) {
        self.session.leases().clear(&self.files, self.session.monotonic()).await;
        let (mut names, mut attrs) = (Vec::new(), BTreeMap::<Ino, LostAttrs>::new());
        for unsaved in steps {
            match (&unsaved.step, &unsaved.before) {
                (Step::Set(set), Some(before)) => {
                    let first = || LostAttrs { set: *set, base: (**before).clone() };
                    let lost = attrs.entry(set.ino).or_insert_with(first);
                    lost.set = merged(Some(&lost.set), *set);
                }
                (Step::Set(_), None) => unreachable!("attributes are set of what is known"),
                (step, _) => {
                    // Our own doing, which is not to be taken for that of others.
                    let time = step.time();
                    if let Some(lost) = step.parent().and_then(|parent| attrs.get_mut(&parent)) {
                        (lost.base.mtime, lost.base.ctime) = (time, time);
                        lost.set.changes.mtime = None;
                    }
                    attrs.entry(step.ino()).and_modify(|lost| lost.base.ctime = time);
                    let mut step = step.clone();
                    if let Step::Make { create, .. } = &mut step {
                        create.open &= unsaved.session == self.session.id();
                    }
                    names.push(step);
                }
            }
        }
        self.replay_names(&names).await;
        for portion in Vec::from_iter(attrs.values()).chunks(BATCH_MAX) {
            self.replay_attrs(portion).await;
        }
        // What others have moved may have been found by its new name, and cached half made.
        self.session.leases().clear(&self.files, self.session.monotonic()).await;
    }

    async fn replay_names(&self, steps: &[Step]) {
        let losses = self.session.steps().losses();
        // Changes of one request may be done in another order, which does not matter to those that only add.
        let runs = steps.chunk_by(|one, next| one.made().and(next.made()).is_some());
        for portion in runs.flat_map(|run| run.chunks(BATCH_MAX)) {
            if portion[0].removed().is_some() && self.session.steps().losses() > losses {
                self.lose_step(&portion[0], "an earlier change was lost");
                continue;
            }
            let mut portion = portion.to_vec();
            portion.iter_mut().for_each(|step| self.pin_if_used(step));
            self.redo(portion.into_iter().map(Op::Redo).collect()).await;
        }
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
        if let Op::Redo(step) = op {
            return self.lose_step(step, errno);
        }
        self.session.steps().note_loss();
        log::error!("a change is lost ({errno}), make it again: {op:?}");
    }

    fn lose_step(&self, step: &Step, why: impl Display) {
        self.session.steps().note_loss();
        log::error!("{} is lost ({why}): do it again", described(step));
        self.session.steps().lost_names.lock().note(step);
        if let Some(file) = step.made().and_then(|create| self.files.find(create.ino)) {
            self.flusher.fail(&mut file.state.lock(), Errno::Io);
        }
    }
}

/// What a step does, and to which inode: content that has lost its name is kept under that number.
pub(crate) fn described(step: &Step) -> String {
    let (ino, text) = (step.ino(), String::from_utf8_lossy);
    let (deed, name, parent) = match step {
        Step::Set(_) => return format!("setting attributes of inode {ino}"),
        Step::Make { create, .. } => ("making".to_owned(), &create.name, create.parent),
        Step::Remove { entry, .. } => ("removing".to_owned(), &entry.name, entry.parent),
        Step::Rename { entry, new_name, .. } => {
            (format!("giving the name {:?} to", text(new_name)), &entry.name, entry.parent)
        }
    };
    format!("{deed} inode {ino}, {:?} in directory {parent},", text(name))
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
