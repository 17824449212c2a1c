//! The scanner, which runs the store's scan in the background and then keeps its cache of heads
//! fresh.
//!
//! One thread does both, so the cache is never written twice at once. The thread publishes the
//! scan's progress, which [`member`](super::member) sends with each heartbeat.
//!
//! On a dead disk, the scan would quickly declare every shard lost. So after a step with errors,
//! the scanner probes the disk, and waits while it is dead.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::shared::Shared;
use super::store::{DiskState, Scan};
use okapifs_protocol::wire::scan::{ScanProgress, ScanStage};
use okapifs_runtime::knob;
use okapifs_runtime::worker::{self, Event, Next, Queue};

/// How long the registration waits for the packs and the directories. A server with little data
/// then appears as scanning for only a moment.
const HEAD_START: Duration = Duration::from_secs(3);
/// How long the scan of large shards waits for the registration, which needs the same disk. The
/// monitors may be down, and then the time is better spent on the scan.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long each step waits for a dead disk. The wait must end, because the disk may only seem dead
/// until the scan has found a readable shard.
const DEAD_DISK_TIMEOUT: Duration = Duration::from_secs(30);
const DEAD_DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two saves of the cache. New damage must be saved within a minute.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// How long a server that stops waits for its cache to be saved.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// The state of a scan that has not ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scanning {
    pub(super) progress: ScanProgress,
    /// When the latest step ended.
    pub(super) advanced_at: Duration,
    stage_began_at: Duration,
}

pub(super) struct Scanner {
    /// A job asks the thread to save the cache and stop.
    stops: Queue<oneshot::Sender<()>>,
    /// `None` once the scan has ended.
    pub(super) scanning: watch::Receiver<Option<Scanning>>,
    failure: oneshot::Receiver<io::Error>,
}

impl Scanner {
    pub(super) fn start(shared: Arc<Shared>, mut scan: Option<Scan>) -> io::Result<Self> {
        let mut checked_at = shared.clock.monotonic();
        let first = scan.as_ref().map(|scan| Scanning::at(scan.position(), None, checked_at));
        let (publisher, scanning) = watch::channel(first);
        let (report, failure) = oneshot::channel();
        let (mut report, interval) = (Some(report), knob(SAVE_INTERVAL, Duration::from_secs(2)));
        let mut yields_until = Some(checked_at + HEAD_START + REGISTRATION_TIMEOUT);
        let at_once = Next::JobOrAfter(Duration::ZERO);
        let mut probed_errors = 0;
        let step = move |event: Event<oneshot::Sender<()>>, _: &_| {
            match event {
                Event::Timeout => {}
                Event::Closed => return Next::Stop,
                Event::Job(stopped) => {
                    shared.store.try_saving_heads();
                    stopped.send(()).unwrap_or(());
                    return Next::Stop;
                }
            }
            let is_registered = shared.standing.read().is_some();
            yields_until.take_if(|until| is_registered || shared.clock.monotonic() >= *until);
            if yields_until.is_some() && shared.store.scan_stage() > Some(ScanStage::Directories) {
                return Next::JobOrAfter(REGISTRATION_POLL_INTERVAL);
            }
            let (errors, scanning) = (shared.store.activity().errors, *publisher.borrow());
            if errors != probed_errors && scanning.is_some_and(|it| it.waits_for_disk(&shared)) {
                return Next::JobOrAfter(DEAD_DISK_POLL_INTERVAL);
            }
            probed_errors = errors;
            if let Some(rest) = scan.take() {
                match rest.step(&shared.store) {
                    Ok(rest) => scan = rest,
                    Err(error) => {
                        drop(report.take().map(|report| report.send(error)));
                        return Next::Stop;
                    }
                }
                let (before, now) = (*publisher.borrow(), shared.clock.monotonic());
                publisher
                    .send_replace(scan.as_ref().map(|it| Scanning::at(it.position(), before, now)));
            }
            if shared.clock.monotonic() >= checked_at + interval {
                if shared.store.are_heads_due() {
                    shared.store.try_saving_heads();
                }
                checked_at = shared.clock.monotonic();
            }
            let rest = (checked_at + interval).saturating_sub(shared.clock.monotonic());
            if scan.is_some() { at_once } else { Next::JobOrAfter(rest) }
        };
        let (stops, _) = worker::start("scanner", at_once, step)?;
        Ok(Self { stops, scanning, failure })
    }

    /// Waits briefly until only large shards are left to scan. The registration never waits for
    /// those.
    pub(super) async fn give_head_start(&mut self) {
        let is_listed = |scanning: &Option<Scanning>| {
            scanning.is_none_or(|it| it.progress.stage > ScanStage::Directories)
        };
        drop(timeout(HEAD_START, self.scanning.wait_for(is_listed)).await);
    }

    /// Resolves if the scan fails.
    pub(super) async fn failure(&mut self) -> io::Error {
        (&mut self.failure).await.unwrap_or_else(|_| io::Error::other("the scan has panicked"))
    }

    /// Ends the scan, and saves the heads that are known so far.
    pub(super) async fn stop(self) {
        let (stopped, has_stopped) = oneshot::channel();
        if self.stops.send(stopped).is_ok() && timeout(STOP_TIMEOUT, has_stopped).await.is_err() {
            log::warn!("the cache of heads was not saved in time, so the next start takes longer");
        }
    }
}

impl Scanning {
    fn waits_for_disk(&self, shared: &Shared) -> bool {
        shared.clock.monotonic() < self.advanced_at + DEAD_DISK_TIMEOUT
            && shared.store.probe(true) == DiskState::Dead
    }

    /// Returns the state at this position. The time left is estimated from the stage's pace so far.
    fn at(
        (stage, done, total): (ScanStage, u64, u64),
        before: Option<Self>,
        now: Duration,
    ) -> Self {
        let same_stage = before.filter(|before| before.progress.stage == stage);
        let stage_began_at = same_stage.map_or(now, |before| before.stage_began_at);
        let seconds = (now - stage_began_at).as_secs_f64();
        let seconds_left =
            (done > 0).then(|| (seconds * (total - done) as f64 / done as f64).ceil() as u64);
        let progress = ScanProgress { stage, done, total, seconds_left };
        Self { progress, advanced_at: now, stage_began_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_the_pace_of_the_present_stage() {
        let mut state = None;
        let mut left = |stage, done, second| {
            let now = Scanning::at((stage, done, 100), state, Duration::from_secs(second));
            state.insert(now).progress.seconds_left
        };
        assert_eq!(left(ScanStage::Packs, 0, 5), None);
        assert_eq!(left(ScanStage::Packs, 25, 15), Some(30));
        assert_eq!(left(ScanStage::Heads, 0, 50), None);
        assert_eq!(left(ScanStage::Heads, 1, 52), Some(198));
    }
}
