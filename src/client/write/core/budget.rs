//! Per-volume accounting of how much data this client may buffer.
//!
//! In a volume with a quota, the client reserves space at the monitors before it buffers data, so
//! that `write` itself can report that the quota is exhausted. This module tracks the bytes that
//! are buffered but uncommitted, the bytes that are reserved, and the bytes that admitted writers
//! are about to buffer ([`Budgets::earmark`]). No writer is admitted beyond the reservation, so
//! data that was accepted from a program is never refused at commit time.
//!
//! The client never counts more reserved space than the monitors do. The monitors deduct only the
//! bytes that a commit adds, whereas the client deducts all of its bytes, including overwrites. The
//! difference comes back with the next reservation, which states the total that is needed. A commit
//! that is answered while a reservation is in flight may have been applied before or after the
//! reservation. The client assumes that it was applied after.

use std::collections::BTreeMap;

use okapifs_protocol::types::{PlacementMap, RoomKind, SessionId, VolumeId};

#[derive(Debug, Default)]
pub struct Budgets(BTreeMap<VolumeId, Budget>);

#[derive(Debug, Default)]
struct Budget {
    uncommitted: u64,
    earmarked: u64,
    /// A lower bound on the bytes reserved at the monitors.
    reserved: u64,
    /// The session that owns the reservation. A reservation ends with its session.
    session: SessionId,
    spent: u64,
    /// Whether anything has been written since the last call to [`Budgets::idle`].
    used: bool,
    /// An earlier process has reserved an unknown amount.
    is_inherited: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reservation {
    /// The total number of bytes to reserve.
    pub(crate) bytes: u64,
    spent: u64,
}

impl Budgets {
    /// Records an increase or decrease in the volume's dirty bytes.
    pub fn buffered(&mut self, volume: VolumeId, before: u64, now: u64) {
        let budget = self.0.entry(volume).or_default();
        budget.uncommitted = (budget.uncommitted + now).saturating_sub(before);
        budget.used = true;
    }

    /// Records that bytes have been committed, or will never be.
    pub fn done(&mut self, volume: VolumeId, bytes: u64) {
        let budget = self.0.entry(volume).or_default();
        budget.uncommitted = budget.uncommitted.saturating_sub(bytes);
    }

    /// Deducts committed bytes from the reservation.
    pub(crate) fn spent(&mut self, volume: VolumeId, bytes: u64) {
        let budget = self.0.entry(volume).or_default();
        budget.spent += bytes;
        budget.reserved = budget.reserved.saturating_sub(bytes);
    }

    /// Returns the number of bytes in the volume that are dirty or in flight.
    pub(crate) fn uncommitted(&self, volume: VolumeId) -> u64 {
        self.0.get(&volume).map_or(0, |budget| budget.uncommitted)
    }

    pub(crate) fn all_uncommitted(&self) -> u64 {
        self.0.values().map(|budget| budget.uncommitted).sum()
    }

    /// Returns true if the volume may buffer `bytes` more, given a total of `budget` for all
    /// volumes. Each volume may use as much as it leaves free for the others, and may always buffer
    /// at least one write.
    pub(crate) fn has_memory(&self, volume: VolumeId, bytes: u64, budget: u64) -> bool {
        let own = self.uncommitted(volume);
        own == 0 || own + bytes <= budget.saturating_sub(self.all_uncommitted())
    }

    /// Returns the most that this volume may buffer, given the other volumes' current use.
    pub(crate) fn share(&self, volume: VolumeId, budget: u64) -> u64 {
        let others = self.all_uncommitted() - self.uncommitted(volume);
        budget.saturating_sub(others) / 2
    }

    /// Returns the raw bytes of this kind of space that all uncommitted data would take at its
    /// volume's most expensive width, (1, m).
    pub(crate) fn raw(&self, map: &PlacementMap, kind: RoomKind) -> u64 {
        let is_of_it = |(id, _): &(&VolumeId, &Budget)| {
            map.volume(**id).is_some_and(|volume| volume.room_kind() == kind)
        };
        let raw = |(_, budget): (&VolumeId, &Budget)| {
            budget.uncommitted.saturating_mul(kind.copies.into())
        };
        self.0.iter().filter(is_of_it).map(raw).fold(0, u64::saturating_add)
    }

    /// Admits a writer that will buffer up to `bytes`, if the reservation covers them.
    /// [`Self::release_earmark`] must follow once they are [`Self::buffered`].
    pub(crate) fn earmark(&mut self, volume: VolumeId, session: SessionId, bytes: u64) -> bool {
        let budget = self.0.entry(volume).or_default();
        let covered = budget.uncommitted + budget.earmarked + bytes <= budget.reserved_for(session);
        budget.earmarked += if covered { bytes } else { 0 };
        covered
    }

    pub(crate) fn release_earmark(&mut self, volume: VolumeId, bytes: u64) {
        let budget = self.0.entry(volume).or_default();
        budget.earmarked = budget.earmarked.saturating_sub(bytes);
    }

    /// Returns the reservation that is needed to buffer `bytes` more.
    pub(crate) fn ask(&self, volume: VolumeId, bytes: u64) -> Reservation {
        let budget = self.0.get(&volume);
        let held = budget.map_or(0, |budget| budget.uncommitted + budget.earmarked);
        Reservation { bytes: held + bytes, spent: budget.map_or(0, |budget| budget.spent) }
    }

    /// Records that `bytes` were granted to `session`. Returns true if they cover the request.
    pub(crate) fn granted(
        &mut self,
        volume: VolumeId,
        session: SessionId,
        asked: Reservation,
        bytes: u64,
    ) -> bool {
        let budget = self.0.entry(volume).or_default();
        budget.session = session;
        budget.reserved = bytes.saturating_sub(budget.spent - asked.spent);
        bytes >= asked.bytes
    }

    pub(crate) fn inherit(&mut self, volume: VolumeId) {
        self.0.entry(volume).or_default().is_inherited = true;
    }

    /// Returns the volumes that have more reserved than buffered and have not been written to since
    /// the last call. The excess is no longer available, and the caller must tell the monitors.
    pub(crate) fn idle(&mut self, session: SessionId) -> Vec<(VolumeId, Reservation)> {
        let mut idle = Vec::new();
        for (id, budget) in &mut self.0 {
            let held = budget.uncommitted + budget.earmarked;
            let has_excess = budget.is_inherited || budget.reserved_for(session) > held;
            if !std::mem::take(&mut budget.used) && has_excess {
                (budget.reserved, budget.is_inherited) = (budget.reserved.min(held), false);
                idle.push((*id, Reservation { bytes: held, spent: budget.spent }));
            }
        }
        idle
    }
}

impl Budget {
    fn reserved_for(&self, session: SessionId) -> u64 {
        if self.session == session { self.reserved } else { 0 }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Budgets {
    pub(crate) fn reserved_volumes(&self, session: SessionId) -> Vec<VolumeId> {
        let reserved = self.0.iter().filter(|(_, budget)| budget.reserved_for(session) > 0);
        reserved.map(|(volume, _)| *volume).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V: VolumeId = VolumeId(7);
    const S: SessionId = SessionId(1);

    fn reserved(bytes: u64) -> Budgets {
        let mut budgets = Budgets::default();
        let asked = budgets.ask(V, bytes);
        assert!(budgets.granted(V, S, asked, bytes));
        budgets
    }

    #[test]
    fn earmarks_beyond_the_reservation_are_refused() {
        let mut budgets = reserved(100);
        assert!(budgets.earmark(V, S, 60));
        assert!(!budgets.earmark(V, S, 41), "the other is about to write");
        budgets.buffered(V, 0, 50);
        budgets.release_earmark(V, 60);
        assert!(budgets.earmark(V, S, 50));
        assert!(!budgets.earmark(V, SessionId(2), 0), "the reservation is another session's");
        assert_eq!(budgets.ask(V, 10).bytes, 110);
    }

    #[test]
    fn a_volume_that_is_stuck_leaves_memory_to_the_others() {
        let mut budgets = Budgets::default();
        let mut fill = |volume| {
            let before = budgets.uncommitted(volume);
            while budgets.has_memory(volume, 1, 256) {
                budgets.buffered(volume, 0, 1);
            }
            budgets.uncommitted(volume) - before
        };
        assert_eq!(fill(V), 128);
        assert_eq!(fill(VolumeId(8)), 64);
        assert_eq!(fill(V), 0);
        assert_eq!((fill(VolumeId(9)), fill(VolumeId(10))), (32, 16));
        assert_eq!(budgets.share(VolumeId(11), 256), 8);
    }

    #[test]
    fn a_commit_that_crosses_a_reservation_is_taken_to_follow_it() {
        let mut budgets = reserved(100);
        budgets.buffered(V, 0, 100);
        let asked = budgets.ask(V, 40);
        assert_eq!(asked.bytes, 140);
        budgets.spent(V, 100);
        budgets.done(V, 100);
        assert!(budgets.granted(V, S, asked, 140));
        assert!(budgets.earmark(V, S, 40));
        assert!(!budgets.earmark(V, S, 1));
    }

    #[test]
    fn the_unused_part_of_an_idle_reservation_is_returned() {
        let mut budgets = reserved(100);
        budgets.buffered(V, 0, 30);
        assert_eq!(budgets.idle(S), [], "it was written to");
        let asked = Reservation { bytes: 30, spent: 0 };
        assert_eq!(budgets.idle(S), [(V, asked)]);
        assert!(!budgets.earmark(V, S, 1), "from here on it is not to be had");
        assert_eq!(budgets.idle(S), [], "once is enough");
    }
}
