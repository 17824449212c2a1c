//! A local mirror of the locks that this mount's programs hold on one file.
//!
//! The monitors decide which owner has which lock. However, the mount must release a program's
//! locks when the program closes the file, and must restore the previous locks when a wait is
//! interrupted. The mirror lets it do both without a query.
//!
//! Each lock has two kinds of owner. The kernel names the first (`LockOwner`: a process for
//! fcntl(2) locks, an open file for flock(2) and open-file-description locks). The kernel also
//! reports when that owner goes away, except for open-file-description locks. Each lock therefore
//! also records the handles through which it was taken, and is released when the last of them is
//! closed.

use bincode::{Decode, Encode};

use std::collections::{BTreeMap, BTreeSet};

use crate::fs::args::Handle;
use crate::locks::history::PlainLock;
use crate::locks::lmdb::GUARD_OWNER;
use okapifs_protocol::types::{
    HeldRanges, LockKind, LockMode, LockOwner, LockRange, LockRequest, SessionId,
};

/// The owner of the locks that a replay borrows. No program takes a lock during a replay.
pub(crate) const BORROWER: LockOwner = LockOwner(u64::MAX);

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct OwnLocks {
    holders: BTreeMap<(LockKind, LockOwner), Held>,
}

#[derive(Clone, Debug, Encode, Decode)]
struct Held {
    ranges: HeldRanges,
    /// The open files through which the locks were taken.
    handles: BTreeSet<Handle>,
    /// The session in which the locks last changed.
    session: SessionId,
}

impl Held {
    fn is_exclusive(&self) -> bool {
        self.ranges.against(LockRange::WHOLE, LockMode::Shared).is_some()
    }
}

impl OwnLocks {
    /// Returns true if the request would change nothing.
    pub(crate) fn is_met(&self, request: &LockRequest) -> bool {
        match self.held(request) {
            Some(held) => held.ranges.is(request.range, request.mode),
            None => request.mode.is_none(),
        }
    }

    /// Like [`Self::is_met`], and a lock that is met then also belongs to `handle`. The kernel can
    /// give a new open file the owner ID of a closed one, before it has reported the close.
    pub(crate) fn confirm(&mut self, request: &LockRequest, handle: Handle) -> bool {
        let is_met = self.is_met(request);
        let held = self.holders.get_mut(&(request.kind, request.owner));
        if let Some(held) = held.filter(|_| is_met && request.mode.is_some()) {
            held.handles.insert(handle);
        }
        is_met
    }

    /// Returns the requests to send to the monitors, in order. A flock(2) lock is released before
    /// it is converted to another mode, so that two owners that both upgrade a shared lock do not
    /// deadlock. So is the guard of an LMDB database.
    pub(crate) fn steps(&self, request: &LockRequest) -> Vec<LockRequest> {
        let gives_up_first = (request.kind == LockKind::Flock || request.owner == GUARD_OWNER)
            && request.mode.is_some()
            && self.held(request).is_some();
        let unlock = gives_up_first.then_some(LockRequest { mode: None, ..*request });
        unlock.into_iter().chain([*request]).collect()
    }

    /// Returns the requests that would restore the current state after `request` has been applied.
    /// No other owner can block them: they first downgrade the ranges that were held to their
    /// previous mode, and then release the rest.
    pub(crate) fn undo(&self, request: &LockRequest) -> Vec<LockRequest> {
        let mut before: Vec<(LockRange, Option<LockMode>)> = Vec::new();
        let mut left = HeldRanges::default();
        left.set(request.range, Some(LockMode::Exclusive));
        for (range, mode) in
            self.held(request).iter().flat_map(|held| held.ranges.within(request.range))
        {
            left.set(range, None);
            before.push((range, Some(mode)));
        }
        before.extend(left.within(request.range).map(|(range, _)| (range, None)));
        let back = |(range, mode)| LockRequest { range, mode, ..*request };
        before.into_iter().map(back).collect()
    }

    /// Records that the monitors applied `request` in `session`, for the program that uses
    /// `handle`.
    pub(crate) fn done(&mut self, request: &LockRequest, handle: Handle, session: SessionId) {
        let key = (request.kind, request.owner);
        let new = || Held { ranges: HeldRanges::default(), handles: BTreeSet::new(), session };
        let held = self.holders.entry(key).or_insert_with(new);
        held.ranges.set(request.range, request.mode);
        held.session = session;
        if request.mode.is_some() {
            held.handles.insert(handle);
        }
        if held.ranges.is_empty() {
            self.holders.remove(&key);
        }
    }

    /// Returns true if another owner on this mount holds a conflicting lock.
    pub(crate) fn excludes(&self, request: &LockRequest) -> bool {
        let Some(mode) = request.mode else { return false };
        let others = self
            .holders
            .iter()
            .filter(|((kind, owner), _)| *kind == request.kind && *owner != request.owner);
        others.map(|(_, held)| &held.ranges).any(|held| held.against(request.range, mode).is_some())
    }

    pub(crate) fn has_any(&self, kind: LockKind, owner: LockOwner) -> bool {
        self.holders.contains_key(&(kind, owner))
    }

    /// Returns true if any owner has an fcntl(2) lock in the range.
    pub(crate) fn has_posix_lock(&self, range: LockRange) -> bool {
        self.holders.iter().any(|((kind, _), held)| {
            *kind == LockKind::Posix && held.ranges.within(range).next().is_some()
        })
    }

    /// Returns the handles of the owners that have an exclusive lock.
    pub(crate) fn writers(&self) -> impl Iterator<Item = Handle> {
        self.holders.values().filter(|held| held.is_exclusive()).flat_map(|it| &it.handles).copied()
    }

    /// Returns the owners that have an exclusive lock.
    pub(crate) fn exclusive_owners(&self) -> Vec<(LockKind, LockOwner)> {
        self.holders.iter().filter(|(_, held)| held.is_exclusive()).map(|(key, _)| *key).collect()
    }

    /// Returns each owner of fcntl(2) locks, once with each of its handles.
    pub(crate) fn posix_owners(&self) -> impl Iterator<Item = (LockOwner, Handle)> {
        let posix = self.holders.iter().filter(|((kind, _), _)| *kind == LockKind::Posix);
        posix
            .flat_map(|(&(_, owner), held)| held.handles.iter().map(move |handle| (owner, *handle)))
    }

    pub(crate) fn by_owner(&self) -> impl Iterator<Item = ((LockKind, LockOwner), &HeldRanges)> {
        self.holders.iter().map(|(key, held)| (*key, &held.ranges))
    }

    pub(crate) fn handles(&self) -> BTreeSet<Handle> {
        self.holders.values().flat_map(|held| &held.handles).copied().collect()
    }

    /// Records that a handle was closed. Returns the owners whose locks must be released because
    /// they have no other open handle.
    pub(crate) fn closed(&mut self, handle: Handle) -> Vec<(LockKind, LockOwner)> {
        let mut gone = Vec::new();
        for (key, held) in &mut self.holders {
            if held.handles.remove(&handle) && held.handles.is_empty() {
                gone.push(*key);
            }
        }
        gone
    }

    /// Like [`Self::closed`], for every handle that is not open.
    pub(crate) fn keep_open(
        &mut self,
        is_open: impl Fn(Handle) -> bool,
    ) -> Vec<(LockKind, LockOwner)> {
        self.holders.values_mut().for_each(|held| held.handles.retain(|handle| is_open(*handle)));
        self.holders
            .iter()
            .filter(|(_, held)| held.handles.is_empty())
            .map(|(key, _)| *key)
            .collect()
    }

    /// Removes and returns the locks of the owners that `is_meant` selects.
    pub(crate) fn split_off(&mut self, is_meant: impl Fn((LockKind, LockOwner)) -> bool) -> Self {
        Self { holders: self.holders.extract_if(.., |key, _| is_meant(*key)).collect() }
    }

    pub(crate) fn latest_session(&self) -> Option<SessionId> {
        self.holders.values().map(|held| held.session).max()
    }

    pub(crate) fn all(&self) -> Vec<PlainLock> {
        let all = self.by_owner().flat_map(|((kind, _), ranges)| {
            ranges.within(LockRange::WHOLE).map(move |(range, mode)| (kind, range, mode))
        });
        all.collect()
    }

    /// Returns the locks that these requests would release or downgrade.
    pub(crate) fn ended_by(&self, requests: &[LockRequest]) -> Vec<PlainLock> {
        let mut ended = Vec::new();
        for request in requests {
            let Some(held) = self.held(request) else { continue };
            let parts = held.ranges.ended_by(request.range, request.mode);
            ended.extend(parts.map(|(range, mode)| (request.kind, range, mode)));
        }
        ended
    }

    /// Returns true if the request gives its owner nothing new, so that no lock can block it.
    pub(crate) fn only_weakens(&self, request: &LockRequest) -> bool {
        match request.mode {
            None => true,
            Some(LockMode::Shared) => self.undo(request).iter().all(|was| was.mode.is_some()),
            Some(LockMode::Exclusive) => false,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    fn held(&self, request: &LockRequest) -> Option<&Held> {
        self.holders.get(&(request.kind, request.owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Ino;

    const SESSION: SessionId = SessionId(1);
    const HANDLE: Handle = Handle(1);

    fn request(kind: LockKind, start: u64, end: u64, mode: Option<LockMode>) -> LockRequest {
        let (ino, owner, range) = (Ino(7), LockOwner(9), LockRange { start, end });
        LockRequest { ino, kind, owner, pid: 1, range, mode }
    }

    fn posix(start: u64, end: u64, mode: Option<LockMode>) -> LockRequest {
        request(LockKind::Posix, start, end, mode)
    }

    #[test]
    fn undoing_a_lock_upgrade_restores_the_previous_locks() {
        use LockMode::{Exclusive, Shared};
        let mut own = OwnLocks::default();
        own.done(&posix(10, 19, Some(Shared)), HANDLE, SESSION);
        own.done(&posix(30, 49, Some(Exclusive)), HANDLE, SESSION);
        let upgrade = posix(5, 39, Some(Exclusive));
        let undo = own.undo(&upgrade);
        let expected = [
            posix(10, 19, Some(Shared)),
            posix(30, 39, Some(Exclusive)),
            posix(5, 9, None),
            posix(20, 29, None),
        ];
        assert_eq!(undo, expected);
        let before = format!("{own:?}");
        own.done(&upgrade, HANDLE, SESSION);
        undo.iter().for_each(|step| own.done(step, HANDLE, SESSION));
        assert_eq!(format!("{own:?}"), before);
    }

    #[test]
    fn a_flock_is_given_up_before_it_is_another() {
        let mut own = OwnLocks::default();
        let flock = |mode| request(LockKind::Flock, 0, LockRange::LAST, mode);
        let (shared, exclusive) = (flock(Some(LockMode::Shared)), flock(Some(LockMode::Exclusive)));
        assert_eq!(own.steps(&shared), [shared]);
        own.done(&shared, HANDLE, SESSION);
        assert!(own.is_met(&shared) && !own.is_met(&exclusive));
        assert_eq!(own.steps(&exclusive), [flock(None), exclusive]);
        let of_another = LockRequest { owner: LockOwner(10), ..exclusive };
        assert!(own.excludes(&of_another) && !own.excludes(&exclusive));
        assert!(!own.excludes(&LockRequest { mode: Some(LockMode::Shared), ..of_another }));
        let posix = posix(0, 9, Some(LockMode::Exclusive));
        assert_eq!(own.steps(&posix), [posix], "ranges change as one");
    }

    #[test]
    fn locks_go_with_the_last_handle_that_they_were_taken_through() {
        let mut own = OwnLocks::default();
        own.done(&posix(0, 0, Some(LockMode::Shared)), Handle(1), SESSION);
        own.done(&posix(5, 5, Some(LockMode::Shared)), Handle(2), SESSION);
        assert_eq!(own.closed(Handle(3)), []);
        assert_eq!(own.closed(Handle(1)), []);
        assert_eq!(own.closed(Handle(2)), [(LockKind::Posix, LockOwner(9))]);
        own.done(&posix(0, LockRange::LAST, None), HANDLE, SESSION);
        assert!(own.is_empty() && own.is_met(&posix(3, 4, None)));
    }

    #[test]
    fn a_downgrade_ends_only_the_exclusive_part() {
        use LockMode::{Exclusive, Shared};
        let mut own = OwnLocks::default();
        own.done(&posix(0, 9, Some(Shared)), HANDLE, SESSION);
        own.done(&posix(10, 19, Some(Exclusive)), HANDLE, SESSION);
        let (downgrade, part) = (posix(5, 14, Some(Shared)), LockRange { start: 10, end: 14 });
        assert_eq!(own.ended_by(&[downgrade]), [(LockKind::Posix, part, Exclusive)]);
        assert_eq!(own.ended_by(&[posix(0, 99, Some(Exclusive))]), []);
        assert_eq!(own.ended_by(&[posix(0, 99, None)]), own.all());
        assert!(own.only_weakens(&downgrade) && !own.only_weakens(&posix(5, 20, Some(Shared))));
    }
}
