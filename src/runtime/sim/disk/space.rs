//! Counts the used space of a simulated disk, and simulates the ways in which it runs out.

use super::{Contents, PAGE, SimDisk, State};
use crate::disk::DiskSpace;
use okapifs_protocol::types::scale;

impl SimDisk {
    /// Simulates another program that takes all free space, or releases it if `is_full` is false.
    pub fn fill(&self, is_full: bool) {
        let mut state = self.state.lock();
        state.capacity = if is_full { state.used() } else { state.unfilled_capacity };
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn resize(&self, capacity: u64) {
        let mut state = self.state.lock();
        (state.capacity, state.unfilled_capacity) = (capacity, capacity);
    }

    /// Makes deleted shards keep their space, as snapshots of ZFS do, or frees all that space.
    #[cfg(any(test, feature = "testing"))]
    pub fn retain_deleted(&self, retains: bool) {
        self.state.lock().retained = retains.then_some(0);
    }

    /// Returns the bytes in files, and the space for new files. This is not a call that can fail.
    #[cfg(any(test, feature = "testing"))]
    pub fn true_usage(&self) -> (u64, DiskSpace) {
        let state = self.state.lock();
        let mut space = state.space();
        if state.free_inodes() == Some(0) {
            space.free_bytes = 0;
        }
        (state.file_bytes(), space)
    }
}

impl State {
    pub(super) fn space(&self) -> DiskSpace {
        let free_bytes = self.capacity.saturating_sub(self.used());
        DiskSpace { total_bytes: self.capacity, free_bytes }
    }

    /// Records that this many bytes of shards were deleted.
    pub(super) fn note_deleted(&mut self, bytes: usize) {
        self.retained = self.retained.map(|retained| retained + bytes as u64);
    }

    fn used(&self) -> u64 {
        self.file_bytes() + self.retained.unwrap_or(0)
    }

    fn file_bytes(&self) -> u64 {
        let bytes = |(path, file): (&String, &Option<u64>)| {
            let bytes = self.files[&(*file)?].allocated() as u64;
            // A small stripe has as much metadata as a real one, which would fill a small disk.
            Some(if path.starts_with("backup/") { scale::bytes(bytes) } else { bytes })
        };
        self.names.iter().filter_map(bytes).sum()
    }
}

impl Contents {
    /// Returns the offset beyond which a write needs more space.
    pub(super) fn end(&self) -> usize {
        self.seen.len().max(self.preallocate)
    }

    /// Returns the disk space that the file occupies, in bytes.
    pub(super) fn allocated(&self) -> usize {
        self.end() - self.holes.len() * PAGE
    }

    /// Forgets the holes beyond the end of the file. Other holes stay free after a power cut, because
    /// a real filesystem stores them within seconds, even without a sync.
    pub(super) fn trim_holes(&mut self) {
        self.holes.retain(|page| *page < self.seen.len() / PAGE);
    }
}
