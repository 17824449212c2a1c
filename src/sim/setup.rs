//! Sets up the clients, mounts and volumes of a plan.
//!
//! Each mount joins as a client of its own. All programs work below `/home`, which is the subtree
//! of the restricted clients. The first mount is never restricted, because it cleans up.

use std::sync::Arc;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::checker::Checker;
use super::checks::eventually;
use super::cluster::{Cluster, Host};
use super::mount_setup::{HOME, MountSetup};
use okapifs_client::Fs;
use okapifs_client::fs::{Caller, NewInode};
use okapifs_config::{ClientFile, ConfigFile, find};
use okapifs_node::join;
use okapifs_protocol::types::{
    FileKind, Ino, Limit, MonitorGrant, Sealing, TokenGrant, TokenRole, VolumeChanges,
};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::trust::Terms;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::{SeededRandom, world};
use okapifs_tools::admin::tokens;

#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(super) struct VolumeSetup {
    pub(super) encryption: Encryption,
    pub(super) quota_bytes: Option<u64>,
    /// Even a quota that no program reaches makes mounts reserve inodes.
    pub(super) quota_files: Option<u64>,
    /// Its stripes have one data shard.
    is_replicated: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Encryption {
    #[default]
    Inherited,
    Contents,
    Names,
}

impl VolumeSetup {
    pub(super) fn new(random: &SeededRandom) -> Self {
        use Encryption::*;
        Self {
            encryption: [Inherited, Contents, Names, Names, Names][random.below(5) as usize],
            quota_bytes: None,
            quota_files: (random.below(4) == 0).then_some(1 << 20),
            is_replicated: random.below(4) == 0,
        }
    }

    /// Turns an empty directory into a volume.
    pub(super) async fn create(self, cluster: &Cluster, directory: Ino) -> anyhow::Result<()> {
        let changes = VolumeChanges {
            data: self.is_replicated.then_some(1),
            bytes_max: self.quota_bytes.map(Limit::AtMost),
            files_max: self.quota_files.map(Limit::AtMost),
            ..VolumeChanges::default()
        };
        let encrypted = |sealing| Request::CreateEncrypted { directory, changes, sealing };
        let request = match self.encryption {
            Encryption::Inherited => Request::CreateVolume { directory, changes },
            Encryption::Contents => encrypted(Sealing::Contents),
            Encryption::Names => encrypted(Sealing::ContentsAndNames),
        };
        cluster.admin.have_done(&request).await
    }
}

/// Mounts the filesystem again with these setups. Returns the directory for the programs.
pub(super) async fn apply(cluster: &Cluster, setups: &[MountSetup]) -> anyhow::Result<Ino> {
    cluster.save_master_key().await?;
    let make = |fs: Arc<Fs>| async move {
        let new = NewInode { kind: FileKind::Directory, mode: 0o755, rdev: 0, target: Vec::new() };
        fs.make(Caller { uid: 0, gid: 0, umask: 0 }, Ino::ROOT, HOME.as_bytes(), new).await
    };
    let home = cluster.mount(1).call(make).await.context("the mount died")??;
    for (mount, setup) in cluster.mounts().into_iter().zip(setups) {
        let host = cluster.host(&mount.process.machine.name);
        join_as_client(setup, cluster, host).await?;
        mount.call(|fs| async move { fs.shutdown().await }).await;
        host.begin_outage();
        host.state.lock().setup = Some(setup.clone());
        host.end_outage();
        setup.options.iter().for_each(|option| world::get().reached.lock().add_option(option));
    }
    eventually(Checker::Liveness, async || cluster.are_mounted()).await;
    Ok(home.ino)
}

/// Joins the cluster as a client that is named after the machine.
async fn join_as_client(setup: &MountSetup, cluster: &Cluster, host: &Host) -> anyhow::Result<()> {
    let (found, name) = (find::configured(&cluster.dir.client())?, &host.machine.name);
    let (role, policy) = (TokenRole::Client, setup.policy());
    let grant = TokenGrant { role, name: None, policy, monitor: MonitorGrant::Never };
    let (token, _) = tokens::make(&cluster.admin, &found, 60, grant, Terms::default()).await?;
    let keys = join::new_keys(role, false)?;
    let joined = join::ask(&found.monitors[0], &token, name.clone(), &keys).await?;
    join::save(&cluster.dir.of(name), &joined, 0, &keys)?;
    ClientFile { monitors: found.monitors }.save(&cluster.dir.of(name))
}
