//! The scan of the pack segments.
//!
//! An unsealed segment is checked block by block, its torn images are marked dead, and then it is
//! sealed, because a process never appends to a segment that another one started. After a read
//! error, the segment is neither cleaned up, sealed nor removed, because the error may pass.

use std::io;

use super::{Found, Retry, entry, id_of, if_possible};
use crate::store::deletion::Stray;
use crate::store::index::{Entry, Place, Record};
use crate::store::packs;
use crate::store::segment::{self, ImageState};
use crate::store::{Store, check_image};
use okapifs_protocol::codec::shard::BadShard;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::disk::{Access, DirItem, is_damage};
use okapifs_runtime::sometimes;

/// Returns the numbers of the segments in a listing.
pub(super) fn numbers(items: &[DirItem]) -> Vec<u32> {
    items.iter().filter_map(|item| packs::parse_name(&item.name)).collect()
}

/// Adds a segment's shards to the index, marks its torn images as dead, and seals it.
pub(super) fn scan(store: &Store, number: u32, found: &mut Found) -> io::Result<()> {
    let (disk, cluster) = (&*store.disk, store.cluster);
    let path = packs::path(number);
    let opened = disk.open(&path, Access::Cached).and_then(|file| {
        if_possible(file.sync())?;
        if !segment::is_sealed(&*file).unwrap_or(false) {
            // A sync of this segment may have failed in the process that wrote it.
            file.forget_pages(0)?;
        }
        let contents = segment::scan(&*file, false)?;
        Ok((file, contents))
    });
    let (file, contents) = match opened {
        Err(error) if is_damage(&error) => {
            log::error!(
                "{path} cannot be read; if its shards stay lost, check the filesystem: {error}"
            );
            store.retry_later(Retry::Segment(number));
            // Record the segment anyway, so that its number is not reused.
            found.segments.push((number, None));
            return Ok(());
        }
        opened => opened?,
    };
    for range in &contents.debris {
        log::warn!("{path}: bytes {} to {} are not a shard", range.start, range.end);
    }
    // The scan keeps a segment with unrecognized data, which may be damaged or come from a newer
    // release.
    let (mut alive, mut torn, mut is_kept) = (0, Vec::new(), !contents.debris.is_empty());
    for image in &contents.images {
        let (id, record) = (id_of(&image.header), image.record(number));
        if image.header.ident.cluster != cluster {
            log::error!("{path}: a shard of another cluster is left alone");
            is_kept = true;
            continue;
        }
        match &image.state {
            ImageState::Whole(_) if image.may_be_embedded => {
                store.packs.protect(record);
                found.unconfirmed.push((id, entry(&image.header, Place::Pack(record))));
            }
            ImageState::Dead => {}
            ImageState::Whole(_) => {
                alive += 1;
                match insert(store, id, entry(&image.header, Place::Pack(record))) {
                    Some(dead) if dead.segment == number => alive -= 1,
                    Some(dead) => count_dead(found, dead),
                    None => {}
                }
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
    if contents.is_partly_unread {
        store.retry_later(Retry::Segment(number));
        found.segments.push((number, None));
        return Ok(());
    }
    if !torn.is_empty()
        && let Err(error) = segment::kill(&*file, &torn)
    {
        // With a seal, the next scan would take the torn images for intact ones.
        found.segments.push((number, Some(alive)));
        return if_possible(Err(error));
    }
    if alive == 0 && !is_kept {
        return if_possible(disk.remove(&path));
    }
    if !contents.is_sealed
        && let Err(error) = segment::write_seal(&*file, cluster, number).and_then(|()| file.sync())
    {
        // The disk may be full. A missing seal only makes the next start read the whole segment
        // again.
        log::warn!("{path} stays without a seal: {error}");
    }
    found.segments.push((number, Some(alive)));
    Ok(())
}

/// Adds an image to the index. A shard is found twice if it was put again while it was damaged or
/// unreadable. If one image proves intact, the other is marked as dead and returned.
fn insert(store: &Store, id: ShardId, later: Entry) -> Option<Record> {
    let earlier = store.index.read().get_any(id);
    let (kept, spare, is_proven) = match earlier {
        None => (later, None, false),
        Some(earlier) if is_intact(store, id, later) => (later, Some(earlier), true),
        Some(earlier) if is_intact(store, id, earlier) => (earlier, Some(later), true),
        Some(earlier) => (later, Some(earlier), false),
    };
    store.index.write().insert(id, kept);
    let Place::Pack(record) = spare?.place else { return None };
    let dead = if is_proven { store.packs.mark_dead(vec![record]).pop() } else { None };
    // The scan may remove the segment, and an open descriptor would keep its space allocated.
    store.packs.forget(record.segment);
    if dead.is_none() {
        store.add_stray(id, Stray::Pack(record));
    }
    dead
}

/// Subtracts an image from the count of a segment that has already been scanned.
fn count_dead(found: &mut Found, dead: Record) {
    let segment = found.segments.iter_mut().find(|(number, _)| *number == dead.segment);
    if let Some((_, Some(alive))) = segment {
        *alive -= 1;
    }
}

/// Returns true if the entry is a packed image that can be read in full and matches its checksums.
pub(super) fn is_intact(store: &Store, id: ShardId, entry: Entry) -> bool {
    let Place::Pack(record) = entry.place else { return false };
    let file = store.disk.open(&packs::path(record.segment), Access::Cached);
    let image = file.and_then(|file| file.read(record.offset.into(), record.length as usize));
    image.is_ok_and(|image| check_image(id, store.cluster, &image).is_ok())
}
