//! Ends a daemon that a panic, or a shortage of threads, would leave alive but useless.
//!
//! A panic normally ends only its own thread or task. The process still answers pings and sends
//! heartbeats, so its agent does not restart it and `status` reports it as up. A dead process is a
//! fault that the cluster handles well, so in a daemon every panic ends the process, including
//! panics in the threads of libraries.
//!
//! The exception is work that runs inside [`contain`]: one request or one shard, where a bug should
//! cost only that request. Even there the process ends if it cannot start threads (tokio reports
//! this with a panic), or if it keeps panicking.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{self, AssertUnwindSafe};
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::thread;
use std::time::Duration;

/// The exit status of any Rust program that panics.
const EXIT_STATUS: i32 = 101;
/// A process survives this many contained panics.
const CONTAINED_MAX: u32 = 100;
/// Shorter than the ten seconds after which tokio ends an idle thread.
const KEEP_INTERVAL: Duration = Duration::from_secs(5);
const NO_THREADS: &str =
    "it cannot start a thread; check its limit of processes (ulimit -u, TasksMax) and free memory";

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Makes panics end this process from now on.
pub fn make_fatal() {
    let (report, contained) = (panic::take_hook(), AtomicU32::new(0));
    panic::set_hook(Box::new(move |info| {
        super::log_writer::follow_rotation();
        report(info);
        if !can_start_thread() {
            end(NO_THREADS);
        }
        if !IS_CONTAINED.get() || contained.fetch_add(1, Ordering::Relaxed) >= CONTAINED_MAX {
            end("it has panicked; please report this as a bug");
        }
    }));
}

/// Runs work whose panic leaves the rest of the process intact. Returns `None` if it panics.
pub fn contain<T>(work: impl FnOnce() -> T) -> Option<T> {
    let before = IS_CONTAINED.replace(true);
    let done = panic::catch_unwind(AssertUnwindSafe(work));
    IS_CONTAINED.set(before);
    done.ok()
}

/// [`contain`] for a future.
pub async fn contain_future<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    poll_fn(|context| match contain(|| work.as_mut().poll(context)) {
        Some(polled) => polled.map(Some),
        None => Poll::Ready(None),
    })
    .await
}

/// Keeps one of the runtime's threads for blocking work alive. While threads cannot be started,
/// tokio then queues such work instead of panicking, so a mount keeps its open files and unsaved
/// data. If the queue stops moving as well, the process ends.
pub async fn keep_blocking_thread() {
    /// Longer than blocking work takes on a busy disk.
    const STUCK: Duration = Duration::from_secs(30);
    loop {
        let mut job = tokio::task::spawn_blocking(|| ());
        while tokio::time::timeout(STUCK, &mut job).await.is_err() {
            if !can_start_thread() {
                end(NO_THREADS);
            }
        }
        tokio::time::sleep(KEEP_INTERVAL).await;
    }
}

fn can_start_thread() -> bool {
    thread::Builder::new().spawn(|| ()).is_ok()
}

fn end(why: &str) -> ! {
    log::error!("this process ends so that it can be restarted: {why}");
    // Not `abort`: a core dump could contain keys.
    // SAFETY: _exit(2) takes a number and runs none of our code.
    unsafe { libc::_exit(EXIT_STATUS) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const IS_CHILD: &str = "OKAPIFS_TEST_PANICS";
    const SURVIVED: i32 = 42;

    /// Runs `work` as a daemon would, in a copy of the calling test, and returns the exit status.
    fn exit_status(work: impl FnOnce()) -> Option<i32> {
        if std::env::var_os(IS_CHILD).is_some() {
            make_fatal();
            work();
            std::process::exit(SURVIVED);
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", thread::current().name().unwrap()]);
        let output = child.env(IS_CHILD, "1").env("RUST_BACKTRACE", "0").output().unwrap();
        output.status.code()
    }

    #[test]
    fn a_panic_in_any_thread_ends_the_process() {
        let status = exit_status(|| {
            thread::spawn(|| contain(|| ()).inspect(|()| panic!("on purpose"))).join().unwrap_err();
        });
        assert_eq!(status, Some(EXIT_STATUS));
    }

    #[test]
    fn a_contained_panic_costs_only_its_work() {
        let status = exit_status(|| {
            assert_eq!(contain(|| panic!("on purpose")), None::<()>);
            let work = contain_future(async {
                tokio::task::yield_now().await;
                panic!("on purpose")
            });
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            assert_eq!(runtime.block_on(work), None::<()>);
        });
        assert_eq!(status, Some(SURVIVED));
    }

    #[test]
    fn a_process_that_keeps_panicking_ends() {
        let status = exit_status(|| {
            for _ in 0..=CONTAINED_MAX {
                contain::<()>(|| panic!("on purpose"));
            }
        });
        assert_eq!(status, Some(EXIT_STATUS));
    }
}
