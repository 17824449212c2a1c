//! `okapifs down`: shuts down all processes of a node cleanly, starting with its agent.

use std::path::PathBuf;

use super::defaults;
use okapifs_config::node_dir::NodeDir;
use okapifs_node::{shutdown, stop, systemd};
use okapifs_text::print;
use okapifs_tools::admin;
use okapifs_tools::metrics::exporter;

/// Unmount and stop all processes of a node or local cluster.
///
/// Stops everything that runs from DIR, starting with the agent. Each mount first saves its data,
/// or parks it on this machine. The command exits with status 1 if a mount can do neither. A cluster
/// that is only seconds old first completes its metadata backup. While the machine shuts down, the
/// command waits up to 90 s for other nodes that are shutting down to unmount.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The directory that was given to `okapifs up` or `okapifs agent` [default: the one from
    /// --cluster, or the only one that runs].
    dir: Option<PathBuf>,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let dir = arguments.dir.clone().map_or_else(|| defaults::node(cluster), Ok)?;
    let dir = NodeDir::existing(&dir)?;
    let _lock = dir.lock()?;
    let running = dir.running().len();
    if systemd::is_stopping()
        && let Err(error) = shutdown::unmount_and_wait(&dir)
    {
        print::note(format_args!("stopping the node, although {error:#}"));
    }
    let is_by_systemd = stop::supervision(&dir)?;
    let losses = admin::block_on(stop::units_after_backup(&dir))?;
    exporter::remove_left(&dir);
    match running {
        0 => print::line(format_args!("nothing runs in {}", dir.root().display())),
        _ => print::line(format_args!("stopped {running} processes of {}", dir.root().display())),
    }
    if is_by_systemd {
        print::line(
            "everything starts again with `systemctl start okapifs-agent`, or at the next boot",
        );
    }
    losses.check()
}
