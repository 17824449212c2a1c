//! The Controller service of CSI, which creates, expands and deletes volumes.

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use tonic::Status;

use super::access::check;
use super::messages::{
    CapacityRange, Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest,
    ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse, Volume,
};
use super::{Driver, is_static, node, require, split_handle};
use crate::calls::{Error, Operation};
use crate::options;
use okapifs_protocol::types::Limit;
use okapifs_protocol::wire::claims::Stage;
use okapifs_protocol::wire::containers::{Change, Settings};

/// Checks a request, and returns the settings of its volume.
pub(super) fn settings(request: &CreateVolumeRequest) -> Result<Settings, Status> {
    require("a name", !request.name.is_empty())?;
    require("volume_capabilities", !request.volume_capabilities.is_empty())?;
    check(&request.volume_capabilities).map_err(Status::invalid_argument)?;
    if request.volume_content_source.is_some() {
        return Err(Status::invalid_argument(
            "only the okapifs-controller of this release can fill a volume from a source: apply its manifest",
        ));
    }
    let mut settings = options::parse(&request.parameters)?;
    if settings.policy.bytes_max.is_some() {
        return Err(Status::invalid_argument(
            "each claim sets its own size: remove size and quota from the StorageClass",
        ));
    }
    let range = request.capacity_range.clone().unwrap_or_default();
    settings.policy.bytes_max = wanted_bytes(&range)?.map(Limit::AtMost);
    Ok(settings)
}

pub(super) fn create(
    driver: &Driver,
    request: CreateVolumeRequest,
) -> Result<CreateVolumeResponse, Status> {
    let (mut settings, range) = (settings(&request)?, request.capacity_range.unwrap_or_default());
    // CSI allows almost any text as a name.
    let volume_id = match options::is_name(&request.name) {
        true => request.name,
        false => HEXLOWER.encode(digest(&SHA256, request.name.as_bytes()).as_ref()),
    };
    let _operation = begin(driver, &volume_id)?;
    let (_, volume) = driver.volumes.create(&volume_id, settings)?;
    // The volume may have been expanded since, so its present size decides.
    settings.policy.bytes_max = volume.settings.policy.bytes_max;
    match capacity_within(&range, volume.quota_bytes).filter(|_| settings == volume.settings) {
        Some(capacity_bytes) => {
            Ok(CreateVolumeResponse { volume: Some(Volume { capacity_bytes, volume_id }) })
        }
        None => Err(Error::Exists(volume_id).into()),
    }
}

pub(super) fn delete(driver: &Driver, request: DeleteVolumeRequest) -> Result<(), Status> {
    let _operation = begin(driver, &request.volume_id)?;
    if driver.claims.get(&request.volume_id)?.is_some_and(|volume| volume.has_snapshots) {
        return Err(Status::failed_precondition(
            "the volume keeps its files until its snapshots are gone: delete its VolumeSnapshots, and wait for its clones",
        ));
    }
    Ok(driver.volumes.delete(&request.volume_id)?)
}

pub(super) fn expand(
    driver: &Driver,
    request: ControllerExpandVolumeRequest,
) -> Result<ControllerExpandVolumeResponse, Status> {
    let range = request.capacity_range.unwrap_or_default();
    let bytes = wanted_bytes(&range)?.unwrap_or(0);
    require("a capacity_range", bytes > 0)?;
    check(request.volume_capability.as_slice()).map_err(Status::invalid_argument)?;
    let _operation = begin(driver, &request.volume_id)?;
    if split_handle(&request.volume_id).is_some() {
        return Err(Status::invalid_argument(
            "a read-only claim from a snapshot cannot grow: restore the snapshot into a writable claim",
        ));
    }
    if driver.claims.get(&request.volume_id)?.is_some_and(|it| it.stage != Stage::Permanent) {
        return Err(Error::Busy("provisioning".to_owned()).into());
    }
    let (_, volume) = driver.volumes.find(&request.volume_id)?;
    let capacity_bytes = capacity_within(&range, volume.quota_bytes.map(|quota| quota.max(bytes)))
        .ok_or_else(|| {
            Status::out_of_range("the volume is larger than limit_bytes, and cannot shrink")
        })?;
    driver.volumes.change(volume.directory, Change::Grow(bytes))?;
    Ok(ControllerExpandVolumeResponse { capacity_bytes })
}

pub(super) fn validate(
    driver: &Driver,
    request: ValidateVolumeCapabilitiesRequest,
) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
    let ValidateVolumeCapabilitiesRequest { volume_id, volume_capabilities } = request;
    require("a volume_id", !volume_id.is_empty())?;
    require("volume_capabilities", !volume_capabilities.is_empty())?;
    node::open(driver, &volume_id)?;
    let (confirmed, message) = match check(&volume_capabilities) {
        Ok(()) => (Some(Confirmed { volume_capabilities }), String::new()),
        Err(why) => (None, why),
    };
    Ok(ValidateVolumeCapabilitiesResponse { confirmed, message })
}

pub(super) fn begin(driver: &Driver, volume_id: &str) -> Result<Operation, Status> {
    require("a volume_id", !volume_id.is_empty())?;
    if is_static(volume_id) {
        return Err(Status::invalid_argument(
            "the driver never changes a static volume: use `okapifs volume`",
        ));
    }
    Ok(driver.in_progress.begin(format!("another call for the volume {volume_id}"))?)
}

/// Returns the quota for a range, or `None` if the range has no bounds.
fn wanted_bytes(range: &CapacityRange) -> Result<Option<u64>, Status> {
    match (range.required_bytes, range.limit_bytes) {
        (..=-1, _) | (_, ..=-1) => Err(Status::invalid_argument("a capacity must not be negative")),
        (0, 0) => Ok(None),
        (required, limit @ 1..) if required > limit => {
            Err(Status::out_of_range("required_bytes exceeds limit_bytes"))
        }
        (0, bytes) | (bytes, _) => Ok(Some(bytes.cast_unsigned())),
    }
}

/// Returns the capacity to report for this quota, if it satisfies the range.
fn capacity_within(range: &CapacityRange, quota: Option<u64>) -> Option<i64> {
    let bytes = quota.and_then(|quota| i64::try_from(quota).ok());
    let limit = if range.limit_bytes == 0 { i64::MAX } else { range.limit_bytes };
    (range.required_bytes..=limit)
        .contains(&bytes.unwrap_or(i64::MAX))
        .then(|| bytes.unwrap_or(range.required_bytes))
}
