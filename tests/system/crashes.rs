//! Tests of a mount's keeper, and of crashes after which the mount cannot simply resume.
//! [`crate::handover`] tests what programs keep across an ordinary crash.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, pids_in, send, success};
use crate::common::daemons::{Mount, keepers_in, need_resend};
use crate::common::mounts::{finish, read_line, shell, spawn};
use crate::common::parked;
use crate::common::runner::{only_if_long, tests};
use crate::common::{wait_for, wait_until};
use crate::upgrade::ends;

tests![
    an_expired_session_ends_in_a_replay_or_an_error: Waits,
    the_agent_frees_programs_when_both_processes_die,
    the_next_mount_frees_programs_when_both_processes_die,
    a_daemon_that_dies_in_a_notification_is_replaced,
    daemon_and_keeper_replace_each_other,
    five_deaths_in_a_row_park_unsaved_data,
    an_idle_journal_holds_no_memory: Waits,
];

const SOON: Duration = Duration::from_secs(60);

fn daemon_and_keeper_replace_each_other() {
    let cluster = Cluster::supervised(3, 2, 1);
    let mount = Mount::of(&cluster, &cluster.mnt());
    let mut file = File::create(mount.at.join("file")).expect("made");
    // The keeper is the daemon's child in the first round, and its parent in the second.
    for _ in 0..2 {
        let (daemon, keeper) = (mount.daemon(), mount.keeper());
        send(keeper, libc::SIGKILL);
        ends(keeper);
        wait_for("the next keeper has the journal", SOON, || journal_of(mount.keeper()));
        assert_eq!(mount.daemon(), daemon);
        file.write_all(b"crash ").expect("written");
        mount.crash();
        wait_until("status shows the new daemon", SOON, || {
            let unit = cluster.unit("mount-");
            if unit["pid"] == mount.daemon() && unit["state"] == "up" { Ok(()) } else { Err(unit) }
        });
    }
    let unit = cluster.unit("mount-");
    assert!(unit["start"] == 1 && unit["failures"] == 0, "{unit}");
    mount.upgrade();
    file.write_all(b"upgrade").and_then(|()| file.sync_all()).expect("written");
    drop(file);
    assert_eq!(shell(&mount.at, "cat file"), "crash crash upgrade");
    cluster.down();
    wait_for("no process is left", SOON, || pids_in(&mount.at).is_empty().then_some(()));
}

/// A mount that no agent restarts, and that parks data in the cluster's scratch directory.
fn without_agent(cluster: &mut Cluster) -> Mount {
    let at = cluster.mount_root_with("noatime");
    Mount::of(cluster, &at)
}

/// Runs `work` while the servers are stopped, so that no data can be read or saved.
pub(crate) fn without_servers<T>(cluster: &Cluster, work: impl FnOnce() -> T) -> T {
    let servers = ["server-1", "server-2", "server-3"].map(|name| cluster.server_pid(name));
    servers.iter().for_each(|pid| send(*pid, libc::SIGSTOP));
    let result = work();
    servers.iter().for_each(|pid| send(*pid, libc::SIGCONT));
    result
}

/// Calls `kill` while the daemon invalidates pages that a program is reading. That thread cannot
/// exit before the read is answered. Returns the reader, and the writer on the first mount.
fn kill_in_a_notification(cluster: &Cluster, mount: &Mount, kill: impl FnOnce()) -> [Child; 2] {
    shell(&cluster.mnt(), "yes | head -c 3M > file && sync file");
    without_servers(cluster, || {
        let reader = spawn(&mount.at, "exec cat file > /dev/null");
        wait_for("the reader waits", SOON, || waits_for_a_page(reader.id()).then_some(()));
        let writer = spawn(&cluster.mnt(), "exec truncate -s 1 file");
        wait_for("the daemon waits", SOON, || waits_for_a_page(mount.daemon()).then_some(()));
        kill();
        [reader, writer]
    })
}

pub(crate) fn waits_for_a_page(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| {
        fs::read_to_string(thread.path().join("wchan")).is_ok_and(|waits| waits.contains("folio"))
    })
}

fn succeeds(mut program: Child) -> bool {
    wait_for("the program ends", SOON, || program.try_wait().expect("ours")).success()
}

fn a_daemon_that_dies_in_a_notification_is_replaced() {
    need_resend();
    let mut cluster = Cluster::new(3, 2, 1);
    let at = cluster.add_mount();
    let mount = Mount::of(&cluster, &at);
    let daemon = mount.daemon();
    let programs = kill_in_a_notification(&cluster, &mount, || send(daemon, libc::SIGKILL));
    assert_eq!(programs.map(succeeds), [true, true]);
    wait_for("the stuck thread exits", SOON, || (!waits_for_a_page(daemon)).then_some(()));
    assert_eq!(shell(&at, "cat file"), "y");
}

fn the_agent_frees_programs_when_both_processes_die() {
    only_if_long("the agent waits for several seconds");
    let mut cluster = Cluster::supervised(3, 2, 1);
    let at = cluster.add_mount();
    let mount = Mount::of(&cluster, &at);
    let programs = kill_in_a_notification(&cluster, &mount, || mount.kill_both());
    assert_eq!(programs.map(succeeds), [false, true]);
    assert_eq!(wait_for("it is mounted again", SOON, || fs::read(at.join("file")).ok()), b"y");
}

fn the_next_mount_frees_programs_when_both_processes_die() {
    let mut cluster = Cluster::new(3, 2, 1);
    let mount = without_agent(&mut cluster);
    let source =
        format!("{}:/", cluster.status()["monitors"][0]["address"].as_str().expect("text"));
    let options = format!("config={0}/cluster/client,run_dir={0}", cluster.scratch().display());
    let programs = kill_in_a_notification(&cluster, &mount, || mount.kill_both());
    let mut again = Command::new("timeout");
    success(
        again.args(["-s", "KILL", "60", OKAPIFS, "mount", "-o", &options, &source]).arg(&mount.at),
    );
    assert_eq!(programs.map(succeeds), [false, true]);
    assert_eq!(shell(&mount.at, "cat file"), "y");
}

/// A program with an open file whose data the mount has acknowledged but not saved.
struct Writer {
    program: Child,
    ino: String,
}

impl Writer {
    /// The size of the data, which is too large to be stored in the metadata.
    const BYTES: usize = 256 << 10;

    /// Call this while the servers are stopped.
    fn start(mnt: &Path, name: &str) -> Self {
        let script = format!(
            "exec 3>> {name}; ino=$(stat -c %i {name}); sync {name}; yes | head -c {} >&3; echo $ino; \
             read -r _ || LC_ALL=C dd count=0 conv=fsync status=none 2>&1 >&3 || echo failed",
            Self::BYTES
        );
        let mut program = spawn(mnt, &script);
        let ino = read_line(&mut program).trim().to_owned();
        assert!(!ino.is_empty(), "{name} cannot be written");
        Self { program, ino }
    }

    fn has_its_data(path: &Path) -> bool {
        fs::read_to_string(path).is_ok_and(|data| data == "y\n".repeat(Self::BYTES / 2))
    }

    fn is_parked(&self, cluster: &Cluster) -> bool {
        let copies =
            parked::copies(&cluster.scratch().join("parked"), self.ino.parse().expect("a number"));
        copies == [b"y\n".repeat(Self::BYTES / 2)]
    }

    /// Syncs the file, and returns the error message, which is empty on success.
    fn sync(self) -> String {
        finish(self.program)
    }
}

fn an_expired_session_ends_in_a_replay_or_an_error() {
    only_if_long("a scenario of the simulator tells the same story");
    let mut cluster = Cluster::new(3, 2, 1);
    let mount = without_agent(&mut cluster);
    let keeper = mount.keeper();
    let [untouched, contested] = without_servers(&cluster, || {
        let writers = ["untouched", "contested"].map(|name| Writer::start(&mount.at, name));
        send(keeper, libc::SIGSTOP);
        send(mount.daemon(), libc::SIGKILL);
        writers
    });
    // This waits until the session has expired.
    shell(&cluster.mnt(), "echo newer > contested && sync contested");
    mount.resumes_after(|| send(keeper, libc::SIGCONT));

    wait_for("the data is parked", SOON, || contested.is_parked(&cluster).then_some(()));
    let error = contested.sync();
    assert!(error.contains("Input/output error"), "{error}");
    assert_eq!(shell(&mount.at, "cat contested"), "newer\n");
    assert_eq!(untouched.sync(), "");
    assert!(Writer::has_its_data(&cluster.mnt().join("untouched")));
}

fn assert_parked_and_mounted_again(cluster: &Cluster, mount: &Mount, writer: Writer) {
    wait_for("the data is parked", SOON, || writer.is_parked(cluster).then_some(()));
    let error = writer.sync();
    assert!(error.contains("Transport endpoint is not connected"), "{error}");
    wait_for("it is mounted again", SOON, || File::open(mount.at.join("file")).ok());
}

fn five_deaths_in_a_row_park_unsaved_data() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (mount, monitor) = (without_agent(&mut cluster), cluster.unit_pid("monitor-1"));
    let writer = without_servers(&cluster, || {
        let writer = Writer::start(&mount.at, "file");
        // No daemon can resume without the monitor.
        send(monitor, libc::SIGSTOP);
        for _ in 0..5 {
            let daemon = wait_for("a daemon runs", SOON, || {
                pids_in(&mount.at).into_iter().find(|pid| !keepers_in(&mount.at).contains(pid))
            });
            assert!(!writer.is_parked(&cluster), "the keeper has given up early");
            send(daemon, libc::SIGKILL);
            ends(daemon);
        }
        send(monitor, libc::SIGCONT);
        writer
    });
    assert_parked_and_mounted_again(&cluster, &mount, writer);
}

/// The process's descriptor of the journal, as a path in `/proc`.
pub(crate) fn journal_of(pid: u32) -> Option<PathBuf> {
    let mut paths = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().map(|fd| fd.path());
    paths.find(|fd| {
        fs::read_link(fd).is_ok_and(|to| to.to_string_lossy().contains("okapifs-journal"))
    })
}

fn an_idle_journal_holds_no_memory() {
    only_if_long("the memory is freed after 10 s");
    let cluster = Cluster::new(3, 2, 1);
    let journal = journal_of(cluster.mount_pid(0)).expect("the daemon has a journal");
    let bytes = || fs::metadata(&journal).expect("it is open").blocks() * 512;
    without_servers(&cluster, || {
        shell(&cluster.mnt(), "yes | head -c 8M >> file");
        assert!(bytes() >= 8 << 20, "the unsaved data is not in the journal");
    });
    cluster.sync();
    wait_until("the memory is freed", Duration::from_secs(30), || match bytes() {
        bytes if bytes < 1 << 20 => Ok(()),
        bytes => Err(format!("({bytes} bytes are left)")),
    });
}
