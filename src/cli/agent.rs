//! `okapifs agent`: runs the supervisor of a node's processes.

use std::path::PathBuf;

use tokio::sync::watch;

use okapifs_agent::daemon::{Daemon, serving_runtime, until_asked};
use okapifs_config::find;
use okapifs_config::node_dir::{AGENT, NodeDir};
use okapifs_node::{agent, stop};
use okapifs_runtime::task;

/// Run and supervise a node's monitors, servers and mounts.
///
/// The agent restarts any process that dies or hangs. DIR contains monitor-*, server-*, agent,
/// client and mounts.toml, as created by `okapifs init`, `join` or `up`. The agent adopts processes
/// that are already running, and they keep running when it exits. To stop all of them, use `okapifs
/// down DIR`.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The node's directory.
    #[arg(default_value = find::NODE_DIR)]
    dir: PathBuf,

    /// On SIGTERM, shut down all of the node's processes cleanly before exiting.
    #[arg(long)]
    stop_all: bool,

    #[command(flatten)]
    restarts: super::options::Restarts,

    #[command(flatten)]
    daemon: Daemon,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let dir = NodeDir::new(&arguments.dir)?;
    let ready = arguments.daemon.run_file.clone().unwrap_or_else(|| dir.run_file(AGENT));
    task::block_on(&serving_runtime()?, async {
        let (end, shutdown) = watch::channel(false);
        let serving = agent::serve(&dir, arguments.restarts.into(), ready, shutdown);
        until_asked(serving, end).await?
    })?;
    match arguments.stop_all {
        true => stop::units(&dir, dir.started())?.check(),
        false => Ok(()),
    }
}
