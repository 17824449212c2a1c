//! Which snapshots go by themselves.
//!
//! Those that were made by themselves get sparser with time. And they give way: what was removed is only lent to them, and somebody who
//! writes has the better right. So when room is short the oldest go, a part at a time, and the next part when what the last one held is
//! deleted: a little shortage takes a little history.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Leadership;
use crate::monitor::namespace::query;
use crate::monitor::namespace::query::Shortage;
use crate::monitor::store::StoreError;
use crate::types::{Ino, VolumeId};
use crate::wire::metadata::Refusal;

/// How often it is looked for room that is short.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// How often it is looked for snapshots that need not be kept.
const THIN_INTERVAL: Duration = Duration::from_secs(60);

/// How long the next part of a history stays: the janitor may have to move what lies beside the last one before that is deleted.
const LOW_INTERVAL: Duration = Duration::from_secs(60);
const SEVERE_INTERVAL: Duration = Duration::from_secs(3);

/// Longest that the next part waits until the last one is deleted. Others may remove files all the time.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whoever has removed a file may have it open still, for so long at most if it is about to be closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

impl Leadership {
    /// Deletes snapshots that were made by themselves when they need not be kept, or their room is needed.
    pub(super) async fn thin_history(&self) {
        let mut thins_at = Duration::ZERO;
        let mut gave_way = BTreeMap::new();
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let now = self.clock.monotonic();
            let mut short = self.shortages();
            let is_deleting = !short.is_empty() && self.is_deleting();
            self.deletes.store(is_deleting, Ordering::Relaxed);
            short.retain(|_, shortage| {
                let before = gave_way.get(shortage).map(|before| now.saturating_sub(*before));
                before.is_none_or(|before| gives_way(*shortage, before, is_deleting))
            });
            if short.is_empty() && now < thins_at {
                continue;
            }
            thins_at = now + THIN_INTERVAL;
            gave_way.extend(short.values().map(|shortage| (*shortage, now)));
            if let Err(error) = self.thin(&short).await {
                log::warn!("old snapshots are deleted later: {error}");
            }
        }
    }

    /// Deletes those that need not be kept, and where room is short a part of the others.
    pub(super) async fn thin(&self, short: &BTreeMap<VolumeId, Shortage>) -> Result<(), Refusal> {
        let held = query::bytes_of_histories(&*self.store)?;
        self.state.lock().servers.histories_hold(held);
        let shortage = |volume| short.get(&volume).copied();
        let is_read = self.state.lock().snapshot_reads.at(self.clock.monotonic());
        let gone = query::superfluous(&*self.store, self.ages(), shortage, is_read)?;
        if !short.is_empty() && !gone.is_empty() {
            log::warn!("there is little room: history goes back less far");
        }
        for (volume, name) in gone {
            match self.delete_snapshot(None, volume.directory(), name).await {
                // Somebody else has deleted it.
                Ok(()) | Err(Refusal::Malformed(_)) => {}
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(())
    }

    /// The volumes for which there is little room, on servers or on the monitors' own disks.
    fn shortages(&self) -> BTreeMap<VolumeId, Shortage> {
        let servers = &self.state.lock().servers;
        if self.member.short_of_room.load(Ordering::Relaxed) {
            return servers.volumes().iter().map(|volume| (volume.id, Shortage::Severe)).collect();
        }
        servers.shortages()
    }

    /// Whether room is being made in the volume of an inode.
    pub(super) fn is_freeing(&self, ino: Ino) -> Result<bool, StoreError> {
        let Some(volume) = query::volume_of(&*self.store, ino)? else { return Ok(false) };
        let removed_at = *self.removed_at.lock();
        Ok(self.clock.monotonic() < removed_at + CLOSE_TIMEOUT
            || self.deletes.load(Ordering::Relaxed)
            || self.state.lock().servers.has_history_to_give(volume))
    }

    /// Whether something that was removed is still on its way from the servers.
    fn is_deleting(&self) -> bool {
        let servers = self.state.lock().servers.deleting();
        query::is_deleting(&*self.store, &servers).unwrap_or_else(|error| {
            log::warn!("whether anything is being deleted is not known: {error}");
            false
        })
    }
}

/// Whether the next part of a history goes, so long after the last one.
fn gives_way(shortage: Shortage, since: Duration, is_deleting: bool) -> bool {
    match shortage {
        Shortage::Low => since >= LOW_INTERVAL,
        Shortage::Severe => since >= if is_deleting { DELETE_TIMEOUT } else { SEVERE_INTERVAL },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_part_goes_when_the_last_one_is_deleted_or_that_takes_too_long() {
        let gives_way = |shortage, seconds, is_deleting| {
            gives_way(shortage, Duration::from_secs(seconds), is_deleting)
        };
        assert!(!gives_way(Shortage::Severe, 2, false) && gives_way(Shortage::Severe, 3, false));
        assert!(!gives_way(Shortage::Severe, 9, true) && gives_way(Shortage::Severe, 10, true));
        assert!(!gives_way(Shortage::Low, 59, false) && gives_way(Shortage::Low, 60, true));
    }
}
