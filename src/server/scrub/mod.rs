//! The scrubber, which finds lost or damaged shards before they are needed.
//!
//! Most stored data is not read for months, and a disk reports an unreadable sector only when that
//! sector is read. If another disk has died by then, it is too late. So each server checks all its
//! shards on its own: every shard's header and length once a day, and every block once in
//! `scrub_days` days. These are two walks over all shards in ID order, on one thread, at a [`pace`]
//! that spreads each walk over its period and yields to clients.
//!
//! Each header costs a seek, and a daily walk over a full 20 TB disk would take half of the disk's
//! time. So that walk is limited to two headers a second, and takes 28 days on such a disk. A bad
//! header suggests that the filesystem has lost more, and lifts the limit for one walk. A removed
//! file is found sooner, because the names in each directory are compared with the index once a
//! day.
//!
//! A damaged or missing shard is reported in the next heartbeat, just like one that a read finds,
//! and the monitors have it rebuilt from the other shards. The amount of damage, however it was
//! found, and the positions of the walks are saved ([`state`]). So a disk that keeps failing can be
//! identified for replacement, and a restart does not reset the walks.
//!
//! An error may pass, so the scrubber also retries all failed reads, in [`rounds`]. It does nothing
//! else while the disk is dead.

mod pace;
mod rounds;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use self::pace::Pace;
use self::rounds::Rounds;
use self::state::ScrubState;
use super::shared::Shared;
use super::store::DiskState;
use okapifs_protocol::types::ShardIndex;
use okapifs_protocol::wire::shards::{ShardId, Verdict};
use okapifs_runtime::system::panics;
use okapifs_runtime::worker::{self, Event, Next, Queue};

/// The period of the walk over the heads, unless the walk over the blocks has a shorter one.
const HEADS_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);
/// The minimum time between two head checks, unless a bad head was found.
const HEAD_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Each of the 256 directories has its names compared once a day.
const DIRECTORY_SECONDS: i64 = 24 * 60 * 60 / 256;
/// The maximum time between checks for client activity and for damage that other threads found.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a panic.
const PANIC_DELAY: Duration = Duration::from_secs(1);
/// How often the positions of the walks are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Scrubs in the background, until it is dropped.
pub(super) struct Scrubber {
    _is_wanted: Queue<()>,
}

/// How much of each shard a walk checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Depth {
    Heads,
    Blocks,
}

/// The state of the scrubber's thread.
struct Scrub {
    shared: Arc<Shared>,
    dir: String,
    /// The paces of the walks over heads and over blocks. `None` if scrubbing is disabled, in which
    /// case the thread only counts damage that is found in other ways.
    paces: Option<(Pace, Pace)>,
    state: ScrubState,
    /// The last saved state, and the time of that save.
    noted: (ScrubState, Duration),
    /// The part of the store's damage count that `state` already includes.
    counted: u64,
    /// The shards that were damaged before this process started, which are checked first. `None`
    /// until the store's scan has ended.
    suspects: Option<BTreeSet<ShardId>>,
    /// The latest period of [`DIRECTORY_SECONDS`] since 1970 in which a directory was compared.
    compared: i64,
    rounds: Rounds,
    /// The state of the disk at the previous step.
    disk: DiskState,
}

impl Scrubber {
    /// Starts the thread, which reads every block of the server in `dir` once per `period`. `None`
    /// disables the walks.
    pub(super) fn start(
        shared: Arc<Shared>,
        dir: String,
        period: Option<Duration>,
    ) -> io::Result<Self> {
        let mut scrub = Scrub::new(shared, dir, period);
        let (is_wanted, _) =
            worker::start("scrub", Next::JobOrAfter(Duration::ZERO), move |event, _| {
                if let Event::Closed = event {
                    scrub.note();
                    return Next::Stop;
                }
                // A panic costs only the shard that caused it, because the walk is already past it.
                Next::JobOrAfter(panics::contain(|| scrub.go_on()).unwrap_or(PANIC_DELAY))
            })?;
        Ok(Self { _is_wanted: is_wanted })
    }
}

impl Scrub {
    fn new(shared: Arc<Shared>, dir: String, period: Option<Duration>) -> Self {
        let text = shared.store.note(state::PATH).unwrap_or_else(|error| {
            log::error!("the results of earlier scrubs cannot be read: {error}");
            None
        });
        let state = text.and_then(|text| ScrubState::parse(&text)).unwrap_or_default();
        let now = shared.clock.monotonic();
        let pace = |period| Pace::new(period, now);
        let paces = period.map(|period| {
            (pace(period.min(HEADS_PERIOD)).limited(HEAD_INTERVAL_MIN), pace(period))
        });
        *shared.scrubbed.lock() = state.summary(shared.clock.now());
        let (noted, compared) =
            ((state.clone(), now), shared.clock.now().seconds / DIRECTORY_SECONDS);
        Self {
            shared,
            dir,
            paces,
            noted,
            state,
            counted: 0,
            suspects: None,
            compared,
            rounds: Rounds::new(now),
            disk: DiskState::Working,
        }
    }

    /// Runs the checks that are due, and returns the delay until the next call.
    fn go_on(&mut self) -> Duration {
        let store = &self.shared.store;
        let before = std::mem::replace(&mut self.disk, self.shared.disk_state());
        if store.take_retry_news() || self.disk < before {
            self.rounds.hurry(self.shared.clock.monotonic());
        }
        if store.scan_stage().is_some() {
            return POLL_INTERVAL;
        }
        if self.disk == DiskState::Dead {
            return self.retry().min(POLL_INTERVAL);
        }
        let suspects = self.suspects.get_or_insert_with(|| {
            let is_gone = |id: &&ShardId| !store.contains(**id);
            // The scan has found the missing suspects damaged again, and has quarantined them.
            let gone = self.state.unmended.iter().filter(is_gone).count();
            self.counted = store.damaged().min(gone as u64);
            self.state.unmended.iter().filter(|id| !is_gone(id)).copied().collect()
        });
        if let Some(id) = suspects.pop_first() {
            let before = self.shared.store.damaged();
            if let Verdict::Damaged { blocks } = self.shared.store.verify(id, true) {
                self.found(id, &blocks);
            }
            // This damage was already counted when it was first found.
            self.counted += self.shared.store.damaged() - before;
            return Duration::ZERO;
        }
        let wait = self.walk(Depth::Heads).min(self.walk(Depth::Blocks)).min(self.retry());
        self.compare_names();
        self.count();
        wait.min(POLL_INTERVAL)
    }

    /// Retries one failed read if that is due. Returns the time until the next one.
    fn retry(&mut self) -> Duration {
        let Shared { store, clock, .. } = &*self.shared;
        let began = clock.monotonic();
        if self.rounds.wait(began).is_zero() {
            match store.retry_next() {
                true => self.rounds.attempted(began, clock.monotonic()),
                false => self.rounds.ended(began),
            }
        }
        self.rounds.wait(clock.monotonic())
    }

    /// The time of day selects the directory, so a server that restarts often still visits them
    /// all.
    fn compare_names(&mut self) {
        let period = self.shared.clock.now().seconds / DIRECTORY_SECONDS;
        if self.paces.is_some()
            && std::mem::replace(&mut self.compared, period) != period
            && let Err(error) = self.shared.store.compare_names(period as u8)
        {
            log::warn!("a directory of shards in {} cannot be listed: {error}", self.dir);
        }
    }

    /// Checks the walk's next shard if it is due. Otherwise returns the time until it is due.
    fn walk(&mut self, depth: Depth) -> Duration {
        let Shared { store, clock, throttle, .. } = &*self.shared;
        let Some((heads, blocks)) = &mut self.paces else { return POLL_INTERVAL };
        let (now, (shards, bytes)) = (clock.monotonic(), store.amount());
        let (pace, next, total) = match depth {
            Depth::Heads => (heads, &mut self.state.heads, shards),
            Depth::Blocks => (blocks, &mut self.state.blocks, bytes),
        };
        let wait = pace.wait(now, total, throttle.serves_clients());
        if !wait.is_zero() {
            return wait;
        }
        let Some((id, bytes)) = store.next_whole(*next) else {
            pace.began(0, now);
            if depth == Depth::Blocks && *next != ShardId::default() {
                self.state.ended = Some(clock.now().seconds);
            }
            *next = ShardId::default();
            return Duration::ZERO;
        };
        *next = ShardId { index: ShardIndex(id.index.0 + 1), ..id };
        let verdict = match depth {
            Depth::Heads => {
                pace.began(1, now);
                store.look(id)
            }
            Depth::Blocks => {
                pace.began(bytes, now);
                store.verify(id, true)
            }
        };
        if let Verdict::Damaged { blocks } = verdict {
            self.found(id, &blocks);
        }
        Duration::ZERO
    }

    /// Logs a damaged shard. An empty `blocks` means that its head or its length is wrong.
    fn found(&mut self, ShardId { stripe, index }: ShardId, blocks: &[u32]) {
        if blocks.is_empty() {
            self.hurry();
        }
        let server = self.shared.store.identity().server.unwrap_or_default();
        let what = match blocks {
            [] => "its head is damaged, or some or all of it is gone".to_owned(),
            blocks => format!("blocks {blocks:?} are not what was written"),
        };
        log::error!(
            "scrub: shard {index} of stripe {stripe} on server {server} ({}): {what}",
            self.dir
        );
    }

    /// Lets the walk over the heads visit every shard once without its speed limit.
    fn hurry(&mut self) {
        if let Some((heads, _)) = &mut self.paces {
            heads.lift_limit(self.shared.store.amount().0);
        }
    }

    /// Adds new damage to the totals, which the next heartbeat reports.
    fn count(&mut self) {
        // The walks skip damaged shards, so they would miss a bad head that a read has found.
        let (store, unmended) = (&self.shared.store, self.shared.store.known_damage());
        let has_bad_head = |id: &ShardId| matches!(store.look(*id), Verdict::Damaged { .. });
        if unmended.difference(&self.state.unmended).any(has_bad_head) {
            self.hurry();
        }
        self.state.unmended = unmended;

        let Shared { store, clock, scrubbed, .. } = &*self.shared;
        let (now, damaged) = (clock.now(), store.damaged());
        let is_worse = damaged > self.counted;
        if is_worse {
            self.state.found(damaged - self.counted, now);
            self.counted = damaged;
        }
        *scrubbed.lock() = self.state.summary(now);
        if is_worse || clock.monotonic() >= self.noted.1 + SAVE_INTERVAL {
            self.note();
        }
    }

    /// Saves the state if it has changed.
    fn note(&mut self) {
        let Shared { store, clock, .. } = &*self.shared;
        if self.state != self.noted.0
            && let Err(error) = store.write_note(state::PATH, &self.state.text())
        {
            log::warn!("the scrub's position cannot be saved: {error}");
        }
        self.noted = (self.state.clone(), clock.monotonic());
    }
}
