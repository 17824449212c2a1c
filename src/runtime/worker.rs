//! Workers: dedicated threads for blocking work, written as a step function.
//!
//! A step handles one event and says when it wants the next. It never waits itself, except for the
//! disk. In production a thread calls the steps; in the simulator a task does.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SendError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::simulated;

/// Why a step is called.
pub enum Event<J> {
    Job(J),
    /// The time of [`Next::JobOrAfter`] has passed.
    Timeout,
    /// The queue was dropped and is empty. This is the last step.
    Closed,
}

/// When a worker wants its next step.
#[derive(Clone, Copy)]
pub enum Next {
    Job,
    JobOrAfter(Duration),
    Stop,
}

/// Handles an event. It may take further jobs from the receiver, without waiting for them.
pub trait Step<J>: FnMut(Event<J>, &Receiver<J>) -> Next + Send + 'static {}
impl<J, F: FnMut(Event<J>, &Receiver<J>) -> Next + Send + 'static> Step<J> for F {}

/// A worker's queue of jobs. Dropping it ends the worker.
pub struct Queue<J> {
    jobs: Sender<J>,
    /// Wakes the task of a simulated worker.
    #[cfg(any(test, feature = "testing"))]
    bell: Option<tokio::sync::mpsc::UnboundedSender<()>>,
}

/// A worker's thread. A simulated worker has none.
pub struct Thread(Option<JoinHandle<()>>);

/// Starts a worker, which waits for its first event as `first` says.
pub fn start<J: Send + 'static>(
    name: &str,
    first: Next,
    mut step: impl Step<J>,
) -> io::Result<(Queue<J>, Thread)> {
    let (jobs, waiting) = mpsc::channel();
    simulated!(process => {
        let bell = Some(process.worker(name, waiting, first, step));
        Ok((Queue { jobs, bell }, Thread(None)))
    });
    let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
        let mut next = first;
        loop {
            let received = match next {
                Next::Job => waiting.recv().map_err(RecvTimeoutError::from),
                Next::JobOrAfter(time) => waiting.recv_timeout(time),
                Next::Stop => return,
            };
            next = dispatch(&mut step, received, &waiting);
        }
    })?;
    let queue = Queue {
        jobs,
        #[cfg(any(test, feature = "testing"))]
        bell: None,
    };
    Ok((queue, Thread(Some(thread))))
}

/// Calls the step with the outcome of a wait.
pub(super) fn dispatch<J>(
    step: &mut impl Step<J>,
    received: Result<J, RecvTimeoutError>,
    waiting: &Receiver<J>,
) -> Next {
    match received {
        Ok(job) => step(Event::Job(job), waiting),
        Err(RecvTimeoutError::Timeout) => step(Event::Timeout, waiting),
        Err(RecvTimeoutError::Disconnected) => {
            step(Event::Closed, waiting);
            Next::Stop
        }
    }
}

impl<J> Queue<J> {
    /// Queues a job, or returns it if the worker has stopped.
    pub fn send(&self, job: J) -> Result<(), SendError<J>> {
        self.jobs.send(job)?;
        #[cfg(any(test, feature = "testing"))]
        self.bell.iter().for_each(|bell| bell.send(()).unwrap_or(()));
        Ok(())
    }
}

impl Thread {
    /// Waits until the worker has stopped, and logs a panic.
    pub fn join(self) {
        let Some(thread) = self.0 else { return };
        let name = thread.thread().name().unwrap_or_default().to_owned();
        if thread.join().is_err() {
            log::error!("the thread {name} panicked");
        }
    }
}
