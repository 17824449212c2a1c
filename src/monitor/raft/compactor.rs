//! Log compaction: periodically persists the state, and purges the log entries that it covers.
//!
//! The interval is a trade-off: each persist briefly loads the disk, but entries that were not
//! persisted must be applied again after a power cut.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::log::Log;
use super::snapshot::Transfers;
use super::types::{LogId, TypeConfig};
use super::{Core, Raft};
use okapifs_runtime::knob;

/// The state is persisted when the log has grown by this many bytes.
const PERSIST_BYTES: u64 = 32 << 20;
/// The state is also persisted after this many ticks, if the log has grown at all.
const PERSIST_TICKS: u32 = 60;
/// How many bytes of log are kept, so that a member needs no snapshot after a short absence.
const KEEP_BYTES: u64 = 64 << 20;
/// How many bytes of log are kept during a snapshot transfer, because the receiver will need the
/// entries after the snapshot. The limit stops a receiver that keeps failing (on a full disk, for
/// example) from filling the other members' disks.
const KEEP_BYTES_FOR_TRANSFER: u64 = 1 << 30;
/// How often the compactor checks the log.
const TICK: Duration = Duration::from_secs(1);

/// The background task that persists the state and purges the log.
pub(super) struct Compactor {
    raft: Core,
    log: Arc<Log>,
    persisted: watch::Receiver<Option<LogId>>,
    transfers: Arc<Transfers>,
    persist_bytes: u64,
    keep_bytes: u64,
    keep_bytes_for_transfer: u64,
    /// Bytes of log that had been appended when the last persist was asked for.
    covered: u64,
    ticks: u32,
}

impl Compactor {
    /// Never purges entries beyond `persisted`, and keeps more of the log during a state transfer.
    pub(super) fn new(raft: &Raft, persisted: watch::Receiver<Option<LogId>>) -> Self {
        Self {
            raft: raft.inner.core.clone(),
            log: Arc::clone(&raft.inner.log),
            persisted,
            transfers: Arc::clone(&raft.inner.transfers),
            persist_bytes: knob(PERSIST_BYTES, 16 << 10),
            keep_bytes: knob(KEEP_BYTES, 16 << 10),
            keep_bytes_for_transfer: KEEP_BYTES_FOR_TRANSFER,
            covered: 0,
            ticks: 0,
        }
    }

    /// Overrides the size limits.
    #[cfg(test)]
    pub(super) fn with_bytes(mut self, persist: u64, keep: u64, keep_for_transfer: u64) -> Self {
        self.persist_bytes = persist;
        self.keep_bytes = keep;
        self.keep_bytes_for_transfer = keep_for_transfer;
        self
    }

    /// Works until Raft stops.
    pub(super) async fn run(mut self) {
        let mut ticks = tokio::time::interval(TICK);
        loop {
            ticks.tick().await;
            if self.tick().await.is_err() {
                return;
            }
        }
    }

    /// Persists the state if that is due, and purges the entries that are no longer needed.
    pub(super) async fn tick(&mut self) -> Result<(), openraft::errors::Fatal<TypeConfig>> {
        self.ticks += 1;
        let appended = self.log.appended_bytes();
        let grown = appended - self.covered;
        if grown >= self.persist_bytes || (grown > 0 && self.ticks >= PERSIST_TICKS) {
            self.covered = appended;
            self.ticks = 0;
            self.raft.trigger().snapshot().await?;
        }
        self.purge().await
    }

    async fn purge(&self) -> Result<(), openraft::errors::Fatal<TypeConfig>> {
        let is_sending = self.transfers.are_under_way();
        let keep = if is_sending { self.keep_bytes_for_transfer } else { self.keep_bytes };
        let persisted = self.persisted.borrow().map(|id| id.index);
        let purgeable = self.log.purgeable(keep).map(|at| at.index);
        let purged = self.log.purged().map(|at| at.index);
        let upto = persisted.min(purgeable);
        match upto {
            Some(index) if upto > purged => self.raft.trigger().purge_log(index).await,
            _ => Ok(()),
        }
    }
}
