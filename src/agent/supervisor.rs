//! The task that owns the [`plan`](super::plan), feeds it all events and carries out its actions.
//!
//! Each process has a watcher task (`watch`) that reports events, and other code sends requests
//! through a [`Handle`]. A single loop handles both, so everything is serialized: a restart request
//! is decided, its start number persisted and the process started before the next request is
//! examined.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::notify::Notifier;
use super::plan::{Action, Event, Plan, Policy};
use super::processes::{self, Launch, RenamedFiles, Running};
use super::stages::{Role, Unit};
use super::starts::Starts;
use super::watch::{Seen, Watched, What, watch};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::wire::agent::{Outcome, UnitState, UnitStatus};
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::run_socket;
use okapifs_runtime::task;

/// After this time the node is reported as ready to the service manager even if some units are not,
/// so that dependent services do not wait forever.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The capacity of the loop's request queue.
const REQUESTS_MAX: usize = 64;

/// Describes a node's units. The supervisor asks each time that it needs an answer, because the
/// answers can change while the agent runs.
pub trait Node: Send + Sync + 'static {
    /// The units that should run.
    fn units(&self) -> Result<Vec<Unit>, String>;

    /// Returns how to start a unit.
    fn launch(&self, unit: &Unit) -> Result<Launch, String>;

    /// Returns true if the mountpoint has been unmounted, although its process is still running.
    fn is_unmounted(&self, mountpoint: &Path) -> bool;

    /// Lets a killed mount's process exit if it is stuck in the kernel. Must not block.
    fn unblock(&self, mountpoint: &Path);

    /// If the cluster has permanently removed the unit, returns a sentence that explains why it
    /// will not be started again.
    fn retired(&self, unit: &Unit) -> Option<String>;
}

/// The dependencies of a supervisor.
pub(super) struct Parts {
    pub(super) node: Box<dyn Node>,
    pub(super) starts: Starts,
    pub(super) policy: Policy,
    /// The credentials for liveness probes.
    pub(super) credentials: Credentials,
    pub(super) notifier: Notifier,
}

pub(super) struct Supervisor {
    parts: Parts,
    plan: Plan,
    processes: BTreeMap<Unit, Process>,
    /// Processes that have been replaced, and will exit by themselves.
    replaced: Vec<(Unit, Process)>,
    /// A sentence about each unit's latest failure.
    troubles: BTreeMap<Unit, String>,
    clock: SystemClock,
    tell: mpsc::UnboundedSender<Seen>,
    seen: mpsc::UnboundedReceiver<Seen>,
    asks: mpsc::Receiver<Ask>,
    /// The last status that was sent to the service manager.
    told: String,
    is_ready: bool,
}

/// A process of a unit.
struct Process {
    launch: Launch,
    running: Running,
    is_ready: bool,
    /// `None` if the process was adopted rather than started by this agent.
    child: Option<Child>,
    watcher: AbortHandle,
}

/// Asks a process that runs an outdated binary to make way for the new one. A mount hands over to a
/// successor; the janitor and the web UI exit and are restarted. Monitors and servers are left to
/// `okapifs upgrade`, which restarts them one at a time.
fn upgrade(unit: &Unit, running: &Running, program: &Path) {
    let signal = match unit.role {
        Role::Mount => Signal::USR2,
        Role::Janitor | Role::Gui => Signal::TERM,
        Role::Monitor | Role::Server => return,
    };
    let (name, pid) = (&unit.name, running.pid);
    log::info!(
        "{name} (process {pid}) is older than {}: it is asked to give way",
        program.display()
    );
    if let Err(error) = running.signal(signal) {
        log::warn!("{name} (process {pid}) cannot be asked to hand over: {error}");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

enum Ask {
    Status(oneshot::Sender<Vec<UnitStatus>>),
    Restart { unit: String, seen_start: u64, reply: oneshot::Sender<Outcome> },
    Refresh(oneshot::Sender<Result<(), String>>),
}

/// Sends requests to a supervisor. All methods return `None` once the supervisor has stopped.
#[derive(Clone, Debug)]
pub struct Handle(mpsc::Sender<Ask>);

impl Handle {
    /// Returns the status of all units, in start order.
    pub(crate) async fn status(&self) -> Option<Vec<UnitStatus>> {
        self.ask(Ask::Status).await
    }

    /// Restarts a unit, unless it was already restarted after the start that the requester saw; see
    /// [`Request::Restart`](okapifs_protocol::wire::agent::Request::Restart).
    pub(crate) async fn restart(&self, unit: String, seen_start: u64) -> Option<Outcome> {
        self.ask(|reply| Ask::Restart { unit, seen_start, reply }).await
    }

    /// Rescans the node's directory, and immediately starts every unit that is not running.
    pub(crate) async fn refresh(&self) -> Option<Result<(), String>> {
        self.ask(Ask::Refresh).await
    }

    async fn ask<T>(&self, ask: impl FnOnce(oneshot::Sender<T>) -> Ask) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.0.send(ask(reply)).await.ok()?;
        answer.await.ok()
    }
}

impl Supervisor {
    /// Adopts the running processes. [`Self::run`] starts the others.
    pub(super) fn new(parts: Parts) -> Result<(Self, Handle), String> {
        let clock = SystemClock::new();
        let (tell, seen) = mpsc::unbounded_channel();
        let (handle, asks) = mpsc::channel(REQUESTS_MAX);
        let mut supervisor = Self {
            plan: Plan::new(parts.policy, clock.monotonic()),
            parts,
            processes: BTreeMap::new(),
            replaced: Vec::new(),
            troubles: BTreeMap::new(),
            clock,
            tell,
            seen,
            asks,
            told: String::new(),
            is_ready: false,
        };
        supervisor.look_at_node()?;
        Ok((supervisor, Handle(handle)))
    }

    /// Supervises the units until `shutdown` turns true, and then leaves them running.
    pub(super) async fn run(mut self, mut shutdown: watch::Receiver<bool>) {
        loop {
            self.act();
            self.tell_manager();
            let now = self.clock.monotonic();
            let pause = self.plan.next(now).saturating_sub(now);
            tokio::select! {
                biased;
                _ = shutdown.wait_for(|is_over| *is_over) => break,
                Some(seen) = self.seen.recv() => self.hear(seen),
                Some(ask) = self.asks.recv() => self.answer(ask),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn look_at_node(&mut self) -> Result<(), String> {
        let units = self.parts.node.units()?;
        let starts = &self.parts.starts;
        let numbered = units.iter().map(|unit| (unit.clone(), starts.latest(&unit.name)));
        self.plan.want(numbered, self.clock.monotonic());
        for unit in &units {
            if self.processes.contains_key(unit) || self.retire(unit) {
                self.replace_unmounted(unit);
                continue;
            }
            match self.parts.node.launch(unit) {
                Ok(launch) => {
                    self.adopt(unit, &launch);
                    self.replace_unmounted(unit);
                }
                // The error is reported again when the unit is due to start.
                Err(why) => log::debug!("{}: {why}", unit.name),
            }
        }
        Ok(())
    }

    /// Retires a unit that the cluster has removed, and logs that once. Returns true if the unit
    /// was removed.
    fn retire(&mut self, unit: &Unit) -> bool {
        let Some(why) = self.parts.node.retired(unit) else { return false };
        if self.plan.retire(unit) {
            log::warn!("{}: {why}. The agent will not start it again", unit.name);
        }
        self.troubles.insert(unit.clone(), why);
        true
    }

    /// Adopts the unit's running process. Returns false if there is none.
    fn adopt(&mut self, unit: &Unit, launch: &Launch) -> bool {
        let Some((running, is_ready)) = launch.find() else { return false };
        let start = self.parts.starts.latest(&unit.name).max(running.start);
        log::info!("{} runs already, as process {} (start {start})", unit.name, running.pid);
        self.plan.found(unit, start, is_ready, self.clock.monotonic());
        if is_ready && running.is_outdated(&launch.program) {
            upgrade(unit, &running, &launch.program);
        }
        self.track(unit, launch.clone(), running, is_ready, None);
        true
    }

    /// Switches to tracking the successor of a unit's process.
    fn succeed(&mut self, unit: &Unit, successor: Running, is_ready: bool) {
        let Some(process) = self.processes.remove(unit) else { return };
        let (old, pid) = (process.running.pid, successor.pid);
        log::info!("{} is now process {pid} instead of {old}", unit.name);
        process.watcher.abort();
        let launch = process.launch.clone();
        self.replaced.push((unit.clone(), process));
        let start = self.parts.starts.latest(&unit.name).max(successor.start);
        self.plan.found(unit, start, is_ready, self.clock.monotonic());
        self.track(unit, launch, successor, is_ready, None);
    }

    /// Schedules a new process for a mount that was unmounted while its process keeps running. The
    /// old process may still have data to flush, or be in use in another mount namespace, and must
    /// not prevent mounting again.
    fn replace_unmounted(&mut self, unit: &Unit) {
        let is_unmounted = |process: &mut Process| {
            process.is_ready && self.parts.node.is_unmounted(Path::new(&process.running.address))
        };
        if unit.role != Role::Mount {
            return;
        }
        let Some(process) =
            self.processes.extract_if(.., |of, process| of == unit && is_unmounted(process)).next()
        else {
            return;
        };
        let (unit, process) = process;
        let pid = process.running.pid;
        match RenamedFiles::put(&process.launch.run_file(), pid) {
            Ok(mut aside) => aside.stay(),
            // The process has just exited and removed its files.
            Err(error) => log::debug!("the files of process {pid} are not put aside: {error}"),
        }
        log::info!("{} was unmounted, and process {pid} goes on: it is mounted again", unit.name);
        process.watcher.abort();
        self.plan.replace(&unit, self.clock.monotonic());
        self.replaced.push((unit, process));
    }

    /// Cleans up after replaced processes that have exited.
    fn reap_replaced(&mut self) {
        self.replaced.retain_mut(|(unit, process)| {
            let status = process.child.as_mut().map(Child::try_wait);
            let pid = process.running.pid;
            let goes_on = process.running.is_alive() && !matches!(status, Some(Ok(Some(_))));
            if !goes_on {
                log::info!("process {pid}, which was {} before, has ended", unit.name);
                run_socket::forget(&process.launch.run_dir, pid);
                processes::forget_aside(&process.launch.run_dir, &unit.name, pid);
            }
            goes_on
        });
    }

    fn act(&mut self) {
        self.reap_replaced();
        for action in self.plan.tick(self.clock.monotonic()) {
            match action {
                Action::Start { unit, start } => {
                    if let Err(why) = self.start(&unit, start) {
                        self.event(&unit, Event::NotStarted);
                        self.complain(&unit, why);
                    }
                }
                Action::Kill(unit) => self.kill(&unit),
            }
        }
    }

    fn start(&mut self, unit: &Unit, start: u64) -> Result<(), String> {
        let launch = self.parts.node.launch(unit)?;
        if self.adopt(unit, &launch) {
            return Ok(());
        }
        self.parts.starts.write(&unit.name, start).map_err(|error| error.to_string())?;
        let child = launch.start(start).map_err(|error| error.to_string())?;
        let running = Running::unready(child.id());
        log::info!("{} is started, as process {} (start {start})", unit.name, child.id());
        self.track(unit, launch, running, false, Some(child));
        Ok(())
    }

    fn track(
        &mut self,
        unit: &Unit,
        launch: Launch,
        running: Running,
        is_ready: bool,
        child: Option<Child>,
    ) {
        let watched = Watched {
            unit: unit.clone(),
            process: running.clone(),
            is_ready,
            run_dir: launch.run_dir.clone(),
            run_file: launch.run_file(),
            credentials: self.parts.credentials.clone(),
        };
        let watcher = task::spawn(watch(watched, self.tell.clone())).abort_handle();
        let process = Process { launch, running, is_ready, child, watcher };
        self.processes.insert(unit.clone(), process);
    }

    fn kill(&self, unit: &Unit) {
        let Some(process) = self.processes.get(unit) else { return };
        let pid = process.running.pid;
        log::warn!("{} (process {pid}) does not answer: it is killed", unit.name);
        if let Err(error) = process.running.signal(Signal::KILL) {
            log::error!("{} (process {pid}) cannot be killed: {error}", unit.name);
        }
    }

    fn hear(&mut self, seen: Seen) {
        let Some(process) = self.processes.get_mut(&seen.unit) else { return };
        // Ignore late events about an earlier process.
        if process.running.pid != seen.pid {
            return;
        }
        match seen.what {
            What::Ready(running) => {
                log::info!("{} is ready at {}", seen.unit.name, running.address);
                process.running = running;
                process.is_ready = true;
                self.event(&seen.unit, Event::Ready);
            }
            What::Answered => self.event(&seen.unit, Event::Answered),
            What::Missed => {
                if seen.unit.role == Role::Mount && process.running.is_zombie() {
                    self.parts.node.unblock(Path::new(&process.running.address));
                }
                self.event(&seen.unit, Event::Missed);
            }
            What::Succeeded(successor) => self.succeed(&seen.unit, successor, true),
            What::Died => self.reap(&seen.unit),
        }
    }

    /// Handles the death of a process.
    fn reap(&mut self, unit: &Unit) {
        let Some(process) = self.processes.get(unit) else { return };
        if let Some((successor, is_ready)) = process.launch.find() {
            return self.succeed(unit, successor, is_ready);
        }
        let Some(mut process) = self.processes.remove(unit) else { return };
        let status = process.child.as_mut().and_then(|child| child.wait().ok());
        run_socket::forget(&process.launch.run_dir, process.running.pid);
        let orderly = process.launch.has_ended_cleanly();
        self.event(unit, Event::Died { orderly });
        if self.retire(unit) {
            return;
        }
        if orderly {
            log::info!("{} has ended, as it was asked to", unit.name);
            self.troubles.insert(unit.clone(), "it was asked to stop".to_owned());
            return;
        }
        let status = status.map(|status| format!(" ({status})")).unwrap_or_default();
        let words = process.launch.last_words();
        self.complain(unit, format!("it died{status}; the last line of its log: {words}"));
    }

    fn event(&mut self, unit: &Unit, event: Event) {
        self.plan.event(unit, event, self.clock.monotonic(), SystemRandom.u64());
    }

    /// Records why a unit failed, and logs what the agent will do about it.
    fn complain(&mut self, unit: &Unit, why: String) {
        let pause = self.plan.due(unit).map(|at| at.saturating_sub(self.clock.monotonic()));
        let name = &unit.name;
        match pause {
            None => log::warn!("{name}: {why}. It is left as it is"),
            Some(pause) if self.plan.is_failing(unit) => log::error!(
                "{name} keeps failing: {why}. The agent retries every {} s until that is fixed",
                pause.as_secs()
            ),
            Some(Duration::ZERO) => log::warn!("{name}: {why}. It is started again"),
            Some(pause) => {
                log::warn!("{name}: {why}. It is started again in {:.1} s", pause.as_secs_f64());
            }
        }
        self.troubles.insert(unit.clone(), why);
    }

    fn answer(&mut self, ask: Ask) {
        // A failed send only means that the requester has stopped waiting.
        match ask {
            Ask::Status(reply) => drop(reply.send(self.status())),
            Ask::Restart { unit, seen_start, reply } => {
                let outcome = self.plan.asked(&unit, seen_start, self.clock.monotonic());
                log::info!(
                    "a restart of {unit} beyond start {seen_start} was asked for: {outcome:?}"
                );
                self.act();
                reply.send(outcome).ok();
            }
            Ask::Refresh(reply) => {
                let looked = self.look_at_node();
                self.plan.refresh(self.clock.monotonic());
                self.act();
                drop(reply.send(looked));
            }
        }
    }

    fn status(&self) -> Vec<UnitStatus> {
        let units = self.plan.units();
        units
            .map(|(unit, state, start, failures)| {
                let process = self.processes.get(unit);
                let address = process.filter(|process| process.is_ready);
                let matters = failures > 0 || state == UnitState::Retired;
                let trouble = self.troubles.get(unit).filter(|_| matters);
                UnitStatus {
                    name: unit.name.clone(),
                    state,
                    start,
                    pid: process.map(|process| process.running.pid),
                    address: address.map(|process| process.running.address.clone()),
                    failures: u32::try_from(failures).unwrap_or(u32::MAX),
                    trouble: trouble.cloned().unwrap_or_default(),
                }
            })
            .collect()
    }

    /// Sends the service manager a watchdog ping, and the status if it has changed.
    fn tell_manager(&mut self) {
        let here = self.plan.units().filter(|(_, state, ..)| *state != UnitState::Retired);
        let all = here.count();
        let up = self.plan.units().filter(|(_, state, ..)| *state == UnitState::Up).count();
        let mut lines = format!("STATUS={up} of {all} units work");
        let is_late = self.clock.monotonic() >= READY_TIMEOUT;
        if !self.is_ready && (self.plan.is_settled() || is_late) {
            self.is_ready = true;
            lines.push_str("\nREADY=1");
        }
        match lines == self.told {
            true => self.parts.notifier.tell("WATCHDOG=1"),
            false => self.parts.notifier.tell(&format!("{lines}\nWATCHDOG=1")),
        }
        self.told = lines;
    }
}

#[cfg(test)]
mod tests;
