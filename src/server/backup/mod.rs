//! Keeps a metadata backup next to the shards.
//!
//! If all monitors are lost, only the servers' disks remain: the shards have the data, and this
//! backup has the names ([`file`](mod@file) describes the format). The server does not interpret
//! the backup. Every second it reports its progress to the leader and appends the reply
//! ([`wire::backup`](okapifs_protocol::wire::backup)). As long as there is more to append, it asks again at
//! once.
//!
//! The server asks only while it also trusts the monitors' orders to delete garbage. Monitors with
//! an older state than the server has already seen have nothing to add, and this backup may be all
//! that is left of the newer state. After a recovery, the old backup is set aside for the same
//! reason, and a new one begins.

pub mod file;
pub mod reporter;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::file::Backup;
use super::shared::Shared;
use okapifs_protocol::wire::backup::Turn;
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_runtime::disk::Disk;
use okapifs_runtime::net::monitors::MonitorLinks;
use okapifs_runtime::task;

/// How often a server that has a backup polls the leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a server without a backup polls the leader.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a retry after a disk error.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long the monitors may be without a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// A timeout closes the connection, and a request that a sole voter holds is nearly always in flight
/// when this process is paused. So the heartbeats are left to notice a silent monitor.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// Maintains a backup on `disk` whenever the leader wants one there. Runs until the future is
/// dropped.
pub(super) async fn keep(disk: Arc<dyn Disk>, shared: Arc<Shared>, monitors: Arc<MonitorLinks>) {
    let mut custodian = Custodian { disk, shared, monitors, backup: None };
    let mut is_complaining = false;
    loop {
        let rest = match custodian.step().await {
            Ok(rest) => {
                is_complaining = false;
                rest
            }
            Err(error) => {
                if !std::mem::replace(&mut is_complaining, true) {
                    log::error!(
                        "the backup of the metadata cannot be written, trying again: {error}"
                    );
                }
                RETRY_DELAY
            }
        };
        tokio::time::sleep(rest).await;
    }
}

struct Custodian {
    disk: Arc<dyn Disk>,
    shared: Arc<Shared>,
    monitors: Arc<MonitorLinks>,
    /// Opened on first use.
    backup: Option<Arc<Mutex<Backup>>>,
}

impl Custodian {
    /// Polls the leader once and applies its reply. Returns the delay until the next poll.
    async fn step(&mut self) -> io::Result<Duration> {
        let backup = self.open().await?;
        let Shared { clock, throttle, .. } = &*self.shared;
        let (clock, throttle) = (Arc::clone(clock), Arc::clone(throttle));
        let since = clock.monotonic();
        // Untrusted or unreachable monitors are not logged here, because the membership task
        // reports them.
        let Some(request) = self.request(&backup) else { return Ok(POLL_INTERVAL) };
        let answer = self.monitors.ask(&request, ANSWER_TIMEOUT, LEADER_TIMEOUT).await;
        let Ok(Response::Backup(turn)) = answer else {
            return Ok(if backup.lock().is_holder() { POLL_INTERVAL } else { IDLE_POLL_INTERVAL });
        };
        let (recovery, shared) = (self.shared.followed(), Arc::clone(&self.shared));
        in_background(move || {
            let mut backup = backup.lock();
            if let Some((notice, spares)) = recovery {
                let newest = backup.make_way(notice.first_state(), spares)?;
                *shared.set_aside.lock() = Some((notice.id, newest));
            }
            // A reply holds only one part, so more may be waiting.
            let has_more = matches!(turn, Turn::First(_) | Turn::Next(_));
            backup.take(turn)?;
            let took = clock.monotonic() - since;
            Ok(match (has_more, backup.is_holder()) {
                // A copy is long, so it yields to clients. Changes cannot, because they must keep
                // up with the writers, and an fsync may be waiting for the next ones.
                (true, _) if backup.is_copying() => took.max(throttle.rest_after(took)),
                (true, _) => Duration::ZERO,
                // A sole voter holds the request until it has changes.
                (false, true) => POLL_INTERVAL.saturating_sub(took),
                (false, false) => IDLE_POLL_INTERVAL,
            })
        })
        .await
    }

    async fn open(&mut self) -> io::Result<Arc<Mutex<Backup>>> {
        if let Some(backup) = &self.backup {
            return Ok(Arc::clone(backup));
        }
        let (disk, cluster) = (Arc::clone(&self.disk), self.shared.store.identity().cluster);
        let backup = in_background(move || Backup::open(disk, cluster)).await?;
        Ok(Arc::clone(self.backup.insert(Arc::new(Mutex::new(backup)))))
    }

    fn request(&self, backup: &Mutex<Backup>) -> Option<Request> {
        let (standing, now) = ((*self.shared.standing.read())?, self.shared.clock.monotonic());
        standing
            .may_back_up(now)
            .then(|| Request::Backup(backup.lock().ask(standing.member.server)))
    }
}

async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    task::blocking(work).await.map_err(io::Error::other)?
}
