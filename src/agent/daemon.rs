//! The lifecycle of a daemon process: its async runtime, the run file that signals readiness, and
//! shutdown.

use std::path::PathBuf;

use anyhow::Context;
use tokio::sync::watch;

use super::processes::Running;
use crate::env::system::panics;

/// The runtime of a process that serves.
pub(crate) fn serving_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("the runtime cannot be started")?;
    runtime.spawn(panics::keep_blocking_thread());
    Ok(runtime)
}

/// Resolves when the process is asked to end, by Ctrl-C or SIGTERM.
pub(crate) async fn asked_to_end() -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).context("SIGTERM cannot be caught")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT cannot be caught")?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// Runs a role until it ends by itself or, having been asked to, in good order.
pub(crate) async fn until_asked<T>(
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

/// What a role calls when it is ready: writes its run file.
pub(crate) fn announce(
    run_file: Option<PathBuf>,
    start: u64,
) -> impl FnOnce(std::net::SocketAddr) + Send + 'static {
    move |address| {
        log::info!("ready at {address}");
        let Some(path) = run_file else { return };
        let this = Running::this_process(address.to_string(), start);
        let written = this.and_then(|this| this.write(&path));
        if let Err(error) = written {
            log::error!("{} cannot be written: {error}", path.display());
        }
    }
}

/// Removes the run file of a process that ends in good order.
pub(crate) fn retract(run_file: Option<PathBuf>) -> anyhow::Result<()> {
    let Some(path) = run_file else { return Ok(()) };
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("{} cannot be removed", path.display()))
        }
        _ => Ok(()),
    }
}
