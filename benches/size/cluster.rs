//! Starts and stops the processes of a cluster.
//!
//! The benchmark does this in place of the agent, which would also start the janitor and restart
//! every process that a step has stopped.

use std::collections::BTreeMap;
use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Child;

use anyhow::bail;
use rustix::process::Signal;

use crate::common::client::monitors;
use crate::common::driver::Driver;
use crate::common::processes::signal;
use crate::common::waits;
use crate::disk::Disk;

pub(crate) const MOUNT: &str = "mount";
const LOG_LINES_SHOWN: usize = 20;

pub(crate) struct Cluster {
    /// Its directory contains `cluster/`, `mnt/` and the disk images.
    driver: Driver,
    /// The disk of `server-1` comes first.
    pub(crate) disks: Vec<Disk>,
    /// The number of servers, including mocks.
    pub(crate) servers: usize,
    children: BTreeMap<String, Child>,
}

impl Deref for Cluster {
    type Target = Driver;

    fn deref(&self) -> &Driver {
        &self.driver
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Driver {
        &mut self.driver
    }
}

impl Cluster {
    pub(crate) fn new(dir: PathBuf, program: &Path, servers: usize) -> anyhow::Result<Self> {
        fs::create_dir_all(dir.join("mnt"))?;
        let mut driver = Driver::new(program, &dir.join("cluster"))?;
        driver.variables = &[("OKAPIFS_MONITOR_REBUILD_AFTER_S", "0")];
        Ok(Self { driver, disks: Vec::new(), servers, children: BTreeMap::new() })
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

pub(crate) fn remove_if_exists(file: &Path) -> anyhow::Result<()> {
    if file.exists() {
        fs::remove_file(file)?;
    }
    Ok(())
}
