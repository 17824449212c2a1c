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

use bytes::Bytes;

/// The files of one directory.
pub trait Disk: Send + Sync + 'static {
    /// Makes a directory; its parent must exist. One that exists already is fine.
    fn make_dir(&self, dir: &str) -> io::Result<()>;

    /// What is in a directory, by name, in ascending order.
    fn list(&self, dir: &str) -> io::Result<Vec<DirItem>>;

    /// Makes an empty file, to be written in the given way; one that has the name is cut to nothing.
    fn create(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file for reading and writing; only for reading where the disk takes no writes any more.
    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Gives a file another name, replacing what has it.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    ///
    /// What the operating system says; then nothing is known about what is durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;

    /// How much there is room for.
    fn space(&self) -> io::Result<DiskSpace>;
}

/// An open file. It stays usable when its name is changed or removed.
pub trait DiskFile: Send + Sync {
    /// Its length in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Its inode number.
    fn inode(&self) -> io::Result<u64>;

    /// Exactly `length` bytes from `offset`.
    ///
    /// # Errors
    ///
    /// `UnexpectedEof` when the file ends before, else what the operating system says.
    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes>;

    /// [`Self::read`], if the bytes are in memory. This one call does not block.
    fn try_read(&self, offset: u64, length: usize) -> Option<Bytes>;

    /// Writes all of `bytes` at `offset`; the file grows as needed.
    ///
    /// # Errors
    ///
    /// What the operating system says; any part may be written then.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros. Durable with the next [`Self::sync`].
    fn set_length(&self, length: u64) -> io::Result<()>;

    /// Makes everything written before durable, the file's length included.
    ///
    /// # Errors
    ///
    /// What the operating system says; then nothing is known about what is durable.
    fn sync(&self) -> io::Result<()>;

    /// Lets the file read, from `offset` on, as what the disk has. After a sync that failed everybody, later processes
    /// too, reads what was written all the same, and no later sync writes it.
    fn forget_pages(&self, offset: u64) -> io::Result<()>;

    /// Takes room for so many bytes in all, for everybody to see, before they are written; the file's length stays. Not every
    /// filesystem can: then nothing happens.
    fn preallocate(&self, length: u64) -> io::Result<()>;

    /// Gives the space of a range back; it reads as zeros. Durable with the next [`Self::sync`].
    ///
    /// # Errors
    ///
    /// What the operating system says: not every filesystem can.
    fn punch(&self, offset: u64, length: u64) -> io::Result<()>;
}

/// Whether a call failed because what it asked for is damaged, a sector or a file's inode: all else may be well.
///
/// | errno | who says so |
/// |---|---|
/// | EIO | reads through the page cache, whatever the cause; metadata that cannot be read |
/// | ENODATA | reads past the page cache: the medium cannot read the sector |
/// | EILSEQ | the same: the sector does not agree with its checksum (protection information) |
/// | EREMOTEIO | the same: the device cannot do it |
/// | EBADMSG | ext4, XFS: the checksum of an inode or a directory is wrong |
/// | EUCLEAN | ext4, XFS, btrfs: an inode or a directory contradicts itself |
pub(crate) fn is_damage(error: &io::Error) -> bool {
    use libc::{EBADMSG, EILSEQ, EIO, ENODATA, EREMOTEIO, EUCLEAN};
    let damage = [EIO, ENODATA, EILSEQ, EREMOTEIO, EBADMSG, EUCLEAN];
    error.raw_os_error().is_some_and(|errno| damage.contains(&errno))
}

/// Whether the disk is well, only full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the disk takes no writes any more, as filesystems do when their disk fails. (EBADF: the file could only be opened
/// for reading.)
pub(crate) fn is_read_only(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EROFS | libc::EBADF))
}

/// How a file's bytes go between memory and disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Through the operating system's page cache: small, repeated or unaligned.
    Cached,
    /// Past it where the filesystem can and offset, length and memory are whole blocks: large and seldom twice.
    Direct,
}

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DirItem {
    pub name: String,
    /// Whether it is a directory itself.
    pub is_dir: bool,
    /// The inode number that the directory stores with the name.
    pub(crate) inode: u64,
}

/// How much a disk can hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Bytes of the whole filesystem.
    pub total_bytes: u64,
    /// Bytes that can still be written.
    pub free_bytes: u64,
}

/// The part of a disk that a monitor keeps for what makes room: one in so many bytes ...
const MONITORS_SHARE: u64 = 8;
/// ... but no more than this: its log and journals at their longest. (Its store holds the space
/// for compactions itself: `monitor::store::headroom`.)
const MONITORS_BYTES_MAX: u64 = 256 << 20;

impl DiskSpace {
    /// What a monitor with that disk keeps for what makes room, deleting. Whoever else has the disk leaves it that.
    pub fn monitors_bytes(self) -> u64 {
        (self.total_bytes / MONITORS_SHARE).min(MONITORS_BYTES_MAX)
    }
}
