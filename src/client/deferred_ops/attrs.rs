//! Defers changes of mode, owner and times, and requests the delegations that a
//! [burst](super::bursts) of them needs.

use super::sender;
use crate::fs::dirty_attrs::LocalChanges;
use crate::fs::{Fs, Requester};
use crate::journal::requests::{Receipt, Step};
use crate::session::change_error::ChangeError;
use okapifs_protocol::types::{Attr, Ino, SessionId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::mutations::{AttrChanges, HeldAttrs, Op, Reply};
use okapifs_runtime::sometimes;

impl Fs {
    /// Sets attributes locally, if the inode is covered by a delegation.
    pub(crate) fn set_deferred(&self, ino: Ino, local: LocalChanges) -> Option<(HeldAttrs, Attr)> {
        let (queue, session, now) =
            (&self.session.deferred, self.session.id(), self.session.monotonic());
        let (thread, id_map) = (Requester::current().thread, self.session.id_map());
        let is_in_burst = self.is_in_burst(0);
        let (mut ops, mut cache) = (queue.lock(), self.session.leases.cache.lock());
        let before = cache.attr(ino).filter(|attr| local.suit(attr))?.clone();
        let dir = if ops.may_change(ino, session, now) {
            ops.directory_of(ino)
        } else {
            let allows = |dir: &Ino| is_in_burst && ops.may_defer_in(*dir, ino, session, now);
            let dir = cache.covering_directory(ino).filter(allows)?;
            sometimes!("a burst defers attributes");
            queue.bursts.lock().note(thread, ino, now..now);
            dir
        };
        let ctime = self.session.now().max(before.ctime.next());
        let set = HeldAttrs { ino, changes: local.changes, ctime };
        cache.set(&set);
        let mut after = before.clone();
        set.apply_to(&mut after);
        ops.push_in(dir, DeferredOp::Set(set), Some(before), session, now);
        let receipt = Receipt::Inode(id_map.as_stored(after.clone()));
        self.session.journal.defer(&ops, Step::Inode, &receipt);
        queue.grown(&ops);
        Some((set, after))
    }

    /// Makes the monitors set attributes. In a burst, the same request asks for the delegation
    /// under which the next changes can be deferred.
    pub(crate) async fn send_attrs(
        &self,
        session: SessionId,
        op: Op,
        (ino, changes): (Ino, AttrChanges),
    ) -> Result<Reply, ChangeError> {
        let (queue, began) = (&self.session.deferred, self.session.monotonic());
        let thread = Requester::current().thread;
        let wanted = self.directory_for_burst(ino, changes);
        let reply = match wanted.filter(|dir| queue.lock().asks_for_attrs(*dir, session, began)) {
            None => self.session.mutate(session, op).await,
            Some(dir) => {
                let mut replies =
                    self.session.mutate_chain(session, vec![op, Op::HoldAttrs { dir }]).await;
                if replies[1].is_err() {
                    queue.bursts.lock().refused(thread);
                }
                sender::release_refused(&self.session, session, vec![dir]);
                replies.remove(0)
            }
        };
        queue.bursts.lock().note(thread, ino, began..self.session.monotonic());
        reply
    }

    /// Returns the directory in which the calling thread will probably change more files.
    fn directory_for_burst(&self, ino: Ino, changes: AttrChanges) -> Option<Ino> {
        let dir = self.session.leases.cache.lock().covering_directory(ino)?;
        let (attr, entries) = (self.session.cached_attr(ino)?, self.session.cached_attr(dir)?.size);
        // `chmod -R` changes a directory before its files. Other programs change it after them.
        let has_more = entries > 1 && (dir != ino || changes.mode.is_some());
        let is_worth_it =
            has_more && self.is_in_burst(entries) && self.local_changes(ino, changes)?.suit(&attr);
        is_worth_it.then_some(dir)
    }

    fn is_in_burst(&self, entries: u64) -> bool {
        let (thread, now) = (Requester::current().thread, self.session.monotonic());
        self.session.deferred.bursts.lock().qualifies(thread, entries, now)
    }
}
