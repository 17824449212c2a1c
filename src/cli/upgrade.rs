//! `okapifs upgrade`: switches this machine's processes to the installed binary while the cluster
//! stays in use.

use std::path::PathBuf;

use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_node::upgrade::{self, OnScan};

/// Restart this machine's processes with the newly installed okapifs.
///
/// Run this after you install a new okapifs in place of the old one. It restarts the processes that
/// run an older version: first the agent, then each monitor and server when the cluster can spare
/// it, and then the mounts, which stay in use. The Debian package runs this command automatically.
/// It waits while a restarted server scans its disk, and is safe to repeat at any time. It changes
/// nothing if the running cluster is older than the previous release.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The node's directory, if this machine is a node.
    #[arg(default_value = find::NODE_DIR)]
    dir: PathBuf,

    /// Continue in the background if a server needs a long time to scan its disk.
    #[arg(long)]
    detach: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let on_scan = if arguments.detach { OnScan::Detach } else { OnScan::Wait };
    upgrade::run(&NodeDir::new(&arguments.dir)?, on_scan)
}
