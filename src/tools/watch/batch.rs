//! Decides which inodes `okapifs watch --inotify` touches, and when. This module is pure.
//!
//! A lookup recalls the writer's grants and delegations, so changes are collected until the writer
//! pauses.

use std::collections::{BTreeSet, HashSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::feed::{Change, Kind};
use okapifs_protocol::wire::path::{Component, joined};

const QUIET_TIME: Duration = Duration::from_millis(1200);
const DELAY_MAX: Duration = Duration::from_secs(10);
const PATHS_MAX: usize = 100_000;
const MOVED_DIRS_MAX: usize = 100_000;

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Touch {
    /// A path below the watched directory. The empty path is that directory.
    Path(PathBuf),
    /// A removed or replaced file, because a watch on a single file stays on the old inode.
    Inode(Ino),
}

/// The directories on which programs may have no watch. Most add one only after IN_CREATE, so every
/// change below such a directory must also raise an event on it.
pub(super) struct NewDirs {
    /// When this machine booted, in seconds since 1970.
    booted: i64,
    moved: HashSet<Ino>,
}

impl NewDirs {
    pub(super) fn since(booted: i64) -> Self {
        Self { booted, moved: HashSet::new() }
    }

    pub(super) fn add(&mut self, dir: Ino) {
        self.moved.insert(dir);
        if self.moved.len() > MOVED_DIRS_MAX {
            *self = Self::since(i64::MIN);
        }
    }

    pub(super) fn contains(&self, dir: Ino, created: i64) -> bool {
        created >= self.booted || self.moved.contains(&dir)
    }
}

#[derive(Default)]
pub(super) struct Batch {
    /// The times of the first and the latest change.
    span: Option<(Instant, Instant)>,
    changed: BTreeSet<PathBuf>,
    unlinked: BTreeSet<Ino>,
    /// The directories that have lost a name.
    parents: BTreeSet<PathBuf>,
    new_ancestors: BTreeSet<PathBuf>,
    /// The names that were created in this batch. No program needs to hear of their removal.
    appeared: HashSet<PathBuf>,
}

impl Batch {
    /// Adds another mount's change.
    pub(super) fn add(&mut self, change: &Change, new_dirs: &mut NewDirs, now: Instant) {
        self.span = Some((self.span.map_or(now, |(first, _)| first), now));
        self.follow_rename(change);
        if change.is_moved_directory {
            new_dirs.add(change.ino);
        }
        match &change.kind {
            Kind::Removed => {
                self.unlinked.insert(change.ino);
                return self.remove(&change.path, new_dirs);
            }
            Kind::Renamed { from } => self.remove(from, new_dirs),
            Kind::Created | Kind::Written | Kind::AttributesSet => {}
        }
        let path = joined(&change.path);
        if matches!(change.kind, Kind::Created | Kind::Renamed { .. }) && change.replaced.is_none()
        {
            self.appeared.insert(path.clone());
        }
        self.changed.insert(path);
        self.unlinked.extend(change.replaced);
        self.add_ancestors(&change.path, new_dirs);
    }

    /// Updates the waiting paths after a rename, which may also be this mount's own.
    pub(super) fn follow_rename(&mut self, change: &Change) {
        let Kind::Renamed { from } = &change.kind else { return };
        let (from, to) = (joined(from), joined(&change.path));
        for paths in [&mut self.changed, &mut self.parents, &mut self.new_ancestors] {
            let later = paths.range::<Path, _>((Bound::Included(&*from), Bound::Unbounded));
            for old in Vec::from_iter(later.take_while(|it| it.starts_with(&from)).cloned()) {
                paths.remove(&old);
                paths.insert(to.iter().chain(old.iter().skip(from.iter().count())).collect());
            }
        }
        if change.is_moved_directory {
            self.appeared.clear();
        }
    }

    fn remove(&mut self, path: &[Component], new_dirs: &NewDirs) {
        let mut name = joined(path);
        self.changed.remove(&name);
        if !self.appeared.remove(&name) {
            name.pop();
            self.parents.insert(name);
            self.add_ancestors(path, new_dirs);
        }
    }

    fn add_ancestors(&mut self, path: &[Component], new_dirs: &NewDirs) {
        for (depth, component) in path.iter().enumerate().skip(1) {
            if new_dirs.contains(component.dir, component.dir_created) {
                self.new_ancestors.insert(joined(&path[..depth]));
            }
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.span.is_some_and(|(first, last)| now >= (last + QUIET_TIME).min(first + DELAY_MAX))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.span.is_none()
    }

    pub(super) fn is_too_large(&self) -> bool {
        self.changed.len() + self.unlinked.len() + self.parents.len() + self.new_ancestors.len()
            >= PATHS_MAX
    }

    /// Returns the touches in their order, with each path once.
    pub(super) fn into_touches(self) -> impl Iterator<Item = Touch> {
        let parents = &self.parents - &self.changed;
        let ancestors = &(&self.new_ancestors - &self.changed) - &parents;
        let files = self.changed.into_iter().map(Touch::Path);
        let dirs = parents.into_iter().chain(ancestors).map(Touch::Path);
        files.chain(self.unlinked.into_iter().map(Touch::Inode)).chain(dirs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{SessionId, Timestamp};

    /// A directory's inode number is its name's length. Only those named `new` are from this boot.
    fn path(text: &str) -> Vec<Component> {
        let component = |(dir, name): (&str, &str)| Component {
            dir: Ino(dir.len() as u64),
            dir_created: i64::from(dir == "new"),
            name: name.into(),
            key: None,
        };
        [""].into_iter().chain(text.split('/')).zip(text.split('/')).map(component).collect()
    }

    fn change(kind: Kind, at: &str) -> Change {
        let (time, session, ino) = (Timestamp::default(), SessionId(1), Ino(at.len() as u64));
        Change {
            time,
            session,
            machine: None,
            kind,
            ino,
            path: path(at),
            replaced: None,
            is_moved_directory: false,
        }
    }

    fn renamed(from: &str, to: &str) -> Change {
        change(Kind::Renamed { from: path(from) }, to)
    }

    fn touches(new_dirs: &mut NewDirs, changes: &[Change]) -> Vec<String> {
        let mut batch = Batch::default();
        changes.iter().for_each(|change| batch.add(change, new_dirs, Instant::now()));
        let text = |touch| match touch {
            Touch::Path(path) => path.display().to_string(),
            Touch::Inode(ino) => ino.to_string(),
        };
        batch.into_touches().map(text).collect()
    }

    #[test]
    fn a_save_by_rename_spares_the_directory_and_a_removal_does_not() {
        let dirs = &mut NewDirs::since(1);
        let over = Change { replaced: Some(Ino(9)), ..renamed("d/tmp", "d/f") };
        let save = [change(Kind::Created, "d/tmp"), over, change(Kind::Removed, "d/f")];
        assert_eq!(touches(dirs, &save[..2]), ["d/f", "9"]);
        assert_eq!(touches(dirs, &save), ["3", "9", "d"]);
        let again = [Kind::Removed, Kind::Created, Kind::Removed].map(|kind| change(kind, "f"));
        assert_eq!(touches(dirs, &again), ["1", ""]);
    }

    #[test]
    fn new_and_moved_directories_are_touched_for_later_changes_too() {
        let dirs = &mut NewDirs::since(1);
        assert_eq!(touches(dirs, &[change(Kind::Written, "d/new/f")]), ["d/new/f", "d/new"]);
        let moved = Change { is_moved_directory: true, ..renamed("d", "moved") };
        assert_eq!(touches(dirs, &[change(Kind::Written, "d/f"), moved]), ["moved", "moved/f", ""]);
        assert_eq!(touches(dirs, &[change(Kind::Written, "moved/g")]), ["moved/g", "moved"]);
    }

    #[test]
    fn a_batch_is_due_after_a_pause_or_after_ten_seconds() {
        let (mut batch, start) = (Batch::default(), Instant::now());
        for second in 0..=10 {
            let now = start + Duration::from_secs(second);
            assert_eq!(batch.is_due(now), second == 10);
            batch.add(&change(Kind::Written, "f"), &mut NewDirs::since(1), now);
            assert!(batch.is_due(now + QUIET_TIME));
        }
    }
}
