//! A server's disk: an ext4 filesystem on a sparse loop device.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use anyhow::Context;
use rustix::fs::{Advice, fadvise, syncfs};

use crate::common::driver::output;
use crate::common::waits;
use crate::sandbox;

/// The operations that a hard disk makes in a second.
pub(crate) const HARD_DISK: u32 = 150;
/// A smaller disk would look full, and the cluster would drop its history.
const BYTES: u64 = 2 << 40;
const INODES_MIN: u64 = 1_000_000;
/// The last two options keep ext4 from using the device in the background.
const MOUNT_OPTIONS: &str = "loop,noinit_itable,no_prefetch_block_bitmaps";
const SECTOR_BYTES: u64 = 512;

pub(crate) struct Disk {
    image: PathBuf,
    /// The server's directory, on which the disk is mounted.
    pub(crate) home: PathBuf,
}

/// A device's counters.
pub(crate) struct Traffic {
    pub(crate) reads: u64,
    pub(crate) written_bytes: u64,
    pub(crate) flushes: u64,
}

impl Disk {
    /// Copies `home` to a new disk with space for this many shards, and mounts the disk there.
    pub(crate) fn create(image: PathBuf, home: PathBuf, shards: u64) -> anyhow::Result<Self> {
        fs::File::create(&image)?.set_len(BYTES)?;
        let inodes = INODES_MIN.max(shards + shards / 4).to_string();
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args(["-q", "-b", "4096", "-G", "256", "-J", "size=64", "-N", &inodes, "-d"]);
        output(mkfs.arg(&home).arg(&image))?;
        let disk = Self { image, home };
        disk.mount()?;
        Ok(disk)
    }

    /// Mounts the disk again, so that the kernel has cached none of it.
    pub(crate) fn make_cold(&self) -> anyhow::Result<()> {
        self.unmount()?;
        self.mount()
    }

    /// Evicts the large shards from the page cache while the disk stays mounted.
    pub(crate) fn forget_shards(&self) -> anyhow::Result<()> {
        syncfs(fs::File::open(&self.home)?)?;
        for shard in self.shards(usize::MAX)? {
            match fs::File::open(self.home.join(shard)) {
                // The server has just deleted it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => fadvise(file?, 0, None, Advice::DontNeed)?,
            }
        }
        Ok(())
    }

    /// Discards all writes that were not synced, and fails all I/O until the next mount.
    pub(crate) fn cut_power(&self) -> anyhow::Result<()> {
        output(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.home)).map(drop)
    }

    fn mount(&self) -> anyhow::Result<()> {
        output(Command::new("mount").args(["-o", MOUNT_OPTIONS]).args([&self.image, &self.home]))?;
        Ok(())
    }

    /// Unmounts the disk, which also frees its loop device.
    pub(crate) fn unmount(&self) -> anyhow::Result<()> {
        let mut latest = Ok(());
        // A killed server keeps its files open while one of its threads waits for the disk.
        let waited = waits::until("the disk is unmounted", || {
            latest = output(Command::new("umount").arg(&self.home)).map(drop);
            Ok(latest.is_ok())
        });
        latest.and(waited)
    }

    /// Limits reads and writes to this many a second each. 0 lifts the limit.
    pub(crate) fn throttle(&self, per_second: u32) -> anyhow::Result<()> {
        for kind in ["read", "write"] {
            let limit = sandbox::cgroup()?.join(format!("blkio.throttle.{kind}_iops_device"));
            fs::write(limit, format!("{} {per_second}", self.device()?))?;
        }
        Ok(())
    }

    pub(crate) fn traffic(&self) -> anyhow::Result<Traffic> {
        let stat = fs::read_to_string(format!("/sys/dev/block/{}/stat", self.device()?))?;
        let field = |at| -> anyhow::Result<u64> {
            Ok(stat.split_whitespace().nth(at).context("the kernel counts no flushes")?.parse()?)
        };
        let written_bytes = field(6)? * SECTOR_BYTES;
        Ok(Traffic { reads: field(0)?, written_bytes, flushes: field(15)? })
    }

    /// Returns the paths of some large shards, relative to the server's directory.
    pub(crate) fn shards(&self, count: usize) -> anyhow::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for directory in fs::read_dir(self.home.join("shards"))? {
            let directory = directory?;
            for file in fs::read_dir(directory.path())?.take(count - found.len()) {
                found.push(Path::new("shards").join(directory.file_name()).join(file?.file_name()));
            }
        }
        Ok(found)
    }

    fn device(&self) -> anyhow::Result<String> {
        let device = fs::metadata(&self.home)?.dev();
        Ok(format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
    }
}
