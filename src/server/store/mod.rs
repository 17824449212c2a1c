//! The shard store, which keeps immutable shards in a directory.
//!
//! A shard is written once, in full, and never modified. Parts of it are read many times, and
//! eventually it is deleted. The store gives four guarantees, even across power cuts:
//!
//! 1. a shard that [`Store::put`] has acknowledged stays intact until it is deleted;
//! 2. a shard that [`Store::delete`] has reported as deleted never comes back, unless the
//!    scan could not read that part of the disk;
//! 3. an ID always has the same content: a repeated put succeeds, and different content is refused;
//! 4. damaged data is never returned as intact.
//!
//! Each large shard has its own file (`files`). Small shards share files (`packs`, `segment`), and
//! so do large shards whose own file cannot be created. The list of shards is kept in memory
//! (`index`), and is built from the directory (`scan`, with the help of `heads`; [`offline_scan`]
//! reads it without changing anything). All I/O goes through the [`Disk`] trait, so that tests can
//! crash the store at each step. All calls block, and any number of threads may make them.
//!
//! Until the scan ends, the store only serves reads. It does not know yet which shards it has, so
//! it accepts no put, deletes nothing, and reports no shard as missing or lost.
//!
//! `probe` tests whether the disk works, and `scan::retry` rereads the parts that have failed.

mod deletion;
#[cfg(test)]
mod error_tests;
mod files;
mod group;
mod heads;
mod identity;
mod index;
pub(super) mod notes;
pub mod offline_scan;
pub mod opened;
mod packs;
mod probe;
mod scan;
pub(super) mod segment;
mod shard_locks;
mod sorted;
mod space;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::Cache;

use self::deletion::Stray;
use self::files::Files;
#[cfg(any(test, feature = "testing"))]
pub use self::heads::PATH as HEADS;
pub use self::identity::Identity;
use self::index::{Condition, Entry, Index, Place};
use self::packs::{PACKS, Packs};
pub(crate) use self::probe::{Activity, DiskState};
pub(crate) use self::scan::Scan;
use self::scan::{Retries, Retry};
use self::shard_locks::ShardLocks;
pub use self::space::Limits;
use self::space::{Capacity, Purpose};
use crate::metrics;
use okapifs_protocol::codec::checksum;
use okapifs_protocol::codec::shard::Head;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ClusterId, ShardHash, StripeId};
use okapifs_protocol::wire::scan::ScanStage;
use okapifs_protocol::wire::servers::Usage;
use okapifs_protocol::wire::shards::{Refusal, ShardId, Verdict};
use okapifs_runtime::disk::{Access, Disk, DiskFile, is_damage, is_full};
use okapifs_runtime::{is_small, sometimes};

/// The number of checksum tables that are cached, so that a small read needs only one disk access.
/// A table is at most 8 KiB.
const TABLES_MAX: usize = 8192;

/// The maximum number of damaged shards whose IDs are remembered.
const KNOWN_DAMAGE_MAX: usize = 64;

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory belongs to another cluster.
    #[error(
        "this directory belongs to cluster {theirs}, and this server to cluster {ours}: give the server another \
         directory, or the certificate of that cluster"
    )]
    OtherCluster {
        /// The cluster of the directory.
        theirs: ClusterId,
        /// The cluster of the server's certificate.
        ours: ClusterId,
    },
    /// A disk operation failed.
    #[error("the server's directory cannot be read or written: {0}")]
    Disk(#[from] io::Error),
}

#[derive(Debug)]
struct WriteFailed {
    error: io::Error,
    /// The copy that the failed write may have left behind.
    stray: Option<Stray>,
}

/// Immutable shards in a directory.
pub struct Store {
    disk: Arc<dyn Disk>,
    cluster: ClusterId,
    files: Files,
    packs: Packs,
    index: RwLock<Index>,
    /// `None` once the scan has ended.
    scan_stage: RwLock<Option<ScanStage>>,
    shard_locks: ShardLocks,
    capacity: Capacity,
    tables: Cache<ShardId, Arc<Vec<u32>>>,
    lost: Mutex<Vec<ShardId>>,
    /// The number of previously intact shards that were found damaged or missing.
    damaged: AtomicU64,
    /// Shards that have become readable again, and that the server has yet to list.
    regained: Mutex<Vec<ShardId>>,
    retries: Mutex<Retries>,
    strays: Mutex<HashMap<ShardId, BTreeSet<Stray>>>,
    /// Never locked during I/O, so that readers do not wait for the disk.
    identity: Mutex<Identity>,
    /// Held while the identity file is being written.
    writing_identity: Mutex<()>,
    /// Up to [`KNOWN_DAMAGE_MAX`] damaged shards. During the scan, these are unconfirmed suspects
    /// from reads.
    known_damage: Mutex<BTreeSet<ShardId>>,
    /// The disk's last write error, until a test write succeeds.
    trouble: Mutex<Option<String>>,
    /// The length of the longest write that was refused for lack of space since the last probe.
    refused_bytes: AtomicU64,
    /// True while a test file of that length is refused too.
    refuses_shards: AtomicBool,
    writing_test_file: Mutex<()>,
    activity: Mutex<Activity>,
}

impl Store {
    /// Opens the store on a disk, or creates one. `cluster` is the server's cluster, and `capacity`
    /// is the maximum bytes of shards to store.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] if the directory is unusable. Another cluster's directory is left
    /// unchanged.
    pub fn open(
        disk: Arc<dyn Disk>,
        cluster: ClusterId,
        capacity: Option<u64>,
    ) -> Result<Self, OpenError> {
        let (store, scan) = Self::start(disk, cluster, Limits { capacity, fast_packs: None })?;
        scan.map_or(Ok(()), |scan| scan.finish(&store))?;
        Ok(store)
    }

    /// Like [`Self::open`], but returns the rest of the scan for the caller to run.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        cluster: ClusterId,
        limits: Limits,
    ) -> Result<(Self, Option<Scan>), OpenError> {
        let read = Identity::read(&*disk);
        // An unreadable file may have forbidden deletions, so its replacement does too.
        let deleting_held = read.is_err();
        let identity = notes::unless_damaged(identity::PATH, read)?;
        check_owner(&*disk, cluster, identity)?;
        disk.make_dir(PACKS)?;
        let identity = match identity {
            // The file is not rewritten, so that a server with a full disk can start and serve
            // reads.
            Some(identity) => identity,
            None => {
                let new = Identity { deleting_held, ..Identity::new(cluster) };
                match new.write(&*disk) {
                    // The existing file is damaged, and the filesystem cannot replace it.
                    Err(error) if is_damage(&error) => {
                        log::error!(
                            "the directory's identity cannot be written, check the filesystem: {error}"
                        );
                    }
                    written => written?,
                }
                new
            }
        };
        let store = Self {
            files: Files::new(Arc::clone(&disk)),
            packs: Packs::new(Arc::clone(&disk), cluster),
            disk,
            cluster,
            index: RwLock::default(),
            scan_stage: RwLock::new(Some(ScanStage::Packs)),
            shard_locks: ShardLocks::default(),
            capacity: Capacity::new(limits),
            tables: Cache::new(TABLES_MAX),
            lost: Mutex::default(),
            damaged: AtomicU64::new(0),
            regained: Mutex::default(),
            retries: Mutex::default(),
            strays: Mutex::default(),
            identity: Mutex::new(identity),
            writing_identity: Mutex::default(),
            known_damage: Mutex::default(),
            trouble: Mutex::default(),
            refused_bytes: AtomicU64::new(0),
            refuses_shards: AtomicBool::new(false),
            writing_test_file: Mutex::default(),
            activity: Mutex::default(),
        };
        let scan = Scan::begin(&store)?;
        Ok((store, scan))
    }

    /// Returns the stage of the scan, or `None` once it has ended.
    pub(crate) fn scan_stage(&self) -> Option<ScanStage> {
        *self.scan_stage.read()
    }

    /// Takes over the scan's results, and starts to accept changes.
    fn end_scan(&self, scan::Found { segments, unconfirmed, mut lost, quarantined }: scan::Found) {
        self.packs.adopt(&segments);
        let mut index = self.index.write();
        for (id, entry) in unconfirmed {
            if index.get_any(id).is_none() {
                index.insert(id, entry);
            }
        }
        // A damaged image does not count as lost if the shard was put again elsewhere.
        lost.retain(|id| index.get(*id).is_none());
        log::info!(
            "{} shards in {} bytes, {} damaged",
            index.len(),
            index.used_bytes(),
            lost.len()
        );
        drop(index);
        self.damaged.store(quarantined, Ordering::Relaxed);
        let suspects = std::mem::take(&mut *self.known_damage.lock());
        *self.scan_stage.write() = None;
        // The monitors learn of any further damage marks from the listing.
        let marked = self.confirm_marks();
        self.lost.lock().extend(lost.iter().chain(&marked));
        self.known_damage.lock().extend(marked);
        for id in suspects {
            self.verify(id, true);
        }
    }

    /// Reads the first shards that the cache marks as damaged, and returns those that still are. If
    /// none is, all marks are removed, because the fault was temporary, such as a loose cable.
    fn confirm_marks(&self) -> Vec<ShardId> {
        let marked = |most: usize| {
            let index = self.index.read();
            let all = index.iter_from(ShardId::default());
            Vec::from_iter(all.filter(|(_, it)| it.condition == Condition::Damaged).take(most))
        };
        let mut damaged = Vec::from_iter(marked(KNOWN_DAMAGE_MAX).into_iter().map(|(id, _)| id));
        if damaged.is_empty() {
            return damaged;
        }
        damaged.retain(|id| !matches!(self.verify(*id, true), Verdict::Present { .. }));
        for (id, entry) in marked(usize::MAX) {
            if damaged.is_empty() {
                self.index.write().mark(id, entry, Condition::Whole);
            } else {
                self.retry_later(Retry::Mark(id));
            }
        }
        damaged
    }

    /// Returns a shard's entry. During the scan, a large shard's entry is read from its file.
    fn find(&self, id: ShardId) -> Result<Entry, Refusal> {
        let stage = self.scan_stage();
        let entry = self.index.read().get(id);
        let Some(stage) = stage else { return entry.ok_or(Refusal::NotFound) };
        if let Some(packed) = entry.filter(|entry| !entry.is_file()) {
            return Ok(packed);
        }
        match scan::open_by_name(self, id) {
            Ok(Ok(entry)) => {
                sometimes!("a scanning server opens a shard by name");
                Ok(entry)
            }
            // The shard may be in a later pack, so the reader should ask again.
            _ if stage == ScanStage::Packs => Err(Refusal::NoLeader),
            _ => {
                if entry.is_some() {
                    self.remember_damage(id);
                }
                Err(Refusal::Disk)
            }
        }
    }

    /// Stores a shard durably. `image` is the complete image. Its head, its cluster and every block
    /// are verified first.
    ///
    /// # Errors
    ///
    /// After a [`Refusal`], the shard may or may not be stored.
    pub fn put(&self, id: ShardId, image: &Bytes) -> Result<ShardHash, Refusal> {
        self.put_for(Purpose::Healing, id, image)
    }

    /// Like [`Self::put`], but for newly written data, which may not use the space reserved for
    /// rebuilds.
    ///
    /// # Errors
    ///
    /// After a [`Refusal`], the shard may or may not be stored.
    pub(crate) fn put_new(&self, id: ShardId, image: &Bytes) -> Result<ShardHash, Refusal> {
        self.put_for(Purpose::New, id, image)
    }

    fn put_for(&self, purpose: Purpose, id: ShardId, image: &Bytes) -> Result<ShardHash, Refusal> {
        if self.scan_stage().is_some() {
            return Err(Refusal::NoLeader);
        }
        let head = check_image(id, self.cluster, image)?;
        let hash = head.header.hash;
        let _guard = self.shard_locks.take(vec![id]);
        let known = self.index.read().get_any(id);
        match known {
            Some(entry) if entry.hash != hash => return Err(Refusal::OtherContent),
            // The entry may come from the cache, so only the file proves that the shard is here.
            Some(entry) if entry.condition == Condition::Whole => match self.verify(id, true) {
                // The scan continues if it cannot sync a directory, so the name may not be durable.
                Verdict::Present { .. } if entry.is_file() => {
                    return self
                        .files
                        .sync_name(id)
                        .map(|()| hash)
                        .map_err(|e| failed("synced", &e));
                }
                Verdict::Present { .. } => return Ok(hash),
                Verdict::Unknown => return Err(Refusal::Disk),
                Verdict::Missing | Verdict::Damaged { .. } => {}
            },
            // An earlier deletion of this shard did not reach the disk, so the disk is faulty.
            Some(entry) if entry.condition == Condition::Deleting => return Err(Refusal::Disk),
            _ => {}
        }
        let (used_bytes, bytes) = (self.amount().1, image.len() as u64);
        if purpose == Purpose::New
            && is_small(bytes)
            && self.packs_usage().is_some_and(|packs| packs.free_bytes() < bytes)
        {
            return Err(Refusal::Full);
        }
        let reserved = self.capacity.reserve(&*self.disk, used_bytes, bytes, purpose);
        let _reservation = reserved.map_err(|e| failed("measured", &e))?.ok_or(Refusal::Full)?;
        let place = self.write(id, image)?;
        let entry = Entry {
            hash,
            place,
            image_bytes: head.header.image_bytes(),
            head_bytes: head.header.head_bytes(),
            condition: Condition::Whole,
        };
        let before = self.index.write().insert(id, entry);
        self.tables.insert(id, Arc::new(head.checksums));
        match before.map(|entry| entry.place) {
            Some(Place::Pack(record)) => {
                let dead = self.packs.mark_dead(vec![record]);
                if dead.is_empty() {
                    self.add_stray(id, Stray::Pack(record));
                }
                self.packs.discard(&dead);
            }
            // The damaged file could not be replaced. It becomes a stray copy once it is readable.
            Some(Place::File { .. }) if !entry.is_file() => self.retry_later(Retry::File(id)),
            _ => {}
        }
        Ok(hash)
    }

    /// Reads `count` blocks of a shard, starting at block `first`, with the checksums that the
    /// writer computed. If a block fails its checksum, the shard is marked as damaged. The block is
    /// still returned, because the reader also checks it and can decode it from other shards.
    pub fn get(&self, id: ShardId, first: u32, count: u32) -> Result<(Vec<u32>, Bytes), Refusal> {
        let entry = self.find(id)?;
        let blocks = first..first.checked_add(count).ok_or(Refusal::Malformed)?;
        if blocks.is_empty() || blocks.end > entry.blocks() {
            return Err(Refusal::Malformed);
        }
        let table = self.table(id, &entry)?;
        let checksums = table[blocks.start as usize..blocks.end as usize].to_vec();
        let offset = entry.head_bytes + first * BLOCK;
        let data = self.read(id, &entry, offset, count * BLOCK)?;
        self.activity.lock().reads += 1;
        let damaged = checksum::damaged_blocks(id.stripe, id.index, first, &data, &checksums);
        if !damaged.is_empty() {
            log::error!(
                "blocks {damaged:?} of shard {} of stripe {} are damaged on disk",
                id.index,
                id.stripe
            );
            if self.note_damage(id, &entry) == Refusal::NotFound {
                return Err(Refusal::NotFound);
            }
        }
        Ok((checksums, data))
    }

    /// Like [`Self::get`], but never blocks. Returns `None` unless the blocks are in memory and
    /// intact.
    pub fn try_get(&self, id: ShardId, first: u32, count: u32) -> Option<(Vec<u32>, Bytes)> {
        let entry = self.index.try_read()?.get(id)?;
        let blocks = first as usize..first.checked_add(count).filter(|_| count > 0)? as usize;
        let checksums = self.tables.get(&id)?.get(blocks)?.to_vec();
        let (file, start) = match entry.place {
            Place::File { .. } => (self.files.opened(id)?, 0),
            Place::Pack(record) => (self.packs.opened(record.segment)?, record.offset),
        };
        let offset = start + entry.head_bytes + first * BLOCK;
        let data = file.try_read(offset.into(), (count * BLOCK) as usize)?;
        let damaged = checksum::damaged_blocks(id.stripe, id.index, first, &data, &checksums);
        damaged.is_empty().then_some((checksums, data))
    }

    /// Reads and verifies a shard's complete image, including its head.
    pub fn image(&self, id: ShardId) -> Result<Bytes, Refusal> {
        let entry = self.find(id)?;
        let image = self.read(id, &entry, 0, entry.image_bytes)?;
        self.activity.lock().reads += 1;
        let is_whole = |head: Head| {
            let data = &image[entry.head_bytes as usize..];
            head.header.hash == entry.hash && head.damaged_blocks(0, data).is_empty()
        };
        // A rebuilding server also detects damage, but only this check can attribute it to this
        // disk.
        if Head::parse(&image).is_ok_and(is_whole) {
            Ok(image)
        } else {
            Err(self.note_damage(id, &entry))
        }
    }

    /// Like [`Self::image`], but also returns a damaged image, so the caller must verify it.
    /// Unreadable blocks are filled with zeros.
    ///
    /// # Errors
    ///
    /// Returns a [`Refusal`], which is [`Refusal::Damaged`] if the shard's head is damaged.
    pub fn remains(&self, id: ShardId) -> Result<Bytes, Refusal> {
        match self.image(id) {
            Err(Refusal::Damaged) => {}
            image => return image,
        }
        let entry = self.find(id)?;
        self.head(id, &entry)?;
        if let Ok(image) = self.read(id, &entry, 0, entry.image_bytes) {
            return Ok(image);
        }
        let mut image = self.read(id, &entry, 0, entry.head_bytes)?.to_vec();
        for at in (entry.head_bytes..entry.image_bytes).step_by(BLOCK as usize) {
            match self.read(id, &entry, at, BLOCK) {
                Ok(block) => image.extend_from_slice(&block),
                Err(Refusal::Damaged) => image.resize(image.len() + BLOCK as usize, 0),
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(image.into())
    }

    pub(crate) fn contains(&self, id: ShardId) -> bool {
        self.index.read().get(id).is_some()
    }

    /// Returns the number of stored shards.
    pub fn count(&self) -> usize {
        self.index.read().len()
    }

    /// Returns a shard's condition. With `deep`, reads and checks all of the shard.
    pub fn verify(&self, id: ShardId, deep: bool) -> Verdict {
        let entry = match self.find(id) {
            Ok(entry) => entry,
            Err(Refusal::NotFound) => return Verdict::Missing,
            Err(_) => return Verdict::Unknown,
        };
        if !deep && entry.condition == Condition::Whole {
            // One open segment answers for many shards, but each file would cost a seek.
            let fits = entry.is_file() || self.check_length(id, &entry).is_ok();
            return if fits { Verdict::Present { hash: entry.hash } } else { self.look(id) };
        }
        // Reopen the file, because a cached descriptor can still read a file that was removed.
        self.forget_descriptor(id, &entry);
        let blocks = match self.damaged_blocks(id, &entry) {
            Ok(blocks) if blocks.is_empty() => {
                // The shard was only temporarily unreadable, so clear its damage mark.
                if entry.condition == Condition::Damaged {
                    self.unmark(id, entry);
                }
                return Verdict::Present { hash: entry.hash };
            }
            Ok(blocks) => blocks,
            // This I/O error does not show whether the shard itself is damaged.
            Err(Refusal::Disk) => return Verdict::Unknown,
            Err(_) => Vec::new(),
        };
        match self.note_damage(id, &entry) {
            Refusal::NotFound => Verdict::Missing,
            _ => Verdict::Damaged { blocks },
        }
    }

    /// Returns a shard's condition, judged only by its head and its length.
    pub fn look(&self, id: ShardId) -> Verdict {
        let entry = match self.find(id) {
            Ok(entry) => entry,
            Err(Refusal::NotFound) => return Verdict::Missing,
            Err(_) => return Verdict::Unknown,
        };
        self.forget_descriptor(id, &entry);
        let looked = self.head(id, &entry).and_then(|_| self.check_length(id, &entry));
        match looked {
            Ok(()) => Verdict::Present { hash: entry.hash },
            Err(Refusal::NotFound) => Verdict::Missing,
            Err(Refusal::Disk) => Verdict::Unknown,
            Err(_) => Verdict::Damaged { blocks: Vec::new() },
        }
    }

    /// Compares the names in one directory of large shards with the index, and reports the shards
    /// whose files are gone. This costs far fewer reads than opening each file.
    pub(crate) fn compare_names(&self, directory: u8) -> io::Result<()> {
        let number = usize::from(directory);
        let items = match scan::list(&*self.disk, &files::directory(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            items => items?,
        };
        let listed: HashSet<ShardId> =
            items.iter().filter_map(|item| files::parse_name(&item.name)).collect();
        let (mut next, mut unlisted) = (Some(ShardId::default()), Vec::new());
        while let Some(from) = next.take() {
            for (id, entry) in self.index.read().iter_from(from) {
                if files::directory_of(id) != number {
                    next = files::next_in_directory(id, number);
                    break;
                }
                if entry.is_file() && entry.condition == Condition::Whole && !listed.contains(&id) {
                    unlisted.push(id);
                }
            }
        }
        // A shard may have been put since the listing, so only its file can show that it is gone.
        for id in unlisted {
            self.look(id);
        }
        Ok(())
    }

    /// Returns the shards that are known to be damaged, or a subset if there are many.
    pub(crate) fn known_damage(&self) -> BTreeSet<ShardId> {
        let mut known = self.known_damage.lock();
        let index = self.index.read();
        let is_damaged = |entry: Entry| entry.condition == Condition::Damaged;
        known.retain(|id| index.get_any(*id).is_some_and(is_damaged));
        known.clone()
    }

    /// Returns the first shard at or after `from` that has no known damage, and its image's length
    /// in bytes.
    pub fn next_whole(&self, from: ShardId) -> Option<(ShardId, u64)> {
        let next = self.index.read().next_whole(from);
        next.map(|(id, entry)| (id, entry.image_bytes.into()))
    }

    /// Returns the number of shards, and the total length of their images in bytes.
    pub fn amount(&self) -> (u64, u64) {
        let index = self.index.read();
        (index.len() as u64, index.used_bytes())
    }

    /// Returns how many shards have been found damaged or missing, by the start-up scan or by any
    /// later access. Puts that a power cut interrupted do not count.
    pub fn damaged(&self) -> u64 {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Reads a note (see [`notes`]). Returns `None` if it does not exist.
    pub fn note(&self, path: &str) -> io::Result<Option<String>> {
        notes::read(&*self.disk, path)
    }

    /// Writes a note durably.
    ///
    /// # Errors
    ///
    /// Returns the I/O error, in which case the old note remains.
    pub(crate) fn write_note(&self, path: &str, text: &str) -> io::Result<()> {
        notes::write(&*self.disk, path, text).inspect(|()| self.activity.lock().writes += 1)
    }

    /// Renames a note. The new name becomes durable with the next [`Self::write_note`].
    pub(crate) fn rename_note(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    /// Returns up to `limit` intact shards in ascending order, starting at `from`, and the ID at
    /// which to continue.
    pub fn list(
        &self,
        from: ShardId,
        limit: usize,
    ) -> (Vec<(ShardId, ShardHash)>, Option<ShardId>) {
        let (mut shards, rest) = self.inventory(from, limit);
        shards.retain(|(_, hash)| *hash != ShardHash::default());
        (shards, rest)
    }

    /// Like [`Self::list`], but includes damaged shards, with the zero hash. The monitors then
    /// rebuild those that are needed, and have the others deleted.
    pub(crate) fn inventory(
        &self,
        from: ShardId,
        limit: usize,
    ) -> (Vec<(ShardId, ShardHash)>, Option<ShardId>) {
        self.index.read().list(from, limit)
    }

    /// Returns the highest stripe ID of any stored shard.
    pub(crate) fn latest_stripe(&self) -> Option<StripeId> {
        self.index.read().last().map(|shard| shard.stripe)
    }

    /// Returns the used space and the capacity, with the disk's free space divided among `sharers`
    /// servers. Space does not count as free if the filesystem lacks the inodes for it, or refuses
    /// to use it.
    pub fn usage(&self, sharers: u64) -> io::Result<Usage> {
        let (disk, used_bytes) = (&*self.disk, self.amount().1);
        let by_space = self.capacity.capacity_bytes(disk, used_bytes, sharers);
        let by_space = by_space.inspect_err(|_| self.activity.lock().errors += 1)?;
        let mean_file_bytes = self.index.read().mean_file_bytes();
        let usable = match self.refuses_shards.load(Ordering::Relaxed) {
            true => 0,
            false => space::bytes_with_inodes(disk, mean_file_bytes)? / sharers.max(1),
        };
        Ok(Usage { used_bytes, capacity_bytes: by_space.min(used_bytes.saturating_add(usable)) })
    }

    /// Returns the bytes of the packed shards and their limit, if this is a fast server.
    pub(crate) fn packs_usage(&self) -> Option<Usage> {
        let capacity_bytes = self.capacity.limits.fast_packs?;
        Some(Usage { used_bytes: self.index.read().packed_bytes(), capacity_bytes })
    }

    /// Returns the shards that were found damaged since the last call.
    pub(crate) fn take_lost(&self) -> Vec<ShardId> {
        std::mem::take(&mut self.lost.lock())
    }

    /// Returns the directory's identity.
    pub fn identity(&self) -> Identity {
        *self.identity.lock()
    }

    /// Replaces the directory's identity durably.
    ///
    /// # Errors
    ///
    /// Returns the I/O error, in which case the old identity stays in effect.
    pub(crate) fn set_identity(&self, to: Identity) -> io::Result<()> {
        let _writing = self.writing_identity.lock();
        let written = to.write(&*self.disk);
        self.activity.lock().writes += u64::from(written.as_ref().err().is_none_or(is_full));
        written.inspect_err(|error| self.note_failed_write(error, 0))?;
        *self.trouble.lock() = None;
        *self.identity.lock() = to;
        Ok(())
    }

    fn write(&self, id: ShardId, image: &[u8]) -> Result<Place, Refusal> {
        let written = if is_small(image.len() as u64) {
            self.packs.append(image).map(Place::Pack)
        } else {
            let preallocate = |file: &dyn DiskFile| {
                self.capacity.preallocate(&*self.disk, file, image.len() as u64)
            };
            match self.files.write(id, image, preallocate) {
                // A damaged file has the shard's name, or the directory is damaged. Neither can be
                // replaced until the filesystem is checked, so use a pack.
                Err(failure) if failure.stray.is_none() && is_damage(&failure.error) => {
                    self.packs.append(image).map(Place::Pack)
                }
                written => written.map(|inode| Place::File { inode }),
            }
        };
        self.activity.lock().writes += u64::from(written.is_ok());
        written.map_err(|failure| {
            if let Some(stray) = failure.stray {
                self.add_stray(id, stray);
                self.retry_later(match stray {
                    Stray::File | Stray::Quarantine => Retry::File(id),
                    Stray::Pack(record) => Retry::Undo(record),
                });
            }
            self.note_failed_write(&failure.error, image.len());
            failed("written", &failure.error)
        })
    }

    /// The checksums of a shard.
    fn table(&self, id: ShardId, entry: &Entry) -> Result<Arc<Vec<u32>>, Refusal> {
        self.tables.get_or_insert_with(&id, || {
            let head = self.head(id, entry)?;
            Ok(Arc::new(head.checksums))
        })
    }

    fn head(&self, id: ShardId, entry: &Entry) -> Result<Head, Refusal> {
        let bytes = self.read(id, entry, 0, entry.head_bytes)?;
        match Head::parse(&bytes) {
            Ok(head) if head.header.hash == entry.hash => Ok(head),
            _ => Err(self.note_damage(id, entry)),
        }
    }

    fn damaged_blocks(&self, id: ShardId, entry: &Entry) -> Result<Vec<u32>, Refusal> {
        let head = self.head(id, entry)?;
        let data = if entry.condition == Condition::Damaged {
            // The page cache may still have a shard that the disk has lost.
            let image = self.read_uncached(id, entry, 0, entry.image_bytes);
            image
                .map_err(|error| self.unreadable(id, entry, &error))?
                .slice(entry.head_bytes as usize..)
        } else {
            self.read(id, entry, entry.head_bytes, head.header.shard_bytes)?
        };
        Ok(head.damaged_blocks(0, &data))
    }

    /// Reads a byte range of an image. If the range is unreadable, the shard is damaged or has just
    /// been deleted.
    fn read(&self, id: ShardId, entry: &Entry, offset: u32, length: u32) -> Result<Bytes, Refusal> {
        let length = length as usize;
        let read = match entry.place {
            Place::File { .. } => {
                self.files.open(id).and_then(|file| file.read(offset.into(), length))
            }
            Place::Pack(record) => self.packs.read(record, offset, length),
        };
        read.map_err(|error| self.unreadable(id, entry, &error))
    }

    /// Reads whole blocks of an image from the disk itself, through a new descriptor.
    fn read_uncached(&self, id: ShardId, entry: &Entry, at: u32, length: u32) -> io::Result<Bytes> {
        let (path, start) = match entry.place {
            Place::File { .. } => (files::path_of(id), 0),
            Place::Pack(record) => (packs::path(record.segment), record.offset),
        };
        self.disk.open(&path, Access::Direct)?.read_uncached((start + at).into(), length as usize)
    }

    /// Checks that the shard's file or segment is long enough to contain it.
    fn check_length(&self, id: ShardId, entry: &Entry) -> Result<(), Refusal> {
        let (file, end) = match entry.place {
            Place::File { .. } => (self.files.open(id), entry.image_bytes),
            Place::Pack(record) => (self.packs.file(record.segment), record.offset + record.length),
        };
        match file.and_then(|file| file.length()) {
            Ok(length) if length < u64::from(end) => Err(self.note_damage(id, entry)),
            Ok(_) => Ok(()),
            Err(error) => Err(self.unreadable(id, entry, &error)),
        }
    }

    fn unreadable(&self, id: ShardId, entry: &Entry, error: &io::Error) -> Refusal {
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => self.note_damage(id, entry),
            _ if is_damage(error) => self.note_damage(id, entry),
            _ => failed("read", error),
        }
    }

    fn forget_descriptor(&self, id: ShardId, entry: &Entry) {
        match entry.place {
            Place::File { .. } => self.files.forget(id),
            Place::Pack(record) => self.packs.forget(record.segment),
        }
    }

    /// Marks a shard as damaged, so that it is reported once. Returns the refusal for the reader.
    fn note_damage(&self, id: ShardId, seen: &Entry) -> Refusal {
        if self.scan_stage().is_some() {
            self.remember_damage(id);
            return Refusal::Damaged;
        }
        // The lock keeps the shard from being reported as regained before its loss.
        let mut lost = self.lost.lock();
        let before = self.index.write().mark(id, *seen, Condition::Damaged);
        lost.extend((before == Some(Condition::Whole)).then_some(id));
        drop(lost);
        match before {
            None => return Refusal::NotFound,
            Some(Condition::Whole) => {
                // Always log the ID, so that an administrator can identify the shard later.
                let ShardId { stripe, index } = id;
                log::error!("shard {index} of stripe {stripe} is damaged, or some of it is gone");
                self.retry_later(Retry::Mark(id));
                self.remember_damage(id);
                self.damaged.fetch_add(1, Ordering::Relaxed);
                metrics::DAMAGED.add(1);
            }
            Some(_) => {}
        }
        Refusal::Damaged
    }

    fn remember_damage(&self, id: ShardId) {
        let mut known = self.known_damage.lock();
        if known.len() < KNOWN_DAMAGE_MAX {
            known.insert(id);
        }
    }
}

/// Refuses a directory with the shards of another cluster.
fn check_owner(
    disk: &dyn Disk,
    ours: ClusterId,
    identity: Option<Identity>,
) -> Result<(), OpenError> {
    let owner = match identity {
        Some(identity) => Some(identity.cluster),
        None => match scan::peek_cluster(disk) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            owner => owner?,
        },
    };
    match owner {
        Some(theirs) if theirs != ours => Err(OpenError::OtherCluster { theirs, ours }),
        _ => Ok(()),
    }
}

/// Verifies that `image` is the intact shard `id` of this cluster, and returns its head.
fn check_image(id: ShardId, cluster: ClusterId, image: &[u8]) -> Result<Head, Refusal> {
    let head = Head::parse(image).map_err(|error| {
        log::warn!("a put of stripe {} was refused: {error}", id.stripe);
        Refusal::Malformed
    })?;
    let header = &head.header;
    let is_it = header.ident.stripe == id.stripe
        && header.index == id.index
        && header.ident.cluster == cluster
        && !header.dead
        && header.image_bytes() as usize == image.len();
    let is_whole = || {
        let data = &image[header.head_bytes() as usize..];
        head.damaged_blocks(0, data).is_empty()
    };
    if is_it && is_whole() { Ok(head) } else { Err(Refusal::Malformed) }
}

/// Converts an I/O error to a refusal, and logs it unless the disk is merely full.
fn failed(what: &str, error: &io::Error) -> Refusal {
    if is_full(error) {
        return Refusal::Full;
    }
    log::error!("the server's disk could not be {what}: {error}");
    Refusal::Disk
}

/// Returns `small` in unit tests and in the simulator, so that little data reaches a limit.
fn small_in_tests<T>(usual: T, small: T) -> T {
    if cfg!(test) || okapifs_runtime::is_simulated() { small } else { usual }
}
