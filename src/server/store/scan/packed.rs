//! The scan of the pack segments.
//!
//! An unsealed segment is checked block by block, its torn images are marked dead, and then it is
//! sealed, because a process never appends to a segment that another one started.

use std::io;

use super::{Found, entry, id_of, if_possible, list};
use crate::codec::shard::BadShard;
use crate::env::disk::{Access, Disk, is_damage};
use crate::env::sometimes;
use crate::server::store::Store;
use crate::server::store::index::{Entry, Place, Record};
use crate::server::store::packs::{self, PACKS};
use crate::server::store::segment::{self, ImageState};

/// Returns the numbers of all segments, in ascending order.
pub(super) fn segments(disk: &dyn Disk) -> io::Result<Vec<u32>> {
    let items = list(disk, PACKS)?;
    Ok(items.iter().filter_map(|item| packs::parse_name(&item.name)).collect())
}

/// Adds a segment's shards to the index, marks its torn images as dead, and seals it.
pub(super) fn scan(store: &Store, number: u32, found: &mut Found) -> io::Result<()> {
    let (disk, cluster) = (&*store.disk, store.cluster);
    let path = packs::path(number);
    let opened = disk.open(&path, Access::Cached).and_then(|file| {
        if_possible(file.sync())?;
        if !segment::is_sealed(&*file)? {
            // A sync of this segment may have failed in the process that wrote it.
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
            // Record the segment anyway, so that its number is not reused.
            found.segments.push((number, 0));
            return Ok(());
        }
        opened => opened?,
    };
    for range in &contents.debris {
        log::warn!("{path}: bytes {} to {} are not a shard", range.start, range.end);
    }
    // A segment with unrecognized data is never removed. The data may be damaged, or come from a
    // newer release.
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
                let before =
                    store.index.write().insert(id, entry(&image.header, Place::Pack(record)));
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
        // The disk may be full. A missing seal only makes the next start read the whole segment
        // again.
        log::warn!("{path} stays without a seal: {error}");
    }
    found.segments.push((number, alive));
    Ok(())
}

/// Marks the older image as dead if a shard is found twice, which happens when a damaged shard was
/// put again.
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
