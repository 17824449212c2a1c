//! `okapifs mount-guard`: runs the keeper of a mount.

use std::ffi::OsString;
use std::path::PathBuf;

use okapifs_mount::keeper::{self, Orders};

/// Hold a mount's FUSE connection open, and start its daemon again if that dies.
///
/// Mounts start this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The mountpoint.
    #[arg(long, value_name = "DIR")]
    at: PathBuf,

    /// The filesystem's device number.
    #[arg(long, value_name = "MAJOR:MINOR")]
    device: String,

    /// The mount's run directory.
    #[arg(long, value_name = "DIR")]
    run_dir: PathBuf,

    /// The run file by which an agent knows the daemon.
    #[arg(long, value_name = "FILE")]
    run_file: Option<PathBuf>,

    /// Mount again if no daemon can continue on the connection.
    #[arg(long)]
    remount: bool,

    /// The daemon's program and its arguments.
    #[arg(last = true, required = true, num_args = 2..)]
    mount: Vec<OsString>,
}

pub(super) fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { at, device, run_dir, run_file, remount: remounts, mount } = arguments;
    keeper::run(&Orders { at, device, run_dir, run_file, remounts, mount })
}
