//! Measures how long programs wait when the processes of a cluster are killed.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::process::Signal;

use super::process;
use crate::common::driver::{Driver, output};
use crate::common::processes::{leader_of_whole_group, pid, processes, signal};

/// Between two operations.
const PACE: Duration = Duration::from_millis(10);
/// How long operations go on before and after a leader is killed.
const CALM: Duration = Duration::from_secs(1);

/// A cluster of `okapifs up`, and where its filesystem is mounted.
pub(crate) struct Cluster<'a> {
    pub(crate) driver: Driver,
    pub(crate) mount: &'a Path,
}

impl Cluster<'_> {
    /// Kills the leader so many times while a program renames a file every 10 ms. Gives the longest
    /// rename of each time.
    pub(crate) fn fail_over(&self, times: u32) -> anyhow::Result<Vec<Duration>> {
        (0..times)
            .map(|_| {
                let leader = self.wait_until_whole()?;
                let renames = Renames::start(self.mount)?;
                std::thread::sleep(CALM);
                signal(
                    pid(&self.driver.root().join("run").join(format!("{leader}.json")))?,
                    Signal::KILL,
                )?;
                std::thread::sleep(CALM);
                self.wait_until_whole()?;
                renames.stop()
            })
            .collect()
    }

    /// Kills everything, lets the machine forget what it has cached, and starts it. Gives how long
    /// it takes until the first rename is done.
    pub(crate) fn start_again(&self) -> anyhow::Result<Duration> {
        self.wait_until_whole()?;
        let processes = processes(&self.driver.root())?;
        // The agent first: it would start the others.
        let (agent, others): (Vec<_>, Vec<_>) =
            processes.into_iter().partition(|(name, _)| name == "agent");
        for (_, pid) in agent.into_iter().chain(others) {
            signal(pid, Signal::KILL)?;
        }
        for entry in fs::read_dir(self.driver.root())? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name.starts_with("monitor-") || name.starts_with("server-") {
                process::forget_cached(&path)?;
            }
        }
        let since = Instant::now();
        let mut up = self.driver.command("okapifs up --detach --mount");
        output(up.arg(std::path::absolute(self.mount)?).arg(self.driver.root()))?;
        let file = Renames::file(self.mount);
        fs::File::create(&file.0)?;
        fs::rename(&file.0, &file.1)?;
        Ok(since.elapsed())
    }

    /// Waits until all monitors are up, vote and have caught up. Gives the name of the leader.
    fn wait_until_whole(&self) -> anyhow::Result<String> {
        let is_whole = |status: &_| Ok(leader_of_whole_group(status).is_some());
        let status = self.driver.wait_for_status("the monitors are whole", is_whole)?;
        Ok(leader_of_whole_group(&status).expect("it was just checked").to_owned())
    }
}

/// A file that is renamed back and forth. (A rename may remove a name: it waits for everything that
/// a new leader has to learn first.)
struct Renames {
    ends: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<Duration>>,
}

impl Renames {
    fn file(mount: &Path) -> (PathBuf, PathBuf) {
        (mount.join("renamed-0"), mount.join("renamed-1"))
    }

    fn start(mount: &Path) -> anyhow::Result<Self> {
        let (mut from, mut to) = Self::file(mount);
        fs::File::create(&from)?;
        let ends = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&ends);
        let thread = std::thread::spawn(move || {
            let mut longest = Duration::ZERO;
            while !told.load(Ordering::Relaxed) {
                let since = Instant::now();
                fs::rename(&from, &to)?;
                longest = longest.max(since.elapsed());
                std::mem::swap(&mut from, &mut to);
                std::thread::sleep(PACE.saturating_sub(since.elapsed()));
            }
            Ok(longest)
        });
        Ok(Self { ends, thread })
    }

    /// The longest of them.
    fn stop(self) -> anyhow::Result<Duration> {
        self.ends.store(true, Ordering::Relaxed);
        match self.thread.join() {
            Ok(longest) => Ok(longest.context("a rename while the leader was replaced")?),
            Err(_) => bail!("the thread that renames panicked"),
        }
    }
}
