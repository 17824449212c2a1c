//! Tests of history retention when named snapshots are created and deleted, when space is short,
//! and under attack.
//!
//! These tests turn history on just before the change that it must record. That change then gets a
//! snapshot immediately, so the tests need not wait ten seconds.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::cluster::{Cluster, text};
use crate::common::files::Random;
use crate::common::mounts::shell;
use crate::common::runner::tests;
use crate::common::{wait_for, wait_until};

tests![
    a_protected_volume_survives_ransomware,
    a_snapshots_name_given_as_a_time_selects_that_snapshot,
    the_volume_that_causes_a_shortage_pays_for_it,
    named_snapshots_do_not_change_the_history,
    a_volume_without_history_is_removed_at_once,
    snapshots_that_show_a_path_are_deleted
];

const SOON: Duration = Duration::from_secs(60);
const FILE_BYTES: u64 = 4 << 20;
const USER: u32 = 1500;

/// A cluster without history, whose three servers each have that capacity.
fn small_cluster(capacity: &str) -> Cluster {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    cluster.down();
    for number in 1..=3 {
        cluster.configure(&format!("server-{number}/server.toml"), "capacity_bytes", capacity);
    }
    cluster.up();
    cluster.wait_healthy();
    cluster
}

fn utf8(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn create_volume(cluster: &Cluster, name: &str, options: &[&str]) -> PathBuf {
    let path = cluster.mnt().join(name);
    cluster.have_done(&[&["volume", "create", utf8(&path)], options].concat());
    path
}

fn set(cluster: &Cluster, volume: &Path, options: &[&str]) {
    cluster.have_done(&[&["volume", "set", utf8(volume)], options].concat());
}

/// Returns the objects of `volume list` or `snapshot list` that are about a volume.
fn listed(cluster: &Cluster, what: &str, volume: &str) -> Vec<Value> {
    let output = cluster.okapifs(&[what, "list", "--json"]);
    let mut all: Vec<Value> = serde_json::from_slice(&output.stdout).expect("a JSON list");
    all.retain(|one| one["path"] == volume || one["volume"] == volume);
    all
}

fn snapshot_names(cluster: &Cluster, volume: &str) -> Vec<String> {
    let name = |snapshot: Value| snapshot["name"].as_str().expect("a name").to_owned();
    listed(cluster, "snapshot", volume).into_iter().map(name).collect()
}

/// Runs a command that must fail, and returns what it printed.
fn refused(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.okapifs(arguments);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {}", text(&output));
    text(&output)
}

fn content(number: u64) -> Vec<u8> {
    Random::new(number).bytes(FILE_BYTES as usize)
}

/// Writes over the files with these numbers, or creates them.
fn write_files(dir: &Path, numbers: std::ops::Range<u64>) -> io::Result<()> {
    numbers.into_iter().try_for_each(|number| {
        let path = dir.join(number.to_string());
        let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all(&content(number))?;
        file.sync_all()
    })
}

fn remove_files(dir: &Path, numbers: std::ops::Range<u64>) {
    numbers.for_each(|number| fs::remove_file(dir.join(number.to_string())).expect("removed"));
}

fn free_bytes(path: &Path) -> u64 {
    let space = rustix::fs::statvfs(path).expect("statvfs");
    space.f_bavail * space.f_frsize
}

fn a_protected_volume_survives_ransomware() {
    let cluster = small_cluster("\"40MB\"");
    let volume = create_volume(&cluster, "v", &["--history", "30d"]);
    let count = (free_bytes(&volume) * 6 / 10).div_ceil(FILE_BYTES);
    let paths: Vec<PathBuf> = (0..count).map(|number| volume.join(number.to_string())).collect();
    fs::set_permissions(cluster.scratch(), fs::Permissions::from_mode(0o755)).expect("opened");
    for (number, path) in (0..).zip(&paths) {
        // Nothing is synced: the protected snapshot must wait for these writes.
        fs::write(path, content(number)).expect("written");
        chown(path, Some(USER), None).expect("given away");
    }
    set(&cluster, &volume, &["--protect", "7d"]);
    let snapshot = listed(&cluster, "snapshot", "/v").pop().expect("one was made");
    let name = snapshot["name"].as_str().expect("a name");
    assert!(snapshot["protected"] == true && name.ends_with('Z'), "{snapshot}");

    let attack = |user: u32| {
        let is_refused = |path: &&PathBuf| {
            let mut dd = Command::new("timeout");
            dd.args(["-s", "KILL", "50", "dd", "if=/dev/zero", "bs=4M", "count=1"]);
            dd.args(["conv=notrunc,fsync", &format!("of={}", utf8(path))]).env("LC_ALL", "C");
            let output = dd.uid(user).output().expect("dd can be run");
            let said = text(&output);
            assert!(output.status.success() || said.contains("No space left"), "{said}");
            !output.status.success()
        };
        paths.iter().filter(is_refused).count()
    };
    assert!((1..paths.len()).contains(&attack(USER)), "some files are rewritten, but not all");
    assert!(refused(&cluster, &["snapshot", "delete", name, utf8(&volume)]).contains("protected"));
    set(&cluster, &volume, &["--history", "off", "--protect", "off", "--parity", "0"]);
    assert!(attack(0) > 0);
    let settings = listed(&cluster, "volume", "/v").remove(0);
    let in_force = ["protect_days", "history_days", "parity"].map(|field| &settings[field]);
    assert_eq!(json!(in_force), json!([7, 30, 1]));
    assert_eq!(settings["pending"].as_array().map(Vec::len), Some(3));
    let reasons = cluster.status()["reasons"].to_string();
    assert!(
        reasons.contains("`--protect off` is pending for the protected volume /v"),
        "{reasons}"
    );

    wait_for("the leader has reported the time since", SOON, || {
        let mut all = listed(&cluster, "snapshot", "/v").into_iter();
        let left = all.find(|one| one["name"] == name)?["protected_seconds_left"].as_u64()?;
        (left < 7 * 24 * 3600).then_some(())
    });

    cluster.have_done(&["restore", utf8(&volume), "--at", name, "--rollback"]);
    for (number, path) in (0..).zip(&paths) {
        assert!(fs::read(path).expect("read") == content(number), "file {number} differs");
    }

    assert!(refused(&cluster, &["volume", "unprotect", "/v"]).contains("--yes"));
    cluster.have_done(&["volume", "unprotect", "/v", "--yes"]);
    assert!(listed(&cluster, "snapshot", "/v").iter().all(|one| one["protected"] == false));
    assert!(cluster.events().contains("has lifted its protection"));
    cluster.assert_clean();
}

fn a_snapshots_name_given_as_a_time_selects_that_snapshot() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let mut attempt = 0;
    let (volume, name) = wait_for("two snapshots are from one second", SOON, || {
        attempt += 1;
        let volume = create_volume(&cluster, &format!("v{attempt}"), &[]);
        shell(&volume, "echo old > file; sync file");
        set(&cluster, &volume, &["--history", "1d"]);
        shell(&volume, "echo new > file");
        set(&cluster, &volume, &["--protect", "1d"]);
        let snapshots = listed(&cluster, "snapshot", &format!("/v{attempt}"));
        let name = snapshots[0]["name"].as_str().expect("a name").to_owned();
        (snapshots[0]["time"] == snapshots[1]["time"]).then_some((volume, name))
    });
    cluster.have_done(&["restore", utf8(&volume), "--at", &name, "--rollback"]);
    assert_eq!(shell(&volume, "cat file"), "old\n");
}

fn the_volume_that_causes_a_shortage_pays_for_it() {
    let cluster = small_cluster("\"100MB\"");
    let (calm, churn) = (
        create_volume(&cluster, "calm", &[]),
        create_volume(&cluster, "churn", &["--quota", "25M"]),
    );
    write_files(&calm, 0..14).expect("written");
    set(&cluster, &calm, &["--history", "30d"]);
    remove_files(&calm, 0..14);
    cluster.sync();
    let history = snapshot_names(&cluster, "/calm");
    // The leader that decides has not seen any of this.
    cluster.down();
    cluster.up();

    write_files(&churn, 0..6).expect("written");
    set(&cluster, &churn, &["--history", "30d"]);
    let dropped = || {
        let events = cluster.events();
        let lines = events.lines().filter(|line| line.contains("history-dropped"));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let event = wait_for("history gives way", SOON, || {
        write_files(&churn, 0..6).expect("rewritten");
        dropped().pop()
    });
    assert!(event.contains("/churn: "), "{event}");
    assert_eq!(snapshot_names(&cluster, "/calm"), history);
    cluster.down();
    cluster.up();
    let warns = || cluster.status()["reasons"].to_string().contains("/churn was dropped early");
    assert!(warns());
    set(&cluster, &churn, &["--history", "30d"]);
    assert!(!warns());

    // This fits only without the history of the calm volume.
    write_files(&cluster.mnt(), 0..28).expect("live data gets the space");
    assert!(dropped().iter().any(|event| event.contains("/calm: ")));
    cluster.assert_clean();
}

fn named_snapshots_do_not_change_the_history() {
    let cluster = small_cluster("\"100MB\"");
    let mnt = cluster.mnt();
    fs::write(mnt.join("work"), "a month of work").expect("written");
    cluster.have_done(&["snapshot", "create", "backup", utf8(&mnt)]);
    set(&cluster, &mnt, &["--history", "30d"]);
    fs::remove_file(mnt.join("work")).expect("removed");
    cluster.have_done(&["snapshot", "delete", "backup", utf8(&mnt)]);
    let [automatic] = &snapshot_names(&cluster, "/")[..] else { panic!("no automatic snapshot") };
    let shown = fs::read_to_string(mnt.join(format!(".snapshot/{automatic}/work")));
    assert_eq!(shown.expect("read"), "a month of work");

    cluster.without_history();
    // The named snapshot shows the first file while it is still empty.
    File::create(mnt.join("0")).expect("created");
    cluster.have_done(&["snapshot", "create", "mine", utf8(&mnt)]);
    // With history, a fiftieth of the capacity is its reserve.
    let free = free_bytes(&mnt) - 200_000_000 / 50;
    write_files(&mnt, 0..10).expect("written");
    set(&cluster, &mnt, &["--history", "30d"]);
    remove_files(&mnt, 0..10);
    wait_until("`df` counts the history as free", SOON, || {
        let kept = listed(&cluster, "volume", "/")[0]["kept_bytes"].as_u64();
        let is_free = kept == Some(10 * FILE_BYTES) && free_bytes(&mnt) + FILE_BYTES / 2 > free;
        is_free.then_some(()).ok_or(format!("{} of {free} bytes, {kept:?} kept", free_bytes(&mnt)))
    });
    cluster.assert_clean();
}

fn a_volume_without_history_is_removed_at_once() {
    let cluster = Cluster::new(3, 2, 1);
    let volume = create_volume(&cluster, "v", &["--history", "off"]);
    // Freeing these takes several steps.
    let files = Vec::from_iter((0..150).map(|number| volume.join(number.to_string())));
    files.iter().for_each(|file| fs::write(file, "x").expect("written"));
    cluster.sync();
    set(&cluster, &volume, &["--history", "30d"]);
    files.iter().for_each(|file| fs::remove_file(file).expect("removed"));
    assert_eq!(fs::remove_dir(&volume).expect_err("kept").kind(), io::ErrorKind::ResourceBusy);
    set(&cluster, &volume, &["--history", "off"]);
    fs::remove_dir(&volume).expect("removed");
    cluster.assert_clean();
}

fn snapshots_that_show_a_path_are_deleted() {
    let cluster = Cluster::new(3, 2, 1);
    let volume = create_volume(&cluster, "v", &["--history", "off"]);
    let secret = volume.join("dir/secret");
    let snapshot =
        |name: &str, of: &Path| cluster.have_done(&["snapshot", "create", name, utf8(of)]);
    snapshot("before", &volume);
    fs::create_dir(volume.join("dir")).expect("made");
    fs::write(&secret, "x").expect("written");
    snapshot("during", &volume);
    snapshot("during", &cluster.mnt());
    cluster.have_done(&["snapshot", "create", "outer", utf8(&cluster.mnt()), "--no-nested"]);
    set(&cluster, &volume, &["--protect", "1d"]);
    fs::remove_dir_all(volume.join("dir")).expect("removed");
    snapshot("after", &volume);
    let all = snapshot_names(&cluster, "/v");

    let delete = ["snapshot", "delete", "--showing", utf8(&secret), "--yes"];
    let said = refused(&cluster, &delete[..4]);
    assert!(said.contains("during") && said.contains("--yes"), "{said}");
    assert_eq!(snapshot_names(&cluster, "/v"), all);
    let said = refused(&cluster, &delete);
    assert!(said.contains(&format!("stays in the protected snapshot {}", all[2])), "{said}");
    assert_eq!(snapshot_names(&cluster, "/v"), ["before", &all[2], "after"]);
    cluster.have_done(&["volume", "unprotect", utf8(&volume), "--yes"]);
    cluster.have_done(&delete);
    assert_eq!(snapshot_names(&cluster, "/v"), ["before", "after"]);
    let outer = snapshot_names(&cluster, "/");
    assert!(outer.contains(&"outer".to_owned()) && !outer.contains(&"during".to_owned()));
}
