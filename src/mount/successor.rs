//! Live upgrade of a mount: the daemon hands its mountpoint over to the currently installed binary.
//!
//! On SIGUSR2, the daemon starts the binary at its own program path with its original arguments.
//! The new process connects like any other mount, takes over the mountpoint and reports success.
//! From then on, path lookups reach the new process. The old process keeps serving the files that
//! were open, and exits when the last one is closed. The two processes are coherent in the same way
//! as mounts on two machines: each sees the other's writes.
//!
//! If the new process fails before it takes over, the only effect is a line in the log.
//!
//! # Files in the run directory
//!
//! An agent identifies a mount by its run file and its birth file. Both files are first renamed to
//! a name under which `okapifs down` can still find the old process, and the new process starts
//! under the original name. So two processes never share a name, and an agent that starts at any
//! moment finds the process that currently has the name.

use std::ffi::{OsStr, OsString};
use std::iter;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::background::hear;
use crate::agent::daemon::Daemon;
use crate::agent::processes::{RenamedFiles, Running, in_own_session};
use crate::fuse;

/// How long a successor may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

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

/// A starting successor, which is killed on drop unless it has taken over.
struct Attempt(Option<Child>);

impl Drop for Attempt {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        if let Err(error) = child.kill().and_then(|()| child.wait()) {
            log::warn!("process {} cannot be stopped: {error}", child.id());
        }
    }
}

/// Starts listening for the signal that requests a handover.
pub(crate) fn asks() -> anyhow::Result<Signal> {
    signal(SignalKind::user_defined2()).context("SIGUSR2 cannot be caught")
}

impl Predecessor {
    /// Records how this process was started. `arguments` start the same mount in the background.
    pub(crate) fn this_process(arguments: Vec<OsString>, daemon: Daemon) -> anyhow::Result<Self> {
        Ok(Self {
            program: std::env::current_exe().context("/proc is not mounted")?,
            arguments,
            daemon,
            aside: Mutex::default(),
            trying: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the program and arguments that start this mount again after it has died.
    pub(crate) fn command(&self) -> impl Iterator<Item = &OsStr> {
        iter::once(self.program.as_os_str()).chain(self.arguments.iter().map(OsString::as_os_str))
    }

    /// Hands over to a successor on request, at most once. Never returns.
    pub(crate) async fn give_way(&self, mut asks: Signal, mounted: &fuse::Mount) {
        while asks.recv().await.is_some() {
            log::info!("asked to give way to the program as it is now");
            mounted.give_way(true);
            match self.have_succeeded().await {
                Ok(pid) => {
                    log::info!(
                        "process {pid} took over; this one serves the open files until they are closed"
                    );
                    break;
                }
                Err(error) => {
                    mounted.give_way(false);
                    log::error!("no process took over, so this one continues: {error:#}");
                }
            }
        }
        std::future::pending::<()>().await;
    }

    /// Resolves when no successor is being started.
    pub(crate) async fn has_tried(&self) {
        drop(self.trying.lock().await);
    }

    /// Starts a successor, waits until it has taken over, and returns its process ID. Dropping the
    /// future before then kills the successor.
    async fn have_succeeded(&self) -> anyhow::Result<u32> {
        let _trying = self.trying.lock().await;
        let mut aside = match &self.daemon.run_file {
            Some(run_file) if self.daemon.start.is_some() => Some(
                RenamedFiles::step(run_file)
                    .context("the files of this process cannot be renamed")?,
            ),
            _ => None,
        };
        let mut command = Command::new(&self.program);
        // The successor inherits this process's log.
        command.args(&self.arguments[..1]).arg("--replace").args(&self.arguments[1..]);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        in_own_session(&mut command);
        let child = match &aside {
            Some(aside) => aside.have_born(&mut command),
            None => command.spawn(),
        };
        let child = child.with_context(|| format!("{} cannot be run", self.program.display()))?;
        let pid = child.id();
        let mut attempt = Attempt(Some(child));
        let said = attempt.0.as_mut().and_then(|child| child.stdout.take()).expect("it is piped");
        let heard = tokio::task::spawn_blocking(move || hear(said));
        tokio::time::timeout(CONNECT_TIMEOUT, heard)
            .await
            .context("it is still not ready")???;
        if let Some(aside) = &mut aside {
            aside.stay();
        }
        *self.aside.lock() = aside;
        if let Some(mut child) = attempt.0.take() {
            // Reap the successor if it exits first, so that it does not become a zombie.
            std::thread::Builder::new()
                .name("successor".to_owned())
                .spawn(move || child.wait())
                .context("cannot start a thread to wait for it")?;
        }
        Ok(pid)
    }

    /// Removes this process's files on a clean exit.
    pub(crate) fn leave(self) -> anyhow::Result<()> {
        match self.aside.into_inner() {
            Some(aside) => aside.remove().context("the files of this process cannot be removed"),
            // Without an agent the run file is not renamed, so it may now belong to the successor.
            None if !self.daemon.run_file.as_deref().is_some_and(is_ours) => Ok(()),
            None => self.daemon.retract(),
        }
    }
}

fn is_ours(run_file: &Path) -> bool {
    Running::read(run_file).is_some_and(|running| running.pid == std::process::id())
}
