//! Runs a node's janitor process, at a low priority and as a client of its own node.

use anyhow::Context;
use tokio::sync::watch;

use super::domains;
use okapifs_agent as agent;
use okapifs_agent::daemon::{Daemon, serving_runtime, until_asked};
use okapifs_client::{self as client, janitor};
use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_runtime::system::priority;
use okapifs_runtime::task;

pub fn run(dir: &NodeDir, daemon: &Daemon) -> anyhow::Result<()> {
    priority::give_way();
    let cluster = find::configured(&dir.client())?;
    let config = client::Config {
        monitors: cluster.monitors,
        subdir: Vec::new(),
        credentials: cluster.credentials,
        mountpoint: String::new(),
        run_dir: dir.run(),
        config_dir: cluster.config_dir,
        // The agent keeps the monitors' addresses up to date.
        remember: None,
        read_only: false,
        no_atime: true,
        sync_on_close: false,
    };
    task::block_on(&serving_runtime()?, async {
        let _answering = agent::answer(&dir.run())?;
        let _metrics = agent::metrics::serve(&dir.run(), "janitor".to_owned(), |_| {});
        let (end, shutdown) = watch::channel(false);
        let working = janitor::run(config, shutdown);
        task::spawn(domains::unite_in_time(dir.clone()));
        // The janitor is ready at once, because it has nothing to do until the monitors are up.
        daemon.write_run_file(dir.root().display())?;
        until_asked(working, end).await?.context("the janitor cannot continue")
    })?;
    daemon.retract()
}
