//! The lifecycle of a daemon process: its async runtime, the run file that signals readiness, and
//! shutdown.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use tokio::sync::watch;

use super::metrics;
use super::processes::{self, Running};
use okapifs_runtime::metrics::Page;
use okapifs_runtime::system::files::remove_if_exists;
use okapifs_runtime::system::panics;
use okapifs_runtime::system::run_socket::Responder;
use okapifs_runtime::task;

/// The arguments with which an agent starts a daemon. A daemon that is started by hand has none.
#[derive(clap::Args, Clone, Debug)]
pub struct Daemon {
    /// Write {pid, started, address, start} to this file once the process is ready.
    #[arg(long = "ready", hide = true, value_name = "FILE")]
    pub run_file: Option<PathBuf>,

    /// The sequence number that the agent gave this start.
    #[arg(long, hide = true, value_name = "N")]
    pub start: Option<u64>,
}

impl Daemon {
    /// Tells the agent that this process is ready at `address`.
    pub fn write_run_file(&self, address: impl Display) -> anyhow::Result<()> {
        let Some(path) = &self.run_file else { return Ok(()) };
        Running::this_process(address.to_string(), self.start.unwrap_or(0))
            .and_then(|this| this.write(path))
            .with_context(|| format!("{} cannot be written", path.display()))
    }

    /// Like [`Self::write_run_file`], for a process that can serve its peers without that file.
    pub fn announce(&self, address: SocketAddr) {
        log::info!("ready at {address}");
        if let Err(error) = self.write_run_file(address) {
            log::error!("{error:#}");
        }
    }

    /// Tells the agent that this process exits on request.
    pub fn record_exit(&self) {
        let run_file = self.run_file.as_deref().filter(|_| self.start.is_some());
        if let Some(Err(error)) = run_file.map(processes::record_exit) {
            log::warn!("the agent may take this exit for a crash: {error}");
        }
    }

    /// Removes the run file after a clean shutdown.
    pub fn retract(&self) -> anyhow::Result<()> {
        self.record_exit();
        Ok(self.run_file.as_deref().map_or(Ok(()), remove_if_exists)?)
    }

    /// Serves the metrics of the monitor or server whose directory is `home`, beside its run file.
    pub fn serve_metrics(&self, home: &Path, add: fn(&mut Page)) -> Option<Responder> {
        let unit = home.file_name().unwrap_or_default().to_string_lossy().into_owned();
        metrics::serve(self.run_file.as_ref()?.parent()?, unit, add)
    }
}

/// Creates a daemon's multithreaded runtime.
pub fn serving_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("the runtime cannot be started")?;
    task::spawn_on(runtime.handle(), panics::keep_blocking_thread());
    Ok(runtime)
}

/// Resolves when the process is asked to end, by Ctrl-C or SIGTERM. The signals are caught from
/// this call on. Must be called in a tokio runtime.
pub fn asked_to_end() -> impl Future<Output = anyhow::Result<()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let (terminate, interrupt) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()));
    async {
        let mut terminate = terminate.context("SIGTERM cannot be caught")?;
        let mut interrupt = interrupt.context("SIGINT cannot be caught")?;
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        Ok(())
    }
}

/// Runs `serving` until it finishes. On Ctrl-C or SIGTERM, sets `end` and waits for the clean
/// shutdown.
pub async fn until_asked<T>(
    serving: impl Future<Output = T>,
    end: watch::Sender<bool>,
) -> anyhow::Result<T> {
    tokio::pin!(serving);
    tokio::select! {
        ended = &mut serving => return Ok(ended),
        asked = asked_to_end() => asked?,
    }
    log::info!("asked to end");
    end.send_replace(true);
    Ok(serving.await)
}
