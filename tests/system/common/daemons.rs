//! Finds, upgrades and kills the two processes of a mount: its daemon and its keeper.
//!
//! Nothing here starts a program. A child process would close its copies of the test's open files,
//! and would block on a mount that has no daemon.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::mount::{UnmountFlags, unmount};
use serde_json::Value;

use super::cluster::{Cluster, is_okapifs, pids_in, send, success};
use super::runner::skip;
use super::wait_for;

const SOON: Duration = Duration::from_secs(60);

/// A way to replace a mount's daemon: [`Mount::upgrade`] or [`Mount::crash`].
pub(crate) type Replace = fn(&Mount);

/// A mount of a [`Cluster`], with or without an agent.
pub(crate) struct Mount {
    pub(crate) at: PathBuf,
    run_file: PathBuf,
    pub(crate) log: PathBuf,
}

impl Mount {
    pub(crate) fn of(cluster: &Cluster, at: &Path) -> Self {
        let name = at.file_name().expect("a name").to_string_lossy();
        let find = |extension: &str| {
            let dirs = ["cluster/run", "cluster/logs", "."].map(|dir| cluster.scratch().join(dir));
            let entries = dirs.iter().flat_map(|dir| fs::read_dir(dir).expect("read").flatten());
            let mut paths = entries.map(|entry| entry.path());
            let end = format!("{name}.{extension}");
            paths.find(|path| path.to_string_lossy().ends_with(&end)).expect("it is mounted")
        };
        Self { at: at.to_owned(), run_file: find("json"), log: find("log") }
    }

    /// The process that the run file names.
    pub(crate) fn daemon(&self) -> u32 {
        wait_for("there is a run file", SOON, || {
            let running: Value = serde_json::from_slice(&fs::read(&self.run_file).ok()?).ok()?;
            u32::try_from(running["pid"].as_u64()?).ok()
        })
    }

    /// Waits until the mount has exactly one keeper, and returns it.
    pub(crate) fn keeper(&self) -> u32 {
        wait_for("the mount has one keeper", SOON, || match keepers_in(&self.at)[..] {
            [keeper] => Some(keeper),
            _ => None,
        })
    }

    /// Sends the daemon a signal, and waits until the run file names another process.
    pub(crate) fn replace(&self, signal: i32) {
        let old = self.daemon();
        send(old, signal);
        wait_for("another process takes over", SOON, || (self.daemon() != old).then_some(()));
    }

    /// Limits the size of files, so that the daemon's successors cannot create a journal. Each
    /// upgrade or crash then leads to a new mount.
    pub(crate) fn forbid_journals(&self) {
        let pid = self.daemon().to_string();
        success(Command::new("prlimit").args(["--fsize=1073741824", "--pid", &pid]));
    }

    /// Upgrades the mount, and checks that the old daemon exits and the device number stays.
    pub(crate) fn upgrade(&self) {
        let (old, device) = (self.daemon(), self.device());
        self.replace(libc::SIGUSR2);
        wait_for("the old daemon exits", SOON, || (!is_okapifs(old)).then_some(()));
        assert_eq!(self.device(), device);
    }

    /// Kills the daemon, and waits until the next one works on the same connection.
    pub(crate) fn crash(&self) {
        let device = self.device();
        self.resumes_after(|| self.replace(libc::SIGKILL));
        assert_eq!(self.device(), device);
    }

    /// Runs `fault`, and waits until a new daemon has completed its restart.
    pub(crate) fn resumes_after(&self, fault: impl FnOnce()) {
        let log = || fs::read_to_string(&self.log).expect("read");
        let restarts = || log().matches("the mount has resumed").count();
        let before = restarts();
        fault();
        wait_for("the mount resumes", SOON, || (restarts() > before).then_some(()));
    }

    /// Kills the daemon and the keeper, so that neither can replace the other.
    pub(crate) fn kill_both(&self) {
        let both = [self.keeper(), self.daemon()];
        kill_all(|| both.into_iter().filter(|pid| is_okapifs(*pid)).collect());
    }

    fn device(&self) -> u64 {
        fs::metadata(&self.at).expect("it is mounted").dev()
    }
}

/// Skips the test on kernels where a crash fails the calls that are in flight.
pub(crate) fn need_resend() {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("read");
    let version = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    if version.lt([6, 9]) {
        skip("resending FUSE requests needs Linux 6.9");
    }
}

/// The keepers of all mounts at or below `dir`.
pub(crate) fn keepers_in(dir: &Path) -> Vec<u32> {
    let is_keeper = |pid: &u32| {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let at = command.split('\0').skip_while(|word| *word != "--at").nth(1);
        command.contains("\0mount-guard\0") && at.is_some_and(|at| Path::new(at).starts_with(dir))
    };
    pids_in(dir).into_iter().filter(is_keeper).collect()
}

/// Kills processes until `find` returns none. They are all stopped first, so that none reacts to
/// the death of another, as in a power cut. This never panics, because destructors call it.
pub(crate) fn kill_all(find: impl Fn() -> Vec<u32>) {
    loop {
        let pids = find();
        if pids.is_empty() {
            return;
        }
        for signal in [libc::SIGSTOP, libc::SIGKILL] {
            pids.iter().for_each(|pid| send(*pid, signal));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Aborts and detaches all mounts at or below `dir`. Without its keeper, a killed daemon that is
/// stuck in a notification would otherwise stay for ever, and so would its programs.
pub(crate) fn abort_mounts_in(dir: &Path) {
    for (_, mountpoint) in mounts_in(dir).iter().filter(|(kind, _)| kind == "fuse.okapifs") {
        // Its daemon may have unmounted it meanwhile.
        unmount(mountpoint, UnmountFlags::FORCE | UnmountFlags::DETACH).ok();
    }
}

/// Returns the filesystem type and the path of each mount at or below `dir`, the latest first.
pub(crate) fn mounts_in(dir: &Path) -> Vec<(String, PathBuf)> {
    let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
    let parse = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, at, kind, ..] if Path::new(at).starts_with(dir) => Some((kind.into(), at.into())),
        _ => None,
    };
    String::from_utf8_lossy(&mounts).lines().rev().filter_map(parse).collect()
}
