//! Waits for the cluster. A question to the leader costs records itself, so these functions watch
//! counters for as long as they can, and ask for the status as rarely as possible.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::common::processes::{leader_of_whole_group, processes};
use crate::common::waits::until;
use crate::costs;

/// The longest wait for the monitors to become quiet. A rebuild keeps them busy for much longer.
const QUIET_TIMEOUT: Duration = Duration::from_secs(60);
/// Paced background work reads some records within this time.
const IDLE_WINDOW: Duration = Duration::from_secs(3);
/// A server's work can pause for this long, because it waits for its next heartbeat.
const HEARTBEAT_GAP: Duration = Duration::from_millis(1200);
/// This many servers keep a backup of the metadata.
const BACKUPS: usize = 3;

impl Cluster {
    /// Returns true if the monitors read no more records during `window` than idle ones do.
    pub(crate) fn is_quiet(&self, window: Duration) -> anyhow::Result<bool> {
        let before = costs::records_read(self)?;
        sleep(window);
        Ok(costs::records_read(self)?.saturating_sub(before) as f64 <= self.idle_records(window))
    }

    /// Waits until the monitors have finished all their background work.
    pub(crate) fn wait_until_idle(&self) -> anyhow::Result<()> {
        until("the monitors are idle", || self.is_quiet(IDLE_WINDOW))
    }

    /// Waits until enough running servers have a complete backup of the metadata. A copy reads all
    /// records, and begins only seconds after a server with a backup has gone down.
    pub(crate) fn wait_for_backups(&self) -> anyhow::Result<()> {
        until("the metadata is backed up", || {
            let has = |name: &str, file| self.root().join(name).join("backup").join(file).exists();
            let mut running = processes(&self.root())?;
            running.retain(|(name, _)| has(name, "metadata") && !has(name, "metadata.new"));
            Ok(running.len() >= BACKUPS)
        })
    }

    /// Gives the monitors time to finish their background work.
    pub(crate) fn settle(&self, window: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while !self.is_quiet(window)? && began.elapsed() < QUIET_TIMEOUT {}
        Ok(())
    }

    /// Waits until all members are up and all shards are listed. Returns the leader's name.
    pub(crate) fn wait_until_whole(&self) -> anyhow::Result<String> {
        self.settle(HEARTBEAT_GAP)?;
        let status = self.wait_for_status("the cluster is whole", |status| {
            let mut servers = status["servers"].as_array().into_iter().flatten();
            let is_whole = leader_of_whole_group(status).is_some()
                && servers.all(|server| server["state"] == "up" && server["scan"].is_null())
                && status["outlook"]["unsure"].as_array().is_some_and(Vec::is_empty)
                && status["stripes"]["missing_shards"] == 0;
            if !is_whole {
                self.settle(HEARTBEAT_GAP)?;
            }
            Ok(is_whole)
        })?;
        Ok(leader_of_whole_group(&status).expect("it was just checked").to_owned())
    }
}
