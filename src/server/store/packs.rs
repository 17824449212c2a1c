//! Stores small shards by appending them to pack segments, with one sync for many shards.
//!
//! A file for each small shard would cost two syncs and two metadata updates for a few kilobytes.
//! Instead they are appended to one file ([`super::segment`] describes the format), and concurrent
//! appends wait for the same sync.
//!
//! Syncing a file that has grown takes at least twice as long, because its length and new block
//! allocation must be written too. So when very short images are appended, the segment is extended
//! with zeros in advance, and most syncs find their blocks already allocated.
//!
//! A shard is deleted in place: first a dead mark is made durable, and then its blocks are returned
//! to the filesystem. A segment without live shards is removed. If a crash brings the file back,
//! its images are still marked as dead.
//!
//! # Invariants
//!
//! * Images consist of whole blocks, and a read stays within one image.
//! * At most one segment accepts new images, and it accepts none after an append to it has failed.
//! * A segment's tally counts every live image and every append in progress. The segment is removed
//!   only when both counts are zero. A segment that the scan could not read in full has no tally.
//! * A new segment never replaces a file, even one that the scan has missed.
//! * An image that may be a part of another one is never written to. Deleting it only removes it
//!   from the index.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quick_cache::sync::Cache;

use super::deletion::Stray;
use super::group::GroupSync;
use super::index::Record;
use super::opened::keep_open;
use super::{WriteFailed, segment};
use crate::metrics;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ClusterId, scale};
use okapifs_runtime::disk::{Access, Disk, DiskFile};

/// The directory of pack segments.
pub(super) const PACKS: &str = "packs";
const SUFFIX: &str = ".pack";
/// A segment accepts no image that would grow it beyond this size. (Tests fill several.)
fn segment_bytes() -> u32 {
    super::small_in_tests(64 << 20, 512 << 10)
}
/// Zeros are written in advance only for images up to this length. For longer images, writing the
/// bytes takes more time than the zeros would save.
const SHORT_BYTES: u32 = 32 << 10;
/// The maximum length of the zeros written in advance. A segment shorter than this is doubled
/// instead.
const AHEAD_BYTES: u32 = 128 << 10;
/// The maximum number of segments kept open.
const OPEN_MAX: usize = 64;

/// All pack segments.
pub(super) struct Packs {
    disk: Arc<dyn Disk>,
    cluster: ClusterId,
    state: Mutex<State>,
    /// The images that may be embedded in others. Their segments have no tally.
    unconfirmed: Mutex<BTreeSet<Record>>,
    open: Cache<u32, Arc<dyn DiskFile>>,
}

#[derive(Default)]
struct State {
    current: Option<Arc<Writing>>,
    tallies: HashMap<u32, Tally>,
    next_number: u32,
}

/// A segment that this process appends to.
struct Writing {
    number: u32,
    file: Arc<dyn DiskFile>,
    sync: GroupSync,
    /// True once a sync of the segment has failed. The kernel reports the error only once and then
    /// treats the unwritten pages as clean, so no later sync proves that earlier images are
    /// durable.
    is_failed: AtomicBool,
}

/// The bookkeeping for one segment.
#[derive(Default)]
struct Tally {
    /// The offset for the next image.
    end: u32,
    /// The end offset of the zeros that were written in advance.
    zeroed: u32,
    /// The number of live images.
    alive: u32,
    /// The number of appends in progress.
    appending: u32,
    /// True if the segment accepts new images.
    is_current: bool,
    /// True once an append has failed. The contents on disk are then unknown, so the segment is
    /// left unsealed, and the next start checks every block.
    is_broken: bool,
}

impl Packs {
    /// Returns packs that can only be read until [`Self::adopt`] is called.
    pub(super) fn new(disk: Arc<dyn Disk>, cluster: ClusterId) -> Self {
        Self {
            disk,
            cluster,
            state: Mutex::default(),
            unconfirmed: Mutex::default(),
            open: keep_open(OPEN_MAX),
        }
    }

    /// Takes over the segments that the scan found: their numbers, and how many images are alive in
    /// each, if that is known.
    pub(super) fn adopt(&self, found: &[(u32, Option<u32>)]) {
        let next_number = found.iter().map(|(number, _)| number + 1).max().unwrap_or(0);
        let tallies = found.iter().filter_map(|&(number, alive)| {
            Some((number, Tally { alive: alive?, ..Tally::default() }))
        });
        *self.state.lock() = State { current: None, tallies: tallies.collect(), next_number };
    }

    /// Returns true if all images of this segment are known.
    pub(super) fn has_tally(&self, number: u32) -> bool {
        self.state.lock().tallies.contains_key(&number)
    }

    /// Protects an image that may be embedded in another one from all writes.
    pub(super) fn protect(&self, record: Record) {
        self.unconfirmed.lock().insert(record);
    }

    /// Undoes [`Self::protect`], because the image has proved to be a real one.
    pub(super) fn confirm(&self, record: Record) {
        self.unconfirmed.lock().remove(&record);
    }

    fn is_protected(&self, record: &Record) -> bool {
        self.unconfirmed.lock().contains(record)
    }

    /// Stores an image; it is durable on return.
    pub(super) fn append(&self, image: &[u8]) -> Result<Record, WriteFailed> {
        let length = u32::try_from(image.len()).expect("small images come here");
        assert_eq!(length % BLOCK, 0, "an image must consist of whole blocks");
        let (writing, offset) =
            self.reserve(length).map_err(|error| WriteFailed { error, stray: None })?;
        let record = Record { segment: writing.number, offset, length };
        let written = writing
            .file
            .write(offset.into(), image)
            .and_then(|()| writing.sync.run(|| writing.sync_file()))
            .map_err(|error| WriteFailed {
                error,
                stray: segment::kill(&*writing.file, &[record])
                    .is_err()
                    .then_some(Stray::Pack(record)),
            });
        self.finish(&writing, written.is_ok());
        written.map(|()| record)
    }

    /// Reads `length` bytes at `offset` within an image.
    pub(super) fn read(
        &self,
        record: Record,
        offset: u32,
        length: usize,
    ) -> io::Result<bytes::Bytes> {
        let end = u64::from(offset) + length as u64;
        assert!(end <= u64::from(record.length), "a read must stay within its image");
        let file = self.file(record.segment)?;
        file.read(u64::from(record.offset) + u64::from(offset), length)
    }

    /// Marks images as dead, and returns those whose marks are durable.
    pub(super) fn mark_dead(&self, mut records: Vec<Record>) -> Vec<Record> {
        records.sort_unstable();
        records.dedup();
        let mut marked = Vec::new();
        for records in records.chunk_by(|a, b| a.segment == b.segment) {
            let number = records[0].segment;
            let writable =
                Vec::from_iter(records.iter().copied().filter(|it| !self.is_protected(it)));
            let killed = match self.file(number) {
                // The whole segment was removed, which only has to become durable.
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.disk.sync_dir(PACKS),
                file => file.and_then(|file| segment::kill_or_erase(&*file, &writable)),
            };
            match killed {
                Ok(()) => marked.extend(records),
                Err(error) => {
                    log::error!("{} cannot be changed: {error}", path(number));
                    // The file may have been opened while the disk was read-only, so reopen it next
                    // time.
                    self.forget(number);
                }
            }
        }
        marked
    }

    /// Returns the space of dead images to the filesystem.
    pub(super) fn discard(&self, records: &[Record]) {
        for records in records.chunk_by(|a, b| a.segment == b.segment) {
            let number = records[0].segment;
            if self.count_dead(number, records.len()) {
                self.remove_segment(number);
                continue;
            }
            for record in records.iter().filter(|it| !self.is_protected(it)) {
                let file = self.file(number);
                let punched =
                    file.and_then(|f| f.punch(record.offset.into(), record.length.into()));
                if let Err(error) = punched {
                    // Not every filesystem can punch holes. The space is then freed when the
                    // segment is removed.
                    log::debug!("no hole in {}: {error}", path(number));
                    break;
                }
            }
        }
    }

    /// Subtracts dead images from the tally. Returns true if the segment has no live images and
    /// will get no more.
    fn count_dead(&self, number: u32, dead: usize) -> bool {
        let mut state = self.state.lock();
        let Some(tally) = state.tallies.get_mut(&number) else {
            return false;
        };
        assert!(dead <= tally.alive as usize, "the tally must include every live image");
        tally.alive -= u32::try_from(dead).expect("no more than are alive");
        let is_over = tally.alive == 0 && tally.appending == 0 && !tally.is_current;
        if is_over {
            state.tallies.remove(&number);
        }
        is_over
    }

    fn remove_segment(&self, number: u32) {
        if let Err(error) = self.disk.remove(&path(number)) {
            log::warn!("{} is dead and cannot be removed: {error}", path(number));
        }
        // Drop the descriptor last, because a reader may have just reopened the file. An open
        // descriptor would keep its space allocated.
        self.open.remove(&number);
    }

    /// Drops the cached descriptor, so that the next access reopens the segment.
    pub(super) fn forget(&self, number: u32) {
        self.open.remove(&number);
    }

    /// Returns a segment's file, and opens it if necessary.
    pub(super) fn file(&self, number: u32) -> io::Result<Arc<dyn DiskFile>> {
        let open = || self.disk.open(&path(number), Access::Cached);
        let file = self.open.get_or_insert_with(&number, open);
        if file.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            self.abandon(number);
        }
        file
    }

    /// Returns a segment's file if it is already open.
    pub(super) fn opened(&self, number: u32) -> Option<Arc<dyn DiskFile>> {
        self.open.get(&number)
    }

    /// Stops appending to a segment that another program has removed, because new images would be
    /// lost.
    fn abandon(&self, number: u32) {
        let mut state = self.state.lock();
        if let Some(current) = state.current.take_if(|current| current.number == number) {
            log::error!(
                "{} was removed by another program: the next shards go elsewhere",
                path(number)
            );
            let tally = state.tallies.get_mut(&number).expect("kept while appended to");
            tally.is_current = false;
            tally.is_broken = true;
            current.is_failed.store(true, Ordering::SeqCst);
        }
    }

    /// Reserves space for an image in the current segment, or in a new one.
    fn reserve(&self, length: u32) -> io::Result<(Arc<Writing>, u32)> {
        let mut state = self.state.lock();
        let current = match state.current.clone() {
            Some(current) if state.tallies[&current.number].end + length <= segment_bytes() => {
                current
            }
            full => {
                if let Some(full) = full {
                    self.retire(&mut state, &full);
                }
                self.begin_segment(&mut state)?
            }
        };
        let tally = state.tallies.get_mut(&current.number).expect("tallied when begun");
        assert!(tally.is_current && !tally.is_broken, "a retired segment must not get new images");
        let offset = tally.end;
        tally.end += length;
        tally.appending += 1;
        if u64::from(length) <= scale::bytes(SHORT_BYTES.into()) && tally.end > tally.zeroed {
            // Write the zeros under the lock, before another append can reserve that range.
            tally.zeroed = current.grow(offset, tally.end);
        }
        Ok((current, offset))
    }

    fn begin_segment(&self, state: &mut State) -> io::Result<Arc<Writing>> {
        assert!(state.current.is_none(), "the previous segment must be retired first");
        let (number, file) = loop {
            let number = state.next_number;
            state.next_number += 1;
            match self.disk.create_new(&path(number)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => break (number, created?),
            }
        };
        file.write(0, &segment::header(self.cluster, number))?;
        self.disk.sync_dir(PACKS)?;
        let (sync, is_failed) = (GroupSync::default(), AtomicBool::new(false));
        let writing = Arc::new(Writing { number, file, sync, is_failed });
        state.current = Some(Arc::clone(&writing));
        let tally = Tally { end: BLOCK, is_current: true, ..Tally::default() };
        state.tallies.insert(number, tally);
        Ok(writing)
    }

    /// Records the end of an append. Seals the segment if it is full and has no other appends in
    /// progress.
    fn finish(&self, writing: &Arc<Writing>, is_durable: bool) {
        let mut state = self.state.lock();
        let tally = state.tallies.get_mut(&writing.number).expect("kept while appended to");
        assert!(tally.appending > 0, "the tally must include every append in progress");
        tally.appending -= 1;
        tally.alive += u32::from(is_durable);
        tally.is_broken |= !is_durable;
        if tally.is_broken || !tally.is_current {
            self.retire(&mut state, writing);
        }
    }

    /// Closes a segment to new images, and seals it if no append is in progress.
    fn retire(&self, state: &mut State, writing: &Arc<Writing>) {
        let tally = state.tallies.get_mut(&writing.number).expect("kept while appended to");
        if std::mem::take(&mut tally.is_current) {
            state.current = None;
        }
        if tally.appending == 0 && !tally.is_broken {
            if let Err(error) = segment::write_seal(&*writing.file, self.cluster, writing.number) {
                log::warn!("{} stays without a seal: {error}", path(writing.number));
            }
            if tally.alive == 0 {
                state.tallies.remove(&writing.number);
                self.remove_segment(writing.number);
            }
        }
    }
}

impl Writing {
    /// Extends the segment with zeros beyond the next image, which will span `offset..end`. Returns
    /// the offset at which the zeros end. They start at `offset`, so that the image gets the last
    /// free blocks of a nearly full disk. The zeros are only an optimization.
    fn grow(&self, offset: u32, end: u32) -> u32 {
        let zeroed = (end + end.min(AHEAD_BYTES)).min(segment_bytes());
        if let Err(error) = self.file.write(offset.into(), &vec![0; (zeroed - offset) as usize]) {
            log::debug!("no zeros ahead in {}: {error}", path(self.number));
        }
        zeroed
    }

    fn sync_file(&self) -> io::Result<()> {
        if self.is_failed.load(Ordering::SeqCst) {
            return Err(io::Error::other("an earlier sync of that segment failed"));
        }
        let synced = metrics::SYNCS.time(|| self.file.sync());
        self.is_failed.fetch_or(synced.is_err(), Ordering::SeqCst);
        synced
    }
}

/// Parses a file name as a segment number.
pub(super) fn parse_name(name: &str) -> Option<u32> {
    let number = u32::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()?;
    (path(number) == format!("{PACKS}/{name}")).then_some(number)
}

pub(super) fn path(number: u32) -> String {
    format!("{PACKS}/{number:08x}{SUFFIX}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::sim::disk::SimDisk;
    use okapifs_runtime::system::disk::SystemDisk;

    /// Fills the first segment with images of this length. Returns its file, and the number of
    /// appends that extended it.
    fn fill(length: u32) -> (Arc<dyn DiskFile>, usize) {
        let disk = SimDisk::new(4 << 20);
        disk.make_dir(PACKS).unwrap();
        let packs = Packs::new(Arc::new(disk), ClusterId(1));
        let image = |number: usize| vec![number as u8 + 1; length as usize];
        let (mut records, mut lengths) = (Vec::new(), Vec::new());
        while let record @ Record { segment: 0, .. } = packs.append(&image(records.len())).unwrap()
        {
            records.push(record);
            lengths.push(packs.file(0).unwrap().length().unwrap());
        }
        for (number, record) in records.into_iter().enumerate() {
            assert_eq!(packs.read(record, 0, length as usize).unwrap(), image(number));
        }
        lengths.dedup();
        (packs.file(0).unwrap(), lengths.len())
    }

    #[test]
    fn short_images_seldom_make_a_segment_grow() {
        let (file, growths) = fill(2 * BLOCK);
        assert!(growths <= 7, "{growths} of 63");
        assert!(segment::is_sealed(&*file).unwrap(), "the seal is behind the zeros");
    }

    #[test]
    fn a_new_segment_replaces_no_file_in_a_real_directory() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(SystemDisk::new(dir.path()));
        disk.make_dir(PACKS).unwrap();
        std::fs::write(dir.path().join(path(0)), "unlisted").unwrap();
        let record = Packs::new(disk, ClusterId(1)).append(&[7; BLOCK as usize]).unwrap();
        assert_eq!(record.segment, 1);
        assert_eq!(std::fs::read(dir.path().join(path(0))).unwrap(), b"unlisted");
    }

    #[test]
    fn long_images_are_written_once() {
        let (file, growths) = fill(2 * SHORT_BYTES);
        assert_eq!(growths, 7);
        assert_eq!(file.length().unwrap(), u64::from(14 * SHORT_BYTES + 2 * BLOCK));
    }

    #[test]
    fn a_sync_after_one_that_failed_proves_nothing() {
        let disk = SimDisk::new(1 << 20);
        disk.make_dir(PACKS).unwrap();
        let packs = Packs::new(Arc::new(disk.clone()), ClusterId(1));
        let (writing, offset) = packs.reserve(BLOCK).unwrap();
        writing.file.write(offset.into(), &[7; BLOCK as usize]).unwrap();
        // Another append's sync fails, which loses these bytes too.
        disk.lose_next_sync();
        writing.sync.run(|| writing.sync_file()).unwrap_err();
        writing.sync.run(|| writing.sync_file()).unwrap_err();
        // The failure does not affect the next segment, which is a different file.
        packs.finish(&writing, false);
        packs.append(&[8; BLOCK as usize]).unwrap();
    }
}
