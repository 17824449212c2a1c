//! Tests that backups and restores work while the cluster takes few writes or none.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::{with_capacities, write_synced};
use crate::backups::{HOME, PausedRun, assert_fails, assert_mirrored, mirror, mirror_command};
use crate::common::cluster::{Cluster, OKAPIFS, is_stopped, send, text};
use crate::common::mounts::shell;
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::{stays, wait_for};

tests![
    a_mirror_continues_while_writes_wait_and_keeps_the_previous_copies: Waits,
    a_slow_mirror_keeps_its_snapshot_when_space_is_short: Waits,
    a_full_cluster_can_be_mirrored_and_restored: Waits,
    a_command_that_is_paused_while_it_connects_continues: Waits,
];

const SOON: Duration = Duration::from_secs(60);

/// Returns a source with a photo and a document, and a path for its mirror.
fn prepare(cluster: &Cluster) -> (PathBuf, PathBuf) {
    need(&["rsync"]);
    shell(&cluster.mnt(), "mkdir source; seq 9999 > source/photo; echo old > source/document");
    cluster.sync();
    (cluster.mnt().join("source"), cluster.scratch().join("copy"))
}

fn mirror_snapshots(cluster: &Cluster) -> Vec<String> {
    let list = text(&cluster.okapifs(&["snapshot", "list"]));
    list.split_whitespace().filter(|it| it.starts_with("_mirror-")).map(str::to_owned).collect()
}

/// Starts a first run, which stops once it has saved its state. Also returns its snapshot's name.
fn pause_run(cluster: &Cluster, source: &Path, copy: &Path) -> (PausedRun, String) {
    let earlier = mirror_snapshots(cluster);
    let run = PausedRun::spawn(&mirror_command(source, copy, &[]), "?renameat,renameat2", 1);
    wait_for("the run has begun", SOON, || copy.join(HOME).join("state").exists().then_some(()));
    let own = mirror_snapshots(cluster).into_iter().find(|name| !earlier.contains(name));
    (run, own.expect("the run has a snapshot"))
}

fn a_mirror_continues_while_writes_wait_and_keeps_the_previous_copies() {
    let mut cluster = Cluster::new(2, 1, 1);
    let writer = cluster.add_mount().join("source");
    let (source, copy) = prepare(&cluster);
    mirror(&source, &copy, &[]);
    let copied = cluster.status()["mirrors"][0]["copied"].clone();
    let expired = copy.join(HOME).join("replaced/2020-01-01_00.00.00Z");
    fs::create_dir(&expired).expect("made");
    write_synced(&source.join("saved"), b"saved\n").expect("written");

    cluster.signal_server("server-2", libc::SIGKILL);
    shell(&writer, ": > document; sync document; echo new >> document");
    shell(&writer, "mkdir dir; echo new > dir/file");
    let run = mirror_command(&source, &copy, &["--in-place"]).output().expect("it can be run");
    assert_fails(&run, "may be empty or incomplete");
    assert!(!text(&run).contains("up to date"), "{}", text(&run));
    assert_eq!(shell(&copy, &format!("cat saved {HOME}/replaced/*/document")), "saved\nold\n");
    let record = &cluster.status()["mirrors"][0];
    assert!(record["copied"] == copied && record["trouble"].is_string(), "{record}");
    assert!(expired.exists());

    let mut create = Command::new(OKAPIFS);
    create.args(["snapshot", "create", "named"]).arg(cluster.mnt());
    let mut create = create.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("started");
    let mut lines = BufReader::new(create.stderr.take().expect("piped")).lines();
    let names_the_cause = lines.any(|line| line.expect("text").contains("server-2"));
    cluster.up();
    assert!(create.wait().expect("it is our child").success() && names_the_cause);
    assert_eq!(shell(&source, "cat .snapshot/named/document"), "new\n");

    assert!(mirror(&source, &copy, &["--in-place"]).contains("is up to date"));
    assert_mirrored(&source, &copy);
    assert!(cluster.status()["mirrors"][0]["trouble"].is_null() && !expired.exists());
}

fn a_slow_mirror_keeps_its_snapshot_when_space_is_short() {
    let cluster = with_capacities(&[40; 3]);
    let (source, copy) = prepare(&cluster);
    let rewrite = || write_synced(&cluster.mnt().join("database"), &[1; 8192]).expect("written");
    write_synced(&cluster.mnt().join("filler"), &vec![1; 8 << 20]).expect("written");
    rewrite();
    let (run, snapshot) = pause_run(&cluster, &source, &copy);
    stays("the run has its snapshot", Duration::from_secs(12), || {
        rewrite();
        mirror_snapshots(&cluster).contains(&snapshot)
    });
    let output = run.finish();
    assert!(output.status.success(), "{}", text(&output));
    assert_mirrored(&source, &copy);
}

fn a_full_cluster_can_be_mirrored_and_restored() {
    let cluster = with_capacities(&[12; 3]);
    let (source, copy) = prepare(&cluster);
    let mountpoint = cluster.mnt().display().to_string();
    cluster.have_done(&["snapshot", "create", "named", &mountpoint]);
    let fill = |number| write_synced(&cluster.mnt().join(format!("{number}")), &vec![1; 1 << 20]);
    let refusal = (0..100).find_map(|number| fill(number).err());
    assert_eq!(refusal.map(|it| it.kind()), Some(ErrorKind::StorageFull));

    let (run, snapshot) = pause_run(&cluster, &source, &copy);
    cluster.have_done(&["snapshot", "delete", &snapshot, &mountpoint]);
    assert_fails(&run.finish(), "runs out of space");
    assert!(cluster.status()["mirrors"][0]["trouble"].to_string().contains("lack of space"));
    assert!(mirror(&source, &copy, &[]).contains("all files in it are compared"));
    assert_mirrored(&source, &copy);

    fs::remove_file(source.join("document")).expect("removed");
    assert!(mirror(&source, &copy, &[]).contains("1 removed"));
    cluster.have_done(&["restore", &source.join("document").to_string_lossy()]);
    cluster.have_done(&["snapshot", "delete", "named", &mountpoint]);
    assert_eq!(shell(&source, "cat document"), "old\n");
}

/// A mirror connects several times in each run, so Ctrl-Z can easily hit that moment.
fn a_command_that_is_paused_while_it_connects_continues() {
    let cluster = Cluster::new(3, 2, 1);
    let monitor = cluster.unit_pid("monitor-1");
    send(monitor, libc::SIGSTOP);
    let mut command = Command::new(OKAPIFS);
    command.arg("--cluster").arg(cluster.root()).args(["volume", "list"]).stdout(Stdio::null());
    let mut command = command.spawn().expect("started");
    let pid = command.id();
    stays("it waits for the monitor", Duration::from_secs(1), || {
        command.try_wait().expect("it is a child").is_none()
    });
    send(pid, libc::SIGSTOP);
    wait_for("it is paused", SOON, || is_stopped(&pid).then_some(()));
    send(monitor, libc::SIGCONT);
    stays("the pause outlasts the timeout", Duration::from_secs(8), || is_stopped(&pid));
    send(pid, libc::SIGCONT);
    assert!(command.wait().expect("it is a child").success());
}
