//! Tests of creating and replacing a mount: its options, its source, and where it runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::common::cluster::{Cluster, OKAPIFS, send, success, text};
use crate::common::runner::{skip, tests};
use crate::common::wait_for;

tests![
    a_replaced_mount_keeps_its_options,
    a_replaced_mount_repeats_no_metric,
    a_long_source_of_silent_monitors_is_mounted,
    a_user_namespace_can_mount
];

const SOON: Duration = Duration::from_secs(30);

/// Sends a signal to a mount's process, and waits until another process has mounted in its place.
fn replace(run_file: &Path, signal: i32) {
    let pid = || {
        let running: Value = serde_json::from_slice(&fs::read(run_file).ok()?).ok()?;
        u32::try_from(running["pid"].as_u64()?).ok()
    };
    let before = pid().expect("it runs");
    send(before, signal);
    wait_for("another process takes over", SOON, || pid().filter(|now| *now != before));
}

/// The run file of the mount that the agent runs.
fn agents_run_file(cluster: &Cluster) -> PathBuf {
    let files = fs::read_dir(cluster.root().join("run")).expect("there").flatten();
    let mut paths = files.map(|file| file.path());
    paths.find(|path| path.to_string_lossy().ends_with("mnt0.json")).expect("it is mounted")
}

fn remount(at: &Path, options: &str) {
    let mut mount = Command::new("mount");
    mount.env("LIBMOUNT_FORCE_MOUNT2", "always");
    success(mount.args(["-i", "-o", &format!("remount,{options}")]).arg(at));
}

fn a_replaced_mount_keeps_its_options() {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let by_hand = (cluster.mount_root_with("nodev"), cluster.root().join("run/mount-other1.json"));
    for (at, run_file) in [by_hand, (cluster.mnt(), agents_run_file(&cluster))] {
        let options =
            || success(Command::new("findmnt").args(["-no", "VFS-OPTIONS,FS-OPTIONS"]).arg(&at));
        remount(&at, "ro,noexec,sync");
        let remounted = options();
        for signal in [libc::SIGUSR2, libc::SIGKILL] {
            replace(&run_file, signal);
            assert_eq!(options(), remounted, "after signal {signal}");
            let refused = fs::write(at.join("file"), "").expect_err("it is read-only");
            assert_eq!(refused.raw_os_error(), Some(libc::EROFS));
        }
        remount(&at, "rw");
        fs::write(at.join("file"), "").expect("it is writable again");
    }
}

fn a_replaced_mount_repeats_no_metric() {
    let cluster = Cluster::held_at(3, 1);
    let _keeps_the_old_process = File::create(cluster.mnt().join("open")).expect("created");
    replace(&agents_run_file(&cluster), libc::SIGUSR2);
    fs::write(cluster.mnt().join("file"), "1234567").expect("written");
    let page = text(&cluster.okapifs(&["metrics"]));
    let mut seen = BTreeSet::new();
    for line in page.lines().filter(|line| line.starts_with("okapifs_")) {
        assert!(seen.insert(line.rsplit_once(' ').expect("a value").0), "twice: {line}");
    }
    let written = format!("okapifs_written_bytes_total{{unit=\"{}", cluster.mnt().display());
    assert!(page.contains(&format!("{written}\"}} 7\n")), "{page}");
    assert!(page.contains(&format!("{written} (pid ")), "{page}");
}

/// The source names only a port that never answers, and the configuration has the real monitors.
fn a_long_source_of_silent_monitors_is_mounted() {
    let mut cluster = Cluster::new(3, 2, 1);
    let subdir = "d".repeat(250);
    fs::create_dir(cluster.mnt().join(&subdir)).expect("made");
    fs::write(cluster.mnt().join(&subdir).join("file"), "content").expect("written");
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let source = format!("{}:/{subdir}", silent.local_addr().expect("an address"));
    let (config, log) = (cluster.root().join("client"), cluster.scratch().join("mount.log"));
    let at = cluster.mount_as(&format!("{},log={}", config.display(), log.display()), &source);
    assert_eq!(fs::read_to_string(at.join("file")).expect("there"), "content");
    let log = fs::read_to_string(log).expect("written");
    assert!(log.contains("within 1 s") && log.contains("also trying the other monitors"), "{log}");
}

fn a_user_namespace_can_mount() {
    let unshare = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["-Urm", "sh", "-ec"]);
        unshare
    };
    if !unshare().arg(":").status().is_ok_and(|status| status.success()) {
        skip("user namespaces are not allowed");
    }
    let cluster = Cluster::new(3, 2, 1);
    let status = cluster.status();
    let source = format!("{}:/", status["monitors"][0]["address"].as_str().expect("an address"));
    let script = r#"
        mount -t tmpfs none /sys/fs/fuse
        mkdir "$DIR/inside"
        "$OKAPIFS" mount "$SOURCE" "$DIR/inside" -o "config=$CONFIG,run_dir=$DIR"
        trap '"$OKAPIFS" umount "$DIR/inside"' EXIT
        echo content > "$DIR/inside/file"
        flock "$DIR/inside/file" sh -c '! flock -n "$DIR/inside/file" true'
    "#;
    let mut inside = unshare();
    inside.arg(script).env("OKAPIFS", OKAPIFS).env("SOURCE", source).env("DIR", cluster.scratch());
    success(inside.env("CONFIG", cluster.root().join("client")));
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("there"), "content\n");
}
