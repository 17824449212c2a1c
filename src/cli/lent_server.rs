//! `okapifs lent-server`: the storage server that mounts start on a machine that
//! [lends](super::lend) disk space.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::{oneshot, watch};

use crate::agent::daemon::{serving_runtime, until_asked};
use crate::config::address::NodeAddress;
use crate::config::{ClientFile, ConfigFile, ServerFile};
use crate::env::system::lock::LockError;
use crate::mount::lender::LentDir;
use crate::node::run_lent_server;
use crate::server::{self, Config, RunError};

/// Run a client's lent server until the client's last mount ends.
///
/// Mounts start this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The client's configuration directory.
    config_dir: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    run_lent_server::run(&arguments.config_dir)
}
