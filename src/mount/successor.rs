//! Live upgrade of a mount: the daemon hands its mountpoint over to the currently installed binary.
//!
//! On SIGUSR2, the daemon starts the binary at its own program path with its original arguments.
//! The new process connects like any other mount. It then continues on the old process's kernel
//! connection ([`handover`]), and the old process exits.
//!
//! If the journal has overflowed, or the certificate or the directory has changed, the new process creates
//! a new mount in the same place. The old process then keeps serving the files that were
//! open, and exits when the last one is closed. The two are coherent in the same way as mounts on
//! two machines.
//!
//! If the new process fails before it takes over, the only effect is a line in the log.
//!
//! # Files in the run directory
//!
//! An agent identifies a mount by its run file and its birth file. Both files are first renamed to
//! a name under which `okapifs down` can still find the old process, and the new process starts
//! under the original name. So two processes never share a name, and an agent that starts at any
//! moment finds the process that currently has the name.

use std::ffi::OsString;
use std::iter;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use super::background::{hear, reap};
use super::channel::Channel;
use super::connect::ROOT_VARIABLE;
use super::handover::{self, Prepared};
use okapifs_agent::daemon::Daemon;
use okapifs_agent::processes::{RenamedFiles, Running, in_own_session};
use okapifs_client::Fs;
use okapifs_client::journal::Duty;
use okapifs_fuse as fuse;
use okapifs_runtime::{sometimes, task};

/// How long a successor may take to connect and to get the mount.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may take to report success after a handover, for which it needs no cluster.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// This process, in its role as the predecessor of an upgraded mount.
pub(crate) struct Predecessor {
    /// The binary's path at startup, which leads to the new binary after an upgrade.
    program: PathBuf,
    /// The first argument is `mount`.
    arguments: Vec<OsString>,
    daemon: Daemon,
    /// This process's renamed files, once a successor has taken over.
    aside: Mutex<Option<RenamedFiles>>,
    /// Held while a successor is being started.
    trying: tokio::sync::Mutex<()>,
}

/// A successor's process, which is killed on drop unless it has taken over.
struct Process(Option<Child>);

impl Drop for Process {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        if let Err(error) = child.kill() {
            log::warn!("process {} cannot be stopped: {error}", child.id());
        }
        reap(child);
    }
}

/// A successor that has not reported success yet.
struct Attempt {
    process: Process,
    aside: Option<RenamedFiles>,
    /// Resolves to its report.
    report: task::Job<anyhow::Result<()>>,
}

/// A successor that is ready to serve this process's connection.
pub(crate) struct Ready<'a>(Prepared<'a>, Attempt);

/// Starts listening for the signal that requests a handover.
pub(crate) fn asks() -> anyhow::Result<Signal> {
    signal(SignalKind::user_defined2()).context("SIGUSR2 cannot be caught")
}

impl Predecessor {
    /// Records how this process was started. `arguments` start the same mount in the background.
    pub(crate) fn this_process(program: PathBuf, arguments: Vec<OsString>, daemon: Daemon) -> Self {
        Self {
            program,
            arguments,
            daemon,
            aside: Mutex::default(),
            trying: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the program and arguments that start this mount again after it has died.
    pub(crate) fn command(&self) -> Vec<OsString> {
        iter::once(self.program.clone().into()).chain(self.arguments.clone()).collect()
    }

    /// Starts a successor on request, until one works. Never returns if it creates a new mount.
    /// Dropping the future or its result kills a successor that has not taken over.
    /// `announcing` runs only while this process owns its run file.
    pub(crate) async fn give_way<'a>(
        &self,
        mut asks: Signal,
        announcing: impl Future<Output = !>,
        mounted: &fuse::Mount,
        fs: &'a Arc<Fs>,
    ) -> Ready<'a> {
        let mut announcing = std::pin::pin!(announcing);
        loop {
            tokio::select! {
                Some(()) = asks.recv() => {}
                never = &mut announcing => never,
            }
            log::info!("asked to give way to the program as it is now");
            mounted.give_way(true);
            match timeout(START_TIMEOUT, self.try_successor(mounted, fs)).await {
                Ok(Ok(Some(ready))) => return ready,
                Ok(Ok(None)) => break,
                Ok(Err(error)) => {
                    log::error!("no process took over, so this one continues: {error:#}");
                }
                Err(_) => log::error!("no process took over in time, so this one continues"),
            }
            mounted.give_way(false);
            fs.journal().set_duty(Duty::Serving);
        }
        std::future::pending().await
    }

    /// Gives up the mount, even if this fails, and returns the successor's process ID.
    pub(crate) async fn hand_over(
        &self,
        Ready(prepared, mut attempt): Ready<'_>,
    ) -> anyhow::Result<u32> {
        // From here on, the successor's keeper deals with its failures.
        let pid = self.keep(&mut attempt);
        prepared.complete(pid).await?;
        sometimes!("a daemon has completed its handover");
        let report = timeout(READY_TIMEOUT, attempt.report).await;
        report.context("the new process is still not ready")???;
        log::info!("process {pid} took over the mount with its open files");
        Ok(pid)
    }

    /// Resolves when no successor is being started.
    pub(crate) async fn has_tried(&self) {
        drop(self.trying.lock().await);
    }

    /// Returns `None` once the successor has created a new mount.
    async fn try_successor<'a>(
        &self,
        mounted: &fuse::Mount,
        fs: &'a Arc<Fs>,
    ) -> anyhow::Result<Option<Ready<'a>>> {
        let _trying = self.trying.lock().await;
        let (mut attempt, channel) = self.start_successor(fs)?;
        let report = tokio::select! {
            report = &mut attempt.report => report,
            prepared = handover::prepare(channel, mounted, fs) => match prepared? {
                Some(prepared) => return Ok(Some(Ready(prepared, attempt))),
                None => {
                    // A restart would compete with the new mount for the run file.
                    fs.journal().set_duty(Duty::Closing);
                    (&mut attempt.report).await
                }
            },
        };
        report??;
        fs.journal().set_duty(Duty::Closing);
        let pid = self.keep(&mut attempt);
        log::info!("process {pid} took over; this one serves the open files until they are closed");
        Ok(None)
    }

    fn start_successor(&self, fs: &Fs) -> anyhow::Result<(Attempt, Channel)> {
        let aside = match &self.daemon.run_file {
            Some(run_file) if self.daemon.start.is_some() => Some(
                RenamedFiles::step(run_file)
                    .context("the files of this process cannot be renamed")?,
            ),
            _ => None,
        };
        let mut command = Command::new(&self.program);
        // The successor inherits this process's log.
        command.args(&self.arguments[..1]).arg("--replace").args(&self.arguments[1..]);
        command.env(ROOT_VARIABLE, fs.identity().1.0.to_string());
        let (channel, theirs) = Channel::pair()?;
        command.stdin(theirs).stdout(Stdio::piped());
        in_own_session(&mut command);
        let child = match &aside {
            Some(aside) => aside.have_born(&mut command),
            None => command.spawn(),
        };
        let mut child =
            child.with_context(|| format!("{} cannot be run", self.program.display()))?;
        let said = child.stdout.take().expect("it is piped");
        let report = task::blocking(move || hear(said));
        Ok((Attempt { process: Process(Some(child)), aside, report }, channel))
    }

    /// Leaves the run file to a successor that has taken over, and returns its process ID.
    fn keep(&self, Attempt { process, aside, .. }: &mut Attempt) -> u32 {
        aside.iter_mut().for_each(RenamedFiles::stay);
        *self.aside.lock() = aside.take();
        let child = process.0.take().expect("it is taken once");
        let pid = child.id();
        reap(child);
        pid
    }

    /// Removes this process's files on a clean exit.
    pub(crate) fn leave(self) -> anyhow::Result<()> {
        match self.aside.into_inner() {
            Some(aside) => aside.remove().context("the files of this process cannot be removed"),
            // Without an agent the run file is not renamed, so it may now belong to the successor.
            None if !self.daemon.run_file.as_deref().is_some_and(is_ours) => {
                self.daemon.record_exit();
                Ok(())
            }
            None => self.daemon.retract(),
        }
    }
}

fn is_ours(run_file: &Path) -> bool {
    Running::read(run_file).is_some_and(|running| running.pid == std::process::id())
}
