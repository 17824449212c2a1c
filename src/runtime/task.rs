//! Starts tasks and blocking jobs.
//!
//! Monitors, servers and clients start all their tasks here instead of with tokio directly, so that
//! the simulator knows which process a task belongs to. Outside the simulator these functions are
//! tokio's. `tests/tidy.rs` enforces their use.
//!
//! The compiler copies tokio's task code for every type of future or job that it is given, which
//! adds minutes to a build. These functions therefore pass only trait objects to tokio, and the
//! rest of the program uses them too.

use std::any::Any;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt;
use tokio::runtime::{Handle, Runtime};
use tokio::task::{JoinError, JoinHandle};

use super::simulated;

/// Runs a future as a task of the current process.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(owned(work.boxed()))
}

/// Like [`spawn`], for a caller that may be outside the runtime.
pub fn spawn_on(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    runtime.spawn(owned(work.boxed()));
}

/// Runs a job that may wait for a disk. The job must not wait for another task or job, because the
/// simulator runs it in one piece on its only thread.
pub fn blocking<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> Job<T> {
    blocking_on(&Handle::current(), job)
}

/// Like [`blocking`], on the threads of another runtime.
pub fn blocking_on<T: Send + 'static>(
    pool: &Handle,
    job: impl FnOnce() -> T + Send + 'static,
) -> Job<T> {
    Job(start_job(pool, Box::new(|| Box::new(job()))), PhantomData)
}

type AnyResult = Box<dyn Any + Send>;

fn start_job(pool: &Handle, job: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    simulated!(process => process.blocking(job));
    pool.spawn_blocking(job)
}

/// Resolves to the result of a blocking job. The job continues if this is dropped.
pub struct Job<T>(JoinHandle<AnyResult>, PhantomData<fn() -> T>);

impl<T: 'static> Future for Job<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map_ok(|result| *result.downcast().expect("the job returns a T"))
    }
}

/// Runs a future to completion on the calling thread, which must be outside any runtime.
pub fn block_on<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    let mut result: Option<T> = None;
    runtime.block_on(work.map(|value| result = Some(value)).boxed_local());
    result.expect("the future has completed")
}

/// Returns how many threads a blocking job may use for its parts: `wanted`, or one in the
/// simulator.
pub fn threads(wanted: usize) -> usize {
    simulated!(_ => 1);
    wanted
}

/// tokio's set of tasks, with a [`spawn`](Self::spawn) that the simulator sees.
#[derive(Debug)]
pub struct JoinSet<T>(tokio::task::JoinSet<T>);

impl<T: Send + 'static> JoinSet<T> {
    pub fn new() -> Self {
        Self(tokio::task::JoinSet::new())
    }

    pub fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) {
        self.0.spawn(owned(work.boxed()));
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

#[cfg(not(any(test, feature = "testing")))]
use std::convert::identity as owned;

#[cfg(any(test, feature = "testing"))]
use super::sim::process::owned;
