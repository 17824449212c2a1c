//! Tests of clusters whose clock is wrong, and is changed while they are stopped or running.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::runner::tests;
use crate::common::tools::with_fake_clock;
use crate::common::wait_until;

tests![
    a_start_with_a_wrong_clock_costs_nothing: Waits,
    a_running_cluster_follows_its_clock: Waits,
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
