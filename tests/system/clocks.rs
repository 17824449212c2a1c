//! Tests of clusters whose clock is wrong, and is changed while they are stopped or running.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::mounts::shell;
use crate::common::runner::tests;
use crate::common::tools::with_fake_clock;
use crate::common::wait_until;

tests![
    a_start_with_a_wrong_clock_costs_nothing: Waits,
    a_running_cluster_follows_its_clock: Waits,
    a_mount_with_a_wrong_clock_uses_the_clusters_time,
    every_change_gets_a_new_ctime_after_the_clock_is_corrected,
    the_last_version_is_restored_after_the_clock_is_corrected: Waits,
];

const TIMEOUT: Duration = Duration::from_secs(60);

/// The clock of all commands that are run through it, and of the processes that they start.
struct Clock<'a> {
    cluster: &'a Cluster,
    file: PathBuf,
}

impl<'a> Clock<'a> {
    fn new(cluster: &'a Cluster, offset: &str) -> Self {
        let clock = Self { cluster, file: cluster.scratch().join("clock") };
        clock.set(offset);
        clock
    }

    fn set(&self, offset: &str) {
        let next = self.file.with_extension("next");
        fs::write(&next, offset).expect("written");
        fs::rename(next, &self.file).expect("renamed");
    }

    fn okapifs(&self) -> Command {
        let mut command = with_fake_clock(OKAPIFS);
        command.env("FAKETIME_TIMESTAMP_FILE", &self.file).env("FAKETIME_CACHE_DURATION", "1");
        command
    }

    fn up(&self) {
        success(self.okapifs().args(["up", "--detach", "--no-restart"]).arg(self.cluster.root()));
    }

    fn wait_healthy(&self) {
        wait_until("all is well", TIMEOUT, || {
            let mut status = self.okapifs();
            status.args(["status", "--check", "--cluster"]).arg(self.cluster.root());
            let output = status.output().expect("it can be run");
            output.status.success().then_some(()).ok_or_else(|| text(&output))
        });
    }
}

fn write(cluster: &Cluster, content: &str) {
    let script = "printf %s \"$1\" > \"$0\" && sync \"$0\"";
    let mut timeout = Command::new("timeout");
    timeout.args(["-s", "KILL", "60", "sh", "-c", script]);
    success(timeout.arg(cluster.mnt().join("file")).arg(content));
}

fn a_start_with_a_wrong_clock_costs_nothing() {
    let cluster = Cluster::new(3, 2, 1);
    write(&cluster, "before");
    let history = || {
        let snapshots = fs::read_dir(cluster.mnt().join(".snapshot")).expect("listed");
        snapshots.map(|entry| entry.expect("listed").file_name()).collect::<Vec<_>>()
    };
    let before = history();
    assert!(!before.is_empty());
    for offset in ["+3y", "-40y"] {
        cluster.down();
        let clock = Clock::new(&cluster, offset);
        clock.up();
        clock.wait_healthy();
        write(&cluster, offset);
        cluster.down();

        cluster.up();
        cluster.wait_healthy();
        assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("read"), offset);
        let after = history();
        assert!(before.iter().all(|name| after.contains(name)), "{before:?}, then {after:?}");
    }
}

fn a_mount_with_a_wrong_clock_uses_the_clusters_time() {
    let mut cluster = Cluster::new(3, 2, 1);
    let slow = Clock::new(&cluster, "-2m").okapifs();
    let mount = cluster.mount_root_through(slow, "rw");
    let edit = "touch source target; echo edit >> source; find source -newer target";
    assert_eq!(shell(&mount, edit), "source\n");
    wait_until("status names the machine", TIMEOUT, || {
        let status = cluster.status().to_string();
        if status.contains("turn on NTP") { Ok(()) } else { Err(status) }
    });
}

/// Returns a cluster with the right time, in which `work` ran while the clock was two hours ahead.
fn after_a_fast_clock(work: impl FnOnce(&Cluster)) -> Cluster {
    let cluster = Cluster::new(3, 2, 1);
    cluster.down();
    let clock = Clock::new(&cluster, "+2h");
    clock.up();
    clock.wait_healthy();
    work(&cluster);
    cluster.down();
    cluster.up();
    cluster.wait_healthy();
    cluster
}

fn every_change_gets_a_new_ctime_after_the_clock_is_corrected() {
    let changes = [
        ("rewritten", "echo new > rewritten"),
        ("appended", "echo new >> appended"),
        ("overwritten", "echo new | dd of=overwritten conv=notrunc status=none"),
        ("cut", "truncate -s 2 cut"),
        ("punched", "fallocate --punch-hole --length 2 punched"),
    ];
    let cluster = after_a_fast_clock(|cluster| {
        changes
            .iter()
            .for_each(|(name, _)| fs::write(cluster.mnt().join(name), "old\n").expect("written"));
    });
    let now = || UNIX_EPOCH.elapsed().expect("after 1970").as_secs().cast_signed();
    for (name, change) in changes {
        let times = || {
            let found = fs::metadata(cluster.mnt().join(name)).expect("found");
            (found.mtime(), found.ctime(), found.ctime_nsec())
        };
        let began = now();
        assert!(times().1 > began + 3600, "{name} was written with the wrong clock");
        shell(&cluster.mnt(), change);
        let changed @ (mtime, ctime, _) = times();
        assert!(
            [mtime, ctime].iter().all(|time| (began..=now()).contains(time)),
            "{name}: {changed:?}"
        );
        cluster.sync();
        assert_eq!(times(), changed, "the commit has changed the times of {name}");
    }
}

fn the_last_version_is_restored_after_the_clock_is_corrected() {
    // A change makes a snapshot of the state before it, at most every ten seconds.
    let save = |cluster: &Cluster, content: &str| {
        write(cluster, content);
        wait_until("the history has this version", TIMEOUT, || {
            let saved = shell(&cluster.mnt(), "touch other; cat .snapshot/*/file || true");
            if saved.contains(content) { Ok(()) } else { Err(saved) }
        });
    };
    let cluster = after_a_fast_clock(|cluster| save(cluster, "first draft"));
    save(&cluster, "final text");
    let file = cluster.mnt().join("file");
    for when in [&[][..], &["--at", "now"]] {
        fs::remove_file(&file).expect("removed");
        cluster.have_done(&[&["restore", &*file.to_string_lossy()], when].concat());
        assert_eq!(fs::read_to_string(&file).expect("restored"), "final text", "{when:?}");
    }
}

/// No process may die of it: the agent restarts nothing here.
fn a_running_cluster_follows_its_clock() {
    let cluster = Cluster::of_monitors(3);
    cluster.down();
    let clock = Clock::new(&cluster, "+0");
    clock.up();
    for offset in ["+60d", "+0"] {
        clock.set(offset);
        clock.wait_healthy();
        write(&cluster, offset);
    }
    cluster.assert_clean();
}
