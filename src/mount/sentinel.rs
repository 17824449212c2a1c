//! Makes sync(2) save a mount's changes, through a [sentinel](okapifs_fuse::sentinel).
//!
//! ```text
//!  sync(2) ──▶ sentinel ──▶ helper ── asks ──▶ daemon: saves everything, or parks a copy
//!                 ▲           │
//!              keeper ◀───────┘ "dirty the other file"
//! ```
//!
//! sync(2) concerns the whole machine, and must never hang it. So the helper is a process of its
//! own that keeps the deadline, whatever the daemon does. The keeper holds the mount, and starts
//! the helper again if it dies. The helper ends with the keeper.

use std::fs;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use parking_lot::{Condvar, Mutex};

use super::background::reap;
use super::channel::{receive_byte, send_bytes};
use super::flush_status::{FlushWaiter, Occasion, journal_number};
use super::lifeline::THIS_PROGRAM;
use okapifs_agent::restarts;
use okapifs_client::journal::Signals;
use okapifs_fuse::sentinel::{self, Holder, Visitor};
use okapifs_runtime::system::proc;

/// sync(2) returns when the daemon has made no progress for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// The same if the mount has nothing unsaved.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);
/// One sync(2) can visit the sentinel twice. A visit this soon after a timeout does not wait again.
const SAME_CALL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the helper waits for the keeper, which may be frozen.
const DIRTY_TIMEOUT: Duration = Duration::from_secs(1);
const CGROUPS: &str = "/sys/fs/cgroup";

/// The keeper's hold on the sentinel, which ends when this is dropped.
pub(super) struct Sentinel(Arc<Mutex<Stage>>);

enum Stage {
    Starting,
    /// The keeper's end of the helper's socket.
    Running(UnixStream),
    Ended,
}

impl Sentinel {
    /// Keeps a sentinel for the mount with this journal. `tried` is called once the first
    /// attempt has succeeded or failed.
    pub(super) fn keep(
        journal: OwnedFd,
        tried: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let (signals, stage) =
            (Signals::of(journal.try_clone()?)?, Arc::new(Mutex::new(Stage::Starting)));
        let sentinel = Self(Arc::clone(&stage));
        let (mut tried, mut delays) = (Some(tried), restarts::DELAYS);
        thread::Builder::new().name("sentinel".to_owned()).spawn(move || {
            while !matches!(*stage.lock(), Stage::Ended) {
                let started = start(&journal, &stage);
                signals.set_lacks_sentinel(started.is_err());
                let is_first = tried.take().map(|tried| tried()).is_some();
                match started {
                    Ok((holder, helper)) => {
                        delays = restarts::DELAYS;
                        obey(&holder, &helper);
                    }
                    Err(error) if is_first => {
                        return log::warn!(
                            "sync(2) will not reach this mount, so use `okapifs sync`: {error:#}"
                        );
                    }
                    Err(error) => log::warn!("the sentinel cannot be started again: {error:#}"),
                }
                thread::sleep(delays.take());
            }
        })?;
        Ok(sentinel)
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        if let Stage::Running(helper) = std::mem::replace(&mut *self.0.lock(), Stage::Ended) {
            // This fails only if the helper has ended already.
            helper.shutdown(Shutdown::Both).ok();
        }
    }
}

fn start(journal: &OwnedFd, stage: &Mutex<Stage>) -> anyhow::Result<(Holder, UnixStream)> {
    // The device is closed first on every path, because ending the mount would wait for an answer.
    let (mut holder, fuse_device) = Holder::mount().context("the kernel refuses a sentinel")?;
    let (mut helper, theirs) = UnixStream::pair()?;
    let mut command = Command::new(THIS_PROGRAM);
    command.arg0("okapifs").arg("mount-sentinel");
    reap(command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn()?);
    drop(command);
    send_bytes(&helper, &[0], &[fuse_device.as_fd(), journal.as_fd()])?;
    drop(fuse_device);
    helper.read_exact(&mut [0]).context("its helper has not started")?;
    holder.arm()?;
    match &mut *stage.lock() {
        Stage::Ended => helper.shutdown(Shutdown::Both)?,
        stage => *stage = Stage::Running(helper.try_clone()?),
    }
    Ok((holder, helper))
}

/// Dirties the files that the helper names, until it ends.
fn obey(holder: &Holder, mut helper: &UnixStream) {
    let mut file = [0];
    while helper.read_exact(&mut file).and_then(|()| holder.dirty(file[0])).is_ok() {
        // If the helper has ended, the next read says so.
        helper.write_all(&file).ok();
    }
}

/// The helper's main function.
pub fn run_helper() -> anyhow::Result<()> {
    rustix::thread::set_name(c"okapifs")?;
    // A service manager signals all processes, and the machine's last sync(2) is still to come.
    super::keeper::ignore_sigterm();
    leave_user_slice()?;
    let mut keeper = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let descriptors = receive_byte(&keeper).context("only a mount can start this command")?.1;
    let [fuse_device, journal]: [OwnedFd; 2] =
        descriptors.try_into().map_err(|_| anyhow!("only a mount can start this command"))?;
    let helper = Arc::new(Helper {
        journal: journal_number(journal.as_fd())?,
        signals: Signals::of(journal)?,
        keeper: keeper.try_clone()?,
        to_dirty: Mutex::new(0),
        dirtied: Condvar::new(),
        gave_up: Mutex::new(None),
    });
    let serving = Serving(Arc::clone(&helper));
    thread::spawn(move || {
        if let Err(error) = sentinel::serve(fuse_device, parent_id(), serving) {
            log::debug!("the sentinel's connection has ended: {error}");
        }
        // The keeper then starts another sentinel, unless it has ended too.
        std::process::exit(0)
    });
    keeper.write_all(&[0])?;
    while keeper.read_exact(&mut [0]).is_ok() {
        *helper.to_dirty.lock() -= 1;
        helper.dirtied.notify_all();
    }
    Ok(())
}

/// systemd freezes `user.slice` before a suspend, whose sync(2) would then wait for the helper.
fn leave_user_slice() -> anyhow::Result<()> {
    if proc::cgroup("self").is_some_and(|path| path.starts_with("/user.slice/")) {
        let moved = fs::write(format!("{CGROUPS}/cgroup.procs"), "0");
        moved.context("the sentinel's helper cannot leave user.slice: mount from /etc/fstab")?;
    }
    Ok(())
}

fn is_frozen(pid: u32) -> bool {
    let events = |path| fs::read_to_string(format!("{CGROUPS}{path}/cgroup.events")).ok();
    proc::cgroup(pid).and_then(events).is_some_and(|events| events.contains("frozen 1"))
}

struct Helper {
    journal: u64,
    signals: Signals,
    keeper: UnixStream,
    /// The number of files that the keeper has yet to dirty.
    to_dirty: Mutex<u32>,
    dirtied: Condvar,
    gave_up: Mutex<Option<Instant>>,
}

struct Serving(Arc<Helper>);

impl Visitor for Serving {
    fn dirty(&self, file: u8) {
        let mut to_dirty = self.0.to_dirty.lock();
        *to_dirty += u32::from((&self.0.keeper).write_all(&[file]).is_ok());
    }

    fn sync(&self, done: Box<dyn FnOnce() + Send>) {
        let helper = Arc::clone(&self.0);
        let waiting = thread::Builder::new().spawn(move || {
            helper.wait_for_daemon();
            // The next sync(2) must find a dirty file.
            helper.dirtied.wait_while_for(
                &mut helper.to_dirty.lock(),
                |count| *count > 0,
                DIRTY_TIMEOUT,
            );
            done();
        });
        if let Err(error) = waiting {
            log::error!("sync(2) returns with changes unsaved: {error}");
        }
    }
}

impl Helper {
    /// Asks the daemon, and the next one if that dies, until it has answered or is too late.
    fn wait_for_daemon(&self) {
        if self.gave_up.lock().is_some_and(|at| at.elapsed() < SAME_CALL) {
            return;
        }
        let (mut progressed, mut daemon) = (Instant::now(), None);
        while progressed.elapsed() < PROGRESS_TIMEOUT {
            if progressed.elapsed() >= IDLE_TIMEOUT && !self.signals.may_have_unsaved() {
                return;
            }
            let Some((pid, mut reply)) = daemon.take().or_else(|| self.ask().ok()) else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            let mut byte = [0];
            match reply.read_exact(&mut byte) {
                Ok(()) if byte == *b"\n" => return,
                Ok(()) => progressed = Instant::now(),
                // A suspend has frozen it, and nothing thaws it before this returns.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && is_frozen(pid) => return,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => {
                    thread::sleep(POLL_INTERVAL);
                    continue;
                }
            }
            daemon = Some((pid, reply));
        }
        log::error!(
            "sync(2) returns with changes unsaved, because the mount's daemon does not answer"
        );
        *self.gave_up.lock() = Some(Instant::now());
    }

    fn ask(&self) -> io::Result<(u32, UnixStream)> {
        let (pid, reply) = FlushWaiter::of_journal(self.journal)?.ask(Occasion::Sync)?;
        reply.set_read_timeout(Some(POLL_INTERVAL))?;
        Ok((pid, reply))
    }
}
