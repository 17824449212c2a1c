//! Lists the shards in a server's directory without modifying anything.
//!
//! A starting server repairs its directory (`scan`). A tool that examines the remains of a cluster
//! must not, because the directory may be read-only, a copy, or the last one left. Damaged shards
//! are included, even those in quarantine, because their other blocks are good. Deleted shards are
//! not.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::files::{self, QUARANTINE, SHARDS};
use super::packs::{self, PACKS};
use super::segment::{self, ImageState};
use okapifs_protocol::codec::shard::{BadShard, Head};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::disk::DiskFile;
use okapifs_runtime::system::disk::SystemDisk;

/// A shard that was found in a server's directory. It may be damaged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FoundShard {
    pub shard: ShardId,
    place: Place,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Place {
    File,
    Quarantine,
    Pack { segment: u32, offset: u32 },
}

/// The contents of a server's directory.
#[derive(Default, Debug)]
pub struct OfflineScan {
    /// The shards that were found, in no particular order.
    pub sightings: Vec<FoundShard>,
    /// One sentence for each file or directory that could not be read.
    pub problems: Vec<String>,
}

/// Why a shard cannot be read at all.
#[derive(Debug, thiserror::Error)]
pub enum Unreadable {
    /// A disk operation failed.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The shard's head is damaged.
    #[error(transparent)]
    Bad(#[from] BadShard),
}

/// A shard that is open for reading.
pub struct OpenShard {
    /// The shard's header, pieces and checksums.
    pub head: Head,
    file: Arc<dyn DiskFile>,
    /// The offset of the shard's data in the file.
    data_at: u64,
}

/// Returns true if `dir` looks like a server's directory.
pub fn is_server_dir(dir: &Path) -> bool {
    dir.join(SHARDS).is_dir() || dir.join(PACKS).is_dir()
}

/// Lists the shards in a server's directory.
pub fn scan(dir: &Path) -> OfflineScan {
    let mut scan = OfflineScan::default();
    let mut files = |dir: &Path, place| {
        for path in scan.list(dir) {
            let shard = path.file_name().and_then(|name| files::parse_name(name.to_str()?));
            scan.sightings.extend(shard.map(|shard| FoundShard { shard, place }));
        }
    };
    files(&dir.join(QUARANTINE), Place::Quarantine);
    let directories = fs::read_dir(dir.join(SHARDS)).into_iter().flatten().flatten();
    directories.for_each(|entry| files(&entry.path(), Place::File));
    for path in scan.list(&dir.join(PACKS)) {
        let number = path.file_name().and_then(|name| packs::parse_name(name.to_str()?));
        if let Some(number) = number {
            scan.look_into(&path, number);
        }
    }
    scan
}

impl OfflineScan {
    /// Lists the files in a directory. A missing directory counts as empty.
    fn list(&mut self, dir: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(dir).and_then(|entries| {
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()
        });
        match entries {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => self.unless_failed(dir, entries).unwrap_or_default(),
        }
    }

    fn look_into(&mut self, path: &Path, number: u32) {
        let contents = SystemDisk::open_to_look(path).and_then(|file| segment::scan(&*file, false));
        let Some(contents) = self.unless_failed(path, contents) else { return };
        let readable = contents.images.iter().filter(|image| {
            matches!(image.state, ImageState::Whole(_) | ImageState::BadBlocks(..))
        });
        self.sightings.extend(readable.map(|image| {
            let shard = ShardId { stripe: image.header.ident.stripe, index: image.header.index };
            let offset = image.record(number).offset;
            FoundShard { shard, place: Place::Pack { segment: number, offset } }
        }));
    }

    fn unless_failed<T>(&mut self, path: &Path, outcome: io::Result<T>) -> Option<T> {
        let failed =
            |error| self.problems.push(format!("{} cannot be read: {error}", path.display()));
        outcome.map_err(failed).ok()
    }
}

impl OpenShard {
    /// Opens a shard that was found in `dir`.
    ///
    /// # Errors
    ///
    /// Returns [`Unreadable`] if the head cannot be read. Damaged data is detected only when it is
    /// read.
    pub fn open(dir: &Path, sighting: FoundShard) -> Result<Self, Unreadable> {
        let (path, at) = match sighting.place {
            Place::File => (files::path_of(sighting.shard), 0),
            Place::Quarantine => (files::quarantined_path_of(sighting.shard), 0),
            Place::Pack { segment, offset } => (packs::path(segment), u64::from(offset)),
        };
        let file = SystemDisk::open_to_look(&dir.join(path))?;
        let head = files::read_head(&*file, at)??;
        let data_at = at + u64::from(head.header.head_bytes());
        Ok(Self { head, file, data_at })
    }

    /// Reads `count` data blocks, starting at block `first`. Damaged or unreadable blocks are
    /// `None`.
    pub fn blocks(&self, first: u32, count: u32) -> Vec<Option<Vec<u8>>> {
        let at = self.data_at + u64::from(first) * u64::from(BLOCK);
        match self.file.read(at, (count * BLOCK) as usize) {
            Ok(data) => {
                let damaged = self.head.damaged_blocks(first, &data);
                let numbered = (first..).zip(data.chunks(BLOCK as usize));
                let whole = |(number, block): (u32, &[u8])| {
                    damaged.binary_search(&number).is_err().then(|| block.to_vec())
                };
                numbered.map(whole).collect()
            }
            // Split the range, so that a bad sector or a truncation loses only the affected blocks.
            Err(_) if count > 1 => {
                let (left, right) = (count / 2, count - count / 2);
                [self.blocks(first, left), self.blocks(first + left, right)].concat()
            }
            Err(_) => vec![None],
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::store::Store;
    use okapifs_protocol::codec::shard::build;
    use okapifs_protocol::types::{ClusterId, Codec, ShardIndex};
    use okapifs_runtime::fixtures::ident;

    const CLUSTER: ClusterId = ClusterId(9);

    fn put(store: &Store, stripe: u64, length: usize) -> ShardId {
        let ident = ident(CLUSTER, stripe, 2, 1);
        let image = build(ident, Codec::ReedSolomon, &Bytes::from(vec![1; length]), &[]).remove(1);
        let shard = ShardId { stripe: ident.stripe, index: ShardIndex(1) };
        store.put(shard, &image.bytes()).unwrap();
        shard
    }

    #[test]
    fn everything_that_can_be_read_is_seen_and_nothing_is_changed() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(SystemDisk::new(dir.path()));
        let store = Store::open(disk, CLUSTER, None).unwrap();
        let (large, damaged) = (put(&store, 1, 2 << 20), put(&store, 2, 2 << 20));
        let (small, deleted) = (put(&store, 3, 30_000), put(&store, 4, 30_000));
        assert_eq!(store.delete(&[deleted]), [deleted]);
        let path = |shard| dir.path().join(files::path_of(shard));
        let mut bytes = fs::read(path(damaged)).unwrap();
        bytes[8192 + 3 * BLOCK as usize] ^= 1;
        bytes.truncate(bytes.len() - 1);
        fs::write(dir.path().join(files::quarantined_path_of(damaged)), bytes).unwrap();
        fs::remove_file(path(damaged)).unwrap();

        let OfflineScan { mut sightings, problems } = scan(dir.path());
        sightings.sort();
        assert_eq!(
            sightings.iter().map(|seen| seen.shard).collect::<Vec<_>>(),
            [large, damaged, small]
        );
        assert!(problems.is_empty(), "{problems:?}");
        let missing = |seen: FoundShard| {
            let open = OpenShard::open(dir.path(), seen).unwrap();
            assert_eq!(open.head.header.index, ShardIndex(1));
            let count = open.head.header.blocks();
            let blocks = open.blocks(0, count);
            assert_eq!(blocks.len(), count as usize);
            assert!(blocks.iter().flatten().all(|block| block[0] == 1));
            blocks.iter().filter(|block| block.is_none()).count()
        };
        assert_eq!(sightings.into_iter().map(missing).collect::<Vec<_>>(), [0, 2, 0]);
        assert!(is_server_dir(dir.path()) && !is_server_dir(&dir.path().join(SHARDS)));
    }
}
