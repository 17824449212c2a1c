//! Queries about volumes and their usage.

use super::super::fail::Fail;
use super::super::inodes::live;
use super::super::keys;
use super::super::records::{Usage, Volume};
use super::super::txn::{get, scan};
use super::super::usage;
use super::path;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Errno, Ino, VolumeEntry, VolumeId};
use okapifs_protocol::wire::admin::VolumeStatus;
use okapifs_protocol::wire::queries::Space;

/// Returns the volume table that is sent to clients, sorted by id. It is empty before bootstrap.
pub fn volume_entries(read: &dyn Read) -> Result<Vec<VolumeEntry>, StoreError> {
    let found = scan(read, &keys::all::<Volume>());
    found.map(|found| found.map(|(id, volume)| VolumeEntry::new(id, &volume.policy))).collect()
}

/// Returns all volumes that have a path, sorted by path.
pub(crate) fn volumes(read: &dyn Read) -> Result<Vec<VolumeStatus>, StoreError> {
    let mut volumes = Vec::new();
    for found in scan(read, &keys::all::<Volume>()) {
        let (id, Volume { policy, .. }) = found?;
        // A volume whose directory was removed contains only files that are still open.
        let Some(path) = path(read, id.directory())? else { continue };
        let used = usage(read, id)?;
        volumes.push(VolumeStatus {
            id,
            path: String::from_utf8_lossy(&path).into_owned(),
            data: policy.width.data,
            parity: policy.width.parity,
            min_copies: policy.min_copies,
            class: policy.class.name(),
            quota_bytes: policy.bytes_max,
            quota_files: policy.files_max,
            used_bytes: used.bytes,
            reserved_bytes: used.reserved,
            used_files: used.inodes,
        });
    }
    volumes.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(volumes)
}

/// Returns a volume's usage.
pub fn usage(read: &dyn Read, volume: VolumeId) -> Result<Usage, StoreError> {
    usage::of(read, volume)
}

/// The used and free space on a volume's servers, in bytes of user data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fullness {
    /// The approximate bytes stored, including other volumes' bytes.
    pub used_bytes: u64,
    /// The bytes that still fit.
    pub free_bytes: u64,
}

/// Returns the used and free space of an inode's volume, given the fullness of its servers.
///
/// # Errors
///
/// The outer error is a store failure. The inner one means that the inode does not exist.
pub(crate) fn space_of(
    read: &dyn Read,
    ino: Ino,
    fullness: impl FnOnce(&VolumeEntry) -> Fullness,
) -> Result<Result<Space, Errno>, StoreError> {
    super::answered(tell_space(read, ino, fullness))
}

/// Returns a volume's space as far as the state knows it. Only the leader knows how full the
/// servers are, and it calls [`space_of`].
pub(super) fn space(read: &dyn Read, ino: Ino) -> Result<Space, Fail> {
    tell_space(read, ino, |_| Fullness { used_bytes: 0, free_bytes: u64::MAX })
}

/// Computes a volume's space. A quota is capped at the available space, because users want to know
/// how much fits.
fn tell_space(
    read: &dyn Read,
    ino: Ino,
    fullness: impl FnOnce(&VolumeEntry) -> Fullness,
) -> Result<Space, Fail> {
    let id = live(read, ino)?.volume;
    let policy = get(read, &keys::volume(id))?.ok_or(Errno::Stale)?.policy;
    let used = usage(read, id)?;
    let Fullness { used_bytes, free_bytes } = fullness(&VolumeEntry::new(id, &policy));
    let (total_bytes, free_bytes) = match policy.bytes_max {
        Some(most) => (
            most.min(used.bytes.saturating_add(free_bytes)),
            most.saturating_sub(used.bytes).min(free_bytes),
        ),
        None => (used_bytes.saturating_add(free_bytes), free_bytes),
    };
    Ok(Space {
        total_bytes,
        free_bytes,
        inodes: used.inodes,
        inodes_free: policy.files_max.map(|most| most.saturating_sub(used.inodes)),
    })
}
