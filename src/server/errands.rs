//! Runs disk jobs for a task that must go on even if the disk hangs.
//!
//! The task waits briefly for each job, so that on a healthy disk everything happens in order. A
//! slower job continues in the background, and no other job starts until it has ended.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;

use okapifs_runtime::task;

/// How long the task waits for a job.
const PATIENCE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Errands {
    running: Arc<Mutex<()>>,
}

impl Errands {
    /// Starts a job, and waits briefly for it. Returns false if the previous job is still running.
    pub(super) async fn try_run(&self, job: impl FnOnce() + Send + 'static) -> bool {
        let Ok(running) = Arc::clone(&self.running).try_lock_owned() else { return false };
        // The guard is the job's result, because a simulated disk is slow only to deliver results.
        let job = task::blocking(move || {
            job();
            running
        });
        if let Ok(Err(error)) = timeout(PATIENCE, job).await {
            log::error!("a job on the server's disk did not finish: {error}");
        }
        true
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.try_lock().is_err()
    }

    /// Waits until no job is running.
    pub(super) async fn finish(&self) {
        drop(self.running.lock().await);
    }
}
