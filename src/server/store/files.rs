//! Stores each large shard in its own file.
//!
//! ```text
//! shards/3f/000000000003f001-02.shard     stripe and index in hex, under bits 8..16 of the stripe
//! shards/3f/000000000003f001-02.tmp       being written
//! quarantine/000000000003f001-02.shard    found damaged at start-up; moved back if it proves
//! intact ```
//!
//! A shard is written under a temporary name, synced, and then renamed, so a file with its final
//! name is complete. One client's stripes have consecutive IDs, so they share a directory, and one
//! sync of that directory makes several renames durable.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quick_cache::sync::Cache;

use super::WriteFailed;
use super::deletion::Stray;
use super::group::GroupSync;
use super::opened::keep_open;
use crate::metrics;
use okapifs_protocol::codec::shard::{BadShard, Head, Header};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ShardIndex, StripeId};
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::disk::{Access, Disk, DiskFile, remove_if_present};

/// The directory of shard files.
pub(super) const SHARDS: &str = "shards";
/// The directory that damaged files are moved to.
pub(super) const QUARANTINE: &str = "quarantine";
/// The suffix of a file that is being written.
pub(super) const TEMPORARY: &str = ".tmp";
const SUFFIX: &str = ".shard";
pub(super) const DIRECTORIES: usize = 256;
/// The maximum number of files kept open. Each uses two descriptors.
const OPEN_MAX: usize = 128;

/// Reads the head of the shard at offset `at`. Reads none of the data, so that an unreadable sector
/// in the data does not make the whole shard unusable.
///
/// # Errors
///
/// The outer error is an I/O error. The inner error means that the bytes are not a valid shard.
pub(super) fn read_head(file: &dyn DiskFile, at: u64) -> io::Result<Result<Head, BadShard>> {
    let length = file.length()?.saturating_sub(at);
    let read = |bytes: u32| file.read(at, length.min(bytes.into()) as usize);
    let first = read(BLOCK)?;
    Ok(match Header::parse(&first) {
        Ok(header) if header.head_bytes() > BLOCK => Head::parse(&read(header.head_bytes())?),
        _ => Head::parse(&first),
    })
}

/// The files of large shards.
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    open: Cache<ShardId, Arc<dyn DiskFile>>,
    syncs: Vec<GroupSync>,
    /// True once all directories durably exist.
    has_directories: AtomicBool,
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            open: keep_open(OPEN_MAX),
            syncs: (0..DIRECTORIES).map(|_| GroupSync::default()).collect(),
            has_directories: AtomicBool::new(false),
        }
    }

    /// Creates all missing directories. If this fails, each write creates the one that it needs.
    pub(super) fn make_all_directories(&self) -> io::Result<()> {
        self.make_directories(0..DIRECTORIES)?;
        self.has_directories.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn make_directories(&self, numbers: impl IntoIterator<Item = usize>) -> io::Result<()> {
        for dir in [SHARDS, QUARANTINE] {
            self.disk.make_dir(dir)?;
        }
        for number in numbers {
            self.disk.make_dir(&directory(number))?;
        }
        self.disk.sync_dir("")?;
        self.disk.sync_dir(SHARDS)
    }

    /// Stores an image durably, and returns its inode number. `preallocate` allocates the file's
    /// space, and may fail the write.
    pub(super) fn write(
        &self,
        id: ShardId,
        image: &[u8],
        preallocate: impl FnOnce(&dyn DiskFile) -> io::Result<()>,
    ) -> Result<u64, WriteFailed> {
        if !self.has_directories.load(Ordering::Relaxed) {
            self.make_directories([directory_of(id)])
                .map_err(|error| WriteFailed { error, stray: None })?;
        }
        let (temporary, path) = (path(id, TEMPORARY), path(id, SUFFIX));
        let written = self.disk.create(&temporary, Access::Direct).and_then(|file| {
            preallocate(&*file)?;
            file.write(0, image)?;
            metrics::SYNCS.time(|| file.sync())?;
            file.inode()
        });
        let inode = written.map_err(|error| self.discard(&temporary, error))?;
        self.disk.rename(&temporary, &path).map_err(|error| self.discard(&temporary, error))?;
        self.open.remove(&id);
        // The file stays even if this fails, because it may have replaced an older copy.
        self.sync_name(id).map_err(|error| WriteFailed { error, stray: Some(Stray::File) })?;
        Ok(inode)
    }

    /// Makes the name of a shard's file durable.
    pub(super) fn sync_name(&self, id: ShardId) -> io::Result<()> {
        self.sync_directory(directory_of(id))
    }

    /// Removes the temporary file of a failed write.
    fn discard(&self, temporary: &str, error: io::Error) -> WriteFailed {
        if let Err(error) = remove_if_present(&*self.disk, temporary) {
            log::warn!("{temporary} stays behind until the next start: {error}");
        }
        WriteFailed { error, stray: None }
    }

    pub(super) fn open(&self, id: ShardId) -> io::Result<Arc<dyn DiskFile>> {
        let open = || self.disk.open(&path(id, SUFFIX), Access::Direct);
        self.open.get_or_insert_with(&id, open)
    }

    /// Returns the shard's file if it is already open.
    pub(super) fn opened(&self, id: ShardId) -> Option<Arc<dyn DiskFile>> {
        self.open.get(&id)
    }

    /// Drops the cached descriptor, so that the next access reopens the file.
    pub(super) fn forget(&self, id: ShardId) {
        self.open.remove(&id);
    }

    /// Removes the shards' files, and returns the shards that are durably gone. A missing file
    /// counts as removed.
    pub(super) fn remove(&self, ids: &[ShardId]) -> Vec<ShardId> {
        let mut unlinked = Vec::new();
        for &id in ids {
            match remove_if_present(&*self.disk, &path(id, SUFFIX)) {
                Ok(()) => unlinked.push(id),
                Err(error) => log::error!("{} cannot be removed: {error}", path(id, SUFFIX)),
            }
            // Drop the descriptor last, because a reader may have just reopened the file. An open
            // descriptor would keep its space allocated.
            self.open.remove(&id);
        }
        let touched: BTreeSet<usize> = unlinked.iter().map(|id| directory_of(*id)).collect();
        for number in touched {
            if let Err(error) = self.sync_directory(number) {
                log::error!("{} cannot be synced: {error}", directory(number));
                unlinked.retain(|id| directory_of(*id) != number);
            }
        }
        unlinked
    }

    /// Returns true if the shard's file in quarantine is durably gone, or was never there.
    pub(super) fn remove_quarantined(&self, id: ShardId) -> bool {
        let path = quarantined_path_of(id);
        remove_if_present(&*self.disk, &path)
            .and_then(|()| self.disk.sync_dir(QUARANTINE))
            .inspect_err(|error| log::error!("{path} cannot be removed: {error}"))
            .is_ok()
    }

    fn sync_directory(&self, number: usize) -> io::Result<()> {
        self.syncs[number].run(|| self.disk.sync_dir(&directory(number)))
    }
}

/// Returns the path of a shard's file.
pub(super) fn path_of(id: ShardId) -> String {
    path(id, SUFFIX)
}

/// Returns the path of a shard's file in quarantine.
pub(super) fn quarantined_path_of(id: ShardId) -> String {
    format!("{QUARANTINE}/{}", name(id, SUFFIX))
}

/// Parses a file name as a shard ID.
pub(super) fn parse_name(name: &str) -> Option<ShardId> {
    let (stripe, index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let id = ShardId {
        stripe: StripeId(u64::from_str_radix(stripe, 16).ok()?),
        index: ShardIndex(u8::from_str_radix(index, 16).ok()?),
    };
    (self::name(id, SUFFIX) == name).then_some(id)
}

fn name(id: ShardId, suffix: &str) -> String {
    format!("{:016x}-{:02x}{suffix}", id.stripe.0, id.index.0)
}

fn path(id: ShardId, suffix: &str) -> String {
    format!("{}/{}", directory(directory_of(id)), name(id, suffix))
}

pub(super) fn directory(number: usize) -> String {
    format!("{SHARDS}/{number:02x}")
}

pub(super) fn directory_of(id: ShardId) -> usize {
    (id.stripe.0 >> 8) as usize % DIRECTORIES
}

/// Returns the first ID after `id` that belongs in directory `number`, which must not be the
/// directory of `id`.
pub(super) fn next_in_directory(id: ShardId, number: usize) -> Option<ShardId> {
    let ahead = (number + DIRECTORIES - directory_of(id)) % DIRECTORIES;
    let stripe = (id.stripe.0 & !0xff).checked_add((ahead as u64) << 8)?;
    Some(ShardId { stripe: StripeId(stripe), index: ShardIndex(0) })
}
