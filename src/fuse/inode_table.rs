//! Tracks the kernel's view of each inode, as far as the daemon can infer it.
//!
//! **The lookup count.** The kernel keeps the same count, and reports it as *forgotten* when
//! nothing refers to the inode any more: no cached name, open file, mount or working directory.
//!
//! **The last two names by which the kernel found the inode.**
//! [`renames`](super::workarounds::renames) and [`moved_dirs`](super::moved_dirs) need them.
//!
//! **The kernel's cached file size.** A write to a file with O_APPEND has that size as its offset,
//! unless the program has marked the write as not appending (RWF_NOAPPEND of pwritev2(2), which
//! musl passes with every pwrite). Only the offset distinguishes the two cases
//! ([`Place`](okapifs_client::fs::Place)). The kernel may or may not have applied any given reply,
//! because it discards replies that were overtaken. So this module keeps a lower and an upper
//! bound, which are equal unless another machine extends the file. A local write is authoritative,
//! because the kernel has no other write in flight that would change the file's size.
//!
//! **Whether a file is steady**: every reply has had the same [`Permissions`], and this mount has
//! not truncated the file. [`file_size`](super::file_size) needs that. The journal does not have
//! it, so no inherited file is steady.
//!
//! **The order of the latest lookups.** The kernel keeps inodes until the machine runs short of
//! memory, and this table must keep them as long. So above a limit, [`forget`](super::forget) asks
//! the kernel to drop the least recently used ones.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bincode::{Decode, Encode};
use fuser::{FileAttr, FileType, INodeNo};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::cache_mode::FileView;
use okapifs_client::journal::{Journal, JournaledMap, tables};
use okapifs_protocol::types::{DataVersion, Ino};
use okapifs_runtime::wait;

/// The time within which the kernel reports a forgotten inode and a FUSE thread reads the report.
const FORGOTTEN_WITHIN: Duration = Duration::from_millis(20);
/// Pruning frees 1/`PRUNED_PART` of the limit at once, because finding the oldest inodes is slow.
const PRUNED_PART: usize = 8;

/// The inodes that the kernel knows.
pub(super) struct InodeTable {
    inodes: Mutex<JournaledMap<Inode>>,
    /// Its lock is taken after the lock of `inodes`.
    hints: Mutex<Hints>,
    /// The number of inodes above which the kernel is asked to drop some.
    limit: usize,
    /// Rings when [`Self::take_surplus`] has something to return.
    pub(super) crowded: Arc<Notify>,
    /// The files whose counts come from an earlier process, and may be too high.
    inherited: Mutex<HashSet<INodeNo>>,
    /// The files to ask the kernel about: see [`leftovers`](super::leftovers).
    doubted: Mutex<HashSet<INodeNo>>,
    /// The sources of the renames that the kernel is waiting for.
    renaming: Mutex<Vec<NameKey>>,
    /// Wakes [`Self::refers_to`].
    forgotten: Notify,
}

/// The state that the journal does not have, because a new process can do without it.
#[derive(Default)]
struct Hints {
    inodes: HashMap<INodeNo, Hint>,
    /// A counter that increases with each lookup.
    clock: u64,
    /// The number of inodes that must be added before the next pruning. Without it, inodes that the
    /// kernel cannot drop would be tried again and again.
    additions_due: usize,
    /// The sizes in the notifications that are being sent.
    announced: Vec<(INodeNo, Weak<u64>)>,
}

#[derive(Default)]
struct Hint {
    /// The clock at the latest lookup, or at the latest attempt to prune the inode.
    used: u64,
    /// The permissions of a steady file.
    steady: Option<Permissions>,
    /// False if the lookup count began in an earlier process, and so may be too high.
    is_count_exact: bool,
    /// The file's version at its last cached open.
    version: Option<DataVersion>,
    /// The size in the last notification, unless the kernel may have got a smaller one since.
    told_end: Option<u64>,
}

impl Hint {
    fn may_shrink(&mut self, end: u64) {
        self.told_end.take_if(|told| end < *told);
    }
}

/// The attributes by which the kernel allows a call: mode, owner, group and link count.
#[derive(PartialEq)]
struct Permissions(u16, u32, u32, u32);

impl Permissions {
    fn of(attr: &FileAttr) -> Self {
        Self(attr.perm, attr.uid, attr.gid, attr.nlink)
    }
}

/// A rename that the kernel is waiting for: see [`InodeTable::renaming`].
pub(super) struct Renaming<'a> {
    known: &'a InodeTable,
    source: NameKey,
}

impl Drop for Renaming<'_> {
    fn drop(&mut self) {
        let mut renaming = self.known.renaming.lock();
        if let Some(at) = renaming.iter().position(|source| *source == self.source) {
            renaming.swap_remove(at);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Debug, Encode, Decode)]
struct Inode {
    is_file: bool,
    lookups: u64,
    /// The lower and upper bound of the kernel's cached size, in bytes.
    ends: (u64, u64),
    /// The bounds after the last reply that was sent, because a crash can lose a later one.
    delivered_ends: (u64, u64),
    /// The latest name and the one before it, which are equal if there has been only one.
    names: [NameKey; 2],
}
tables!(Inodes: u64 => Inode);

/// A hash of a name and its directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(super) struct NameKey(pub(super) u64);

impl NameKey {
    pub(super) fn of(dir: Ino, name: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        (dir, name).hash(&mut hasher);
        Self(hasher.finish())
    }
}

impl InodeTable {
    pub(super) fn new(journal: &Journal, limit: usize) -> Self {
        let (hints, crowded, inherited, doubted, renaming, forgotten) = Default::default();
        Self {
            inodes: Mutex::new(JournaledMap::new(journal)),
            hints,
            limit,
            crowded,
            inherited,
            doubted,
            renaming,
            forgotten,
        }
    }

    /// Counts a lookup whose result is about to be sent to the kernel.
    pub(super) fn looked_up(&self, attr: &FileAttr, name: NameKey) {
        let &FileAttr { ino: node, kind, size, .. } = attr;
        let is_file = kind == FileType::RegularFile;
        let mut inodes = self.inodes.lock();
        let new = Inode {
            is_file,
            lookups: 0,
            ends: (size, size),
            delivered_ends: (size, size),
            names: [name; 2],
        };
        let mut inode = inodes.get(&node.0).copied().unwrap_or(new);
        let (hints, permissions) = (&mut *self.hints.lock(), Permissions::of(attr));
        let hint = hints.inodes.entry(node).or_default();
        hints.clock += 1;
        hint.used = hints.clock;
        hint.may_shrink(size);
        if inode.lookups > 0 {
            hint.steady.take_if(|steady| *steady != permissions);
        } else {
            hint.steady = is_file.then_some(permissions);
            hint.is_count_exact = true;
            hints.additions_due = hints.additions_due.saturating_sub(1);
            if hints.additions_due == 0 && inodes.len() >= self.limit {
                self.crowded.notify_one();
            }
        }
        inode.lookups += 1;
        inode.may_end(size);
        if inode.names[0] != name {
            inode.names = [name, inode.names[0]];
        }
        inodes.insert(node.0, inode);
    }

    /// Returns the least recently used inodes if there are too many. They stay
    /// in the table until the kernel forgets them, and count as used in case it does not.
    pub(super) fn take_surplus(&self) -> Vec<INodeNo> {
        let (inodes, hints) = (self.inodes.lock(), &mut *self.hints.lock());
        if inodes.len() <= self.limit || hints.additions_due > 0 {
            return Vec::new();
        }
        hints.additions_due = self.limit / PRUNED_PART;
        let used =
            |&node: &u64| (hints.inodes.get(&INodeNo(node)).map_or(0, |hint| hint.used), node);
        let mut oldest = Vec::from_iter(inodes.keys().map(used));
        let surplus = inodes.len() - (self.limit - self.limit / PRUNED_PART);
        oldest.select_nth_unstable(surplus - 1);
        oldest.truncate(surplus);
        oldest.sort_unstable();
        // A directory is looked up before its entries, but can be dropped only after them.
        let nodes = Vec::from_iter(oldest.into_iter().rev().map(|(_, node)| INodeNo(node)));
        nodes.iter().for_each(|node| hints.inodes.entry(*node).or_default().used = hints.clock);
        nodes
    }

    /// Notes that the kernel holds the inode named `source` until a rename is answered. Another
    /// mount that renames the same file then need not wait for the kernel to forget it.
    pub(super) fn renaming(&self, source: NameKey) -> Renaming<'_> {
        self.renaming.lock().push(source);
        self.forgotten.notify_waiters();
        Renaming { known: self, source }
    }

    /// Records that the kernel has moved an entry of this inode to `name`.
    pub(super) fn renamed(&self, node: INodeNo, name: NameKey) {
        self.change(node, |Inode { names, .. }| {
            *names = [name, if names[0] == names[1] { name } else { names[0] }];
        });
    }

    /// Records that the kernel has dropped a directory's old name, unless it has moved again since.
    pub(super) fn has_only_name(&self, node: INodeNo, name: NameKey) {
        self.change(node, |Inode { names, .. }| {
            if names[0] == name {
                names[1] = name;
            }
        });
    }

    /// The recent names of an inode other than `name`.
    pub(super) fn other_names(&self, node: INodeNo, name: NameKey) -> Vec<NameKey> {
        let names = self.inodes.lock().get(&node.0).map(|inode| inode.names);
        names.into_iter().flatten().filter(|other| *other != name).collect()
    }

    /// Returns true if `name` is one of the inode's recent names.
    pub(super) fn has_name(&self, node: INodeNo, name: NameKey) -> bool {
        self.inodes.lock().get(&node.0).is_some_and(|inode| inode.names.contains(&name))
    }

    /// Returns true if the kernel last found the inode by this name.
    pub(super) fn is_latest_name(&self, node: INodeNo, name: NameKey) -> bool {
        self.inodes.lock().get(&node.0).is_some_and(|inode| inode.names[0] == name)
    }

    /// Subtracts lookups that the kernel has forgotten. Returns true if none remain.
    pub(super) fn forgets(&self, node: INodeNo, lookups: u64) -> bool {
        let mut inodes = self.inodes.lock();
        let is_gone = inodes.get(&node.0).is_none_or(|inode| inode.lookups <= lookups);
        if is_gone {
            inodes.remove(node.0);
            self.hints.lock().inodes.remove(&node);
        } else {
            inodes.change(node.0, |inode| inode.lookups -= lookups);
        }
        drop(inodes);
        let mut inherited = self.inherited.lock();
        if inherited.contains(&node) {
            self.doubt(node);
        }
        if is_gone {
            inherited.remove(&node);
        }
        self.forgotten.notify_waiters();
        is_gone
    }

    /// Returns true if the kernel still holds more than `lookups` lookups of an inode that it was
    /// asked to forget. Waits up to [`FORGOTTEN_WITHIN`] for the count to fall.
    pub(super) async fn refers_to(&self, node: INodeNo, lookups: u64) -> bool {
        timeout(FORGOTTEN_WITHIN, self.when_reference_is_known(node, lookups)).await.unwrap_or(true)
    }

    /// Waits up to [`FORGOTTEN_WITHIN`] in total for the kernel to forget these inodes.
    ///
    /// Joining one timeout for each inode would take quadratic time: tokio lets only 128 timers of
    /// a task finish in one turn, but all the others are polled too.
    pub(super) async fn wait_until_forgotten(&self, nodes: impl Iterator<Item = INodeNo>) {
        let all = async {
            for node in nodes {
                self.when_reference_is_known(node, 0).await;
            }
        };
        timeout(FORGOTTEN_WITHIN, all).await.ok();
    }

    /// Like [`Self::refers_to`], without a timeout.
    async fn when_reference_is_known(&self, node: INodeNo, lookups: u64) -> bool {
        wait::until(&self.forgotten, || {
            let found = self.inodes.lock().get(&node.0).map(|inode| (inode.lookups, inode.names));
            match found.filter(|(known, _)| *known > lookups) {
                None => Some(false),
                Some((_, [name, _])) => self.renaming.lock().contains(&name).then_some(true),
            }
        })
        .await
    }

    pub(super) fn inherit(&self) {
        self.inodes.lock().inherit();
        let files = HashSet::from_iter(self.files());
        for node in &files {
            self.change(*node, |inode| {
                inode.may_end(inode.delivered_ends.0);
                inode.may_end(inode.delivered_ends.1);
            });
        }
        self.doubted.lock().clone_from(&files);
        *self.inherited.lock() = files;
    }

    /// Returns the regular files that the kernel knows.
    pub(super) fn files(&self) -> Vec<INodeNo> {
        self.inodes
            .lock()
            .iter()
            .filter(|(_, it)| it.is_file)
            .map(|(node, _)| INodeNo(*node))
            .collect()
    }

    pub(super) fn doubt(&self, node: INodeNo) {
        self.doubted.lock().insert(node);
    }

    pub(super) fn take_doubted(&self) -> HashSet<INodeNo> {
        std::mem::take(&mut self.doubted.lock())
    }

    pub(super) fn count(&self) -> usize {
        self.inodes.lock().len()
    }

    pub(super) fn lookups(&self, node: INodeNo) -> u64 {
        self.inodes.lock().get(&node.0).map_or(0, |inode| inode.lookups)
    }

    /// Returns true if the kernel knows the inode.
    pub(super) fn knows(&self, node: INodeNo) -> bool {
        self.inodes.lock().contains_key(&node.0)
    }

    /// Like [`Self::knows`], but false if a dead process may have missed the kernel's FORGET.
    pub(super) fn surely_knows(&self, node: INodeNo) -> bool {
        self.hints.lock().inodes.get(&node).is_some_and(|hint| hint.is_count_exact)
    }

    /// Returns true if the kernel knows the inode and it is a regular file.
    pub(super) fn knows_file(&self, node: INodeNo) -> bool {
        self.inodes.lock().get(&node.0).is_some_and(|inode| inode.is_file)
    }

    /// Returns the lower and upper bound of the kernel's cached size of a file.
    pub(super) fn ends(&self, node: INodeNo) -> Option<(u64, u64)> {
        self.inodes.lock().get(&node.0).map(|inode| inode.ends)
    }

    /// Returns true if the file is steady, and these attributes keep it so.
    pub(super) fn is_steady(&self, attr: &FileAttr) -> bool {
        let is_steady = |hint: &Hint| hint.steady == Some(Permissions::of(attr));
        self.hints.lock().inodes.get(&attr.ino).is_some_and(is_steady)
    }

    /// `cached` is the size in the metadata cache, which may lack unsaved local writes.
    pub(super) fn view(&self, node: INodeNo, cached: Option<u64>) -> FileView {
        let is_unsteady = self.hints.lock().inodes.get(&node).is_none_or(|it| it.steady.is_none());
        let Some((lowest, highest)) = self.ends(node) else { return FileView::default() };
        FileView { size: cached.unwrap_or(highest).max(lowest), lowest, is_unsteady }
    }

    /// Records the file's version, if known, at a cached open. Returns true if the file had the
    /// same version at the previous open, so that the cached pages are still valid.
    pub(super) fn pages_are_of(&self, node: INodeNo, version: Option<DataVersion>) -> bool {
        let mut hints = self.hints.lock();
        let Some(hint) = hints.inodes.get_mut(&node) else { return false };
        std::mem::replace(&mut hint.version, version) == version && version.is_some()
    }

    /// The mark lasts until the kernel forgets the file.
    pub(super) fn mark_unsteady(&self, node: INodeNo) {
        self.hints.lock().inodes.entry(node).and_modify(|hint| hint.steady = None);
    }

    /// Records attributes that are about to be sent, and that the kernel may or may not apply.
    pub(super) fn may_have(&self, attr: &FileAttr) {
        self.may_end(attr.ino, attr.size);
        if !self.is_steady(attr) {
            self.mark_unsteady(attr.ino);
        }
    }

    /// Records a size that is about to be sent, and that the kernel may or may not apply.
    pub(super) fn may_end(&self, node: INodeNo, end: u64) {
        self.change(node, |inode| inode.may_end(end));
        self.may_shrink(node, end);
    }

    /// Records the end of a write, to which the kernel may or may not extend the file.
    pub(super) fn may_reach(&self, node: INodeNo, end: u64) {
        self.change(node, |inode| inode.ends.1 = end.max(inode.ends.1));
    }

    fn may_shrink(&self, node: INodeNo, end: u64) {
        self.hints.lock().inodes.entry(node).and_modify(|hint| hint.may_shrink(end));
    }

    pub(super) fn told_end(&self, node: INodeNo) -> Option<u64> {
        self.hints.lock().inodes.get(&node)?.told_end
    }

    /// Records that the kernel was notified of a file's size.
    pub(super) fn was_told(&self, node: INodeNo, end: u64) {
        self.hints.lock().inodes.entry(node).and_modify(|hint| hint.told_end = Some(end));
    }

    /// Like [`Self::may_end`], for a notification. A truncation can overtake that, so the size
    /// stays within the bounds until the result is dropped.
    pub(super) fn announce(&self, node: INodeNo, end: u64) -> Arc<u64> {
        let announced = Arc::new(end);
        self.change(node, |inode| {
            inode.may_end(end);
            let mut hints = self.hints.lock();
            hints.announced.retain(|(_, end)| end.strong_count() > 0);
            hints.announced.push((node, Arc::downgrade(&announced)));
        });
        announced
    }

    /// Records a short read that is about to be sent, from which the kernel may infer that the file
    /// ends at `end`.
    pub(super) fn may_be_shorter(&self, node: INodeNo, end: u64) {
        self.change(node, |inode| inode.ends.0 = end.min(inode.ends.0));
        self.may_shrink(node, end);
    }

    /// Records a write up to `end`, at the offset that the kernel requested, before the reply is
    /// sent.
    pub(super) fn wrote_up_to(&self, node: INodeNo, end: u64) {
        self.change(node, |Inode { ends: (lowest, highest), .. }| {
            (*lowest, *highest) = (end.max(*lowest), end.max(*highest));
        });
    }

    /// Records that the file was truncated or extended to `end`, before the reply is sent.
    pub(super) fn was_cut_to(&self, node: INodeNo, end: u64) {
        self.change(node, |inode| {
            let hints = self.hints.lock();
            let announced = hints.announced.iter().filter(|(other, _)| *other == node);
            let sizes = announced.filter_map(|(_, size)| size.upgrade());
            inode.ends = (end, sizes.map(|size| *size).fold(end, u64::max));
        });
        self.may_shrink(node, end);
    }

    /// Records that the reply to a write or a truncation has been sent.
    pub(super) fn delivered(&self, node: INodeNo) {
        self.change(node, |inode| inode.delivered_ends = inode.ends);
    }

    fn change(&self, node: INodeNo, change: impl FnOnce(&mut Inode)) {
        self.inodes.lock().change(node.0, change);
    }
}

impl Inode {
    fn may_end(&mut self, end: u64) {
        let (lowest, highest) = self.ends;
        self.ends = (end.min(lowest), end.max(highest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::translate::bare;
    use okapifs_protocol::types::FileKind;

    const FILE: INodeNo = INodeNo(7);
    const LIMIT: usize = 16;

    fn look_up(known: &InodeTable, size: u64) {
        known.looked_up(&FileAttr { size, ..bare(FILE, FileKind::Regular) }, NameKey::default());
    }

    #[test]
    fn a_lookup_adds_a_name_and_a_local_rename_replaces_it() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        let [a, b, c] = [b"a", b"b", b"c"].map(|name| NameKey::of(Ino(1), name));
        known.looked_up(&bare(FILE, FileKind::Regular), a);
        known.renamed(FILE, b);
        assert_eq!(known.other_names(FILE, b), []);
        known.looked_up(&bare(FILE, FileKind::Regular), c);
        assert_eq!(known.other_names(FILE, c), [b]);
        assert!(known.is_latest_name(FILE, c) && !known.is_latest_name(FILE, b));
    }

    #[test]
    fn a_file_whose_mode_has_changed_is_unsteady_until_it_is_forgotten() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        let old = bare(FILE, FileKind::Regular);
        let new = FileAttr { perm: old.perm ^ 0o4, ..old };
        for send in [InodeTable::may_have, |known: &InodeTable, attr: &FileAttr| {
            known.looked_up(attr, NameKey(0));
        }] {
            look_up(&known, 0);
            assert!(known.is_steady(&FileAttr { size: 1, ..old }) && !known.is_steady(&new));
            send(&known, &new);
            send(&known, &old);
            assert!(!known.is_steady(&old) && !known.is_steady(&new));
            known.forgets(FILE, u64::MAX);
        }
    }

    #[test]
    fn pages_are_kept_for_the_version_that_they_are_of() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        let version = |number| Some(DataVersion(number));
        look_up(&known, 0);
        assert!(!known.pages_are_of(FILE, version(1)), "there are none");
        assert!(known.pages_are_of(FILE, version(1)));
        assert!(!known.pages_are_of(FILE, version(2)));
        assert!(!known.pages_are_of(FILE, None), "not known");
        assert!(!known.pages_are_of(FILE, version(2)), "they may have been read meanwhile");
    }

    #[test]
    fn the_least_recently_used_inodes_are_surplus_and_each_gets_its_turn() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        let look_up =
            |number| known.looked_up(&bare(INodeNo(number), FileKind::Regular), NameKey(0));
        let surplus = || Vec::from_iter(known.take_surplus().into_iter().map(|node| node.0));
        (1..=16).chain([1]).for_each(look_up);
        assert_eq!(surplus(), [0; 0]);
        look_up(17);
        assert_eq!(surplus(), [4, 3, 2]);
        assert!(known.knows(INodeNo(2)), "only the kernel removes an inode from the table");
        assert_eq!(surplus(), [0; 0], "inodes that are in use are not tried again at once");
        known.forgets(INodeNo(4), 1);
        (18..=19).for_each(look_up);
        assert_eq!(surplus(), [8, 7, 6, 5]);
    }

    #[test]
    fn an_inode_is_forgotten_with_its_last_lookup() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        (0..3).for_each(|_| look_up(&known, 0));
        assert!(!known.forgets(FILE, 2));
        assert!(known.forgets(FILE, 1) && known.inodes.lock().is_empty());
    }

    #[tokio::test]
    async fn an_inode_counts_as_referenced_until_the_kernel_forgets_it() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        (0..2).for_each(|_| look_up(&known, 0));
        assert!(known.refers_to(FILE, 1).await);
        let forgets = async {
            tokio::task::yield_now().await;
            known.forgets(FILE, 1);
        };
        assert!(!tokio::join!(known.refers_to(FILE, 1), forgets).0);
        assert!(!known.refers_to(INodeNo(8), 0).await);
    }

    #[tokio::test(start_paused = true)]
    async fn many_inodes_in_use_share_one_timeout() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        let nodes = || (1..5000).map(INodeNo);
        nodes().for_each(|node| known.looked_up(&bare(node, FileKind::Regular), NameKey(0)));
        let (begun, mut polls) = (tokio::time::Instant::now(), 0);
        let mut waiting = std::pin::pin!(known.wait_until_forgotten(nodes()));
        std::future::poll_fn(|context| {
            polls += 1;
            waiting.as_mut().poll(context)
        })
        .await;
        assert_eq!((polls, begun.elapsed()), (2, FORGOTTEN_WITHIN));
    }

    #[tokio::test]
    async fn the_source_of_a_rename_is_referred_to_without_a_wait() {
        use futures::FutureExt;
        let known = InodeTable::new(&Journal::default(), LIMIT);
        look_up(&known, 0);
        let renaming = known.renaming(NameKey::default());
        assert_eq!(known.refers_to(FILE, 0).now_or_never(), Some(true));
        drop(renaming);
        assert_eq!(known.refers_to(FILE, 0).now_or_never(), None);
    }

    #[test]
    fn a_write_is_the_last_word_on_where_a_file_ends() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        assert_eq!(known.ends(FILE), None);
        look_up(&known, 10);
        known.wrote_up_to(FILE, 15);
        assert_eq!(known.ends(FILE), Some((15, 15)));
        known.may_end(FILE, 20);
        known.wrote_up_to(FILE, 12);
        assert_eq!(known.ends(FILE), Some((15, 20)));
        known.wrote_up_to(FILE, 30);
        assert_eq!(known.ends(FILE), Some((30, 30)));
        known.may_be_shorter(FILE, 40);
        known.may_be_shorter(FILE, 25);
        assert_eq!(known.ends(FILE), Some((25, 30)));
        known.was_cut_to(FILE, 3);
        assert_eq!(known.ends(FILE), Some((3, 3)));
    }

    /// With exact bounds, an append at the announced size would leave a hole in the file.
    #[test]
    fn a_truncation_keeps_the_size_of_a_notification_that_it_overtakes() {
        let known = InodeTable::new(&Journal::default(), LIMIT);
        look_up(&known, 10);
        let announced = known.announce(FILE, 20);
        known.was_cut_to(FILE, 0);
        assert_eq!(known.ends(FILE), Some((0, 20)));
        drop(announced);
        known.was_cut_to(FILE, 0);
        assert_eq!(known.ends(FILE), Some((0, 0)));
    }
}
