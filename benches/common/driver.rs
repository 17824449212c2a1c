//! Runs commands against a cluster on this machine, and reads its status.

use std::iter::once;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, anyhow, ensure};
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};

use super::processes::processes;
use super::waits;

pub(crate) struct Driver {
    /// The measured program.
    pub(crate) program: PathBuf,
    /// Commands run in this directory.
    pub(crate) dir: PathBuf,
    /// The node's directory.
    root: PathBuf,
    /// The variables that each command gets.
    pub(crate) variables: &'static [(&'static str, &'static str)],
    /// Set if the driver has started the cluster, which then ends with it.
    scratch: Option<TempDir>,
}

impl Driver {
    /// Drives the node in `root`, which the caller starts and stops.
    pub(crate) fn new(program: &Path, root: &Path) -> anyhow::Result<Self> {
        let (program, root) = (program.canonicalize()?, std::path::absolute(root)?);
        let dir = root.parent().context("/ cannot be a node's directory")?.to_owned();
        Ok(Self { program, dir, root, variables: &[], scratch: None })
    }

    /// Starts a new cluster below `parent`, with these flags of `okapifs up`.
    pub(crate) fn up(program: &Path, parent: &Path, flags: &str) -> anyhow::Result<Self> {
        let scratch = tempfile::Builder::new().prefix("okapifs-bench-").tempdir_in(parent)?;
        let mut driver = Self::new(program, &scratch.path().join("cluster"))?;
        driver.scratch = Some(scratch);
        driver.run(&format!("okapifs up cluster --detach {flags}"))?;
        Ok(driver)
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.root.clone()
    }

    /// Prepares a command whose words are separated by spaces. `okapifs` is the measured program.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut words =
            line.split(' ').map(|it| if it == "okapifs" { &self.program } else { Path::new(it) });
        let mut command = Command::new(words.next().expect("a line has a word"));
        command.args(words).current_dir(&self.dir).stdin(Stdio::null());
        command.env("OKAPIFS_CLUSTER", &self.root).envs(self.variables.iter().copied());
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn run(&self, line: &str) -> anyhow::Result<String> {
        output(&mut self.command(line))
    }

    pub(crate) fn status(&self) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.run("okapifs status --json")?)?)
    }

    /// Waits until the status satisfies `is_so`, and returns it. `status` may fail meanwhile.
    pub(crate) fn wait_for_status(
        &self,
        what: &str,
        is_so: impl Fn(&Value) -> anyhow::Result<bool>,
    ) -> anyhow::Result<Value> {
        let mut latest = Err(anyhow!("no status"));
        let waited = waits::until(what, || {
            latest = self.status();
            latest.as_ref().map_or(Ok(false), &is_so)
        });
        let status = latest?;
        waited.map_err(|error| anyhow!("{error:#}; the status says {}", status["reasons"]))?;
        Ok(status)
    }

    /// Returns the processes whose names begin with `role`, whoever started them.
    pub(crate) fn pids(&self, role: &str) -> anyhow::Result<Vec<u32>> {
        let all = processes(&self.root)?.into_iter();
        Ok(all.filter_map(|(name, pid)| name.starts_with(role).then_some(pid)).collect())
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.scratch.is_some() {
            // The command prints its own errors.
            self.command("okapifs down cluster").stdout(Stdio::null()).status().ok();
        }
    }
}

/// Returns a server's entry in the output of `status --json`.
pub(crate) fn server<'a>(status: &'a Value, name: &str) -> anyhow::Result<&'a Value> {
    let mut servers = status["servers"].as_array().into_iter().flatten();
    servers.find(|one| one["name"] == name).with_context(|| format!("status omits {name}"))
}

/// Runs a command that must succeed, and returns its output.
pub(crate) fn output(command: &mut Command) -> anyhow::Result<String> {
    let (stdout, stderr) = (NamedTempFile::new()?, NamedTempFile::new()?);
    let words = Vec::from_iter(once(command.get_program()).chain(command.get_args()));
    let line = format!("{:?}", words.join(" ".as_ref()));
    command.stdout(stdout.reopen()?).stderr(stderr.reopen()?);
    let mut child = command.spawn().with_context(|| format!("{line} cannot be run"))?;
    let ended = waits::closely(&format!("{line} has ended"), || Ok(child.try_wait()?.is_some()));
    child.kill()?;
    let status = child.wait()?;
    ended?;
    let (stdout, stderr) = (std::fs::read_to_string(stdout)?, std::fs::read_to_string(stderr)?);
    ensure!(status.success(), "{line} has failed: {}", (stderr + &stdout).trim());
    Ok(stdout)
}
