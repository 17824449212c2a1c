//! A mount's reports for [`okapifs who` and `okapifs top --all`](okapifs_protocol::wire::activity).
//!
//! The mount counts and sends nothing until the leader asks. It answers from its own tables, in
//! tasks that wait for no lease or lock, so a report neither recalls nor delays anything. [`meter`]
//! and [`usage`] are pure.

mod meter;
mod usage;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use self::meter::Meter;
use super::fs::args::Handle;
use super::mutex::Mutex;
use super::reconnect::Reconnector;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::activity::{
    Call, Inquiry, Load, Process, ProcessState, Report, Scope, Use, UseKind,
};
use okapifs_protocol::wire::metadata::Request;
use okapifs_runtime::task;

/// How long the mount counts after a notice.
const COUNTING_TIME: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A call is reported once it has waited for this long.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// The client's view of the programs on its machine.
pub trait Programs: Send + Sync {
    fn waiting_calls(&self) -> Vec<WaitingCall>;

    /// Describes the process of a thread that has existed for at least `age`. This may block.
    fn process(&self, thread: u32, age: Duration) -> Process;
}

pub struct WaitingCall {
    pub thread: u32,
    pub ino: Ino,
    pub call: Call,
    pub waited: Duration,
}

pub struct Activity {
    parts: Arc<Reconnector>,
    programs: OnceLock<Arc<dyn Programs>>,
    /// Whether `counting` is set. Every call reads this.
    is_counting: AtomicBool,
    /// The counts since the last report, and the time at which counting ends.
    counting: Mutex<Option<(Meter, Instant)>>,
    new_thread: Notify,
}

impl Activity {
    pub(super) fn new(parts: Arc<Reconnector>) -> Arc<Self> {
        let (programs, is_counting, counting, new_thread) = Default::default();
        Arc::new(Self { parts, programs, is_counting, counting, new_thread })
    }

    pub fn set_programs(&self, programs: Arc<dyn Programs>) {
        assert!(self.programs.set(programs).is_ok(), "a filesystem is mounted once");
    }

    pub fn note_opener(&self, handle: Handle, thread: u32) {
        if let Ok(open) = self.parts.files.handle(handle) {
            open.opener.get_or_init(|| (thread, self.parts.session.monotonic()));
        }
    }

    /// Counts a call while a viewer asks. Thread 0 is the kernel, which acts for the handle's
    /// opener.
    pub fn count(
        &self,
        (thread, uid): (u32, Option<u32>),
        ino: Ino,
        handle: Option<Handle>,
        load: Load,
    ) {
        if !self.is_counting.load(Ordering::Relaxed) {
            return;
        }
        let opener = || Some(self.parts.files.handle(handle?).ok()?.opener.get()?.0);
        let caller = if thread == 0 { (opener().unwrap_or(0), None) } else { (thread, uid) };
        let ino = self.as_stored(ino);
        if self.counting.lock().as_mut().is_some_and(|(meter, _)| meter.count(caller, ino, load)) {
            self.new_thread.notify_one();
        }
    }

    /// Begins or prolongs the counting.
    pub(super) fn keep_counting(self: &Arc<Self>) {
        let end = Instant::now() + COUNTING_TIME;
        match &mut *self.counting.lock() {
            Some((_, until)) => *until = end,
            idle => {
                *idle = Some((Meter::default(), end));
                self.is_counting.store(true, Ordering::Relaxed);
                task::spawn(Arc::clone(self).report_load());
            }
        }
    }

    async fn report_load(self: Arc<Self>) {
        let mut was_busy = false;
        loop {
            // The names are read again for each report, because `exec` changes them.
            let (began, mut processes) = (Instant::now(), HashMap::new());
            while began.elapsed() < REPORT_INTERVAL {
                // Either outcome is a reason to look: a short-lived process must be named at once.
                timeout_at(began + REPORT_INTERVAL, self.new_thread.notified()).await.ok();
                let threads = self.counting.lock().as_mut().map(|(meter, _)| meter.take_new());
                let threads = threads.into_iter().flatten().map(|it| (it, Duration::ZERO));
                processes.extend(self.describe(threads.collect()).await);
            }
            let Some(meter) = self.take_meter() else { return };
            let report = meter.report(&processes, began.elapsed());
            // One empty report removes the mount's rows.
            if std::mem::replace(&mut was_busy, !report.files.is_empty()) || was_busy {
                self.send(Report::Load(report));
            }
        }
    }

    /// Returns the counts since the last call, or ends the counting if its time is over.
    fn take_meter(&self) -> Option<Meter> {
        let mut counting = self.counting.lock();
        counting.take_if(|(_, until)| Instant::now() >= *until);
        self.is_counting.store(counting.is_some(), Ordering::Relaxed);
        counting.as_mut().map(|(meter, _)| std::mem::take(meter))
    }

    pub(super) async fn answer(self: Arc<Self>, inquiry: Inquiry) {
        let rows = self.rows(&inquiry);
        let processes = self.describe(rows.iter().map(|(_, _, thread)| *thread).collect()).await;
        let uses = rows.into_iter().map(|(ino, kind, (thread, _))| {
            // A file that its opener has passed on says nothing about the opener.
            let is_known = |it: &Process| {
                it.state != ProcessState::Ended || matches!(kind, UseKind::Lock { .. })
            };
            Use {
                ino: self.as_stored(ino),
                process: processes.get(&thread).cloned().filter(is_known),
                kind,
            }
        });
        self.send(Report::Usage { inquiry: inquiry.id, usage: usage::fit(uses.collect()) });
    }

    /// Returns the waits, locks and open files, each with its thread and its age.
    fn rows(&self, Inquiry { scope, pids, .. }: &Inquiry) -> Vec<(Ino, UseKind, (u32, Duration))> {
        let (mut rows, now) = (Vec::new(), self.parts.session.monotonic());
        let aged = |(thread, since): (u32, Duration)| (thread, now.saturating_sub(since));
        let calls = self.programs.get().into_iter().flat_map(|programs| programs.waiting_calls());
        for WaitingCall { thread, ino, call, waited } in calls {
            if waited >= WAIT_MIN && scope.includes(ino) {
                rows.push((
                    ino,
                    UseKind::Wait { call, seconds: waited.as_secs() },
                    (thread, waited),
                ));
            }
        }
        for lock in self.parts.locks.held(|ino| scope.includes(ino)) {
            let stored = (pids.get(&lock.owner).copied().unwrap_or(0), now);
            let kind = UseKind::Lock { mode: lock.mode, range: lock.range, count: 1 };
            rows.push((lock.ino, kind, aged(lock.taker.unwrap_or(stored))));
        }
        if let Scope::File { ino, .. } = *scope {
            for open in self.parts.files.all_open().iter().filter(|open| open.file.ino == ino) {
                let opener = open.opener.get().copied().unwrap_or_default();
                rows.push((ino, UseKind::Open { writes: open.mode.write }, aged(opener)));
            }
        }
        rows
    }

    /// Returns the process of each of these threads, which have at least these ages.
    async fn describe(
        self: &Arc<Self>,
        mut threads: HashMap<u32, Duration>,
    ) -> HashMap<u32, Process> {
        threads.remove(&0);
        if threads.is_empty() {
            return HashMap::new();
        }
        let this = Arc::clone(self);
        let describe = move |(pid, age): (u32, Duration)| match this.programs.get() {
            Some(programs) => (pid, programs.process(pid, age)),
            None => (pid, Process { pid, state: ProcessState::Unknown }),
        };
        // A panic in the job ends the process.
        task::blocking(|| threads.into_iter().map(describe).collect()).await.unwrap_or_default()
    }

    /// Replaces this mount's own number for a file in a snapshot with the real one.
    fn as_stored(&self, ino: Ino) -> Ino {
        self.parts.session.past.origin(ino).map_or(ino, |(_, real)| real.past())
    }

    fn send(&self, report: Report) {
        let session = Arc::clone(&self.parts.session);
        let request = Request::Report { session: session.id(), report };
        task::spawn(async move { session.tell(&request).await });
    }
}
