//! Works out the last state of a removed directory, for restoring, browsing and downloading.
//!
//! `rm -r` may have been half done when the last snapshot was made. So that snapshot is completed
//! from earlier ones, for as long as they show the removal going on. Files that were moved out of
//! the directory still exist, and are left out.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::lineage::{Sighting, sightings};
use super::place::{Open, Place};
use super::snapshots::{Snapshot, if_shown};
use super::stat::Stat;
use super::tree::{Node, Source, Tree};
use super::{Error, Watcher};
use okapifs_protocol::wire::queries::PRESENT_LINKS_ATTRIBUTE;
use okapifs_runtime::system::beneath::{Dir, PathError, by_descriptor};
use okapifs_runtime::system::copy::xattr;
use okapifs_runtime::system::side_by_side::each_side_by_side;

/// A pause of ten seconds ends a removal. A snapshot's time is rounded down by up to a second.
const PAUSE: Duration = Duration::from_secs(9);

/// The maximum number of snapshots held open. It is more than the history keeps for the last day,
/// and less than the limit on open files.
const HELD_MAX: usize = 200;

/// The snapshots that show a removed directory, the oldest first.
pub(super) struct Removal {
    pub(super) place: Place,
    pub(super) snapshots: Vec<Snapshot>,
}

impl Removal {
    /// Returns `None` unless the last sighting is a directory in a snapshot.
    pub(super) fn of(all: &[Sighting]) -> Option<Self> {
        let last = all.last().filter(|it| it.stat.is_dir() && it.snapshot.is_some())?;
        let is_alike = |it: &&Sighting| it.place.below == last.place.below && it.stat.is_dir();
        let snapshots = all.iter().filter(is_alike).filter_map(|it| it.snapshot.clone());
        Some(Self { place: last.place.clone(), snapshots: snapshots.collect() })
    }

    /// Returns true if the directory still exists under another name.
    pub(super) fn is_move(&self) -> Result<bool, PathError> {
        Ok(present_links(&self.place.dir, &self.place.way(self.snapshots.last()))? > 0)
    }

    /// Reads the last state. `read` gives the tree in one snapshot, with the directory at `top`.
    pub(super) fn read(
        &self,
        top: &Path,
        read: impl Fn(&Snapshot) -> Result<Tree, Error>,
    ) -> Result<Tree, Error> {
        // The snapshot with all the files could expire while the later ones are read.
        let young = self.snapshots.iter().rev().filter(|it| it.is_automatic()).take(HELD_MAX);
        let open = |it| if_shown(self.place.dir.file(self.place.way(Some(it)), OFlags::DIRECTORY));
        let _held: Vec<_> = young.map(open).collect::<Result<_, _>>()?;

        let Some((last, earlier)) = self.snapshots.split_last() else { return Ok(Tree::default()) };
        let (mut whole, mut made) = (read(last)?, last.made);
        let mut later = whole.clone();
        for snapshot in earlier.iter().rev() {
            let is_busy = |path: &Path| {
                let dir = later.nodes.get(path).filter(|it| it.stat.is_dir());
                path.starts_with(top) && dir.is_some_and(|dir| dir.stat.changed + PAUSE > made)
            };
            if !later.paths().any(|path| is_busy(path)) {
                break;
            }
            let tree = read(snapshot)?;
            let was_removing =
                tree.paths().any(|path| !later.has(path) && path.parent().is_some_and(is_busy));
            let has_begun = later.paths().any(|path| path.starts_with(top) && !tree.has(path));
            if was_removing {
                whole.complete_from(&tree);
            }
            if has_begun || !was_removing && snapshot.made + PAUSE <= made {
                break;
            }
            (later, made) = (tree, snapshot.made);
        }
        Ok(whole)
    }
}

/// Returns the number of names that a file from a snapshot has now, or 0 if that is unknown.
fn present_links(dir: &Dir, path: &Path) -> Result<u64, PathError> {
    let read = |file| xattr(&by_descriptor(&file), PRESENT_LINKS_ATTRIBUTE.as_ref());
    let value = match if_shown(dir.handle(path).and_then(|it| read(it).map_err(dir.error(path)))) {
        // A mount of the previous release lacks the attribute.
        Err(error) if error.is(Errno::NODATA) || error.is(Errno::NOTSUP) => None,
        value => value?,
    };
    Ok(value.and_then(|it| String::from_utf8_lossy(&it).parse().ok()).unwrap_or(0))
}

/// Returns true if a file from a snapshot still exists, so that a name that it lacks now was moved.
/// A file with fewer names than it had has really lost one.
pub(super) fn is_moved(dir: &Dir, path: &Path, stat: &Stat) -> Result<bool, PathError> {
    Ok(present_links(dir, path)? >= if stat.is_dir() { 1 } else { stat.links })
}

/// Takes the paths that still exist under another name out of a tree, if they are `wanted`. Returns
/// their number.
pub(super) fn leave_out_moved(
    tree: &mut Tree,
    wanted: impl Fn(&Path) -> bool,
    watcher: Watcher<'_>,
) -> Result<usize, Error> {
    let moved = Mutex::new(HashSet::new());
    let nodes = Vec::from_iter(tree.nodes.iter().filter(|(path, _)| wanted(path)));
    each_side_by_side(nodes, |(path, Node { source, stat, .. })| {
        if is_moved(&source.dir, path, stat)? {
            moved.lock().insert(path.clone());
        }
        watcher.go_on()
    })?;
    let moved: HashSet<PathBuf> = moved.into_inner();
    let is_moved = |path: &Path| path.ancestors().any(|above| moved.contains(above));
    tree.nodes.retain(|path, _| !is_moved(path));
    tree.gaps.retain(|path, _| !is_moved(path));
    Ok(moved.iter().filter(|path| !path.parent().is_some_and(is_moved)).count())
}

/// The last state of a removed directory.
pub struct LastState(Tree);

impl LastState {
    /// Returns true if `snapshot` is the automatic snapshot in which a removed directory was last
    /// seen. It then stands for the last state.
    pub fn is_meant(path: &Path, snapshot: &str, open: Open<'_>) -> Result<bool, Error> {
        Ok(removal_at(path, Some(snapshot), open)?.is_some())
    }

    /// Returns the paths with up to `depth` components. Returns `None` if the directory was not
    /// removed, or if a snapshot is given by which the last state is not [meant](Self::is_meant).
    pub fn read(
        path: &Path,
        (snapshot, depth): (Option<&str>, usize),
        open: Open<'_>,
    ) -> Result<Option<Self>, Error> {
        let Some(removal) = removal_at(path, snapshot, open)? else { return Ok(None) };
        let (top, place) = (Path::new(""), &removal.place);
        let watcher = Watcher { progress: &|_| {}, is_ended: &AtomicBool::new(false) };
        let read = |it: &Snapshot| Source::read((&place.dir, Some(it), &place.below), top, watcher);
        let mut tree = removal.read(top, read)?;
        tree.nodes.retain(|path, _| path.components().count() <= depth);
        leave_out_moved(&mut tree, |path| path != top, watcher)?;
        Ok(Some(Self(tree)))
    }

    /// Returns each path, with the directory in which it begins, and that directory's snapshot.
    /// The first path is empty.
    pub fn entries(&self) -> impl Iterator<Item = (&Path, &Dir, &Snapshot)> {
        let nodes = self.0.nodes.iter().map(|(path, node)| (path.as_path(), &*node.source));
        nodes.filter_map(|(path, source)| Some((path, &source.dir, source.snapshot.as_ref()?)))
    }

    /// Returns the paths that cannot be read, each with the reason.
    pub fn gaps(&self) -> impl Iterator<Item = (&PathBuf, &String)> {
        self.0.gaps.iter()
    }
}

fn removal_at(
    path: &Path,
    snapshot: Option<&str>,
    open: Open<'_>,
) -> Result<Option<Removal>, Error> {
    if if_shown(open(path))?.is_some() {
        return Ok(None);
    }
    let is_last = |it: &Removal| {
        let last = it.snapshots.last();
        snapshot
            .is_none_or(|name| last.is_some_and(|last| last.name == name && last.is_automatic()))
    };
    match Removal::of(&sightings(path, open)?).filter(is_last) {
        Some(removal) if !removal.is_move()? => Ok(Some(removal)),
        _ => Ok(None),
    }
}
