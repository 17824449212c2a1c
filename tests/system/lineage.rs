//! Tests that `history` and `restore` find the right version after renames and removals.

use std::path::Path;

use serde_json::Value;

use crate::common::runner::tests;
use crate::restore::{cluster, fails, let_stand, run};

tests![
    versions_follow_renames_and_new_volumes: Waits,
    a_deleted_folder_comes_back_without_what_had_left_it: Waits,
    a_user_finds_and_restores_the_deleted_files_of_a_tree,
];

const ALICE: u32 = 1501;
const BOB: u32 = 1502;

/// Returns the names that `history -r` lists, with a slash after each directory.
fn deleted(user: u32, mnt: &Path, dir: &str) -> Vec<String> {
    let listed = run(user, mnt, &format!("okapifs history -r --json {dir}"));
    let name = |it: &Value| {
        let slash = if it["directory"] == true { "/" } else { "" };
        format!("{}{slash}", it["name"].as_str().expect("a name"))
    };
    serde_json::from_str::<Vec<Value>>(&listed).expect("JSON").iter().map(name).collect()
}

fn versions_follow_renames_and_new_volumes() {
    let (cluster, mnt) = cluster();
    run(0, &mnt, "mkdir folder reused project; echo old | tee file folder/f reused/f project/f");
    run(0, &mnt, "touch project/before; okapifs volume create doomed; echo old > doomed/f");
    let_stand(&cluster);
    run(
        0,
        &mnt,
        "mv file renamed; mv folder moved; rm -r reused; mkdir reused
        rm project/before; mv project plain; okapifs volume create project; mv plain/f project
        echo new | tee renamed moved/f reused/f project/f; okapifs volume delete --yes doomed",
    );
    cluster.sync();
    assert!(run(0, &mnt, "okapifs history -r . 2>&1").contains("the volume ./doomed is gone"));
    // A move to another volume copies the file and deletes it.
    assert_eq!(deleted(0, &mnt, "."), ["plain/before", "plain/f", "project/before"]);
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
    assert_eq!(deleted(0, &mnt, "."), ["d/", "d/deleted", "d/kept"]);
    assert_eq!(deleted(BOB, &mnt, "."), [""; 0], "only those who could delete it see it");
    run(0, &mnt, "okapifs restore d");
    assert_eq!(run(0, &mnt, "ls d"), "kept\n");
}

fn a_user_finds_and_restores_the_deleted_files_of_a_tree() {
    let (cluster, mnt) = cluster();
    cluster.without_history();
    run(0, &mnt, &format!("mkdir home; okapifs volume create home/v; chown -R {ALICE} home"));
    let home = mnt.join("home");
    run(
        ALICE,
        &home,
        r#"mkdir -p a/b gone/deep old again closed; mkfifo pipe; ln -s a link
        echo text | tee a/b/f a/b/secret gone/deep/f gone/early old/f again/f closed/f v/f moved kept
        echo text | tee "a/it's \$x" "a/$(printf 'b\n\377')"; chmod 600 a/b/secret"#,
    );
    run(0, &mnt, "okapifs snapshot create first .");
    run(ALICE, &home, "rm gone/early old/f; mkdir young; echo text > young/f");
    run(0, &mnt, "okapifs snapshot create second .");
    run(
        ALICE,
        &home,
        "rm -r a/b/* a/it* a/b?? gone again closed/f v/f young/f pipe link; mkdir again
        mv old renamed; mv moved a; chmod 700 closed",
    );
    let public = [
        "a/b/f",
        "a/b\n\u{fffd}",
        "a/it's $x",
        "again/f",
        "gone/",
        "gone/deep/",
        "gone/deep/f",
        "gone/early",
        "link",
        "pipe",
        "renamed/f",
        "v/f",
        "young/f",
    ];
    let mut own = deleted(ALICE, &mnt, "home");
    assert_eq!(deleted(BOB, &mnt, "home"), public);
    own.retain(|name| !public.contains(&name.as_str()));
    assert_eq!(own, ["a/b/secret", "closed/f"]);
    assert_eq!(deleted(ALICE, &mnt, "home/gone"), ["deep/", "deep/f", "early"]);
    assert!(fails(BOB, &home, "okapifs history -r closed").contains("closed"));
    assert!(fails(BOB, &home, "okapifs history -r kept").contains("is not a directory"));
    assert!(fails(BOB, &home, "okapifs history -r ../..").contains("not on an OkapiFS mount"));

    // Each printed path can be pasted into a shell, even if its directory is deleted too.
    let listed = run(ALICE, &home, "okapifs history -r .");
    let files = listed.lines().skip(1).filter(|row| !row.ends_with('/'));
    let paths = Vec::from_iter(files.map(|row| row.split_once("  ").expect("two columns").1));
    let script = format!("/proc/self/fd/0 restore {}", paths.join(" "));
    std::fs::write(cluster.scratch().join("paste"), script).expect("written");
    run(ALICE, &home, &format!("bash {}/paste", cluster.scratch().display()));
    assert_eq!(deleted(ALICE, &mnt, "home"), [""; 0]);
}
