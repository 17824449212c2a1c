//! Makes each kernel request take effect once, although a crash can make it run twice.
//!
//! A [`Call`] runs with its request's number in a task-local variable. Each effect leaves a
//! [`Receipt`] under that number, and a request that the kernel has resent skips the steps that
//! have one. The receipts are removed when the `Call` is dropped, which must be after the reply.
//!
//! Crashes cannot loop. A request that was running during two deaths runs alone for a quarter of a
//! second. It fails with EIO if the daemon dies meanwhile, or after ten deaths unless it waits for
//! a lock.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::Poll;
use std::time::Duration;

use bincode::{Decode, Encode};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};

use super::{Journal, Rows, Table, Word, tables};
use crate::mutex::Mutex;
use okapifs_protocol::types::{Attr, Errno};
use okapifs_runtime::sometimes;

/// The kernel sets this bit in the number of a request that it sends again.
pub const RESENT: u64 = 1 << 63;

/// How long a request that may have caused two deaths runs before the next one starts.
const ALONE_FOR: Duration = Duration::from_millis(250);
/// The limit on the sum of those times, because all other requests wait.
const ALONE_TOTAL: Duration = Duration::from_secs(2);
/// A request fails once it has been started again this often.
const RERUNS_MAX: u8 = 9;

tokio::task_local! {
    /// The number of the running request, with [`RESENT`].
    static CURRENT: Option<u64>;
}

/// A part of a request that must not be repeated.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    /// The request has used up the report of an error, or its outcome is unknown.
    Failure,
    Name,
    Inode,
    Size,
    Content,
}

#[derive(Debug, Encode, Decode)]
pub(crate) enum Receipt {
    Done,
    Inode(Attr),
    /// The offset of a write, or the length of a clone.
    Number(u64),
    Failed(Errno),
}

/// A request that has had to wait, or has been resent.
#[derive(Clone, Copy, Default, Debug, Encode, Decode)]
struct Attempts {
    reruns: u8,
    is_alone: bool,
}

tables! {
    Receipts: (u64, u64) => Receipt,
    Attempts: u64 => Attempts,
}

#[derive(Default)]
pub struct Requests {
    journal: Journal,
    /// After a restart, requests start in the order in which they ask for this lock.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The number of [`Turn`]s, including those that still wait.
    queued: AtomicUsize,
    time_alone: Mutex<Duration>,
    /// The requests of earlier processes that have not come back.
    unreturned: Mutex<BTreeSet<u64>>,
}

/// No request starts while this guard lives.
pub(crate) struct Turn {
    requests: Arc<Requests>,
    guard: Option<OwnedMutexGuard<()>>,
}

/// A request of the kernel, until it has been answered.
pub struct Call {
    requests: Arc<Requests>,
    unique: u64,
}

/// The request was not run, because it seems to kill the process.
#[derive(Debug)]
pub struct Poisonous;

impl Requests {
    pub(crate) fn new(journal: &Journal) -> Arc<Self> {
        Arc::new(Self { journal: journal.clone(), ..Self::default() })
    }

    pub fn arrive(self: &Arc<Self>, unique: u64) -> Call {
        self.journal.note_request(unique);
        let call = Call { requests: Arc::clone(self), unique };
        if call.is_resent() {
            call.waits();
        }
        call
    }

    /// Returns true if this request may be served at once, without [`Call::run`].
    pub fn may_skip_queue(&self, unique: u64) -> bool {
        self.journal.note_request(unique);
        unique & RESENT == 0 && self.queued.load(SeqCst) == 0
    }

    /// Clears the requests of suspicion, because their process has not died. The waits for locks
    /// that it passes on must start before the session continues.
    pub(crate) fn clear_attempts(&self) {
        for (id, _) in self.journal.all::<Attempts>() {
            self.journal.put(id, &Attempts::default());
        }
    }

    /// Holds all requests back, in a process that has not served any.
    pub(crate) fn inherit(self: &Arc<Self>) -> Turn {
        let waiting = self.journal.all::<Attempts>().into_iter().map(|(id, _)| id);
        let begun = self.journal.all::<Receipt>().into_iter().map(|((id, _), _)| id);
        *self.unreturned.lock() = waiting.chain(begun).collect();
        let mut turn = self.enqueue();
        turn.guard = Some(Arc::clone(&self.turn).try_lock_owned().expect("no request has come"));
        turn
    }

    /// Waits until all earlier requests have started. Returns at once within a request.
    pub(crate) async fn wait_for_turn(self: &Arc<Self>) -> Option<Turn> {
        if self.queued.load(SeqCst) == 0 || CURRENT.try_get().is_ok() {
            return None;
        }
        Some(self.take_turn().await)
    }

    async fn take_turn(self: &Arc<Self>) -> Turn {
        let mut turn = self.enqueue();
        turn.guard = Some(Arc::clone(&self.turn).lock_owned().await);
        turn
    }

    fn enqueue(self: &Arc<Self>) -> Turn {
        self.queued.fetch_add(1, SeqCst);
        Turn { requests: Arc::clone(self), guard: None }
    }

    /// Returns true if a request with this number waits, or may still be resent.
    pub fn is_waiting(&self, id: u64) -> bool {
        self.journal.get::<Attempts>(id).is_some()
    }

    pub fn unreturned(&self) -> Vec<u64> {
        self.unreturned.lock().iter().copied().collect()
    }

    /// Call this when the kernel has no request of an earlier process left to send.
    pub fn forget_unreturned(&self) {
        let unreturned = std::mem::take(&mut *self.unreturned.lock());
        unreturned.into_iter().for_each(|id| self.forget(id));
    }

    fn forget(&self, id: u64) {
        self.journal.update(|rows| {
            rows.remove::<Attempts>(id);
            rows.remove_groups(Table::Receipts, id..=id);
        });
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.requests.queued.fetch_sub(1, SeqCst);
    }
}

impl Call {
    /// Runs the request when its turn has come. `reconnected` resolves when the mount accepts
    /// changes. A request that `may_wait` indefinitely is not suspicious for outliving processes.
    pub async fn run<T>(
        &self,
        may_wait: bool,
        reconnected: impl Future,
        work: impl Future<Output = T>,
    ) -> Result<T, Poisonous> {
        let mut work = pin!(CURRENT.scope(Some(self.unique), work));
        let mut turn = self.requests.wait_for_turn().await;
        if self.is_resent() {
            let Attempts { reruns, is_alone } = self.attempts();
            if is_alone || reruns >= RERUNS_MAX && !may_wait {
                return Err(Poisonous);
            }
            if reruns > 0 {
                if turn.is_none() {
                    turn = Some(self.requests.take_turn().await);
                }
                reconnected.await;
            }
            let left = ALONE_TOTAL.saturating_sub(*self.requests.time_alone.lock());
            let is_alone = reruns > 0 && !left.is_zero();
            self.record(Attempts { reruns: reruns.saturating_add(1), is_alone });
            let time = if may_wait { Duration::ZERO } else { ALONE_FOR };
            if is_alone && let Some(outcome) = self.run_alone(time, &mut work).await {
                return Ok(outcome);
            }
        }
        // The first poll takes the request's place in other queues, such as that for a file's
        // locks.
        if turn.is_some()
            && let Poll::Ready(outcome) = futures::poll!(&mut work)
        {
            return Ok(outcome);
        }
        drop(turn);
        Ok(work.await)
    }

    async fn run_alone<T>(&self, time: Duration, work: impl Future<Output = T>) -> Option<T> {
        let began = Instant::now();
        let outcome = timeout(time, work).await.ok();
        *self.requests.time_alone.lock() += began.elapsed();
        self.record(Attempts { is_alone: false, ..self.attempts() });
        outcome
    }

    /// Runs a request that [may skip the queue](Requests::may_skip_queue), and does not wait.
    pub fn run_at_once<T>(&self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(Some(self.unique), work)
    }

    /// Records that the request may stay unanswered for long.
    pub fn waits(&self) {
        self.requests.unreturned.lock().remove(&self.id());
        self.requests.journal.update(|rows| {
            if rows.get::<Attempts>(self.id()).is_none() {
                rows.put(self.id(), &Attempts::default());
            }
        });
    }

    fn attempts(&self) -> Attempts {
        self.requests.journal.get(self.id()).unwrap_or_default()
    }

    fn record(&self, attempts: Attempts) {
        self.requests.journal.put(self.id(), &attempts);
    }

    fn id(&self) -> u64 {
        self.unique & !RESENT
    }

    fn is_resent(&self) -> bool {
        self.unique & RESENT != 0
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.requests.forget(self.id());
    }
}

/// Returns the number of the running request, which is the same when it is resent.
pub(crate) fn current() -> Option<u64> {
    Some(CURRENT.try_get().ok()?? & !RESENT)
}

pub fn is_resent() -> bool {
    matches!(CURRENT.try_get(), Ok(Some(unique)) if unique & RESENT != 0)
}

/// Lets another task work for the running request.
pub(crate) fn for_current<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(CURRENT.try_get().ok().flatten(), work)
}

/// Runs work whose receipts belong to a request that another task serves.
pub(crate) fn on_behalf_of<F: Future>(
    request: Option<u64>,
    work: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(request, work)
}

/// Runs a preparation that may be repeated, so that it is not mistaken for the request's effect.
pub async fn without_receipts<T>(work: impl Future<Output = T>) -> T {
    CURRENT.scope(None, work).await
}

impl Step {
    pub(super) fn key(self, request: u64) -> (u64, u64) {
        let step = match self {
            Self::Failure => 0,
            Self::Name => 1,
            Self::Inode => 2,
            Self::Size => 3,
            Self::Content => 4,
        };
        (request, step)
    }
}

impl Rows {
    pub(super) fn add_receipt(&mut self, step: Step, receipt: &Receipt) {
        if let Some(request) = current() {
            self.put(step.key(request), receipt);
        }
    }
}

impl Journal {
    /// Returns the receipt if the running request was resent after this step had taken effect.
    pub(crate) fn receipt(&self, step: Step) -> Option<Receipt> {
        let receipt = self.get(step.key(current().filter(|_| is_resent())?))?;
        sometimes!("a resent request finds a receipt");
        Some(receipt)
    }

    /// Records that the running request reports this error. Call this before the error is recorded
    /// as reported.
    pub(crate) fn reports(&self, errno: Errno) -> Errno {
        self.update(|rows| rows.add_receipt(Step::Failure, &Receipt::Failed(errno)));
        errno
    }

    /// Fails if an earlier process was about to answer the running request with an error.
    pub(crate) fn earlier_failure(&self) -> Result<(), Errno> {
        match self.receipt(Step::Failure) {
            Some(Receipt::Failed(errno)) => Err(errno),
            _ => Ok(()),
        }
    }

    /// Records that all requests so far may depend on a change that has been lost.
    pub(crate) fn note_loss(&self) {
        self.store(Word::LatestRequestAtLoss, self.latest_request());
    }

    /// Returns true if a change was lost after the running request had arrived. The request may
    /// have been waiting for its turn, or in an earlier process, and its own receipt may be for
    /// that change.
    pub(crate) fn predates_loss(&self) -> bool {
        current().is_some_and(|request| request <= self.load(Word::LatestRequestAtLoss))
    }

    pub fn note_request(&self, unique: u64) {
        self.word(Word::LatestRequest).map(|latest| latest.fetch_max(unique & !RESENT, SeqCst));
    }

    /// Returns the highest number of a request that has been seen.
    pub fn latest_request(&self) -> u64 {
        self.load(Word::LatestRequest)
    }
}
