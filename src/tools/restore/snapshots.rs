//! Lists the snapshots of a directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::io::Errno;

use okapifs_protocol::types::limits::SNAPDIR;
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};

/// The extended attribute with a snapshot's creation time, in seconds since 1970.
const MADE: &str = "user.okapifs.made";

/// The extended attribute with the number of the volume that contains a directory.
pub(super) const VOLUME: &str = "user.okapifs.volume";

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    pub name: String,
    /// Rounded down to a second.
    pub made: SystemTime,
    /// This mount's name for `.snapshot`.
    snapdir: String,
}

impl Snapshot {
    /// Returns the snapshot of that name, if it shows `dir` to this user.
    pub(super) fn named(dir: &Dir, name: &str) -> Result<Option<Self>, PathError> {
        Self::in_snapdir(dir, snapdir(dir)?, name.to_owned())
    }

    /// Returns the number of snapshots that show `dir` to this user.
    pub(super) fn count(dir: &Dir) -> Result<usize, PathError> {
        Ok(names(dir, &snapdir(dir)?)?.len())
    }

    fn in_snapdir(dir: &Dir, snapdir: String, name: String) -> Result<Option<Self>, PathError> {
        // An ordinary directory with that name has no such attribute.
        let seconds = if_shown(dir.number(Path::new(&snapdir).join(&name), MADE))?.flatten();
        let made = seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
        Ok(made.map(|made| Self { name, made, snapdir }))
    }

    /// Returns the relative path from a directory to this snapshot's version of `below`.
    pub(crate) fn way_to(&self, below: impl AsRef<Path>) -> PathBuf {
        Path::new(&self.snapdir).join(&self.name).join(below)
    }

    /// Returns true if this snapshot is part of the volume's automatic history.
    pub fn is_automatic(&self) -> bool {
        self.name.starts_with(|c: char| c.is_ascii_digit())
    }
}

/// Returns the name that leads to the snapshots of a directory.
pub(super) fn snapdir(dir: &Dir) -> Result<String, PathError> {
    let name = if_shown(dir.attribute("", "user.okapifs.snapdir"))?.flatten();
    Ok(name.unwrap_or_else(|| SNAPDIR.to_owned()))
}

fn names(dir: &Dir, snapdir: &str) -> Result<Vec<(OsString, bool)>, PathError> {
    Ok(if_shown(dir.dir(snapdir).and_then(|list| list.names()))?.unwrap_or_default())
}

/// Returns `None` for a path that does not exist, or that this user may not see.
pub fn if_shown<T>(found: Result<T, PathError>) -> Result<Option<T>, PathError> {
    match found {
        Err(error) if error.is(Errno::ACCESS) => Ok(None),
        found => if_there(found),
    }
}

/// The snapshots that show a directory, the oldest first. The mount lists them in the order of the
/// monitors' log. Their dates can have another order, because a clock may have been wrong.
pub(super) fn snapshots_of(dir: &Dir) -> Result<Vec<Snapshot>, PathError> {
    let (snapdir, mut snapshots) = (snapdir(dir)?, Vec::new());
    for (name, _) in names(dir, &snapdir)? {
        let name = name.to_string_lossy().into_owned();
        snapshots.extend(Snapshot::in_snapdir(dir, snapdir.clone(), name)?);
    }
    Ok(snapshots)
}
