//! Spawns tasks whose panic aborts the process.
//!
//! A panic normally ends only its task. Programs that wait for the task's work would then hang
//! forever, and the agent, which restarts dead processes, would notice nothing. After an abort,
//! the mount's keeper starts a new process.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use tokio::task::JoinHandle;

use crate::env::task;

/// Spawns a task, and aborts the process if the task panics.
pub(super) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    // Unwind safety does not matter, because the process aborts after a panic.
    let work = AssertUnwindSafe(work).catch_unwind();
    task::spawn(async move {
        work.await.unwrap_or_else(|_| {
            log::error!("the mount cannot continue after that error: its process exits");
            std::process::abort()
        })
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    const IS_CHILD: &str = "OKAPIFS_TEST_PANICS";

    #[tokio::test]
    async fn a_panic_ends_the_process() {
        if std::env::var_os(IS_CHILD).is_some() {
            super::spawn(async { panic!("on purpose") }).await.expect_err("there is no process");
            return;
        }
        let mut again = Command::new(std::env::current_exe().expect("this program"));
        again.args(["--exact", "client::vital::tests::a_panic_ends_the_process"]);
        let output = again.env(IS_CHILD, "1").output().expect("started");
        assert_eq!(output.status.signal(), Some(libc::SIGABRT), "{output:?}");
    }
}
