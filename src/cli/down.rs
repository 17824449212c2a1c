//! `okapifs down`: everything of a node is stopped in order, its agent first.

use std::path::PathBuf;

use super::figures::exporter;
use super::node::dir::NodeDir;
use super::node::stop;
use super::text::print;

/// Unmount and stop everything that runs of DIR, the agent first; nothing buffered is lost.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The directory of `okapifs up` or `okapifs agent`.
    dir: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let dir = NodeDir::existing(&arguments.dir)?;
    let _lock = dir.lock()?;
    let running = dir.running().len();
    let is_by_systemd = stop::node(&dir)?;
    exporter::remove_left(&dir);
    match running {
        0 => print::line(format_args!("nothing runs in {}", dir.root().display())),
        _ => print::line(format_args!("stopped {running} processes of {}", dir.root().display())),
    }
    if is_by_systemd {
        print::line(
            "all of it begins again with `systemctl start okapifs-agent`, and with the next boot",
        );
    }
    Ok(())
}
