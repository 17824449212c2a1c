//! The scan of the large shards, which have a file each.
//!
//! Files with temporary names come from puts that were never acknowledged, and are removed. A file
//! that is truncated, damaged or foreign is quarantined.

use std::io;

use super::{Retry, entry, id_of, if_possible, list_or_retry, packed};
use crate::store::Store;
use crate::store::deletion::Stray;
use crate::store::files::{self, QUARANTINE, SHARDS, TEMPORARY};
use crate::store::index::{Entry, Place};
use okapifs_protocol::codec::shard::BadShard;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::disk::{Access, Disk, is_damage};

pub(super) fn directories(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let items = disk.list(SHARDS)?.into_iter().filter(|item| item.is_dir);
    Ok(items.map(|item| format!("{SHARDS}/{}", item.name)).collect())
}

/// Moves intact files back from the quarantine. A bad cable may have made them look unreadable.
pub(super) fn empty_quarantine(store: &Store) -> io::Result<()> {
    for item in list_or_retry(store, QUARANTINE, Retry::Directory(QUARANTINE.to_owned()))? {
        let Some(id) = files::parse_name(&item.name) else { continue };
        if let Err(error) = take_back(store, id) {
            log::warn!("{QUARANTINE}/{} stays there for now: {error}", item.name);
            store.retry_later(Retry::File(id));
        }
    }
    Ok(())
}

/// Moves a file back from the quarantine if it is intact, unless the shard has a file again.
pub(super) fn take_back(store: &Store, id: ShardId) -> io::Result<()> {
    let (aside, path) = (files::quarantined_path_of(id), files::path_of(id));
    match store.disk.open(&path, Access::Cached) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened.map(|_| store.add_stray(id, Stray::Quarantine)),
    }
    if examine(store, &aside, id)?.is_ok() {
        // The move into the quarantine may not be durable yet, and must not reach the disk second.
        store.disk.sync_dir(QUARANTINE)?;
        store.disk.rename(&aside, &path)?;
        log::info!("{aside} is whole: it is {path} again");
    }
    Ok(())
}

/// Adds a directory's shards to the index as unread, and syncs the directory.
pub(super) fn list_directory(store: &Store, dir: &str) -> io::Result<()> {
    for item in list_or_retry(store, dir, Retry::Directory(dir.to_owned()))? {
        let path = format!("{dir}/{}", item.name);
        if item.name.ends_with(TEMPORARY) {
            if_possible(store.disk.remove(&path))?;
            continue;
        }
        let Some(id) = files::parse_name(&item.name).filter(|id| files::path_of(*id) == path)
        else {
            log::warn!("{path} is not a shard, or not in its directory; it is left alone");
            continue;
        };
        let known = store.index.read().get_any(id);
        match known {
            // The shard was put into a pack while the filesystem had damaged this file.
            Some(entry) if packed::is_intact(store, id, entry) => {
                if store.files.remove(&[id]).is_empty() {
                    store.retry_later(Retry::File(id));
                }
            }
            // This file may be the only intact copy.
            Some(_) => store.add_stray(id, Stray::File),
            None => {
                store.index.write().insert(id, Entry::unread(Place::File { inode: item.inode }));
            }
        }
    }
    if_possible(store.disk.sync_dir(dir))
}

/// Reads an unread shard's head into the index. Returns false if the file was quarantined instead.
pub(super) fn read_head(store: &Store, id: ShardId, place: Place) -> io::Result<bool> {
    let why = match open_by_name(store, id) {
        Ok(Ok(entry)) => {
            // Keep the inode number from the directory listing, which the next scan compares. On
            // some filesystems, it differs from the number that the file reports.
            store.index.write().insert(id, Entry { place, ..entry });
            return Ok(true);
        }
        Ok(Err(why)) => why,
        Err(error) if is_damage(&error) || error.kind() == io::ErrorKind::NotFound => {
            store.retry_later(Retry::File(id));
            format!("{} ({error})", BadShard::Unreadable)
        }
        Err(error) => return Err(error),
    };
    let (disk, path) = (&store.disk, files::path_of(id));
    log::error!("{path} goes into {QUARANTINE}: {why}");
    store.index.write().remove(id);
    store.files.forget(id);
    match disk.rename(&path, &files::quarantined_path_of(id)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        renamed => if_possible(renamed)?,
    }
    if_possible(disk.sync_dir(QUARANTINE))?;
    if_possible(disk.sync_dir(&files::directory(files::directory_of(id))))?;
    Ok(false)
}

/// Returns false if a shard's file differs from its cached entry. A read error is not a difference,
/// because it may pass, and a scan without the cache takes hours.
pub(super) fn agrees_with_cache(store: &Store, id: ShardId, cached: Entry) -> io::Result<bool> {
    match open_by_name(store, id) {
        Err(error) if is_damage(&error) => {
            store.remember_damage(id);
            Ok(true)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        read => Ok(read?.is_ok_and(|read| Entry { place: cached.place, ..read } == cached)),
    }
}

/// Describes a large shard from its file alone. The inner error says why the file is unusable.
pub(in crate::store) fn open_by_name(
    store: &Store,
    id: ShardId,
) -> io::Result<Result<Entry, String>> {
    examine(store, &files::path_of(id), id)
}

/// Reads the head of a large shard. The inner error says why the file is not that shard.
fn examine(store: &Store, path: &str, id: ShardId) -> io::Result<Result<Entry, String>> {
    let file = store.disk.open(path, Access::Cached)?;
    let length = file.length()?;
    let head = match files::read_head(&*file, 0)? {
        Ok(head) => head,
        // A newer release wrote this shard. It is not damaged, so it must not be quarantined.
        Err(error @ BadShard::Version(_)) => {
            return Err(io::Error::other(format!("{path}: {error}")));
        }
        Err(error) => return Ok(Err(error.to_string())),
    };
    let header = head.header;
    let need = u64::from(header.image_bytes());
    Ok(if header.ident.cluster != store.cluster {
        Err(format!("it belongs to cluster {}", header.ident.cluster))
    } else if id_of(&header) != id {
        Err("its name is another shard's".into())
    } else if length != need {
        Err(BadShard::CutOff { have: length, need }.to_string())
    } else {
        Ok(entry(&header, Place::File { inode: file.inode()? }))
    })
}
