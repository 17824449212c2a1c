//! Runs a client's lent server for as long as a mount needs it.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::{oneshot, watch};

use super::run_server;
use okapifs_agent::daemon::until_asked;
use okapifs_config::address::NodeAddress;
use okapifs_config::{ClientFile, ConfigFile, ServerFile, member_disk};
use okapifs_mount::lender::LentDir;
use okapifs_runtime::system::lock::LockError;
use okapifs_runtime::task;
use okapifs_server::{self as server, Config, RunError};

const LOOK_INTERVAL: Duration = Duration::from_millis(500);

pub fn run(config_dir: &Path) -> anyhow::Result<()> {
    let dir = LentDir::of(config_dir);
    let Some(file) = dir.file()? else { return Ok(()) };
    // Use the addresses that the mounts have learned.
    let monitors = ClientFile::in_force(config_dir, &[])?.0.monitors;
    let config = Config { monitors, says_goodbye: true, ..run_server::config(dir.path(), &file)? };
    let (wanted, (is_unwanted, unwanted)) = (dir.wanted()?, oneshot::channel());
    let waiting = move || is_unwanted.send(wanted.lock());
    thread::Builder::new().spawn(waiting).context("no thread can be started")?;
    let (end, mut shutdown) = watch::channel(false);
    let watching = async {
        tokio::select! {
            locked = unwanted => log::info!("no mount needs it any longer: {locked:?}"),
            () = outdated(&dir, &file) => log::info!("its program or its configuration is another"),
        }
        end.send_replace(true);
        std::future::pending().await
    };
    let serving = async {
        let listen = tokio::select! {
            listen = address(&config) => listen,
            _ = shutdown.wait_for(|is_over| *is_over) => return Ok(()),
        };
        let ready = |address, _| log::info!("ready at {address}");
        server::run(Config { listen, ..config }, ready, shutdown).await
    };
    let ended = run_server::block_on(async {
        tokio::select! {
            ended = until_asked(serving, end.clone()) => ended,
            never = watching => never,
        }
    })?;
    match ended {
        // Another mount started a server at the same moment.
        Err(RunError::Lock(LockError::Held { .. })) => Ok(()),
        ended => run_server::note_end(dir.path(), ended),
    }
}

/// Resolves when the server's binary or configuration has changed. A dead disk is not a change,
/// because the server would then say goodbye and count as merely away.
async fn outdated(dir: &LentDir, file: &ServerFile) {
    let is_replaced = || std::env::current_exe().is_ok_and(|program| !program.exists());
    while !is_replaced() {
        let home = dir.path().to_owned();
        match task::blocking(move || ServerFile::load(&home)).await {
            Ok(Ok(now)) if now == *file => {}
            Ok(Err(error)) if member_disk::has_failed(&error) => {}
            _ => return,
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Returns the listen address. A machine that lends its disk may get a new address every day, and
/// has none for a moment after it wakes up.
async fn address(config: &Config) -> String {
    let any = config.listen.parse().ok().filter(|at: &SocketAddr| at.ip().is_unspecified());
    let Some(any) = any.filter(|_| config.advertise.is_none()) else {
        return config.listen.clone();
    };
    loop {
        match config.monitors.iter().find_map(|monitor| NodeAddress::towards(monitor).ok()) {
            Some(here) => return format!("{}:{}", here.host(), any.port()),
            None => tokio::time::sleep(LOOK_INTERVAL).await,
        }
    }
}
