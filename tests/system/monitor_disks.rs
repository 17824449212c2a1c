//! Tests of real monitors on disks that are slow, or that fail one call. The simulator does not run
//! fjall, so `monitor_disks.c` injects the faults. `OKAPIFS_DISK_SEED` repeats their random choice.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::process::{Pid, Signal};

use crate::common::cluster::{Cluster, OKAPIFS, is_okapifs, send, success};
use crate::common::files::Random;
use crate::common::runner::{long, only_if_long, tests};
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    monitors_with_slow_flushes_elect_a_leader: Waits,
    no_acknowledged_change_is_lost_when_one_call_fails,
    a_monitor_stops_when_a_hung_write_of_a_table_fails,
];

const SOON: Duration = Duration::from_secs(60);
/// Each start writes a table, so this many runs include a compaction.
const RUNS_PER_COMPACTION: usize = 7;
const TABLE_WRITE: &str = "fjall:worker write /monitor-/store/state./keyspaces//tables/";
/// Only a compaction reads tables sequentially.
const TABLE_READ: &str = "fjall:worker read /monitor-/store/state./keyspaces//tables/";

/// Builds the library, whose control files are in the cluster's scratch directory.
fn build_library(cluster: &Cluster) -> PathBuf {
    need(&["cc"]);
    let dir = cluster.scratch();
    fs::write(dir.join("faults.c"), include_str!("monitor_disks.c")).expect("written");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o", "faults.so", "faults.c", "-ldl"]).current_dir(dir);
    success(cc.arg(format!("-DCONTROL=\"{}\"", dir.display())));
    dir.join("faults.so")
}

fn sync(path: &Path) {
    File::open(path).and_then(|file| file.sync_all()).expect("synced");
}

fn monitors_with_slow_flushes_elect_a_leader() {
    let cluster = Cluster::of_monitors(3);
    cluster.down();
    let mut up = Command::new(OKAPIFS);
    up.env("LD_PRELOAD", build_library(&cluster));
    success(up.args(["up", "--detach"]).arg(cluster.root()));
    cluster.wait_healthy();
    let (leader, file) = (cluster.unit_pid(&cluster.leader()), cluster.mnt().join("file"));
    fs::write(cluster.scratch().join("slow"), "1000").expect("written");
    send(leader, libc::SIGKILL);
    let write = thread::spawn(move || fs::write(&file, "content").map(|()| sync(&file)));
    wait_for("a write succeeds", SOON, || write.is_finished().then_some(()));
    write.join().expect("synced").expect("written");
}

/// A cluster whose only monitor the test starts itself, because the agent would delay restarts.
struct Rig {
    cluster: Cluster,
    library: PathBuf,
    /// How many changes have been started.
    changes: usize,
    change_bytes: usize,
}

impl Rig {
    fn new(change_bytes: usize) -> Self {
        let cluster = Cluster::new(3, 2, 1);
        let pid = cluster.unit_pid("monitor-1");
        cluster.kill_agent();
        send(pid, libc::SIGTERM);
        wait_for("the monitor exits", SOON, || (!is_okapifs(pid)).then_some(()));
        Self { library: build_library(&cluster), cluster, changes: 0, change_bytes }
    }

    fn control(&self, name: &str) -> PathBuf {
        self.cluster.scratch().join(name)
    }

    fn log(&self) -> PathBuf {
        self.cluster.root().join("logs/monitor-1.log")
    }

    fn start(&self) -> Child {
        let log = File::options().append(true).open(self.log()).expect("opened");
        let mut monitor = Command::new(OKAPIFS);
        monitor.args(["monitor", "run"]).arg(self.cluster.root().join("monitor-1"));
        monitor.env("LD_PRELOAD", &self.library).stdout(log.try_clone().expect("cloned"));
        monitor.stderr(log).spawn().expect("started")
    }

    fn fail(&self, nth: u64, kind: &str) {
        fs::write(self.control("count"), "").expect("written");
        fs::write(self.control("fail"), format!("{nth} {kind}\n")).expect("written");
    }

    fn calls_counted(&self) -> u64 {
        fs::metadata(self.control("count")).expect("it exists").len()
    }

    fn begin_changes(&mut self, count: usize) -> JoinHandle<()> {
        let (dir, bytes, first) = (self.cluster.mnt(), self.change_bytes, self.changes);
        self.changes += count;
        thread::spawn(move || change(&dir, first..first + count, bytes))
    }

    /// Waits for the changes, and then stops the monitor. It may exit once before that.
    fn finish(&self, mut monitor: Child, changes: JoinHandle<()>) {
        let mut exits = 0;
        wait_for("the changes are acknowledged", SOON, || {
            if monitor.try_wait().expect("waited").is_some() {
                exits += 1;
                assert_eq!(exits, 1, "the monitor does not work on a healthy disk");
                monitor = self.start();
            }
            changes.is_finished().then_some(())
        });
        changes.join().expect("the program gets no error");
        rustix::process::kill_process(Pid::from_child(&monitor), Signal::TERM).expect("sent");
        wait_for("the monitor exits", SOON, || monitor.try_wait().expect("waited"));
    }

    /// Runs the monitor for one change. Returns how many calls of each kind it has made.
    fn run(&mut self) -> BTreeMap<String, u64> {
        fs::write(self.control("trace"), "").expect("written");
        let changes = self.begin_changes(1);
        self.finish(self.start(), changes);
        let mut calls = BTreeMap::new();
        for kind in fs::read_to_string(self.control("trace")).expect("read").lines() {
            *calls.entry(kind.to_owned()).or_default() += 1;
        }
        calls
    }

    /// Checks all changes through a new mount, on a healthy disk.
    fn verify(mut self) {
        let dir = self.cluster.add_mount();
        let found = fs::read_dir(&dir).expect("listed").map(|entry| entry.expect("read").path());
        let mut expected = BTreeSet::from([dir.join(format!("last-{}", self.changes - 1))]);
        for number in 0..self.changes {
            let (file, mut value) = (dir.join(number.to_string()), vec![0; self.change_bytes]);
            getxattr(&file, "user.value", &mut value[..]).expect("read");
            assert!(value == vec![number as u8; self.change_bytes], "change {number} is lost");
            expected.insert(file);
        }
        assert_eq!(found.collect::<BTreeSet<_>>(), expected);
        self.cluster.assert_clean();
        let log = fs::read_to_string(self.log()).expect("read");
        assert!(!log.contains("are gone"), "an I/O error was taken for a wiped disk");
    }
}

/// Each change adds a file that stays, and replaces another one.
fn change(dir: &Path, numbers: Range<usize>, bytes: usize) {
    for number in numbers {
        let (file, value) = (dir.join(number.to_string()), vec![number as u8; bytes]);
        File::create(&file).expect("created");
        setxattr(&file, "user.value", &value, XattrFlags::empty()).expect("set");
        File::create(dir.join(format!("last-{number}"))).expect("created");
        if number > 0 {
            fs::remove_file(dir.join(format!("last-{}", number - 1))).expect("removed");
        }
    }
    sync(dir);
}

/// Each round draws a kind of call first, and then N. Otherwise most faults would hit the reads of
/// the journal, and hardly any a sync or a rename.
fn no_acknowledged_change_is_lost_when_one_call_fails() {
    let seed = std::env::var("OKAPIFS_DISK_SEED").map(|seed| seed.parse().expect("a number"));
    let seed = seed.unwrap_or(u64::from(std::process::id()));
    println!("OKAPIFS_DISK_SEED={seed}");
    let (mut random, mut rig) = (Random::new(seed), Rig::new(2000));
    let calls: BTreeMap<_, _> = (0..RUNS_PER_COMPACTION).flat_map(|_| rig.run()).collect();
    assert!(calls.contains_key(TABLE_WRITE) && calls.contains_key(TABLE_READ), "{calls:#?}");
    let mut left = if long() { 100 } else { 4 };
    while left > 0 {
        // Every other fault hits a flush or a compaction.
        let is_due = |kind: &&String| kind.starts_with("fjall:worker") == (left % 2 == 0);
        let kinds = Vec::from_iter(calls.keys().filter(is_due));
        let kind = kinds[random.below(kinds.len() as u64) as usize];
        let nth = 1 + random.below(calls[kind]);
        println!("{left} faults are left; failing call {nth} of: {kind}");
        rig.fail(nth, kind);
        let has_failed = (0..RUNS_PER_COMPACTION).any(|_| {
            rig.run();
            rig.calls_counted() >= nth
        });
        left -= u32::from(has_failed);
    }
    rig.verify();
}

/// A dying disk often hangs before it reports an error. Meanwhile the memtables pile up.
fn a_monitor_stops_when_a_hung_write_of_a_table_fails() {
    only_if_long("it writes 30 MB of metadata");
    let mut rig = Rig::new(60_000);
    fs::write(rig.control("hang"), "").expect("written");
    fs::write(rig.control("trace"), "").expect("written");
    rig.fail(1, TABLE_WRITE);
    let (monitor, changes) = (rig.start(), rig.begin_changes(500));
    let mut progress = (0, Instant::now());
    wait_for("the store blocks further changes", SOON * 3, || {
        let trace = fs::read_to_string(rig.control("trace")).expect("read");
        let writes = trace.matches("raft-log pwrite").count();
        if writes != progress.0 {
            progress = (writes, Instant::now());
        }
        (writes > 100 && progress.1.elapsed() > Duration::from_secs(2)).then_some(())
    });
    fs::remove_file(rig.control("hang")).expect("removed");
    rig.finish(monitor, changes);
    rig.verify();
}
