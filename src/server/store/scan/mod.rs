//! The start-up scan, which builds the index from the directory while the store already serves
//! reads.
//!
//! ```text
//! packs ──▶ directories ──▶ cache ──▶ sample ──▶ heads ──▶ done
//! ```
//!
//! Packs come first, because a packed shard cannot be found by its name. Then the directories of
//! the large shards are listed, and **only that listing says which large shards exist**. The
//! [cache](super::heads) supplies the heads of the files that it knows. A random sample of those is
//! compared with the files, and any difference discards the whole cache. Finally the remaining
//! heads are read. The work comes in short steps, so that the caller can report its progress.
//!
//! Damage is contained: a file, segment or directory that the disk can no longer read, rename or
//! write stays where it is, and its shards count as lost until a [`retry`] finds them.
//!
//! Everything is made durable before it is reported. A killed process may have left names, images
//! and dead marks that are visible to programs but not yet on disk. A power cut could then lose a
//! shard that has been reported since, or bring back one that was reported as deleted. So the scan
//! syncs each directory and each segment once, which is cheap if nothing is dirty. (A large shard's
//! data is synced before the file gets its final name.)

mod large;
mod packed;
mod retry;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;

pub(super) use self::large::open_by_name;
pub(super) use self::retry::{Retries, Retry};
use super::index::{Condition, Entry, Place};
use super::{Store, files, heads, packs, segment};
use okapifs_protocol::codec::shard::{HEADER_BYTES, Header};
use okapifs_protocol::types::ClusterId;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::wire::scan::ScanStage;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::disk::{Access, DirItem, Disk, is_damage, is_full, is_read_only, retry_read};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::{knob, sometimes, task};

/// The note that holds the error of a failed scan, until a scan succeeds.
const FAILED: &str = "scan-failed";
/// A disk answers this many concurrent small reads faster than one after another.
const THREADS: usize = 8;
/// A step takes a few seconds at most on a full hard disk.
const NAMES_PER_STEP: usize = 80_000;
const DIRECTORIES_PER_THREAD_MAX: usize = 8;
const HEADS_PER_STEP: usize = 128;
/// How many entries of the cache are compared with their files. (Tests have more shards than that.)
fn sample_shards() -> usize {
    super::small_in_tests(1000, 8)
}

/// A scan in progress.
pub(crate) struct Scan {
    work: Work,
    /// The size of the present stage, and how much of it is done.
    done: u64,
    total: u64,
    found: Found,
}

/// A stage of the scan, with the items that it must process.
enum Work {
    Packs(Vec<u32>),
    Directories(Vec<String>),
    Cache(heads::Reader),
    Sample(Vec<(ShardId, Entry)>),
    Heads { from: ShardId },
}

/// The results that are not in the index.
#[derive(Default)]
pub(super) struct Found {
    /// The segments, and how many images are alive in each. A read error leaves that unknown.
    pub(super) segments: Vec<(u32, Option<u32>)>,
    /// Packed images that may be embedded in others, and so must not displace any other copy.
    pub(super) unconfirmed: Vec<(ShardId, Entry)>,
    /// Damaged shards that could still be identified by their file name or their header.
    pub(super) lost: Vec<ShardId>,
    /// The number of lost shards that were once intact.
    pub(super) quarantined: u64,
}

impl Scan {
    /// Runs the part of the scan that must precede the registration, and returns the rest.
    pub(super) fn begin(store: &Store) -> io::Result<Option<Self>> {
        let segments = packed::numbers(&list_or_retry(store, packs::PACKS, Retry::Packs)?);
        let total = segments.len() as u64;
        let scan = Self { work: Work::Packs(segments), done: 0, total, found: Found::default() };
        if store.note(FAILED)?.is_some() {
            // If the server registered before each failure, the monitors would never give up on it.
            log::warn!(
                "the last scan failed, so this server registers only after a complete one; if you have fixed the cause, delete the file {FAILED} in its directory and restart it"
            );
            scan.finish_and_save(store)?;
            return if_possible(store.disk.remove(FAILED)).map(|()| None);
        }
        // Without an identity, only the shards' file names show whether the server is new, and
        // whether it has seen a later state than the monitors have.
        let last = store.identity().server.is_none().then_some(ScanStage::Directories);
        scan.run_through(last, store)
    }

    /// Returns the present stage, how much of it is done, and its size.
    pub(crate) fn position(&self) -> (ScanStage, u64, u64) {
        let stage = match self.work {
            Work::Packs(_) => ScanStage::Packs,
            Work::Directories(_) => ScanStage::Directories,
            Work::Cache(_) => ScanStage::Cache,
            Work::Sample(_) => ScanStage::Sample,
            Work::Heads { .. } => ScanStage::Heads,
        };
        (stage, self.done, self.total)
    }

    /// Runs all remaining steps.
    pub(super) fn finish(self, store: &Store) -> io::Result<()> {
        self.run_through(Some(ScanStage::Heads), store).map(drop)
    }

    /// Like [`Self::finish`], but keeps the cache fresh, so that another attempt need not start
    /// over.
    fn finish_and_save(self, store: &Store) -> io::Result<()> {
        let mut rest = Some(self);
        while let Some(scan) = rest {
            rest = scan.step(store)?;
            if store.are_heads_due() {
                store.try_saving_heads();
            }
        }
        Ok(())
    }

    fn run_through(self, last: Option<ScanStage>, store: &Store) -> io::Result<Option<Self>> {
        let mut rest = Some(self);
        while let Some(scan) = rest.take_if(|scan| Some(scan.position().0) <= last) {
            rest = scan.step(store)?;
        }
        Ok(rest)
    }

    /// Takes one step. Returns the rest of the scan, or `None` if the store is complete now.
    pub(crate) fn step(self, store: &Store) -> io::Result<Option<Self>> {
        self.try_step(store).inspect_err(|error| {
            if let Err(error) = store.write_note(FAILED, &format!("{error}\n")) {
                log::warn!("the file {FAILED} cannot be written: {error}");
            }
        })
    }

    fn try_step(mut self, store: &Store) -> io::Result<Option<Self>> {
        if self.done < self.total {
            self.advance(store)?;
        }
        while self.done >= self.total {
            let next = match self.work {
                Work::Packs(_) => directories_stage(store)?,
                Work::Directories(_) => cache_stage(store),
                Work::Cache(_) => sample_stage(store),
                Work::Sample(_) => heads_stage(store),
                Work::Heads { .. } => {
                    store.end_scan(self.found);
                    return Ok(None);
                }
            };
            ((self.work, self.total), self.done) = (next, 0);
            *store.scan_stage.write() = Some(self.position().0);
        }
        Ok(Some(self))
    }

    fn advance(&mut self, store: &Store) -> io::Result<()> {
        let (done, heads_per_step) = (self.done as usize, knob(HEADS_PER_STEP, 1));
        match &mut self.work {
            Work::Packs(segments) => {
                packed::scan(store, segments[done], &mut self.found)?;
                self.done += 1;
            }
            Work::Directories(all) => {
                // Estimate the size of the next directories from those already listed.
                let most = DIRECTORIES_PER_THREAD_MAX * task::threads(THREADS);
                let count = (NAMES_PER_STEP * done / store.count().max(1)).clamp(1, most);
                let some = &all[done..all.len().min(done + count)];
                in_parallel(some, |dir| large::list_directory(store, dir))?;
                self.done += some.len() as u64;
            }
            Work::Cache(reader) => match retry_read(|| reader.read()) {
                Ok(entries) => {
                    sometimes!("cached heads are loaded");
                    let mut index = store.index.write();
                    entries.into_iter().for_each(|(id, entry)| index.insert_cached(id, entry));
                    self.done = reader.offset;
                }
                Err(error) => {
                    sometimes!("a cache of heads is unusable");
                    log::warn!("the rest of the file {} is ignored: {error}", heads::PATH);
                    self.done = self.total;
                }
            },
            Work::Sample(all) => {
                let some = &all[done..all.len().min(done + heads_per_step)];
                let verdicts = in_parallel(some, |(id, cached)| {
                    large::agrees_with_cache(store, *id, *cached)
                })?;
                self.done += some.len() as u64;
                if verdicts.contains(&false) {
                    discard_cache(store);
                    self.done = self.total;
                }
            }
            Work::Heads { from } => {
                sometimes!("a scan reads heads");
                let some = Vec::from_iter(
                    store.index.read().iter_from(*from).filter(is_unread).take(heads_per_step),
                );
                let kept = in_parallel(&some, |(id, at)| large::read_head(store, *id, at.place))?;
                for ((id, _), _) in some.iter().zip(kept).filter(|(_, is_kept)| !is_kept) {
                    self.found.lost.push(*id);
                    self.found.quarantined += 1;
                }
                *from = some.last().expect("the total counts the unread shards").0;
                self.done += some.len() as u64;
            }
        }
        Ok(())
    }
}

fn directories_stage(store: &Store) -> io::Result<(Work, u64)> {
    if_possible(store.files.make_all_directories())?;
    large::empty_quarantine(store)?;
    let directories = match large::directories(&*store.disk) {
        Err(error) if is_damage(&error) => {
            log::error!(
                "{} cannot be listed, so its usual directories are tried: {error}",
                files::SHARDS
            );
            (0..files::DIRECTORIES).map(files::directory).collect()
        }
        directories => directories?,
    };
    let total = directories.len() as u64;
    Ok((Work::Directories(directories), total))
}

fn cache_stage(store: &Store) -> (Work, u64) {
    match retry_read(|| heads::Reader::open(&*store.disk, store.cluster)) {
        Ok(reader) => {
            let total = reader.length;
            (Work::Cache(reader), total)
        }
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                log::warn!("the file {} is ignored: {error}", heads::PATH);
            }
            heads_stage(store)
        }
    }
}

/// A shard with a damage mark is left out, because its file may well differ from its entry.
fn sample_stage(store: &Store) -> (Work, u64) {
    let index = store.index.read();
    let cached = || {
        let all = index.iter_from(ShardId::default());
        all.filter(|(_, entry)| entry.is_file() && entry.condition == Condition::Whole)
    };
    let (count, mut chosen) = (cached().count(), BTreeSet::new());
    while chosen.len() < count.min(sample_shards()) {
        chosen.insert(SystemRandom.u64() % count as u64);
    }
    let sample = (0..).zip(cached()).filter(|(at, _)| chosen.contains(at));
    (Work::Sample(sample.map(|(_, shard)| shard).collect()), chosen.len() as u64)
}

fn heads_stage(store: &Store) -> (Work, u64) {
    let from = ShardId::default();
    (Work::Heads { from }, store.index.read().iter_from(from).filter(is_unread).count() as u64)
}

fn discard_cache(store: &Store) {
    log::warn!("a shard differs from the file {}, so all heads are read again", heads::PATH);
    store.index.write().forget_heads();
    if let Err(error) = store.disk.remove(heads::PATH) {
        log::warn!("the file {} cannot be removed: {error}", heads::PATH);
    }
}

fn is_unread((_, entry): &(ShardId, Entry)) -> bool {
    entry.condition == Condition::Unread
}

/// Applies `work` to all items on several threads, and returns the results in their order.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> io::Result<R> + Sync,
) -> io::Result<Vec<R>> {
    let run = |part: &[T]| part.iter().map(&work).collect::<io::Result<Vec<R>>>();
    let part_length = items.len().div_ceil(task::threads(THREADS));
    if part_length == items.len() {
        return run(items);
    }
    std::thread::scope(|scope| {
        let start = |part| scope.spawn(move || run(part));
        let mut results = Vec::new();
        for thread in Vec::from_iter(items.chunks(part_length).map(start)) {
            results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(results)
    })
}

/// Returns the cluster of the first readable shard, or `None` if there is none. Writes nothing.
pub(super) fn peek_cluster(disk: &dyn Disk) -> io::Result<Option<ClusterId>> {
    for dir in large::directories(disk)? {
        for item in list(disk, &dir)? {
            let first = read_first(disk, &format!("{dir}/{}", item.name), HEADER_BYTES as u64)?;
            if let Ok(header) = Header::parse(&first) {
                return Ok(Some(header.ident.cluster));
            }
        }
    }
    for number in packed::numbers(&list(disk, packs::PACKS)?) {
        let first = read_first(disk, &packs::path(number), BLOCK.into())?;
        if let Some(cluster) = segment::parse_header(&first) {
            return Ok(Some(cluster));
        }
    }
    Ok(None)
}

/// Returns the first bytes of a file, or no bytes if it is damaged.
fn read_first(disk: &dyn Disk, path: &str, bytes_max: u64) -> io::Result<Bytes> {
    let first = retry_read(|| {
        let file = disk.open(path, Access::Cached)?;
        file.read(0, file.length()?.min(bytes_max) as usize)
    });
    match first {
        Err(error) if is_damage(&error) => Ok(Bytes::new()),
        first => first,
    }
}

/// Lists a directory. A damaged directory counts as empty.
pub(super) fn list(disk: &dyn Disk, dir: &str) -> io::Result<Vec<DirItem>> {
    list_or_else(disk, dir, || {})
}

/// Like [`list`], but also leaves a damaged directory to a later retry.
fn list_or_retry(store: &Store, dir: &str, retry: Retry) -> io::Result<Vec<DirItem>> {
    list_or_else(&*store.disk, dir, || store.retry_later(retry))
}

fn list_or_else(disk: &dyn Disk, dir: &str, if_damaged: impl FnOnce()) -> io::Result<Vec<DirItem>> {
    match retry_read(|| disk.list(dir)) {
        Err(error) if is_damage(&error) => {
            log::error!(
                "{dir} cannot be read; if its shards stay lost, check the filesystem: {error}"
            );
            if_damaged();
            Ok(Vec::new())
        }
        items => items,
    }
}

/// Ignores a change that failed because the disk is read-only, damaged or full. The change can
/// wait, and the existing shards must stay readable.
pub(super) fn if_possible(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if is_read_only(&error) => Ok(()),
        Err(error) if is_damage(&error) || is_full(&error) => {
            log::warn!("the server's directory could not be fully cleaned up: {error}");
            Ok(())
        }
        outcome => outcome,
    }
}

fn id_of(header: &Header) -> ShardId {
    ShardId { stripe: header.ident.stripe, index: header.index }
}

fn entry(header: &Header, place: Place) -> Entry {
    Entry {
        hash: header.hash,
        place,
        image_bytes: header.image_bytes(),
        head_bytes: header.head_bytes(),
        condition: Condition::Whole,
    }
}
