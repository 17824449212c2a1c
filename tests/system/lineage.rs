//! Tests that `history` and `restore` find the right version after renames and removals.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, text};
use crate::common::mounts::shell_as;
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    versions_follow_renames_and_new_volumes: Waits,
    a_deleted_folder_comes_back_without_what_had_left_it: Waits,
];

/// Runs lines that must all succeed, and returns all that they have printed.
fn run(dir: &Path, lines: &str) -> String {
    need(&["setpriv"]);
    let output = shell_as(0, &[0], dir, lines);
    assert!(output.status.success(), "{lines}: {}", text(&output));
    text(&output)
}

/// Waits until the next change will be preceded by a snapshot.
fn let_stand(cluster: &Cluster) {
    cluster.sync();
    let (since, pause) = (Instant::now(), Duration::from_secs(11));
    wait_for("the pause is over", 2 * pause, || (since.elapsed() >= pause).then_some(()));
}

fn versions_follow_renames_and_new_volumes() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    run(&mnt, "mkdir folder reused project; echo old | tee file folder/f reused/f project/f");
    run(&mnt, "okapifs volume create doomed; echo old > doomed/f");
    let_stand(&cluster);
    run(
        &mnt,
        "mv file renamed; mv folder moved; rm -r reused; mkdir reused
        mv project plain; okapifs volume create project; mv plain/f project
        echo new | tee renamed moved/f reused/f project/f; okapifs volume delete --yes doomed",
    );
    cluster.sync();
    for path in ["renamed", "moved/f", "reused/f", "project/f"] {
        let content = run(&mnt, &format!("okapifs restore {path} > /dev/null 2>&1; cat {path}"));
        assert_eq!(content, "old\n", "{path}");
    }
    assert!(run(&mnt, "okapifs history .").contains("the volume doomed is gone"));
    assert!(run(&mnt, "! okapifs restore doomed; ! test -e doomed").contains("is gone"));
}

fn a_deleted_folder_comes_back_without_what_had_left_it() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    run(&mnt, "mkdir d; cd d; echo text | tee kept moved late deleted; ln -s kept link");
    let_stand(&cluster);
    run(&mnt, "mv d/moved .; rm d/deleted");
    let_stand(&cluster);
    run(&mnt, "mv d/late d/link .; rm -r d");
    cluster.sync();
    run(&mnt, "okapifs restore d");
    assert_eq!(run(&mnt, "ls d"), "kept\n");
}
