//! Runs a monitor from its directory, and records its milestones in monitor.toml.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::sync::watch;

use okapifs_agent::daemon::{Daemon, serving_runtime, until_asked};
use okapifs_config::address::refuse_wildcard;
use okapifs_config::{ConfigFile, MonitorFile, Warnings, find};
use okapifs_monitor::{self as monitor, Bootstrap, Config, Milestone, RunError};
use okapifs_protocol::types::{Incarnation, MonitorId};
use okapifs_runtime::task;

/// Default of `replace_after_s`: how long a monitor may be missing before another replaces it.
const REPLACE_AFTER_S: u64 = 600;
/// Default of `rebuild_after_s`: how long a server may be missing before its shards are rebuilt.
const REBUILD_AFTER_S: u64 = 900;

/// Runs the monitor in `dir` until it is asked to end. `overrides` are `KEY=VALUE` settings.
pub fn run(dir: &Path, overrides: &[String], daemon: &Daemon) -> anyhow::Result<()> {
    let file = MonitorFile::for_start(dir, overrides)?;
    if file.removed {
        bail!(
            "the monitor in {0} was removed from the cluster and cannot come back: remove {0}; `okapifs monitor add` makes another",
            dir.display()
        );
    }
    let config = config(dir, &file, daemon)?;
    refuse_wildcard(&file.listen)?;
    task::block_on(&serving_runtime()?, async {
        let (end, shutdown) = watch::channel(false);
        let _metrics = daemon.serve_metrics(dir, monitor::metrics::page);
        let announcer = daemon.clone();
        let serving = monitor::run(config, move |address| announcer.announce(address), shutdown);
        let ended = until_asked(serving, end).await?;
        if let Err(RunError::Removed { .. } | RunError::Retired { .. }) = &ended {
            // The agent does not start it again.
            MonitorFile::update(dir, |file| file.removed = true)?;
        }
        ended.with_context(|| format!("the monitor in {} cannot continue", dir.display()))?;
        daemon.retract()
    })
}

pub fn config(dir: &Path, file: &MonitorFile, daemon: &Daemon) -> anyhow::Result<Config> {
    let (credentials, bootstrap) = match &file.new_cluster {
        None => (find::credentials(dir)?, None),
        Some(new) => {
            let (cluster, incarnation) = (new.id()?, Incarnation(new.incarnation));
            let bootstrap =
                Bootstrap { cluster, incarnation, width: new.width(), min_copies: new.min_copies };
            (find::credentials_for(dir, cluster)?, Some(bootstrap))
        }
    };
    if file.id.is_none() && bootstrap.is_none() && file.monitors.is_empty() {
        bail!(
            "{} has neither an `id` nor `monitors`: write the addresses of the cluster's monitors into {}",
            dir.display(),
            MonitorFile::NAME
        );
    }
    let (dir, (_, device)) = (dir.to_owned(), super::run_server::disk_of(dir));
    Ok(Config {
        dir: dir.clone(),
        device,
        listen: file.listen.clone(),
        id: file.id.map(MonitorId),
        monitors: file.monitors.clone(),
        agent: file.agent.clone(),
        replace_after: timeout(file.replace_after_s.unwrap_or(REPLACE_AFTER_S)),
        rebuild_after: timeout(file.rebuild_after_s.unwrap_or(REBUILD_AFTER_S)),
        away_max: file.away_max(),
        start: daemon.start.unwrap_or(0),
        hold_level: file.hold_level,
        credentials,
        bootstrap,
        remember: Box::new(move |milestone| {
            remember(&dir, milestone).map_err(|error| io::Error::other(format!("{error:#}")))
        }),
    })
}

/// 0 means no timeout.
fn timeout(seconds: u64) -> Option<Duration> {
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

fn remember(dir: &Path, milestone: Milestone) -> anyhow::Result<()> {
    MonitorFile::update(dir, |file| match milestone {
        Milestone::Member(id) => file.id = Some(id.0),
        Milestone::Founded => file.new_cluster = None,
    })
}
