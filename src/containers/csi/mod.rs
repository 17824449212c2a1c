//! The CSI driver, which runs on each Kubernetes node without sidecars.
//!
//! It serves three sockets: one on which it registers with the kubelet, one with the Node service,
//! and one with the Controller service. The [controller](super::kubernetes) gets only the last, so
//! it cannot give a pod a mount.

pub(super) mod access;
mod bind;
pub(super) mod claim_messages;
mod claim_mounts;
mod claims;
pub(super) mod client;
mod controller;
mod copies;
mod copy_tree;
mod host;
mod membership;
pub(super) mod messages;
mod node;
mod provisioning;
mod registration;
mod routes;
mod snapshots;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::ensure;
use futures::TryFutureExt;
use tokio::sync::Notify;
use tonic::Status;

use super::calls::{self, InProgress, repeat};
use super::mount::SharedMount;
use super::options::is_name;
use super::volumes::{UPKEEP_INTERVAL, Volumes};
use okapifs_runtime::system::files::remove_if_exists;

/// The driver's name in Kubernetes.
pub(super) const NAME: &str = "okapifs";
/// Holds the node's identity.
const STATE_DIR: &str = "/var/lib/okapifs-csi";
const RUN_DIR: &str = "/run/okapifs-csi";
/// The mount's program is in the first of these that allows execution.
const PROGRAM_DIRS: [&str; 3] = [STATE_DIR, "/opt/okapifs-csi", RUN_DIR];
pub(super) const CONTROLLER_SOCKET: &str = "/var/lib/okapifs-csi/controller/csi.sock";

struct Driver {
    node_name: String,
    node_socket: PathBuf,
    volumes: Arc<Volumes>,
    claims: claims::Claims,
    claim_mounts: Arc<claim_mounts::ClaimMounts>,
    copies: Arc<copies::Copies>,
    in_progress: InProgress,
    /// The kubelet's answers to a registration.
    registered: Notify,
    rejected: Notify,
}

/// Serves until SIGTERM. The mount and the pods' bind mounts stay.
pub fn run(
    node_name: &str,
    secret: &Path,
    kubelet_dir: &Path,
    ready_port: Option<u16>,
    mount_options: &[String],
) -> anyhow::Result<()> {
    let secret = membership::Secret::open(secret)?;
    host::enter()?;
    let registration = kubelet_dir.join(registration::SOCKET);
    ensure!(
        registration.parent().is_some_and(Path::is_dir),
        "no kubelet uses {}: set --kubelet-dir in the manifest to the kubelet's --root-dir (MicroK8s has /var/snap/microk8s/common/var/lib/kubelet)",
        kubelet_dir.display()
    );
    let program = host::executable_dir(&PROGRAM_DIRS)?.join("okapifs");
    let mount =
        SharedMount::new(RUN_DIR.as_ref(), program.clone(), mount_options, host::cgroups()?)?;
    host::install(&program)?;
    let cluster =
        membership::start(secret, Path::new(STATE_DIR).join("client"), node_name.to_owned())?;
    let volumes = Volumes::start(cluster, mount)?;
    let claims = claims::Claims(Arc::clone(&volumes));
    let claim_mounts = claim_mounts::ClaimMounts::new(claims.clone(), node_name)?;
    let maintained = Arc::clone(&claim_mounts);
    repeat(UPKEEP_INTERVAL, move || maintained.maintain_all())?;
    let driver = Arc::new(Driver {
        node_name: node_name.to_owned(),
        node_socket: kubelet_dir.join("plugins/okapifs/csi.sock"),
        copies: copies::Copies::new(claims.clone(), Arc::clone(&claim_mounts)),
        volumes,
        claims,
        claim_mounts,
        in_progress: InProgress::default(),
        registered: Notify::new(),
        rejected: Notify::new(),
    });
    calls::serve(async {
        let mut servers = Vec::new();
        for (socket, routes) in [
            (Path::new(CONTROLLER_SOCKET), routes::controller()),
            (&driver.node_socket, routes::node()),
        ] {
            servers.push(
                axum::serve(calls::listen(socket)?, routes.with_state(Arc::clone(&driver)))
                    .into_future(),
            );
        }
        let servers = futures::future::try_join_all(servers).err_into();
        tokio::try_join!(servers, registration::serve(&registration, ready_port, &driver)).map(drop)
    })?;
    Ok(remove_if_exists(&registration)?)
}

/// Fails if a field that the specification requires is missing.
fn require(field: &str, is_given: bool) -> Result<(), Status> {
    is_given
        .then_some(())
        .ok_or_else(|| Status::invalid_argument(format!("the request needs {field}")))
}

/// Splits a snapshot's handle, `VOLUME@SNAPSHOT`, which is also the ID of a read-only claim.
pub(super) fn split_handle(handle: &str) -> Option<(&str, &str)> {
    handle.split_once('@').filter(|(volume, snapshot)| is_name(volume) && is_name(snapshot))
}

/// Returns true for the ID of a static volume, which is the absolute path of an existing directory.
fn is_static(volume_id: &str) -> bool {
    volume_id.starts_with('/')
}
