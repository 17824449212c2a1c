//! Deletes automatic snapshots when they are too old or when their space is needed.
//!
//! History only borrows the space of removed files, and new writes take priority. The leader
//! regularly measures how much data the snapshots hold, tells `df` how much of it counts as free,
//! and drops the snapshots that [`giving_way`](super::state::giving_way) chooses.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Leadership;
use super::state::giving_way::{Drops, GivingWay, Shortage, Situation, yielding_bytes};
use crate::namespace::command::Action;
use crate::namespace::query::{self, Clocks};
use crate::store::StoreError;
use okapifs_protocol::types::level::RUNNING_TIME_LEVEL;
use okapifs_protocol::types::{Ino, OpSeq, SessionId};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::sometimes;

/// How often the leader checks whether space is short.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// While space is plentiful, the pause after a survey is at least this many times its duration.
const SURVEY_REST: u32 = 20;

/// How often snapshots that are too old are deleted.
const THIN_INTERVAL: Duration = Duration::from_secs(60);

/// How long a program that has removed an open file may take to close it, if it is about to.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The running time is stored whenever this leader's part of it has doubled, within these limits.
/// An idle cluster then rarely writes, and one that runs briefly still ages its history.
const STORE_INTERVALS: (Duration, Duration) = (Duration::from_mins(5), Duration::from_hours(1));

impl Leadership {
    /// Measures the running time, until the leadership is over.
    pub(super) async fn count_running_time(&self) {
        let (began, mut counted_s, mut due) = (self.clock.monotonic(), 0, STORE_INTERVALS.0);
        loop {
            let led = self.clock.monotonic().saturating_sub(began);
            let seconds = led.as_secs() - std::mem::replace(&mut counted_s, led.as_secs());
            let is_due = led >= due;
            if is_due {
                due = led + led.min(STORE_INTERVALS.1);
            }
            if let Err(error) = self.add_running_time(seconds, is_due).await {
                log::warn!("the running time was not stored, so history may last longer: {error}");
            }
            tokio::time::sleep(THIN_INTERVAL).await;
        }
    }

    async fn add_running_time(&self, seconds: u64, is_due: bool) -> Result<(), Refusal> {
        let state = query::op_seq(&*self.store)?;
        self.state.lock().running_time.advance(seconds, state);
        if is_due
            && query::level(&*self.store)? >= RUNNING_TIME_LEVEL
            && query::has_snapshots(&*self.store)?
        {
            self.submit(Action::SetRunningTime(self.clocks().running)).await?;
        }
        Ok(())
    }

    fn clocks(&self) -> Clocks {
        Clocks { dates: self.ages(), running: self.state.lock().running_time.clone() }
    }

    /// Thins out the histories, until the leadership is over.
    pub(super) async fn thin_history(&self) {
        tokio::time::sleep(LOOK_INTERVAL).await;
        loop {
            if let Err(error) = self.thin().await {
                log::warn!("deleting old snapshots is postponed: {error}");
            }
            tokio::time::sleep(THIN_INTERVAL).await;
        }
    }

    /// Deletes the automatic snapshots that need not be kept any longer.
    pub(super) async fn thin(&self) -> Result<(), Refusal> {
        let is_read = self.state.lock().snapshot_reads.at(self.clock.monotonic());
        for (volume, name) in query::superfluous(&*self.store, &self.clocks(), is_read)? {
            self.delete_if_there(volume.directory(), name).await?;
        }
        Ok(())
    }

    async fn delete_if_there(&self, directory: Ino, name: String) -> Result<(), Refusal> {
        match self.delete_snapshot(None, directory, name).await {
            // An administrator has deleted it meanwhile.
            Err(Refusal::Malformed(_)) => Ok(()),
            deleted => deleted,
        }
    }

    /// Drops history whenever space is short, until the leadership is over.
    pub(super) async fn make_room(&self) {
        let (mut planner, mut surveyed) = (GivingWay::default(), None);
        loop {
            if let Err(error) = self.look_for_room(&mut planner, &mut surveyed).await {
                log::warn!("dropping history to free space is postponed: {error}");
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// `surveyed` is the state that the last survey saw, and the earliest time for the next one.
    async fn look_for_room(
        &self,
        planner: &mut GivingWay,
        surveyed: &mut Option<(OpSeq, Duration)>,
    ) -> Result<(), Refusal> {
        let (now, latest) = (self.clock.monotonic(), query::op_seq(&*self.store)?);
        planner.reasons.note_free(self.state.lock().servers.free_by_class(), now);
        let monitors_are_short = super::room::is_short_with_all(self.member.id, &self.group());
        let is_short = monitors_are_short || self.state.lock().servers.is_short();
        if !is_short && surveyed.is_some_and(|(seen, next)| seen == latest || now < next) {
            return Ok(());
        }
        let deleting = self.state.lock().servers.deleting();
        let is_read = self.state.lock().snapshot_reads.at(now);
        let budgets = self.state.lock().servers.history_budgets();
        let clocks = self.clocks();
        let survey = self.on_snapshot(move |read| {
            let garbage = match is_short && query::is_deleting(read, &deleting)? {
                true => Some(query::bytes_to_delete(read, &deleting)?),
                false => None,
            };
            Ok((query::footprints(read, &clocks, &budgets, is_read)?, garbage))
        });
        let (mut footprints, garbage) = survey.await?;
        *surveyed = Some((latest, now + SURVEY_REST * self.clock.monotonic().saturating_sub(now)));
        self.deletes.store(garbage.is_some(), Ordering::Relaxed);
        if garbage.is_none() {
            footprints.iter_mut().for_each(|footprint| footprint.leaving_bytes = 0);
        }

        let yielding = footprints.iter().map(|one| (one.volume, yielding_bytes(one))).collect();
        let garbage = garbage.unwrap_or_default();
        let (mut shortages, classes, volumes) = {
            let state = &mut *self.state.lock();
            state.servers.histories_hold(yielding);
            state.servers.reserve_for_history(&footprints);
            let shortages = state.servers.shortages(&garbage);
            let mut classes = BTreeMap::new();
            for class in shortages.keys().filter_map(|shortage| shortage.class()) {
                let mut circumstances = state.servers.circumstances(class, &garbage, now);
                circumstances.is_settled &= !state.rebuild.is_moving_shards(class, now);
                let volume = state.servers.volumes().iter().find(|it| it.class == class);
                // Awaiting a search after each removal could postpone the drops forever.
                circumstances.is_making_space = state.rebuild.is_rebalancing_now(now)
                    || volume.is_some_and(|it| state.is_compacting(it.id, Duration::ZERO, now));
                classes.insert(class, circumstances);
            }
            (shortages, classes, state.servers.volumes().to_vec())
        };
        if !is_short {
            // Any shortage began during the survey, which therefore has not counted the garbage.
            shortages.clear();
        }
        shortages.extend(monitors_are_short.then_some((Shortage::Monitors, 0)));
        let (shortages, footprints, volumes) = (&shortages, &footprints, &volumes);
        let time = self.clock.now();
        let last_drop = query::shortened(&*self.store)?.iter().map(|one| one.time).max();
        let situation =
            Situation { shortages, classes: &classes, footprints, volumes, last_drop, time, now };
        self.drop_early(planner.plan(&situation)).await
    }

    async fn drop_early(&self, drops: Drops) -> Result<(), Refusal> {
        for (volume, names) in drops {
            sometimes!("history gives way");
            log::warn!("space is short: volume {volume} loses {} of its snapshots", names.len());
            self.state.lock().servers.history_dropped(self.clock.monotonic());
            self.submit(Action::DropHistory { volume, names: Vec::from_iter(names) }).await?;
            self.orphaned.notify_one();
        }
        Ok(())
    }

    /// Returns true if a session that has no space for a write to an inode's volume should wait. A
    /// mount's question is a reason to drop history, but a janitor's is not.
    pub(super) fn is_freeing(&self, session: SessionId, ino: Ino) -> Result<bool, StoreError> {
        let Some(volume) = query::volume_of(&*self.store, ino)? else { return Ok(false) };
        let is_mount =
            query::session(&*self.store, session)?.is_some_and(|it| it.client.is_mount());
        let now = self.clock.monotonic();
        // The last survey is a moment old, and may have missed a removal.
        let (removed_at, freed_at) = (*self.removed_at.lock(), *self.freed_at.lock());
        let deleting = self.state.lock().servers.deleting();
        let is_deleting = now < removed_at.max(freed_at) + CLOSE_TIMEOUT
            || query::is_deleting(&*self.store, &deleting)?;
        if !is_mount {
            return Ok(is_deleting);
        }
        let state = &mut *self.state.lock();
        Ok(state.servers.writer_waits(volume, now)
            || is_deleting
            || state.is_compacting(volume, freed_at, now)
            || state.rebuild.is_rebalancing_now(now))
    }
}
