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

/// This process, as the one before its successor.
pub(crate) struct Predecessor {
    /// By its path, as it was at the start: who replaces the file replaces what is found there.
    program: PathBuf,
    /// The first is `mount`.
    arguments: Vec<OsString>,
    daemon: Daemon,
    /// Where its own files are since somebody took over.
    aside: Mutex<Option<RenamedFiles>>,
    /// Held while a successor is being started.
    trying: tokio::sync::Mutex<()>,
}

/// A successor that is ended unless it works.
struct Attempt(Option<Child>);

impl Drop for Attempt {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        if let Err(error) = child.kill().and_then(|()| child.wait()) {
            log::warn!("process {} cannot be stopped: {error}", child.id());
        }
    }
}

/// Hears from now on when it is asked to give way.
pub(crate) fn asks() -> anyhow::Result<Signal> {
    signal(SignalKind::user_defined2()).context("SIGUSR2 cannot be caught")
}

impl Predecessor {
    /// Remembers how this process was started: `arguments` mount the same in the background.
    pub(crate) fn this_process(arguments: Vec<OsString>, daemon: Daemon) -> anyhow::Result<Self> {
        Ok(Self {
            program: std::env::current_exe().context("/proc is not mounted")?,
            arguments,
            daemon,
            aside: Mutex::default(),
            trying: tokio::sync::Mutex::default(),
        })
    }

    /// The program and the arguments with which it is mounted anew, where it is mounted no more.
    pub(crate) fn command(&self) -> impl Iterator<Item = &OsStr> {
        iter::once(self.program.as_os_str()).chain(self.arguments.iter().map(OsString::as_os_str))
    }

    /// Gives way to a successor when it is asked to, once. Goes on for ever.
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

    /// Starts a successor and waits until it has taken over. Its process id. If this is dropped meanwhile, it is
    /// ended.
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
        // Its log is this one's.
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
            // It is no zombie, should it end first.
            std::thread::Builder::new()
                .name("successor".to_owned())
                .spawn(move || child.wait())
                .context("cannot start a thread to wait for it")?;
        }
        Ok(pid)
    }

    /// Takes this process's files along, at its end in good order.
    pub(crate) fn leave(self) -> anyhow::Result<()> {
        match self.aside.into_inner() {
            Some(aside) => aside.remove().context("the files of this process cannot be removed"),
            // Where no agent looks, the successor has it, under the same name.
            None if !self.daemon.run_file.as_deref().is_some_and(is_ours) => Ok(()),
            None => self.daemon.retract(),
        }
    }
}

fn is_ours(run_file: &Path) -> bool {
    Running::read(run_file).is_some_and(|running| running.pid == std::process::id())
}
