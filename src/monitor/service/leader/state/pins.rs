//! Pins: the record of which sessions have which inodes open.
//!
//! A file that is removed while it is open must exist until it is closed. The leader keeps the pins
//! in memory (clients report them again after a failover), and lists them in the command that
//! removes the last link. No pin may be added unnoticed between reading the pins and applying that
//! command. So an inode whose name is being removed is *fenced*, and an open of it waits until the
//! fence is lifted. The same applies while a session releases an inode that has no name.
//!
//! A client that gets no reply repeats its call on a new connection, and both calls may arrive. If
//! the abandoned call arrives last, the file may already be closed, and its new pin would never be
//! removed. So closes are remembered for a while.

use std::collections::HashMap;
use std::time::Duration;

use smallvec::SmallVec;

use okapifs_protocol::types::{Ino, SessionId};

/// A close is remembered for this long, or up to twice as long. A call on an abandoned connection
/// arrives within moments of the call that replaces it.
const REMEMBERED: Duration = Duration::from_secs(30);

/// The open inodes of all sessions.
#[derive(Default, Debug)]
pub(crate) struct Pins {
    /// Each session's open inodes, with the generation of the newest open.
    sessions: HashMap<SessionId, HashMap<Ino, u64>>,
    /// The sessions that have each inode open. There is usually only one.
    pinners: HashMap<Ino, SmallVec<SessionId, 1>>,
    fences: HashMap<Ino, u32>,
    /// The newest closed generation of each inode and session: first since `turned`, then in the
    /// period before.
    closed: [HashMap<(Ino, SessionId), u64>; 2],
    turned: Duration,
}

/// An inode cannot be opened right now, because a name of it is being removed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Fenced;

impl Pins {
    /// `session` opens `ino`; `generation` rises with each of its opens.
    pub(crate) fn pin(
        &mut self,
        session: SessionId,
        ino: Ino,
        generation: u64,
    ) -> Result<(), Fenced> {
        if self.fences.contains_key(&ino) {
            return Err(Fenced);
        }
        self.restore(session, ino, generation);
        Ok(())
    }

    /// Pins an inode that the session already has open, for example after a failover.
    pub(crate) fn restore(&mut self, session: SessionId, ino: Ino, generation: u64) {
        let closed = self.closed.iter().filter_map(|closed| closed.get(&(ino, session))).max();
        if closed >= Some(&generation) {
            return;
        }
        let newest = self.sessions.entry(session).or_default().entry(ino).or_insert_with(|| {
            self.pinners.entry(ino).or_default().push(session);
            0
        });
        *newest = generation.max(*newest);
    }

    /// Like [`Self::unpin`], but remembers the close, so that a delayed earlier open cannot pin the
    /// inode again.
    pub(crate) fn close(
        &mut self,
        session: SessionId,
        ino: Ino,
        generation: u64,
        now: Duration,
    ) -> bool {
        if now >= self.turned + REMEMBERED {
            self.closed.rotate_right(1);
            self.closed[0].clear();
            self.turned = now;
        }
        let newest = self.closed[0].entry((ino, session)).or_default();
        *newest = generation.max(*newest);
        self.unpin(session, ino, generation)
    }

    /// Removes a pin, unless the session has reopened the inode since `generation`. Returns true if
    /// no pin is left, even if there was none: the previous leader may have removed the pin without
    /// finishing the close.
    pub(crate) fn unpin(&mut self, session: SessionId, ino: Ino, generation: u64) -> bool {
        let Some(open) = self.sessions.get_mut(&session) else { return true };
        if open.get(&ino).is_some_and(|newest| *newest > generation) {
            return false;
        }
        if open.remove(&ino).is_some() {
            self.forget_pinner(session, ino);
        }
        true
    }

    /// Drops the session's pins below this generation.
    pub(crate) fn drop_older(&mut self, session: SessionId, generation: u64) {
        let Some(open) = self.sessions.get_mut(&session) else { return };
        let older: Vec<(Ino, u64)> = open.extract_if(|_, newest| *newest < generation).collect();
        older.into_iter().for_each(|(ino, _)| self.forget_pinner(session, ino));
    }

    fn forget_pinner(&mut self, session: SessionId, ino: Ino) {
        if let Some(pinners) = self.pinners.get_mut(&ino) {
            pinners.retain(|pinner| *pinner != session);
            if pinners.is_empty() {
                self.pinners.remove(&ino);
            }
        }
    }

    /// Blocks new opens of `ino` until [`Self::unfence`], because one of its names is about to be
    /// removed. Returns the sessions that have it open.
    pub(crate) fn fence(&mut self, ino: Ino) -> Vec<SessionId> {
        *self.fences.entry(ino).or_default() += 1;
        let mut pinners =
            self.pinners.get(&ino).map(|pinners| pinners.to_vec()).unwrap_or_default();
        pinners.sort_unstable();
        pinners
    }

    pub(crate) fn is_open(&self, session: SessionId, ino: Ino) -> bool {
        self.sessions.get(&session).is_some_and(|open| open.contains_key(&ino))
    }

    /// Lifts a fence, after the removal was applied or abandoned.
    pub(crate) fn unfence(&mut self, ino: Ino) {
        if let Some(count) = self.fences.get_mut(&ino) {
            *count -= 1;
            if *count == 0 {
                self.fences.remove(&ino);
            }
        }
    }

    /// Drops all pins of a closed session.
    pub(crate) fn closed(&mut self, session: SessionId) {
        for ino in self.sessions.remove(&session).into_iter().flat_map(HashMap::into_keys) {
            self.forget_pinner(session, ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(7);
    const ONE: SessionId = SessionId(1);
    const TWO: SessionId = SessionId(2);

    #[test]
    fn an_unpin_that_crosses_a_newer_open_does_nothing() {
        let mut pins = Pins::default();
        pins.pin(ONE, FILE, 1).expect("not fenced");
        pins.pin(ONE, FILE, 2).expect("not fenced");
        assert!(!pins.unpin(ONE, FILE, 1));
        assert_eq!(pins.fence(FILE), [ONE]);
        pins.unfence(FILE);
        assert!(pins.unpin(ONE, FILE, 2));
        assert_eq!(pins.fence(FILE), []);
        assert!(pins.unpin(ONE, FILE, 2), "said again to the next leader");
    }

    #[test]
    fn an_open_that_arrives_after_its_close_does_nothing() {
        let mut pins = Pins::default();
        let at = Duration::from_secs;
        pins.pin(ONE, FILE, 2).expect("not fenced");
        assert!(pins.close(ONE, FILE, 2, at(100)));
        pins.close(ONE, Ino(8), 3, at(131));
        for late in [1, 2] {
            pins.pin(ONE, FILE, late).expect("not fenced");
            assert_eq!(pins.fence(FILE), []);
            pins.unfence(FILE);
        }
        pins.pin(TWO, FILE, 2).expect("not fenced");
        pins.pin(ONE, FILE, 4).expect("not fenced");
        assert_eq!(pins.fence(FILE), [ONE, TWO]);
        pins.close(ONE, Ino(8), 5, at(200));
        pins.close(ONE, Ino(8), 6, at(231));
        assert_eq!(pins.closed.each_ref().map(HashMap::len), [1, 1], "it is not kept for ever");
    }

    #[test]
    fn a_file_cannot_be_opened_while_its_name_is_being_removed() {
        let mut pins = Pins::default();
        pins.pin(ONE, FILE, 1).expect("not fenced");
        assert_eq!(pins.fence(FILE), [ONE]);
        assert_eq!(pins.fence(FILE), [ONE]);
        assert_eq!(pins.pin(TWO, FILE, 1), Err(Fenced));
        pins.unfence(FILE);
        assert_eq!(pins.pin(TWO, FILE, 1), Err(Fenced));
        pins.unfence(FILE);
        assert_eq!(pins.pin(TWO, FILE, 1), Ok(()));
    }

    #[test]
    fn a_closed_session_has_nothing_open() {
        let mut pins = Pins::default();
        pins.pin(ONE, FILE, 1).expect("not fenced");
        pins.pin(TWO, FILE, 1).expect("not fenced");
        pins.closed(ONE);
        assert_eq!(pins.fence(FILE), [TWO]);
        pins.closed(TWO);
        assert!(pins.sessions.is_empty() && pins.pinners.is_empty());
    }
}
