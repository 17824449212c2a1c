//! Refuses to install this program beside a running cluster that is too old for it.
//!
//! The package's `preinst` makes the same check with the program that is still installed.

use std::time::Duration;

use anyhow::bail;
use futures::future::join_all;

use okapifs_config::find::Cluster;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::Levels;
use okapifs_protocol::types::level::PREVIOUS_RELEASE;
use okapifs_runtime::net::rpc::{ConnectError, Connection};
use okapifs_tools::admin::block_on;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if a monitor answers at a level that this program does not support, and none accepts it.
/// A stopped cluster passes, because this program [migrates](okapifs_monitor::migrations) it.
pub fn refuse_if_running(cluster: &Cluster) -> anyhow::Result<()> {
    let greetings = cluster.monitors.iter().map(|address| {
        Connection::greet(
            address,
            &cluster.credentials,
            Role::Monitor,
            Levels::OURS,
            ANSWER_TIMEOUT,
        )
    });
    let answers = block_on(async { Ok(join_all(greetings).await) })?;
    let levels = answers.iter().filter_map(|answer| match answer {
        Ok(level) => Some(*level),
        Err(ConnectError::OtherLevels { theirs, .. }) => Some(theirs.newest),
        Err(_) => None,
    });
    match levels.max() {
        Some(level) if level < Levels::OURS.oldest => bail!(
            "This cluster runs at level {level}. Upgrade it to {PREVIOUS_RELEASE} first, without downtime, and wait until `okapifs status` shows level {}. Or unmount everywhere, stop all nodes, and install again. Nothing was changed.",
            Levels::OURS.oldest
        ),
        _ => Ok(()),
    }
}
