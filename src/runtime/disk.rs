//! The disk interface that the stores use: the files of one directory, with defined crash
//! semantics.
//!
//! A store's hardest guarantee concerns power cuts: acknowledged data survives, and unacknowledged
//! data may survive in part. A test cannot arrange a power cut with real files, so stores use this
//! trait. [`super::system::disk::SystemDisk`] is a real directory. [`super::sim::disk::SimDisk`] is
//! an in-memory one that loses and tears unsynced writes when it crashes.
//!
//! A store may rely on these guarantees and no others:
//!
//! * Written bytes survive a crash once a later [`DiskFile::sync`] has returned. Until then, any
//!   part of them may survive, and the file may end anywhere.
//! * The creation, renaming or removal of a name survives once a later [`Disk::sync_dir`] of its
//!   directory has returned. Until then, any subset of these changes may survive. A rename is
//!   atomic.
//! * A write of at most 512 bytes that does not cross a multiple of 512 is atomic.
//!
//! Calls block, so they run on dedicated threads. Paths are relative to the disk's directory and
//! use `/` as the separator. The empty path is the directory itself.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

/// The files of one directory.
pub trait Disk: Send + Sync + 'static {
    /// Creates a directory, whose parent must exist. Succeeds if the directory already exists.
    fn make_dir(&self, dir: &str) -> io::Result<()>;

    /// Returns the entries of a directory, in ascending order of name.
    fn list(&self, dir: &str) -> io::Result<Vec<DirItem>>;

    /// Creates an empty file, or truncates an existing one, and opens it with the given access
    /// mode.
    fn create(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates an empty file for cached access. Fails with `AlreadyExists` if the name is taken.
    fn create_new(&self, path: &str) -> io::Result<Arc<dyn DiskFile>> {
        match self.open(path, Access::Cached) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.create(path, Access::Cached)
            }
            Err(error) => Err(error),
        }
    }

    /// Opens a file for reading and writing, or only for reading if the disk has become read-only.
    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing any file at `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error. It is then unknown which changes are durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;

    /// Returns the disk's capacity and free space.
    fn space(&self) -> io::Result<DiskSpace>;

    /// Returns how many more files can be created, or `None` if the filesystem has no such limit.
    fn free_inodes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// An open file. It stays usable when its name is changed or removed.
pub trait DiskFile: Send + Sync {
    /// Returns the file's length in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Returns the file's inode number.
    fn inode(&self) -> io::Result<u64>;

    /// Reads exactly `length` bytes at `offset`.
    ///
    /// # Errors
    ///
    /// Returns `UnexpectedEof` if the file is too short, and otherwise the operating system's
    /// error.
    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes>;

    /// Like [`Self::read`], but [`Access::Direct`] applies even to a single block. The page cache
    /// keeps serving the data of a dead disk, so only this call shows that the disk works.
    fn read_uncached(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.read(offset, length)
    }

    /// Like [`Self::read`], but returns `None` unless the bytes are in memory. This is the only
    /// call that does not block.
    fn try_read(&self, offset: u64, length: usize) -> Option<Bytes>;

    /// Writes all of `bytes` at `offset`; the file grows as needed.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error. Any part of the bytes may have been written.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros. Durable with the next [`Self::sync`].
    fn set_length(&self, length: u64) -> io::Result<()>;

    /// Makes all earlier writes and the file's length durable.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error. It is then unknown which writes are durable.
    fn sync(&self) -> io::Result<()>;

    /// Drops the cached pages from `offset` on, so that reads return the data on the disk. After a
    /// failed sync, the page cache keeps serving the lost writes, even to later processes, and no
    /// later sync stores them.
    fn forget_pages(&self, offset: u64) -> io::Result<()>;

    /// Reserves space for a total of `length` bytes, which other processes then see as used. The
    /// file's length does not change. Does nothing if the filesystem cannot preallocate.
    fn preallocate(&self, length: u64) -> io::Result<()>;

    /// Frees the space of a range, which then reads as zeros. Durable with the next [`Self::sync`].
    ///
    /// # Errors
    ///
    /// Returns the operating system's error. Not every filesystem can punch holes.
    fn punch(&self, offset: u64, length: u64) -> io::Result<()>;

    /// Returns the first range from `offset` on that may have data. All bytes before it are zeros.
    fn next_data(&self, offset: u64) -> std::ops::Range<u64> {
        offset..u64::MAX
    }
}

/// Returns true if a call failed because of a damaged sector or inode. The rest of the disk may be
/// healthy.
///
/// | errno | source and meaning |
/// |---|---|
/// | EIO | reads through the page cache, whatever the cause; metadata that cannot be read |
/// | ENODATA | direct reads: the medium cannot read the sector |
/// | EILSEQ | direct reads: the sector does not match its checksum (protection information) |
/// | EREMOTEIO | direct reads: the device cannot perform the read |
/// | EBADMSG | ext4, XFS: the checksum of an inode or a directory is wrong |
/// | EUCLEAN | ext4, XFS, btrfs: an inode or a directory is inconsistent |
pub fn is_damage(error: &io::Error) -> bool {
    use libc::{EBADMSG, EILSEQ, EIO, ENODATA, EREMOTEIO, EUCLEAN};
    let damage = [EIO, ENODATA, EILSEQ, EREMOTEIO, EBADMSG, EUCLEAN];
    error.raw_os_error().is_some_and(|errno| damage.contains(&errno))
}

/// How often [`retry_read`] tries a read.
pub const READ_ATTEMPTS: u64 = 3;
/// The pause between two attempts.
const READ_PAUSE: Duration = Duration::from_millis(250);

/// Repeats a read that reports [damage](is_damage), because a single error may come from the cable
/// or the controller. Use this before giving up on data that would then be replaced.
pub fn retry_read<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..READ_ATTEMPTS {
        match read() {
            Err(error) if is_damage(&error) => log::warn!("a read failed, trying again: {error}"),
            outcome => return outcome,
        }
        if !crate::is_simulated() {
            std::thread::sleep(READ_PAUSE);
        }
    }
    read()
}

/// Returns true if a call failed only because the disk or a quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns true if a call failed for lack of space, memory or descriptors, none of which is the
/// disk's fault.
pub fn is_shortage(error: &io::Error) -> bool {
    use libc::{EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOMEM};
    is_full(error)
        || matches!(error.raw_os_error(), Some(EAGAIN | EMFILE | ENFILE | ENOBUFS | ENOMEM))
}

/// Removes a file. A missing file counts as removed.
pub fn remove_if_present(disk: &dyn Disk, path: &str) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns true if the filesystem has become read-only, which happens when its disk fails. EBADF
/// means that the file could only be opened for reading.
pub fn is_read_only(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EROFS | libc::EBADF))
}

/// How a file's bytes go between memory and disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Uses the operating system's page cache. This suits small, repeated or unaligned transfers.
    Cached,
    /// Bypasses the page cache if the filesystem supports that, and the offset, length and buffer
    /// are block-aligned. This suits large data that is seldom read twice.
    Direct,
}

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DirItem {
    pub name: String,
    /// True if the entry is a directory.
    pub is_dir: bool,
    /// The inode number that the directory stores with the name.
    pub inode: u64,
}

/// The capacity and free space of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// The size of the whole filesystem, in bytes.
    pub total_bytes: u64,
    /// Bytes that can still be written.
    pub free_bytes: u64,
}

/// A monitor reserves one in this many bytes of its disk for operations that free space.
const MONITORS_SHARE: u64 = 8;
/// The upper limit of a monitor's reserve: the maximum size of its log and journals. Its store
/// reserves the space for compactions separately (`monitor::store::headroom`).
const MONITORS_BYTES_MAX: u64 = 256 << 20;

impl DiskSpace {
    /// Returns how many bytes a monitor on this disk reserves so that it can still process
    /// deletions. Other processes that share the disk leave this much free.
    pub fn monitors_bytes(self) -> u64 {
        (self.total_bytes / MONITORS_SHARE).min(MONITORS_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn retries_outlast_a_short_burst_of_errors() {
        let ends = Instant::now() + READ_PAUSE;
        let error = || io::Error::from_raw_os_error(libc::EIO);
        retry_read(|| if Instant::now() < ends { Err(error()) } else { Ok(()) }).unwrap();
    }
}
