//! Checks whether a conflicting lock belongs to a file that was just closed.
//!
//! A flock(2) lock is free as soon as the program has closed the file, and the program may tell
//! other programs so. But close(2) does not wait until the client has been notified. So a program
//! on another host may run into a lock that is no longer held. A blocking request would get the
//! lock a moment later, but any other request would be refused or would report the lock. Before
//! that happens, the leader asks the clients that hold the conflicting locks to process their
//! kernels' pending messages:
//!
//! ```text
//!   program 1    close(2) ─▶ returns ── "it is your turn" ──▶ program 2    flock(2), LOCK_NB
//!   client 1        (word is on its way)        ◀── LocksDoubted ── leader ◀── Op::Lock
//!                   hears it ── unlocks ── LocksLookedAt ─▶ leader: free, done
//! ```

use std::collections::HashMap;

use okapifs_protocol::types::{Ino, SessionId};

/// The checks in progress, each with its file and the sessions that have not answered yet.
#[derive(Default, Debug)]
pub(crate) struct LockChecks {
    last: u64,
    pub(crate) open: HashMap<u64, (Ino, Vec<SessionId>)>,
}

impl LockChecks {
    pub(crate) fn ask(&mut self, ino: Ino, holders: Vec<SessionId>) -> u64 {
        self.last += 1;
        self.open.insert(self.last, (ino, holders));
        self.last
    }

    /// Records a session's answer, and returns the file that the check is about.
    pub(crate) fn answered(&mut self, session: SessionId, doubt: u64) -> Option<Ino> {
        let (ino, holders) = self.open.get_mut(&doubt)?;
        holders.retain(|holder| *holder != session);
        Some(*ino)
    }

    /// Returns true if every session that is still connected has answered.
    pub(crate) fn is_settled(&self, doubt: u64, is_there: impl Fn(SessionId) -> bool) -> bool {
        let (_, holders) = &self.open[&doubt];
        !holders.iter().any(|holder| is_there(*holder))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubt_is_settled_when_all_have_looked() {
        let mut lock_checks = LockChecks::default();
        let (one, two, file) = (SessionId(1), SessionId(2), Ino(7));
        let (first, second) =
            (lock_checks.ask(file, vec![one, two]), lock_checks.ask(file, vec![one]));
        assert_eq!(lock_checks.answered(one, first), Some(file));
        assert!(
            !lock_checks.is_settled(first, |_| true) && !lock_checks.is_settled(second, |_| true)
        );
        assert!(lock_checks.is_settled(first, |holder| holder != two), "it has gone");
        lock_checks.answered(two, first);
        lock_checks.answered(two, second);
        assert!(
            lock_checks.is_settled(first, |_| true) && !lock_checks.is_settled(second, |_| true)
        );
        assert_eq!(lock_checks.answered(one, 99), None, "nobody waits for that any more");
    }
}
