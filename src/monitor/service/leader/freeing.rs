//! Frees removed files, and the records that only deleted snapshots have kept.
//!
//! One action frees little, and its size cannot change, because monitors of different releases must
//! apply it alike. A log entry for each action would spend most of its time waiting for disks, and
//! could not keep up with one writer. So the leader submits several actions together, and they
//! share an entry.

use futures::future::try_join_all;

use super::Leadership;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_protocol::wire::metadata::Refusal;

/// The most actions that are submitted together. Clients wait while their entry is applied.
const TOGETHER_MAX: usize = 16;

impl Leadership {
    /// Frees these inodes. Large ones take an entry for each step, because their steps are long. A
    /// small one gets one step, and stays doomed if it needs more.
    pub(super) async fn free_inodes(&self, inos: Vec<Ino>) -> Result<(), Refusal> {
        let mut small = Vec::new();
        for ino in inos {
            match query::is_quick_to_free(&*self.store, ino)? {
                true => small.push(ino),
                false => while self.free(Action::Free { ino }).await? == Outcome::Partly {},
            }
        }
        for some in small.chunks(TOGETHER_MAX) {
            try_join_all(some.iter().map(|&ino| self.free(Action::Free { ino }))).await?;
        }
        Ok(())
    }

    /// Sweeps the next volume after `last` for one log entry, and then leaves the monitors to other
    /// work for as long as applying that entry took. Returns the volume, or `None` if no volume has
    /// deleted snapshots.
    pub(crate) async fn sweep_snapshots(
        &self,
        last: Option<VolumeId>,
    ) -> Result<Option<VolumeId>, Refusal> {
        let volumes = query::to_sweep(&*self.store)?;
        let next = volumes.iter().find(|volume| Some(**volume) > last).or(volumes.first());
        let Some(&volume) = next else { return Ok(None) };
        let before = self.member.machine.time_swept();
        try_join_all((0..TOGETHER_MAX).map(|_| self.free(Action::Sweep { volume }))).await?;
        tokio::time::sleep(self.member.machine.time_swept() - before).await;
        Ok(Some(volume))
    }

    async fn free(&self, action: Action) -> Result<Outcome, Refusal> {
        let outcome = self.submit(action).await?;
        *self.freed_at.lock() = self.clock.monotonic();
        Ok(outcome)
    }
}
