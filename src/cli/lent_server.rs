//! `okapifs lent-server`: the storage server that mounts start on a machine that
//! [lends](super::lend) disk space.

use std::path::PathBuf;

use okapifs_node::run_lent_server;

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
