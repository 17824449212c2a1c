//! Runs the program that `notify` in agent.toml names, once for each change of the cluster's health.
//!
//! The program gets the status as JSON on its standard input. If no monitor answers, it gets the
//! health `unknown` and the reason. The last health that was delivered is kept in `agent/notified`,
//! so a restart of the agent neither repeats a message nor loses one.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::config::node_dir::NodeDir;
use crate::config::{AgentFile, ConfigFile};
use crate::env::system::files::{PUBLIC, write_atomic};
use crate::env::task;

/// The pause between two looks. A health counts once two looks in a row have seen it, so an
/// election or a quick restart sends no message.
const INTERVAL: Duration = Duration::from_secs(5);

/// How long the program may run, and how long after a failure it is run again.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Watches the health for as long as it is polled. Each check reads the setting again.
pub(super) async fn keep(node: NodeDir) {
    let file = node.agent().join("notified");
    let mut delivered = fs::read_to_string(&file).unwrap_or_else(|_| "ok".to_owned());
    let mut seen = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(AgentFile { notify: Some(program), .. }) = AgentFile::load(&node.agent()) else {
            continue;
        };
        let status = status(&node).await;
        let health = status["health"].as_str().unwrap_or_default().to_owned();
        if seen.replace(health.clone()).as_ref() != Some(&health) || health == delivered {
            continue;
        }
        let running = task::blocking(move || run(&program, &status));
        match running.await.map_err(anyhow::Error::from).flatten() {
            Ok(()) => {
                if let Err(error) = write_atomic(&file, health.as_bytes(), PUBLIC) {
                    log::warn!("the next agent will repeat this notification: {error}");
                }
                delivered = health;
            }
            Err(error) => {
                log::error!(
                    "the health is now {health}, but {error:#}; check `notify` in agent.toml"
                );
                tokio::time::sleep(PROGRAM_TIMEOUT).await;
            }
        }
    }
}

async fn status(node: &NodeDir) -> Value {
    match async { Admin::of_node(node).await?.status().await }.await {
        Ok(status) => json!(status),
        Err(error) => json!({ "health": "unknown", "reasons": [format!("{error:#}")] }),
    }
}

fn run(program: &Path, status: &Value) -> anyhow::Result<()> {
    let shown = program.display();
    let child = Command::new(program).env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).spawn();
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
