//! Thread pools for blocking disk I/O, so that network tasks never wait for the disk.
//!
//! The store's calls block. Each kind of call has its own pool, which bounds its concurrency on the
//! disk and keeps it from queueing behind other kinds. Threads are started on demand and exit when
//! idle, which also frees the memory that they used.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use okapifs_runtime::system::panics::contain;
use okapifs_runtime::task;

/// A thread exits after it has been idle for this long.
const IDLE: Duration = Duration::from_secs(1);

/// A thread pool with a job queue.
pub(super) struct Workers {
    /// Only the runtime's pool of blocking threads is used.
    runtime: Option<Runtime>,
}

/// The job panicked.
#[derive(Debug)]
pub(super) struct Panicked;

impl Workers {
    /// Creates a pool of up to `threads` threads, each called `name`.
    pub(super) fn new(name: &str, threads: usize) -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread()
            .thread_name(name)
            .max_blocking_threads(threads)
            .thread_keep_alive(IDLE)
            .build()?;
        Ok(Self { runtime: Some(runtime) })
    }

    /// Runs a job on the pool. The job runs even if the future is dropped, unless the pool is
    /// dropped too.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Panicked> {
        let runtime = self.runtime.as_ref().expect("taken only when dropped");
        task::blocking_on(runtime.handle(), || contain(job)).await.ok().flatten().ok_or(Panicked)
    }
}

impl Drop for Workers {
    /// Does not wait for running jobs, because the disk may hang.
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_costs_one_job() {
        let workers = Workers::new("test", 1).unwrap();
        workers.run(|| panic!("on purpose")).await.unwrap_err();
        assert_eq!(workers.run(|| 7).await.unwrap(), 7);
    }
}
