//! Command-line options that several commands share.

pub(super) mod consent;
pub(super) mod policy;

use okapifs_agent::daemon::Daemon;
use okapifs_agent::plan::Policy;

/// The options of `monitor run` and `server run`.
#[derive(clap::Args, Debug)]
pub(crate) struct RunOptions {
    /// Override a value in the configuration file (`okapifs config` shows all keys). Can be
    /// repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,

    #[command(flatten)]
    pub(crate) daemon: Daemon,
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
