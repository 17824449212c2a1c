//! Tests of creating and replacing a mount: its options, its source, and where it runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, fgetxattr};

use crate::common::cluster::{Cluster, OKAPIFS, is_stopped, send, success, text};
use crate::common::daemons::Mount;
use crate::common::mounts::{shell, shell_as};
use crate::common::runner::{skip, tests};
use crate::common::{stays, wait_for};

const SOON: Duration = Duration::from_secs(60);
const A_WHILE: Duration = Duration::from_millis(300);

tests![
    a_replaced_mount_keeps_its_options,
    a_read_only_mount_can_be_remounted_writable,
    setuid_programs_and_devices_work_only_where_they_are_allowed: Quick,
    synchronous_changes_wait_for_the_monitors,
    an_nfs_server_with_delegations_is_refused,
    a_replaced_mount_repeats_no_metric,
    a_long_source_of_silent_monitors_is_mounted: Waits,
    a_user_namespace_can_mount,
];

fn remount(at: &Path, options: &str) {
    let mut mount = Command::new("mount");
    mount.env("LIBMOUNT_FORCE_MOUNT2", "always");
    success(mount.args(["-i", "-o", &format!("remount,{options}")]).arg(at));
}

fn a_replaced_mount_keeps_its_options() {
    options_are_kept(true);
    options_are_kept(false);
}

fn options_are_kept(has_journal: bool) {
    let mut cluster = Cluster::supervised(3, 2, 1);
    for at in [cluster.mount_root_with("nodev"), cluster.mnt()] {
        let mount = Mount::of(&cluster, &at);
        let options =
            || success(Command::new("findmnt").args(["-no", "VFS-OPTIONS,FS-OPTIONS"]).arg(&at));
        if !has_journal {
            mount.forbid_journals();
        }
        remount(&at, "ro,noexec,sync");
        let remounted = options();
        for signal in [libc::SIGUSR2, libc::SIGKILL] {
            mount.replace(signal);
            assert_eq!(options(), remounted, "after signal {signal}");
            let refused = fs::write(at.join("file"), "").expect_err("it is read-only");
            assert_eq!(refused.raw_os_error(), Some(libc::EROFS));
        }
        remount(&at, "rw");
        fs::write(at.join("file"), "").expect("it is writable again");
    }
}

fn setuid_programs_and_devices_work_only_where_they_are_allowed() {
    let mut cluster = Cluster::new(3, 2, 1);
    let trusting = cluster.mount_root_with("allow_suid,allow_dev");
    shell(&trusting, "install -m 4755 /usr/bin/id id; mknod -m 666 zero c 1 5");
    for (at, expected) in [(cluster.mnt(), "1000\n0\n"), (trusting, "0\n4\n")] {
        let output = shell_as(1000, &[1000], &at, "./id -u; head -c 4 zero | wc -c");
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{}", text(&output));
    }
}

fn a_read_only_mount_can_be_remounted_writable() {
    let mut cluster = Cluster::new(3, 2, 1);
    let at = cluster.mount_root_with("ro");
    let refused = fs::write(at.join("file"), "").expect_err("it is read-only");
    assert_eq!(refused.raw_os_error(), Some(libc::EROFS));
    remount(&at, "rw");
    fs::write(at.join("file"), "first").expect("it is writable");
    Mount::of(&cluster, &at).crash();
    fs::write(at.join("file"), "second").expect("it stays writable");
}

fn synchronous_changes_wait_for_the_monitors() {
    let mut cluster = Cluster::of_monitors(1);
    let monitor = cluster.unit_pid(&cluster.leader());
    for option in ["dirsync", "sync"] {
        let dir = cluster.mount_root_with(option).join(option);
        let path = dir.join("file");
        fs::create_dir(&dir).expect("made");
        fs::create_dir(dir.join("first")).expect("made");
        fs::metadata(dir.join("second")).expect_err("the mount knows that the name is free");
        send(monitor, libc::SIGSTOP);
        wait_for("the monitor stops", SOON, || is_stopped(&monitor).then_some(()));
        let change = thread::spawn(move || fs::create_dir(dir.join("second")));
        stays("mkdir waits", A_WHILE, || !change.is_finished());
        send(monitor, libc::SIGCONT);
        change.join().expect("no panic").expect("made");

        let mut file = File::create(&path).expect("created");
        file.write_all(b"content").expect("written");
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, punch, 1, 2).expect("punched");
        let mut dirty = [0_u8];
        fgetxattr(&file, "user.okapifs.dirty", &mut dirty).expect("read");
        assert_eq!(&dirty, b"0", "the hole is not durable with {option}");
    }
}

/// A thread with the name of the NFS server's threads stands in for it.
fn an_nfs_server_with_delegations_is_refused() {
    if fs::read_to_string("/proc/sys/fs/leases-enable").expect("read").trim() != "1" {
        skip("the sysctl fs.leases-enable is off");
    }
    let cluster = Cluster::new(3, 2, 1);
    let write_as = |name: &str| {
        let file = cluster.mnt().join("file");
        let user = thread::Builder::new().name(name.to_owned()).spawn(|| fs::write(file, ""));
        user.expect("started").join().expect("no panic").map_err(|error| error.raw_os_error())
    };
    for _ in 0..2 {
        assert_eq!([write_as("editor"), write_as("nfsd")], [Ok(()), Err(Some(libc::EACCES))]);
    }
    wait_for("the status and the log say why", SOON, || {
        let is_in_status = cluster.status()["reasons"].to_string().contains("fs.leases-enable=0");
        (is_in_status && cluster.mount_log().matches("fs.leases-enable=0").count() == 1)
            .then_some(())
    });
}

fn a_replaced_mount_repeats_no_metric() {
    let cluster = Cluster::supervised(3, 2, 1);
    let _keeps_the_old_process = File::create(cluster.mnt().join("open")).expect("created");
    let mount = Mount::of(&cluster, &cluster.mnt());
    mount.forbid_journals();
    mount.replace(libc::SIGUSR2);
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
