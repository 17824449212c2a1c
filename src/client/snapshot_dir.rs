//! Presents snapshots as directories.
//!
//! Every directory of a volume with snapshots has a `.snapshot` directory, which holds that
//! directory as each snapshot shows it. It is found by name and never listed, so that `find`, `du`,
//! `rsync` and `rm -r` do not enter it.
//!
//! An inode in a snapshot gets a number of its own. The number also depends on the directory whose
//! `.snapshot` was entered, because the kernel lets no directory have two paths, and
//! `a/.snapshot/S/b` and `a/b/.snapshot/S` are two. A mount of a single snapshot has only one path
//! to each directory, so it keeps the real numbers.
//!
//! The entries of a nested volume come from that volume's snapshot at the same position in the log.
//! Without one, its directory cannot be opened.
//!
//! [`SnapshotDirs::ask`] translates these numbers in queries and [`SnapshotDirs::answer`] in
//! answers; the rest of the client treats them like any others. Attributes in a snapshot never
//! change, so they are kept for as long as the kernel refers to them. The latest ones are kept in
//! any case, because the kernel may be about to get them in a reply.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bincode::{Decode, Encode};
use md5::{Digest, Md5};

use super::journal::{Journal, JournaledMap, tables};
use super::mutex::{Mutex, rank};
use okapifs_protocol::types::{Attr, DataVersion, FileKind, Ino, Timestamp};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::{Answer, Query, SnapshotEntry, SnapshotId};

/// For a file with several names, this many of the directories that it was found in are remembered.
const FOUND_IN_MAX: usize = 16;
/// A generation of recent inodes ends once it has this many.
const GENERATION_INODES: usize = 8192;

/// An inode as a snapshot shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct Shown {
    snapshot: SnapshotId,
    /// When the snapshot was created.
    made: Timestamp,
    pub(crate) ino: Ino,
    /// The directory whose snapshots were entered.
    entered: Ino,
    /// Whether the snapshot is the whole mount.
    is_mounted: bool,
}

/// The meaning of a synthetic inode number.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
enum Node {
    /// The list of the snapshots of a directory.
    List(Ino),
    /// An inode, and the real numbers of the directories that it was found in, most recent last.
    Shown(Shown, Vec<Ino>),
}

tables!(Past: Ino => (Node, Attr));

/// A guard that keeps a snapshot from being thinned out. It is unrelated to the hold of a
/// Kubernetes claim.
#[derive(Debug)]
pub struct SnapshotHold {
    _of: Arc<Shown>,
}

/// The table of synthetic inode numbers and of snapshots in use.
pub(crate) struct SnapshotDirs {
    nodes: Mutex<JournaledMap<(Node, Attr)>>,
    /// Its lock is taken before the lock of `nodes`.
    recent: Mutex<Recent, { rank::RECENT_INODES }>,
    /// One inode of each snapshot that is held, or has been held since the last reminder to the
    /// monitors.
    held: Mutex<HashMap<SnapshotId, Arc<Shown>>>,
}

/// The inodes that the monitors have described in this generation and in the one before.
#[derive(Default)]
struct Recent {
    generation: u64,
    young: HashSet<Ino>,
    old: HashSet<Ino>,
}

fn number(parts: &[u64]) -> Ino {
    let mut hash = Md5::new();
    parts.iter().for_each(|part| hash.update(part.to_be_bytes()));
    let first = *hash.finalize().first_chunk().expect("16 bytes");
    Ino(u64::from_be_bytes(first)).past()
}

impl Shown {
    /// A directory as that snapshot shows it.
    pub(crate) fn root(dir: Ino, snapshot: &SnapshotEntry) -> Self {
        let (made, snapshot) = (snapshot.time, snapshot.id);
        Self { snapshot, made, ino: dir, entered: dir, is_mounted: false }
    }

    /// The same directory as the root of a mount.
    pub(crate) fn mounted(self) -> Self {
        Self { is_mounted: true, ..self }
    }

    pub(crate) fn number(self) -> Ino {
        if self.is_mounted {
            return self.ino.past();
        }
        number(&[self.ino.0, self.snapshot.op.0, self.entered.0])
    }

    pub(crate) fn other(self, ino: Ino) -> Self {
        Self { ino, ..self }
    }

    /// Returns the query for the inode's attributes in the snapshot.
    pub(crate) fn attr(self) -> Query {
        self.as_of(Query::Attr { ino: self.ino })
    }

    fn as_of(self, query: Query) -> Query {
        Query::AsOf { snapshot: self.snapshot, query: Box::new(query) }
    }
}

impl SnapshotDirs {
    pub(crate) fn new(journal: &Journal) -> Self {
        let (recent, held) = Default::default();
        Self { nodes: Mutex::new(JournaledMap::new(journal)), recent, held }
    }

    /// Returns the attributes of the `.snapshot` directory of `dir`.
    pub(crate) fn list(&self, dir: &Attr, snapshots: &[SnapshotEntry]) -> Attr {
        let ino = number(&[dir.ino.0]);
        let time = snapshots.last().map_or(Timestamp::default(), |latest| latest.time);
        let attr = Attr {
            ino,
            kind: FileKind::Directory,
            mode: 0o555,
            size: snapshots.len() as u64,
            stored: 0,
            nlink: 2,
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            md5: None,
            xattrs: 0,
            dv: DataVersion::default(),
            ..dir.clone()
        };
        self.recent.lock().young.insert(ino);
        self.nodes.lock().insert(ino, (Node::List(dir.ino), attr.clone()));
        attr
    }

    /// If `ino` is a `.snapshot` directory, returns the directory whose snapshots it lists.
    pub(crate) fn listed(&self, ino: Ino) -> Option<Ino> {
        if !ino.is_past() {
            return None;
        }
        match self.nodes.lock().get(&ino) {
            Some((Node::List(dir), _)) => Some(*dir),
            _ => None,
        }
    }

    pub(crate) fn shown(&self, ino: Ino) -> Option<Shown> {
        if !ino.is_past() {
            return None;
        }
        match self.nodes.lock().get(&ino) {
            Some((Node::Shown(shown, _), _)) => Some(*shown),
            _ => None,
        }
    }

    /// If an inode in a snapshot is a nested volume's directory, returns it as that volume's own
    /// snapshot would show it.
    pub(crate) fn nested(&self, ino: Ino) -> Option<Shown> {
        let nodes = ino.is_past().then(|| self.nodes.lock())?;
        let (Node::Shown(shown, _), attr) = nodes.get(&ino)? else { return None };
        let snapshot = SnapshotId { volume: attr.volume.present(), ..shown.snapshot };
        (snapshot != shown.snapshot).then_some(Shown { snapshot, ..*shown })
    }

    /// Returns the attributes of an inode in a snapshot, if they were fetched before.
    pub(crate) fn attr(&self, ino: Ino) -> Option<Attr> {
        self.nodes.lock().get(&ino).map(|(_, attr)| attr.clone())
    }

    /// Returns the creation time of the snapshot that contains an inode.
    pub(crate) fn made(&self, ino: Ino) -> Option<Timestamp> {
        self.shown(ino).map(|shown| shown.made)
    }

    /// Returns the snapshot that contains an inode, and the inode's real number.
    pub(crate) fn origin(&self, ino: Ino) -> Option<(SnapshotId, Ino)> {
        self.shown(ino).map(|shown| (shown.snapshot, shown.ino))
    }

    /// Returns the queries for the gates of an inode, one for each directory that it was found in.
    pub(crate) fn gates(&self, ino: Ino) -> Vec<Query> {
        let nodes = self.nodes.lock();
        let Some((Node::Shown(shown, found_in), _)) = nodes.get(&ino) else { return Vec::new() };
        let Shown { snapshot, ino, entered, .. } = *shown;
        let dirs = if ino == entered { &[entered] } else { found_in.as_slice() };
        dirs.iter().map(|&dir| Query::Gates { snapshot, entered, dir, ino }).collect()
    }

    /// Holds the snapshot that contains an inode, if any.
    pub(crate) fn hold(&self, ino: Ino) -> Option<SnapshotHold> {
        let shown = self.shown(ino)?;
        let mut held = self.held.lock();
        let of = held.entry(shown.snapshot).or_insert_with(|| Arc::new(shown));
        Some(SnapshotHold { _of: Arc::clone(of) })
    }

    /// Returns queries that tell the monitors which snapshots were held since the last call. The
    /// monitors would not notice otherwise: a large file's map is fetched long before its end is
    /// read, and a cloned file's map is never fetched.
    pub(crate) fn reminders(&self) -> Vec<Query> {
        let mut all = Vec::new();
        self.held.lock().retain(|_, shown| {
            let dir = shown.entered;
            all.push(shown.as_of(Query::ReadDir { dir, after: 0, limit: 1, attrs: false }));
            Arc::strong_count(shown) > 1
        });
        all
    }

    pub(crate) fn inherit(&self) {
        self.nodes.lock().inherit();
    }

    /// Forgets an inode number that the kernel does not refer to, unless it is recent.
    pub(crate) fn forget(&self, ino: Ino) {
        let recent = self.recent.lock();
        if !recent.young.contains(&ino) && !recent.old.contains(&ino) {
            self.nodes.lock().remove(ino);
        }
    }

    /// Begins a new generation if this one is full. Returns the inodes of the previous one, which
    /// the caller must [forget](Self::forget) unless the kernel refers to them.
    pub(crate) fn age(&self) -> HashSet<Ino> {
        let recent = &mut *self.recent.lock();
        if recent.young.len() < GENERATION_INODES {
            return HashSet::new();
        }
        recent.generation += 1;
        std::mem::replace(&mut recent.old, std::mem::take(&mut recent.young))
    }

    /// Returns the present generation. The inodes in a reply stay known until the next one ends.
    pub(crate) fn generation(&self) -> u64 {
        self.recent.lock().generation
    }

    /// Rewrites a query about a synthetic inode number into the query to send to the monitors.
    /// Returns the inode that it is about, or `None` if that is unknown or not in a snapshot.
    pub(crate) fn ask(&self, query: &mut Query) -> Option<Shown> {
        let wants_entries = matches!(query, Query::Lookup { .. } | Query::ReadDir { .. });
        let about = match query {
            Query::Lookup { parent: ino, .. }
            | Query::ReadDir { dir: ino, .. }
            | Query::Attr { ino }
            | Query::Open { ino, .. }
            | Query::Map { ino, .. }
            | Query::ReadLink { ino }
            | Query::GetXattr { ino, .. }
            | Query::ListXattr { ino }
            | Query::Space { ino }
            | Query::Snapshots { ino } => ino,
            Query::Lock { .. }
            | Query::Freeing { .. }
            | Query::Gates { .. }
            | Query::Survey(_)
            | Query::Changes { .. }
            | Query::FirstName { .. }
            | Query::Encrypted
            | Query::Key { .. }
            | Query::AsOf { .. } => return None,
        };
        let shown = self.nested(*about).filter(|_| wants_entries).or_else(|| self.shown(*about))?;
        *about = shown.ino;
        *query = match &*query {
            Query::Space { .. } => Query::Space { ino: shown.entered },
            // No pin is needed, because a file in a snapshot cannot be removed.
            Query::Open { ino, .. } => {
                shown.as_of(Query::Map { ino: *ino, offset: 0, length: 1, known: None })
            }
            other => shown.as_of(other.clone()),
        };
        Some(shown)
    }

    /// Translates the inode numbers in a reply about a snapshot into synthetic numbers.
    pub(crate) fn answer(&self, of: Shown, answer: &mut Answer) {
        match answer {
            Answer::Attr(attr) => self.told(of, attr),
            Answer::Map(slice) => self.told(of, &mut slice.attr),
            Answer::Entries { parent, entries, .. } => {
                *parent = match of.ino == of.entered {
                    true if of.is_mounted => of.number(),
                    true => number(&[of.entered.0]),
                    false => of.other(*parent).number(),
                };
                for entry in entries {
                    entry.attr.iter_mut().for_each(|attr| self.told(of, attr));
                    entry.ino = of.other(entry.ino).number();
                }
            }
            Answer::Bytes(_)
            | Answer::Names(_)
            | Answer::Lock(_)
            | Answer::Space(_)
            | Answer::Snapshots(_)
            | Answer::Freeing(_)
            | Answer::Gates(_)
            | Answer::Survey(_)
            | Answer::Changes(_)
            | Answer::FirstName(_)
            | Answer::Encrypted(_)
            | Answer::Key(_) => {}
        }
    }

    /// Records an inode from a reply, and gives it its synthetic number.
    pub(crate) fn told(&self, of: Shown, attr: &mut Attr) {
        let shown = of.other(attr.ino);
        attr.ino = shown.number();
        self.recent.lock().young.insert(attr.ino);
        let mut nodes = self.nodes.lock();
        let new = || (Node::Shown(shown, Vec::new()), attr.clone());
        let mut node = nodes.get(&attr.ino).cloned().unwrap_or_else(new);
        if let (Node::Shown(_, found_in), _) = &mut node
            && of.ino != shown.ino
        {
            found_in.retain(|dir| *dir != of.ino);
            found_in.drain(..found_in.len().saturating_sub(FOUND_IN_MAX - 1));
            found_in.push(of.ino);
        }
        nodes.insert(attr.ino, node);
    }
}

/// Returns true if an operation would change an inode in a snapshot.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(crate) fn is_changed_by(op: &Op) -> bool {
    let subject = match op {
        Op::Create(create) => create.parent,
        Op::Hold { dir } | Op::HoldAttrs { dir } | Op::ReserveInodes { dir } => *dir,
        Op::TmpFile(file) => file.parent,
        Op::Rename(rename) => return rename.parent.is_past() || rename.new_parent.is_past(),
        Op::Link { ino, parent, .. } => return ino.is_past() || parent.is_past(),
        Op::Clone(range) | Op::CloneVersion { range, .. } => {
            return range.from.is_past() || range.to.is_past();
        }
        Op::CloneAsOf { range, .. } => range.to,
        Op::Unlink { parent, .. } | Op::Rmdir { parent, .. } => *parent,
        Op::SetAttr { ino, .. }
        | Op::SetOwner { ino, .. }
        | Op::Truncate { ino, .. }
        | Op::Punch { ino, .. }
        | Op::Accessed { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. }
        | Op::Acquire { ino }
        | Op::Release { ino }
        | Op::SetMd5 { ino, .. } => *ino,
        Op::Lock(lock) => lock.request.ino,
        Op::Commit(_)
        | Op::SetHeld(_)
        | Op::Steps(_)
        | Op::Redo(_)
        | Op::RedoAttrs(_)
        | Op::Relocate(_)
        | Op::Reserve(_)
        | Op::Overdraw(_)
        | Op::ReturnInodes
        | Op::HoldLocks { .. }
        | Op::ReturnLocks { .. }
        | Op::Reclaim { .. }
        | Op::LeaseInodes
        | Op::LeaseStripes { .. }
        | Op::Cancel
        | Op::CloseStripes { .. } => return false,
    };
    subject.is_past()
}

#[cfg(any(test, feature = "testing"))]
impl SnapshotDirs {
    pub(crate) fn audit(&self, audit: &mut super::journal::audit::Audit) {
        audit.compare_map(&self.nodes.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata_cache::tests::attr;
    use okapifs_protocol::types::{OpSeq, VolumeId};

    fn snapshot(op: u64) -> SnapshotEntry {
        let id = SnapshotId { volume: VolumeId::ROOT, op: OpSeq(op) };
        SnapshotEntry { id, name: String::new(), time: Timestamp::default() }
    }

    #[test]
    fn one_directory_has_as_many_numbers_as_paths() {
        let [a, b] = [Ino(7), Ino(8)];
        let numbers = [
            Shown::root(b, &snapshot(1)).number(),
            Shown::root(a, &snapshot(1)).other(b).number(),
            Shown::root(b, &snapshot(2)).number(),
            number(&[b.0]),
        ];
        assert!(numbers.iter().all(|ino| ino.is_past()));
        let mut different = numbers.to_vec();
        different.sort_unstable();
        different.dedup();
        assert_eq!(different.len(), numbers.len());
    }

    #[test]
    fn an_inode_that_may_be_in_a_reply_outlives_one_generation() {
        let (past, root) =
            (SnapshotDirs::new(&Journal::default()), Shown::root(Ino(7), &snapshot(1)));
        let tell = |number: u64| {
            let mut attr = attr(Ino(number), 1);
            past.told(root, &mut attr);
            attr.ino
        };
        let (first, again) = (tell(8), tell(9));
        for generation in 0..2 {
            past.forget(first);
            assert!(past.attr(first).is_some() && past.generation() == generation);
            (0..GENERATION_INODES as u64).for_each(|number| _ = tell(9 + number));
            past.age().into_iter().for_each(|ino| past.forget(ino));
        }
        assert!(past.attr(first).is_none() && past.attr(again).is_some());
    }

    #[test]
    fn monitors_hear_of_snapshots_that_are_held_or_were() {
        let past = SnapshotDirs::new(&Journal::default());
        let [long, short, _looked_at] = [1, 2, 3].map(|op| {
            let mut attr = attr(Ino(8), 1);
            past.told(Shown::root(Ino(7), &snapshot(op)), &mut attr);
            attr.ino
        });
        let told = || {
            let ops = past.reminders().into_iter().map(|query| match query {
                Query::AsOf { snapshot, .. } => snapshot.op.0,
                other => panic!("{other:?}"),
            });
            Vec::from_iter(ops.collect::<std::collections::BTreeSet<_>>())
        };
        let hold = past.hold(long);
        drop(past.hold(short));
        assert_eq!([told(), told()], [vec![1, 2], vec![1]]);
        drop(hold);
        assert_eq!([told(), told()], [vec![1], vec![]]);
    }
}
