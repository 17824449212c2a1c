//! Watches one process, and reports when it is ready, whether it responds and when it exits.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::pidfd;
use super::probes::Prober;
use super::processes::is_restarting;
use super::processes::{POLL_INTERVAL, Running};
use super::stages::Role;
use super::stages::Unit;
use okapifs_protocol::crypto::Credentials;

/// The interval between liveness probes.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long a starting process is polled quickly. Most are ready by then.
const START_USUALLY: Duration = Duration::from_secs(5);
/// The polling interval after that time.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A process to watch.
pub(super) struct Watched {
    pub(super) unit: Unit,
    pub(super) process: Running,
    pub(super) is_ready: bool,
    pub(super) run_dir: PathBuf,
    pub(super) run_file: PathBuf,
    pub(super) credentials: Credentials,
}

/// An observation about a process.
#[derive(Debug)]
pub(super) struct Seen {
    pub(super) unit: Unit,
    pub(super) pid: u32,
    pub(super) what: What,
}

#[derive(Debug)]
pub(super) enum What {
    /// The process wrote its run file.
    Ready(Running),
    Answered,
    Missed,
    /// Another process has taken over the name and is ready. The old process finishes its remaining
    /// work.
    Succeeded(Running),
    Died,
}

/// Reports observations until the process has exited.
pub(super) async fn watch(watched: Watched, tell: mpsc::UnboundedSender<Seen>) {
    let (unit, process) = (watched.unit.clone(), watched.process.clone());
    let run_dir = watched.run_dir.clone();
    let tell = |what| {
        let seen = Seen { unit: unit.clone(), pid: process.pid, what };
        // A failed send only means that the supervisor has stopped.
        drop(tell.send(seen));
    };
    tokio::select! {
        () = pidfd::ended(&process) => {}
        () = look_after(watched, &tell) => {}
    }
    let since = Instant::now();
    while unit.role == Role::Mount
        && is_restarting(&run_dir, &unit.name)
        && since.elapsed() < START_USUALLY
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tell(What::Died);
}

async fn look_after(mut watched: Watched, tell: &impl Fn(What)) {
    if !watched.is_ready {
        watched.process = wait_for_readiness(&watched, tell).await;
        tell(What::Ready(watched.process.clone()));
    }
    let Watched { unit, process, run_dir, run_file, credentials, .. } = watched;
    let pid = process.pid;
    let mut want = CpuTime::of(&process);
    let mut prober = Prober::new(unit.role, process.clone(), &run_dir, credentials);
    loop {
        let answers = prober.answers().await;
        let before = std::mem::replace(&mut want, CpuTime::of(&process));
        let is_well = answers || want.is_starved_since(before);
        tell(if is_well { What::Answered } else { What::Missed });
        let successor = Running::read(&run_file).filter(|running| running.pid != pid);
        if let Some(successor) = successor.filter(Running::is_alive) {
            tell(What::Succeeded(successor));
        }
        tokio::time::sleep(PING_INTERVAL).await;
    }
}

/// A sample of a process's CPU time, and of the time that it waited for a CPU.
///
/// A process that cannot answer because its machine is overloaded is not hung. Killing it would
/// break the files that programs have open, and add a restart to the machine's load.
#[derive(Clone, Copy)]
struct CpuTime {
    at: Instant,
    had: Duration,
    waited: Duration,
}

impl CpuTime {
    fn of(process: &Running) -> Self {
        let (had, waited) = process.had_and_awaited_processor();
        Self { at: Instant::now(), had, waited }
    }

    /// Returns true if the process waited for a CPU for at least half of the interval, and got less
    /// than a quarter of the CPU time that it wanted. A deadlocked process wants none, and a
    /// spinning one gets more.
    fn is_starved_since(self, before: Self) -> bool {
        let waited = self.waited.saturating_sub(before.waited);
        let had = self.had.saturating_sub(before.had);
        2 * waited >= self.at - before.at && waited > 3 * had
    }
}

/// Waits for the run file. A starting process is not probed, but a stopped one counts as silent,
/// because it will never become ready.
async fn wait_for_readiness(watched: &Watched, tell: &impl Fn(What)) -> Running {
    let since = Instant::now();
    let mut told = since;
    loop {
        let running = Running::read(&watched.run_file);
        if let Some(running) = running.filter(|running| running.pid == watched.process.pid) {
            return running;
        }
        if told.elapsed() >= PING_INTERVAL {
            told = Instant::now();
            tell(if watched.process.is_stopped() { What::Missed } else { What::Answered });
        }
        tokio::time::sleep(if since.elapsed() < START_USUALLY {
            POLL_INTERVAL
        } else {
            SLOW_POLL_INTERVAL
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_starved_if_it_waits_for_a_cpu_but_not_if_it_sleeps() {
        let (at, second) = (Instant::now(), Duration::from_secs(1));
        let before = CpuTime { at, had: second, waited: 5 * second };
        let after = |waited| CpuTime { at: at + 2 * second, had: second, waited };
        assert!(after(6 * second).is_starved_since(before));
        assert!(!after(5 * second + second / 2).is_starved_since(before));
        let circles = CpuTime { had: 2 * second, ..after(8 * second) };
        assert!(!circles.is_starved_since(before), "it had a quarter");
        assert!(!after(second).is_starved_since(before), "threads that ended are not counted");
    }
}
