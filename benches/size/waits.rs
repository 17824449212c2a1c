//! Waits for conditions. A question to the leader costs records itself, so these functions watch
//! counters for as long as they can, and ask for the status as rarely as possible.

use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::common::processes::{leader_of_whole_group, processes};
use crate::costs;

/// The longest wait for a condition is the sum of these, because many steps do linear work.
const TIMEOUT: Duration = Duration::from_secs(300);
const TIMEOUT_PER_STRIPE: Duration = Duration::from_millis(40);
/// The longest wait for the monitors to become quiet. A rebuild keeps them busy for much longer.
const QUIET_TIMEOUT: Duration = Duration::from_secs(60);
/// Paced background work reads some records within this time.
const IDLE_WINDOW: Duration = Duration::from_secs(3);
/// A server's work can pause for this long, because it waits for its next heartbeat.
const HEARTBEAT_GAP: Duration = Duration::from_millis(1200);
/// This many servers keep a backup of the metadata.
const BACKUPS: usize = 3;

static STRIPES: AtomicU32 = AtomicU32::new(0);

/// Adapts all later waits to a cluster of this many stripes.
pub(crate) fn allow_for(stripes: u64) {
    STRIPES.store(u32::try_from(stripes).unwrap_or(u32::MAX), Ordering::Relaxed);
}

/// Waits until `is_so`, with pauses that grow with the time spent waiting.
pub(crate) fn until(what: &str, is_so: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    poll(what, |waited| (waited / 10).max(Duration::from_millis(200)), is_so)
}

/// Waits until `is_so`, which must be cheap enough to be checked very often.
pub(crate) fn closely(
    what: &str,
    is_so: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    poll(what, |_| Duration::from_millis(10), is_so)
}

fn poll(
    what: &str,
    pause: impl Fn(Duration) -> Duration,
    mut is_so: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let timeout = TIMEOUT + TIMEOUT_PER_STRIPE * STRIPES.load(Ordering::Relaxed);
    while !is_so()? {
        ensure!(began.elapsed() < timeout, "gave up waiting until {what}");
        sleep(pause(began.elapsed()));
    }
    Ok(())
}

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

    /// Waits until the status satisfies `is_so`, and returns it. `status` may fail meanwhile.
    pub(crate) fn wait_for_status(
        &self,
        what: &str,
        is_so: impl Fn(&Value) -> anyhow::Result<bool>,
    ) -> anyhow::Result<Value> {
        let mut latest = Err(anyhow!("no status"));
        let waited = until(what, || {
            latest = self.status();
            latest.as_ref().map_or(Ok(false), &is_so)
        });
        let status = latest?;
        waited.map_err(|error| anyhow!("{error:#}; the status says {}", status["reasons"]))?;
        Ok(status)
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
