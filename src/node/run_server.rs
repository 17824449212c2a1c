//! Runs a storage server from its directory.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::sync::watch;

use super::{drive, new_server};
use okapifs_agent::daemon::{Daemon, serving_runtime, until_asked};
use okapifs_config::address::refuse_wildcard;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{ConfigFile, ServerFile, Warnings, find, member_disk};
use okapifs_fuse as fuse;
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::wire::servers::{Description, Drive};
use okapifs_runtime::net::recovery;
use okapifs_runtime::task;
use okapifs_server::store::Limits;
use okapifs_server::{self as server, Config, JoinError, RunError};

/// Default of `rebuild_share`: the percentage of its time that a server spends on rebuilding while
/// it serves clients. Clients should keep 90% of their speed, and a client that reads one small
/// block at a time loses somewhat more than this share.
const REBUILD_SHARE: u64 = 7;
/// Default of `packs_bytes`. A start reads all packs, and an SSD reads this much in seconds.
const PACKS_BYTES: u64 = 4 << 30;
/// How long a server that has stopped waits for its remaining disk jobs.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a server checks that its directory still exists.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the server in `dir` until it is asked to end. `overrides` are `KEY=VALUE` settings.
pub fn run(dir: &Path, overrides: &[String], daemon: &Daemon) -> anyhow::Result<()> {
    let file = ServerFile::for_start(dir, overrides)?;
    if file.removed {
        bail!("the server in {0} was removed from the cluster: remove {0}", dir.display());
    }
    refuse_wildcard(file.advertise.as_ref().unwrap_or(&file.listen))?;
    let node = std::path::absolute(dir)?.parent().map(NodeDir::new).transpose()?;
    let node = node.filter(NodeDir::has_agent);
    let description = describe(dir, node.as_ref());
    // This cannot wait until it is needed, because a dead drive can vanish from sysfs.
    let drive = drive::identify(dir, &description.device);
    let config = Config { description, drive, ..config(dir, &file)? };
    block_on(async {
        let ((end, shutdown), dir) = (watch::channel(false), config.dir.clone());
        let _metrics = daemon.serve_metrics(&dir, server::metrics::page);
        if let Some(node) = node {
            task::spawn(pass_on_recoveries(config.credentials.clone(), node));
        }
        let serving = server::run(config, |address, _| daemon.announce(address), shutdown);
        tokio::select! {
            ended = until_asked(serving, end) => note_end(&dir, ended?)?,
            () = until_gone(&dir) => bail!(
                "{} is gone, so this server has stopped: `okapifs status` says what to do next",
                dir.display()
            ),
        }
        daemon.retract()
    })
}

/// Runs a server on a new runtime, and then abandons any jobs that are stuck on its disk.
pub(super) fn block_on<T>(server: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = serving_runtime()?;
    let ended = task::block_on(&runtime, server);
    runtime.shutdown_timeout(LAST_JOBS_TIMEOUT);
    ended
}

/// Returns when the directory or the link to it was removed, or its disk was unmounted lazily. The
/// server can open no file after that, and would only keep the disk busy.
async fn until_gone(dir: &Path) {
    loop {
        tokio::time::sleep(DIRECTORY_CHECK_INTERVAL).await;
        let dir = dir.to_owned();
        let exists = task::blocking(move || member_disk::visit(&dir, |dir| Ok(dir.try_exists()?)));
        // After an error the server stays, because it may still be able to serve some reads.
        if matches!(exists.await, Ok(Ok(false))) {
            return;
        }
    }
}

/// Returns the mountpoint and the device of a member's directory, or empty ones.
pub(crate) fn disk_of(dir: &Path) -> (std::path::PathBuf, String) {
    let disk = fuse::disk_of(dir)
        .inspect_err(|error| log::warn!("the disk of {} is unknown: {error}", dir.display()));
    disk.ok().flatten().unwrap_or_default()
}

fn describe(dir: &Path, node: Option<&NodeDir>) -> Description {
    let (mountpoint, device) = disk_of(dir);
    let client = node.and_then(|node| find::credentials(&node.client()).ok());
    let client = client.map(|client| client.identity().name.clone());
    Description { mountpoint: mountpoint.display().to_string(), device, client, following: None }
}

/// Passes each recovery that the server follows on to the node's agent and client. The new monitor
/// knows only the addresses of servers, and may be at an address that the node has never heard of.
async fn pass_on_recoveries(server: Credentials, node: NodeDir) {
    let mut recoveries = server.watch_recovery();
    recoveries.mark_changed();
    while recoveries.changed().await.is_ok() {
        let Some(signed) = server.recovery() else { continue };
        for home in [node.agent(), node.client()] {
            let adopt = |member: Credentials| Ok(recovery::adopt(&member, &signed)?);
            if let Err(error) = find::credentials(&home).and_then(adopt) {
                log::warn!("{} does not learn of the recovery: {error:#}", home.display());
            }
        }
    }
}

pub fn config(dir: &Path, file: &ServerFile) -> anyhow::Result<Config> {
    Ok(Config {
        dir: std::path::absolute(dir)?,
        listen: file.listen.clone(),
        advertise: file.advertise.clone(),
        domain: file.domain.clone(),
        monitors: file.monitors.clone(),
        credentials: find::credentials_for(dir, file.id()?)?,
        limits: Limits {
            capacity: file.capacity_bytes,
            fast_packs: file.fast.then(|| file.packs_bytes.unwrap_or(PACKS_BYTES)),
        },
        sharers: new_server::sharers(dir)?,
        rebuild_share: u32::try_from(file.rebuild_share.unwrap_or(REBUILD_SHARE)).unwrap_or(100),
        scrub: file.scrub(),
        says_goodbye: false,
        description: Description::default(),
        drive: Drive::default(),
    })
}

/// Returns the path of the file that tells a node's agent that a server was removed.
pub(super) fn removal_mark(node: &NodeDir, server: &std::ffi::OsStr) -> std::path::PathBuf {
    node.run().join(server).with_added_extension("removed")
}

/// Records a removal from the cluster in server.toml, so that the server is not started again.
pub(super) fn note_end(dir: &Path, ended: Result<(), RunError>) -> anyhow::Result<()> {
    if let Err(RunError::Join(JoinError::Removed)) = &ended {
        let record = |dir: &Path| ServerFile::update(dir, |file| file.removed = true);
        // The disk may be dead, so the agent also finds a mark among the node's run files.
        if let (Some(node), Some(name)) = (dir.parent(), dir.file_name())
            && let Err(error) = NodeDir::new(node)
                .and_then(|node| Ok(std::fs::write(removal_mark(&node, name), "")?))
        {
            log::debug!("the removal is not marked for an agent: {error:#}");
        }
        member_disk::visit(dir, record).with_context(|| {
            format!(
                "this server was removed from the cluster, but cannot record that: remove {}",
                dir.display()
            )
        })?;
    }
    ended.with_context(|| format!("the server in {} cannot continue", dir.display()))
}
