//! Ensures that each request gets exactly one reply, from its operation or from the [`Watch`] that
//! detects dying programs.
//!
//! ```text
//!              ┌── answered by its operation
//!   Question ──┼── abandoned: EINTR, because its program or the mount ends; the result is discarded
//!              └── dropped unanswered (a panic): EIO
//! ```
//!
//! The first to reply takes fuser's reply object. Some replies oblige the kernel to send a later
//! request, such as the release of a handle. Their operations learn from [`Delivery`] whether the
//! reply was sent.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fuser::{ReplyEmpty, Request};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::metrics::Wait;
use super::process::{self, Fate};
use super::retries::Retries;
use super::watch::{Waiting, Watch};
use okapifs_client::activity::WaitingCall;
use okapifs_client::journal::requests::Call;
use okapifs_protocol::types::Errno;

/// Whether a reply reached the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Delivery {
    /// The reply was sent to the kernel.
    Taken,
    /// The request had already been answered with EINTR. The caller must release any resource that
    /// it acquired for the request.
    Abandoned,
}

/// One of fuser's reply objects, all of which can send an error.
pub(super) trait Answer: Send + 'static {
    /// Replies with an error.
    fn refuse(self, errno: Errno);
}

macro_rules! answers {
    ($($reply:ident)*) => {
        $(impl Answer for fuser::$reply {
            fn refuse(self, errno: Errno) {
                self.error(fuser::Errno::from_i32(errno.code()));
            }
        })*
    };
}

answers! {
    ReplyAttr ReplyCopyFileRange ReplyCreate ReplyData ReplyDirectory ReplyDirectoryPlus ReplyEmpty ReplyEntry
    ReplyIoctl ReplyLock ReplyLseek ReplyOpen ReplyStatfs ReplyStatx ReplyWrite ReplyXattr
}

/// A request that is waiting for its reply.
pub(super) struct Question<R> {
    unique: u64,
    thread: u32,
    watch: Arc<Watch>,
    retries: Arc<Retries>,
    wait: Wait,
    /// Taken by the first to reply.
    answer: Mutex<Option<R>>,
    abandoned: AtomicBool,
    is_watched: AtomicBool,
    interrupted: Notify,
    /// Any signal abandons the request, because it is a wait that has not started.
    pub(super) ends_at_signal: AtomicBool,
    /// The request is a write-back, whose thread may not be the one that has changed the pages.
    /// Other programs would get its error, so it is never abandoned.
    pub(super) is_write_back: AtomicBool,
    /// This comes last, because it must be dropped after the reply.
    pub(super) call: Call,
}

impl<R: Answer> Question<R> {
    /// Returns true if the request may wait, because the wait could be ended: the calling thread is
    /// visible, and is alive or exiting normally.
    pub(super) fn can_wait(&self) -> bool {
        matches!(process::fate(self.thread), Fate::Lives | Fate::Exits)
    }

    /// Returns true if the kernel considers the request failed, whatever the operation's outcome.
    pub(super) fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Acquire)
    }

    /// Replies with an error, for an operation that will not run.
    pub(super) fn fail(&self, errno: Errno) {
        self.wait.fails(errno);
        if let Some(answer) = self.answer.lock().take() {
            answer.refuse(errno);
        }
    }

    /// Leaves the request for another process to answer. Returns false if it was answered already.
    pub(super) fn withdraw(&self) -> bool {
        // Dropping the reply object would send EIO.
        self.answer.lock().take().map(std::mem::forget).is_some()
    }

    /// Registers the request with the watch, because it may wait for a long time and its program
    /// may die meanwhile.
    pub(super) fn begin_to_wait(self: &Arc<Self>) {
        if !self.is_watched.swap(true, Ordering::AcqRel) {
            self.call.waits();
            self.watch.enter(self.unique, Arc::clone(self) as Arc<dyn Waiting>);
        }
    }
}

impl<R: Answer> Waiting for Question<R> {
    fn thread(&self) -> u32 {
        self.thread
    }

    fn describe(&self) -> Option<WaitingCall> {
        self.answer.lock().is_some().then(|| self.wait.of_thread(self.thread))
    }

    fn interrupt(&self) {
        self.interrupted.notify_one();
        if self.ends_at_signal.swap(false, Ordering::SeqCst) {
            self.abandon();
        }
    }

    fn abandon(&self) {
        if self.is_write_back.load(Ordering::SeqCst) {
            return;
        }
        self.interrupt();
        let answer = {
            let mut answer = self.answer.lock();
            self.abandoned.fetch_or(answer.is_some(), Ordering::Release);
            answer.take()
        };
        if let Some(answer) = answer {
            log::debug!("request {} of thread {} is abandoned", self.unique, self.thread);
            answer.refuse(Errno::Interrupted);
        }
    }
}

/// An operation's handle for replying to its request. Dropping it unused replies with EIO.
pub(super) struct Reply<R: Answer>(Arc<Question<R>>);

impl<R: Answer> Drop for Reply<R> {
    fn drop(&mut self) {
        // An unused reply object sends EIO when it is dropped.
        drop(self.0.answer.lock().take());
        if self.0.is_watched.load(Ordering::Acquire) {
            self.0.watch.leave(self.0.unique);
        }
    }
}

impl<R: Answer> Reply<R> {
    /// Creates the reply to the request `to`.
    pub(super) fn new(
        to: &Request,
        call: Call,
        answer: R,
        watch: &Arc<Watch>,
        retries: &Arc<Retries>,
        wait: Wait,
    ) -> Self {
        Self(Arc::new(Question {
            unique: to.request_id().0,
            thread: to.pid(),
            call,
            watch: Arc::clone(watch),
            retries: Arc::clone(retries),
            wait,
            answer: Mutex::new(Some(answer)),
            abandoned: AtomicBool::new(false),
            is_watched: AtomicBool::new(false),
            interrupted: Notify::new(),
            ends_at_signal: AtomicBool::new(false),
            is_write_back: AtomicBool::new(false),
        }))
    }

    /// Returns the ID of the calling thread.
    pub(super) fn thread(&self) -> u32 {
        self.0.thread
    }

    /// Returns the request.
    pub(super) fn question(&self) -> Arc<Question<R>> {
        Arc::clone(&self.0)
    }

    /// Completes when the calling program gets any signal. This is for operations that even a
    /// non-fatal signal interrupts, such as waiting for a lock. Await it only once.
    pub(super) fn interrupted(&self) -> impl Future<Output = ()> + Send + use<R> {
        let question = self.question();
        async move { question.interrupted.notified().await }
    }

    /// Calls `add` to append to the reply. Returns true if `add` found the reply full, or if the
    /// request has been abandoned.
    pub(super) fn is_full(&self, add: impl FnOnce(&mut R) -> bool) -> bool {
        self.0.answer.lock().as_mut().is_none_or(add)
    }

    /// Replies by calling `send`, unless the request has been abandoned.
    pub(super) fn send(self, send: impl FnOnce(R)) -> Delivery {
        let answer = self.0.answer.lock().take();
        match answer {
            Some(answer) => {
                send(answer);
                self.0.wait.end();
                Delivery::Taken
            }
            None => Delivery::Abandoned,
        }
    }

    /// Replies with an error.
    pub(super) fn error(self, errno: Errno) {
        self.0.wait.fails(errno);
        if errno == Errno::Stale {
            self.0.retries.spend(self.0.thread);
        }
        self.send(|answer| answer.refuse(errno));
    }
}

impl Reply<ReplyEmpty> {
    /// Replies with success and no data.
    pub(super) fn ok(self) {
        self.send(ReplyEmpty::ok);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::metrics::Kind;

    /// A fake reply object. It records its reply, or EIO if it is dropped without one.
    pub(crate) struct Asked(Option<Sender<Result<&'static str, Errno>>>);

    impl Answer for Asked {
        fn refuse(self, errno: Errno) {
            self.say(Err(errno));
        }
    }

    impl Asked {
        fn say(mut self, answer: Result<&'static str, Errno>) {
            self.0.take().unwrap().send(answer).unwrap();
        }
    }

    impl Drop for Asked {
        fn drop(&mut self) {
            if let Some(unanswered) = self.0.take() {
                unanswered.send(Err(Errno::Io)).unwrap();
            }
        }
    }

    /// Returns a reply and a channel that receives what the kernel would.
    pub(crate) fn asked() -> (Reply<Asked>, Receiver<Result<&'static str, Errno>>) {
        let (sender, heard) = channel();
        let question = Question {
            unique: 7,
            call: Arc::<okapifs_client::journal::requests::Requests>::default().arrive(7),
            thread: 0,
            watch: Arc::new(Watch::new()),
            retries: Arc::default(),
            wait: Wait::begin(Kind::Open.on(okapifs_protocol::types::Ino::ROOT)),
            answer: Mutex::new(Some(Asked(Some(sender)))),
            abandoned: AtomicBool::new(false),
            is_watched: AtomicBool::new(false),
            interrupted: Notify::new(),
            ends_at_signal: AtomicBool::new(false),
            is_write_back: AtomicBool::new(false),
        };
        (Reply(Arc::new(question)), heard)
    }

    #[test]
    fn an_answer_that_came_first_is_the_answer() {
        let (reply, heard) = asked();
        let question = reply.question();
        question.begin_to_wait();
        assert_eq!(reply.send(|answer| answer.say(Ok("opened"))), Delivery::Taken);
        question.abandon();
        assert!(!question.is_abandoned());
        drop(question);
        assert_eq!(heard.iter().collect::<Vec<_>>(), [Ok("opened")]);
    }

    #[test]
    fn a_reply_to_an_abandoned_request_is_not_delivered() {
        let (reply, heard) = asked();
        let question = reply.question();
        question.begin_to_wait();
        question.abandon();
        assert!(question.is_abandoned() && reply.is_full(|_| false));
        assert_eq!(reply.send(|answer| answer.say(Ok("opened"))), Delivery::Abandoned);
        drop(question);
        assert_eq!(heard.iter().collect::<Vec<_>>(), [Err(Errno::Interrupted)]);
    }

    #[test]
    fn a_write_back_outlives_its_thread() {
        let (reply, heard) = asked();
        reply.question().is_write_back.store(true, Ordering::SeqCst);
        reply.question().abandon();
        assert_eq!(reply.send(|answer| answer.say(Ok("written"))), Delivery::Taken);
        assert_eq!(heard.iter().collect::<Vec<_>>(), [Ok("written")]);
    }

    #[test]
    fn a_dropped_reply_sends_an_io_error_even_if_it_is_watched() {
        let (reply, heard) = asked();
        let question = reply.question();
        question.begin_to_wait();
        drop(reply);
        assert_eq!(heard.try_recv(), Ok(Err(Errno::Io)));
    }
}
