//! The snapshots that show a directory, and what they have that it has not.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::io::Errno;

use crate::env::system::beneath::{Dir, PathError, if_there};

/// The directory of snapshots that every directory has.
const LIST: &str = ".snapshot";

/// Where a snapshot says when it was made, in seconds since 1970.
const MADE: &str = "user.okapifs.made";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Snapshot {
    pub(crate) name: String,
    pub(crate) made: SystemTime,
}

impl Snapshot {
    /// The one of that name, if it shows `dir` to this user.
    pub(super) fn named(dir: &Dir, name: &str) -> Result<Option<Self>, PathError> {
        // A directory that somebody has given that name has no such attribute.
        let seconds = if_shown(dir.number(Path::new(LIST).join(name), MADE))?.flatten();
        let made = seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
        Ok(made.map(|made| Self { name: name.to_owned(), made }))
    }

    /// The way from a directory to what lay at `below` in it.
    pub(crate) fn way_to(&self, below: impl AsRef<Path>) -> PathBuf {
        Path::new(LIST).join(&self.name).join(below)
    }

    /// Whether it was made by itself, directly before a change.
    pub(crate) fn is_automatic(&self) -> bool {
        self.name.starts_with(|c: char| c.is_ascii_digit())
    }
}

/// `None` for what a snapshot does not show: it has not got it, is deleted meanwhile, or the rights of then keep this user out.
pub(super) fn if_shown<T>(found: Result<T, PathError>) -> Result<Option<T>, PathError> {
    match found {
        Err(error) if error.is(Errno::ACCESS) => Ok(None),
        found => if_there(found),
    }
}

/// The snapshots that show a directory, the oldest first.
pub(super) fn snapshots_of(dir: &Dir) -> Result<Vec<Snapshot>, PathError> {
    let mut snapshots = Vec::new();
    for (name, _) in if_shown(dir.dir(LIST).and_then(|list| list.names()))?.unwrap_or_default() {
        snapshots.extend(Snapshot::named(dir, &name.to_string_lossy())?);
    }
    snapshots.sort_by_key(|snapshot| snapshot.made);
    Ok(snapshots)
}

/// Names that a directory had and has not any more, each with the latest snapshot that shows it.
pub(crate) fn removed_from(dir: &Dir) -> Result<BTreeMap<OsString, Snapshot>, PathError> {
    let changed = |dir: &Dir| dir.metadata("").map(|found| (found.ctime(), found.ctime_nsec()));
    let present: HashSet<OsString> = dir.names()?.into_iter().map(|(name, _)| name).collect();
    let (mut removed, mut listed) = (BTreeMap::new(), HashSet::new());
    for snapshot in snapshots_of(dir)?.into_iter().rev() {
        // Most snapshots were made for a change elsewhere, and have the same names as the next.
        let names = dir.dir(snapshot.way_to("")).and_then(|shown| {
            if listed.insert(changed(&shown)?) { shown.names() } else { Ok(Vec::new()) }
        });
        for (name, _) in if_shown(names)?.unwrap_or_default() {
            if !present.contains(&name) {
                removed.entry(name).or_insert_with(|| snapshot.clone());
            }
        }
    }
    Ok(removed)
}
