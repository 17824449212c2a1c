//! `okapifs mount-guard`: runs the watchdog of a mount's daemon.

use std::ffi::OsString;
use std::path::PathBuf;

use crate::mount::guard;

/// Abort a mount's FUSE connection and remount if its daemon dies.
///
/// Mounts start this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The process ID of the mount's daemon, which is the parent process.
    daemon: u32,

    /// The mountpoint, if it should be remounted.
    #[arg(long, value_name = "DIR", requires = "again")]
    at: Option<PathBuf>,

    /// The program that remounts it, and its arguments.
    #[arg(last = true)]
    again: Vec<OsString>,
}

pub(super) fn run(Arguments { daemon, at, again }: &Arguments) -> anyhow::Result<()> {
    guard::run(*daemon, at.as_deref(), again)
}
