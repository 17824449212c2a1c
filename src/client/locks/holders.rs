//! Lists the locks of this mount's programs, including delegated ones.

use std::time::Duration;

use super::{FileLocks, Locks};
use okapifs_protocol::types::{Ino, LockKind, LockMode, LockOwner, LockRange, LockRequest};

pub(crate) struct HeldLock {
    pub(crate) ino: Ino,
    pub(crate) kind: LockKind,
    pub(crate) owner: LockOwner,
    pub(crate) range: LockRange,
    pub(crate) mode: LockMode,
    /// The process that took it, and when. An upgrade or a crash loses this.
    pub(crate) taker: Option<(u32, Duration)>,
}

impl FileLocks {
    /// Remembers the process behind a request. The caller has the file's turn.
    pub(super) fn note_taker(&self, request: &LockRequest, now: Duration) {
        if request.mode.is_some() {
            let (own, mut takers) = (self.own.lock(), self.takers.lock());
            takers.retain(|(kind, owner), _| own.has_any(*kind, *owner));
            takers.insert((request.kind, request.owner), (request.pid, now));
        }
    }
}

impl Locks {
    pub(crate) fn held(&self, is_wanted: impl Fn(Ino) -> bool) -> Vec<HeldLock> {
        let mut held = Vec::new();
        for (&ino, file) in self.table.lock().iter().filter(|(ino, _)| is_wanted(**ino)) {
            let (own, takers) = (file.own.lock(), file.takers.lock());
            for (key @ (kind, owner), ranges) in own.by_owner() {
                let (taker, locks) = (takers.get(&key).copied(), ranges.within(LockRange::WHOLE));
                let lock = |(range, mode)| HeldLock { ino, kind, owner, range, mode, taker };
                held.extend(locks.map(lock));
            }
        }
        held
    }
}
