//! Getting something back.
//!
//! A file that is there is replaced by its previous version: copied beside it and renamed over it, so that nobody sees half of it. What
//! was removed comes back from the latest snapshot that shows it. `rm -r` may have been half done by then, so a directory is completed
//! from the snapshots before, for as long as those show more.

use std::ffi::OsStr;
use std::fmt;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{OFlags, RenameFlags};
use rustix::io::Errno;

use super::copy::{copy_attributes, copy_file};
use super::snapshots::{Snapshot, if_shown, snapshots_of};
use super::tree::Tree;
use super::versions::{Content, Open, Place, Version};
use super::{Error, Progress, Watcher};
use crate::env::clock::{local, timestamp};
use crate::env::system::beneath::{Dir, PathError, hidden_name, if_there};
use crate::env::system::copy::{copy_rights, is_allowed, overwrite};
use crate::wire::admin::counted;

/// Removing a directory may have taken so long: snapshots are looked at that are older by so much than the latest one that shows more
/// than those after it.
const REMOVED_WITHIN: Duration = Duration::from_secs(60);

/// More snapshots than a history has of its last day, and fewer than the files that a process may have open.
const HELD_MAX: usize = 200;

/// In a volume with a history a snapshot is made before a change if the last one is so old.
const SNAPSHOT_EVERY: Duration = Duration::from_secs(11);

/// How often it is looked meanwhile whether somebody has given up.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Which version is wanted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum When<'a> {
    /// The one before the last change, or before the removal.
    Before,
    At(SystemTime),
    Snapshot(&'a str),
}

/// What came back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Restored {
    path: PathBuf,
    /// When the oldest of the snapshots was made that it is from ...
    oldest: SystemTime,
    /// ... and the latest.
    latest: SystemTime,
    how: How,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum How {
    /// It was gone; a directory has so many files.
    Undeleted { files: Option<usize> },
    /// It replaces a file, which is `kept` there if no snapshot shows it.
    Replaced { kept: Option<PathBuf> },
    /// A directory has got so many files back, and so many that were `changed` stay.
    Completed { files: usize, changed: usize },
}

impl Restored {
    /// As docs/snapshots.md describes it.
    pub(crate) fn json(&self) -> serde_json::Value {
        let (files, changed, kept) = match &self.how {
            How::Undeleted { files } => (files.unwrap_or(1), 0, None),
            How::Replaced { kept } => (1, 0, kept.as_deref()),
            How::Completed { files, changed } => (*files, *changed, None),
        };
        serde_json::json!({
            "path": self.path.to_string_lossy(),
            "oldest": timestamp(self.oldest).seconds,
            "latest": timestamp(self.latest).seconds,
            "files": files,
            "changed": changed,
            "kept": kept.map(Path::to_string_lossy),
        })
    }
}

impl fmt::Display for Restored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = match self.oldest == self.latest {
            true => format!("at {}", local(self.latest)),
            false => format!("between {} and {}", local(self.oldest), local(self.latest)),
        };
        let count = |files: &usize| counted(*files as u64, "file");
        write!(f, "{} ", self.path.display())?;
        match &self.how {
            How::Undeleted { files: None } => write!(f, "is back, as it was {time}"),
            How::Undeleted { files: Some(files) } => {
                write!(f, "is back, as it was {time} ({})", count(files))
            }
            How::Replaced { kept: None } => write!(f, "is as it was {time}"),
            How::Replaced { kept: Some(kept) } => write!(
                f,
                "is as it was {time}; what it replaces is {}: no snapshot has it",
                kept.display()
            ),
            How::Completed { files, changed: 0 } => {
                write!(f, "has back what it had {time} ({})", count(files))
            }
            How::Completed { files, changed } => write!(
                f,
                "has back what it had {time} ({}), but for {} changed since: restore those by their names",
                count(files),
                count(changed)
            ),
        }
    }
}

/// Brings back what has or had that absolute path.
pub(crate) fn restore(
    path: &Path,
    when: When<'_>,
    open: Open<'_>,
    watcher: Watcher<'_>,
) -> Result<Restored, Error> {
    let (place, snapshots) = choose(path, when, open)?;
    let missing = || Error::NoSnapshot(path.to_owned());
    let latest = snapshots.last().ok_or_else(missing)?;
    let was = place.metadata(Some(latest))?.ok_or_else(missing)?;
    let (old, mut oldest) = (latest.way_to(&place.below), latest.made);
    let how = match place.metadata(None)? {
        Some(is) if is.is_dir() != was.is_dir() => return Err(Error::OtherKind(path.to_owned())),
        Some(is) if is.is_dir() => {
            if matches!(when, When::Before) {
                return Err(Error::DirectoryExists(path.to_owned()));
            }
            let (mut tree, present) =
                (Tree::of(place.dir.dir(old)?)?, place.dir.dir(&place.below)?);
            let changed = tree.subtract(&present)?;
            tree.copy(&present, watcher)?;
            How::Completed { files: tree.files(), changed }
        }
        Some(is) => {
            // Its other names are to show the same, if it is still that file.
            let is_same = was.nlink() > 1 && was.created().ok() == is.created().ok();
            let in_place = is.is_file() && was.is_file() && is.nlink() > 1 && is_same;
            How::Replaced { kept: replace(&place, &old, in_place, watcher)? }
        }
        None if was.is_dir() => {
            let tree;
            (tree, oldest) = half_removed(&place, &snapshots, watcher)?.ok_or_else(missing)?;
            let (parent, name) = make_parent(&place, &place.below, latest)?;
            let beside = hidden_name("restored");
            let new = parent.make_private(&beside)?;
            or_discard(&parent, &beside, || {
                tree.copy(&new, watcher)?;
                Ok(parent.rename(&beside, name, RenameFlags::NOREPLACE)?)
            })?;
            How::Undeleted { files: Some(tree.files()) }
        }
        None => {
            let (parent, name) = make_parent(&place, &place.below, latest)?;
            copy_file(&place.dir, &old, &parent, name)?;
            How::Undeleted { files: None }
        }
    };
    Ok(Restored { path: path.to_owned(), oldest, latest: latest.made, how })
}

/// The snapshot that has what is wanted, after those from which a directory may be completed.
fn choose(path: &Path, when: When<'_>, open: Open<'_>) -> Result<(Place, Vec<Snapshot>), Error> {
    if let When::Snapshot(name) = when {
        let (place, snapshot) = Place::in_snapshot(path, name, open)?;
        return Ok((place, vec![snapshot]));
    }
    let (place, mut versions) = Place::with_versions(path, open)?;
    if let When::At(at) = when {
        versions.truncate(up_to(&versions, at));
        versions = vec![versions.pop().ok_or_else(|| Error::NoSnapshot(path.to_owned()))?];
    }
    let snapshots: Vec<_> = versions.into_iter().filter_map(|version| version.snapshot).collect();
    match snapshots.is_empty() {
        true => Err(Error::Unchanged(path.to_owned())),
        false => Ok((place, snapshots)),
    }
}

/// How many versions there are up to the one that stood at that time.
fn up_to(all: &[Version], at: SystemTime) -> usize {
    let before = all.partition_point(|version| {
        version.snapshot.as_ref().is_some_and(|snapshot| snapshot.made < at)
    });
    // A snapshot that was made by itself shows what had stood since the one before. Of a file it is known exactly.
    let stood = |version: &Version| match &version.snapshot {
        Some(snapshot) if version.is_directory => snapshot.is_automatic(),
        _ => !version.is_directory && version.modified <= at,
    };
    before + usize::from(all.get(before).is_some_and(stood))
}

/// The latest version of a directory, completed from those before it for as long as they show more; and when the oldest of them was
/// made.
fn half_removed(
    place: &Place,
    all: &[Snapshot],
    watcher: Watcher<'_>,
) -> Result<Option<(Tree, SystemTime)>, Error> {
    let (mut whole, mut most, mut oldest) = (Tree::default(), 0, None);
    // Reading the later ones may take longer than the one that has everything is kept.
    let young = all.iter().rev().filter(|snapshot| snapshot.is_automatic()).take(HELD_MAX);
    let open =
        |snapshot: &Snapshot| place.dir.file(snapshot.way_to(&place.below), OFlags::DIRECTORY);
    let _held: Vec<_> = young.map(|snapshot| if_shown(open(snapshot))).collect::<Result<_, _>>()?;
    for snapshot in all.iter().rev() {
        if oldest.is_some_and(|oldest| oldest > snapshot.made + REMOVED_WITHIN) {
            break;
        }
        let Some(top) = if_there(place.dir.dir(snapshot.way_to(&place.below)))? else { continue };
        (watcher.progress)(Progress::Reading(snapshot.made));
        watcher.go_on()?;
        let tree = Tree::of(top)?;
        if tree.names() > most {
            most = tree.names();
            oldest = Some(snapshot.made);
            whole.complete_from(tree);
        }
    }
    Ok(oldest.map(|oldest| (whole, oldest)))
}

/// Puts a copy of `old` in the place of what is there. Says where that lies, unless the latest snapshot shows it.
fn replace(
    place: &Place,
    old: &Path,
    in_place: bool,
    watcher: Watcher<'_>,
) -> Result<Option<PathBuf>, Error> {
    let (parent, name) = place.dir.parent_of(&place.below)?;
    // Snapshots show what the cluster has.
    sync(&parent, name)?;
    wait_until_kept(place, &parent.metadata(name)?, watcher)?;
    let present = parent.metadata(name)?;
    let beside = hidden_name("restored");
    if in_place {
        let from = place.dir.regular(old, OFlags::RDONLY)?;
        let to = parent.regular(name, OFlags::WRONLY)?;
        copy_file(&parent, name.as_ref(), &parent, &beside)?;
        let kept = keep_or_remove(place, &present, &parent, &beside)?;
        let copied = overwrite(&from, &to).and_then(|()| is_allowed(copy_attributes(&from, &to)));
        copied.map_err(parent.error(name))?;
        return Ok(kept);
    }
    or_discard(&parent, &beside, || {
        copy_file(&place.dir, old, &parent, &beside)?;
        sync(&parent, &beside)?;
        watcher.go_on()?;
        Ok(parent.rename(&beside, name, RenameFlags::EXCHANGE)?)
    })?;
    Ok(keep_or_remove(place, &present, &parent, &beside)?)
}

/// Makes the content of a file durable, if it has one and this user may read it.
fn sync(dir: &Dir, name: &OsStr) -> Result<(), PathError> {
    let file = if_shown(dir.regular(name, OFlags::RDONLY))?;
    file.map_or(Ok(()), |file| file.sync_all().map_err(dir.error(name)))
}

/// So that this can be undone: before the next change a snapshot is made of what is there now.
fn wait_until_kept(place: &Place, present: &Metadata, watcher: Watcher<'_>) -> Result<(), Error> {
    let latest = snapshots_of(&place.dir)?.pop().filter(Snapshot::is_automatic);
    let age = latest.map(|latest| latest.made.elapsed().unwrap_or_default());
    if let Some(rest) = age.and_then(|age| SNAPSHOT_EVERY.checked_sub(age))
        && !is_kept(place, present)?
    {
        (watcher.progress)(Progress::Waiting);
        let until = Instant::now() + rest;
        while Instant::now() < until {
            watcher.go_on()?;
            std::thread::sleep(LOOK_INTERVAL);
        }
    }
    Ok(())
}

/// Whether the latest snapshot shows that content at that place.
fn is_kept(place: &Place, file: &Metadata) -> Result<bool, PathError> {
    let Some(latest) = snapshots_of(&place.dir)?.pop() else { return Ok(false) };
    // Some programs change a file and leave its size and mtime.
    let seen = |file: &Metadata| (Content::of(file), file.ctime(), file.ctime_nsec());
    Ok(place.metadata(Some(&latest))?.is_some_and(|shown| seen(&shown) == seen(file)))
}

/// Removes what was replaced if a snapshot has it, else gives it a name that people find.
fn keep_or_remove(
    place: &Place,
    before: &Metadata,
    parent: &Dir,
    replaced: &OsStr,
) -> Result<Option<PathBuf>, PathError> {
    // Moving it has changed its ctime.
    if is_kept(place, before)? && Content::of(&parent.metadata(replaced)?) == Content::of(before) {
        return parent.remove_all(replaced, &|| {}).map(|()| None);
    }
    sync(parent, replaced)?;
    // So much of the name that there is room for more behind it.
    let name = place.below.file_name().unwrap_or_default().to_string_lossy();
    let (short, mut number) = (name.chars().take(50).collect::<String>(), 1);
    loop {
        let kept = format!("{short}.replaced-{number}");
        match parent.rename(replaced, kept.as_ref(), RenameFlags::NOREPLACE) {
            Err(error) if error.is(Errno::EXIST) => number += 1,
            renamed => return renamed.map(|()| Some(parent.path_of(kept))),
        }
    }
}

/// Removes the half copy if `work` fails. The error that is told is the one that ended it.
fn or_discard(
    dir: &Dir,
    copy: &OsStr,
    work: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    work().inspect_err(|_| {
        if let Err(error) = if_there(dir.remove_all(copy, &|| {})) {
            log::warn!("half a copy is left, remove it: {error}");
        }
    })
}

/// The directory in which `below` is to have its name, and that name. Those that were removed on the way there are made again.
fn make_parent<'a>(
    place: &Place,
    below: &'a Path,
    snapshot: &Snapshot,
) -> Result<(Dir, &'a OsStr), PathError> {
    if let Some(above) = below.parent()
        && if_there(place.dir.dir(above))?.is_none()
    {
        let (dir, name) = make_parent(place, above, snapshot)?;
        let (old, new) =
            (place.dir.handle(snapshot.way_to(above))?, dir.make_private(name)?.handle("")?);
        copy_rights(&old, &new).map_err(dir.error(name))?;
    }
    place.dir.parent_of(below)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    fn second(second: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(second)
    }

    fn version(made: Option<u64>, modified: u64, is_directory: bool) -> Version {
        let snapshot = |made: u64| Snapshot { name: format!("{made}"), made: second(made) };
        let (snapshot, path) = (made.map(snapshot), PathBuf::new());
        Version { snapshot, path, modified: second(modified), size: 1, is_directory }
    }

    #[test]
    fn a_file_is_had_back_as_it_was_at_that_time() {
        // Written at 10 and at 50, and again at 90.
        let all = [version(Some(50), 10, false), version(Some(90), 50, false)];
        let present = version(None, 90, false);
        let all = [&all[..], &[present]].concat();
        let found = [5, 20, 49, 60, 89, 95].map(|at| up_to(&all, second(at)));
        assert_eq!(found, [0, 1, 1, 2, 2, 3]);
    }

    #[test]
    fn a_directory_is_had_back_as_the_next_snapshot_shows_it() {
        let all = [version(Some(50), 10, true), version(Some(90), 10, true)];
        assert_eq!([20, 60, 95].map(|at| up_to(&all, second(at))), [1, 2, 2]);
    }
}
