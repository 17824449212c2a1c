//! Refuses to install this program beside a running cluster that is too old for it.
//!
//! The package's `preinst` makes the same check with the program that is still installed.

use std::time::Duration;

use anyhow::bail;
use futures::future::join_all;

use crate::crypto::Role;
use crate::env::system::rpc::{ConnectError, Connection};
use crate::host::config::find::Cluster;
use crate::tools::admin::block_on;
use crate::types::Levels;
use crate::types::level::PREVIOUS_RELEASE;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if a monitor answers at a level that this program does not support, and none accepts it.
/// A stopped cluster passes, because this program [migrates](crate::monitor::migrations) it.
pub(crate) fn refuse_if_running(cluster: &Cluster) -> anyhow::Result<()> {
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
