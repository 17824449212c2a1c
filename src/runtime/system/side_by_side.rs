//! Runs many small file operations in parallel.
//!
//! Each metadata operation waits for the disks of a majority of the monitors, and concurrent
//! operations share that wait. Work that takes minutes sequentially takes seconds in parallel.

use std::thread;

use parking_lot::{Condvar, Mutex};

const THREADS: usize = 32;

struct Queue<J, E> {
    waiting: Vec<J>,
    running: usize,
    failure: Option<E>,
}

/// Runs all jobs in parallel, including the further jobs that `work` returns. No job starts after
/// an error.
pub fn side_by_side<J: Send, E: Send>(
    jobs: impl IntoIterator<Item = J>,
    work: impl Fn(J) -> Result<Vec<J>, E> + Sync,
) -> Result<(), E> {
    let jobs: Vec<J> = jobs.into_iter().collect();
    on_threads(if jobs.is_empty() { 0 } else { THREADS }, jobs, work)
}

fn on_threads<J: Send, E: Send>(
    threads: usize,
    waiting: Vec<J>,
    work: impl Fn(J) -> Result<Vec<J>, E> + Sync,
) -> Result<(), E> {
    let queue = Mutex::new(Queue { waiting, running: 0, failure: None });
    let changed = Condvar::new();
    let next = || {
        let mut queue = queue.lock();
        while queue.waiting.is_empty() && queue.running > 0 && queue.failure.is_none() {
            changed.wait(&mut queue);
        }
        let job = queue.waiting.pop().filter(|_| queue.failure.is_none())?;
        queue.running += 1;
        Some(job)
    };
    let run = || {
        while let Some(job) = next() {
            let done = work(job);
            let mut queue = queue.lock();
            queue.running -= 1;
            match done {
                Ok(more) => queue.waiting.extend(more),
                Err(error) => queue.failure = queue.failure.take().or(Some(error)),
            }
            changed.notify_all();
        }
    };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(run))));
    queue.into_inner().failure.map_or(Ok(()), Err)
}

/// Like `side_by_side`, for jobs that produce no further jobs.
pub fn each_side_by_side<J: Send, E: Send>(
    jobs: impl IntoIterator<Item = J>,
    work: impl Fn(J) -> Result<(), E> + Sync,
) -> Result<(), E> {
    let jobs: Vec<J> = jobs.into_iter().collect();
    on_threads(jobs.len().min(THREADS), jobs, |job| work(job).map(|()| Vec::new()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn jobs_bring_others_until_one_fails() {
        let sum = AtomicU32::new(0);
        let count_down = |number: u32| {
            sum.fetch_add(number, Ordering::Relaxed);
            Ok::<_, ()>(if number > 1 { vec![number - 1] } else { Vec::new() })
        };
        side_by_side([3, 100, 2], count_down).expect("all are done");
        side_by_side([], count_down).expect("there is nothing to do");
        assert_eq!(sum.into_inner(), 6 + 5050 + 3);

        let fail = |number| match number {
            7 => Err("seven"),
            _ => Ok(vec![number + 1]),
        };
        side_by_side([0], fail).expect_err("it fails");
    }
}
