//! Session slots, which ensure that each mutation is applied exactly once.
//!
//! Each mutation takes one of the session's slots and the slot's next sequence number. If the reply
//! is lost, the client resends the mutation with the same slot and number. The monitors keep each
//! slot's last reply, and return it without applying the operation twice. A slot becomes free again
//! only when its operation has been answered.

use bincode::{Decode, Encode};

use okapifs_protocol::types::limits::SESSION_SLOTS;
use okapifs_protocol::types::{SessionId, Slot, SlotSeq};

/// A slot, taken for one operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct Taken {
    pub(crate) session: SessionId,
    pub(crate) slot: Slot,
    pub(crate) seq: SlotSeq,
}

pub(crate) const BATCH_MAX: usize = 64;
/// Slots reserved for operations that give back a grant or a lock. Other clients wait for these
/// operations, so they must not queue behind changes that wait for those clients. The reserve is
/// large enough for a whole request.
const RESERVED: usize = BATCH_MAX;

#[derive(Debug)]
pub(crate) struct Slots {
    session: SessionId,
    free: Vec<(Slot, SlotSeq)>,
    /// The number of slots whose operation is in flight, or `None` while all are withheld.
    in_flight: Option<usize>,
}

impl Slots {
    pub(crate) fn new(session: SessionId) -> Self {
        let free = (0..SESSION_SLOTS).rev().map(|slot| (Slot(slot), SlotSeq(1))).collect();
        Self { session, free, in_flight: Some(0) }
    }

    /// The slots of a session that another process has used. None is free until [`Self::restore`].
    pub(crate) fn withheld(session: SessionId) -> Self {
        Self { session, free: Vec::new(), in_flight: None }
    }

    /// Takes all slots with their next numbers, unless one is in use.
    pub(crate) fn take_all(&mut self) -> Option<Vec<(Slot, SlotSeq)>> {
        self.in_flight.take_if(|count| *count == 0).map(|_| std::mem::take(&mut self.free))
    }

    /// Undoes [`Self::take_all`], unless the session has changed.
    pub(crate) fn restore(&mut self, session: SessionId, slots: Vec<(Slot, SlotSeq)>) {
        if session == self.session {
            (self.free, self.in_flight) = (slots, Some(0));
        }
    }

    pub(crate) fn session(&self) -> SessionId {
        self.session
    }

    /// Takes `count` slots, or none if too few are free. `gives_back` says whether any of the
    /// changes gives back a grant or a lock, and may therefore use the reserve.
    pub(crate) fn take(&mut self, count: usize, gives_back: bool) -> Option<Vec<Taken>> {
        let keep = self.free.len().checked_sub(count)?;
        if keep < RESERVED && !gives_back {
            return None;
        }
        *self.in_flight.as_mut()? += count;
        let session = self.session;
        let taken = self.free.drain(keep..);
        Some(taken.map(|(slot, seq)| Taken { session, slot, seq }).collect())
    }

    /// Records that these operations have ended, and that their slots cannot be used again.
    pub(crate) fn retire(&mut self, taken: &[Taken]) {
        let ours = taken.iter().filter(|taken| taken.session == self.session).count();
        self.in_flight.iter_mut().for_each(|count| *count -= ours);
    }

    pub(crate) fn give_back(&mut self, taken: &[Taken]) {
        self.retire(taken);
        let ours = taken.iter().filter(|taken| taken.session == self.session);
        self.free.extend(ours.map(|taken| (taken.slot, SlotSeq(taken.seq.0 + 1))));
    }
}

#[cfg(any(test, feature = "testing"))]
impl Slots {
    pub(crate) fn free(&self) -> &[(Slot, SlotSeq)] {
        &self.free
    }

    pub(crate) fn in_flight(&self) -> Option<usize> {
        self.in_flight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_rise_by_one_in_each_slot() {
        let mut slots = Slots::new(SessionId(7));
        let all = slots.take(usize::from(SESSION_SLOTS), true).unwrap();
        assert_eq!(slots.take(1, true), None);
        assert!(all.iter().all(|taken| taken.seq == SlotSeq(1)));
        slots.give_back(&all[3..4]);
        let again = slots.take(1, true).unwrap();
        assert_eq!((again[0].slot, again[0].seq), (all[3].slot, SlotSeq(2)));
    }

    #[test]
    fn slots_are_reserved_for_operations_that_unblock_others() {
        let mut slots = Slots::new(SessionId(7));
        let most = usize::from(SESSION_SLOTS) - RESERVED;
        assert_eq!(slots.take(most + 1, false), None);
        slots.take(most, false).unwrap();
        assert_eq!(slots.take(1, false), None);
        slots.take(RESERVED, true).unwrap();
    }

    #[test]
    fn slots_of_an_old_session_do_not_come_back() {
        let mut old = Slots::new(SessionId(7));
        let taken = old.take(1, false).unwrap();
        let mut new = Slots::new(SessionId(8));
        new.take(usize::from(SESSION_SLOTS), true).unwrap();
        new.give_back(&taken);
        assert_eq!(new.take(1, true), None);
    }
}
