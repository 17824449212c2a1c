//! Reads a directory tree into memory, from a snapshot or from the present.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use super::compare::Side;
use super::moment::{Pick, Times, pick};
use super::place::way_to;
use super::report::explained;
use super::snapshots::{Snapshot, VOLUME, if_shown};
use super::stat::Stat;
use super::{Error, Progress, Watcher};
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};
use okapifs_runtime::system::side_by_side::side_by_side;

/// The directory from which a tree's paths start.
pub(super) struct Source {
    pub(super) dir: Dir,
    /// `None` for the present.
    pub(super) snapshot: Option<Snapshot>,
}

impl Source {
    /// Reads the tree at `top` in the directory `base`, as a snapshot of `dir` or the present
    /// shows it.
    pub(super) fn read(
        (dir, snapshot, base): (&Dir, Option<&Snapshot>, &Path),
        top: &Path,
        watcher: Watcher<'_>,
    ) -> Result<Tree, Error> {
        let Some(dir) = if_there(dir.dir(way_to(snapshot, base)))? else {
            return Ok(Tree::default());
        };
        // An open directory keeps its snapshot from being thinned out.
        let dir = if_shown(dir.opened())?.unwrap_or(dir);
        Tree::read(&Arc::new(Self { dir, snapshot: snapshot.cloned() }), top, watcher)
    }
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) source: Arc<Source>,
    pub(super) stat: Stat,
    /// Set if it is the directory of another volume. The tree does not include its entries.
    pub(super) volume: Option<u64>,
    /// See [`Pick::Lost`].
    pub(super) is_lost: bool,
}

/// One path with everything below it, and the directories that lead to it.
#[derive(Clone, Default)]
pub(super) struct Tree {
    /// Each node comes after its parent.
    pub(super) nodes: BTreeMap<PathBuf, Node>,
    /// The paths that could not be read, each with the reason. Nothing below them is known.
    pub(super) gaps: BTreeMap<PathBuf, String>,
}

impl Node {
    pub(super) fn side<'a>(&'a self, path: &'a Path) -> Side<'a> {
        Side { dir: &self.source.dir, path, stat: &self.stat }
    }
}

impl Tree {
    /// Reads the tree at `top`, as far as it exists and lies in the volume of `top`.
    pub(super) fn read(
        source: &Arc<Source>,
        top: &Path,
        watcher: Watcher<'_>,
    ) -> Result<Self, Error> {
        let volume = if_shown(source.dir.number(top, VOLUME))?.flatten();
        let tree = Mutex::new(Self::default());
        let add = |path: PathBuf, stat: Stat, volume: Option<u64>| {
            let node = Node { source: Arc::clone(source), stat, volume, is_lost: false };
            let mut tree = tree.lock();
            tree.nodes.insert(path, node);
            (watcher.progress)(Progress::Scanned { files: tree.nodes.len() });
        };
        let add_gap = |path: &Path, error: PathError| {
            tree.lock().gaps.insert(path.to_owned(), explained(&error.error));
        };
        let list = |path: &Path, stat: Stat, deeper: &mut Vec<(PathBuf, Stat)>| {
            let dir = source.dir.dir(path)?;
            let own = dir.number("", VOLUME)?;
            if own != volume {
                add(path.to_owned(), stat, own);
                return Ok(());
            }
            // The kernel has the attributes of the names that it has just listed.
            dir.each_name(|name, _| match dir.metadata(name).map(Stat::from) {
                Ok(stat) if stat.is_dir() => deeper.push((path.join(name), stat)),
                Ok(stat) => add(path.join(name), stat, None),
                Err(error) if source.snapshot.is_none() && error.is(rustix::io::Errno::NOENT) => {}
                Err(error) => add_gap(&path.join(name), error),
            })
        };
        for path in top.ancestors() {
            if let Some(found) = if_there(source.dir.metadata(path))? {
                add(path.to_owned(), found.into(), None);
            }
        }
        let stat = tree.lock().nodes.get(top).map(|node| node.stat).filter(Stat::is_dir);
        side_by_side(stat.map(|stat| (top.to_owned(), stat)), |(path, stat)| {
            let mut deeper = Vec::new();
            add(path.clone(), stat, None);
            list(&path, stat, &mut deeper).unwrap_or_else(|error| add_gap(&path, error));
            watcher.go_on().map(|()| deeper)
        })?;
        Ok(tree.into_inner())
    }

    /// Adds the entries of an older tree that this tree lacks, even under another name.
    pub(super) fn complete_from(&mut self, older: &Self) {
        let identity = |Node { stat, .. }: &Node| {
            let content = (!stat.is_dir()).then_some((stat.size, stat.modified));
            Some((stat.born.filter(|_| stat.is_dir() || stat.links == 1)?, content))
        };
        let new = self.nodes.iter().filter(|(path, _)| !older.has(path));
        let renamed: HashSet<_> = new.filter_map(|(_, node)| identity(node)).collect();
        for (path, node) in &older.nodes {
            // A file may have taken the place of a directory.
            if self.has_parent_of(path) && identity(node).is_none_or(|it| !renamed.contains(&it)) {
                self.nodes.entry(path.clone()).or_insert_with(|| node.clone());
            }
        }
        self.gaps.extend(older.gaps.clone());
    }

    pub(super) fn has(&self, path: &Path) -> bool {
        self.nodes.contains_key(path) || self.gaps.contains_key(path)
    }

    fn has_parent_of(&self, path: &Path) -> bool {
        let is_directory = |path| self.nodes.get(path).is_some_and(|node| node.stat.is_dir());
        path.parent().is_none_or(is_directory)
    }

    /// Returns true if anything at or below `top` has changed after that time.
    pub(super) fn has_changed_after(&self, top: &Path, at: SystemTime) -> bool {
        self.nodes.iter().any(|(path, node)| node.stat.changed > at && path.starts_with(top))
    }

    /// Builds the tree of a [moment](super::moment) from the trees before and after it. `top` is
    /// the restored path with its pick.
    pub(super) fn between(earlier: &Self, later: &Self, times: Times, top: (&Path, Pick)) -> Self {
        let renamed = Self::renamed(earlier, later, times.at);
        let mut paths: Vec<&PathBuf> = [earlier, later].into_iter().flat_map(Self::paths).collect();
        paths.sort();
        paths.dedup();
        let (mut tree, mut picks) = (Self::default(), HashMap::<&Path, Pick>::new());
        for path in paths {
            let [old, new] = [earlier, later].map(|side| side.nodes.get(path));
            let picked = match path.parent().and_then(|parent| picks.get(parent)) {
                _ if path == top.0 => Some(top.1),
                _ if top.0.starts_with(path) => {
                    Some(if old.is_some() { Pick::Both } else { Pick::Later })
                }
                None => continue,
                Some(parent) => {
                    let is_renamed =
                        |new: &Node| *parent == Pick::Both && renamed.contains(&new.stat.born);
                    match pick(times, *parent, old.map(|it| &it.stat), new.map(|it| &it.stat)) {
                        Some(Pick::Lost) if old.is_none() && new.is_some_and(is_renamed) => {
                            continue;
                        }
                        picked => picked,
                    }
                }
            };
            // A directory that is unreadable in the later tree can still come from the earlier one.
            let picked = match picked {
                Some(Pick::Both) if later.gaps.contains_key(path) => Some(Pick::Earlier),
                picked => picked,
            };
            let matters = [
                old.is_none() || matches!(picked, Some(Pick::Earlier | Pick::Both)),
                new.is_none() || matches!(picked, Some(Pick::Later | Pick::Lost)),
            ];
            let mut sides =
                [earlier, later].into_iter().zip(matters).filter(|(_, matters)| *matters);
            if let Some(why) = sides.find_map(|(side, _)| side.gaps.get(path)) {
                tree.gaps.insert(path.clone(), why.clone());
            }
            let Some(picked) = picked else { continue };
            let node = if matches!(picked, Pick::Earlier | Pick::Both) { old } else { new };
            let Some(node) = node else { continue };
            if node.stat.is_dir() {
                picks.insert(path, picked);
            }
            tree.nodes.insert(path.clone(), Node { is_lost: picked == Pick::Lost, ..node.clone() });
        }
        tree
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.nodes.keys().chain(self.gaps.keys())
    }

    /// Returns the creation times of the inodes that will be restored under a name that they no
    /// longer have.
    fn renamed(earlier: &Self, later: &Self, at: SystemTime) -> HashSet<Option<SystemTime>> {
        let has_left = |(path, old): &(&PathBuf, &Node)| {
            let parent = path.parent().and_then(|parent| later.nodes.get(parent));
            later.nodes.get(*path).is_none_or(|new| !new.stat.may_be(&old.stat))
                && parent.is_none_or(|parent| parent.stat.changed > at)
        };
        let born = earlier.nodes.iter().filter(has_left).map(|(_, old)| old.stat.born);
        born.filter(Option::is_some).collect()
    }
}
