//! Command-line options that several commands share.

pub(super) mod consent;
pub(super) mod policy;

use std::path::PathBuf;

use crate::agent::plan::Policy;

/// The options of `monitor run` and `server run`.
#[derive(clap::Args, Debug)]
pub(crate) struct RunOptions {
    /// Override a value in the configuration file (`okapifs config` shows all keys). Can be
    /// repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,

    /// Write {pid, started, address, start} to this file once the process is ready.
    #[arg(long, hide = true, value_name = "FILE")]
    pub(crate) ready: Option<PathBuf>,

    /// The sequence number that the agent gave this start.
    #[arg(long, hide = true, value_name = "N", default_value_t = 0)]
    pub(crate) start: u64,
}

/// The restart policy for failed processes.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct Restarts {
    /// Do not restart processes that die or hang until a restart is requested.
    #[arg(long, hide = true)]
    pub(crate) no_restart: bool,
}

impl From<Restarts> for Policy {
    fn from(restarts: Restarts) -> Self {
        if restarts.no_restart { Self::Leave } else { Self::Restart }
    }
}
