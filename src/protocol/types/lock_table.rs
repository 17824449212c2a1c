//! The table of all locks on one file. The monitors decide lock requests with it, and so does a
//! mount to which they have delegated the file's locks.

use std::fmt;

use bincode::{Decode, Encode};

use super::{
    Conflict, Errno, HeldRanges, Ino, LockKind, LockMode, LockOwner, LockRange, LockRequest,
    SessionId,
};

/// One entry for each owner and kind of lock.
#[derive(Clone, PartialEq, Eq, Default, Encode, Decode)]
pub struct LockTable(Vec<LockHolder>);

/// The fingerprint of the released record `K` includes this text, and there it is a plain list.
impl fmt::Debug for LockTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One owner's locks on a file.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
struct LockHolder {
    session: SessionId,
    /// The owner within that session.
    owner: LockOwner,
    kind: LockKind,
    /// The process that took the latest lock.
    pid: u32,
    /// The locks, at least one.
    ranges: HeldRanges,
}

impl LockTable {
    /// Takes or releases a lock. Fails with [`Errno::WouldBlock`] if another owner is in the way.
    pub fn set(&mut self, session: SessionId, request: &LockRequest) -> Result<(), Errno> {
        let LockRequest { kind, owner, pid, range, mode, .. } = *request;
        if !range.is_sound() {
            return Err(Errno::Invalid);
        }
        if self.first_against(session, request).is_some() {
            return Err(Errno::WouldBlock);
        }
        let is_theirs = |holder: &LockHolder| {
            (holder.session, holder.owner, holder.kind) == (session, owner, kind)
        };
        let place = self.0.iter().position(is_theirs).unwrap_or_else(|| {
            self.0.push(LockHolder { session, owner, kind, pid, ranges: HeldRanges::default() });
            self.0.len() - 1
        });
        let holder = &mut self.0[place];
        holder.ranges.set(range, mode);
        if mode.is_some() {
            holder.pid = pid;
        }
        if holder.ranges.is_empty() {
            self.0.remove(place);
        }
        Ok(())
    }

    /// Returns the first lock of another owner that conflicts with the request.
    pub fn first_against(&self, session: SessionId, request: &LockRequest) -> Option<Conflict> {
        self.all_against(session, request).min_by_key(|conflict| conflict.range.start)
    }

    /// Returns the first conflicting lock of each other owner.
    pub fn all_against(
        &self,
        session: SessionId,
        request: &LockRequest,
    ) -> impl Iterator<Item = Conflict> {
        let (kind, owner, range) = (request.kind, request.owner, request.range);
        request.mode.into_iter().flat_map(move |mode| {
            let others = self.0.iter().filter(move |holder| {
                holder.kind == kind && (holder.session, holder.owner) != (session, owner)
            });
            others.filter_map(move |holder| {
                let (range, mode) = holder.ranges.against(range, mode)?;
                let LockHolder { session, owner, pid, .. } = *holder;
                Some(Conflict { session, owner, pid, range, mode })
            })
        })
    }

    /// Returns each lock as the request that would take it on `ino`.
    pub fn requests(&self, ino: Ino) -> impl Iterator<Item = (SessionId, LockRequest)> {
        self.0.iter().flat_map(move |holder| {
            let LockHolder { session, owner, kind, pid, .. } = *holder;
            holder.ranges.within(LockRange::WHOLE).map(move |(range, mode)| {
                (session, LockRequest { ino, kind, owner, pid, range, mode: Some(mode) })
            })
        })
    }

    /// Returns the session of each owner.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.0.iter().map(|holder| holder.session)
    }

    /// Returns the parts of its owner's locks that a request would release or downgrade.
    pub fn ended_by(
        &self,
        session: SessionId,
        request: &LockRequest,
    ) -> impl Iterator<Item = (LockRange, LockMode)> {
        let LockRequest { kind, owner, range, mode, .. } = *request;
        let own =
            self.0.iter().find(|it| (it.session, it.owner, it.kind) == (session, owner, kind));
        own.into_iter().flat_map(move |holder| holder.ranges.ended_by(range, mode))
    }

    /// Removes a session's locks, and returns them.
    pub fn take_session(&mut self, session: SessionId) -> Self {
        Self(self.0.extract_if(.., |holder| holder.session == session).collect())
    }

    /// Returns the number of locks.
    pub fn count(&self) -> usize {
        self.0.iter().map(|holder| holder.ranges.count()).sum()
    }

    /// Returns true if no two locks conflict and every listed owner has a lock.
    pub fn is_sound(&self) -> bool {
        self.0.iter().all(|holder| !holder.ranges.is_empty())
            && self
                .requests(Ino(0))
                .all(|(session, own)| self.first_against(session, &own).is_none())
    }
}
