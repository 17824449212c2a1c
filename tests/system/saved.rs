//! Tests that work which a user has saved survives a shutdown, a power cut and a lost lock.
//!
//! sync(2) would visit the mounts of all running tests. So these tests sync one mount's sentinel,
//! which the kernel does in the same way.

use std::fs::{self, File};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::{major, minor};

use crate::common::cluster::{
    Cluster, OKAPIFS, is_okapifs, parse_json, pids_in, send, success, text,
};
use crate::common::daemons::Mount;
use crate::common::mounts::{finish, read_line, shell, spawn};
use crate::common::runner::tests;
use crate::common::wait_for;
use crate::mappings::change_without_sync;

tests![
    the_next_mount_saves_a_parked_tree: Waits,
    status_leads_to_a_parked_conflict_that_is_stored_encrypted: Waits,
    synced_files_survive_a_power_cut: Quick,
    sync_parks_a_copy_until_the_cluster_is_back: Waits,
    sync_parks_mapped_pages: Waits,
    sync_returns_while_the_daemon_is_stopped: Waits,
    a_daemon_restarts_while_sync_waits_for_it: Waits,
    the_sentinel_is_replaced_and_ends_with_its_mount: Waits,
    only_the_program_that_lost_its_lock_is_stopped: Waits,
    only_the_mappings_of_a_program_that_lost_its_lock_are_parked: Waits,
    a_journal_that_was_saved_already_leaves_nothing_parked: Waits,
    a_read_only_mount_leaves_a_journal_whose_list_has_plain_names: Waits,
    a_process_group_outside_the_mounts_namespace_can_create_files: Quick,
    a_mount_keeps_its_log_through_rotations: Waits,
];

const SOON: Duration = Duration::from_secs(60);
const LIST_TREE: &str = "find tree -printf '%p %m %y\\n' | sort; cat tree/sub/* edited";

/// Returns a cluster, and a mount that no agent starts again.
fn start() -> (Cluster, Mount) {
    let mut cluster = Cluster::new(3, 2, 1);
    let at = cluster.mount_root_with("nonempty");
    let mount = Mount::of(&cluster, &at);
    (cluster, mount)
}

fn spool(cluster: &Cluster) -> PathBuf {
    cluster.scratch().join("parked")
}

fn entries(cluster: &Cluster) -> Vec<PathBuf> {
    let listed = fs::read_dir(spool(cluster)).into_iter().flatten();
    listed.map(|entry| entry.expect("listed").path()).collect()
}

/// Runs `work` while no data can be committed, and then stops the monitor too.
fn go_offline(cluster: &Cluster, work: impl FnOnce()) -> Box<dyn FnOnce()> {
    let pids = ["server-1", "server-2", "server-3", "monitor-1"].map(|it| cluster.unit_pid(it));
    pids[..3].iter().for_each(|pid| send(*pid, libc::SIGSTOP));
    work();
    send(pids[3], libc::SIGSTOP);
    Box::new(move || pids.into_iter().for_each(|pid| send(pid, libc::SIGCONT)))
}

fn shut_down(mount: &Mount) {
    let said =
        success(Command::new("sh").args(["-c", "$0 umount $1 2>&1"]).arg(OKAPIFS).arg(&mount.at));
    assert!(said.contains("the next mount here saves them"), "{said}");
    wait_for("its processes end", SOON, || pids_in(&mount.at).is_empty().then_some(()));
}

fn sync_sentinel(mount: &Mount) {
    let keeper = mount.keeper();
    let mut files = fs::read_dir(format!("/proc/{keeper}/fd")).expect("listed").flatten();
    let root = files.find(|fd| fs::read_link(fd.path()).is_ok_and(|to| to == Path::new("/")));
    let root = File::open(root.expect("the keeper holds a sentinel").path()).expect("opened");
    rustix::fs::syncfs(root).expect("synced");
}

fn helper_of(mount: &Mount) -> u32 {
    let keeper = mount.keeper().to_string();
    wait_for("the keeper has a helper", SOON, || {
        let found = Command::new("pgrep").args(["-P", &keeper, "-f", "mount-sentinel"]).output();
        text(&found.expect("pgrep runs")).trim().parse().ok()
    })
}

fn the_next_mount_saves_a_parked_tree() {
    let (mut cluster, mount) = start();
    let source = cluster.scratch().join("source");
    fs::create_dir(&source).expect("made");
    shell(
        &source,
        "mkdir -p -m 750 tree/sub; seq 50000 > tree/sub/a; seq 9 > tree/sub/b; chmod 604 tree/sub/b; echo new > edited",
    );
    shell(&mount.at, "echo old > edited; sync edited");
    let copy = format!("tar -C {0} -c tree | tar -x; cat {0}/edited > edited", source.display());
    let come_back = go_offline(&cluster, || drop(shell(&mount.at, &copy)));
    shut_down(&mount);
    come_back();

    cluster.mount_root_with("nonempty");
    assert_eq!(shell(&cluster.mnt(), LIST_TREE), shell(&source, LIST_TREE));
    wait_for("nothing stays parked", SOON, || entries(&cluster).is_empty().then_some(()));
    cluster.wait_healthy();
}

fn status_leads_to_a_parked_conflict_that_is_stored_encrypted() {
    let (mut cluster, mount) = start();
    cluster.encrypt();
    let come_back = go_offline(&cluster, || drop(shell(&mount.at, "echo my diagnosis > report")));
    shut_down(&mount);
    come_back();
    shell(&cluster.mnt(), "echo their much longer text > report; sync report");
    let is_plain =
        |path: &PathBuf| fs::read(path).expect("read").windows(9).any(|it| it == b"diagnosis");
    assert!(!entries(&cluster).iter().any(is_plain));

    let again = cluster.mount_root_with("nonempty");
    assert_eq!(shell(&again, "cat report"), "their much longer text\n");
    let advice = format!("okapifs parked list --dir {}", spool(&cluster).display());
    let warns = || cluster.status()["reasons"].to_string().contains(&advice);
    wait_for("status warns", SOON, || warns().then_some(()));
    wait_for("the journal is gone", SOON, || (entries(&cluster).len() == 1).then_some(()));
    assert!(!entries(&cluster).iter().any(is_plain));
    let (dir, output) = (spool(&cluster).display().to_string(), cluster.scratch().join("mine"));
    let listed = text(&cluster.okapifs(&["parked", "list", "--dir", &dir]));
    let row = listed.lines().find(|row| row.contains(" /report ")).expect(&listed);
    let name = row.split(' ').next().expect("a name");
    let object = &parse_json(&cluster.okapifs(&["parked", "list", "--json", "--dir", &dir]))[0];
    assert!(object["name"] == name && object["path"] == "/report", "{object}");
    cluster.have_done(&["parked", "write", name, &output.to_string_lossy(), "--dir", &dir]);
    assert_eq!(fs::read(output).expect("read"), b"my diagnosis\n");
    assert!(!cluster.okapifs(&["parked", "discard", name, "--dir", &dir]).status.success());
    cluster.have_done(&["parked", "discard", name, "--yes", "--dir", &dir]);
    wait_for("the warning ends", SOON, || (!warns()).then_some(()));
}

fn synced_files_survive_a_power_cut() {
    let (mut cluster, mount) = start();
    shell(&mount.at, "mkdir new; seq 30000 > new/file");
    sync_sentinel(&mount);
    mount.kill_both();
    // The next mount on this machine ends the dead one's session.
    assert_eq!(shell(&cluster.mount_root_with("nonempty"), "wc -l < new/file"), "30000\n");
}

fn sync_parks_a_copy_until_the_cluster_is_back() {
    let (mut cluster, mount) = start();
    let come_back = go_offline(&cluster, || drop(shell(&mount.at, "echo first > first")));
    sync_sentinel(&mount);
    assert_eq!(entries(&cluster).len(), 1);
    come_back();
    wait_for("the copy is deleted", SOON, || entries(&cluster).is_empty().then_some(()));

    let come_back = go_offline(&cluster, || drop(shell(&mount.at, "echo second > second")));
    sync_sentinel(&mount);
    mount.kill_both();
    come_back();
    assert_eq!(shell(&cluster.mount_root_with("nonempty"), "cat first second"), "first\nsecond\n");
}

fn sync_parks_mapped_pages() {
    let (mut cluster, mount) = start();
    shell(&cluster.mnt(), "printf old > file; sync file");
    let program = change_without_sync(&mount.at);
    let come_back = go_offline(&cluster, || {});
    sync_sentinel(&mount);
    mount.kill_both();
    come_back();
    assert_eq!(shell(&cluster.mount_root_with("nonempty"), "cat file"), "new");
    finish(program);
}

fn sync_returns_while_the_daemon_is_stopped() {
    let (cluster, mount) = start();
    let (daemon, since) = (mount.daemon(), Instant::now());
    let come_back = go_offline(&cluster, || drop(shell(&mount.at, "echo unsaved > file")));
    send(daemon, libc::SIGSTOP);
    sync_sentinel(&mount);
    assert!(since.elapsed() >= Duration::from_secs(30), "it has not waited for the daemon");
    send(daemon, libc::SIGCONT);
    come_back();
    assert_eq!(shell(&mount.at, "sync file; cat file"), "unsaved\n");
}

/// Returns the socket of a daemon that still runs, although its filesystem was unmounted and the
/// kernel has given the device number to this mount.
fn socket_of_an_earlier_daemon(mount: &Mount) -> UnixListener {
    let device = fs::metadata(&mount.at).expect("it is mounted").dev();
    let name = format!("okapifs-mount-{}:{}+100", major(device), minor(device));
    let address = SocketAddr::from_abstract_name(name).expect("a short name");
    UnixListener::bind_addr(&address).expect("bound")
}

/// Before Linux 6.18, the new daemon's exec could wait for the sync.
fn a_daemon_restarts_while_sync_waits_for_it() {
    let (mut cluster, mount) = start();
    let (keeper, daemon, helper) = (mount.keeper(), mount.daemon(), helper_of(&mount));
    let threads = || fs::read_dir(format!("/proc/{helper}/task")).expect("listed").count();
    let (idle, earlier) = (threads(), socket_of_an_earlier_daemon(&mount));
    shell(&mount.at, "echo unsaved > file");
    send(keeper, libc::SIGSTOP);
    send(daemon, libc::SIGKILL);
    std::thread::scope(|scope| {
        let syncing = scope.spawn(|| sync_sentinel(&mount));
        wait_for("the helper waits", SOON, || {
            (threads() > idle || syncing.is_finished()).then_some(())
        });
        send(keeper, libc::SIGCONT);
    });
    earlier.set_nonblocking(true).expect("a socket");
    assert!(earlier.accept().is_err(), "the daemon of another filesystem was asked");
    mount.kill_both();
    assert_eq!(shell(&cluster.mount_root_with("nonempty"), "cat file"), "unsaved\n");
}

fn the_sentinel_is_replaced_and_ends_with_its_mount() {
    let (_cluster, mount) = start();
    let first = helper_of(&mount);
    send(first, libc::SIGKILL);
    let second =
        wait_for("another helper runs", SOON, || Some(helper_of(&mount)).filter(|it| *it != first));
    mount.crash();
    sync_sentinel(&mount);
    success(Command::new(OKAPIFS).arg("umount").arg(&mount.at));
    wait_for("the helper ends", SOON, || (!is_okapifs(second)).then_some(()));
}

fn a_mount_keeps_its_log_through_rotations() {
    let (_cluster, mount) = start();
    let (log, older) = (&mount.log, mount.log.with_extension("log.1"));
    // The keeper misses the first rotation, and the second one deletes its file.
    fs::rename(log, &older).expect("renamed");
    fs::write(log, "").and_then(|()| fs::rename(log, &older)).expect("renamed");
    mount.replace(libc::SIGKILL);
    let said = fs::read_to_string(log).expect("there is a new log");
    assert!(said.contains("has died") && said.contains("is mounted"), "{said}");
}

/// Stops the mount's daemon while `work` takes something from it.
fn asleep(mount: &Mount, work: impl FnOnce()) {
    let daemon = mount.daemon();
    send(daemon, libc::SIGSTOP);
    work();
    send(daemon, libc::SIGCONT);
    // A change that waits while the mount reconnects fails for any program.
    wait_for("the mount takes changes", SOON, || File::create(mount.at.join("probe")).ok());
}

fn only_the_program_that_lost_its_lock_is_stopped() {
    let (cluster, mount) = start();
    shell(&mount.at, "echo 100 > balance; touch lock other; sync .");
    let job = |lock: &str, file: &str| {
        let work = format!("echo locked; read _; {{ echo 101 > {file}; }} 2>&1; echo ended");
        let mut child = spawn(&mount.at, &format!("flock {lock} sh -c '{work}'"));
        assert_eq!(read_line(&mut child).trim(), "locked");
        child
    };
    let (loser, innocent) = (job("lock", "balance"), job("other", "result"));
    asleep(&mount, || {
        drop(shell(&cluster.mnt(), "flock lock sh -c 'echo 150 > balance; sync balance'"));
    });
    // The job's next run has the same file open, but a lock of its own.
    shell(&mount.at, "flock lock sh -c 'echo again > log'");

    let said = finish(loser);
    assert!(said.contains("Input/output error"), "{said}");
    shell(&cluster.mnt(), "! flock -n other true");
    assert_eq!(finish(innocent), "ended\n");
    assert_eq!(shell(&cluster.mnt(), "cat balance result"), "150\n101\n");
}

fn only_the_mappings_of_a_program_that_lost_its_lock_are_parked() {
    let (cluster, mount) = start();
    shell(&mount.at, "touch lock; echo 100 | tee balance result; sync .");
    let job = |before: &str, file: &str| {
        let work = "import mmap; m = mmap.mmap(7, 3); print(1, flush=True); open(0).read(); m[:] = bytes([55] * 3); m.flush()";
        // The shell that opens the file has no lock.
        let mut child = spawn(
            &mount.at,
            &format!("exec 7<> {file}; {before} python3 -c '{work}' 2>&1 || true"),
        );
        assert_eq!(read_line(&mut child).trim(), "1");
        child
    };
    let (loser, innocent) = (job("flock lock", "balance"), job("", "result"));
    asleep(&mount, || {
        drop(shell(&cluster.mnt(), "flock lock sh -c 'echo 150 1<> balance; sync balance'"));
    });
    // The next daemon does not know who has opened the files.
    mount.crash();

    assert_eq!(finish(innocent), "");
    let said = finish(loser);
    assert!(said.contains("Input/output error"), "{said}");
    assert_eq!(shell(&cluster.mnt(), "cat balance result"), "150\n777\n");
}

fn a_journal_that_was_saved_already_leaves_nothing_parked() {
    let (mut cluster, mount) = start();
    shell(&mount.at, "echo old > edited; sync edited; mkdir new");
    let work = "seq 9000 > edited; for n in $(seq 30); do echo $n > new/$n; done";
    let come_back = go_offline(&cluster, || drop(shell(&mount.at, work)));
    sync_sentinel(&mount);
    let [path] = entries(&cluster).try_into().expect("one journal");
    let journal = fs::read(&path).expect("read");
    come_back();
    wait_for("the copy is deleted", SOON, || entries(&cluster).is_empty().then_some(()));
    // The power fails just before that deletion.
    mount.kill_both();
    fs::write(path, journal).expect("written");

    let again = cluster.mount_root_with("nonempty");
    assert_eq!(shell(&again, "cat edited new/* | wc -l"), "9030\n");
    wait_for("nothing stays parked", SOON, || entries(&cluster).is_empty().then_some(()));
}

fn a_read_only_mount_leaves_a_journal_whose_list_has_plain_names() {
    let (mut cluster, mount) = start();
    cluster.save_key();
    cluster.have_done(&[
        "volume",
        "create",
        "--encrypt-names",
        &format!("{}/private", mount.at.display()),
    ]);
    shell(&mount.at, "touch private/diary; sync private/diary");
    let come_back = go_offline(&cluster, || drop(shell(&mount.at, "echo text > private/diary")));
    shut_down(&mount);
    come_back();

    assert_eq!(shell(&cluster.mount_root_with("nonempty,ro"), "cat private/diary"), "");
    let listed =
        text(&cluster.okapifs(&["parked", "list", "--dir", &cluster.scratch().to_string_lossy()]));
    assert!(listed.contains(" /private/diary "), "{listed}");
}

fn a_process_group_outside_the_mounts_namespace_can_create_files() {
    let cluster = Cluster::new(3, 2, 1);
    let script = format!(
        "mkdir inner; {OKAPIFS} up cluster2 --mount inner --detach > /dev/null 2>&1; mkdir inner/new; set -C; for n in $(seq 30); do : > inner/new/$n; done; ls inner/new | wc -l"
    );
    let inside = "ip link set lo up; mount -t tmpfs none /run; sh -ec \"$0\"";
    let mut unshare = Command::new("unshare");
    unshare.args(["-npmf", "--kill-child", "--mount-proc", "sh", "-ec", inside, &script]);
    assert_eq!(success(unshare.current_dir(cluster.scratch())), "30\n");
}
