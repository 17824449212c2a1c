//! Lists the versions of a file, and picks "the version before".
//!
//! A version is a run of snapshots that show the same content, permissions, owner and extended
//! attributes. A program that writes for a minute leaves several versions in which it is only
//! partly done. "The version before" skips those.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::Error;
use super::compare::{Difference, Side, difference};
use super::lineage::{Sighting, sightings};
use super::place::{Open, Place};
use super::snapshots::Snapshot;
use super::stat::Stat;
use okapifs_runtime::clock::timestamp;
use okapifs_runtime::system::beneath::PathError;

/// A version is complete if a snapshot shows it this long after its last write. That is the ten
/// seconds between snapshots, less the two that rounding can take from them.
const SEEN_AT_REST: Duration = Duration::from_secs(8);
/// It is also complete if it is known to have lasted this long.
const LASTED: Duration = Duration::from_secs(11);
/// Saving a file in place takes up to two commits: a truncation and a write.
const COMMITS_PER_SAVE: u64 = 2;

/// A state that a file was in for a while. Each snapshot of a directory is a version of it.
#[derive(Debug)]
pub struct Version {
    /// The latest snapshot that shows this version, or `None` for the present version.
    pub snapshot: Option<Snapshot>,
    pub(super) place: Place,
    /// The path at which this version can be read.
    pub path: PathBuf,
    /// The earliest whole second for which `restore --at` picks it.
    pub since: SystemTime,
    /// Its attributes when it was first seen.
    first: Stat,
    /// Its attributes in `snapshot`.
    last: Stat,
    is_in_named_snapshot: bool,
}

impl Version {
    pub fn is_directory(&self) -> bool {
        self.last.is_dir()
    }

    pub fn size(&self) -> u64 {
        self.last.size
    }

    /// Returns the version in the JSON format that `docs/reference/json.md` describes.
    pub fn json(&self) -> serde_json::Value {
        serde_json::json!({
            "snapshot": self.snapshot.as_ref().map(|snapshot| &snapshot.name),
            "path": self.path.to_string_lossy(),
            "modified": timestamp(self.last.modified).seconds,
            "since": timestamp(self.since).seconds,
            "size": self.last.size,
        })
    }
}

/// Returns all versions of a path, the oldest first.
pub fn versions(path: &Path, open: Open<'_>) -> Result<Vec<Version>, Error> {
    match of_sightings(sightings(path, open)?)? {
        versions if versions.is_empty() => Err(Error::no_snapshot(path, open)),
        versions => Ok(versions),
    }
}

pub(super) fn of_sightings(all: Vec<Sighting>) -> Result<Vec<Version>, PathError> {
    let mut versions: Vec<Version> = Vec::new();
    for Sighting { place, snapshot, stat } in all {
        let way = place.way(snapshot.as_ref());
        let mut version = Version {
            path: place.dir.path_of(&way),
            since: since(&stat, snapshot.as_ref(), versions.last()),
            first: stat,
            last: stat,
            is_in_named_snapshot: snapshot.as_ref().is_some_and(|it| !it.is_automatic()),
            snapshot,
            place,
        };
        if let Some(before) = versions.last().filter(|_| !stat.is_dir()) {
            let old = before.place.way(before.snapshot.as_ref());
            let old = Side { dir: &before.place.dir, path: &old, stat: &before.last };
            let new = Side { dir: &version.place.dir, path: &way, stat: &stat };
            if difference(old, new)? <= Difference::Time {
                (version.since, version.first) = (before.since, before.first);
                version.is_in_named_snapshot |= before.is_in_named_snapshot;
                versions.pop();
            }
        }
        versions.push(version);
    }
    Ok(versions)
}

fn since(stat: &Stat, first_seen: Option<&Snapshot>, before: Option<&Version>) -> SystemTime {
    let changed = timestamp(stat.changed);
    let seconds = changed.seconds.cast_unsigned() + u64::from(changed.nanos > 0);
    let changed = UNIX_EPOCH + Duration::from_secs(seconds);
    let Some(Snapshot { made, .. }) = first_seen else { return changed };
    // A file that comes to its path by the rename of a directory keeps an older ctime.
    let last_seen = before.and_then(|before| before.snapshot.as_ref());
    let is_older = last_seen.is_some_and(|last_seen| changed < last_seen.made);
    if stat.is_dir() || is_older { *made } else { changed.min(*made) }
}

/// Returns the version of an existing file before its last burst of writing.
pub(super) fn before_last_burst(versions: &[Version]) -> Result<Option<&Version>, PathError> {
    let number = |version: &Version| {
        let path = version.place.way(version.snapshot.as_ref());
        Side { dir: &version.place.dir, path: &path, stat: &version.last }.version()
    };
    for [version, next] in versions.array_windows().rev() {
        let Some(snapshot) = &version.snapshot else { continue };
        let numbers = number(version)?.zip(number(next)?);
        let commits = numbers.and_then(|(a, b)| (a.0 == b.0).then(|| b.1.saturating_sub(a.1)));
        if version.is_in_named_snapshot
            || was_at_rest(&version.first, snapshot.made, &next.first, commits)
        {
            return Ok(Some(version));
        }
    }
    Ok(None)
}

/// Returns false if a version was only a stage in a burst of writing that led to the next one.
/// `commits` is the number of commits between the two, or `None` if the next one is another inode.
fn was_at_rest(version: &Stat, last_seen: SystemTime, next: &Stat, commits: Option<u64>) -> bool {
    let replaced = match commits {
        None => next.born,
        Some(0..=COMMITS_PER_SAVE) => Some(next.changed),
        Some(_) => return last_seen >= version.changed + SEEN_AT_REST,
    };
    // In a busy volume, the last snapshot may be up to ten seconds older than the next change.
    last_seen >= version.changed + SEEN_AT_REST
        || replaced.is_some_and(|replaced| replaced >= version.changed + LASTED)
        // A restore or a `chmod` does not continue a burst.
        || next.modified <= version.modified
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_skipped_only_if_writing_went_on() {
        let file = |born, changed| Stat::example(libc::S_IFREG, born, changed);
        let at_rest = |seen: u64, next: Stat, commits| {
            was_at_rest(&file(0, 100), UNIX_EPOCH + Duration::from_secs(seen), &next, commits)
        };
        assert!(!at_rest(101, file(0, 111), Some(10)), "a write every second");
        assert!(!at_rest(101, file(0, 500), Some(400)), "the same, after thinning");
        assert!(!at_rest(101, file(110, 110), None), "a save by rename every second");
        assert!(at_rest(109, file(0, 120), Some(10)), "it was seen at rest");
        assert!(at_rest(105, file(0, 114), Some(2)), "one save in a busy volume");
        assert!(at_rest(105, file(114, 114), None), "one save by rename in a busy volume");
        let restored = Stat { modified: UNIX_EPOCH, ..file(103, 103) };
        assert!(at_rest(102, restored, None));
        assert!(!at_rest(101, restored, Some(10)), "a long copy that sets the mtime at its end");
    }
}
