//! The shard store, which keeps immutable shards in a directory.
//!
//! A shard is written once, in full, and never modified. Parts of it are read many times, and
//! eventually it is deleted. The store gives four guarantees, even across power cuts:
//!
//! 1. a shard that [`Store::put`] has acknowledged stays intact until it is deleted;
//! 2. a shard that [`Store::delete`] has reported as deleted never comes back;
//! 3. an ID always has the same content: a repeated put succeeds, and different content is refused;
//! 4. damaged data is never returned as intact.
//!
//! Each large shard has its own file (`files`). Small shards share files (`packs`, `segment`), and
//! so do large shards whose own file cannot be created. The list of shards is kept in memory
//! (`index`), and is built from the directory (`scan`, with the help of `heads`; [`survey`] reads
//! it without changing anything). All I/O goes through the [`Disk`] trait, so that tests can crash
//! the store at each step. All calls block, and any number of threads may make them.
//!
//! Until the scan ends, the store only serves reads. It does not know yet which shards it has, so it
//! accepts no put, deletes nothing, and reports no shard as missing or lost.

mod claims;
mod files;
mod group;
mod heads;
mod identity;
mod index;
pub(super) mod notes;
pub(crate) mod opened;
mod packs;
mod scan;
pub(super) mod segment;
mod sorted;
mod space;
pub(crate) mod survey;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::Cache;

use self::claims::Claims;
use self::files::Files;
#[cfg(test)]
pub(crate) use self::heads::PATH as HEADS;
pub use self::identity::Identity;
use self::index::{Condition, Entry, Index, Place, Record};
use self::packs::{PACKS, Packs};
pub(crate) use self::scan::Scan;
use self::space::{Capacity, Purpose};
use crate::codec::checksum;
use crate::codec::shard::Head;
use crate::env::disk::{Disk, DiskFile, is_damage, is_full};
use crate::env::{knob, sometimes};
use crate::server::metrics;
use crate::types::limits::BLOCK;
use crate::types::{ClusterId, ShardHash, StripeId};
use crate::wire::scan::ScanStage;
use crate::wire::servers::Usage;
use crate::wire::shards::{Refusal, ShardId, Verdict};

/// Longer images get a file of their own.
const PACKED_BYTES_MAX: usize = 256 << 10;
/// Checksum tables kept in memory, so that a small read is one read. A table is at most 8 KiB.
const TABLES_MAX: usize = 8192;

/// Most damaged shards that are remembered by their ids.
const KNOWN_DAMAGE_MAX: usize = 64;

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Its shards are not ours.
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
    /// The disk does not do what is needed.
    #[error("the server's directory cannot be read or written: {0}")]
    Disk(#[from] io::Error),
}

#[derive(Debug)]
struct WriteFailed {
    error: io::Error,
    /// Whether it is certain that nothing of it will ever be found.
    is_undone: bool,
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
    claims: Claims,
    capacity: Capacity,
    tables: Cache<ShardId, Arc<Vec<u32>>>,
    lost: Mutex<Vec<ShardId>>,
    /// How many shards were found damaged or gone that had been whole.
    damaged: AtomicU64,
    /// Shards that were not stored and yet may be there after a crash: the disk failed in the middle.
    unsure: Mutex<HashSet<ShardId>>,
    /// Held for moments only: who asks must not wait for the disk.
    identity: Mutex<Identity>,
    /// Held while it is written.
    writing_identity: Mutex<()>,
    /// At most [`KNOWN_DAMAGE_MAX`]. During the scan, these are only suspected by a read.
    known_damage: Mutex<BTreeSet<ShardId>>,
    /// What the disk said when it last failed to take a write, until it takes one again.
    trouble: Mutex<Option<String>>,
}

impl Store {
    /// Opens the store on a disk, or makes a new one there: `cluster` is the cluster that the server belongs to,
    /// `capacity` the most bytes of shards to take.
    ///
    /// # Errors
    ///
    /// [`OpenError`]; a directory of another cluster is not changed.
    pub fn open(
        disk: Arc<dyn Disk>,
        cluster: ClusterId,
        capacity: Option<u64>,
    ) -> Result<Self, OpenError> {
        let (store, scan) = Self::start(disk, cluster, capacity)?;
        scan.map_or(Ok(()), |scan| scan.finish(&store))?;
        Ok(store)
    }

    /// Like [`Self::open`], but returns the rest of the scan for the caller to run.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        cluster: ClusterId,
        capacity: Option<u64>,
    ) -> Result<(Self, Option<Scan>), OpenError> {
        let identity = Identity::read(&*disk)?;
        check_owner(&*disk, cluster, identity)?;
        disk.make_dir(PACKS)?;
        let identity = match identity {
            // Not written again: a server whose disk is full can start and give out what it has.
            Some(identity) => identity,
            None => {
                let new = Identity::new(cluster);
                match new.write(&*disk) {
                    // The file that has the name is damaged, and nothing can take its place.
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
            claims: Claims::default(),
            capacity: Capacity::new(capacity),
            tables: Cache::new(TABLES_MAX),
            lost: Mutex::default(),
            damaged: AtomicU64::new(0),
            unsure: Mutex::default(),
            identity: Mutex::new(identity),
            writing_identity: Mutex::default(),
            known_damage: Mutex::default(),
            trouble: Mutex::default(),
        };
        let scan = Scan::begin(&store)?;
        Ok((store, scan))
    }

    /// Returns the stage of the scan, or `None` once it has ended.
    pub(crate) fn scan_stage(&self) -> Option<ScanStage> {
        *self.scan_stage.read()
    }

    /// Takes over the scan's results, and starts to accept changes.
    fn end_scan(&self, scan::Found { segments, mut lost, quarantined }: scan::Found) {
        self.packs.adopt(&segments);
        let index = self.index.read();
        // A damaged image is no loss if the shard was put again elsewhere.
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
        // The monitors learn of any further marks from the listing.
        let marked = self.confirm_marks();
        self.lost.lock().extend(lost.iter().chain(&marked));
        self.known_damage.lock().extend(marked);
        for id in suspects {
            self.verify(id, true);
        }
    }

    /// Reads the first shards that the cache marks as damaged, and returns those that still are. If
    /// none is, all marks are removed, because the cause was a passing one such as a loose cable.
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
        if damaged.is_empty() {
            for (id, entry) in marked(usize::MAX) {
                self.index.write().mark(id, entry, Condition::Whole);
            }
        }
        damaged
    }

    /// Returns a shard's entry. During the scan, a large shard is described by its own file.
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

    /// Stores a shard; it is durable on return. `image` is the whole image, and is checked: its head, its
    /// cluster, every block.
    ///
    /// # Errors
    ///
    /// [`Refusal`]; then nothing is promised about that shard.
    pub fn put(&self, id: ShardId, image: &Bytes) -> Result<ShardHash, Refusal> {
        self.put_for(Purpose::Healing, id, image)
    }

    /// [`Self::put`] of what programs wrote just now: it gets none of the room that is kept for healing.
    ///
    /// # Errors
    ///
    /// [`Refusal`]; then nothing is promised about that shard.
    pub fn put_new(&self, id: ShardId, image: &Bytes) -> Result<ShardHash, Refusal> {
        self.put_for(Purpose::New, id, image)
    }

    fn put_for(&self, purpose: Purpose, id: ShardId, image: &Bytes) -> Result<ShardHash, Refusal> {
        if self.scan_stage().is_some() {
            return Err(Refusal::NoLeader);
        }
        let head = check_image(id, self.cluster, image)?;
        let hash = head.header.hash;
        let _claim = self.claims.take(vec![id]);
        let known = self.index.read().get_any(id);
        match known {
            Some(entry) if entry.hash != hash => return Err(Refusal::OtherContent),
            // The entry may come from the cache, so only the file proves that the shard is here.
            Some(entry) if entry.condition == Condition::Whole => match self.verify(id, true) {
                Verdict::Present { .. } => return Ok(hash),
                Verdict::Unknown => return Err(Refusal::Disk),
                Verdict::Missing | Verdict::Damaged { .. } => {}
            },
            // Its deletion did not get through to the disk: the disk is not well.
            Some(entry) if entry.condition == Condition::Deleting => return Err(Refusal::Disk),
            _ => {}
        }
        let used_bytes = self.index.read().used_bytes();
        let reserved = self.capacity.reserve(&*self.disk, used_bytes, image.len() as u64, purpose);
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
        if let Some(Place::Pack(record)) = before.map(|entry| entry.place) {
            let dead = self.packs.mark_dead(vec![record]);
            if dead.is_empty() {
                // The damaged image may be taken for the shard at the next start, even after its deletion.
                self.unsure.lock().insert(id);
            }
            self.packs.discard(&dead);
        }
        Ok(hash)
    }

    /// Reads whole blocks of a shard: `count` from `first`, and their checksums as the writer made them. Blocks that
    /// do not agree with theirs are given out all the same (the reader checks too, and decodes around them), and
    /// the shard is noted as damaged.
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

    /// [`Self::get`] without blocking, if the blocks are in memory and all is well with them.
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

    /// A shard as it was put, head and all.
    pub fn image(&self, id: ShardId) -> Result<Bytes, Refusal> {
        let entry = self.find(id)?;
        let image = self.read(id, &entry, 0, entry.image_bytes)?;
        let is_whole = |head: Head| {
            let data = &image[entry.head_bytes as usize..];
            head.header.hash == entry.hash && head.damaged_blocks(0, data).is_empty()
        };
        // Who wanted to heal with it finds that out, too, but only here is it known whose damage it is.
        if Head::parse(&image).is_ok_and(is_whole) {
            Ok(image)
        } else {
            Err(self.note_damage(id, &entry))
        }
    }

    /// [`Self::image`], or what is left of it: the reader checks. Where the disk gives nothing there are zeros.
    ///
    /// # Errors
    ///
    /// [`Refusal`]; [`Refusal::Damaged`] when its head is.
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

    /// How many shards are here.
    pub fn count(&self) -> usize {
        self.index.read().len()
    }

    /// Says how a shard is; `deep` reads all of it.
    pub fn verify(&self, id: ShardId, deep: bool) -> Verdict {
        let entry = match self.find(id) {
            Ok(entry) => entry,
            Err(Refusal::NotFound) => return Verdict::Missing,
            Err(_) => return Verdict::Unknown,
        };
        if !deep && entry.condition == Condition::Whole {
            return Verdict::Present { hash: entry.hash };
        }
        // A file that somebody removed is still read well through a descriptor from before.
        self.forget_descriptor(id, &entry);
        let blocks = match self.damaged_blocks(id, &entry) {
            Ok(blocks) if blocks.is_empty() => {
                // One that could not be read for a while is as good as any other.
                if entry.condition == Condition::Damaged {
                    self.index.write().mark(id, entry, Condition::Whole);
                }
                return Verdict::Present { hash: entry.hash };
            }
            Ok(blocks) => blocks,
            // The disk could not be asked, which says nothing of the shard.
            Err(Refusal::Disk) => return Verdict::Unknown,
            Err(_) => Vec::new(),
        };
        match self.note_damage(id, &entry) {
            Refusal::NotFound => Verdict::Missing,
            _ => Verdict::Damaged { blocks },
        }
    }

    /// Says how a shard is as far as its head and its length tell.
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

    /// Shards that are damaged now, as far as is known: some of them, if they are many.
    pub fn known_damage(&self) -> BTreeSet<ShardId> {
        let mut known = self.known_damage.lock();
        let index = self.index.read();
        let is_damaged = |entry: Entry| entry.condition == Condition::Damaged;
        known.retain(|id| index.get_any(*id).is_some_and(is_damaged));
        known.clone()
    }

    /// The first shard from `from` on that is whole as far as is known, and the bytes of its image.
    pub fn next_whole(&self, from: ShardId) -> Option<(ShardId, u64)> {
        let next = self.index.read().next_whole(from);
        next.map(|(id, entry)| (id, entry.image_bytes.into()))
    }

    /// How many shards there are, and the bytes of their images.
    pub fn amount(&self) -> (u64, u64) {
        let index = self.index.read();
        (index.len() as u64, index.used_bytes())
    }

    /// How many shards were found damaged or gone since the store was opened, or then, whoever noticed. (Not those whose put
    /// was interrupted by a power cut.)
    pub fn damaged(&self) -> u64 {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Reads a note of the directory (see [`notes`]); `None` when there is none.
    pub fn note(&self, path: &str) -> io::Result<Option<String>> {
        notes::read(&*self.disk, path)
    }

    /// Writes a note of the directory; durable on return.
    ///
    /// # Errors
    ///
    /// What the disk says; then the old note stays.
    pub fn write_note(&self, path: &str, text: &str) -> io::Result<()> {
        notes::write(&*self.disk, path, text)
    }

    /// Deletes shards. Those returned are durably gone (or were never here); for others it is to be tried
    /// again, perhaps after a restart.
    pub fn delete(&self, ids: &[ShardId]) -> Vec<ShardId> {
        if self.scan_stage().is_some() {
            return Vec::new();
        }
        let _claim = self.claims.take(ids.to_vec());
        let (mut files, mut packed, mut gone) = (Vec::new(), Vec::new(), Vec::new());
        for &id in ids {
            let mut index = self.index.write();
            let Some(entry) = index.get_any(id) else {
                gone.push(id);
                continue;
            };
            index.mark(id, entry, Condition::Deleting);
            match entry.place {
                Place::File { .. } => files.push(id),
                Place::Pack(record) => packed.push((id, record)),
            }
        }
        let removed = self.files.remove(&files);
        let dead = self.packs.mark_dead(packed.iter().map(|(_, record)| *record).collect());
        let is_dead = |record: &Record| dead.binary_search(record).is_ok();
        packed.retain(|(_, record)| is_dead(record));
        for id in removed.into_iter().chain(packed.into_iter().map(|(id, _)| id)) {
            self.index.write().remove(id);
            self.tables.remove(&id);
            gone.push(id);
        }
        self.packs.discard(&dead);
        let unsure = self.unsure.lock();
        gone.retain(|id| !unsure.contains(id));
        gone
    }

    /// At most `limit` whole shards from `from` on, ascending, and where the rest begins.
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

    /// The latest stripe of which a shard is here.
    pub fn latest_stripe(&self) -> Option<StripeId> {
        self.index.read().last().map(|shard| shard.stripe)
    }

    /// How full it is, when so many servers share what is free on the disk.
    pub fn usage(&self, sharers: u64) -> io::Result<Usage> {
        let used_bytes = self.index.read().used_bytes();
        let capacity_bytes = self.capacity.capacity_bytes(&*self.disk, used_bytes, sharers)?;
        Ok(Usage { used_bytes, capacity_bytes })
    }

    /// Shards found damaged since it was last asked.
    pub fn take_lost(&self) -> Vec<ShardId> {
        std::mem::take(&mut self.lost.lock())
    }

    /// What is wrong with the disk, if it failed to take a write: it is tried again, so that the answer is true
    /// now even if nobody writes any more. A full disk is no trouble: [`Self::usage`] says that.
    pub fn trouble(&self) -> Option<String> {
        self.trouble.lock().as_ref()?;
        let writing = self.writing_identity.lock();
        let written = self.identity().write(&*self.disk);
        drop(writing);
        let trouble = written.err().filter(|error| !is_full(error)).map(|error| error.to_string());
        self.trouble.lock().clone_from(&trouble);
        trouble
    }

    /// What the directory says of itself.
    pub fn identity(&self) -> Identity {
        *self.identity.lock()
    }

    /// Changes what the directory says of itself; durable on return.
    ///
    /// # Errors
    ///
    /// What the disk says; then the old identity stays in force.
    pub fn set_identity(&self, to: Identity) -> io::Result<()> {
        let _writing = self.writing_identity.lock();
        to.write(&*self.disk).inspect_err(|error| {
            if !is_full(error) {
                *self.trouble.lock() = Some(error.to_string());
            }
        })?;
        *self.identity.lock() = to;
        Ok(())
    }

    fn write(&self, id: ShardId, image: &[u8]) -> Result<Place, Refusal> {
        let written = if image.len() <= knob(PACKED_BYTES_MAX, 12 << 10) {
            self.packs.append(image).map(Place::Pack)
        } else {
            let preallocate = |file: &dyn DiskFile| {
                self.capacity.preallocate(&*self.disk, file, image.len() as u64)
            };
            match self.files.write(id, image, preallocate) {
                // A damaged file has its name, or the directory is damaged: nothing takes their places until the
                // filesystem was checked.
                Err(failure) if failure.is_undone && is_damage(&failure.error) => {
                    self.packs.append(image).map(Place::Pack)
                }
                written => written.map(|inode| Place::File { inode }),
            }
        };
        written.map_err(|failure| {
            if !failure.is_undone {
                self.unsure.lock().insert(id);
            }
            if !is_full(&failure.error) {
                *self.trouble.lock() = Some(failure.error.to_string());
            }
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
        let data = self.read(id, entry, entry.head_bytes, head.header.shard_bytes)?;
        Ok(head.damaged_blocks(0, &data))
    }

    /// Bytes of an image. What can no longer be read is damaged, or was deleted meanwhile.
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

    /// Whether what holds a shard is as long as it has to be.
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

    /// Notes that a shard is damaged, to be reported once; says what the reader is to be told.
    fn note_damage(&self, id: ShardId, seen: &Entry) -> Refusal {
        if self.scan_stage().is_some() {
            self.remember_damage(id);
            return Refusal::Damaged;
        }
        let before = self.index.write().mark(id, *seen, Condition::Damaged);
        match before {
            None => return Refusal::NotFound,
            Some(Condition::Whole) => {
                // Whatever becomes of it: somebody may want to know which it was.
                let ShardId { stripe, index } = id;
                log::error!("shard {index} of stripe {stripe} is damaged, or some of it is gone");
                self.lost.lock().push(id);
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

/// Whether those bytes are that shard, whole.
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

/// Logs what the disk said, and says what the caller is to be told.
fn failed(what: &str, error: &io::Error) -> Refusal {
    if is_full(error) {
        return Refusal::Full;
    }
    log::error!("the server's disk could not be {what}: {error}");
    Refusal::Disk
}
