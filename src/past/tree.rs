//! Copying a tree out of snapshots.
//!
//! Files are copied several at a time. Directories are made before, open to nobody else, and get their attributes afterwards: by
//! then nothing is to be written there.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::copy::{copy_attributes, copy_file};
use super::versions::Content;
use super::{Error, Progress, Watcher};
use crate::env::system::beneath::{Dir, PathError, if_there};
use crate::env::system::side_by_side::{each_side_by_side, side_by_side};

/// A directory and all that is below, by the paths from it: each comes after its parent.
#[derive(Default)]
pub(super) struct Tree(BTreeMap<PathBuf, Node>);

struct Node {
    /// The top of the tree in the snapshot that shows it.
    top: Arc<Dir>,
    /// `None` for a directory.
    content: Option<Content>,
    /// Its inode, if that has other names.
    linked: Option<u64>,
    owner: u32,
    /// Of a directory: the one that gets its files.
    target: OnceLock<Target>,
}

/// Others may rename directories meanwhile, so it is known by its inode.
struct Target {
    ino: u64,
    /// One that was there before keeps its rights: somebody may have closed it since.
    is_new: bool,
}

impl Tree {
    pub(super) fn of(top: Dir) -> Result<Self, PathError> {
        // That keeps the snapshot, however long it takes until the next of its files is copied.
        let top = Arc::new(top.opened()?);
        let node = |metadata: &Metadata| Node {
            top: Arc::clone(&top),
            content: Content::of(metadata),
            linked: (metadata.nlink() > 1).then(|| metadata.ino()),
            owner: metadata.uid(),
            target: OnceLock::new(),
        };
        let all = Mutex::new(BTreeMap::from([(PathBuf::new(), node(&top.metadata("")?))]));
        side_by_side([PathBuf::new()], |below| {
            let (dir, mut deeper) = (top.dir(&below)?, Vec::new());
            for (name, is_directory) in dir.names()? {
                let found = node(&dir.metadata(&name)?);
                all.lock().insert(below.join(&name), found);
                deeper.extend(is_directory.then(|| below.join(name)));
            }
            Ok(deeper)
        })?;
        Ok(Self(all.into_inner()))
    }

    /// Adds what an older one has and this has not.
    pub(super) fn complete_from(&mut self, older: Self) {
        for (path, node) in older.0 {
            // A file may have taken the place of a directory.
            if self.has_parent_of(&path) {
                self.0.entry(path).or_insert(node);
            }
        }
    }

    /// Leaves out all whose name is taken in `present`, but for directories that are still such, and their owner's. Says
    /// how many of those are different there.
    pub(super) fn subtract(&mut self, present: &Dir) -> Result<usize, PathError> {
        let mut different = 0;
        for (path, node) in std::mem::take(&mut self.0) {
            if !self.has_parent_of(&path) {
                continue;
            }
            if let Some(is) = if_there(present.metadata(&path))? {
                let is_given_away =
                    is.is_dir() && is.uid() != node.owner && path.parent().is_some();
                let differs = Content::of(&is) != node.content || is_given_away;
                different += usize::from(differs);
                if differs || !is.is_dir() {
                    continue;
                }
                node.target.get_or_init(|| Target { ino: is.ino(), is_new: false });
            }
            self.0.insert(path, node);
        }
        Ok(different)
    }

    fn has_parent_of(&self, path: &Path) -> bool {
        let is_directory = |path| self.0.get(path).is_some_and(|node| node.content.is_none());
        path.parent().is_none_or(is_directory)
    }

    /// How many files, directories not counted.
    pub(super) fn files(&self) -> usize {
        self.0.values().filter(|node| node.content.is_some()).count()
    }

    pub(super) fn names(&self) -> usize {
        self.0.len()
    }

    /// Copies it into `to`, which is new or was [subtracted](Self::subtract).
    pub(super) fn copy(&self, to: &Dir, watcher: Watcher<'_>) -> Result<(), Error> {
        let levels = self.levels();
        let make = |(path, node): &(&PathBuf, &Node)| {
            if node.target.get().is_none() {
                let made = match path.parent() {
                    Some(_) => {
                        self.parent_of(to, path).and_then(|(dir, name)| dir.make_private(name))?
                    }
                    None => to.dir("")?,
                };
                let ino = made.metadata("")?.ino();
                node.target.get_or_init(|| Target { ino, is_new: true });
            }
            watcher.go_on()
        };
        let made = levels.values().try_for_each(|level| each_side_by_side(level, make));
        let copied = made.and_then(|()| self.copy_files(to, watcher));
        // After a failure too: the next try would take them for somebody's own.
        let finished = levels.values().rev().try_for_each(|level| {
            let new =
                level.iter().filter(|(_, node)| node.target.get().is_some_and(|it| it.is_new));
            each_side_by_side(new, |(path, node)| {
                let (old, new) = (node.top.handle(path)?, self.enter(to, path)?.handle("")?);
                copy_attributes(&old, &new).map_err(to.error(path))
            })
        });
        copied.and(finished.map_err(Error::from))
    }

    /// The target of one of its directories.
    fn enter(&self, to: &Dir, path: &Path) -> Result<Dir, PathError> {
        let (dir, wanted) = (to.dir(path)?, self.0[path].target.get().map(|target| target.ino));
        let is_same = Some(dir.metadata("")?.ino()) == wanted;
        is_same.then_some(dir).ok_or(Errno::STALE).map_err(to.error(path))
    }

    fn parent_of<'a>(&self, to: &Dir, path: &'a Path) -> Result<(Dir, &'a OsStr), PathError> {
        let (parent, name) = path.parent().zip(path.file_name()).expect("it is below the top");
        Ok((self.enter(to, parent)?, name))
    }

    fn copy_files(&self, to: &Dir, watcher: Watcher<'_>) -> Result<(), Error> {
        let (mut files, mut links, mut first_names) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (path, node) in self.0.iter().filter(|(_, node)| node.content.is_some()) {
            match node.linked.map(|ino| *first_names.entry(ino).or_insert(path)) {
                Some(first) if first != path => links.push((first, path)),
                _ => files.push((path, node)),
            }
        }
        // The kernel makes one name at a time in a directory, so neighbours are to be of different ones.
        files.sort_by_key(|(path, _)| path.file_name());
        let (done, all) = (AtomicUsize::new(0), files.len());
        each_side_by_side(files, |(path, node)| {
            let (parent, name) = self.parent_of(to, path)?;
            copy_file(&node.top, path, &parent, name)?;
            let done = done.fetch_add(1, Ordering::Relaxed) + 1;
            (watcher.progress)(Progress::Copied { done, all });
            watcher.go_on()
        })?;
        each_side_by_side(links, |(first, path)| {
            let (parent, name) = self.parent_of(to, path)?;
            let (beside, first) = self.parent_of(to, first)?;
            parent.link(&beside.handle(first)?, name)?;
            watcher.go_on()
        })
    }

    /// The directories by how deep they are.
    fn levels(&self) -> BTreeMap<usize, Vec<(&PathBuf, &Node)>> {
        let mut levels: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (path, node) in self.0.iter().filter(|(_, node)| node.content.is_none()) {
            levels.entry(path.components().count()).or_default().push((path, node));
        }
        levels
    }
}
