//! Simulated machines and processes.
//!
//! All processes share one thread. Each task belongs to the process that started it, and
//! [`current`] returns that process while the task is polled. The tasks of a paused process are not
//! polled, and those of a killed process are dropped.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::disk::SimDisk;
use super::libc::{self, View};
use super::marks::ASKS_FOR_SPACE;
use super::world;
use crate::random::Random;
use crate::system::Node;
use crate::worker::{self, Next, Step};
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::queries::Query;

const DISK_BYTES: u64 = 1 << 40;
/// How often a job checks whether its disk still hangs.
const HANG_POLL: Duration = Duration::from_millis(100);
/// One poll in this many is postponed, so that tasks that are ready run in varying order.
const POSTPONED_ONE_IN: u64 = 16;

static NEXT_PID: AtomicI32 = AtomicI32::new(1);
static NEXT_TASK: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static CURRENT: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
}

/// Returns the simulated process whose task is running; `None` outside the simulator.
pub fn current() -> Option<Arc<Process>> {
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

/// Records that the current process has reached a mark. Does nothing outside the simulator.
pub fn reach(mark: &str) {
    if let Some(process) = current() {
        let count = u64::from(!process.state.lock().is_uncounted);
        world::get().marks.reach(mark, &process.machine.name, count);
    }
}

/// Records a monitor's answer for the coverage table and the checks. Does nothing outside the
/// simulator.
pub fn answered(request: &Request, response: &Response) {
    if current().is_some() {
        world::get().reached.lock().add(request, response.clone().in_full());
    }
    if let Request::Query { queries, .. } = request
        && queries.iter().any(|query| matches!(query, Query::Freeing { .. }))
    {
        reach(ASKS_FOR_SPACE);
    }
}

pub struct Machine {
    pub name: String,
    pub ip: IpAddr,
    pub hardware: Mutex<Hardware>,
}

/// The work of a machine since a test began to count it.
#[derive(Clone, Copy, Default)]
pub struct Work {
    /// Real processor time, which no simulated process can see.
    pub processor: Duration,
    /// Writes to sockets. One write can carry several messages.
    pub sends: u64,
    pub bytes_sent: u64,
}

#[derive(Default)]
pub struct Hardware {
    /// One for each directory that a process has used as a disk.
    pub disks: BTreeMap<PathBuf, SimDisk>,
    pub boots: u64,
    /// The longest time that a slow disk adds to a job.
    pub disk_delay_ms: u64,
    /// The time that each sync of a file or a directory takes.
    pub flush_time: Duration,
    /// How many faults keep all jobs from starting or ending.
    pub disk_hangs: u32,
    /// The time that each step of a server's scan takes in addition, as it does on a large disk.
    pub scan_delay: Duration,
    /// How many faults keep a monitor from writing its Raft log.
    pub log_stalls: u32,
    /// How many faults damage the shards that a server keeps in memory for derives.
    pub memory_faults: u32,
    pub clock_ahead: Duration,
    pub work: Option<Work>,
}

impl Hardware {
    pub(crate) fn remembered(&self, data: bytes::Bytes) -> bytes::Bytes {
        match data.split_last() {
            Some((last, rest)) if self.memory_faults > 0 => [rest, &[last ^ 1]].concat().into(),
            _ => data,
        }
    }
}

impl Machine {
    pub fn new(name: &str, ip: IpAddr) -> Arc<Self> {
        Arc::new(Self { name: name.to_owned(), ip, hardware: Mutex::default() })
    }

    pub fn disk(&self, dir: &Path) -> SimDisk {
        let disks = &mut self.hardware.lock().disks;
        disks.entry(dir.to_owned()).or_insert_with(|| SimDisk::new(DISK_BYTES)).clone()
    }

    pub(crate) fn node(&self) -> Node {
        let boot = self.hardware.lock().boots.to_string();
        Node { id: self.name.clone(), boot, host: self.name.clone() }
    }

    pub(super) fn count(&self, add: impl FnOnce(&mut Work)) {
        self.hardware.lock().work.as_mut().map(add);
    }

    /// Waits for as long as the disk takes for one job.
    async fn wait_for_disk(&self) {
        let longest = 1 + self.hardware.lock().disk_delay_ms;
        match world::get().disks.below(longest + 1) {
            0 => tokio::task::yield_now().await,
            delay => tokio::time::sleep(Duration::from_millis(delay)).await,
        }
        while self.hardware.lock().disk_hangs > 0 {
            tokio::time::sleep(HANG_POLL).await;
        }
    }

    /// Runs a job in one piece, and waits for as long as its flushes take. The time of `early`
    /// flushes passes before the job, and the rest afterwards.
    async fn run_job<T>(&self, early: u64, job: impl FnOnce() -> T) -> T {
        let flushes = || self.hardware.lock().disks.values().map(SimDisk::flushes).sum::<u64>();
        self.wait_for_flushes(early).await;
        let before = flushes();
        let done = job();
        self.wait_for_flushes(flushes().saturating_sub(before + early)).await;
        done
    }

    async fn wait_for_flushes(&self, count: u64) {
        for _ in 0..count {
            let time = self.hardware.lock().flush_time;
            if !time.is_zero() {
                tokio::time::sleep(time).await;
            }
        }
    }
}

pub struct Process {
    pub machine: Arc<Machine>,
    pub pid: i32,
    state: Mutex<State>,
    died: tokio::sync::Notify,
}

#[derive(Default)]
struct State {
    pauses: u32,
    is_dead: bool,
    is_uncounted: bool,
    /// How many more kill points the process survives.
    kill_points_left: Option<u64>,
    /// The child process, which is paused and killed together with this one.
    child: Option<Arc<Process>>,
    tasks: BTreeMap<u64, Waker>,
}

impl Process {
    pub fn new(machine: &Arc<Machine>) -> Arc<Self> {
        let pid = NEXT_PID.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self {
            machine: Arc::clone(machine),
            pid,
            state: Mutex::default(),
            died: tokio::sync::Notify::new(),
        })
    }

    /// Makes a process whose marks are not counted, because checkers take a machine's counts for
    /// the counts of its main mount.
    pub fn uncounted(machine: &Arc<Machine>) -> Arc<Self> {
        let process = Self::new(machine);
        process.state.lock().is_uncounted = true;
        process
    }

    /// Starts a task. If the process is killed, the task is dropped and the handle never resolves.
    pub fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        tokio::spawn(Owned::by(Some(Arc::clone(self)), work))
    }

    /// Runs a future as this process, inside the calling task.
    pub async fn run<T>(self: &Arc<Self>, work: impl Future<Output = T>) -> T {
        Owned::by(Some(Arc::clone(self)), work).await
    }

    /// Runs a job in one piece, between two delays.
    pub(crate) fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let machine = Arc::clone(&self.machine);
        self.spawn(async move {
            machine.wait_for_disk().await;
            let done = machine.run_job(0, job).await;
            machine.wait_for_disk().await;
            done
        })
    }

    /// Runs a worker as a task. For each queued job, the caller must wake it through the returned
    /// sender.
    pub(crate) fn worker<J: Send + 'static>(
        self: &Arc<Self>,
        name: &str,
        mut waiting: Receiver<J>,
        first: Next,
        mut step: impl Step<J>,
    ) -> UnboundedSender<()> {
        let (machine, (bell, mut rung)) = (Arc::clone(&self.machine), unbounded_channel());
        let (is_scanner, is_log) = (name == "scanner", name == "raft-log");
        self.spawn(async move {
            let mut next = first;
            loop {
                let deadline = match next {
                    Next::Job => None,
                    Next::JobOrAfter(time) => Some(Instant::now() + time),
                    Next::Stop => return,
                };
                let received = loop {
                    match (waiting.try_recv(), deadline) {
                        (Ok(job), _) => break Ok(job),
                        (Err(TryRecvError::Disconnected), _) => {
                            break Err(RecvTimeoutError::Disconnected);
                        }
                        (_, None) => _ = rung.recv().await,
                        (_, Some(deadline)) => {
                            if tokio::time::timeout_at(deadline, rung.recv()).await.is_err() {
                                break Err(RecvTimeoutError::Timeout);
                            }
                        }
                    }
                };
                machine.wait_for_disk().await;
                let scan_delay = machine.hardware.lock().scan_delay;
                if is_scanner && !scan_delay.is_zero() {
                    tokio::time::sleep(scan_delay).await;
                }
                while is_log && machine.hardware.lock().log_stalls > 0 {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                // The log acknowledges inside its step, so its first flush must come before it.
                let (step, waiting) = (&mut step, &mut waiting);
                let job = move || worker::dispatch(step, received, waiting);
                next = machine.run_job(is_log.into(), job).await;
            }
        });
        bell
    }

    /// Like SIGSTOP. Pauses nest.
    pub fn pause(&self) {
        let mut state = self.state.lock();
        state.pauses += 1;
        state.child.iter().for_each(|child| child.pause());
    }

    pub fn resume(&self) {
        let mut state = self.state.lock();
        state.pauses -= 1;
        state.child.iter().for_each(|child| child.resume());
        state.tasks.values().for_each(Waker::wake_by_ref);
    }

    /// Like SIGKILL. The tasks are dropped before simulated time advances.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.is_dead = true;
        std::mem::take(&mut state.tasks).into_values().for_each(Waker::wake);
        state.child.iter().for_each(|child| child.kill());
        self.died.notify_waiters();
    }

    /// Starts a child in place of the previous one. Only the running process may call this.
    pub fn fork(&self) -> Arc<Self> {
        Arc::clone(self.state.lock().child.insert(Self::new(&self.machine)))
    }

    /// Kills the process once it has passed this many [kill points](crate::may_be_killed).
    pub fn kill_after(&self, points: Option<u64>) {
        self.state.lock().kill_points_left = points;
    }

    /// Returns true if the process is dead now.
    pub(crate) fn pass_kill_point(&self) -> bool {
        let left = self.state.lock().kill_points_left;
        match left {
            Some(0) => self.kill(),
            left => self.kill_after(left.map(|left| left - 1)),
        }
        self.is_dead()
    }

    pub async fn death(&self) {
        if !self.is_dead() {
            self.died.notified().await;
        }
    }

    pub fn is_dead(&self) -> bool {
        self.state.lock().is_dead
    }

    /// Runs `work` as this process.
    fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        let Hardware { clock_ahead, work: counted, .. } = *self.machine.hardware.lock();
        let since = counted.map(|_| processor_time());
        libc::show(View { elapsed: world::get().elapsed(), clock_ahead, pid: self.pid });
        let before = CURRENT.replace(Some(Arc::clone(self)));
        let done = work();
        CURRENT.set(before);
        if let Some(since) = since {
            self.machine.count(|work| work.processor += processor_time() - since);
        }
        done
    }
}

/// rustix asks the kernel directly, so this clock is not simulated.
fn processor_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().expect("it is not negative")
}

/// Makes a future a task of the current process, if there is one.
pub(crate) fn owned<F: Future>(work: F) -> Owned<F> {
    Owned::by(current(), work)
}

pub(crate) struct Owned<F> {
    process: Option<Arc<Process>>,
    id: u64,
    /// `None` once the process is dead.
    work: Option<Pin<Box<F>>>,
}

impl<F> Owned<F> {
    fn by(process: Option<Arc<Process>>, work: F) -> Self {
        Self { process, id: NEXT_TASK.fetch_add(1, Ordering::Relaxed), work: Some(Box::pin(work)) }
    }
}

impl<F: Future> Future for Owned<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { process, id, work: slot } = self.get_mut();
        let Some(work) = slot else { return Poll::Pending };
        let Some(process) = process else { return work.as_mut().poll(context) };
        if process.is_dead() {
            process.enter(|| *slot = None);
            return Poll::Pending;
        }
        let mut state = process.state.lock();
        state.tasks.entry(*id).or_insert_with(|| context.waker().clone());
        if state.pauses > 0 {
            return Poll::Pending;
        }
        drop(state);
        if world::get().scheduler.below(POSTPONED_ONE_IN) == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        process.enter(|| work.as_mut().poll(context))
    }
}

impl<F> Drop for Owned<F> {
    /// Destructors may start tasks, which must belong to the same process.
    fn drop(&mut self) {
        let Some(process) = &self.process else { return };
        process.state.lock().tasks.remove(&self.id);
        process.enter(|| self.work = None);
    }
}
