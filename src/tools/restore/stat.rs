//! The attributes that a restore keeps in memory for each file.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Stat {
    pub(super) ino: u64,
    /// The type and the permission bits.
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) links: u64,
    pub(super) size: u64,
    /// The bytes that count towards a quota.
    pub(super) stored: u64,
    pub(super) rdev: u64,
    pub(super) modified: SystemTime,
    /// The ctime, which no program can set back.
    pub(super) changed: SystemTime,
    /// The creation time. Kernels before 6.6 do not report it.
    pub(super) born: Option<SystemTime>,
}

impl From<Metadata> for Stat {
    fn from(found: Metadata) -> Self {
        let ctime = Duration::new(found.ctime().max(0).cast_unsigned(), found.ctime_nsec() as u32);
        Self {
            ino: found.ino(),
            mode: found.mode(),
            uid: found.uid(),
            gid: found.gid(),
            links: found.nlink(),
            size: found.len(),
            stored: found.blocks() * 512,
            rdev: found.rdev(),
            modified: found.modified().unwrap_or(UNIX_EPOCH),
            changed: UNIX_EPOCH + ctime,
            born: found.created().ok(),
        }
    }
}

impl Stat {
    pub(super) fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    pub(super) fn is_dir(&self) -> bool {
        self.kind() == libc::S_IFDIR
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind() == libc::S_IFREG
    }

    pub(super) fn permissions(&self) -> (u32, u32, u32) {
        (self.mode, self.uid, self.gid)
    }

    /// Returns true if both show one inode, and nothing but reads has happened to it in between.
    pub(super) fn is_untouched(&self, other: &Self) -> bool {
        let seen = |it: &Self| (it.changed, it.modified, it.size, it.permissions(), it.born);
        seen(self) == seen(other)
    }

    /// Returns true unless these are known to be different inodes. Inode numbers cannot tell,
    /// because snapshots have numbers of their own.
    pub(super) fn may_be(&self, other: &Self) -> bool {
        self.kind() == other.kind() && self.born == other.born
    }
}

#[cfg(test)]
impl Stat {
    /// Returns an inode with these creation and change times, in seconds since 1970.
    pub(super) fn example(kind: u32, born: u64, changed: u64) -> Self {
        let [born, changed] = [born, changed].map(|at| UNIX_EPOCH + Duration::from_secs(at));
        let (mode, modified, born) = (kind | 0o755, changed, Some(born));
        let (ino, uid, gid, links, size, stored, rdev) = (1, 0, 0, 1, 0, 0, 0);
        Self { ino, mode, uid, gid, links, size, stored, rdev, modified, changed, born }
    }
}
