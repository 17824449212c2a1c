//! The Node service of CSI, which gives pods bind mounts of their volumes.
//!
//! The mount table is its only state. Repeating a publication and unpublishing therefore work after
//! a restart of the driver, and while the cluster is unreachable.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::OFlags;
use rustix::mount::MountAttrFlags;
use tonic::Status;

use super::access::Access;
use super::messages::{
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, VolumeAtPath, VolumeUsage,
};
use super::{Driver, bind, claim_mounts, is_static, require, split_handle};
use crate::calls::{Error, Operation};
use crate::mount::shown_by;
use crate::options::is_name;
use okapifs_fuse::{self as fuse, MountEntry};
use okapifs_protocol::wire::claims::Stage;
use okapifs_runtime::system::beneath::{Dir, PathError};

/// The units of [`VolumeUsage`].
const BYTES: i32 = 1;
const INODES: i32 = 2;
/// The group may do everything, and new files inherit it.
const GROUP_MODE: u32 = 0o2070;

pub(super) fn publish(driver: &Driver, request: NodePublishVolumeRequest) -> Result<(), Status> {
    let (id, target) = (&request.volume_id, resolve(&request.volume_id, &request.target_path)?);
    require("a volume_capability", request.volume_capability.is_some())?;
    let mut access = Access::of(&request.volume_capability.unwrap_or_default())
        .map_err(Status::failed_precondition)?;
    if request.readonly || split_handle(id).is_some() {
        access.flags |= MountAttrFlags::MOUNT_ATTR_RDONLY;
    }
    let _operation = begin(driver, &target)?;
    let shared = driver.volumes.shared.mount.entry().map_err(Error::from)?;
    let Some(present) = fuse::mounted_at(&target)? else {
        let _exclusive = access.is_exclusive.then(|| be_only_user(driver, id)).transpose()?;
        return attach(driver, id, &target, &access);
    };
    if !shows(driver, &present, id) || !access.is_given_by(&present.mount_options) {
        return Err(Status::already_exists(format!(
            "{} has another volume or other options: unpublish it first",
            target.display()
        )));
    }
    if shared.is_some_and(|shared| shared.device == present.device)
        || is_served_by_own_mount(driver, id, &present)?
    {
        return Ok(());
    }
    // The mount has died or was replaced, and a container that restarts needs the new one. After an
    // error that sounds final, the kubelet would try to clean up beneath the running pod.
    let repaired =
        drop_subpaths(&present.device).and_then(|()| attach(driver, id, &target, &access));
    repaired.map_err(|error| Status::unavailable(error.message()))
}

pub(super) fn unpublish(driver: &Driver, request: VolumeAtPath) -> Result<(), Status> {
    let target = resolve(&request.volume_id, &request.path)?;
    let _operation = begin(driver, &target)?;
    // The directory of a static volume may have been renamed since.
    if !is_static(&request.volume_id)
        && fuse::mounted_at(&target)?
            .is_some_and(|entry| !shows(driver, &entry, &request.volume_id))
    {
        return Err(not_published(&request));
    }
    bind::remove(&target).map_err(|error| {
        Status::internal(format!("{} cannot be removed: {error}", target.display()))
    })?;
    if may_have_own_mount(&request.volume_id) {
        driver.claim_mounts.release(&request.volume_id).map_err(Error::from)?;
    }
    Ok(())
}

pub(super) fn usage(
    driver: &Driver,
    request: VolumeAtPath,
) -> Result<NodeGetVolumeStatsResponse, Status> {
    let target = resolve(&request.volume_id, &request.path)?;
    // This call blocks during an outage, and must not keep the pod from being removed.
    let _operation =
        driver.in_progress.begin(format!("another query about {}", target.display()))?;
    fuse::mounted_at(&target)?
        .filter(|entry| shows(driver, entry, &request.volume_id))
        .ok_or_else(|| not_published(&request))?;
    let space = rustix::fs::statvfs(&target).map_err(std::io::Error::from)?;
    let usage = |unit: i32, size: u64, total: u64, free: u64| {
        let [total, available] = [total, free]
            .map(|count| i64::try_from(count.saturating_mul(size)).unwrap_or(i64::MAX));
        VolumeUsage { available, total, used: total - available, unit }
    };
    Ok(NodeGetVolumeStatsResponse {
        usage: vec![
            usage(BYTES, space.f_frsize, space.f_blocks, space.f_bavail),
            usage(INODES, 1, space.f_files, space.f_ffree),
        ],
    })
}

/// Opens the directory of a dynamic or a static volume.
pub(super) fn open(driver: &Driver, id: &str) -> Result<Dir, Status> {
    if !is_static(id) {
        return Ok(driver.volumes.open(&driver.volumes.find(id)?.0, id)?);
    }
    require(
        "a volume_id without ..",
        Path::new(id).components().all(|part| part != Component::ParentDir),
    )?;
    driver.volumes.open(&driver.volumes.list(None)?, id).map_err(|error| match error {
        Error::NotFound(_) => Status::not_found(format!("the filesystem has no directory {id:?}: create it, or give a path without symbolic links")),
        other => other.into(),
    })
}

/// Returns true if a bind mount belongs to the volume's own mount, and that is running.
fn is_served_by_own_mount(driver: &Driver, id: &str, bound: &MountEntry) -> Result<bool, Error> {
    if !may_have_own_mount(id) {
        return Ok(false);
    }
    let own = driver.claim_mounts.lock(id)?;
    Ok(own.mount.entry()?.is_some_and(|it| it.device == bound.device) && own.running()?.is_some())
}

fn may_have_own_mount(id: &str) -> bool {
    is_name(id) || split_handle(id).is_some()
}

fn attach(driver: &Driver, id: &str, target: &Path, access: &Access) -> Result<(), Status> {
    let (snapshot, volume) = (split_handle(id), driver.claims.get(id)?);
    if volume.as_ref().is_some_and(|volume| volume.stage != Stage::Permanent) {
        return Err(Status::unavailable(format!(
            "{id} is still being provisioned: check the okapifs-controller pods"
        )));
    }
    if snapshot.is_none() && !volume.is_some_and(|volume| volume.is_single_node) {
        return bind_to(&open(driver, id)?, id, target, access);
    }
    let own = driver.claim_mounts.lock(id)?;
    let volume = driver.claims.find(snapshot.map_or(id, |(volume, _)| volume))?;
    if let Some((_, name)) = snapshot {
        // The snapshot may have been deleted since this node mounted it.
        driver.claims.find_snapshot(&volume, name)?;
    }
    let root = match (own.running()?, snapshot) {
        (Some(root), _) => root,
        (None, Some((_, name))) => own.start(&volume, &format!("snapshot={name}"))?,
        (None, None) => own.start_holding(&volume, "")?,
    };
    bind_to(&root, id, target, access)
}

fn bind_to(dir: &Dir, id: &str, target: &Path, access: &Access) -> Result<(), Status> {
    if let Some(group) = access.group.filter(|_| !access.is_read_only() && !is_static(id)) {
        give_to_group(dir, group).map_err(Error::from)?;
    }
    bind::attach(dir, target, access).map_err(|error| {
        Status::internal(format!("{id} cannot be mounted on {}: {error}", target.display()))
    })
}

/// Removes the kubelet's own bind mounts of a replaced filesystem. It makes them again when a
/// container with a `subPath` starts, but fails on dead ones.
fn drop_subpaths(device: &str) -> Result<(), Status> {
    for entry in MountEntry::all()? {
        if entry.device == device && entry.mountpoint.iter().any(|name| name == "volume-subpaths") {
            bind::detach(&entry.mountpoint)?;
        }
    }
    Ok(())
}

/// Applies `fsGroup` to the top directory only.
fn give_to_group(dir: &Dir, group: u32) -> Result<(), PathError> {
    let (file, before) = (dir.file("", OFlags::DIRECTORY)?, dir.metadata("")?);
    if before.gid() != group || before.mode() & GROUP_MODE != GROUP_MODE {
        fchown(&file, None, Some(group)).map_err(dir.error(""))?;
        file.set_permissions(Permissions::from_mode(before.mode() | GROUP_MODE))
            .map_err(dir.error(""))?;
    }
    Ok(())
}

/// Fails if another pod on this node has the volume, or is getting it.
fn be_only_user(driver: &Driver, id: &str) -> Result<Operation, Status> {
    let operation = driver.in_progress.begin(format!("another publication of {id}"))?;
    let is_user = |entry: &MountEntry| !claim_mounts::is_own(entry) && shows(driver, entry, id);
    if MountEntry::all()?.iter().any(is_user) {
        return Err(Status::failed_precondition(format!(
            "the access mode of {id} allows one pod: stop the other pod first"
        )));
    }
    Ok(operation)
}

fn shows(driver: &Driver, entry: &MountEntry, id: &str) -> bool {
    // The mount table does not name the snapshot, but only a snapshot's own mount is read-only,
    // unless all mounts are.
    let volume = split_handle(id).map_or(id, |(volume, _)| volume);
    let is_snapshot = !is_static(id)
        && Path::new(&entry.source).ends_with(volume)
        && entry.filesystem_options.starts_with("ro,");
    entry.is_okapifs()
        && (is_snapshot == (volume != id) || driver.volumes.shared.is_read_only())
        && shown_by(entry).is_ok_and(|path| path.ends_with(volume))
}

/// Checks the fields that every call has, and returns the path as the mount table would show it.
fn resolve(id: &str, path: &str) -> Result<PathBuf, Status> {
    require("a volume_id", !id.is_empty())?;
    require("an absolute path", path.starts_with('/'))?;
    // Nothing is mounted in a directory that does not exist.
    Ok(fuse::resolve(path.as_ref()).unwrap_or_else(|_| path.into()))
}

fn begin(driver: &Driver, target: &Path) -> Result<Operation, Error> {
    driver.in_progress.begin(format!("another call for {}", target.display()))
}

fn not_published(VolumeAtPath { volume_id, path }: &VolumeAtPath) -> Status {
    Status::not_found(format!("the volume {volume_id} is not published at {path}"))
}
