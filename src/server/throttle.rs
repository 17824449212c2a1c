//! Throttles background work while clients are being served.
//!
//! Rebuilding shards can saturate disks and CPUs, which delays any program that is waiting for an
//! fsync on them. So each server protects the clients that *it* serves, whichever server the work
//! is for. The work is split into **pieces**, which ask this module before they start. Pieces
//! verify, compute and store the shards that this server rebuilds, or read shards for another
//! server's rebuild.
//!
//! ```text
//!   no client is served     pieces start as they arrive, concurrently
//!   clients are served      ├piece┤········ rest ········├piece┤········ rest ········
//!   data is at risk         urgent pieces start as they arrive, even while clients are served
//! ```
//!
//! Under full [load](super::served), the rest after each piece is long enough to limit background
//! work to a **share** of the time. Background work always gets that share, however long clients
//! stay active. The rest shrinks with the load, so a trickle of calls hardly slows a drain.
//!
//! Servers whose directories are on one filesystem, as with `okapifs up`, share one disk. They run
//! only one piece at a time between them, and rest together.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};

use super::served::{Call, Served};
use okapifs_runtime::clock::Clock;
use okapifs_runtime::system::lock::{Turn, Turns};
use okapifs_runtime::task;

/// How often the throttle checks whether clients are still active, and whether the other servers on
/// this filesystem have finished their rest.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest wait for the other servers on this filesystem, in case one of them hangs.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Throttle {
    clock: Arc<dyn Clock>,
    served: Served,
    /// The share of the time that background work gets under full load, in per cent, 1 to 100.
    share: u32,
    /// Held during a piece and the rest after it, while clients are served. Other pieces wait in
    /// FIFO order.
    queue: Arc<Mutex<()>>,
    /// The lock for taking turns with the other servers on this filesystem, or `None` if it is
    /// unavailable.
    turns: Option<Turns>,
}

/// A piece of background work, which ends when this guard is dropped.
pub(super) struct Piece {
    clock: Arc<dyn Clock>,
    /// Sends the piece's end time to the task that enforces the rest.
    ended: Option<oneshot::Sender<Duration>>,
}

/// The permission to run one piece of work while clients are served.
struct Permit {
    _queue: OwnedMutexGuard<()>,
    _turn: Option<Turn>,
}

impl Throttle {
    /// Creates a throttle that gives background work `share` per cent of the time.
    pub(super) fn new(clock: Arc<dyn Clock>, share: u32, turns: Option<Turns>) -> Self {
        let share = share.clamp(1, 100);
        Self { clock, served: Served::default(), share, queue: Arc::default(), turns }
    }

    /// Counts a client's call as in progress until the returned guard is dropped.
    pub(super) fn serve(&self) -> Call<'_> {
        self.served.begin(&*self.clock)
    }

    pub(super) fn serves_clients(&self) -> bool {
        self.served.is_busy(self.clock.monotonic())
    }

    /// Returns how long to rest after background work that took `worked`, or zero if no client is
    /// served.
    pub(super) fn rest_after(&self, worked: Duration) -> Duration {
        let now = self.clock.monotonic();
        match self.served.is_busy(now) {
            true => (worked * (100 - self.share) / self.share).mul_f64(self.served.load(now)),
            false => Duration::ZERO,
        }
    }

    /// Runs a piece of work when the throttle allows it, or at once if it is urgent.
    pub(super) async fn run<T>(
        self: &Arc<Self>,
        is_urgent: bool,
        work: impl Future<Output = T>,
    ) -> T {
        let _piece = self.begin(is_urgent).await;
        work.await
    }

    /// Waits to begin a piece of work, which lasts until the returned guard is dropped.
    pub(super) async fn begin(self: &Arc<Self>, is_urgent: bool) -> Piece {
        let right = if is_urgent { None } else { self.wait().await };
        let ended = right.map(|right| {
            let (ended, told) = oneshot::channel();
            task::spawn(Arc::clone(self).rest_behind(right, self.clock.monotonic(), told));
            ended
        });
        Piece { clock: Arc::clone(&self.clock), ended }
    }

    /// Waits until a piece may begin. Returns the permit that it must hold, or `None` if no client
    /// is served.
    async fn wait(&self) -> Option<Permit> {
        let queue = Arc::clone(&self.queue).lock_owned().await;
        let deadline = self.clock.monotonic() + TURN_TIMEOUT;
        while self.serves_clients() {
            let turn = self.turns.as_ref().map(Turns::try_take).transpose();
            match turn {
                Ok(Some(None)) if self.clock.monotonic() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Ok(turn) => return Some(Permit { _queue: queue, _turn: turn.flatten() }),
                Err(error) => {
                    log::debug!("the other servers on this disk are not waited for: {error}");
                    return Some(Permit { _queue: queue, _turn: None });
                }
            }
        }
        None
    }

    /// Holds the permit during a piece and the rest after it. The rest ends early if the clients
    /// become idle.
    async fn rest_behind(
        self: Arc<Self>,
        _right: Permit,
        began: Duration,
        told: oneshot::Receiver<Duration>,
    ) {
        let Ok(ended) = told.await else { return };
        // The load changes during the rest.
        let until = || ended + self.rest_after(ended.saturating_sub(began));
        loop {
            let left = until().saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        if let Some(ended) = self.ended.take() {
            // The receiver is gone if the server is shutting down.
            ended.send(self.clock.monotonic()).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::pin;

    use futures::poll;

    use super::*;
    use okapifs_protocol::types::Timestamp;
    use okapifs_runtime::sim::ManualClock;

    const SECOND: Duration = Duration::from_secs(1);

    fn throttle(turns: Option<Turns>) -> (ManualClock, Arc<Throttle>) {
        let clock = ManualClock::new(Timestamp::default());
        let throttle = Throttle::new(Arc::new(clock.clone()), 10, turns);
        (clock, Arc::new(throttle))
    }

    #[tokio::test]
    async fn a_piece_at_a_time_gets_its_share_while_clients_are_served() {
        let (clock, throttle) = throttle(None);
        let call = throttle.serve();
        let (end, ended) = oneshot::channel::<()>();
        let mut first = pin!(throttle.run(false, ended));
        assert!(poll!(&mut first).is_pending());
        let mut second = pin!(throttle.run(false, ready(())));
        assert!(poll!(&mut second).is_pending(), "one is under way");
        assert!(poll!(pin!(throttle.run(true, ready(())))).is_ready(), "data is at risk");
        clock.advance(SECOND);
        end.send(()).unwrap();
        first.await.unwrap();
        clock.advance(SECOND * 9 - Duration::from_millis(1));
        assert!(poll!(&mut second).is_pending(), "clients have their nine tenths");
        clock.advance(Duration::from_millis(1));
        second.await;
        drop(call);
    }

    #[tokio::test]
    async fn background_work_is_not_throttled_while_no_client_is_served() {
        let (clock, throttle) = throttle(None);
        let (_end, ended) = oneshot::channel::<()>();
        let mut first = pin!(throttle.run(false, ended));
        assert!(poll!(&mut first).is_pending());
        assert!(poll!(pin!(throttle.run(false, ready(())))).is_ready(), "side by side");
        assert_eq!(throttle.rest_after(SECOND), Duration::ZERO);
        // A client becomes active, and then goes idle during the rest after a piece.
        let call = throttle.serve();
        clock.advance(SECOND * 60);
        assert_eq!(throttle.rest_after(SECOND), SECOND * 9);
        let piece = async { clock.advance(SECOND * 60) };
        throttle.run(false, piece).await;
        let mut next = pin!(throttle.run(false, ready(())));
        assert!(poll!(&mut next).is_pending());
        drop(call);
        clock.advance(SECOND * 2);
        next.await;
    }

    #[test]
    fn one_call_a_second_leaves_most_of_the_time_to_background_work() {
        let (clock, throttle) = throttle(None);
        for _ in 0..10 {
            let call = throttle.serve();
            clock.advance(SECOND / 100);
            drop(call);
            for _ in 0..9 {
                clock.advance(SECOND * 11 / 100);
                assert!(throttle.serves_clients() && throttle.rest_after(SECOND) < SECOND / 2);
            }
        }
    }

    #[tokio::test]
    async fn servers_on_one_filesystem_take_turns() {
        let dir = tempfile::tempdir().unwrap();
        let turns = || Some(Turns::in_dir(dir.path()));
        let ((_, one), (_, other)) = (throttle(turns()), throttle(turns()));
        let _calls = (one.serve(), other.serve());
        let (end, ended) = oneshot::channel::<()>();
        let mut first = pin!(one.run(false, ended));
        assert!(poll!(&mut first).is_pending());
        let mut second = pin!(other.run(false, ready(())));
        assert!(poll!(&mut second).is_pending());
        end.send(()).unwrap();
        first.await.unwrap();
        second.await;
    }
}
