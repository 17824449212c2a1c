//! The disk implementation that is backed by a real directory.
//!
//! Large data that is seldom read twice, such as a big shard, bypasses the page cache. O_DIRECT
//! saves a copy and avoids touching memory that the kernel would only discard. All other data is
//! cached. A file opened for direct access has both kinds of descriptor, and each transfer uses the
//! one that fits: the direct one for whole blocks in aligned memory, and the cached one for a few
//! bytes of a header. If the filesystem does not support O_DIRECT (tmpfs before Linux 6.6, some
//! network filesystems), all I/O is cached.
//!
//! Large reads use the aligned, pooled payload buffers, which can be sent without a copy.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use rustix::fs::{Advice, FallocateFlags, FsWord, SeekFrom, fadvise, fallocate, fstatfs, seek};
use rustix::io::{ReadWriteFlags, preadv2};

use crate::disk::{Access, DirItem, Disk, DiskFile, DiskSpace};
use crate::simulated;
use okapifs_protocol::codec::buffers::Buffer;

/// The filesystem type that statfs(2) reports for ZFS.
const ZFS: FsWord = 0x2fc1_2fc1;
/// Direct I/O needs an offset, a length and a buffer address that are multiples of this.
const ALIGNMENT: usize = 4096;
/// Shorter reads use the page cache, because read-ahead and cache hits outweigh the extra copy.
const DIRECT_READ_MIN: usize = 256 << 10;
/// The page cache drops only whole folios, which may be this large.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// Returns the disk whose root is `dir`.
pub fn at(dir: &Path) -> Arc<dyn Disk> {
    simulated!(process => Arc::new(process.machine.disk(dir)));
    Arc::new(SystemDisk::new(dir))
}

/// The files below one directory.
pub struct SystemDisk {
    root: PathBuf,
}

impl SystemDisk {
    /// Creates a disk in the directory `root`, which must exist.
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Opens a file at any path for inspection. The file may be read-only.
    pub fn open_to_look(path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let cached = File::open(path)?;
        let direct = None;
        Ok(Arc::new(Opened { cached, direct }))
    }

    fn open_with(&self, path: &str, access: Access, options: &OpenOptions) -> io::Result<Opened> {
        let path = self.root.join(path);
        let cached = options.open(&path)?;
        let direct = match access {
            Access::Cached => None,
            Access::Direct => open_direct(&path, options)?,
        };
        Ok(Opened { cached, direct })
    }
}

impl Disk for SystemDisk {
    fn make_dir(&self, dir: &str) -> io::Result<()> {
        match fs::create_dir(self.root.join(dir)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            outcome => outcome,
        }
    }

    fn list(&self, dir: &str) -> io::Result<Vec<DirItem>> {
        let mut items = Vec::new();
        for entry in fs::read_dir(self.root.join(dir))? {
            let entry = entry?;
            // All our names are ASCII, so a name that is not UTF-8 belongs to another program.
            if let Ok(name) = entry.file_name().into_string() {
                // If the entry has no type, this reads the inode. A damaged inode must not fail the
                // whole listing.
                let is_dir = entry.file_type().is_ok_and(|of| of.is_dir());
                items.push(DirItem { name, is_dir, inode: entry.ino() });
            }
        }
        items.sort();
        Ok(items)
    }

    fn create(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        Ok(Arc::new(self.open_with(path, access, &options)?))
    }

    fn create_new(&self, path: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(Opened { cached: File::create_new(self.root.join(path))?, direct: None }))
    }

    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        let opened = match self.open_with(path, access, options.read(true).write(true)) {
            // A filesystem becomes read-only when its disk fails. Its data can still be read, and
            // is needed now.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                self.open_with(path, access, options.write(false))
            }
            opened => opened,
        };
        Ok(Arc::new(opened?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.root.join(from), self.root.join(to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(path))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        File::open(self.root.join(dir))?.sync_all()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let stat = rustix::fs::fstatvfs(File::open(&self.root)?)?;
        Ok(DiskSpace {
            total_bytes: stat.f_blocks * stat.f_frsize,
            free_bytes: stat.f_bavail * stat.f_frsize,
        })
    }

    fn free_inodes(&self) -> io::Result<Option<u64>> {
        let stat = rustix::fs::statvfs(&self.root)?;
        // btrfs has no limit, and reports zero for both counts.
        Ok((stat.f_files > 0).then_some(stat.f_ffree))
    }
}

/// An open file. It has a descriptor that uses the page cache, and one for direct I/O if that is
/// requested and supported.
struct Opened {
    cached: File,
    direct: Option<File>,
}

impl Opened {
    fn read_direct(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        match &self.direct {
            Some(direct) if is_aligned(offset) && is_aligned(length as u64) => {
                let mut memory = Buffer::new(length);
                unless_refused(direct.read_exact_at(&mut memory, offset), || {
                    self.cached.read_exact_at(&mut memory, offset)
                })?;
                Ok(memory.freeze())
            }
            _ => self.read_cached(offset, length),
        }
    }

    fn read_cached(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length];
        self.cached.read_exact_at(&mut bytes, offset)?;
        Ok(Bytes::from(bytes))
    }
}

impl DiskFile for Opened {
    fn length(&self) -> io::Result<u64> {
        Ok(self.cached.metadata()?.len())
    }

    fn inode(&self) -> io::Result<u64> {
        Ok(self.cached.metadata()?.ino())
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        if length < DIRECT_READ_MIN {
            self.read_cached(offset, length)
        } else {
            self.read_direct(offset, length)
        }
    }

    fn read_uncached(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        // Some filesystems have no direct I/O, and btrfs reads compressed data through the cache.
        let start = offset - offset % FOLIO_BYTES_MAX;
        let span = (offset + length as u64).next_multiple_of(FOLIO_BYTES_MAX) - start;
        fadvise(&self.cached, start, NonZeroU64::new(span), Advice::DontNeed)?;
        self.read_direct(offset, length)
    }

    fn try_read(&self, offset: u64, length: usize) -> Option<Bytes> {
        let mut bytes = vec![0; length];
        let into = &mut [IoSliceMut::new(&mut bytes)];
        let read = preadv2(&self.cached, into, offset, ReadWriteFlags::NOWAIT);
        (read == Ok(length)).then(|| bytes.into())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let memory = bytes.as_ptr().addr() as u64;
        let length = bytes.len() as u64;
        match &self.direct {
            Some(direct) if [memory, offset, length].into_iter().all(is_aligned) => {
                unless_refused(direct.write_all_at(bytes, offset), || {
                    self.cached.write_all_at(bytes, offset)
                })
            }
            _ => self.cached.write_all_at(bytes, offset),
        }
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.cached.set_len(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.cached.sync_data()
    }

    fn forget_pages(&self, offset: u64) -> io::Result<()> {
        forget_pages(&self.cached, offset)
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        match fallocate(&self.cached, FallocateFlags::KEEP_SIZE, 0, length) {
            Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
            allocated => Ok(allocated?),
        }
    }

    fn next_data(&self, offset: u64) -> Range<u64> {
        let found = fstatfs(&self.cached).and_then(|it| next_data(&self.cached, it.f_type, offset));
        // After an error nothing is skipped, and a read will report any damage.
        found.unwrap_or(offset..u64::MAX)
    }

    fn punch(&self, offset: u64, length: u64) -> io::Result<()> {
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(&self.cached, mode, offset, length)?)
    }
}

/// Returns the first range from `offset` on that may have data. Skips no holes on ZFS, because some
/// versions report fresh data as a hole, and a pack that seems empty is removed.
fn next_data(file: &File, filesystem: FsWord, offset: u64) -> rustix::io::Result<Range<u64>> {
    if filesystem == ZFS {
        return Ok(offset..u64::MAX);
    }
    // No call uses the descriptor's position.
    match seek(file, SeekFrom::Data(offset)) {
        Ok(start) => Ok(start..seek(file, SeekFrom::Hole(start))?),
        Err(rustix::io::Errno::NXIO) => Ok(u64::MAX..u64::MAX),
        Err(errno) => Err(errno),
    }
}

/// Flushes a file's dirty pages, and drops its pages from `offset` on from the page cache.
fn forget_pages(file: &File, offset: u64) -> io::Result<()> {
    if let Err(error) = file.sync_data() {
        // Continue, because the pages of the lost writes are the ones that must be dropped.
        log::warn!("the disk did not store all data written to a file: {error}");
    }
    Ok(fadvise(file, offset, None, Advice::DontNeed)?)
}

/// Opens a file for direct I/O. Returns `None` if the filesystem does not support that.
fn open_direct(path: &Path, options: &OpenOptions) -> io::Result<Option<File>> {
    let mut options = options.clone();
    match options.custom_flags(libc::O_DIRECT).open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
        Err(error) => Err(error),
    }
}

/// Falls back on `otherwise` if a direct transfer is refused. Some filesystems open a file for
/// direct I/O and then reject the transfers.
fn unless_refused(
    outcome: io::Result<()>,
    otherwise: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => otherwise(),
        outcome => outcome,
    }
}

fn is_aligned(value: u64) -> bool {
    value.is_multiple_of(ALIGNMENT as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zfs_is_not_believed_when_it_reports_no_data() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(next_data(&file, 0, 4096), Ok(u64::MAX..u64::MAX));
        assert_eq!(next_data(&file, ZFS, 4096), Ok(4096..u64::MAX));
    }

    #[test]
    fn direct_and_cached_access_see_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SystemDisk::new(dir.path());
        disk.make_dir("a").unwrap();
        disk.make_dir("a").unwrap();
        let file = disk.create("a/x", Access::Direct).unwrap();
        let mut pages = Buffer::new(512 << 10);
        for (at, byte) in pages.iter_mut().enumerate() {
            *byte = (at / 7) as u8;
        }
        file.write(4096, &pages[..]).unwrap();
        file.write(1, b"small").unwrap();
        file.sync().unwrap();
        disk.rename("a/x", "a/y").unwrap();
        disk.sync_dir("a").unwrap();
        let again = disk.open("a/y", Access::Direct).unwrap();
        assert_eq!(again.length().unwrap(), 4096 + (512 << 10));
        assert_eq!(again.read(4096, 512 << 10).unwrap(), &pages[..]);
        assert_eq!(again.read(5000, 300).unwrap(), pages[904..1204]);
        assert_eq!(&again.read(0, 7).unwrap()[..], b"\0small\0");
        assert_eq!(again.read_uncached(8192, 4096).unwrap(), pages[4096..8192]);
        // Not every filesystem supports non-blocking reads.
        assert!(again.try_read(5000, 300).is_none_or(|bytes| bytes == pages[904..1204]));
        assert_eq!(again.try_read(512 << 10, 8192), None);
        let beyond = again.read(4096, 1 << 20).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(disk.list("a").unwrap()[0].name, "y");
        disk.remove("a/y").unwrap();
        assert_eq!(disk.list("a").unwrap(), []);
        assert_eq!(again.read(1, 1).unwrap()[0], b's');
    }
}
