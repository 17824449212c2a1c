//! Starts tasks and blocking jobs.
//!
//! Monitors, servers and clients start all their tasks here instead of with tokio directly, so that
//! the simulator knows which process a task belongs to. Outside the simulator these functions are
//! tokio's. `tests/tidy.rs` enforces their use.

use std::ops::{Deref, DerefMut};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::simulated;

/// Runs a future as a task of the current process.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(owned(work))
}

/// Like [`spawn`], for a caller that may be outside the runtime.
pub(crate) fn spawn_on(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    runtime.spawn(owned(work));
}

/// Runs a job that may wait for a disk. The job must not wait for another task or job, because the
/// simulator runs it in one piece on its only thread.
pub(crate) fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    blocking_on(&Handle::current(), job)
}

/// Like [`blocking`], on the threads of another runtime.
pub(crate) fn blocking_on<T: Send + 'static>(
    pool: &Handle,
    job: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    simulated!(process => process.blocking(job));
    pool.spawn_blocking(job)
}

/// Returns how many threads a blocking job may use for its parts: `wanted`, or one in the simulator.
pub(crate) fn threads(wanted: usize) -> usize {
    simulated!(_ => 1);
    wanted
}

/// tokio's set of tasks, with a [`spawn`](Self::spawn) that the simulator sees.
#[derive(Debug)]
pub(crate) struct JoinSet<T>(tokio::task::JoinSet<T>);

impl<T: Send + 'static> JoinSet<T> {
    pub(crate) fn new() -> Self {
        Self(tokio::task::JoinSet::new())
    }

    pub(crate) fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) {
        self.0.spawn(owned(work));
    }
}

impl<T: Send + 'static> Default for JoinSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Deref for JoinSet<T> {
    type Target = tokio::task::JoinSet<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for JoinSet<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

#[cfg(not(test))]
use std::convert::identity as owned;

#[cfg(test)]
use super::sim::process::owned;
