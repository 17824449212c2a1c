//! Runs a node's agent, either in its own process or inside `okapifs up`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use tokio::sync::watch;

use super::notify::Notifications;
use super::ports::ANY_PORT;
use super::{mirrors, systemd, units};
use okapifs_agent::daemon::Daemon;
use okapifs_agent::notify::Notifier;
use okapifs_agent::plan::Policy;
use okapifs_agent::{self as agent, Config};
use okapifs_config::address::refuse_wildcard;
use okapifs_config::node_dir::{NodeDir, make_dir};
use okapifs_config::{AgentFile, ConfigFile, MonitorFile, Warnings, find};
use okapifs_runtime::task::JoinSet;
use okapifs_tools::metrics::exporter;

/// Runs the agent of `dir` until `shutdown` turns true. The processes that it started keep running.
pub async fn serve(
    dir: &NodeDir,
    policy: Policy,
    run_file: PathBuf,
    shutdown: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let (listen, metrics) = match AgentFile::for_start(&dir.agent(), &[]) {
        Ok(file) => (file.listen, file.metrics),
        Err(error) => {
            // A typo in this file must not keep the whole node from starting.
            log::error!("{error:#}; the agent uses its last valid settings");
            match AgentFile::last_valid(&dir.agent()) {
                Some(file) => (file.listen, file.metrics),
                None => (listen_without_file(dir)?, None),
            }
        }
    };
    refuse_wildcard(&listen)?;
    make_dir(&dir.run(), 0o755)?;
    make_dir(&dir.logs(), 0o755)?;
    let notifier = match std::env::var_os("NOTIFY_SOCKET") {
        Some(socket) => {
            Notifier::new(Path::new(&socket)).context("NOTIFY_SOCKET is not a socket")?
        }
        None => Notifier::default(),
    };
    let troubles = watch::Sender::default();
    let notifications = Arc::new(Notifications::new(dir.clone(), troubles.subscribe()));
    let config = Config {
        dir: dir.agent(),
        listen,
        credentials: find::credentials(&dir.agent())?,
        monitors: units::monitors(dir)?,
        node: Box::new(units::Units(dir.clone())),
        site: Box::new(units::Units(dir.clone())),
        alerts: Arc::clone(&notifications) as _,
        policy,
        notifier,
        is_machine_stopping: systemd::is_stopping,
    };
    let _metrics = agent::metrics::serve(&dir.run(), "agent".to_owned(), |_| {});
    // These tasks end when this function returns.
    let mut company = JoinSet::new();
    let daemon = Daemon { run_file: Some(run_file), start: None };
    let is_ready = |address, _| {
        // Not earlier: if another agent holds the directory, the file belongs to that agent.
        if let Some(file) = metrics {
            company.spawn(exporter::keep(dir.clone(), file));
        }
        company.spawn(notifications.watch());
        company.spawn(mirrors::keep(dir.clone(), troubles));
        company.spawn(agent::logs::rotate_all(dir.logs()));
        daemon.announce(address);
    };
    agent::run(config, is_ready, shutdown)
        .await
        .with_context(|| format!("the agent of {} cannot run", dir.root().display()))?;
    company.shutdown().await;
    daemon.retract()
}

/// Returns the agent address that this node's monitors have on file, or any port if none has one.
fn listen_without_file(dir: &NodeDir) -> anyhow::Result<String> {
    let names = dir.live_monitors()?;
    let known = names.iter().find_map(|name| MonitorFile::load(&dir.of(name)).ok()?.agent);
    Ok(known.unwrap_or_else(|| ANY_PORT.to_owned()))
}
