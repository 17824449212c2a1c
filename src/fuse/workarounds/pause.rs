//! Brings a mount to rest, so that another process can continue to serve it.
//!
//! fuser's threads cannot be told to stop. So this process calls statfs(2) on its own mount, once
//! for each thread, and the thread that gets such a request parks after answering it. Further
//! requests wait in the kernel. The calls that are under way then run to their end, except waits
//! for locks. Those *rest*: they stop trying, and can be passed on unanswered.
//!
//! A call may depend on a request that has not been read. It then never ends, so the caller must
//! drop the pause after a while and try again.
//!
//! Delete this when fuser can stop and restart its threads.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fuser::ReplyEmpty;
use futures::FutureExt;
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::handshake::LockWait;
use crate::reply::Question;
use okapifs_runtime::task;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

type LockQuestion = Arc<Question<ReplyEmpty>>;

#[derive(Default)]
pub(crate) struct Pause {
    threads: Mutex<Threads>,
    ended: Condvar,
    /// True while waits for locks must rest.
    is_on: watch::Sender<bool>,
    /// The calls that have left their FUSE thread and not ended, including waits for locks.
    calls: Count,
    /// The waits for locks that rest.
    resting: Count,
    waits: Mutex<HashMap<u64, (LockWait, LockQuestion)>>,
}

#[derive(Default)]
struct Threads {
    /// The number of pauses that have ended.
    round: u64,
    /// The thread whose statfs requests park a FUSE thread.
    caller: Option<u32>,
    parked: usize,
}

#[derive(Default)]
struct Count(Arc<AtomicUsize>);

/// Counts as one until it is dropped.
pub(crate) struct Counted(Arc<AtomicUsize>);

impl Count {
    fn add(&self) -> Counted {
        self.0.fetch_add(1, Ordering::SeqCst);
        Counted(Arc::clone(&self.0))
    }

    fn get(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Ends the pause when it is dropped.
pub struct Paused(Arc<Pause>);

impl Drop for Paused {
    fn drop(&mut self) {
        let mut threads = self.0.threads.lock();
        *threads = Threads { round: threads.round + 1, ..Threads::default() };
        self.0.ended.notify_all();
        self.0.is_on.send_replace(false);
    }
}

impl Paused {
    /// Keeps the threads parked for good, and returns the waits that are still unanswered. This
    /// process no longer answers them.
    pub fn give_up(self) -> Vec<LockWait> {
        let waits = std::mem::take(&mut *self.0.waits.lock());
        std::mem::forget(self);
        waits
            .into_values()
            .filter(|(_, question)| question.withdraw())
            .map(|(wait, _)| wait)
            .collect()
    }
}

/// A wait's entry in the table.
struct Listed<'a>(&'a Pause, u64);

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.0.waits.lock().remove(&self.1);
    }
}

impl Pause {
    /// Parks this many threads, and waits until every call has ended or rests.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        mountpoint: PathBuf,
        threads: usize,
    ) -> io::Result<Paused> {
        let (paused, this) = (Paused(Arc::clone(self)), Arc::clone(self));
        let round = self.threads.lock().round;
        task::blocking(move || this.park_all(&mountpoint, round, threads)).await??;
        self.is_on.send_replace(true);
        while !self.is_at_rest() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(paused)
    }

    /// Makes waits for locks rest from the start, in a process that does not read the device yet.
    pub(crate) fn hold_waits(self: &Arc<Self>) -> Paused {
        self.is_on.send_replace(true);
        Paused(Arc::clone(self))
    }

    pub(crate) fn resting(&self) -> usize {
        self.resting.get()
    }

    fn is_at_rest(&self) -> bool {
        self.calls.get() == self.resting.get()
    }

    fn park_all(&self, mountpoint: &Path, round: u64, count: usize) -> io::Result<()> {
        let caller = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        for parked in 0..=count {
            let mut threads = self.threads.lock();
            if threads.round != round || threads.parked != parked {
                return Err(io::Error::other("the mountpoint does not lead to this mount"));
            }
            threads.caller = (parked < count).then_some(caller);
            drop(threads);
            if parked < count {
                // The request is refused, because its answer would need the cluster.
                rustix::fs::statfs(mountpoint).ok();
            }
        }
        Ok(())
    }

    /// Called with the caller of each statfs request. If the request asks this FUSE thread to park,
    /// returns the function to call after answering it.
    pub(crate) fn parks(&self, caller: u32) -> Option<impl FnOnce() + use<'_>> {
        let mut threads = self.threads.lock();
        let round = threads.round;
        threads.caller.take_if(|parking| *parking == caller)?;
        threads.parked += 1;
        Some(move || self.ended.wait_while(&mut self.threads.lock(), |now| now.round == round))
    }

    /// Counts a call that a pause has to wait for.
    pub(crate) fn count_call(&self) -> Counted {
        self.calls.add()
    }

    /// Runs `attempt`, which waits for a lock. A pause cancels it, and it starts again afterwards.
    pub(crate) async fn wait_for_lock<F: Future>(
        &self,
        wait: LockWait,
        question: LockQuestion,
        attempt: impl Fn() -> F,
    ) -> F::Output {
        self.waits.lock().insert(wait.unique, (wait, question));
        let (_listed, mut is_on) = (Listed(self, wait.unique), self.is_on.subscribe());
        // The waits cannot fail, because `self` owns the sender.
        loop {
            if *is_on.borrow() {
                let _resting = self.resting.add();
                drop(is_on.wait_for(|is_on| !is_on).await);
            }
            tokio::select! {
                biased;
                () = is_on.wait_for(|is_on| *is_on).map(drop) => {}
                outcome = attempt() => return outcome,
            }
        }
    }
}
