//! Creates, finds and deletes snapshots for the controller. Each call takes `VOLUME@SNAPSHOT`.

use tonic::Status;

use super::claim_messages::SnapshotStatus;
use super::{Driver, split_handle};
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::claims::Change;

pub(super) fn create(driver: &Driver, handle: String) -> Result<SnapshotStatus, Status> {
    let (volume, name) = split(&handle)?;
    let directory = driver.claims.find(volume)?.container.directory;
    let absent_mounts = driver.claims.change(directory, Change::CreateSnapshot(name.to_owned()))?;
    Ok(SnapshotStatus { warning: warning(&absent_mounts), ..find(driver, handle)? })
}

pub(super) fn find(driver: &Driver, handle: String) -> Result<SnapshotStatus, Status> {
    let (volume, name) = split(&handle)?;
    let found = driver.claims.find_snapshot(&driver.claims.find(volume)?, name)?;
    Ok(SnapshotStatus {
        creation_time: found
            .time
            .seconds
            .saturating_mul(1_000_000_000)
            .saturating_add(found.time.nanos.into()),
        restore_size: found.size.restore_bytes,
        warning: None,
    })
}

/// Succeeds if the handle names no snapshot, so that a refused VolumeSnapshot can be deleted.
pub(super) fn delete(driver: &Driver, handle: String) -> Result<(), Status> {
    if let Some((volume, name)) = split_handle(&handle)
        && let Some(volume) = driver.claims.get(volume)?
    {
        driver
            .claims
            .change(volume.container.directory, Change::DeleteSnapshot(name.to_owned()))?;
    }
    Ok(())
}

pub(super) fn warning(absent_mounts: &[String]) -> Option<String> {
    (!absent_mounts.is_empty()).then(|| format!(
        "unsynced writes may be missing, because these mounts are disconnected: {}. If they use the claim, repeat this when they are back",
        listed(absent_mounts)
    ))
}

fn split(handle: &str) -> Result<(&str, &str), Status> {
    split_handle(handle).ok_or_else(|| {
        Status::invalid_argument(format!(
            "{handle:?} is not a snapshot's handle: write VOLUME@SNAPSHOT"
        ))
    })
}
