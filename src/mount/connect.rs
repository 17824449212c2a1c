//! Connects a new mount to the monitors, and decides how long to wait for them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;

use super::lifeline::State;
use super::options::Options;
use super::request::{Launch, Request};
use okapifs_client::journal::Journal;
use okapifs_client::{self as client, ConnectError, Fs, View};
use okapifs_config::find::Cluster;
use okapifs_config::{ClientFile, ConfigFile, edit};
use okapifs_protocol::types::{Incarnation, Ino};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::net::monitors::MonitorLinks;

/// Tells a successor the inode of the mounted directory. After a downgrade, it would refuse a new
/// argument.
pub(super) const ROOT_VARIABLE: &str = "OKAPIFS_PREDECESSOR_ROOT";
/// How long the monitors may take to serve a mount that no agent supervises.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long only the monitors named in the source are tried.
const HEAD_START: Duration = Duration::from_secs(1);
/// The pause between the attempts of a supervised mount.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
#[error(
    "no monitor at {0} could serve the mount within {seconds} s: check that one runs there, and that a majority of the monitors is up",
    seconds = CONNECT_TIMEOUT.as_secs()
)]
struct NoService(String);

/// Returns true if [`connect`] failed for a reason that may be temporary.
pub(super) fn is_out_of_reach(error: &anyhow::Error) -> bool {
    error.is::<NoService>() || error.downcast_ref().is_some_and(may_pass)
}

fn may_pass(error: &ConnectError) -> bool {
    match error {
        ConnectError::Unreachable(error) => error.may_pass(),
        ConnectError::Expired(error) => error.may_pass(),
        other => matches!(other, ConnectError::Refused(Refusal::NoLeader)),
    }
}

/// `others` are the monitors to try if those of `cluster` do not answer.
pub(super) async fn connect(
    request: &Request<'_>,
    cluster: Cluster,
    others: Vec<String>,
    at: &Path,
) -> anyhow::Result<Arc<Fs>> {
    let Request { options, source, .. } = request;
    let monitors = cluster.monitors.join(", ");
    let mut config = config(request, cluster, at)?;
    let root = std::env::var(ROOT_VARIABLE).ok().filter(|_| request.launch == Launch::Successor);
    let view =
        View { root: root.and_then(|ino| ino.parse().ok()).map(Ino), ..options.view.clone() };
    let cannot = || format!("{} cannot be mounted", source.text);
    if request.is_supervised() {
        return connect_when_possible(&config, &view, options).await.with_context(cannot);
    }
    let connecting = async {
        if !others.is_empty() && are_unreachable(&config).await {
            config.monitors.extend(others);
        }
        Fs::connect_with(config, &view, options.memory()).await
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.with_context(cannot),
        Err(_) => Err(NoService(monitors).into()),
    }
}

/// Builds the client of a daemon that its keeper has started.
pub(super) fn restart(
    request: &Request<'_>,
    mut cluster: Cluster,
    others: Vec<String>,
    state: &State,
) -> anyhow::Result<Arc<Fs>> {
    cluster.monitors.extend(others);
    let config = config(request, cluster, request.mountpoint)?;
    let journal =
        Journal::open(state.journal.try_clone()?).context("the journal cannot be read")?;
    let options = &request.options;
    Ok(Fs::restart(config, &options.view, options.memory(), journal, state.run_lock.try_clone()?)?)
}

fn config(request: &Request<'_>, cluster: Cluster, at: &Path) -> anyhow::Result<client::Config> {
    let Request { options, source, .. } = request;
    Ok(options.configure(client::Config {
        monitors: cluster.monitors,
        subdir: source.subdir.clone(),
        credentials: cluster.credentials,
        mountpoint: at.to_string_lossy().into_owned(),
        run_dir: request.run_dir()?,
        remember: Some(remember_monitors(cluster.config_dir.join(ClientFile::NAME))),
        config_dir: cluster.config_dir,
        read_only: false,
        no_atime: false,
        sync_on_close: false,
    }))
}

/// Whether none of the monitors named in the source answers promptly. One that refuses this client
/// has answered: its refusal must reach the user, who may have named the wrong cluster.
async fn are_unreachable(config: &client::Config) -> bool {
    let credentials = config.credentials.clone();
    let (links, _notices) = MonitorLinks::start(&config.monitors, credentials, Incarnation(0));
    match links.connected_at_once(HEAD_START).await {
        Err(error) if error.may_pass() => {
            log::warn!("{error}; also trying the other monitors in the configuration");
            true
        }
        _ => false,
    }
}

/// Returns a callback that keeps the monitor addresses in a client's file up to date. On a node,
/// the agent does this as well.
fn remember_monitors(file: PathBuf) -> client::Remember {
    Arc::new(move |monitors| match edit::learn_addresses(&file, "monitors", monitors) {
        Ok(true) => log::info!("{}: the monitors are at {}", file.display(), monitors.join(", ")),
        Ok(false) => {}
        // The file may be read-only on purpose.
        Err(error) => log::debug!("the addresses of the monitors are not kept: {error:#}"),
    })
}

/// Waits for the monitors indefinitely, because the machines of a cluster boot in any order.
async fn connect_when_possible(
    config: &client::Config,
    view: &View,
    options: &Options,
) -> Result<Arc<Fs>, ConnectError> {
    let mut is_complaining = false;
    loop {
        let error = match Fs::connect_with(config.clone(), view, options.memory()).await {
            Err(error) if may_pass(&error) => error,
            connected => return connected,
        };
        if !std::mem::replace(&mut is_complaining, true) {
            log::warn!("waiting for the monitors: {error}");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
