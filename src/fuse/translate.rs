//! Converts flags, attributes and times between the kernel's types and the client's. Nothing here
//! blocks or makes a decision.
//!
//! The kernel calls the root of every mount inode 1. The root of a subdirectory mount has a
//! different inode number in the cluster, so [`Nodes`] maps between the two.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{FileAttr, FileType, Generation, INodeNo, LockType, Mode, Owner, TimeOrNow};
use parking_lot::Mutex;

use super::capabilities::REQUEST_BYTES_MAX;
use super::snapshot_numbers::{RESERVED, SnapshotNumbers};
use okapifs_client::fs::{Allocate, Caller, OpenMode, SetAttr};
use okapifs_client::journal::Journal;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino, LockMode, Timestamp};
use okapifs_protocol::wire::mutations::{RenameMode, XattrMode};
use okapifs_runtime::clock::timestamp;

/// Unit of `st_blocks`, in bytes.
const STAT_BLOCK: u64 = 512;

/// Added to the narrow number of an inode if that number is reserved for snapshots.
const DISPLACED: u64 = 1 << 63;

/// Translates inode numbers.
pub(super) struct Nodes {
    /// The inode that is the root of the mount.
    pub root: Ino,
    /// How inode numbers are presented to programs.
    pub numbers: Numbers,
    /// Used only with [`Numbers::Narrow`].
    pub snapshots: Mutex<SnapshotNumbers>,
}

/// How inode numbers (`st_ino`, `d_ino`) are presented to programs. Two inodes never share a
/// number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Numbers {
    /// The cluster's own numbers: 20 bits for the incarnation, and a 44-bit counter that starts at
    /// 0 in each incarnation.
    #[default]
    Whole,
    /// The same bits, reordered to fit in 32 bits as long as there have been at most three
    /// incarnations and at most 2^30 numbers in each. A 32-bit program gets EOVERFLOW for any
    /// larger number.
    Narrow,
}

impl Numbers {
    /// Returns the number that the kernel and programs see for an inode.
    fn shown(self, ino: Ino) -> u64 {
        match self {
            Self::Whole => ino.0,
            Self::Narrow => ino.narrow(),
        }
    }

    /// The inverse of [`Self::shown`].
    fn meant(self, shown: u64) -> Ino {
        match self {
            Self::Whole => Ino(shown),
            Self::Narrow => Ino::from_narrow(shown),
        }
    }
}

impl Nodes {
    pub(super) fn new(root: Ino, numbers: Numbers, journal: &Journal) -> Self {
        Self { root, numbers, snapshots: Mutex::new(SnapshotNumbers::new(journal)) }
    }

    /// Returns the generation, which is part of a file handle. The cluster never reuses an inode
    /// number, so its numbers need none.
    pub(super) fn generation(&self, node: INodeNo) -> Generation {
        match self.numbers {
            Numbers::Narrow if RESERVED.contains(&node.0) => {
                Generation(self.snapshots.lock().generation)
            }
            Numbers::Narrow | Numbers::Whole => Generation(0),
        }
    }

    /// Converts the kernel's inode number to the cluster's. A mount of a snapshot shows the real
    /// numbers of its inodes.
    pub(super) fn ino(&self, node: INodeNo) -> Ino {
        let ino = match self.numbers {
            _ if node == INodeNo::ROOT => self.root,
            // A number that has been freed maps to an inode that does not exist.
            Numbers::Narrow if RESERVED.contains(&node.0) => {
                self.snapshots.lock().ino(node.0).unwrap_or(Ino(0).past())
            }
            Numbers::Narrow => self.numbers.meant(node.0 & !DISPLACED),
            Numbers::Whole => self.numbers.meant(node.0),
        };
        if self.root.is_past() { ino.past() } else { ino }
    }

    /// Frees old numbers of snapshot inodes that the kernel has forgotten.
    pub(super) fn shrink(&self, is_known: impl Fn(INodeNo) -> bool) {
        self.snapshots.lock().shrink(|number| is_known(INodeNo(number)));
    }

    /// Converts the cluster's inode number to the kernel's.
    pub(super) fn node(&self, ino: Ino) -> INodeNo {
        if ino == self.root {
            return INodeNo::ROOT;
        }
        let ino = if self.root.is_past() { ino.present() } else { ino };
        let shown = self.numbers.shown(ino);
        match self.numbers {
            Numbers::Narrow if ino.is_past() => INodeNo(self.snapshots.lock().number(ino)),
            Numbers::Narrow if RESERVED.contains(&shown) => INodeNo(shown | DISPLACED),
            Numbers::Narrow | Numbers::Whole => INodeNo(shown),
        }
    }

    /// Converts attributes to the kernel's format.
    pub(super) fn attr(&self, attr: &Attr) -> FileAttr {
        FileAttr {
            ino: self.node(attr.ino),
            size: attr.size,
            blocks: attr.stored.div_ceil(STAT_BLOCK),
            atime: system_time(attr.atime),
            mtime: system_time(attr.mtime),
            ctime: system_time(attr.ctime),
            crtime: system_time(attr.crtime),
            kind: file_type(attr.kind),
            perm: attr.mode,
            nlink: attr.nlink,
            uid: attr.uid,
            gid: attr.gid,
            rdev: attr.rdev,
            // `stat` shows the size of one request as the preferred I/O size.
            blksize: REQUEST_BYTES_MAX,
            flags: 0,
        }
    }
}

/// Returns attributes in which only the number and type are meaningful. Number 0 marks a negative
/// entry.
pub(super) fn bare(ino: INodeNo, kind: FileKind) -> FileAttr {
    FileAttr {
        ino,
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: file_type(kind),
        perm: 0,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: REQUEST_BYTES_MAX,
        flags: 0,
    }
}

fn system_time(Timestamp { seconds, nanos }: Timestamp) -> SystemTime {
    let whole = Duration::from_secs(seconds.unsigned_abs());
    let second = if seconds < 0 { UNIX_EPOCH - whole } else { UNIX_EPOCH + whole };
    second + Duration::from_nanos(nanos.into())
}

pub(super) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::Regular => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// Returns the file type that `mknod` requests.
pub(super) fn node_kind(kind: FileType) -> Result<FileKind, Errno> {
    match kind {
        FileType::RegularFile => Ok(FileKind::Regular),
        FileType::NamedPipe => Ok(FileKind::Fifo),
        FileType::Socket => Ok(FileKind::Socket),
        FileType::CharDevice => Ok(FileKind::CharDevice),
        FileType::BlockDevice => Ok(FileKind::BlockDevice),
        FileType::Directory | FileType::Symlink => Err(Errno::Invalid),
    }
}

/// Returns the owner and umask for a new inode.
pub(super) fn caller(Owner { uid, gid, .. }: Owner, umask: Mode) -> Caller {
    Caller { uid, gid, umask: umask.bits() & 0o777 }
}

/// Converts the flags of `open` and `create`. `O_SYNC` contains the bit of `O_DSYNC`.
pub(super) fn open_mode(flags: i32) -> OpenMode {
    let access = flags & libc::O_ACCMODE;
    let has = |flag: i32| flags & flag != 0;
    OpenMode {
        read: access != libc::O_WRONLY,
        write: access != libc::O_RDONLY,
        append: has(libc::O_APPEND),
        sync: has(libc::O_DSYNC),
        no_atime: has(libc::O_NOATIME),
    }
}

/// Returns `None` for a request that releases a lock.
pub(super) fn lock_mode(kind: LockType) -> Option<LockMode> {
    match kind {
        LockType::Read => Some(LockMode::Shared),
        LockType::Write => Some(LockMode::Exclusive),
        LockType::Unlock => None,
    }
}

/// Converts the times to set.
pub(super) fn times(asked: [Option<TimeOrNow>; 2], now: Timestamp) -> [Option<Timestamp>; 2] {
    asked.map(|time| {
        time.map(|time| match time {
            TimeOrNow::SpecificTime(time) => timestamp(time),
            TimeOrNow::Now => now,
        })
    })
}

/// Returns true if the request changes no attribute that can be set. The kernel may ask to set only
/// the ctime.
pub(super) fn is_nothing(changes: &SetAttr) -> bool {
    matches!(
        changes,
        SetAttr { mode: None, uid: None, gid: None, size: None, atime: None, mtime: None }
    )
}

/// Converts the flags that say how a rename treats an existing target.
pub(super) fn rename_mode(flags: u32) -> Result<RenameMode, Errno> {
    match flags {
        0 | libc::RENAME_WHITEOUT => Ok(RenameMode::Replace),
        _ if flags & !libc::RENAME_WHITEOUT == libc::RENAME_NOREPLACE => Ok(RenameMode::NoReplace),
        libc::RENAME_EXCHANGE => Ok(RenameMode::Exchange),
        _ => Err(Errno::Invalid),
    }
}

/// Converts the flags that say whether `setxattr` may create or replace the attribute.
pub(super) fn xattr_mode(flags: i32) -> Result<XattrMode, Errno> {
    match flags {
        0 => Ok(XattrMode::Set),
        libc::XATTR_CREATE => Ok(XattrMode::Create),
        libc::XATTR_REPLACE => Ok(XattrMode::Replace),
        _ => Err(Errno::Invalid),
    }
}

/// Encodes attribute names for `listxattr`, each terminated by a zero byte.
pub(super) fn xattr_names(names: &[Vec<u8>]) -> Vec<u8> {
    names.iter().flat_map(|name| name.iter().copied().chain([0])).collect()
}

/// Converts the mode of `fallocate`.
pub(super) fn allocate(mode: i32) -> Result<Allocate, Errno> {
    const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | KEEP;
    const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
    const ZERO_KEEP: i32 = ZERO | KEEP;
    match mode {
        0 => Ok(Allocate::Reserve { keep_size: false }),
        KEEP => Ok(Allocate::Reserve { keep_size: true }),
        PUNCH => Ok(Allocate::Punch),
        ZERO => Ok(Allocate::Zero { keep_size: false }),
        ZERO_KEEP => Ok(Allocate::Zero { keep_size: true }),
        _ => Err(Errno::NotSupported),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_flags() {
        let mode = open_mode(libc::O_RDWR | libc::O_APPEND | libc::O_SYNC);
        assert!(mode.read && mode.write && mode.append && mode.sync);
        let mode = open_mode(libc::O_WRONLY | libc::O_DSYNC);
        assert!(!mode.read && mode.write && !mode.append && mode.sync);
        let mode = open_mode(libc::O_RDONLY | libc::O_NONBLOCK);
        assert!(mode.read && !mode.write && !mode.sync);
    }

    #[test]
    fn a_time_may_be_now_or_lie_before_1970() {
        let now = Timestamp { seconds: 7, nanos: 0 };
        let before_1970 = Timestamp { seconds: -2, nanos: 800_000_000 };
        assert_eq!(times([Some(TimeOrNow::Now); 2], now), [Some(now); 2]);
        let asked = Some(TimeOrNow::SpecificTime(system_time(before_1970)));
        assert_eq!(times([asked, None], now), [Some(before_1970), None]);
        assert!(is_nothing(&SetAttr::default()));
    }

    #[test]
    fn modes_of_fallocate_that_would_move_data_are_refused() {
        let punch = libc::FALLOC_FL_PUNCH_HOLE;
        let keep = libc::FALLOC_FL_KEEP_SIZE;
        assert_eq!(allocate(0), Ok(Allocate::Reserve { keep_size: false }));
        assert_eq!(allocate(keep), Ok(Allocate::Reserve { keep_size: true }));
        assert_eq!(allocate(punch | keep), Ok(Allocate::Punch));
        assert_eq!(allocate(punch), Err(Errno::NotSupported));
        let zero = libc::FALLOC_FL_ZERO_RANGE;
        assert_eq!(allocate(zero), Ok(Allocate::Zero { keep_size: false }));
        assert_eq!(allocate(zero | keep), Ok(Allocate::Zero { keep_size: true }));
        assert_eq!(allocate(libc::FALLOC_FL_COLLAPSE_RANGE), Err(Errno::NotSupported));
        assert_eq!(allocate(libc::FALLOC_FL_INSERT_RANGE), Err(Errno::NotSupported));
    }

    #[test]
    fn flags_of_rename_exclude_one_another() {
        assert_eq!(rename_mode(0), Ok(RenameMode::Replace));
        assert_eq!(rename_mode(libc::RENAME_NOREPLACE), Ok(RenameMode::NoReplace));
        assert_eq!(rename_mode(libc::RENAME_EXCHANGE), Ok(RenameMode::Exchange));
        let both = libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE;
        assert_eq!(rename_mode(both), Err(Errno::Invalid));
        assert_eq!(rename_mode(libc::RENAME_WHITEOUT | libc::RENAME_EXCHANGE), Err(Errno::Invalid));
    }

    #[test]
    fn nodes_of_mknod() {
        for kind in [FileKind::Regular, FileKind::Fifo, FileKind::CharDevice] {
            assert_eq!(node_kind(file_type(kind)), Ok(kind));
        }
        assert_eq!(node_kind(FileType::Directory), Err(Errno::Invalid));
    }

    #[test]
    fn xattrs() {
        assert_eq!(xattr_names(&[b"user.a".to_vec(), b"user.bc".to_vec()]), b"user.a\0user.bc\0");
        assert_eq!(xattr_names(&[]), b"");
        assert_eq!(xattr_mode(3), Err(Errno::Invalid));
    }

    #[test]
    fn narrow_numbers_fit_into_32_bits_and_lead_back() {
        let narrow =
            |incarnation: u64, count: u64| Numbers::Narrow.shown(Ino(incarnation << 44 | count));
        let last = (1 << 30) - 1;
        for incarnation in 0..4 {
            for count in [0, 1, 77, last] {
                assert!(
                    u32::try_from(narrow(incarnation, count)).is_ok(),
                    "{incarnation}, {count}"
                );
            }
        }
        assert!(narrow(1, last + 1) > u64::from(u32::MAX) && narrow(4, 0) > u64::from(u32::MAX));
        for bit in 0..64 {
            let ino = Ino(1 << bit);
            for numbers in [Numbers::Narrow, Numbers::Whole] {
                assert_eq!(numbers.meant(numbers.shown(ino)), ino);
            }
        }
        assert_eq!(narrow(0, 1), 1, "the root of a mount");
        assert_eq!(Numbers::Whole.shown(Ino(1 << 44 | 5)), 1 << 44 | 5);
    }

    #[test]
    fn narrow_numbers_of_snapshots_fit_into_32_bits_and_are_unique() {
        let nodes = Nodes::new(Ino::ROOT, Numbers::Narrow, &Journal::default());
        let past = [Ino(5).past(), Ino(1 << 40 | 5).past()];
        assert!(past.iter().all(|ino| u32::try_from(nodes.node(*ino).0).is_ok()));
        let displaced = Numbers::Narrow.meant(nodes.node(past[0]).0);
        for ino in [past[0], past[1], displaced, Ino(5)] {
            assert_eq!(nodes.ino(nodes.node(ino)), ino);
        }
    }

    #[test]
    fn the_root_of_a_mount_is_inode_1_to_the_kernel() {
        let nodes = Nodes::new(Ino(70), Numbers::Whole, &Journal::default());
        assert_eq!(nodes.ino(INodeNo::ROOT), Ino(70));
        assert_eq!(nodes.node(Ino(70)), INodeNo::ROOT);
        assert_eq!(nodes.ino(nodes.node(Ino(71))), Ino(71));
    }
}
