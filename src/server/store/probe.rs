//! Tests whether the disk works.
//!
//! A dead disk can look alive, because the page cache still serves recent data and ext4 still
//! reports free space. So a probe reads single blocks of random shards past the cache. If it can
//! read none, it writes, syncs and rereads a test file. It checks no checksums: a disk with bit rot
//! still answers, and the scrubber deals with that.
//!
//! The same test file shows whether a filesystem that reports free space still refuses to store a
//! shard, as it does when a quota is exhausted.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use super::Store;
use super::index::{Condition, Entry};
use super::space::Purpose;
use okapifs_protocol::codec::buffers::Buffer;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::disk::{Access, is_full, is_read_only, is_shortage, remove_if_present};
use okapifs_runtime::random::{Random, SystemRandom};

const TEST_FILE: &str = "probe";
/// The minimum length of the test file. btrfs serves tiny files from its cached metadata.
const TEST_BYTES: usize = 64 << 10;
/// The number of shards that a probe reads from a suspect disk.
const SAMPLE_SHARDS: usize = 9;
/// The number of random draws in which a probe looks for shards without a damage mark.
const DRAWS: usize = 32;

/// How well a disk works, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) enum DiskState {
    #[default]
    Working,
    /// The disk cannot be relied on, but some reads or writes succeed.
    Failing,
    /// The disk neither reads nor writes.
    Dead,
}

/// Counts how the store's disk calls have ended. Only the changes of the counts matter.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Activity {
    /// Shards and notes that were written and synced. An identity file that is refused for lack of
    /// space counts too, or a full disk could never show that it answers quickly.
    pub(crate) writes: u64,
    /// Reads for clients and other servers. The page cache may have served them.
    pub(crate) reads: u64,
    /// Reads of a probe, successful or not.
    pub(crate) samples: u64,
    /// Errors of any kind, each of which is a reason to probe.
    pub(crate) errors: u64,
}

impl Store {
    pub(crate) fn activity(&self) -> Activity {
        *self.activity.lock()
    }

    /// Tests the disk. Unless it `is_suspect`, a single successful read is enough.
    pub(crate) fn probe(&self, is_suspect: bool) -> DiskState {
        self.retry_refused_write();
        let sample = self.sample();
        if sample.is_empty() && !is_suspect {
            return DiskState::Working;
        }
        let (mut readable, mut failures) = (0, Vec::new());
        for (id, entry) in sample {
            match self.read_random_block(id, &entry) {
                Ok(()) if !is_suspect && failures.is_empty() => return DiskState::Working,
                Ok(()) => readable += 1,
                Err(error) if blames_disk(&error) => failures.push((id, entry, error)),
                Err(error) => log::debug!("the probe skips stripe {}: {error}", id.stripe),
            }
        }
        if readable == 0
            && let Err(error) = self.write_test_file(TEST_BYTES)
        {
            log::debug!("no shard is readable, and the test file fails: {error}");
            let is_only_read_only =
                is_read_only(&error) && failures.is_empty() && !self.has_unread_parts();
            if !is_shortage(&error) && !is_only_read_only {
                // Nothing is marked, because the errors say nothing about these particular shards.
                return DiskState::Dead;
            }
        }
        for (id, entry, error) in &failures {
            self.unreadable(*id, entry, error);
        }
        // A single failure may be a single bad sector.
        if failures.len() > readable.max(1) { DiskState::Failing } else { DiskState::Working }
    }

    /// Returns distinct random shards. They have damage marks only if no others were drawn.
    fn sample(&self) -> Vec<(ShardId, Entry)> {
        let draw = |_| {
            let index = self.index.read();
            index.nth((SystemRandom.u64() as usize).checked_rem(index.len())?)
        };
        let mut drawn = Vec::from_iter(BTreeMap::from_iter((0..DRAWS).filter_map(draw)));
        drawn.retain(|(_, entry)| entry.condition != Condition::Deleting);
        let is_unmarked = |(_, entry): &(ShardId, Entry)| entry.condition != Condition::Damaged;
        if drawn.iter().any(is_unmarked) {
            drawn.retain(is_unmarked);
        }
        drawn.sort_by_cached_key(|_| SystemRandom.u64());
        drawn.truncate(SAMPLE_SHARDS);
        drawn
    }

    fn read_random_block(&self, id: ShardId, entry: &Entry) -> io::Result<()> {
        // The length is zero until the scan has read the shard's head.
        let block = SystemRandom.u64() as u32 % (entry.image_bytes / BLOCK).max(1);
        let read = self.read_uncached(id, entry, block * BLOCK, BLOCK);
        self.activity.lock().samples += 1;
        read.map(drop)
    }

    fn write_test_file(&self, length: usize) -> io::Result<()> {
        let _writing = self.writing_test_file.lock();
        // A filesystem that compresses would store zeros without using the disk.
        let mut bytes = Buffer::new(length);
        SystemRandom.fill(&mut bytes);
        let file = self.disk.create(TEST_FILE, Access::Direct)?;
        let written = file.write(0, &bytes).and_then(|()| file.sync());
        let read = written.and_then(|()| file.read_uncached(0, TEST_BYTES));
        read.and(remove_if_present(&*self.disk, TEST_FILE))
    }

    /// Finds out whether the filesystem still refuses a write for lack of space.
    fn retry_refused_write(&self) {
        let length = self.refused_bytes.swap(0, Ordering::Relaxed);
        // If the filesystem admits that it is full, a test would only take the reserve.
        let seems_to_fit = || {
            let used = self.amount().1;
            let reserved = self.capacity.reserve(&*self.disk, used, length, Purpose::Healing);
            reserved.is_ok_and(|reservation| reservation.is_some())
        };
        let tested = (length > 0 && seems_to_fit()).then(|| self.write_test_file(length as usize));
        let refusal = tested.and_then(Result::err).filter(is_full);
        let had_refused = self.refuses_shards.swap(refusal.is_some(), Ordering::Relaxed);
        let Some(error) = refusal else { return };
        self.note_failed_write(&error, length as usize);
        if !had_refused {
            log::warn!(
                "the filesystem reports free space but refuses a shard, so this server counts as full; check its inodes (df -i) and its quotas: {error}"
            );
        }
    }

    /// Records that `length` bytes could not be written, so that the next probe examines that.
    pub(super) fn note_failed_write(&self, error: &io::Error, length: usize) {
        if is_full(error) {
            self.refused_bytes.fetch_max(length.max(TEST_BYTES) as u64, Ordering::Relaxed);
        } else {
            *self.trouble.lock() = Some(error.to_string());
        }
        self.activity.lock().errors += 1;
    }

    /// Returns the disk's error if it fails writes. After a failure, each call makes a test write,
    /// so the result is current even if no more puts arrive. A full disk does not count, because
    /// [`Self::usage`] reports that.
    pub fn trouble(&self) -> Option<String> {
        self.last_trouble()?;
        let writing = self.writing_identity.lock();
        let written = self.identity().write(&*self.disk);
        drop(writing);
        let trouble = written.err().filter(|error| !is_full(error)).map(|error| error.to_string());
        self.trouble.lock().clone_from(&trouble);
        trouble
    }

    /// Like [`Self::trouble`], but makes no test write, and so never blocks.
    pub(crate) fn last_trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }
}

/// Returns false if a read failed because the file was removed or truncated, or for lack of
/// resources.
fn blames_disk(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
        && !is_shortage(error)
}
