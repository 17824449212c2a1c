//! Tests of losing, adding, draining and removing servers with the real commands and agent.
//!
//! `src/sim/scenarios/cluster/rebuild.rs` covers failure domains and rebalancing.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::files::{assert_same, make_tree};
use crate::common::runner::{long, tests};
use crate::common::wait_for;
use serde_json::Value;

/// How long healing may take on a machine that is busy with other things. A server counts as gone
/// after 15 s.
const HEALED: Duration = Duration::from_secs(300);

tests![
    two_of_six_are_lost_while_files_are_copied,
    a_server_is_emptied_and_removed: Quick,
];

/// Servers are lost with their disks in the middle of `cp -a`, and as many new ones are added.
fn two_of_six_are_lost_while_files_are_copied() {
    let cluster = Cluster::supervised(6, 4, 2);
    // A stripe that was written between the two deaths lacks one shard, and could lose another:
    // that may wait.
    cluster.configure_monitor("monitor-1", "rebuild_after_s", "20");
    let lost = ["server-2", "server-5"];

    let source = cluster.scratch().join("source");
    make_tree(&source, if long() { 3000 } else { 200 }, if long() { 300 } else { 20 }, 7);
    let (before, during) = (cluster.mnt().join("before"), cluster.mnt().join("during"));
    success(Command::new("cp").arg("-a").arg(&source).arg(&before));
    cluster.sync();
    let mut copying = Command::new("cp").arg("-a").arg(&source).arg(&during).spawn().expect("cp");
    wait_for("it copies", HEALED, || during.exists().then_some(()));
    cluster.destroy_servers(&lost);
    let since = Instant::now();
    let added = Command::new(OKAPIFS)
        .arg("up")
        .arg(cluster.root())
        .args(["--detach", "--servers", "6"])
        .output()
        .expect("it can be run");
    assert!(added.status.success(), "{}", text(&added));
    assert!(copying.wait().expect("it ends").success(), "the copy failed");
    cluster.sync();
    wait_for("they are missed", HEALED, || (down(&cluster) == lost.len()).then_some(()));
    cluster.wait_redundant(HEALED);
    println!("whole again {:.0} s after the loss", since.elapsed().as_secs_f32());
    assert_same(&source, &before);
    assert_same(&source, &during);
    for name in lost {
        let removed = cluster.okapifs(&["server", "remove", name]);
        assert!(removed.status.success(), "{}", text(&removed));
    }
    cluster.wait_redundant(HEALED);
    cluster.assert_clean();
}

fn down(cluster: &Cluster) -> usize {
    let status = cluster.status();
    let servers = status["servers"].as_array().expect("a list").iter();
    servers.filter(|server| server["state"] == "down").count()
}

fn a_server_is_emptied_and_removed() {
    let cluster = Cluster::supervised(4, 2, 1);
    let source = cluster.scratch().join("source");
    make_tree(&source, 200, 20, 8);
    let copied = cluster.mnt().join("copy");
    success(Command::new("cp").arg("-a").arg(&source).arg(&copied));
    cluster.sync();

    let early = cluster.okapifs(&["server", "remove", "server-4"]);
    assert!(!early.status.success() && text(&early).contains("okapifs server drain server-4"));
    let safe = cluster.okapifs(&["safe-to-stop", "server-4"]);
    assert!(safe.status.success() && text(&safe).starts_with("yes"), "{}", text(&safe));
    let two = cluster.okapifs(&["safe-to-stop", "server-3", "server-4"]);
    assert!(!two.status.success() && text(&two).contains("/copy/"), "{}", text(&two));

    let root = cluster.root().display().to_string();
    let disk = cluster.scratch().join("disk");
    fs::create_dir(&disk).expect("made");
    let disk = disk.display().to_string();
    cluster.have_done(&["server", "add", &root, "--disk", &disk]);
    cluster.wait_server("server-5", true);
    cluster.have_done(&["server", "allow-deleting", "server-4"]);
    cluster.have_done(&["server", "drain", "server-4"]);
    wait_for("it is empty", HEALED, || {
        let status = cluster.status();
        (server(&status, "server-4")["shards_left"] == 0).then_some(())
    });
    cluster.have_done(&["server", "remove", "server-4"]);
    wait_for("its process is let be", HEALED, || {
        (cluster.unit("server-4")["state"] == "removed").then_some(())
    });
    cluster.wait_redundant(HEALED);
    assert_eq!(cluster.status()["servers"].as_array().expect("a list").len(), 4);
    assert_same(&source, &copied);
    cluster.assert_clean();
}

fn server<'a>(status: &'a Value, name: &str) -> &'a Value {
    let mut servers = status["servers"].as_array().expect("a list").iter();
    servers.find(|server| server["name"] == name).expect("it is there")
}
