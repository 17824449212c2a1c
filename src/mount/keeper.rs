//! The keeper: a small process that holds a mount's kernel connection open, and starts a new
//! daemon on it when the daemon dies.
//!
//! Both processes hold the FUSE device, the run lock and the journal. Each starts the other again
//! if it dies, from the same executable. The journal's [`Duty`] says what the keeper does when the
//! daemon dies:
//!
//! | duty | begins when | the keeper |
//! |---|---|---|
//! | standby | the journal is created, or the daemon gives the mount up to its successor | leaves the connection alone, and mounts again if no process holds it |
//! | serving | the daemon answers for the connection | starts a new daemon |
//! | closing | the daemon is asked to end, or a new mount has replaced this one | aborts the connection and parks the journal |
//! | closed | the daemon has saved or parked everything | aborts the connection |
//!
//! After five deaths without a completed restart, the keeper treats *serving* like *closing*.
//!
//! If no daemon can continue, the keeper aborts the connection. Closing it is not enough: a thread
//! of the dead daemon may be invalidating a page that is being read, and keeps the device open
//! while it waits for that read. The keeper then mounts again, unless an agent does that.
//!
//! The keeper also holds the mount's [sentinel](super::sentinel).

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::background;
use super::flush_status::is_daemon_stuck;
use super::lifeline::{Descriptors, Partner, THIS_PROGRAM};
use super::sentinel::Sentinel;
use okapifs_agent::processes::{RenamedFiles, pass_birth_lock};
use okapifs_agent::restarts;
use okapifs_client::journal::{Duty, Journal};
use okapifs_client::parked::park;
use okapifs_fuse as fuse;

/// The pause after a daemon could not be started, for example for lack of memory.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A keeper replaces a stuck daemon well within this time.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);

/// The keeper's command line.
#[derive(Clone, Debug)]
pub struct Orders {
    pub at: PathBuf,
    /// The filesystem's `MAJOR:MINOR`.
    pub device: String,
    pub run_dir: PathBuf,
    /// The run file by which an agent knows the daemon.
    pub run_file: Option<PathBuf>,
    pub remounts: bool,
    /// The daemon's program and arguments. The first argument is `mount`.
    pub mount: Vec<OsString>,
}

impl Orders {
    pub(super) fn keeper(&self) -> Command {
        let mut command = Command::new(THIS_PROGRAM);
        command.arg0("okapifs").arg("mount-guard").arg("--at").arg(&self.at);
        command.arg("--device").arg(&self.device).arg("--run-dir").arg(&self.run_dir);
        if let Some(run_file) = &self.run_file {
            command.arg("--run-file").arg(run_file);
        }
        command.args(self.remounts.then_some("--remount")).arg("--").args(&self.mount);
        command
    }

    fn daemon(&self, program: impl Into<OsString>, launch: &str) -> Command {
        let mut command = Command::new(program.into());
        command.arg0(&self.mount[0]).arg(&self.mount[1]).arg(launch).args(&self.mount[2..]);
        command
    }
}

/// The keeper's main function.
pub fn run(orders: &Orders) -> anyhow::Result<()> {
    // A service manager signals both processes, and the daemon needs its keeper to the end.
    ignore_sigterm();
    let (daemon, kit, pending) =
        Partner::parent().context("only a mount can start this command")?;
    let sentinel = keep_sentinel(&daemon, &kit);
    let sentinel =
        sentinel.inspect_err(|error| log::warn!("sync(2) will not reach this mount: {error}"));
    let is_given = pending.map_or(Ok(false), |pending| pending.is_given_to(daemon.pid()));
    let is_given = is_given.context("the outcome of the upgrade is unknown")?;
    let journal = restart_while_possible(orders, daemon, &kit, is_given);
    let duty = journal.as_ref().map_or(Duty::Closed, Journal::duty);
    let Descriptors { connection, state } = kit;
    drop(state);
    if duty == Duty::Standby {
        abort_if_stuck(&orders.at)?;
    } else {
        connection.cut().context("the connection cannot be aborted")?;
    }
    if let (Some(journal), Duty::Serving | Duty::Closing) = (journal, duty) {
        park(&journal, &orders.run_dir);
    }
    drop(sentinel);
    on_sigterm(libc::SIG_DFL);
    match orders.remounts && (duty != Duty::Standby || fuse::is_dead(&orders.at)) {
        true => mount_again(&connection, orders),
        false => Ok(()),
    }
}

/// Starts the sentinel, and then lets the daemon report that the mount is ready.
fn keep_sentinel(daemon: &Partner, kit: &Descriptors) -> std::io::Result<Option<Sentinel>> {
    let tried = daemon.notifier()?;
    let Some(state) = &kit.state else {
        tried();
        return Ok(None);
    };
    Sentinel::keep(state.journal.try_clone()?, tried).map(Some)
}

/// Returns the last daemon's journal, if it had a readable one. `is_given` is true if a predecessor
/// has given the mount to the first daemon, which may die before it learns of that.
fn restart_while_possible(
    orders: &Orders,
    mut daemon: Partner,
    kit: &Descriptors,
    is_given: bool,
) -> Option<Journal> {
    loop {
        daemon.wait_for_death();
        let (state, pid) = (kit.state.as_ref()?, daemon.pid());
        fuse::wait_for_dead_threads(pid);
        let journal = state.journal.try_clone().and_then(Journal::open);
        let journal = journal.map_err(|error| log::error!("the journal is lost: {error}")).ok()?;
        if is_given && journal.is_unused() {
            journal.set_duty(Duty::Serving);
        }
        if matches!(journal.duty(), Duty::Standby | Duty::Closed) {
            return Some(journal);
        }
        let may_restart = || {
            journal.count_death()?;
            ensure!(fuse::is_connected(&state.device)?, "its connection has ended");
            reclaim_name(orders, pid)
        };
        if let Err(why) = may_restart() {
            log::error!("process {pid} has died, and its open files fail because {why:#}");
            return Some(journal);
        }
        log::warn!("process {pid} has died: a new one continues with its open files");
        match Partner::start(&mut orders.daemon(THIS_PROGRAM, "--restart"), kit) {
            Ok(next) => daemon = next,
            Err(error) => {
                log::error!("the new process cannot be started: {error}");
                thread::sleep(RETRY_DELAY);
            }
        }
        if let Some(Err(error)) =
            orders.run_file.as_ref().map(|it| pass_birth_lock(it, daemon.pid()))
        {
            log::warn!("the agent will not find process {}: {error}", daemon.pid());
        }
    }
}

/// Aborts the connection of a mount whose daemon and keeper have both died, if a stuck thread keeps
/// it open. Every access to that mount would hang.
pub fn abort_if_stuck(at: &Path) -> anyhow::Result<()> {
    if !fuse::is_seen(at)? {
        return Ok(());
    }
    // A connection that is aborted already may refuse even this.
    let Ok(device) = fuse::device_at(at) else { return Ok(()) };
    let since = Instant::now();
    while is_daemon_stuck(&device) {
        if since.elapsed() >= STUCK_TIMEOUT {
            log::warn!("no process serves {}: aborting its connection", at.display());
            fuse::Connection::of(&device)?.cut().context("the connection cannot be aborted")?;
            break;
        }
        thread::sleep(STUCK_TIMEOUT / 20);
    }
    Ok(())
}

/// Takes back the run file of a daemon that has died in the middle of an upgrade.
fn reclaim_name(orders: &Orders, pid: u32) -> anyhow::Result<()> {
    let renamed = orders.run_file.as_ref().and_then(|run_file| RenamedFiles::find(run_file, pid));
    if let Some(renamed) = renamed {
        ensure!(fuse::device_at(&orders.at)? == orders.device, "another mount has replaced it");
        renamed.take_back().context("its run file cannot be renamed")?;
    }
    Ok(())
}

/// Mounts again, unless the dead mount has been unmounted or replaced in the meantime. The keeper
/// does not access a replacement, because that would keep others from unmounting it.
fn mount_again(connection: &fuse::Connection, orders: &Orders) -> anyhow::Result<()> {
    let (at, mut backoff) = (&orders.at, restarts::DELAYS);
    while connection.cut()? {
        thread::sleep(backoff.take());
        if !connection.cut()? || !fuse::is_dead(at) {
            break;
        }
        log::warn!("no process serves the mount at {}: mounting it again", at.display());
        if fuse::is_automounted(at) {
            // autofs mounts it on the next access, provided that the dead mount is gone.
            return Ok(fuse::clear_dead(at)?);
        }
        match background::begin(&mut orders.daemon(&orders.mount[0], "--revive")) {
            Ok(()) => break,
            Err(error) => log::error!("{} is not mounted: {error:#}", at.display()),
        }
    }
    Ok(())
}

/// Unlike `SIG_IGN`, a handler is not inherited by the programs that the keeper starts.
extern "C" fn ignore(_: libc::c_int) {}

pub(super) fn ignore_sigterm() {
    on_sigterm(ignore as *const () as libc::sighandler_t);
}

fn on_sigterm(handler: libc::sighandler_t) {
    // SAFETY: the handler is the default one or does nothing.
    unsafe { libc::signal(libc::SIGTERM, handler) };
}
