//! Serves the controller's calls about provisional volumes and holds.

use std::cell::Cell;

use tonic::Status;

use super::claim_messages::{ClaimedVolume, ClaimedVolumes, Progress, Provision};
use super::{Driver, controller, snapshots, split_handle};
use crate::calls::Error;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::claims::{Change, NewVolume, Stage, Volume};
use okapifs_text::print;

/// Creates a provisional volume, and starts to fill it.
pub(super) fn provision(driver: &Driver, request: Provision) -> Result<Progress, Status> {
    let Provision { volume, claim, is_single_node, source } = request;
    let settings = controller::settings(&volume)?;
    let _operation = controller::begin(driver, &volume.name)?;
    let source = source.map(|handle| resolve(driver, &handle)).transpose()?;
    let (new, warning) = (NewVolume { settings, claim, is_single_node, source }, Cell::new(None));
    match driver.claims.find(&volume.name) {
        Err(Error::NotFound(_)) => {
            driver.volumes.create_with(&volume.name, &|directory| {
                let absent_mounts =
                    driver.claims.change(directory, Change::Create(Box::new(new.clone())))?;
                warning.set(snapshots::warning(&absent_mounts));
                Ok(())
            })?;
        }
        found => drop(found?),
    }
    Ok(Progress { warning: warning.take(), ..fill(driver, volume.name)? })
}

/// Continues to fill an existing volume. The progress is rounded, because it becomes an event.
pub(super) fn fill(driver: &Driver, name: String) -> Result<Progress, Status> {
    let volume = driver.claims.find(&name)?;
    let Stage::Unfilled(source) = volume.stage else { return Ok(Progress::default()) };
    driver.copies.start(&name)?;
    let tenths = (volume.container.used_bytes / source.used_bytes.div_ceil(10).max(1)).min(9);
    let unfinished = format!("copied {} % of {}", tenths * 10, print::bytes(source.used_bytes));
    Ok(Progress { unfinished: Some(unfinished), warning: None })
}

pub(super) fn list(driver: &Driver, (): ()) -> Result<ClaimedVolumes, Status> {
    let describe = |volume: Volume| ClaimedVolume {
        name: volume.container.name,
        claim: volume.claim,
        is_provisional: volume.stage != Stage::Permanent,
        generation: volume.generation,
        is_recallable: volume.holder.as_ref().is_some_and(|holder| holder.is_recallable),
        holder: volume.holder.map(|holder| holder.node),
    };
    Ok(ClaimedVolumes { volumes: driver.claims.list(None)?.into_iter().map(describe).collect() })
}

pub(super) fn bind(
    driver: &Driver,
    ClaimedVolume { name, claim, .. }: ClaimedVolume,
) -> Result<(), Status> {
    let is_due = |volume: &Volume| volume.claim != claim || volume.stage != Stage::Permanent;
    change(driver, driver.claims.get(&name)?.filter(is_due), Change::Bind(claim))
}

/// The upkeep removes the files.
pub(super) fn discard(driver: &Driver, name: String) -> Result<(), Status> {
    change(driver, driver.claims.get(&name)?, Change::Discard)
}

pub(super) fn set_recallable(driver: &Driver, volume: ClaimedVolume) -> Result<(), Status> {
    let ClaimedVolume { name, generation, is_recallable, .. } = volume;
    change(driver, driver.claims.get(&name)?, Change::SetRecallable { generation, is_recallable })
}

fn change(driver: &Driver, volume: Option<Volume>, change: Change) -> Result<(), Status> {
    if let Some(volume) = volume {
        driver.claims.change(volume.container.directory, change)?;
    }
    Ok(())
}

fn resolve(driver: &Driver, source: &str) -> Result<(Ino, Option<String>), Error> {
    let (volume, snapshot) = split_handle(source)
        .map_or((source, None), |(volume, name)| (volume, Some(name.to_owned())));
    Ok((driver.claims.find(volume)?.container.directory, snapshot))
}
