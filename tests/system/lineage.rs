//! Tests that `history` and `restore` find the right version after renames and removals.

use crate::common::runner::tests;
use crate::restore::{cluster, fails, let_stand, run};

tests![
    versions_follow_renames_and_new_volumes: Waits,
    a_deleted_folder_comes_back_without_what_had_left_it: Waits,
];

fn versions_follow_renames_and_new_volumes() {
    let (cluster, mnt) = cluster();
    run(0, &mnt, "mkdir folder reused project; echo old | tee file folder/f reused/f project/f");
    run(0, &mnt, "okapifs volume create doomed; echo old > doomed/f");
    let_stand(&cluster);
    run(
        0,
        &mnt,
        "mv file renamed; mv folder moved; rm -r reused; mkdir reused
        mv project plain; okapifs volume create project; mv plain/f project
        echo new | tee renamed moved/f reused/f project/f; okapifs volume delete --yes doomed",
    );
    cluster.sync();
    for path in ["renamed", "moved/f", "reused/f", "project/f"] {
        let content = run(0, &mnt, &format!("okapifs restore {path} > /dev/null 2>&1; cat {path}"));
        assert_eq!(content, "old\n", "{path}");
    }
    assert!(run(0, &mnt, "okapifs history . 2>&1").contains("the volume doomed is gone"));
    assert!(fails(0, &mnt, "okapifs restore doomed").contains("is gone"));
    assert!(!mnt.join("doomed").exists());
}

fn a_deleted_folder_comes_back_without_what_had_left_it() {
    let (cluster, mnt) = cluster();
    run(0, &mnt, "mkdir d; cd d; echo text | tee kept moved late deleted; ln -s kept link");
    let_stand(&cluster);
    run(0, &mnt, "mv d/moved .; rm d/deleted");
    let_stand(&cluster);
    run(0, &mnt, "mv d/late d/link .; rm -r d");
    cluster.sync();
    run(0, &mnt, "okapifs restore d");
    assert_eq!(run(0, &mnt, "ls d"), "kept\n");
}
