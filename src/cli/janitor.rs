//! `okapifs janitor`: runs the process that compacts and re-encodes stripes. An agent starts it if
//! the node has a monitor.

use std::path::PathBuf;

use anyhow::Context;
use tokio::sync::watch;

use crate::agent;
use crate::agent::daemon::{retract, serving_runtime, until_asked};
use crate::agent::metrics::tell;
use crate::agent::processes::Running;
use crate::client::{self, janitor};
use crate::config::find;
use crate::config::node_dir::NodeDir;
use crate::env::system::priority;
use crate::node::domains;

/// Compact and re-encode stripes in the background.
///
/// Compacts stripes that contain dead data, widens narrow stripes and defragments files. Agents
/// start this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The node's directory.
    dir: PathBuf,

    /// Write {pid, started, address, start} to this file once the process is ready.
    #[arg(long, value_name = "FILE")]
    ready: Option<PathBuf>,

    /// The sequence number that the agent gave this start.
    #[arg(long, value_name = "N", default_value_t = 0)]
    start: u64,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    priority::give_way();
    let dir = NodeDir::new(&arguments.dir)?;
    let cluster = find::configured(&dir.client())?;
    let config = client::Config {
        monitors: cluster.monitors,
        subdir: Vec::new(),
        credentials: cluster.credentials,
        mountpoint: String::new(),
        run_dir: dir.run(),
        config_dir: cluster.config_dir,
        // Its agent does.
        remember: None,
        read_only: false,
        no_atime: true,
        sync_on_close: false,
    };
    serving_runtime()?.block_on(async {
        let _answering = agent::answer(&dir.run())?;
        let _telling = tell(Some(&dir.run()), "janitor".to_owned(), |_| {});
        let (end, shutdown) = watch::channel(false);
        let working = janitor::run(config, shutdown);
        tokio::spawn(domains::unite_in_time(dir.clone()));
        // It works as soon as it runs: until there are monitors there is nothing to do.
        if let Some(path) = &arguments.ready {
            Running::this_process(dir.root().display().to_string(), arguments.start)
                .and_then(|this| this.write(path))
                .with_context(|| format!("{} cannot be written", path.display()))?;
        }
        until_asked(working, end).await?.context("the janitor cannot continue")
    })?;
    retract(arguments.ready.clone())
}
