//! The directories that are delegated to this mount, and the deferred operations in them that the
//! monitors have not seen yet. This is a pure state machine for the rules in [the parent](super).

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use bincode::{Decode, Encode};

use crate::metadata_cache::footprint::inodes_of;
use okapifs_protocol::types::{Attr, FileKind, Ino, SessionId};
use okapifs_protocol::wire::deferred_ops::{DEFERRED_OPS_MAX, DeferredOp};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_protocol::wire::queries::Query;

/// After this long without a change, the next change is synchronous. A single lock file is
/// therefore visible to all clients before its program continues.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
/// A delegation is returned this long after the last change in its directory. Until then, other
/// clients have to wait if the holder dies.
pub(crate) const IDLE: Duration = Duration::from_secs(1);
/// Changes become synchronous when `UNSAVED_MAX` operations are unsaved, or when the oldest reaches
/// `AGE_MAX`.
const UNSAVED_MAX: usize = 1024;
const AGE_MAX: Duration = Duration::from_secs(2);
/// The limit on the total size of names and symlink targets in one request.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// A delegation for an existing directory is requested after this many removals and renames in a
/// row. A program that only creates and removes a lock file would not benefit from one.
const RUN_MIN: i64 = 3;
/// The monitors scan a directory's entries before they delegate it. Each removal justifies scanning
/// this many.
const ENTRIES_PER_REMOVAL: u64 = 256;
/// After a delegation is refused, this many further removals are synchronous.
const RUN_AFTER_REFUSAL: i64 = -64;

/// The sequence number of a mount's deferred operation, starting at 1.
pub(crate) type DeferredSeq = u64;

/// A mount's delegations and deferred operations.
#[derive(Debug, Default)]
pub struct DeferredOps {
    /// The delegated directories.
    dirs: HashMap<Ino, Delegation>,
    /// The parent of each non-directory that was created in a delegated directory and has had no
    /// other name.
    made: HashMap<Ino, Ino>,
    /// Directories whose delegation is being requested or returned. Only one such request per
    /// directory is in flight, because a second could overtake the first.
    crossing: HashSet<Ino>,
    busy: Vec<Busy>,
    /// The number of removals and renames in a row, minus those already used to justify a scan.
    run: i64,
    /// Whether this run has removed a directory.
    is_run_of_tree: bool,
    unsaved: VecDeque<Unsaved>,
    saved: DeferredSeq,
    last_change: Duration,
    /// When this mount last removed or renamed a name.
    pub(crate) last_removal: Option<Duration>,
}

#[derive(Debug)]
struct Delegation {
    parent: Ino,
    /// The session in which operations may be deferred here. `None` means that the delegation can
    /// only be returned.
    session: Option<SessionId>,
    reason: Reason,
    changed: Duration,
    /// Whether a deferred creation needs a reserved inode.
    is_under_quota: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reason {
    /// The directory has been delegated to this mount since its creation.
    New,
    /// A program is removing or renaming entries in the directory.
    Emptied,
    /// A program is expected to remove or rename entries in the directory.
    Ahead,
    /// A program is setting the attributes of the directory's files. Nothing else is deferred.
    Attrs,
}

impl Delegation {
    fn made_in(parent: Ino, session: SessionId, now: Duration) -> Self {
        Self {
            parent,
            session: Some(session),
            reason: Reason::New,
            changed: now,
            is_under_quota: false,
        }
    }

    /// Records that a program has begun to change the directory.
    fn reach(&mut self) {
        if self.reason == Reason::Ahead {
            self.reason = Reason::Emptied;
        }
    }
}

/// The inodes on which an in-flight change blocks deferred operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Busy {
    Inode(Ino),
    /// Any subdirectory of this directory may be moved or removed.
    SubdirectoriesOf(Ino),
}

/// A deferred operation, with the information needed to replay it.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Unsaved {
    /// The operation that is sent to the monitors.
    pub step: DeferredOp,
    /// For a [`DeferredOp::Set`], the inode's previous attributes.
    pub(crate) before: Option<Box<Attr>>,
    pub(crate) session: SessionId,
    /// A query about any of these inodes may reflect this operation.
    pub(crate) shown_by: [Ino; 3],
    pub(crate) taken: Duration,
}

impl DeferredOps {
    /// Returns true if a deferred operation may change this inode, or create a name in it.
    pub fn may_change(&self, ino: Ino, session: SessionId, now: Duration) -> bool {
        let dir = self.directory_of(ino);
        self.is_new(dir) && self.may_defer_in(dir, ino, session, now)
    }

    /// Returns true if the directory has been delegated to this mount since its creation.
    pub(crate) fn is_new(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_some_and(|entry| entry.reason == Reason::New)
    }

    pub(crate) fn is_for_attrs(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_some_and(|entry| entry.reason == Reason::Attrs)
    }

    pub(crate) fn is_under_quota(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_some_and(|entry| entry.is_under_quota)
    }

    /// Returns true if a deferred operation may remove or rename the inode's only name, which is in
    /// `dir`.
    pub(crate) fn may_unname(
        &self,
        dir: Ino,
        attr: &Attr,
        session: SessionId,
        now: Duration,
    ) -> bool {
        let allows =
            |dir: Ino| !self.is_for_attrs(dir) && self.may_defer_in(dir, attr.ino, session, now);
        allows(dir) && (attr.kind != FileKind::Directory || allows(attr.ino))
    }

    /// Returns true if `dir` is delegated, and nothing makes a change of `ino` there synchronous.
    pub(crate) fn may_defer_in(
        &self,
        dir: Ino,
        ino: Ino,
        session: SessionId,
        now: Duration,
    ) -> bool {
        let Some(entry) = self.dirs.get(&dir) else { return false };
        let in_the_way = [Busy::Inode(ino), Busy::Inode(dir), Busy::SubdirectoriesOf(entry.parent)];
        self.is_delegated(dir, session)
            && now < self.last_change + PAUSE
            && self.unsaved.len() < UNSAVED_MAX
            && self.unsaved.front().is_none_or(|oldest| now < oldest.taken + AGE_MAX)
            && !self.busy.iter().any(|busy| in_the_way.contains(busy))
    }

    /// Returns true if the directory is delegated to this session, so that operations in it can be
    /// deferred now or later.
    pub fn is_delegated(&self, dir: Ino, session: SessionId) -> bool {
        self.dirs.get(&dir).is_some_and(|entry| entry.session == Some(session))
            && !self.crossing.contains(&dir)
    }

    /// Called before a name in `dir` is removed or renamed. Returns true if the caller should send
    /// [`Op::Hold`] first.
    pub(crate) fn asks_for(&mut self, dir: &Attr, session: SessionId, now: Duration) -> bool {
        let price = i64::try_from(dir.size / ENTRIES_PER_REMOVAL).expect("it was divided");
        let is_worth_it = now < self.last_change + PAUSE && self.run - price >= RUN_MIN;
        let asks = is_worth_it && self.ask(dir.ino, Reason::Emptied, session, now);
        self.run -= if asks { price } else { 0 };
        asks
    }

    /// Returns true if `dir` is part of a tree that is being removed.
    pub(crate) fn is_in_removed_tree(&self, dir: Ino) -> bool {
        self.is_run_of_tree
            && self.dirs.get(&dir).is_some_and(|entry| entry.reason != Reason::Ahead)
    }

    /// Called when the removal of a tree is about to reach `dir`. Returns true if the caller should
    /// send [`Op::Hold`] for it too.
    pub(crate) fn asks_ahead(&mut self, dir: &Attr, session: SessionId, now: Duration) -> bool {
        dir.size < ENTRIES_PER_REMOVAL && self.ask(dir.ino, Reason::Ahead, session, now)
    }

    /// Returns true if the caller should send [`Op::HoldAttrs`].
    pub(crate) fn asks_for_attrs(&mut self, dir: Ino, session: SessionId, now: Duration) -> bool {
        self.ask(dir, Reason::Attrs, session, now)
    }

    fn ask(&mut self, dir: Ino, reason: Reason, session: SessionId, now: Duration) -> bool {
        if self.dirs.contains_key(&dir) || !self.crossing.insert(dir) {
            return false;
        }
        // The reply will supply the real parent.
        self.dirs.insert(dir, Delegation { reason, ..Delegation::made_in(dir, session, now) });
        true
    }

    /// Returns the directory whose delegation covers changes to this inode.
    pub(crate) fn directory_of(&self, ino: Ino) -> Ino {
        self.made.get(&ino).copied().unwrap_or(ino)
    }

    /// Queues a deferred operation. The caller must have checked that it is allowed.
    pub fn push(
        &mut self,
        op: DeferredOp,
        before: Option<Attr>,
        session: SessionId,
        now: Duration,
    ) {
        let dir = op.parent().unwrap_or_else(|| self.directory_of(op.ino()));
        self.push_in(dir, op, before, session, now);
    }

    /// Like [`Self::push`], under the delegation of `dir`.
    pub(crate) fn push_in(
        &mut self,
        dir: Ino,
        op: DeferredOp,
        before: Option<Attr>,
        session: SessionId,
        now: Duration,
    ) {
        self.note_change(op.left().is_some(), now);
        let entry = self.dirs.get_mut(&dir).expect("it was allowed");
        entry.changed = now;
        entry.reach();
        let shown_by = [op.ino(), dir, entry.parent];
        match &op {
            DeferredOp::Make { create, .. } if create.wants_delegation() => {
                let is_under_quota = entry.is_under_quota;
                let new = Delegation { is_under_quota, ..Delegation::made_in(dir, session, now) };
                self.dirs.insert(create.ino, new);
            }
            DeferredOp::Make { create, .. } => drop(self.made.insert(create.ino, dir)),
            DeferredOp::Remove { entry, .. } => {
                self.is_run_of_tree |= self.dirs.contains_key(&entry.ino);
                self.leave(entry.ino);
            }
            DeferredOp::Set(_) | DeferredOp::Rename { .. } => {}
        }
        let before = before.map(Box::new);
        self.unsaved.push_back(Unsaved { step: op, before, session, shown_by, taken: now });
    }

    fn note_change(&mut self, is_of_run: bool, now: Duration) {
        if !is_of_run || now >= self.last_change + PAUSE {
            (self.run, self.is_run_of_tree) = (0, false);
        }
        self.run += i64::from(is_of_run);
        self.last_removal = is_of_run.then_some(now).or(self.last_removal);
        self.last_change = now;
    }

    /// Records that an inode was moved or removed, or has gained another name.
    fn leave(&mut self, ino: Ino) {
        self.made.remove(&ino);
        self.dirs.entry(ino).and_modify(|entry| entry.session = None);
    }

    /// Records that a change is being sent to the monitors. [`Self::end`] must follow. Returns the
    /// last deferred operation that must be saved before the change.
    pub fn begin(&mut self, op: &Op, session: SessionId, now: Duration) -> DeferredSeq {
        self.busy.extend(busy_by(op));
        match op {
            Op::LeaseInodes | Op::LeaseStripes { .. } | Op::Hold { .. } => return 0,
            // Record the delegation now, because its recall may overtake the reply.
            Op::Create(new) if new.wants_delegation() => {
                self.dirs.insert(new.ino, Delegation::made_in(new.parent, session, now));
            }
            _ => {}
        }
        self.last_in(session)
    }

    /// Returns the last unsaved operation of a session. Operations from an earlier session belong
    /// to the replay, whose commits must not wait for them.
    pub(crate) fn last_in(&self, session: SessionId) -> DeferredSeq {
        self.last_that(|unsaved| unsaved.session == session)
    }

    /// Records the reply to a change, or with `None` that it has failed.
    pub fn end(&mut self, op: &Op, reply: Option<&Reply>, now: Duration) {
        let over = busy_by(op);
        if !over.is_empty() {
            self.note_change(op.properties().removes_name, now);
        }
        for busy in over {
            let at = self.busy.iter().position(|other| *other == busy).expect("it has begun");
            self.busy.swap_remove(at);
            if let Busy::Inode(ino) = busy
                && !self.is_for_attrs(ino)
            {
                self.dirs.entry(ino).and_modify(|entry| entry.changed = now);
            }
        }
        if let (Op::Rmdir { parent, .. }, Some(_)) = (op, reply) {
            self.is_run_of_tree = true;
            self.dirs.entry(*parent).and_modify(Delegation::reach);
        }
        match (op, reply) {
            (Op::Create(_), Some(Reply::HeldDirectory(_))) => {}
            (Op::Create(new), Some(Reply::HeldUnderQuota(_))) => {
                self.dirs.entry(new.ino).and_modify(|entry| entry.is_under_quota = true);
            }
            (Op::Create(new), _) => drop(self.dirs.remove(&new.ino)),
            (
                Op::Link { .. } | Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename(_),
                Some(reply),
            ) => {
                inodes_of(op, reply).into_iter().for_each(|ino| self.leave(ino));
            }
            (Op::Hold { dir } | Op::HoldAttrs { dir }, reply) => {
                self.crossing.remove(dir);
                let entry = self.dirs.get_mut(dir).expect("it stays while it is asked for");
                entry.changed = now;
                // However long the request took, it does not count as a pause by the program.
                self.last_change = now;
                match reply {
                    Some(Reply::Held { parent }) => entry.parent = *parent,
                    _ if entry.reason != Reason::Emptied => entry.session = None,
                    _ => (entry.session, self.run) = (None, RUN_AFTER_REFUSAL),
                }
            }
            (Op::Release { ino }, _) => drop(self.crossing.remove(ino)),
            _ => {}
        }
    }

    /// Stops using a delegation, because another client wants the inode or the delegation is no
    /// longer useful. Returns true if the inode is a delegated directory, which the caller must
    /// then release.
    ///
    /// If the delegation is still being requested, the requesting task releases it when it finds
    /// that the directory [is not delegated](Self::is_delegated).
    pub fn recall(&mut self, ino: Ino) -> bool {
        let Some(entry) = self.dirs.get_mut(&ino) else { return false };
        entry.session = None;
        self.crossing.insert(ino) && self.dirs.remove(&ino).is_some()
    }

    /// Returns the idle directories, which the caller must release.
    pub(crate) fn take_idle(&mut self, now: Duration) -> Vec<Ino> {
        let Self { dirs, made, crossing, busy, .. } = self;
        let idle = dirs.extract_if(|ino, entry| {
            entry.changed + IDLE <= now
                && !busy.contains(&Busy::Inode(*ino))
                && crossing.insert(*ino)
        });
        let idle = idle.map(|(ino, _)| ino).collect();
        made.retain(|_, dir| dirs.contains_key(dir));
        made.shrink_to(2 * made.len());
        idle
    }

    /// Queues the operations of an earlier process, under their numbers.
    pub(crate) fn inherit(&mut self, ops: Vec<(DeferredSeq, Unsaved)>) {
        self.saved = ops.first().map_or(0, |(first, _)| first - 1);
        self.unsaved = ops.into_iter().map(|(_, op)| op).collect();
    }

    pub(crate) fn newest(&self) -> Option<&Unsaved> {
        self.unsaved.back()
    }

    pub(crate) fn last(&self) -> DeferredSeq {
        self.saved + self.unsaved.len() as u64
    }

    /// Returns the last deferred operation that is visible in the inode or in its listing.
    pub(crate) fn last_of(&self, ino: Ino) -> DeferredSeq {
        self.last_that(|unsaved| unsaved.shown_by.contains(&ino))
    }

    fn last_that(&self, is_meant: impl FnMut(&Unsaved) -> bool) -> DeferredSeq {
        self.unsaved.iter().rposition(is_meant).map_or(0, |at| self.saved + at as u64 + 1)
    }

    /// Returns the last deferred operation that must be saved before `query` is sent.
    pub fn last_before(&self, query: &Query) -> DeferredSeq {
        match query {
            // A program that empties a directory too large for the cache looks up every name.
            Query::Lookup { parent, name } => {
                self.last_that(|Unsaved { step: op, shown_by, .. }| match op.left() {
                    Some(entry) if entry.parent == *parent => op.names().any(|one| one == name),
                    _ => shown_by.contains(parent),
                })
            }
            Query::ReadDir { dir: ino, .. }
            | Query::Attr { ino }
            | Query::Open { ino, .. }
            | Query::Map { ino, .. }
            | Query::ReadLink { ino }
            | Query::GetXattr { ino, .. }
            | Query::FirstName { ino }
            | Query::ListXattr { ino } => self.last_of(*ino),
            Query::AsOf { .. } => 0,
            _ => self.last(),
        }
    }

    /// Returns the number of deferred operations that are not saved yet.
    pub fn unsaved(&self) -> usize {
        self.unsaved.len()
    }

    /// Returns when the oldest unsaved operation was made.
    pub fn oldest(&self) -> Option<Duration> {
        self.unsaved.front().map(|op| op.taken)
    }

    /// Returns as many of the oldest deferred operations as fit in one request.
    pub fn batch(&self) -> Vec<Unsaved> {
        let mut bytes = 0;
        let fits = |Unsaved { step: op, .. }: &&Unsaved| {
            bytes += op.names().map(<[u8]>::len).sum::<usize>();
            bytes += op.made().map_or(0, |new| new.target.len());
            bytes <= BATCH_BYTES_MAX
        };
        self.unsaved.iter().take(DEFERRED_OPS_MAX).take_while(fits).cloned().collect()
    }

    /// Stops deferring operations under the current delegations. Returns all unsaved operations.
    pub(crate) fn stop(&mut self) -> Vec<Unsaved> {
        self.dirs.values_mut().for_each(|entry| entry.session = None);
        self.unsaved.iter().cloned().collect()
    }

    /// Drops the oldest `count` operations, which are saved or never will be. Returns the sequence
    /// number of the last one.
    pub fn settle(&mut self, count: usize) -> DeferredSeq {
        self.unsaved.drain(..count);
        self.saved += count as u64;
        self.saved
    }
}

fn busy_by(op: &Op) -> Vec<Busy> {
    let dirs = op.names().into_iter().map(|(dir, _)| dir);
    let mut busy: Vec<Busy> = dirs.clone().map(Busy::Inode).collect();
    match op {
        Op::Rmdir { .. } | Op::Rename(_) => busy.extend(dirs.map(Busy::SubdirectoriesOf)),
        Op::Create(new) => busy.push(Busy::Inode(new.ino)),
        _ => busy.extend(op.changed_without_grant().map(Busy::Inode)),
    }
    busy
}

#[cfg(any(test, feature = "testing"))]
impl DeferredOps {
    /// Returns the unsaved operations with their numbers, oldest first.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (DeferredSeq, &Unsaved)> {
        (self.saved + 1..).zip(&self.unsaved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata_cache::tests::attr;
    use okapifs_protocol::types::{DataVersion, Timestamp};
    use okapifs_protocol::wire::deferred_ops::Named;
    use okapifs_protocol::wire::mutations::{Create, Rename, RenameMode};

    const US: SessionId = SessionId(5);
    const NOW: Duration = Duration::from_secs(60);
    const DIR: Ino = Ino(10);
    const FILE: Ino = Ino(11);

    fn new(parent: Ino, ino: Ino, kind: FileKind) -> Create {
        let (name, target) = (b"x".to_vec(), Vec::new());
        Create {
            parent,
            name,
            ino,
            kind,
            mode: 0,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
            target,
            open: true,
        }
    }

    fn make(ops: &mut DeferredOps, ino: Ino, now: Duration) {
        let create = new(DIR, ino, FileKind::Regular);
        ops.push(DeferredOp::Make { create, time: Timestamp::default() }, None, US, now);
    }

    /// `DIR` is delegated, and `FILE` was created in it.
    fn with_delegation() -> DeferredOps {
        let mut ops = DeferredOps::default();
        let mkdir = Op::Create(new(Ino::ROOT, DIR, FileKind::Directory));
        ops.begin(&mkdir, US, NOW);
        ops.end(&mkdir, Some(&Reply::HeldDirectory(attr(DIR, 1))), NOW);
        make(&mut ops, FILE, NOW);
        ops
    }

    fn allowed(ops: &DeferredOps) -> [bool; 2] {
        [DIR, FILE].map(|ino| ops.may_change(ino, US, NOW))
    }

    #[test]
    fn no_deferred_op_follows_a_pause_a_recall_or_the_end_of_the_session() {
        let mut ops = with_delegation();
        assert_eq!(allowed(&ops), [true, true]);
        assert!(!ops.may_change(Ino::ROOT, US, NOW));
        assert!(!ops.may_change(DIR, US, NOW + PAUSE));
        assert!(!ops.may_change(DIR, SessionId(6), NOW));
        assert!(ops.recall(DIR) && !ops.recall(FILE));
        assert_eq!(allowed(&ops), [false, false]);
    }

    #[test]
    fn a_recall_may_overtake_the_answer_to_mkdir() {
        let mut ops = DeferredOps::default();
        let mkdir = Op::Create(new(Ino::ROOT, DIR, FileKind::Directory));
        ops.begin(&mkdir, US, NOW);
        assert_eq!(ops.take_idle(NOW + IDLE), [], "its release would come before it");
        assert!(ops.recall(DIR));
        ops.end(&mkdir, Some(&Reply::HeldDirectory(attr(DIR, 1))), NOW);
        assert!(!ops.may_change(DIR, US, NOW));
    }

    #[test]
    fn no_deferred_op_meets_a_change_that_is_on_its_way() {
        let mut ops = with_delegation();
        let (name, new_name) = (b"x".to_vec(), b"y".to_vec());
        let rmdir = Op::Rmdir { parent: Ino::ROOT, name: name.clone() };
        assert_eq!(ops.begin(&rmdir, US, NOW), 1);
        assert_eq!(allowed(&ops), [false, false]);
        ops.end(&rmdir, None, NOW);
        assert_eq!(allowed(&ops), [true, true]);

        let mode = RenameMode::Replace;
        let out = Op::Rename(Rename { parent: DIR, name, new_parent: Ino(2), new_name, mode });
        ops.begin(&out, US, NOW);
        assert_eq!(allowed(&ops), [false, false]);
        ops.end(&out, Some(&Reply::Renamed { moved: vec![attr(FILE, 1)], replaced: None }), NOW);
        assert_eq!(allowed(&ops), [true, false], "others may know it there");
    }

    #[test]
    fn a_question_waits_for_the_deferred_ops_that_it_is_about() {
        let mut ops = with_delegation();
        make(&mut ops, Ino(12), NOW);
        let asked = [FILE, DIR, Ino::ROOT, Ino(99)];
        assert_eq!(asked.map(|ino| ops.last_of(ino)), [1, 2, 2, 0]);
        assert_eq!(ops.settle(1), 1);
        assert_eq!(asked.map(|ino| ops.last_of(ino)), [0, 2, 2, 0]);
    }

    /// Simulates this many synchronous removals in a row.
    fn remove(ops: &mut DeferredOps, count: i64) {
        let op = Op::Unlink { parent: DIR, name: b"x".to_vec() };
        for _ in 0..count {
            ops.begin(&op, US, NOW);
            ops.end(&op, None, NOW);
        }
    }

    fn asks(ops: &mut DeferredOps, size: u64) -> bool {
        ops.asks_for(&Attr { size, ..attr(DIR, 1) }, US, NOW)
    }

    const DELEGATE: Op = Op::Hold { dir: DIR };
    const DELEGATED: Reply = Reply::Held { parent: Ino::ROOT };

    #[test]
    fn an_old_directory_is_delegated_after_a_run_of_removals_and_for_those_only() {
        let (mut ops, file) =
            (DeferredOps::default(), Attr { kind: FileKind::Regular, ..attr(FILE, 1) });
        remove(&mut ops, RUN_MIN - 1);
        assert!(!asks(&mut ops, 9));
        remove(&mut ops, 1);
        assert!(!asks(&mut ops, ENTRIES_PER_REMOVAL) && asks(&mut ops, 9));
        assert!(!asks(&mut ops, 9) && !ops.may_unname(DIR, &file, US, NOW));
        ops.end(&DELEGATE, Some(&DELEGATED), NOW);
        assert!(ops.may_unname(DIR, &file, US, NOW));
        assert!(!ops.may_unname(DIR, &Attr { kind: FileKind::Directory, ..file }, US, NOW));
        assert_eq!(allowed(&ops), [false, false]);

        let entry = Named { parent: DIR, name: b"x".to_vec(), ino: FILE };
        let op =
            DeferredOp::Remove { entry, dv: DataVersion(0), pin: None, time: Timestamp::default() };
        ops.push(op, None, US, NOW);
        let lookup = |(parent, name): (Ino, &str)| Query::Lookup { parent, name: name.into() };
        let asked = [(DIR, "x"), (DIR, "y"), (Ino::ROOT, "y")].map(lookup);
        assert_eq!(asked.map(|query| ops.last_before(&query)), [1, 0, 1]);
    }

    #[test]
    fn only_the_removal_of_a_tree_requests_delegations_ahead() {
        let (mut ops, empty, busy) = (DeferredOps::default(), attr(Ino(20), 1), attr(Ino(21), 1));
        remove(&mut ops, RUN_MIN);
        assert!(asks(&mut ops, 9));
        ops.end(&DELEGATE, Some(&DELEGATED), NOW);
        assert!(!ops.is_in_removed_tree(DIR), "only files were removed");
        assert!(!ops.asks_ahead(&Attr { size: ENTRIES_PER_REMOVAL, ..empty.clone() }, US, NOW));
        assert!(ops.asks_ahead(&empty, US, NOW) && ops.asks_ahead(&busy, US, NOW));
        ops.end(&Op::Hold { dir: empty.ino }, Some(&Reply::Held { parent: DIR }), NOW);
        ops.end(&Op::Hold { dir: busy.ino }, None, NOW);
        assert!(!ops.is_delegated(busy.ino, US) && ops.asks_for(&attr(Ino(22), 1), US, NOW));

        let entry = Named { parent: DIR, name: b"x".to_vec(), ino: empty.ino };
        let op =
            DeferredOp::Remove { entry, dv: DataVersion(0), pin: None, time: Timestamp::default() };
        ops.push(op, None, US, NOW);
        assert!(ops.is_in_removed_tree(DIR) && !ops.is_in_removed_tree(busy.ino));
        ops.note_change(true, NOW + PAUSE);
        assert!(!ops.is_in_removed_tree(DIR));
    }

    #[test]
    fn asking_for_a_directory_and_giving_it_back_do_not_cross() {
        let mut ops = DeferredOps::default();
        remove(&mut ops, RUN_MIN);
        assert!(asks(&mut ops, 9));
        assert!(!ops.recall(DIR) && ops.take_idle(NOW + IDLE).is_empty());
        ops.end(&DELEGATE, Some(&DELEGATED), NOW);
        assert!(!ops.is_delegated(DIR, US) && ops.recall(DIR) && !asks(&mut ops, 9));
        ops.end(&Op::Release { ino: DIR }, Some(&Reply::Done), NOW);
        assert!(asks(&mut ops, 9));

        ops.end(&DELEGATE, None, NOW);
        assert!(!ops.is_delegated(DIR, US) && ops.recall(DIR));
        ops.end(&Op::Release { ino: DIR }, Some(&Reply::Done), NOW);
        remove(&mut ops, RUN_MIN);
        assert!(!asks(&mut ops, 9), "others were there a moment ago");
    }

    #[test]
    fn little_stays_unsaved_and_not_for_long() {
        let mut ops = with_delegation();
        make(&mut ops, Ino(12), NOW + AGE_MAX);
        assert!(!ops.may_change(DIR, US, NOW + AGE_MAX));
        let mut ops = with_delegation();
        (1..UNSAVED_MAX as u64).for_each(|number| make(&mut ops, Ino(100 + number), NOW));
        assert_eq!(allowed(&ops), [false, false]);
        ops.settle(ops.batch().len());
        assert_eq!(allowed(&ops), [true, true]);
        assert_eq!(ops.take_idle(NOW + IDLE), [DIR]);
    }
}
