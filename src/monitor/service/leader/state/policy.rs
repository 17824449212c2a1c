//! Enforces a client's policy on each of its requests.
//!
//! A policy can make a client read-only, and can restrict it to a subtree. Both are checked on
//! every operation of the client's sessions. A read-only client's changes are refused, and so is
//! any request that names an inode outside the subtree. (A client that knows a stripe's ID can read
//! the stripe from the servers. But IDs are handed out in maps, and maps pass through this check.)
//!
//! A grant is checked when it is given. If its inode leaves the subtree later, the holder may still
//! save its buffered changes, and the leader recalls the grant.
//!
//! A client finds its subtree by looking up names from the root. In each directory on that path it
//! may look up only the next name on the path.

use crate::namespace::subtrees::Subtree;
use crate::namespace::{grants, query};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{ClientPolicy, Errno, Ino, SessionId, VolumeId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::{Query, SnapshotId};

/// The limits that a client's policy puts on its sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Restriction {
    read_only: bool,
    subtree: Option<Subtree>,
}

/// Mounts that get no new grants while they save their changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Writers {
    OfClient(String),
    Sessions(Vec<SessionId>),
}

impl Restriction {
    /// Resolves a policy against the current state. Returns `None` if it allows everything.
    pub(crate) fn of(
        session: Option<SessionId>,
        policy: &ClientPolicy,
        state: &dyn Read,
    ) -> Result<Option<Self>, StoreError> {
        let subtree = match (policy.subtree.as_slice(), session) {
            ([], _) => None,
            (path, None) => Some(Subtree::at(state, path)?),
            (path, Some(session)) => Some(Subtree::of(state, session, path)?),
        };
        let is_any = policy.read_only || subtree.is_some();
        Ok(is_any.then_some(Self { read_only: policy.read_only, subtree }))
    }

    /// Returns the error with which an operation of this session is refused.
    pub(crate) fn forbids(
        &self,
        session: SessionId,
        op: &Op,
        state: &dyn Read,
    ) -> Result<Option<Errno>, StoreError> {
        if self.read_only && op.properties().changes {
            return Ok(Some(Errno::ReadOnly));
        }
        if self.subtree.is_some() && matches!(op, Op::Hold { .. }) {
            return Ok(Some(Errno::AccessDenied));
        }
        if let Op::CloneAsOf { snapshot, range } = op
            && let Some(errno) = self.keeps_out_as_of(Some(*snapshot), &[range.from], state)?
        {
            return Ok(Some(errno));
        }
        if finishes_with_grant(session, op, state)? {
            return Ok(None);
        }
        self.keeps_out(&named_by_op(op), state)
    }

    /// Returns the directory that the client is restricted to, if it has one that exists.
    pub(crate) fn root(&self) -> Option<Ino> {
        self.subtree.as_ref()?.root
    }

    pub(crate) fn has_subtree(&self) -> bool {
        self.subtree.is_some()
    }

    /// Returns true if the client may see a part of this volume.
    pub(crate) fn meets(&self, volume: VolumeId, state: &dyn Read) -> Result<bool, StoreError> {
        self.subtree.as_ref().map_or(Ok(true), |subtree| subtree.meets(volume, state))
    }

    /// Returns the error with which a query is refused, or `None` if it is allowed.
    pub(crate) fn hides(
        &self,
        query: &Query,
        state: &dyn Read,
    ) -> Result<Option<Errno>, StoreError> {
        self.hides_as_of(None, query, state)
    }

    fn hides_as_of(
        &self,
        as_of: Option<SnapshotId>,
        query: &Query,
        state: &dyn Read,
    ) -> Result<Option<Errno>, StoreError> {
        if let Query::Freeing { .. } | Query::Encrypted = query {
            return Ok(None);
        }
        if let Query::Key { volume, .. } = query {
            return Ok((!self.meets(*volume, state)?).then_some(Errno::AccessDenied));
        }
        if let Query::AsOf { snapshot, query } = query {
            return self.hides_as_of(Some(*snapshot), query, state);
        }
        if let Query::Gates { snapshot, entered, dir, ino } = query {
            return self.keeps_out_as_of(Some(*snapshot), &[*entered, *dir, *ino], state);
        }
        if let Query::Survey(step) = query
            && let views @ [_, ..] = step.survey.snapshots().as_slice()
        {
            for view in views {
                let errno = self.keeps_out_as_of(Some(*view), &[step.survey.scope()], state)?;
                if errno.is_some() {
                    return Ok(errno);
                }
            }
            return Ok(None);
        }
        let ino = named_by_query(query);
        let way = self.subtree.iter().flat_map(|subtree| &subtree.way);
        let leads_on = way.into_iter().any(|(dir, next)| match query {
            Query::Lookup { parent, name } => parent == dir && name == next,
            Query::Attr { ino } => ino == dir,
            _ => false,
        });
        if leads_on { Ok(None) } else { self.keeps_out_as_of(as_of, &[ino], state) }
    }

    pub(crate) fn keeps_out(
        &self,
        inos: &[Ino],
        state: &dyn Read,
    ) -> Result<Option<Errno>, StoreError> {
        self.keeps_out_as_of(None, inos, state)
    }

    fn keeps_out_as_of(
        &self,
        as_of: Option<SnapshotId>,
        inos: &[Ino],
        state: &dyn Read,
    ) -> Result<Option<Errno>, StoreError> {
        let Some(subtree) = &self.subtree else { return Ok(None) };
        for ino in inos {
            if !query::has_name_in(state, as_of, *ino, subtree.root)? {
                return Ok(Some(Errno::AccessDenied));
            }
        }
        Ok(None)
    }
}

/// Returns true if the operation releases something, or saves changes under the session's grants.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(crate) fn finishes_with_grant(
    session: SessionId,
    op: &Op,
    state: &dyn Read,
) -> Result<bool, StoreError> {
    let holds = |ino: Ino| Ok(grants::holder(state, ino)? == Some(session));
    match op {
        Op::Acquire { ino } | Op::Truncate { ino, .. } | Op::Punch { ino, .. } => holds(*ino),
        // Each piece needs its own grant when it is applied. One grant is enough to keep the stripe
        // out of other clients' volumes.
        Op::Commit(commit) => {
            let mut held = commit.pieces.iter().map(|piece| holds(piece.piece.ino));
            held.find(|held| !matches!(held, Ok(false))).unwrap_or(Ok(false))
        }
        // An operation that gives something back has no effect without the grant or the lock.
        Op::Create(_)
        | Op::TmpFile(_)
        | Op::Link { .. }
        | Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::Rename(_)
        | Op::SetAttr { .. }
        | Op::SetOwner { .. }
        | Op::Accessed { .. }
        | Op::Clone(_)
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. }
        | Op::Relocate(_)
        | Op::Release { .. }
        | Op::SetMd5 { .. }
        | Op::Reserve(_)
        | Op::Overdraw(_)
        | Op::Lock(_)
        | Op::LeaseInodes
        | Op::LeaseStripes { .. }
        | Op::CloseStripes { .. }
        | Op::CloneAsOf { .. }
        | Op::SetHeld(_)
        | Op::Steps(_)
        | Op::Redo(_)
        | Op::Hold { .. }
        | Op::Cancel
        | Op::RedoAttrs(_)
        | Op::CloneVersion { .. }
        | Op::HoldLocks { .. }
        | Op::ReturnLocks { .. }
        | Op::Reclaim { .. }
        | Op::ReserveInodes { .. }
        | Op::ReturnInodes
        | Op::HoldAttrs { .. } => Ok(op.properties().gives_back),
    }
}

/// Returns true if the session may need this answer to save changes under its grants.
pub(crate) fn serves_grant(
    session: SessionId,
    query: &Query,
    state: &dyn Read,
) -> Result<bool, StoreError> {
    match *query {
        Query::Attr { ino } | Query::Map { ino, .. } => {
            Ok(grants::holder(state, ino)? == Some(session))
        }
        Query::Key { volume, .. } => {
            let is_meant = |holder: SessionId, ino: Ino| {
                // The grant of a nameless file is never recalled, so it would bring new keys
                // forever.
                Ok(holder == session
                    && query::volume_of(state, ino)? == Some(volume)
                    && !query::lies_in(state, ino, None)?)
            };
            Ok(!grants::grants_where(state, is_meant)?.is_empty())
        }
        _ => Ok(false),
    }
}

/// Returns the existing inodes that an operation names.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
fn named_by_op(op: &Op) -> Vec<Ino> {
    let mut named = grants::directories(op);
    match op {
        Op::Create(_) | Op::Redo(DeferredOp::Make { .. }) => {}
        Op::TmpFile(file) => named.push(file.parent),
        Op::Link { .. }
        | Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::Rename(_)
        | Op::SetAttr { .. }
        | Op::SetOwner { .. }
        | Op::Accessed { .. }
        | Op::Truncate { .. }
        | Op::Punch { .. }
        | Op::Clone(_)
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. }
        | Op::Commit(_)
        | Op::Relocate(_)
        | Op::Acquire { .. }
        | Op::Release { .. }
        | Op::SetMd5 { .. }
        | Op::Reserve(_)
        | Op::Overdraw(_)
        | Op::Lock(_)
        | Op::LeaseInodes
        | Op::LeaseStripes { .. }
        | Op::CloseStripes { .. }
        | Op::CloneAsOf { .. }
        | Op::SetHeld(_)
        | Op::Steps(_)
        | Op::Redo(_)
        | Op::Hold { .. }
        | Op::Cancel
        | Op::RedoAttrs(_)
        | Op::CloneVersion { .. }
        | Op::HoldLocks { .. }
        | Op::ReturnLocks { .. }
        | Op::Reclaim { .. }
        | Op::ReserveInodes { .. }
        | Op::ReturnInodes
        | Op::HoldAttrs { .. } => named.extend(grants::subjects(op)),
    }
    named
}

fn named_by_query(query: &Query) -> Ino {
    match query {
        Query::Lookup { parent, .. } => *parent,
        Query::ReadDir { dir, .. } | Query::Changes { dir, .. } => *dir,
        Query::Attr { ino }
        | Query::Open { ino, .. }
        | Query::Map { ino, .. }
        | Query::ReadLink { ino }
        | Query::GetXattr { ino, .. }
        | Query::ListXattr { ino }
        | Query::Space { ino }
        | Query::Snapshots { ino }
        | Query::FirstName { ino }
        | Query::Gates { ino, .. }
        | Query::Freeing { ino } => *ino,
        Query::Encrypted => Ino::ROOT,
        Query::Key { volume, .. } => volume.directory(),
        Query::AsOf { query, .. } => named_by_query(query),
        Query::Survey(step) => step.survey.scope(),
        Query::Lock { request, .. } => request.ino,
    }
}
