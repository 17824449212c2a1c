//! The spool file, which holds the received key-value pairs until they are loaded into the store.

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use crc_fast::{CrcAlgorithm, Digest};

use crate::store::{Incoming, Pair, StoreError};
use okapifs_runtime::disk::{Access, Disk, DiskFile};

/// The file's name in the Raft directory.
pub(super) const SPOOL: &str = "state.spool";
/// The maximum size of a key or value, in bytes. Records have a far lower limit (one frame's
/// header).
const FIELD_MAX: u32 = 8 << 20;

/// Appends a pair to `bytes`.
pub(super) fn write_pair(bytes: &mut Vec<u8>, (key, value): &Pair) {
    let length = |field: &[u8]| u32::try_from(field.len()).expect("records are bounded");
    bytes.extend_from_slice(&length(key).to_le_bytes());
    bytes.extend_from_slice(&length(value).to_le_bytes());
    bytes.extend_from_slice(key);
    bytes.extend_from_slice(value);
}

/// The checksum of all bytes of a spool.
pub(super) struct Checksum(Box<Digest>);

impl Checksum {
    pub(super) fn new() -> Self {
        Self(Box::new(Digest::new(CrcAlgorithm::Crc32Iscsi)))
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the CRC32C of the bytes so far.
    pub(super) fn value(&self) -> u32 {
        u32::try_from(self.0.finalize()).expect("CRC32C has 32 bits")
    }
}

/// A spool file, which is deleted on drop.
pub(in super::super) struct Spool {
    disk: Arc<dyn Disk>,
    file: Arc<dyn DiskFile>,
    written: u64,
    checksum: Checksum,
}

impl Spool {
    /// Creates an empty spool, replacing any earlier one.
    pub(super) fn create(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let file = disk.create(SPOOL, Access::Cached)?;
        Ok(Self { disk, file, written: 0, checksum: Checksum::new() })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write(self.written, bytes)?;
        self.written += bytes.len() as u64;
        self.checksum.update(bytes);
        Ok(())
    }

    /// Returns the number of bytes written.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Returns the CRC32C of the bytes written.
    pub(super) fn crc(&self) -> u32 {
        self.checksum.value()
    }

    /// Reads the pairs back from the file.
    pub(super) fn pairs(&self) -> Result<Incoming<'_>, StoreError> {
        let failed = |error| StoreError(format!("{SPOOL}: {error}"));
        // Only a sync reports a failed writeback, after which reads can return other bytes.
        self.file.sync().map_err(failed)?;
        let unread = 0..self.file.length().map_err(failed)?;
        let mut reader = BufReader::with_capacity(1 << 20, Reader { file: &*self.file, unread });
        let mut left = self.written;
        Ok(Box::new(std::iter::from_fn(move || {
            (left > 0).then(|| read_pair(&mut reader, &mut left).map_err(failed))
        })))
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if let Err(error) = self.disk.remove(SPOOL) {
            log::warn!("{SPOOL} stays until this monitor's next start: {error}");
        }
    }
}

/// Reads a file sequentially.
struct Reader<'a> {
    file: &'a dyn DiskFile,
    unread: std::ops::Range<u64>,
}

impl Read for Reader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = (self.unread.end - self.unread.start).min(into.len() as u64) as usize;
        into[..length].copy_from_slice(&self.file.read(self.unread.start, length)?);
        self.unread.start += length as u64;
        Ok(length)
    }
}

/// Reads the next pair. An error sets `left` to 0, which ends the iteration.
fn read_pair(reader: &mut impl Read, left: &mut u64) -> io::Result<Pair> {
    let mut field = |length: u32| -> io::Result<Vec<u8>> {
        if length > FIELD_MAX || u64::from(length) > *left {
            *left = 0;
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "no pair is where one should be",
            ));
        }
        let mut bytes = vec![0; length as usize];
        let read = reader.read_exact(&mut bytes);
        *left = if read.is_ok() { *left - u64::from(length) } else { 0 };
        read.map(|()| bytes)
    };
    let mut length = || -> io::Result<u32> {
        Ok(u32::from_le_bytes(field(4)?.try_into().expect("four bytes were asked for")))
    };
    let (key, value) = (length()?, length()?);
    Ok((field(key)?.into(), field(value)?.into()))
}
