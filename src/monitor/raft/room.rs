//! Measures the free space on a member's disk, and classifies it into three states.
//!
//! Deleting frees space, but a deletion is a log command like any other, so a log that cannot grow
//! cannot recover. Part of the disk is therefore reserved for the log
//! ([`DiskSpace::monitors_bytes`]), and servers on the same disk leave that part free.
//!
//! * **enough**: normal operation.
//! * **reserve**: only the reserve is left. Each member reports this to the leader in its heartbeat
//!   replies. When the voters with enough space are no longer a majority, the service refuses
//!   changes that grow the state, and allows all others. A leader in this state hands over
//!   leadership if a majority has more space.
//! * **full**: other programs have filled the disk, so the member stops writing to it. Entries wait
//!   ([`super::log`]). The member answers only heartbeats, and resumes automatically as soon as
//!   there is space. The store, which cannot tolerate a failed write, is not affected.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use okapifs_protocol::types::DiskRoom;
use okapifs_runtime::disk::DiskSpace;
use okapifs_runtime::system::disk;

/// The log leaves the reserve divided by this number unused, so that the store can still write the
/// changes that it has already accepted.
const UNTOUCHED_SHARE: u64 = 8;

/// With this much free beyond the reserve, the disk cannot fill up before the next
/// [measurement](Gauge::look).
const PLENTY_BYTES: u64 = 4 << 30;

/// Measures a disk's free space, and caches the result.
pub(crate) struct Gauge {
    measure: Box<dyn Fn() -> io::Result<DiskSpace> + Send + Sync>,
    seen: AtomicU8,
    is_plenty: AtomicBool,
}

impl Gauge {
    /// Creates a gauge for the disk that holds `dir`.
    pub(crate) fn of(dir: &Path) -> Self {
        let disk = disk::at(dir);
        Self::new(move || disk.space())
    }

    /// Creates a gauge that calls `measure` to get the disk's space.
    pub(crate) fn new(measure: impl Fn() -> io::Result<DiskSpace> + Send + Sync + 'static) -> Self {
        let gauge = Self {
            measure: Box::new(measure),
            seen: AtomicU8::new(DiskRoom::Enough as u8),
            is_plenty: AtomicBool::new(false),
        };
        gauge.look();
        gauge
    }

    /// Measures the free space. If that fails, returns the previous result: the next write will
    /// report the disk's error.
    pub(crate) fn look(&self) -> DiskRoom {
        if let Ok(room) = (self.measure)() {
            self.seen.store(judge(room) as u8, Ordering::Relaxed);
            let is_plenty = room.free_bytes >= room.monitors_bytes() + PLENTY_BYTES;
            self.is_plenty.store(is_plenty, Ordering::Relaxed);
        }
        self.seen()
    }

    /// Like [`Self::look`], but returns the cached result while there is plenty of space, so it can
    /// be called many times a second. Another task must call `look` a few times a second.
    pub(crate) fn glance(&self) -> DiskRoom {
        if self.is_plenty.load(Ordering::Relaxed) { self.seen() } else { self.look() }
    }

    /// Returns the result of the last measurement.
    pub(crate) fn seen(&self) -> DiskRoom {
        let seen = self.seen.load(Ordering::Relaxed);
        let all = [DiskRoom::Enough, DiskRoom::Reserve, DiskRoom::Full];
        *all.iter().find(|room| **room as u8 == seen).expect("one of them was stored")
    }
}

impl fmt::Debug for Gauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Gauge").field(&self.seen()).finish()
    }
}

fn judge(room: DiskSpace) -> DiskRoom {
    let reserve = room.monitors_bytes();
    match room.free_bytes {
        free if free < reserve / UNTOUCHED_SHARE => DiskRoom::Full,
        free if free < reserve => DiskRoom::Reserve,
        _ => DiskRoom::Enough,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn a_small_disk_keeps_a_share_and_a_large_one_no_more_than_is_needed() {
        let judged = |total_bytes, free_bytes| judge(DiskSpace { total_bytes, free_bytes });
        assert_eq!(judged(640, 80), DiskRoom::Enough);
        assert_eq!(judged(640, 79), DiskRoom::Reserve);
        assert_eq!(judged(640, 10), DiskRoom::Reserve);
        assert_eq!(judged(640, 9), DiskRoom::Full);
        assert_eq!(judged(1 << 40, 256 << 20), DiskRoom::Enough);
        assert_eq!(judged(1 << 40, (256 << 20) - 1), DiskRoom::Reserve);
        assert_eq!(judged(1 << 40, (32 << 20) - 1), DiskRoom::Full);
    }

    #[test]
    fn a_disk_with_plenty_of_room_is_not_looked_at_all_the_time() {
        let free = Arc::new(Mutex::new((1 << 40, 0)));
        let asked = Arc::clone(&free);
        let gauge = Gauge::new(move || {
            let (free_bytes, looks) = &mut *asked.lock();
            *looks += 1;
            Ok(DiskSpace { total_bytes: 2 << 40, free_bytes: *free_bytes })
        });
        let looks = |free_bytes| {
            *free.lock() = (free_bytes, 0);
            gauge.look();
            for _ in 0..20 {
                gauge.glance();
            }
            free.lock().1
        };
        assert_eq!(looks(1 << 40), 1);
        assert_eq!(looks(1 << 30), 21, "it may be full in no time");
    }

    #[test]
    fn a_gauge_keeps_its_last_reading_if_measuring_fails() {
        let (tell, told) = std::sync::mpsc::channel();
        let told = parking_lot::Mutex::new(told);
        tell.send(DiskSpace { total_bytes: 80, free_bytes: 5 }).unwrap();
        let gauge = Gauge::new(move || told.lock().try_recv().map_err(io::Error::other));
        assert_eq!((gauge.seen(), gauge.look()), (DiskRoom::Reserve, DiskRoom::Reserve));
        tell.send(DiskSpace { total_bytes: 80, free_bytes: 50 }).unwrap();
        assert_eq!(gauge.look(), DiskRoom::Enough);
    }
}
