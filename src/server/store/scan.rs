//! The start-up scan, which rebuilds the list of shards from the directory itself.
//!
//! There is no on-disk index that could be lost. At start-up the header of every image is read and
//! checked, and the intact images are listed. Large shards with temporary names come from puts that
//! were never acknowledged, and are removed. A file that is truncated, damaged or foreign is
//! quarantined. Unsealed segments are checked block by block, their torn images are marked dead,
//! and then they are sealed, because a process never appends to a segment that another one started.
//!
//! Damage is contained: a file, segment or directory that the disk can no longer read, rename or
//! write stays where it is, and its shards count as lost.
//!
//! Everything is made durable before it is reported. A killed process may have left names, images
//! and dead marks that are visible to programs but not yet on disk. A power cut could then lose a
//! shard that has been reported since, or bring back one that was reported as deleted. So the scan
//! syncs each directory and each segment once, which is cheap if nothing is dirty. (A large shard's
//! data is synced before the file gets its final name.)

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::files::{self, QUARANTINE, SHARDS, TEMPORARY};
use super::index::{Condition, Entry, Index, Place, Record};
use super::packs::{self, PACKS};
use super::segment::{self, ImageState};
use crate::codec::shard::{BadShard, HEADER_BYTES, Header};
use crate::env::disk::{Access, DirItem, Disk, is_damage, is_full, is_read_only};
use crate::env::sometimes;
use crate::env::task;
use crate::types::ClusterId;
use crate::types::limits::BLOCK;
use crate::wire::shards::ShardId;

/// Directories that are read at the same time: a disk answers many small reads faster than one after another.
const THREADS: usize = 8;

#[derive(Default)]
pub(super) struct Found {
    /// The shards that are here.
    pub(super) index: Index,
    /// Segments, and how many images are alive in each.
    pub(super) segments: Vec<(u32, u32)>,
    /// Shards that should be here, by their name or their header, and are damaged.
    pub(super) lost: Vec<ShardId>,
    /// How many of them were whole once.
    pub(super) quarantined: u64,
}

/// The cluster that the first readable shard belongs to, changing nothing; `None` when there is none.
pub(super) fn peek_cluster(disk: &dyn Disk) -> io::Result<Option<ClusterId>> {
    for dir in subdirectories(disk)? {
        for item in list(disk, &dir)? {
            let first = read_first(disk, &format!("{dir}/{}", item.name), HEADER_BYTES as u64)?;
            if let Ok(header) = Header::parse(&first) {
                return Ok(Some(header.ident.cluster));
            }
        }
    }
    for number in segments(disk)? {
        let first = read_first(disk, &packs::path(number), BLOCK.into())?;
        if let Some(cluster) = segment::parse_header(&first) {
            return Ok(Some(cluster));
        }
    }
    Ok(None)
}

/// What a file begins with; nothing, where it is damaged.
fn read_first(disk: &dyn Disk, path: &str, bytes_max: u64) -> io::Result<Bytes> {
    let file = disk.open(path, Access::Cached);
    let first = file.and_then(|file| file.read(0, file.length()?.min(bytes_max) as usize));
    match first {
        Err(error) if is_damage(&error) => Ok(Bytes::new()),
        first => first,
    }
}

/// Reads the whole directory.
pub(super) fn scan(disk: &Arc<dyn Disk>, cluster: ClusterId) -> io::Result<Found> {
    let mut found = Found::default();
    take_back(&**disk, cluster)?;
    scan_files(&**disk, cluster, &mut found)?;
    found.quarantined = found.lost.len() as u64;
    for number in segments(&**disk)? {
        scan_segment(&**disk, cluster, number, &mut found)?;
    }
    // A shard that was damaged, put again, and not yet marked dead where it was first: it is not lost.
    let index = &found.index;
    found.lost.retain(|id| index.get(*id).is_none());
    Ok(found)
}

fn subdirectories(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let items = disk.list(SHARDS)?.into_iter().filter(|item| item.is_dir);
    Ok(items.map(|item| format!("{SHARDS}/{}", item.name)).collect())
}

/// What is in a directory; nothing, where it is damaged.
fn list(disk: &dyn Disk, dir: &str) -> io::Result<Vec<DirItem>> {
    match disk.list(dir) {
        Err(error) if is_damage(&error) => {
            log::error!(
                "{dir} cannot be read, so its shards are lost until you check the filesystem: {error}"
            );
            Ok(Vec::new())
        }
        items => items,
    }
}

fn segments(disk: &dyn Disk) -> io::Result<Vec<u32>> {
    let items = list(disk, PACKS)?;
    Ok(items.iter().filter_map(|item| packs::parse_name(&item.name)).collect())
}

/// What was put aside and is whole after all is a shard again: perhaps a bad cable had let it look unreadable.
fn take_back(disk: &dyn Disk, cluster: ClusterId) -> io::Result<()> {
    for item in list(disk, QUARANTINE)? {
        let Some(id) = files::parse_name(&item.name) else { continue };
        let (aside, path) = (files::quarantined_path_of(id), files::path_of(id));
        let is_whole = matches!(examine(disk, cluster, &aside, id), Ok(Ok(_)));
        // It may have been made anew meanwhile.
        let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        if is_whole && disk.open(&path, Access::Cached).is_err_and(is_missing) {
            log::info!("{aside} is whole: it is {path} again");
            if_possible(disk.rename(&aside, &path))?;
        }
    }
    Ok(())
}

/// Reads all files of large shards, several directories at a time.
fn scan_files(disk: &dyn Disk, cluster: ClusterId, found: &mut Found) -> io::Result<()> {
    let directories = Mutex::new(subdirectories(disk)?);
    let results = Mutex::new((found, Ok(())));
    std::thread::scope(|scope| {
        for _ in 0..task::threads(THREADS) {
            scope.spawn(|| {
                loop {
                    let Some(dir) = directories.lock().pop() else {
                        return;
                    };
                    let listed = scan_directory(disk, cluster, &dir);
                    let mut results = results.lock();
                    match listed {
                        Ok((shards, lost)) => {
                            for (id, entry) in shards {
                                results.0.index.insert(id, entry);
                            }
                            results.0.lost.extend(lost);
                        }
                        Err(error) => results.1 = Err(error),
                    }
                }
            });
        }
    });
    results.into_inner().1
}

type Listed = (Vec<(ShardId, Entry)>, Vec<ShardId>);

fn scan_directory(disk: &dyn Disk, cluster: ClusterId, dir: &str) -> io::Result<Listed> {
    let (mut shards, mut lost, mut is_changed) = (Vec::new(), Vec::new(), false);
    for item in list(disk, dir)? {
        let path = format!("{dir}/{}", item.name);
        if item.name.ends_with(TEMPORARY) {
            if_possible(disk.remove(&path))?;
            is_changed = true;
            continue;
        }
        let Some(id) = files::parse_name(&item.name) else {
            log::warn!("{path} is not a shard; it is left alone");
            continue;
        };
        let examined = match examine(disk, cluster, &path, id) {
            Err(error) if is_damage(&error) => Err(format!("{} ({error})", BadShard::Unreadable)),
            examined => examined?,
        };
        match examined {
            Ok(entry) => shards.push((id, entry)),
            Err(why) => {
                log::error!("{path} goes into {QUARANTINE}: {why}");
                if_possible(disk.rename(&path, &format!("{QUARANTINE}/{}", item.name)))?;
                lost.push(id);
                is_changed = true;
            }
        }
    }
    if is_changed {
        if_possible(disk.sync_dir(QUARANTINE))?;
    }
    if_possible(disk.sync_dir(dir))?;
    Ok((shards, lost))
}

/// Reads the head of a large shard; says why it is none.
fn examine(
    disk: &dyn Disk,
    cluster: ClusterId,
    path: &str,
    id: ShardId,
) -> io::Result<Result<Entry, String>> {
    let file = disk.open(path, Access::Cached)?;
    let length = file.length()?;
    let head = match files::read_head(&*file, 0)? {
        Ok(head) => head,
        // Written by a later okapifs: it is not damaged, and nothing of ours to put aside.
        Err(error @ BadShard::Version(_)) => {
            return Err(io::Error::other(format!("{path}: {error}")));
        }
        Err(error) => return Ok(Err(error.to_string())),
    };
    let header = head.header;
    let need = u64::from(header.image_bytes());
    Ok(if header.ident.cluster != cluster {
        Err(format!("it belongs to cluster {}", header.ident.cluster))
    } else if id_of(&header) != id {
        Err("its name is another shard's".into())
    } else if length != need {
        Err(BadShard::CutOff { have: length, need }.to_string())
    } else {
        Ok(entry(&header, Place::File))
    })
}

fn scan_segment(
    disk: &dyn Disk,
    cluster: ClusterId,
    number: u32,
    found: &mut Found,
) -> io::Result<()> {
    let path = packs::path(number);
    let opened = disk.open(&path, Access::Cached).and_then(|file| {
        if_possible(file.sync())?;
        if !segment::is_sealed(&*file)? {
            // A sync of it may have failed in the process that wrote it.
            file.forget_pages(0)?;
        }
        let contents = segment::scan(&*file, false)?;
        Ok((file, contents))
    });
    let (file, contents) = match opened {
        Err(error) if is_damage(&error) => {
            log::error!(
                "{path} cannot be read, so its shards are lost until you check the filesystem: {error}"
            );
            // No other segment gets its number.
            found.segments.push((number, 0));
            return Ok(());
        }
        opened => opened?,
    };
    for range in &contents.debris {
        log::warn!("{path}: bytes {} to {} are not a shard", range.start, range.end);
    }
    // What cannot be understood may be damaged, or from a later okapifs: it is never removed.
    let (mut alive, mut torn, mut is_kept) = (0, Vec::new(), !contents.debris.is_empty());
    for image in &contents.images {
        let (id, record) = (id_of(&image.header), image.record(number));
        if image.header.ident.cluster != cluster {
            log::error!("{path}: a shard of another cluster is left alone");
            is_kept = true;
            continue;
        }
        match &image.state {
            ImageState::Dead => {}
            ImageState::Whole(_) => {
                alive += 1;
                let before = found.index.insert(id, entry(&image.header, Place::Pack(record)));
                if before.is_some_and(|entry| entry.place == Place::File) {
                    // It was damaged, and the filesystem has been mended since.
                    if_possible(disk.remove(&files::path_of(id)))?;
                }
                replace(disk, number, &mut alive, &mut torn, before, found)?;
            }
            ImageState::BadHead(BadShard::CutOff { .. }) => {
                log::warn!("{path}: shard {} of stripe {} is cut off", id.index, id.stripe);
                found.lost.push(id);
                torn.push(record);
            }
            ImageState::BadHead(error) => {
                log::error!("{path}: shard {} of stripe {}: {error}", id.index, id.stripe);
                found.lost.push(id);
                is_kept = true;
            }
            ImageState::BadBlocks(..) => {
                sometimes!("a torn shard is dropped");
                log::warn!("{path}: shard {} of stripe {} is torn", id.index, id.stripe);
                found.lost.push(id);
                torn.push(record);
            }
        }
    }
    if !torn.is_empty() {
        if_possible(segment::kill(&*file, &torn))?;
    }
    if alive == 0 && !is_kept {
        return if_possible(disk.remove(&path));
    }
    if !contents.is_sealed
        && let Err(error) = segment::write_seal(&*file, cluster, number).and_then(|()| file.sync())
    {
        // The disk may be full. Without a seal the next start reads all of it again, that is all.
        log::warn!("{path} stays without a seal: {error}");
    }
    found.segments.push((number, alive));
    Ok(())
}

/// A shard that was found twice: it had been damaged and was put again. The older image dies.
fn replace(
    disk: &dyn Disk,
    number: u32,
    alive: &mut u32,
    torn: &mut Vec<Record>,
    before: Option<Entry>,
    found: &mut Found,
) -> io::Result<()> {
    let Some(Place::Pack(record)) = before.map(|entry| entry.place) else {
        return Ok(());
    };
    if record.segment == number {
        *alive -= 1;
        torn.push(record);
        return Ok(());
    }
    let older = found.segments.iter_mut().find(|(segment, _)| *segment == record.segment);
    if let Some((_, alive)) = older {
        *alive -= 1;
    }
    let file = disk.open(&packs::path(record.segment), Access::Cached);
    if_possible(file.and_then(|file| segment::kill(&*file, &[record])))
}

/// A change that the disk does not take, because it is read-only, damaged there or full, waits for better times: what is there
/// is read all the same.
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
