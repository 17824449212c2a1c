//! Runs the program that `notify` in agent.toml names, whenever a problem appears or ends.
//!
//! The program gets the output of `status --json` on its standard input. If no monitor answers, it
//! gets the health `unknown` and the reason. The keys that were last delivered are kept in
//! `agent/notified`, so a restart of the agent neither repeats a message nor loses one.

mod changes;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};
use tokio::sync::watch;

use self::changes::{Changes, Keys, UNKNOWN};
use super::absence;
use super::invalid_files::{exposed_members, invalid_files};
use super::mirrors::Troubles;
use okapifs_agent::Alerts;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{AgentFile, ConfigFile, find};
use okapifs_runtime::system::files::{SECRET, write_atomic};
use okapifs_runtime::task;
use okapifs_tools::admin::Admin;
use okapifs_tools::admin::report::Report;

/// The pause between two checks.
const INTERVAL: Duration = Duration::from_secs(5);
/// How long the program may run, and how long after a failure it is run again.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of the program's output a test shows.
const OUTPUT_BYTES_MAX: usize = 4096;

pub(super) struct Notifications {
    node: NodeDir,
    failure: Mutex<Option<Failure>>,
    of_mirrors: watch::Receiver<Troubles>,
}

/// The last delivery, if it has failed.
struct Failure {
    program: PathBuf,
    time: Instant,
    why: String,
}

impl Notifications {
    pub(super) fn new(node: NodeDir, of_mirrors: watch::Receiver<Troubles>) -> Self {
        Self { node, failure: Mutex::default(), of_mirrors }
    }

    /// Watches the status for as long as it is polled.
    pub(super) async fn watch(self: Arc<Self>) {
        let file = self.node.agent().join("notified");
        let stored = fs::read_to_string(&file).unwrap_or_else(|_| "ok".to_owned());
        let mut changes = Changes::new(stored.lines().map(str::to_owned).collect());
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Some(program) = self.program() else { continue };
            let (status, keys) = self.status().await;
            let is_due = changes.is_due(&keys);
            let retry = self.failure.lock().as_ref().map(|it| it.time.elapsed() > PROGRAM_TIMEOUT);
            if retry.unwrap_or(is_due) && self.deliver(program, status).await {
                let text = Vec::from_iter(keys.iter().map(String::as_str)).join("\n");
                if let Err(error) = write_atomic(&file, text.as_bytes(), SECRET) {
                    log::warn!("the next agent will repeat this notification: {error}");
                }
                changes.delivered = keys;
            }
        }
    }

    /// Reads the settings again, and returns the last valid program.
    fn program(&self) -> Option<PathBuf> {
        let settings = AgentFile::last_valid(&self.node.agent())?;
        if let Err(error) = settings.keep(&self.node.agent()) {
            log::warn!("the valid settings of this agent cannot be saved: {error:#}");
        }
        self.failure.lock().take_if(|failure| Some(&failure.program) != settings.notify.as_ref());
        settings.notify
    }

    async fn status(&self) -> (Value, Keys) {
        let report = async {
            let cluster = find::configured(&self.node.client())?;
            Report::of(&Admin::connect(&cluster).await?, &cluster).await
        };
        let (status, mut keys) = match report.await {
            Ok(report) => (report.json(), report.fleet.reason_keys),
            Err(why) => {
                (json!({ "health": UNKNOWN, "reasons": [format!("{why:#}")] }), Keys::new())
            }
        };
        keys.extend(status["health"].as_str().map(str::to_owned));
        (status, keys)
    }

    /// Returns true if the program has succeeded.
    async fn deliver(&self, program: PathBuf, status: Value) -> bool {
        let command = Command::new(&program);
        let result = task::blocking(move || run(command, &status)).await;
        let mut failure = self.failure.lock();
        *failure = result.map_err(anyhow::Error::from).flatten().err().map(|error| {
            let why = format!(
                "a notification was not delivered, because {error:#}: run `okapifs notify --test` there"
            );
            log::error!("{why}");
            Failure { program, time: Instant::now(), why }
        });
        failure.is_none()
    }

    async fn run_test(&self) -> anyhow::Result<String> {
        let dir = self.node.agent();
        AgentFile::load_valid(&dir)?;
        let program = self.program().with_context(|| {
            format!(
                "no program is set: add `notify = \"PROGRAM\"` to {}",
                dir.join(AgentFile::NAME).display()
            )
        })?;
        let (mut status, _) = self.status().await;
        status["test"] = true.into();
        // With a pipe, a child that the program leaves behind could keep the test waiting.
        let output = File::from(memfd_create("notify", MemfdFlags::CLOEXEC)?);
        let mut command = Command::new(&program);
        command.stdout(output.try_clone()?).stderr(output.try_clone()?);
        let result = task::blocking(move || run(command, &status)).await?;
        let mut bytes = [0; OUTPUT_BYTES_MAX];
        let length = output.read_at(&mut bytes, 0)?;
        let output = String::from_utf8_lossy(&bytes[..length]);
        let output: String = output.lines().map(|line| format!("\n  {line}")).collect();
        result.map_err(|error| anyhow!("{error:#}: correct it, and test again{output}"))?;
        self.failure.lock().take();
        Ok(format!(
            "{} has succeeded: check that the message has arrived{output}",
            program.display()
        ))
    }
}

impl Alerts for Notifications {
    fn troubles(&self) -> BTreeMap<String, String> {
        let node = &self.node;
        let disk = absence::node_disk_failure(node).map(|why| ("disk".to_owned(), why));
        let delivery =
            self.failure.lock().as_ref().map(|it| ("delivery".to_owned(), it.why.clone()));
        let others = disk.into_iter().chain(delivery).chain(self.of_mirrors.borrow().clone());
        invalid_files(node).into_iter().chain(exposed_members(node)).chain(others).collect()
    }

    fn test(&self) -> BoxFuture<'_, Result<String, String>> {
        self.run_test().map_err(|error| format!("{error:#}")).boxed()
    }
}

fn run(mut command: Command, status: &Value) -> anyhow::Result<()> {
    let child = command.env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).spawn();
    let shown = command.get_program().display();
    let mut child = child.with_context(|| format!("{shown} cannot be run"))?;
    let (mut input, text) =
        (child.stdin.take().context("it has no input")?, format!("{status:#}\n"));
    // The program need not read its input, and must not be able to block the timeout.
    std::thread::Builder::new().spawn(move || input.write_all(text.as_bytes()))?;
    let since = Instant::now();
    loop {
        if let Some(exit) = child.try_wait()? {
            ensure!(exit.success(), "{shown} has failed ({exit})");
            return Ok(());
        }
        if since.elapsed() > PROGRAM_TIMEOUT {
            child.kill()?;
            child.wait()?;
            bail!("{shown} was killed after {} s", PROGRAM_TIMEOUT.as_secs());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
