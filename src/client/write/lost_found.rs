//! Parks written data on the local disk when it can no longer be committed to its file.
//!
//! This happens if other clients changed the file while this machine was cut off
//! ([`super::core::replay`]), because only a person can decide which version to keep. It also
//! happens if the mount has to exit while the cluster is unreachable. The data is saved next to the
//! run files, as two files: a sparse file with each byte at its original offset, and a list of the
//! ranges that it contains. The log says where they are and what to do.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::core::replay::Replay;
use crate::journal::Journal;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire;
use okapifs_runtime::task;

/// Run files in this directory do not survive a reboot.
const VOLATILE: &str = "/run";
/// The directory to use instead, because parked data is needed most when the machine is switched
/// off.
const LASTING: &str = "/var/spool/okapifs";

#[derive(Clone, Debug)]
pub(crate) struct LostFound {
    dir: PathBuf,
    mountpoint: String,
}

impl LostFound {
    /// Uses a directory below the run directory, or a persistent one if the run directory is
    /// volatile. The directory is created on first use.
    pub(crate) fn new(run_dir: &Path, mountpoint: &str) -> Self {
        let is_volatile = run_dir.starts_with(VOLATILE);
        let base = if is_volatile { Path::new(LASTING) } else { run_dir };
        Self { dir: base.join("parked"), mountpoint: mountpoint.to_owned() }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Parks the bytes and logs where they are. `reason` says why they are not in their file.
    pub(crate) async fn keep(&self, ino: Ino, replay: Replay, reason: String) {
        let this = self.clone();
        if let Err(error) = task::blocking(move || this.keep_now(ino, &replay, &reason)).await {
            log::error!("inode {ino}: unsaved data was not parked: {error}");
        }
    }

    /// Parks a copy of a journal that this program cannot interpret.
    pub(crate) fn keep_journal(&self, journal: &Journal) -> io::Result<PathBuf> {
        let (path, mut file) = create(&self.dir, "journal")?;
        file.write_all(&wire::encode_unbounded(&journal.dump()))?;
        file.sync_all().map(|()| path)
    }

    /// Like [`Self::keep`], but blocks.
    pub(crate) fn keep_now(&self, ino: Ino, replay: &Replay, reason: &str) {
        let (mountpoint, bytes) = (&self.mountpoint, replay.bytes());
        match write(&self.dir, ino, replay) {
            Ok(path) => log::error!(
                "inode {ino}: {reason}, so {bytes} bytes that programs had written here are not in it. They are kept in \
                 {path}, each at its offset; the lines of {path}.ranges, `OFFSET LENGTH`, say which they are. Find the \
                 file with `find {mountpoint} -inum {ino}`, copy over the data you want, and delete both",
                path = path.display()
            ),
            Err(error) => log::error!(
                "inode {ino}: {reason}, and {bytes} bytes that programs had written here are lost, because they cannot be \
                 kept in {}: {error}",
                self.dir.display()
            ),
        }
    }
}

/// Writes the data file and the list of ranges. Returns the path of the data file.
fn write(dir: &Path, ino: Ino, replay: &Replay) -> io::Result<PathBuf> {
    let (path, file) = create(dir, &format!("inode-{ino}"))?;
    for (offset, bytes) in replay.pieces() {
        file.write_all_at(bytes, offset)?;
    }
    file.sync_all()?;
    let mut ranges = private(&PathBuf::from(format!("{}.ranges", path.display())))?;
    for range in replay.ranges() {
        writeln!(ranges, "{} {}", range.start, range.end - range.start)?;
    }
    ranges.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(path)
}

fn create(dir: &Path, name: &str) -> io::Result<(PathBuf, File)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut number = 0;
    loop {
        let path = dir.join(format!("{name}-{number}"));
        match private(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            created => return Ok((path, created?)),
        }
    }
}

/// Creates a file that only the mount's user can access, because the data may belong to any user in
/// the cluster.
fn private(path: &Path) -> io::Result<File> {
    fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use okapifs_protocol::types::DataVersion;

    #[test]
    fn each_byte_is_kept_at_its_place_and_nothing_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let mut replay = Replay::new(DataVersion(1), 0, None, Duration::ZERO);
        replay.add(1, vec![(4096, Bytes::from_static(b"old")), (8192, Bytes::from_static(b"x"))]);
        replay.add(2, vec![(4096, Bytes::from_static(b"new"))]);
        let below = dir.path().join("run/parked");
        let paths: Vec<PathBuf> = (0..2).map(|_| write(&below, Ino(7), &replay).unwrap()).collect();
        assert_ne!(paths[0], paths[1]);
        for path in paths {
            let bytes = fs::read(&path).unwrap();
            assert_eq!((bytes.len(), &bytes[4096..4099], bytes[8192]), (8193, &b"new"[..], b'x'));
            let ranges = fs::read_to_string(format!("{}.ranges", path.display())).unwrap();
            assert_eq!(ranges, "4096 3\n8192 1\n");
        }
    }
}
