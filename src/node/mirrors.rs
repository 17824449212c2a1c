//! The schedule of a node's mirrors, and the agent's task that follows it.
//!
//! The schedule is a file on the node, not a record of the monitors, because it makes root write to
//! any local directory. Each run is a separate `okapifs mirror`, so a disk that hangs blocks only
//! its own mirror.

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;

use super::units;
use crate::config::node_dir::NodeDir;
use crate::config::{ConfigFile, MirrorEntry, MirrorsFile};

/// How often the schedule is read.
const INTERVAL: Duration = Duration::from_secs(1);
/// After the agent has started, the mounts get this long before the first runs.
const FIRST_DELAY: Duration = Duration::from_secs(30);
/// A failed run is repeated after this time, unless its period is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(300);
/// The log is emptied when it has grown to this size.
const LOG_BYTES_MAX: u64 = 4 << 20;

fn load(node: &NodeDir) -> anyhow::Result<Vec<MirrorEntry>> {
    match node.root().join(MirrorsFile::NAME).exists() {
        true => Ok(MirrorsFile::load(node.root())?.mirror),
        false => Ok(Vec::new()),
    }
}

/// Takes the mirrors with these destinations off the schedule, and adds one if it is given.
pub(crate) fn reschedule(
    node: &NodeDir,
    is_removed: impl Fn(&Path) -> bool,
    added: Option<MirrorEntry>,
) -> anyhow::Result<()> {
    let mut mirror = load(node)?;
    mirror.retain(|entry| !is_removed(&entry.destination));
    mirror.extend(added);
    MirrorsFile { mirror }.save(node.root())
}

/// The runs of one mirror.
struct Runs {
    /// When the last run began, or when the agent first saw the mirror.
    since: Instant,
    /// If set, the next run is due after this time even if its period is longer.
    hurry: Option<Duration>,
    running: Option<Child>,
}

impl Drop for Runs {
    fn drop(&mut self) {
        if let Some(mut child) = self.running.take() {
            let killed = child.kill();
            // A process that waits for a dead disk may take long to exit.
            std::thread::spawn(move || killed.and_then(|()| child.wait()));
        }
    }
}

/// Runs the scheduled mirrors for as long as it is polled.
pub(super) async fn keep(node: NodeDir) {
    let mut all: HashMap<PathBuf, Runs> = HashMap::new();
    // A mirror that is added later has just been run by the command that added it.
    let (mut hurry, mut complaint) = (Some(FIRST_DELAY), String::new());
    loop {
        match load(&node) {
            Ok(entries) => {
                all.retain(|path, _| entries.iter().any(|entry| entry.destination == *path));
                for entry in entries {
                    let new = || Runs { since: Instant::now(), hurry, running: None };
                    all.entry(entry.destination.clone()).or_insert_with(new).advance(&node, &entry);
                }
                hurry = None;
            }
            Err(error) if complaint != error.to_string() => {
                log::error!("no mirror is updated until this is corrected: {error:#}");
                complaint = error.to_string();
            }
            Err(_) => {}
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

impl Runs {
    /// Notices the end of a run, and starts the next one when it is due.
    fn advance(&mut self, node: &NodeDir, entry: &MirrorEntry) {
        if let Some(child) = &mut self.running {
            let Some(ended) = child.try_wait().transpose() else { return };
            self.hurry = (!ended.is_ok_and(|status| status.success())).then_some(RETRY_DELAY);
            self.running = None;
        }
        let period = Duration::from_secs(entry.every_s);
        if self.since.elapsed() >= self.hurry.unwrap_or(period).min(period) {
            (self.since, self.hurry) = (Instant::now(), Some(RETRY_DELAY));
            match start(node, entry) {
                Ok(child) => self.running = Some(child),
                Err(error) => {
                    log::error!("{} is not updated: {error:#}", entry.destination.display());
                }
            }
        }
    }
}

fn start(node: &NodeDir, entry: &MirrorEntry) -> anyhow::Result<Child> {
    let log = File::options().create(true).append(true).open(node.log_file("mirror"))?;
    if log.metadata()?.len() > LOG_BYTES_MAX {
        log.set_len(0)?;
    }
    let mut command = Command::new(units::program()?);
    command
        .arg("--cluster")
        .arg(node.client())
        .arg("mirror")
        .args([&entry.source, &entry.destination]);
    command
        .arg(format!("--scheduled={}", entry.every_s))
        .args(entry.in_place.then_some("--in-place"));
    command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    command.spawn().context("okapifs cannot be started")
}
