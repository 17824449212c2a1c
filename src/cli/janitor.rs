//! `okapifs janitor`: runs the process that compacts and re-encodes stripes. An agent starts it if
//! the node has a monitor.

use std::path::PathBuf;

use okapifs_agent::daemon::Daemon;
use okapifs_config::node_dir::NodeDir;
use okapifs_node::run_janitor;

/// Compact and re-encode stripes in the background.
///
/// Compacts stripes that contain dead data, widens narrow stripes and defragments files. Agents
/// start this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The node's directory.
    dir: PathBuf,

    #[command(flatten)]
    daemon: Daemon,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    run_janitor::run(&NodeDir::new(&arguments.dir)?, &arguments.daemon)
}
