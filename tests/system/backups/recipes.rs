//! Runs the manual's recipes for restic and rclone.

use std::fs;
use std::process::Output;

use crate::common::cluster::{Cluster, OKAPIFS, text};
use crate::common::mounts::{shell, shell_as};
use crate::common::tools::need;

/// Returns the blocks of commands in a section of the manual, with paths in the scratch directory.
fn blocks(cluster: &Cluster, section: &str) -> Vec<String> {
    let manual = include_str!("../../../docs/backups.md");
    let section = manual.split("\n## ").find(|it| it.starts_with(section)).expect("documented");
    let monitor = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let (root, scratch) = (cluster.root(), cluster.scratch().display());
    let options = format!("-o config={}/client,run_dir={scratch},", root.display());
    let localize = |block: &str| {
        let block = block.trim_start_matches("sh").replace("-o ", &options);
        let block = block.replace("host1", &monitor).replace("cloud:", "cloud/");
        let block = block.replace("/mnt/", &format!("{scratch}/mnt/"));
        block.replace(&format!("{scratch}/mnt/okapi"), &cluster.mnt().to_string_lossy())
    };
    section.split("```").skip(1).step_by(2).map(localize).collect()
}

/// Runs a block as a user who pastes it: a failure does not end the shell.
fn paste(cluster: &Cluster, block: &str) -> Output {
    let setup = "set +e; export RESTIC_PASSWORD=secret RESTIC_CACHE_DIR=cache";
    shell_as(0, &[0], cluster.scratch(), &format!("{setup}; {block}"))
}

fn follow(cluster: &Cluster, block: &str) {
    let output = paste(cluster, block);
    assert!(output.status.success(), "{block}: {}", text(&output));
}

pub(super) fn restic_saves_and_restores_ten_nested_volumes() {
    need(&["restic", "setpriv"]);
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, scratch) = (cluster.mnt(), cluster.scratch().display());
    cluster.save_key();
    shell(
        &mnt,
        &format!(
            "set -e; mkdir dir; {OKAPIFS} volume create secret --encrypt-names
            for v in a a/b a/b/c d dir/e dir/f g g/h i; do {OKAPIFS} volume create $v; done
            for d in $(find . -type d); do echo $d > $d/file; ln $d/file $d/link; done
            cp -a . {scratch}/expected"
        ),
    );
    blocks(&cluster, "restic").iter().for_each(|block| follow(&cluster, block));
    shell(&mnt, &format!("diff -r {scratch}/expected from-restic{scratch}/mnt/backup"));
    assert_eq!(shell(&mnt, &format!("{OKAPIFS} snapshot list --json | grep -c backup; :")), "0\n");
}

pub(super) fn a_nested_volume_is_in_a_snapshot_or_cannot_be_opened() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    shell(
        &mnt,
        &format!(
            "set -e; {OKAPIFS} volume create v; echo old > v/f; {OKAPIFS} snapshot create all .
            {OKAPIFS} snapshot create own . --no-nested; echo new > v/f; {OKAPIFS} snapshot create all v"
        ),
    );
    assert_eq!(shell(&mnt, "cat .snapshot/all/v/f v/.snapshot/all/f"), "old\nnew\n");
    shell(&mnt, &format!("{OKAPIFS} snapshot create later .; mv v w; echo 3 > w/f"));
    shell(&mnt, &format!("{OKAPIFS} restore w/f --snapshot later && grep new w/f && mv w v"));
    let error = |path: &str| fs::read_dir(mnt.join(path)).expect_err(path).raw_os_error();
    assert_eq!(error(".snapshot/own/v"), Some(libc::EXDEV));
    shell(&mnt, &format!("{OKAPIFS} snapshot delete all v && {OKAPIFS} volume delete --yes v"));
    assert_eq!(error(".snapshot/all/v"), Some(libc::EXDEV));
}

pub(super) fn rclone_uploads_nested_volumes_and_fails_on_a_name_that_it_would_skip() {
    need(&["rclone", "setpriv"]);
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, blocks) = (cluster.mnt(), blocks(&cluster, "rclone"));
    let make =
        format!("for v in photos photos/v; do {OKAPIFS} volume create $v; echo 1 > $v/a; done");
    shell(&mnt, &make);
    follow(&cluster, &blocks[0]);
    shell(&mnt, "echo 2 | tee photos/b photos/v/a photos/v/c");
    blocks[1..].iter().for_each(|block| follow(&cluster, block));
    shell(&mnt, "diff -r photos from-rclone");

    fs::write(mnt.join("photos/with\ttab"), "").expect("written");
    let next_day = blocks[1].replace("tuesday", "wednesday").replace("monday", "tuesday");
    assert!(!paste(&cluster, &next_day).status.success());
}
