//! Finds out which directories share their free space.
//!
//! Device numbers are not enough, because each ZFS dataset and each btrfs subvolume has its own.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use okapifs_fuse::MountEntry;

/// The store from which a directory takes its space.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Pool {
    Zfs { name: String },
    Btrfs { device: String },
    Filesystem { device: u64 },
}

impl Pool {
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let device = path.metadata()?.dev();
        // The mount table can be long, and datasets and subvolumes always have the major number 0.
        let mount = if rustix::fs::major(device) == 0 { MountEntry::holding(path)? } else { None };
        Ok(mount.and_then(Self::of_mount).unwrap_or(Self::Filesystem { device }))
    }

    fn of_mount(mount: MountEntry) -> Option<Self> {
        match mount.fstype.as_str() {
            "zfs" => Some(Self::Zfs { name: mount.source.split('/').next()?.to_owned() }),
            // The mount table shows one number for all subvolumes.
            "btrfs" => Some(Self::Btrfs { device: mount.device }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(fstype: &str, source: &str, device: &str) -> Option<Pool> {
        let mut mount = MountEntry::all().unwrap().remove(0);
        [mount.fstype, mount.source, mount.device] = [fstype, source, device].map(str::to_owned);
        Pool::of_mount(mount)
    }

    #[test]
    fn datasets_and_subvolumes_belong_to_their_pools() {
        assert_eq!(pool("zfs", "tank", "0:1"), pool("zfs", "tank/a/b", "0:2"));
        assert_ne!(pool("zfs", "tank/a", "0:1"), pool("zfs", "tank2/a", "0:2"));
        assert_ne!(pool("btrfs", "/dev/sda", "0:1"), pool("btrfs", "/dev/sdb", "0:2"));
        assert_eq!(pool("tmpfs", "tank", "0:1"), None);
    }
}
