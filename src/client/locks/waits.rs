//! The table of local programs that wait for a lock, and the task that reports them to the leader.
//!
//! Each wait has a ticket, both in this table and in the leader's queue. New tickets are announced
//! at once. All tickets are announced again to a new leader, and periodically in case the leader
//! has lost some. A single task sends one request at a time, so that an older message never
//! overtakes a newer one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use crate::mutex::Mutex;
use crate::session::Session;
use okapifs_protocol::types::{Errno, LockRequest};
use okapifs_protocol::wire::locks::{Awaited, Forgotten, LockWait, WAITS_MAX};
use okapifs_protocol::wire::metadata::Request;

const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Waits {
    session: Arc<Session>,
    state: Mutex<State>,
    /// Notified when there is something to report.
    news: Notify,
}

#[derive(Default)]
struct State {
    last_ticket: u64,
    waiting: BTreeMap<u64, Waiting>,
    forgotten: Vec<Forgotten>,
}

struct Waiting {
    request: LockRequest,
    is_said: bool,
    /// Wakes the waiter. `Ok` tells it to try again.
    wake: oneshot::Sender<Result<(), Errno>>,
}

impl State {
    fn wake(&mut self, ticket: u64, with: Result<(), Errno>) {
        if let Some(waiting) = self.waiting.remove(&ticket) {
            // A waiter that is gone has already cancelled its ticket.
            waiting.wake.send(with).ok();
        }
    }

    /// Returns the waits that were not announced yet, and marks them as announced.
    fn unsaid(&mut self) -> Vec<LockWait> {
        let unsaid = self.waiting.iter_mut().filter(|(_, waiting)| !waiting.is_said);
        let said = unsaid.map(|(&ticket, waiting)| {
            waiting.is_said = true;
            LockWait { ticket, request: waiting.request }
        });
        said.collect()
    }
}

impl Waits {
    pub(super) fn new(session: Arc<Session>) -> Arc<Self> {
        Arc::new(Self { session, state: Mutex::default(), news: Notify::new() })
    }

    /// Creates a waiter for a request that may have to wait.
    pub(super) fn waiter(self: &Arc<Self>, request: LockRequest) -> Waiter {
        let mut state = self.state.lock();
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        Waiter { waits: Arc::clone(self), request, ticket, is_announced: false }
    }

    /// Wakes the waiters with these tickets, which the monitors have told to try again.
    pub(crate) fn free(&self, tickets: &[u64]) {
        let mut state = self.state.lock();
        tickets.iter().for_each(|ticket| state.wake(*ticket, Ok(())));
    }

    pub(crate) fn all_try(&self) {
        let mut state = self.state.lock();
        for (_, waiting) in std::mem::take(&mut state.waiting) {
            waiting.wake.send(Ok(())).ok();
        }
    }

    /// Announces all waits again, for example to a new leader.
    pub(crate) fn say_again(&self) {
        let mut state = self.state.lock();
        state.waiting.values_mut().for_each(|waiting| waiting.is_said = false);
        self.news.notify_one();
    }

    /// Reports new and cancelled waits to the leader. Never returns.
    pub(crate) async fn keep(self: Arc<Self>) {
        loop {
            if tokio::time::timeout(ANNOUNCE_INTERVAL, self.news.notified()).await.is_err() {
                self.say_again();
            }
            self.say_forgotten().await;
            self.say_unsaid().await;
        }
    }

    async fn say_forgotten(&self) {
        let forgotten = std::mem::take(&mut self.state.lock().forgotten);
        for portion in forgotten.chunks(WAITS_MAX) {
            let (session, tickets) = (self.session.id(), portion.to_vec());
            self.session.tell(&Request::ForgetLocks { session, tickets }).await;
        }
    }

    async fn say_unsaid(&self) {
        let unsaid = self.state.lock().unsaid();
        for portion in unsaid.chunks(WAITS_MAX) {
            let Some(answers) = self.session.await_locks(portion.to_vec()).await else {
                // The session was replaced, so the monitors know none of the waits.
                return self.say_again();
            };
            let mut state = self.state.lock();
            for (wait, answer) in portion.iter().zip(answers) {
                match answer {
                    Awaited::Waiting => {}
                    Awaited::Free => state.wake(wait.ticket, Ok(())),
                    Awaited::Refused(errno) => state.wake(wait.ticket, Err(errno)),
                }
            }
        }
    }
}

/// A lock request that tries, waits and tries again. Dropping it cancels the wait.
pub(super) struct Waiter {
    waits: Arc<Waits>,
    request: LockRequest,
    ticket: u64,
    /// Whether the leader may know the ticket.
    is_announced: bool,
}

impl Waiter {
    pub(super) fn ticket(&self) -> u64 {
        self.ticket
    }

    /// Called after a refusal. Waits until the request should be tried again.
    pub(super) async fn wait(&mut self) -> Result<(), Errno> {
        let (wake, woken) = oneshot::channel();
        let waiting = Waiting { request: self.request, is_said: false, wake };
        self.is_announced = true;
        self.waits.state.lock().waiting.insert(self.ticket, waiting);
        self.waits.news.notify_one();
        // The sender stays in the table until it is used.
        woken.await.unwrap_or(Err(Errno::Io))
    }

    /// Records that the lock was granted, which the leader already knows.
    pub(super) fn mark_granted(&mut self) {
        self.is_announced = false;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.is_announced {
            let mut state = self.waits.state.lock();
            state.waiting.remove(&self.ticket);
            state.forgotten.push((self.request.ino, self.ticket));
            self.waits.news.notify_one();
        }
    }
}
