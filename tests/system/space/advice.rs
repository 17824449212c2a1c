//! Follows the advice that the commands and the manual give for lost files and for full or unequal
//! servers.

use std::fs;
use std::time::Duration;

use serde_json::json;

use super::{with_capacities, write_synced};
use crate::common::cluster::{Cluster, OKAPIFS, text};
use crate::common::mounts::shell;
use crate::common::runner::tests;
use crate::common::{wait_for, wait_until};

tests![lost_files_can_be_given_up: Waits, the_advice_on_a_full_cluster_is_true: Waits];

const PATIENCE: Duration = Duration::from_secs(60);

fn lost_files_can_be_given_up() {
    let cluster = Cluster::new(4, 3, 1);
    let (mnt, copy) = (cluster.mnt(), cluster.scratch().join("copy"));
    let [root, destination] = [&mnt, &copy].map(|path| path.to_str().expect("text"));
    cluster.have_done(&["snapshot", "create", "innocent", root]);
    for name in ["removed", "restored"] {
        write_synced(&mnt.join(name), &vec![7; 300_000]).expect("written");
    }
    cluster.have_done(&["snapshot", "create", "Ann's $HOME", root]);
    cluster.have_done(&["mirror", root, destination]);
    cluster.have_done(&["volume", "set", root, "--protect", "2d"]);
    cluster.destroy_servers(&["server-3", "server-4"]);
    wait_for_reason(&cluster, "snapshots that show them");

    write_synced(&mnt.join("restored"), b"from a backup").expect("restored");
    let said = text(&cluster.okapifs(&["check"]));
    for part in ["/removed (inode", "is protected until 20", destination] {
        assert!(said.contains(part), "{part}: {said}");
    }
    assert!(!said.contains("/restored (inode"), "{said}");

    fs::remove_file(mnt.join("removed")).expect("removed");
    cluster.sync();
    cluster.have_done(&["volume", "unprotect", "/", "--yes"]);
    let said = text(&cluster.okapifs(&["check"]));
    for command in said.lines().filter_map(|line| line.strip_prefix("    okapifs ")) {
        shell(&mnt, &format!("{OKAPIFS} {command}"));
    }
    wait_for("the error ends", PATIENCE, || (cluster.status()["health"] != "error").then_some(()));
    cluster.have_done(&["server", "remove", "server-4", "--yes"]);
    assert!(mnt.join(".snapshot/innocent").exists());
    cluster.have_done(&["mirror", root, destination]);
    assert_eq!(fs::read(copy.join("restored")).expect("copied"), b"from a backup");
}

fn the_advice_on_a_full_cluster_is_true() {
    let cluster = with_capacities(&[10, 20, 30]);
    let (mnt, status) = (cluster.mnt(), cluster.status());
    let advice = &status["unequal"][0];
    assert_eq!(status["health"], "ok");
    assert_eq!([&advice["unusable_bytes"], &advice["narrow_bytes"]], [10 << 20, 20 << 20]);
    assert_eq!(advice["add_bytes"], json!({ "server-1": 20 << 20, "server-2": 10 << 20 }));
    assert!(text(&cluster.okapifs(&["status"])).contains(advice["text"].as_str().expect("text")));

    let write = |number: u32| write_synced(&mnt.join(number.to_string()), &vec![7; 2 << 20]);
    let error = (0..30).try_for_each(write).expect_err("the cluster fills up");
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    wait_for_reason(&cluster, "the servers are full");
    let said = text(&cluster.okapifs(&["safe-to-stop", "server-2"]));
    assert!(said.starts_with("yes") && !said.contains("written"), "{said}");
    // A machine may have to be switched off to get another disk.
    cluster.have_done(&["server", "maintenance", "server-2"]);
}

fn wait_for_reason(cluster: &Cluster, words: &str) {
    wait_until(words, PATIENCE, || {
        let reasons = cluster.status()["reasons"].to_string();
        reasons.contains(words).then_some(()).ok_or(reasons)
    });
}
