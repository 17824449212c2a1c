//! Space accounting: decides whether another shard fits on the disk.
//!
//! A completely full disk cannot even delete. A dead mark or a directory entry may need a block for
//! the filesystem's own metadata, and a monitor on the same disk could not log the deletion. So the
//! server keeps some space free. It keeps more than a monitor reserves, so that servers never push
//! a monitor close to its limit. Still more space is closed to new data, so that shards lost
//! elsewhere can be rebuilt here even when users have filled the cluster
//! ([`Usage::refused_bytes`]).
//!
//! Writes in flight count as used space. This server knows its own ([`Capacity::reserve`]), but
//! other processes may share the disk, and each would promise the same last bytes. So when the disk
//! is nearly full, the space for a large shard is allocated from the filesystem before the shard is
//! written, and the free space is checked afterwards. A put that finds too little left releases its
//! allocation. Small shards in flight add up to little.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use okapifs_protocol::types::scale;
use okapifs_protocol::wire::servers::Usage;
use okapifs_runtime::disk::{self, Disk, DiskFile};

/// The server keeps one in this many bytes of the disk free.
const RESERVE_SHARE: u64 = 100;
/// The upper limit on the reserve that `RESERVE_SHARE` gives.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The server's reserve exceeds a monitor's by at least one part in this many, to allow for small
/// shards in flight and for the monitor's own growth.
const MARGIN_PART: u64 = 4;
/// Preallocation is skipped while this much is free beyond the reserve, because all servers on a
/// disk together have less in flight.
const PLENTY_BYTES: u64 = 1 << 30;

/// A fast server keeps one in this many bytes free, for the monitor and other programs.
const FAST_RESERVE_SHARE: u64 = 5;

/// This many inodes do not count as free. They are for notes, packs and the writes that clients
/// have already accepted.
const RESERVE_INODES: u64 = 64;
/// The assumed length of a large shard, until the server has one.
const USUAL_FILE_BYTES: u64 = 4 << 20;

/// The configured limits on a server's space, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Limits {
    /// For all shards. With `None`, only the disk's size is a limit.
    pub capacity: Option<u64>,
    /// For packed shards, which each start must read. A server is fast if it has this limit.
    pub fast_packs: Option<u64>,
}

/// The reason for storing a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// The shard holds data that a client has just written.
    New,
    /// The shard holds existing file data, and is being rebuilt, moved or compacted.
    Healing,
}

/// Tracks the available space on a disk.
pub(super) struct Capacity {
    pub(super) limits: Limits,
    in_flight: AtomicU64,
    /// Lets only one thread at a time allocate space and check how much is left.
    preallocating: Mutex<()>,
}

/// Space that is reserved for a shard being written, and is released on drop.
pub(super) struct Reservation<'a> {
    capacity: &'a Capacity,
    bytes: u64,
}

impl Capacity {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, in_flight: AtomicU64::new(0), preallocating: Mutex::default() }
    }

    /// Reserves `bytes`, or returns `None` if they do not fit. `used_bytes` is the total size of
    /// all stored shards.
    pub(super) fn reserve(
        &self,
        disk: &dyn Disk,
        used_bytes: u64,
        bytes: u64,
        purpose: Purpose,
    ) -> io::Result<Option<Reservation<'_>>> {
        let in_flight = self.in_flight.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let reservation = Reservation { capacity: self, bytes };
        let capacity_bytes = self.capacity_bytes(disk, used_bytes, 1)?;
        let most = match purpose {
            Purpose::New => Usage { used_bytes, capacity_bytes }.refused_bytes(),
            Purpose::Healing => capacity_bytes,
        };
        Ok((used_bytes + in_flight <= most).then_some(reservation))
    }

    /// Allocates a file's space before it is written, so that other processes on the filesystem see
    /// the space as used. Fails if too little would be left. Removing the file frees the space.
    pub(super) fn preallocate(
        &self,
        disk: &dyn Disk,
        file: &dyn DiskFile,
        bytes: u64,
    ) -> io::Result<()> {
        let space = disk.space()?;
        if space.free_bytes >= kept_bytes(space) + scale::bytes(PLENTY_BYTES) {
            return Ok(());
        }
        let _turn = self.preallocating.lock();
        file.preallocate(bytes)?;
        let space = disk.space()?;
        if space.free_bytes < kept_bytes(space) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Returns the total bytes of shards that this server could hold, with the free space divided
    /// among `sharers` servers.
    pub(super) fn capacity_bytes(
        &self,
        disk: &dyn Disk,
        used_bytes: u64,
        sharers: u64,
    ) -> io::Result<u64> {
        let space = disk.space()?;
        let possible = match self.limits.fast_packs {
            None => {
                used_bytes + space.free_bytes.saturating_sub(kept_bytes(space)) / sharers.max(1)
            }
            // When other programs grow, this falls even below the usage, and shards move down.
            Some(_) => {
                let kept = kept_bytes(space).max(space.total_bytes / FAST_RESERVE_SHARE);
                (used_bytes + space.free_bytes).saturating_sub(kept)
            }
        };
        Ok(possible.min(self.limits.capacity.unwrap_or(u64::MAX)))
    }
}

/// Returns how many more bytes of large shards the filesystem has inodes for.
pub(super) fn bytes_with_inodes(disk: &dyn Disk, mean_file_bytes: Option<u64>) -> io::Result<u64> {
    let inodes = disk.free_inodes()?.unwrap_or(u64::MAX).saturating_sub(RESERVE_INODES);
    Ok(inodes.saturating_mul(mean_file_bytes.unwrap_or(USUAL_FILE_BYTES)))
}

/// Returns the number of bytes that must stay free on the disk.
fn kept_bytes(space: disk::DiskSpace) -> u64 {
    let own = (space.total_bytes / RESERVE_SHARE).min(scale::bytes(RESERVE_BYTES_MAX));
    let monitors = space.monitors_bytes();
    own.max(monitors + monitors / MARGIN_PART)
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.capacity.in_flight.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::disk::Access;
    use okapifs_runtime::sim::disk::SimDisk;

    #[test]
    fn servers_that_share_a_disk_do_not_give_away_the_same_room() {
        const IMAGE: u64 = 4 << 20;
        let disk = SimDisk::new(600 << 20);
        let file = |path: &str| disk.create(path, Access::Direct).unwrap();
        let last = kept_bytes(disk.space().unwrap()) + IMAGE + 1;
        file("filler").preallocate(disk.space().unwrap().free_bytes - last).unwrap();
        let servers: Vec<Capacity> = (0..4).map(|_| Capacity::new(Limits::default())).collect();
        // Each server sees enough free space, because none has written anything yet.
        let takes = |capacity: &Capacity| {
            capacity.reserve(&disk, 0, IMAGE, Purpose::Healing).unwrap().is_some()
        };
        assert!(servers.iter().all(takes));
        let refused = servers.iter().enumerate().filter(|(number, capacity)| {
            let path = number.to_string();
            let refused = capacity.preallocate(&disk, &*file(&path), IMAGE).is_err();
            if refused {
                disk.remove(&path).unwrap();
            }
            refused
        });
        assert_eq!(refused.count(), 3);
        let left = disk.space().unwrap();
        assert!(left.free_bytes > left.monitors_bytes() * 6 / 5, "{left:?}");
        disk.open("0", Access::Direct).unwrap().write(0, &vec![1; IMAGE as usize]).unwrap();
        assert_eq!(disk.space().unwrap(), left, "what is written was counted before");
    }

    #[test]
    fn a_fast_server_leaves_a_fifth_free_and_yields_to_other_programs() {
        let disk = SimDisk::new(100 << 30);
        let fast = Capacity::new(Limits { capacity: None, fast_packs: Some(1) });
        let file = disk.create("all files", Access::Direct).unwrap();
        for (others_gib, capacity_gib) in [(0, 80), (75, 5), (90, 0)] {
            file.preallocate((10 + others_gib) << 30).unwrap();
            assert_eq!(fast.capacity_bytes(&disk, 10 << 30, 1).unwrap(), capacity_gib << 30);
        }
    }
}
