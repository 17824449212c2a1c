//! Runs filesystem calls on the FUSE thread, and moves them to the async runtime only if they wait.
//!
//! A reply sent from a task costs 10 to 45 µs more than one sent from the FUSE thread, and most
//! calls are ready at their first poll. So each call is polled once on the FUSE thread, with a
//! no-op waker. If it is pending, it is spawned as a task. The task's first poll registers the real
//! waker and sees any event that happened in between.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;
use tokio::runtime::Handle;

use super::reply::{Answer, Question};
use super::workarounds::pause::Pause;
use okapifs_protocol::types::Errno;
use okapifs_runtime::system::panics;
use okapifs_runtime::task;

/// Passes a successful result to `$ok`, or replies with the errno.
macro_rules! answer {
    ($reply:ident, $call:expr, |$value:pat_param| $ok:expr) => {
        match $call {
            Ok($value) => $ok,
            Err(errno) => $reply.error(errno),
        }
    };
}

/// Yields the value of a converted argument. If it is invalid, refuses the request and returns.
macro_rules! or_refuse {
    ($reply:ident, $converted:expr) => {
        match $converted {
            Ok(value) => value,
            Err(errno) => return $reply.refuse(errno),
        }
    };
}
pub(super) use {answer, or_refuse};

/// Polls `call` once on this thread. If it is pending, spawns it on the runtime and starts watching
/// `question` for the death of the calling program. A panic ends the call and drops its reply.
pub(super) fn begin<R: Answer>(
    runtime: &Handle,
    pause: &Pause,
    question: &Arc<Question<R>>,
    mut call: BoxFuture<'static, ()>,
) {
    let _runtime_of_this_thread = runtime.enter();
    let mut nobody = Context::from_waker(Waker::noop());
    match panics::contain(|| call.as_mut().poll(&mut nobody)) {
        Some(Poll::Ready(())) => {}
        Some(Poll::Pending) => {
            question.begin_to_wait();
            let counted = pause.count_call();
            task::spawn_on(runtime, async move {
                panics::contain_future(call).await;
                drop(counted);
            });
        }
        // The panic itself was logged.
        None => {}
    }
}

/// Runs a call that does not wait and returns its result, or EIO if it panics. The call may spawn
/// tasks, for example to read ahead.
pub(super) fn at_once<T>(
    runtime: &Handle,
    call: impl FnOnce() -> Option<Result<T, Errno>>,
) -> Option<Result<T, Errno>> {
    let _runtime_of_this_thread = runtime.enter();
    panics::contain(call).unwrap_or(Some(Err(Errno::Io)))
}

/// Runs `call` on a FUSE thread and catches any panic, because the mount cannot survive without its
/// threads.
pub(super) fn contained(call: impl FnOnce()) {
    // The panic itself was logged.
    panics::contain(call);
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;
    use crate::reply::tests::asked;

    #[test]
    fn a_ready_call_finishes_inline_and_a_pending_one_on_the_runtime() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (ended, ends) = mpsc::channel();
        let (go, gone) = tokio::sync::oneshot::channel::<()>();

        let here = ended.clone();
        let question = asked().0.question();
        let call = Box::pin(async move {
            here.send(thread::current().id()).unwrap();
        });
        begin(runtime.handle(), &Pause::default(), &question, call);
        assert_eq!(ends.recv().unwrap(), thread::current().id());

        let call = Box::pin(async move {
            gone.await.unwrap();
            ended.send(thread::current().id()).unwrap();
        });
        begin(runtime.handle(), &Pause::default(), &question, call);
        assert!(ends.try_recv().is_err());
        go.send(()).unwrap();
        assert_ne!(ends.recv().unwrap(), thread::current().id());
    }

    #[test]
    fn a_panic_stays_in_its_request() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let question = asked().0.question();
        let call = Box::pin(async { panic!("expected by this test") });
        begin(runtime.handle(), &Pause::default(), &question, call);
        let answer = at_once::<()>(runtime.handle(), || panic!("expected by this test"));
        assert_eq!(answer, Some(Err(Errno::Io)));
        contained(|| panic!("expected by this test"));
    }

    #[test]
    fn an_immediate_answer_may_spawn_tasks() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (ended, ends) = mpsc::channel();
        let answer = at_once(runtime.handle(), || {
            tokio::spawn(async move { ended.send(()).unwrap() });
            Some(Ok(5))
        });
        assert_eq!(answer, Some(Ok(5)));
        ends.recv().unwrap();
    }
}
