//! Starts and stops the processes of a cluster.
//!
//! The benchmark does this in place of the agent, which would also start the janitor and restart
//! every process that a step has stopped.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, bail};
use rustix::process::Signal;
use serde_json::Value;

use crate::command::output;
use crate::common::client::monitors;
use crate::common::processes::{processes, signal};
use crate::disk::Disk;
use crate::waits;

pub(crate) const MOUNT: &str = "mount";
const LOG_LINES_SHOWN: usize = 20;

pub(crate) struct Cluster {
    /// Commands run in this directory. It contains `cluster/`, `mnt/` and the disk images.
    pub(crate) dir: PathBuf,
    pub(crate) program: PathBuf,
    /// The disk of `server-1` comes first.
    pub(crate) disks: Vec<Disk>,
    /// The number of servers, including mocks.
    pub(crate) servers: usize,
    children: BTreeMap<String, Child>,
}

impl Cluster {
    pub(crate) fn new(dir: PathBuf, program: &Path, servers: usize) -> anyhow::Result<Self> {
        fs::create_dir_all(dir.join("mnt"))?;
        let (program, disks, children) = (program.to_owned(), Vec::new(), BTreeMap::new());
        Ok(Self { dir, program, disks, servers, children })
    }

    /// Returns the node's directory.
    pub(crate) fn root(&self) -> PathBuf {
        self.dir.join("cluster")
    }

    /// Prepares a command whose words are separated by spaces. `okapifs` is the measured program.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = match words.next().unwrap_or_default() {
            "okapifs" => Command::new(&self.program),
            other => Command::new(other),
        };
        command.args(words).current_dir(&self.dir).stdin(Stdio::null());
        command.env("OKAPIFS_CLUSTER", self.root()).env("OKAPIFS_MONITOR_REBUILD_AFTER_S", "0");
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn run(&self, line: &str) -> anyhow::Result<String> {
        output(&mut self.command(line))
    }

    pub(crate) fn status(&self) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.run("okapifs status --json")?)?)
    }

    /// Returns the names of the node's directories that begin with `role`.
    pub(crate) fn members(&self, role: &str) -> anyhow::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.root())? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name.starts_with(role));
        names.sort();
        Ok(names)
    }

    /// Returns the processes whose names begin with `role`, whoever started them.
    pub(crate) fn pids(&self, role: &str) -> anyhow::Result<Vec<u32>> {
        let all = processes(&self.root())?.into_iter();
        Ok(all.filter_map(|(name, pid)| name.starts_with(role).then_some(pid)).collect())
    }

    /// Starts all members with this role that are not running, and waits until they are ready.
    pub(crate) fn start_all(&mut self, role: &str) -> anyhow::Result<()> {
        let names = self.members(role)?;
        names.iter().try_for_each(|name| self.spawn(name))?;
        names.iter().try_for_each(|name| self.start(name))
    }

    /// Starts a process unless it is running, and waits until it is ready. A server is ready once
    /// it has registered.
    pub(crate) fn start(&mut self, name: &str) -> anyhow::Result<()> {
        self.spawn(name)?;
        let (run_file, log) = (self.run_file(name), self.log(name));
        let child = self.children.get_mut(name).expect("it was just spawned");
        let ready = waits::closely(&format!("{name} is ready"), || match child.try_wait()? {
            None => Ok(run_file.exists()),
            Some(status) => {
                let log = fs::read_to_string(&log)?;
                bail!("{name} ended with {status}: {}", log.lines().last().unwrap_or_default())
            }
        });
        ready.or_else(|error| self.stop(name, Signal::KILL).and(Err(error)))
    }

    fn spawn(&mut self, name: &str) -> anyhow::Result<()> {
        if self.children.contains_key(name) {
            return Ok(());
        }
        let mut command = self.command("okapifs");
        let root = self.root();
        match name.split_once('-').map_or(name, |(role, _)| role) {
            role @ ("monitor" | "server") => command.args([role, "run"]).arg(root.join(name)),
            "gui" => command.args(["gui", "--node"]).arg(root),
            MOUNT => {
                let options = format!("config={0}/client,run_dir={0}/run", root.display());
                let source = format!("{}:/", monitors(&root)?.join(","));
                command.args([MOUNT, "--foreground", "-o", &options, &source, "mnt"])
            }
            role => command.arg(role).arg(root),
        };
        let log = fs::File::options().append(true).create(true).open(self.log(name))?;
        command.arg("--ready").arg(self.run_file(name)).stdout(log.try_clone()?).stderr(log);
        self.children.insert(name.to_owned(), command.spawn()?);
        Ok(())
    }

    /// Sends a signal to a process if it is running, and waits until it has ended.
    pub(crate) fn stop(&mut self, name: &str, how: Signal) -> anyhow::Result<()> {
        let Some(mut child) = self.children.remove(name) else { return Ok(()) };
        if child.try_wait()?.is_none() {
            signal(child.id(), how)?;
        }
        waits::closely(&format!("{name} has ended"), || Ok(child.try_wait()?.is_some()))?;
        remove_if_exists(&self.run_file(name))
    }

    /// Stops all processes cleanly, each before those that it depends on.
    pub(crate) fn stop_all(&mut self) -> anyhow::Result<()> {
        for role in ["agent", "gui", "janitor", MOUNT, "server", "monitor"] {
            let names = self.children.keys().filter(|name| name.starts_with(role));
            for name in Vec::from_iter(names.cloned()) {
                self.stop(&name, Signal::TERM)?;
            }
        }
        Ok(())
    }

    /// Replaces the mount with one that has cached nothing.
    pub(crate) fn remount(&mut self) -> anyhow::Result<()> {
        self.stop(MOUNT, Signal::TERM)?;
        self.start(MOUNT)
    }

    /// Stops the cluster, including processes that an agent has started, and removes it.
    pub(crate) fn remove(mut self) -> anyhow::Result<()> {
        self.stop_all()?;
        self.run("okapifs down cluster")?;
        self.disks.iter().try_for_each(Disk::unmount)?;
        Ok(fs::remove_dir_all(&self.dir)?)
    }

    /// Prints the end of each monitor's log, which [`Self::remove`] deletes.
    pub(crate) fn print_logs(&self) -> anyhow::Result<()> {
        for name in self.members("monitor-")? {
            let log = fs::read_to_string(self.log(&name))?;
            let older = log.lines().count().saturating_sub(LOG_LINES_SHOWN);
            log.lines().skip(older).for_each(|line| println!("{name}: {line}"));
        }
        Ok(())
    }

    fn run_file(&self, name: &str) -> PathBuf {
        self.root().join(format!("run/{name}.json"))
    }

    fn log(&self, name: &str) -> PathBuf {
        self.root().join(format!("logs/{name}.log"))
    }
}

/// Returns a server's entry in the output of `status --json`.
pub(crate) fn server<'a>(status: &'a Value, name: &str) -> anyhow::Result<&'a Value> {
    let mut servers = status["servers"].as_array().into_iter().flatten();
    servers.find(|one| one["name"] == name).with_context(|| format!("status omits {name}"))
}

pub(crate) fn remove_if_exists(file: &Path) -> anyhow::Result<()> {
    if file.exists() {
        fs::remove_file(file)?;
    }
    Ok(())
}
