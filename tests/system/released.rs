//! Tests of backward compatibility: data from every release opens intact, and its processes work
//! alongside the current ones.
//!
//! For each release, `tests/released/` has the directory of a small cluster and a listing of
//! everything that was visible on its mount (`make.sh` in that folder created both). The
//! certificates in these directories have expired or soon will, so the tests also show that a
//! cluster renews them when it starts after a long time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{Cluster, success, text};
use crate::common::daemons::Mount;
use crate::common::files::{assert_same, copy, make_tree};
use crate::common::load;
use crate::common::runner::{only_if_long, skip, tests};
use crate::common::tools::need;
use crate::common::wait_for;
use crate::upgrade::restart;

/// Today's level.
const LEVEL: u64 = okapifs::types::Levels::OURS.newest as u64;
/// The volumes of `level-3.tar.gz` that have snapshots.
const WITH_SNAPSHOTS: [&str; 3] = [".", "encrypted", "hidden"];
/// Rounds of the programs that are at work between two steps.
const A_WHILE: u64 = 100;

tests![
    data_stored_at_level_2_opens_whole,
    data_stored_at_level_3_opens_whole,
    release_e122bc5_works_beside_this_one,
    release_fd52118_works_beside_this_one
];

fn release_e122bc5_works_beside_this_one() {
    two_releases_work_in_one_cluster("e122bc5", 2);
}

fn release_fd52118_works_beside_this_one() {
    two_releases_work_in_one_cluster("fd52118", 3);
}

/// Starts the cluster in that archive, and compares its files and the snapshots of `volumes` with
/// the archive's list: at once, and again after the level has risen and the power was cut.
fn open_whole(name: &str, volumes: &[&str]) -> Cluster {
    need(&["getfattr"]);
    let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let expected = fs::read(archives.join(format!("{name}.list"))).expect("read");
    let expected = String::from_utf8_lossy(&expected);
    let cluster = Cluster::unpacked(&archives.join(format!("{name}.tar.gz")));
    let assert_whole = |when: &str| {
        let found =
            success(Command::new(archives.join("list.sh")).arg(cluster.mnt()).args(volumes));
        let differs =
            found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
        assert!(differs.is_none(), "{when}, found and expected: {differs:?}");
        assert_eq!(found.len(), expected.len(), "{when}");
    };
    assert_whole("opened");
    cluster.wait_healthy();
    wait_for("the level has risen", Duration::from_secs(30), || {
        (cluster.status()["level"] == LEVEL).then_some(())
    });
    let volumes = text(&cluster.okapifs(&["volume", "list", "--json"]));
    assert!(volumes.contains("/volume") && volumes.contains("1073741824"), "{volumes}");
    cluster.kill_everything();
    cluster.up();
    assert_whole("after a power cut");
    cluster
}

fn data_stored_at_level_3_opens_whole() {
    let cluster = open_whole("level-3", &WITH_SNAPSHOTS);
    cluster.have_done(&["key", "load", &cluster.root().join("master.key").to_string_lossy()]);
    for volume in WITH_SNAPSHOTS.map(|name| cluster.mnt().join(name)) {
        let file = |name| volume.join("past/directory").join(name).display().to_string();
        cluster.have_done(&["restore", &file("removed-later")]);
        cluster.have_done(&["restore", &file("removed-first"), "--snapshot", "named"]);
        cluster.have_done(&["snapshot", "delete", "named", &volume.to_string_lossy()]);
        for name in ["removed-first", "removed-later"] {
            assert_eq!(fs::read_to_string(file(name)).expect("restored"), format!("{name}\n"));
        }
    }
    cluster.assert_clean();
}

fn data_stored_at_level_2_opens_whole() {
    let cluster = open_whole("level-2", &[]);
    // It has no history until somebody wants one.
    assert!(!cluster.mnt().join(".snapshot").exists());
    let volume = cluster.mnt().join("volume");
    let (path, before) = (volume.to_str().expect("text"), cluster.scratch().join("before"));
    copy(&volume, &before);
    cluster.have_done(&["volume", "set", path, "--history", "30d"]);
    success(Command::new("find").args([path, "-mindepth", "1", "-delete"]));
    cluster.have_done(&["restore", path, "--at", "1 hour ago"]);
    success(Command::new("diff").args(["-r", "--no-dereference", path]).arg(before));
    cluster.assert_clean();
}

/// Processes of the released program are replaced by today's one after another, and back, while programs work on mounts of
/// both.
fn two_releases_work_in_one_cluster(commit: &str, level: u64) {
    only_if_long("building the released program takes minutes");
    let released = released_program(commit);
    let mut cluster = Cluster::of_release(&released);
    let source = cluster.scratch().join("source");
    make_tree(&source, 60, 2, 7);
    // The agent's mount changes with the program; this one stays what it is.
    let old_mount = cluster.mount_root_with("noatime");
    let loads = [
        load::start(&cluster.mnt(), "changing", &source),
        load::start(&old_mount, "released", &source),
    ];
    let work_on = || loads.iter().for_each(|load| load.work_on(A_WHILE));
    work_on();
    for program in [Path::new(env!("CARGO_BIN_EXE_okapifs")), &released] {
        cluster.install_program(program);
        work_on();
        for name in ["monitor-3", "server-1", "monitor-1", "server-2", "server-3", "monitor-2"] {
            restart(&cluster, name);
            work_on();
        }
        assert_eq!(cluster.status()["level"], level, "a mount of the released program is there");
    }
    cluster.install_release();
    let copy = cluster.mnt().join("copy");
    success(Command::new("cp").arg("-a").arg(&source).arg(&copy));
    assert_same(&source, &old_mount.join("copy"));
    for load in loads {
        println!("two releases in one cluster: {}", load.finish());
    }
    for name in ["monitor-1", "monitor-2", "monitor-3", "server-1", "server-2", "server-3"] {
        restart(&cluster, name);
    }
    success(Command::new("umount").arg(&old_mount));
    wait_for("the level has risen", Duration::from_secs(60), || {
        (cluster.status()["level"] == LEVEL).then_some(())
    });
    assert_same(&source, &copy);
    Mount::of(&cluster, &cluster.mnt()).upgrade();
    cluster.assert_clean();
}

/// The program as it was released, built from this repository's history; kept beside what cargo builds.
fn released_program(commit: &str) -> PathBuf {
    let repository = env!("CARGO_MANIFEST_DIR");
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("released").join(commit);
    let source = root.join("source");
    if !source.exists() {
        let unpacked = root.join("unpacked");
        fs::create_dir_all(&unpacked).expect("made");
        let archive = root.join("source.tar");
        let mut git = Command::new("git");
        git.args(["-C", repository, "archive", commit, "-o"]).arg(&archive);
        let output = git.output().expect("git can be run");
        if !output.status.success() {
            skip(&format!("{commit} is not in this repository: {}", text(&output)));
        }
        success(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&unpacked));
        fs::rename(unpacked, &source).expect("renamed");
    }
    println!("building {commit}");
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let target = root.join("target");
    let mut build = Command::new(cargo);
    build.args(["build", "--locked"]).current_dir(&source).env("CARGO_TARGET_DIR", &target);
    success(&mut build);
    target.join("debug/okapifs")
}
