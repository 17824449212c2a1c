//! Recalls conflicting grants and leases before a change is made.
//!
//! A change has three preconditions. No other session may hold an exclusive grant on an inode that
//! it touches. No other session may have a lease on an inode that it modifies
//! ([`leases`](crate::leases)). And if an inode loses a name, the leader must know which
//! sessions have it open. A [`Fence`] proves that all three hold, and keeps them true while it
//! exists:
//!
//! ```text
//!   no holder ──▶ fence: no new leases ──▶ recall leases, wait ──▶ fence: no new opens ──▶ log
//!      ▲                                            │                                       │ applied
//!      └────── the grant was taken again ───────────┘            both fences are lifted ◀───┘
//! ```
//!
//! There is no fence while the change waits for an exclusive holder. Otherwise readers that are
//! waiting for the holder's data would get no lease on it while writers are queued.
//!
//! A session that has waited a long time for a file's exclusive grant goes next
//! ([`Turn`]). A session that does not return a lease in time is detached (`state::sessions`).
//!
//! By the time all recalls are answered, the names may refer to other inodes, and the procedure
//! then starts again. (They may change once more before the change is applied, so apply checks them
//! too.)
//!
//! A client that returns a lease on an open file reports in the same message that the file is open,
//! so pins are checked last.
//!
//! A client whose recall is awaited never waits for this change: a fence does not block a query,
//! only its lease, and an exclusive holder is asked repeatedly. (A client's own kernel may delay
//! its reply, but the client stops waiting for the kernel in time.)

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use okapifs_runtime::sometimes;

use super::turn::Turn;
use crate::namespace::command::Removal;
use crate::namespace::{grants, locks, query};
use crate::service::leader::state::sessions::Wanted;
use crate::service::leader::{Leadership, State};
use crate::store::StoreError;
use okapifs_protocol::types::{FileKind, Ino, SessionId, VolumeId};
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::locks::SetLock;
use okapifs_protocol::wire::metadata::{Notice, Refusal};
use okapifs_protocol::wire::mutations::Op;

/// An ID that no session has, so that every holder counts as another session.
const NOBODY: SessionId = SessionId(0);
/// Removals wait while more sessions than this are detached, because each of them adds a record to
/// every removed file.
const DETACHED_MAX: usize = 16;
/// How often the leader searches all grants for those that it must recall.
pub(crate) const GRANT_SCAN_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Fence {
    leader: Arc<Leadership>,
    changed: Vec<Ino>,
    moves: Vec<Ino>,
    removals: Vec<Removal>,
}

impl Fence {
    /// The inodes that a rename moves.
    pub(crate) fn moves(&self) -> Vec<Ino> {
        self.moves.clone()
    }

    /// Returns the inodes that lose a name, each with the sessions that have it open.
    pub(crate) fn removes(&self) -> Vec<Removal> {
        self.removals.clone()
    }

    /// Blocks new leases on the inodes that the operation changes, as its names resolve now.
    fn new(leader: &Arc<Leadership>, op: &Op) -> Result<Self, Refusal> {
        let changed = grants::changed_by_op(&*leader.store, op)?;
        let moves = grants::moved_by_op(&*leader.store, op)?;
        let mut fence = Self::around(leader, changed);
        fence.moves = moves;
        Ok(fence)
    }

    /// Blocks new leases on these inodes.
    fn around(leader: &Arc<Leadership>, changed: Vec<Ino>) -> Self {
        leader.state.lock().leases.fence(&changed);
        Self { leader: Arc::clone(leader), changed, moves: Vec::new(), removals: Vec::new() }
    }

    /// Blocks opens of a nameless inode that a session is about to release. Returns `None` if the
    /// session may have it open.
    pub(super) fn unless_open(
        leader: &Arc<Leadership>,
        session: SessionId,
        ino: Ino,
    ) -> Option<Self> {
        let mut fence = Self::around(leader, Vec::new());
        let pinned_by = {
            let mut state = leader.state.lock();
            let is_detached = state.sessions.detached().contains_key(&session);
            (!is_detached && !state.pins.is_open(session, ino)).then(|| state.pins.fence(ino))
        };
        fence.removals.push(Removal { ino, pinned_by: pinned_by? });
        Some(fence)
    }

    /// Blocks opens of the inodes that lose a name. Returns false if the names refer to other
    /// inodes by now, or if the removal has to wait for detached sessions.
    fn fence_opens(&mut self, op: &Op) -> Result<bool, Refusal> {
        let store = &*self.leader.store;
        if grants::changed_by_op(store, op)? != self.changed {
            return Ok(false);
        }
        for ino in grants::removed_by_op(store, op)? {
            let mut state = self.leader.state.lock();
            if state.has_too_many_detached(op) {
                return Ok(false);
            }
            let mut pinned_by = Vec::from_iter(state.sessions.detached().keys().copied());
            if !pinned_by.is_empty() && query::kind_of(store, ino)? != Some(FileKind::Regular) {
                pinned_by.clear();
            }
            pinned_by.extend(state.pins.fence(ino));
            pinned_by.sort_unstable();
            pinned_by.dedup();
            self.removals.push(Removal { ino, pinned_by });
        }
        Ok(true)
    }
}

impl Drop for Fence {
    fn drop(&mut self) {
        {
            let mut state = self.leader.state.lock();
            state.leases.unfence(&self.changed);
            for removal in &self.removals {
                state.pins.unfence(removal.ino);
            }
        }
        for removal in &self.removals {
            self.leader.changed.wake(removal.ino);
        }
    }
}

impl Leadership {
    /// Waits until no grant or lease of another session blocks a change by `session`.
    pub(crate) async fn fence(
        self: &Arc<Self>,
        session: SessionId,
        op: &Op,
        turn: Option<&Turn>,
    ) -> Result<Fence, Refusal> {
        if op.properties().waits_for_grace {
            self.wait_for_grace().await?;
        }
        if let Some(request) = op.new_lock() {
            self.recall_locks(session, request.ino).await?;
        }
        if let Op::Lock(SetLock { request, ticket: None }) = op {
            self.check_locks(session, request).await?;
        }
        if let Some(dir) = op.wanted_directory() {
            // Any other lease makes the leader refuse the delegation.
            if !self.state.lock().contended.contains(dir, self.clock.monotonic()) {
                self.recall_idle_leases(session, &[dir]).await?;
            }
            return Fence::new(self, op);
        }
        // Workers take jobs by renaming files, and one that waits for a job has an idle lease. So
        // any recall for a rename keeps the next renames synchronous.
        let contention = match op {
            Op::Rename(_) => Contention::Always,
            _ => Contention::UnlessIdle,
        };
        let touched = || grants::touched_by_op(&*self.store, op);
        loop {
            if let Some(turn) = turn {
                turn.wait().await?;
            }
            if grants::names_anything(op) {
                self.wait_for_detached(op).await?;
            }
            self.wait_for_holders(session, touched).await?;
            if !turn.map_or(Ok(true), Turn::has_come)? {
                // The fence would deny the lease to a reader that must go first.
                continue;
            }
            let mut fence = Fence::new(self, op)?;
            let is_free =
                self.wait_for_leases(session, &fence.changed, touched, contention).await?;
            if is_free
                && (!grants::names_anything(op) || fence.fence_opens(op)?)
                && turn.map_or(Ok(true), Turn::take)?
            {
                return Ok(fence);
            }
        }
    }

    /// Waits until no session caches a directory, so that an administrator can change it.
    pub(crate) async fn fence_directory(
        self: &Arc<Self>,
        directory: Ino,
    ) -> Result<Fence, Refusal> {
        self.wait_for_grace().await?;
        self.wait_for_holders(NOBODY, || Ok(vec![directory])).await?;
        let fence = Fence::around(self, vec![directory]);
        // A session that gets the delegation again meanwhile creates nothing in the directory.
        self.wait_for_leases(NOBODY, &fence.changed, || Ok(Vec::new()), Contention::Never).await?;
        Ok(fence)
    }

    /// Recalls the current grants on a volume's files or directories, once. Returns true if there
    /// were any.
    pub(crate) async fn recall_in(
        &self,
        volume: VolumeId,
        kind: FileKind,
    ) -> Result<bool, Refusal> {
        let grants = grants::grants_in(&*self.store, volume, kind)?;
        self.wait_for_holders(NOBODY, || grants::still_held(&*self.store, &grants)).await?;
        Ok(!grants.is_empty())
    }

    /// Returns when no other session has the lock delegation of a file.
    pub(super) async fn recall_locks(&self, session: SessionId, ino: Ino) -> Result<(), Refusal> {
        let mut waiting = Waiting::new(self, Contention::Never);
        self.wait_past(|in_the_way| {
            *in_the_way = Some(ino);
            let holder = locks::delegate_of(&*self.store, ino)?.filter(|it| *it != session);
            let Some(holder) = holder else { return Ok(Some(())) };
            sometimes!("a lock delegation is recalled");
            let (now, mut state) = (self.clock.monotonic(), self.state.lock());
            waiting.wait_for(&mut state, BTreeSet::from([(ino, holder)]), now);
            state.lock_conflicts.note(ino, now);
            let State { callers, sessions, .. } = &mut *state;
            if let Some(caller) = callers.get(&holder)
                && sessions.wants_notice(holder, ino, Wanted::Locks, now)
            {
                caller.notify(encode(&Notice::RecallLocks(ino)));
            }
            Ok(None)
        })
        .await
    }

    /// Recalls grants and lock delegations until none is left for which `is_meant` accepts the
    /// holder and the inode.
    pub(crate) async fn recall_where(
        &self,
        is_meant: impl Fn(SessionId, Ino) -> Result<bool, StoreError>,
    ) -> Result<(), Refusal> {
        let (mut found, mut next_scan) = (Vec::new(), Duration::ZERO);
        let held = || {
            let (held, now) = (grants::still_held(&*self.store, &found)?, self.clock.monotonic());
            if !held.is_empty() && now < next_scan {
                return Ok(held);
            }
            found = grants::grants_where(&*self.store, &is_meant)?;
            next_scan = now + GRANT_SCAN_INTERVAL;
            Ok(found.iter().map(|(ino, _)| *ino).collect())
        };
        let mut recalls = Vec::new();
        for (ino, holder) in locks::delegations(&*self.store)? {
            if is_meant(holder, ino)? {
                recalls.push(self.recall_locks(NOBODY, ino));
            }
        }
        try_join(self.wait_for_holders(NOBODY, held), try_join_all(recalls)).await.map(drop)
    }

    /// Makes a removal wait until enough detached sessions have attached or were evicted.
    async fn wait_for_detached(&self, op: &Op) -> Result<(), Refusal> {
        self.wait_until(|| {
            let is_too_many = self.state.lock().has_too_many_detached(op);
            Ok((!is_too_many || grants::removed_by_op(&*self.store, op)?.is_empty()).then_some(()))
        })
        .await
    }

    /// Like [`Self::wait_for_holders`], but waits only for the grant that each inode has when the
    /// call first looks at it. Writers that take turns could otherwise starve the call.
    pub(crate) async fn wait_for_present_holders(
        &self,
        session: SessionId,
        touched: impl Fn() -> Result<Vec<Ino>, StoreError>,
    ) -> Result<(), Refusal> {
        let (mut seen, mut present) = (Vec::new(), Vec::new());
        let held = || {
            let mut new = touched()?;
            new.retain(|ino| !seen.contains(ino));
            present.extend(grants::grants_of(&*self.store, &new)?);
            seen.extend(new);
            grants::still_held(&*self.store, &present)
        };
        self.wait_for_holders(session, held).await
    }

    /// Returns when every session is attached, detached or evicted.
    pub(crate) async fn wait_for_grace(&self) -> Result<(), Refusal> {
        self.wait_until(|| Ok((!self.state.lock().sessions.in_grace()).then_some(()))).await
    }

    /// Returns when no other session holds the exclusive grant of any of the inodes that `touched`
    /// names (names may move while this waits, so it is asked again each time).
    pub(crate) async fn wait_for_holders(
        &self,
        session: SessionId,
        mut touched: impl FnMut() -> Result<Vec<Ino>, StoreError>,
    ) -> Result<(), Refusal> {
        let contention = if session == NOBODY { Contention::Never } else { Contention::Always };
        let mut waiting = Waiting::new(self, contention);
        self.wait_past(|in_the_way| {
            let inos = touched()?;
            let held = grants::held_by_others(&*self.store, session, &inos)?;
            let is_free = held.is_empty();
            *in_the_way = held.first().map(|(ino, _)| *ino);
            waiting.recall(&held, &[]);
            Ok(is_free.then_some(()))
        })
        .await
    }

    /// Waits until no other session has a shared lease on `changed`. Returns false instead if
    /// another session holds a grant on a `touched` inode.
    async fn wait_for_leases(
        &self,
        session: SessionId,
        changed: &[Ino],
        touched: impl Fn() -> Result<Vec<Ino>, StoreError>,
        contention: Contention,
    ) -> Result<bool, Refusal> {
        let mut waiting = Waiting::new(self, contention);
        self.wait_past(|in_the_way| {
            let inos = touched()?;
            if !grants::held_by_others(&*self.store, session, &inos)?.is_empty() {
                return Ok(Some(false));
            }
            let leased = self.state.lock().leases.held_by_others(session, changed);
            let is_free = leased.is_empty();
            *in_the_way = leased.first().map(|(ino, _)| *ino);
            waiting.recall(&[], &leased);
            Ok(is_free.then_some(true))
        })
        .await
    }

    /// Recalls other sessions' leases on these inodes, for as long as all of them are idle. Returns
    /// true if none is left.
    pub(super) async fn recall_idle_leases(
        &self,
        session: SessionId,
        inos: &[Ino],
    ) -> Result<bool, Refusal> {
        let mut waiting = Waiting::new(self, Contention::Never);
        let recalled = self.wait_past(|in_the_way| {
            let state = self.state.lock();
            let leased = state.leases.held_by_others(session, inos);
            if !leased.iter().all(|lease| state.leases.is_idle(*lease)) {
                return Ok(Some(false));
            }
            drop(state);
            // Clients return leases in the order of the recalls.
            *in_the_way = leased.iter().map(|(ino, _)| *ino).max();
            waiting.recall(&[], &leased);
            Ok(leased.is_empty().then_some(true))
        });
        tokio::select! {
            biased;
            recalled = recalled => recalled,
            never = self.excuse(session) => never,
        }
    }
}

/// Which recalls make an inode [contended](crate::service::leader::state::contended).
#[derive(Clone, Copy)]
enum Contention {
    /// A snapshot, for example, is no sign of sharing.
    Never,
    UnlessIdle,
    Always,
}

/// A call that waits for other sessions. Dropping it withdraws its recalls, so that those sessions
/// no longer count as blocking it.
struct Waiting<'a> {
    leader: &'a Leadership,
    contention: Contention,
    recalled: BTreeSet<(Ino, SessionId)>,
}

impl<'a> Waiting<'a> {
    fn new(leader: &'a Leadership, contention: Contention) -> Self {
        Self { leader, contention, recalled: BTreeSet::new() }
    }

    /// Recalls these exclusive grants and shared leases, and withdraws this call's other recalls.
    fn recall(&mut self, held: &[(Ino, SessionId)], leased: &[(Ino, SessionId)]) {
        if held.is_empty() && leased.is_empty() && self.recalled.is_empty() {
            return;
        }
        // Use sets, because a listing may wait for a thousand files, and checks again as each is
        // released.
        let [held, leased] =
            [held, leased].map(|some| some.iter().copied().collect::<BTreeSet<_>>());
        let wanted = &held | &leased;
        let now = self.leader.clock.monotonic();
        let mut state = self.leader.state.lock();
        self.wait_for(&mut state, wanted, now);
        for of_whom in &self.recalled {
            state.remind(*of_whom, now, held.contains(of_whom), leased.contains(of_whom));
        }
    }

    /// Records that exactly these sessions keep the call waiting for these inodes.
    fn wait_for(&mut self, state: &mut State, wanted: BTreeSet<(Ino, SessionId)>, now: Duration) {
        for &(ino, session) in self.recalled.difference(&wanted) {
            state.sessions.settled(session, ino);
        }
        for &(ino, session) in wanted.difference(&self.recalled) {
            state.sessions.recalled(session, ino, now);
            let is_shared = match self.contention {
                Contention::Never => false,
                Contention::UnlessIdle => !state.leases.is_idle((ino, session)),
                Contention::Always => true,
            };
            if is_shared {
                state.contended.note(ino, now);
            }
        }
        self.recalled = wanted;
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.recall(&[], &[]);
    }
}

impl State {
    /// Returns true if this operation may not remove a name yet. A replayed removal waits for every
    /// detached session, because it is refused if another session may have the file open.
    fn has_too_many_detached(&self, op: &Op) -> bool {
        self.sessions.detached().len() > if matches!(op, Op::Redo(_)) { 0 } else { DETACHED_MAX }
    }

    /// Sends a session the recall of an inode's grant or lease, unless it was sent a moment ago.
    fn remind(
        &mut self,
        (ino, session): (Ino, SessionId),
        now: Duration,
        held: bool,
        leased: bool,
    ) {
        self.sessions.needs_lease(session, ino, leased);
        let Some(caller) = self.callers.get(&session) else { return };
        if leased && self.sessions.wants_notice(session, ino, Wanted::Lease, now) {
            let stamp = self.leases.now();
            caller.notify(encode(&Notice::Invalidate { stamp, inos: vec![ino] }));
        }
        if held && self.sessions.wants_notice(session, ino, Wanted::Grant, now) {
            caller.notify(encode(&Notice::Recall(vec![ino])));
        }
    }
}
