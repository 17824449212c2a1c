//! The file that carries a monitor's [`ring`](super::ring) of changes across a clean restart.
//!
//! Without it, a backup that lacks a single change would start over. Waiting for the backups before
//! stopping would not be enough: `okapifs down` stops the servers first, and the state goes on
//! changing until the last monitor has stopped.
//!
//! ```text
//! recent-changes: "OKAPICHG", version u32, cluster u128, an encoded `ring::Contents`, CRC32C u32
//! ```
//!
//! The CRC covers all bytes before it. The file is not synced, because losing it costs only a new
//! copy. The next start removes it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::ring::Contents;
use okapifs_protocol::types::ClusterId;
use okapifs_protocol::wire::{decode_unbounded, encode_unbounded};
use okapifs_runtime::disk::Disk;
use okapifs_runtime::system::disk::SystemDisk;
use okapifs_runtime::system::files::{SECRET, remove_if_exists};

/// The file's name in the monitor's directory.
pub(super) const NAME: &str = "recent-changes";

const MAGIC: [u8; 8] = *b"OKAPICHG";
const VERSION: u32 = 1;
/// The file is not written with less free space than this, because the monitor needs space to start
/// and to compact.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Writes the file, unless the disk is nearly full. A failed write leaves nothing behind.
pub(super) fn write(dir: &Path, cluster: ClusterId, contents: &Contents) -> io::Result<()> {
    if SystemDisk::new(dir).space()?.free_bytes < FREE_BYTES_MIN {
        return Err(io::Error::other("less than 1 GiB of its disk is free"));
    }
    let path = dir.join(NAME);
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(SECRET).open(&path)?;
    file.write_all(&encoded(cluster, contents))
        .or_else(|error| remove_if_exists(&path).and(Err(error)))
}

/// Reads and removes the file. Returns `None` if there is none.
pub(super) fn take(dir: &Path, cluster: ClusterId) -> io::Result<Option<Contents>> {
    let path = dir.join(NAME);
    let read = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read,
    };
    remove_if_exists(&path)?;
    let why = "it is damaged, or belongs to another cluster or release";
    decoded(cluster, &read?).map(Some).ok_or_else(|| io::Error::other(why))
}

fn header(cluster: ClusterId) -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes(), &cluster.0.to_le_bytes()].concat()
}

fn encoded(cluster: ClusterId, contents: &Contents) -> Vec<u8> {
    let mut bytes = [header(cluster), encode_unbounded(contents)].concat();
    bytes.extend(crc_fast::crc32_iscsi(&bytes).to_le_bytes());
    bytes
}

fn decoded(cluster: ClusterId, bytes: &[u8]) -> Option<Contents> {
    let (covered, crc) = bytes.split_last_chunk()?;
    (crc_fast::crc32_iscsi(covered) == u32::from_le_bytes(*crc)).then_some(())?;
    decode_unbounded(covered.strip_prefix(&header(cluster)[..])?).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::backup::ring::Ring;
    use okapifs_protocol::types::OpSeq;
    use okapifs_protocol::wire::formats::{Format, check};

    const CLUSTER: ClusterId = ClusterId(7);

    fn contents() -> Contents {
        let mut ring = Ring::new(OpSeq(10));
        let changes = [(&b"key"[..], Some(&b"value"[..])), (b"gone", None)];
        ring.push(Duration::ZERO, OpSeq(11), changes.into_iter());
        ring.contents()
    }

    #[test]
    fn a_torn_damaged_or_foreign_file_is_not_used() {
        let bytes = encoded(CLUSTER, &contents());
        assert_eq!(decoded(CLUSTER, &bytes), Some(contents()));
        assert_eq!(decoded(ClusterId(8), &bytes), None);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!((decoded(CLUSTER, &damaged), decoded(CLUSTER, &bytes[..at])), (None, None));
        }
    }

    #[test]
    fn formats_of_saved_changes_are_those_of_their_level() {
        let sample = Format::Bytes(encoded(CLUSTER, &contents()));
        check("monitor/backup/formats.table", &[("recent changes", sample)]);
    }
}
