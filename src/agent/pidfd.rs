//! Waits for the exit of a process that need not be a child.
//!
//! A restarted agent adopts its processes but is not their parent, so it cannot use wait(2). A
//! pidfd (pidfd_open(2), Linux 5.3) becomes readable as soon as its process exits, regardless of
//! the parent.

use std::io;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{PidfdFlags, pidfd_open};
use tokio::io::unix::AsyncFd;

use super::processes::{Running, pid};

/// The polling interval if no pidfd is available.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Resolves when the process has exited, or at once if it already has.
pub(super) async fn ended(process: &Running) {
    if let Err(error) = readable(process).await {
        log::debug!("no pidfd for process {}: {error}", process.pid);
        while process.is_alive() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fails when there are no descriptors left, or the kernel is older than 5.3.
async fn readable(process: &Running) -> io::Result<()> {
    let descriptor = match pidfd_open(pid(process.pid)?, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(()),
        opened => opened?,
    };
    // The descriptor refers to the process that has this PID now, which may be a different one.
    if !process.is_alive() {
        return Ok(());
    }
    // SAFETY: the `OwnedFd` keeps its descriptor open and unchanged until it is dropped with the
    // `AsyncFd`, in this function.
    let readable = unsafe { AsyncFd::register(descriptor) }?;
    readable.readable().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_end_is_seen_when_it_comes_and_also_later() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let launch = super::super::processes::Launch {
            name: "sleep".to_owned(),
            program: "/bin/sh".into(),
            arguments: vec!["-c".into(), "exec sleep 60".into()],
            run_dir: dir.path().to_owned(),
            log_file: dir.path().join("log"),
        };
        let mut child = launch.start(1).expect("sh");
        let (process, _) = launch.find().expect("it runs");
        let waiting = tokio::spawn({
            let process = process.clone();
            async move { ended(&process).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        child.kill().expect("ours");
        waiting.await.expect("no panic");
        ended(&process).await;
        child.wait().expect("ours");
        ended(&process).await;
    }
}
