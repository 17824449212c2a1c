//! Tests of volumes on real mounts: stripe widths, quotas and volume boundaries.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, parse_json, send, success, text};
use crate::common::files::Random;
use crate::common::mounts::shell;
use crate::common::runner::tests;
use crate::common::{stays, wait_for, wait_until};
use serde_json::Value;

const MIB: u64 = 1 << 20;
const SOON: Duration = Duration::from_secs(20);

tests![
    old_data_is_at_risk_until_it_has_the_raised_parity,
    each_volume_has_its_width,
    a_new_width_is_reported_as_it_is_stored,
    data_lie_on_servers_of_the_volume_s_class,
    nothing_crosses_the_border,
    write_says_that_the_quota_is_used_up: Quick,
    two_mounts_share_a_quota,
    a_write_that_fails_takes_nothing_from_another_mount,
    other_mounts_see_a_new_volume_at_once,
    files_are_counted,
    a_volume_is_deleted_with_its_snapshots,
    deleting_a_volume_follows_no_link_that_appears_meanwhile,
    deleting_a_volume_spares_other_filesystems_and_reaches_any_depth,
    writes_wait_for_copies_and_health_says_so,
];

/// A volume on the first mount.
fn create(cluster: &Cluster, name: &str, options: &[&str]) -> PathBuf {
    let path = cluster.mnt().join(name);
    success(Command::new(OKAPIFS).args(["volume", "create"]).arg(&path).args(options));
    path
}

fn set(path: &Path, options: &[&str]) {
    success(Command::new(OKAPIFS).args(["volume", "set"]).arg(path).args(options));
}

fn listed(cluster: &Cluster, path: &str) -> Value {
    let volumes = parse_json(&cluster.okapifs(&["volume", "list", "--json"]));
    let volumes = volumes.as_array().expect("a list");
    volumes.iter().find(|volume| volume["path"] == path).cloned().unwrap_or(Value::Null)
}

/// Total, free and available bytes; files and free files.
fn statfs(path: &Path) -> (u64, u64, u64, u64) {
    let name = CString::new(path.as_os_str().as_bytes()).expect("no zero byte");
    let mut found = MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: the name ends with a zero byte, and the kernel fills `found` when it answers 0.
    let found = unsafe {
        assert_eq!(libc::statvfs(name.as_ptr(), found.as_mut_ptr()), 0);
        found.assume_init()
    };
    let block = found.f_frsize;
    (found.f_blocks * block, found.f_bavail * block, found.f_files, found.f_favail)
}

fn is_over_quota(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EDQUOT)
}

fn a_new_width_is_reported_as_it_is_stored() {
    let cluster = Cluster::new(3, 2, 1);
    let said = shell(
        &cluster.mnt(),
        &format!("{OKAPIFS} volume create home; {OKAPIFS} volume set . --data 4 --parity 2 2>&1"),
    );
    assert!(said.contains("new stripes are 1+2") && said.contains("/home (2+1)"), "{said}");
    assert!(text(&cluster.okapifs(&["volume", "list"])).contains("4+2, stored as 1+2"));
}

fn each_volume_has_its_width() {
    let cluster = Cluster::new(3, 2, 1);
    let mirror = create(&cluster, "mirror", &["--data", "1", "--parity", "2"]);
    let plain = create(&cluster, "mirror/plain", &["--data", "3", "--parity", "0"]);
    let content = Random::new(1).bytes(3 << 20);
    for dir in [&cluster.mnt(), &mirror, &plain] {
        fs::write(dir.join("file"), &content).expect("written");
        fs::write(dir.join("small"), &content[..4096]).expect("written");
    }
    cluster.sync();
    let widths = |dir: &Path, name: &str| {
        let places = success(Command::new(OKAPIFS).arg("where").arg(dir.join(name)));
        let line = places.lines().find(|line| line.contains("payload")).expect("a stripe");
        line.split(", ").nth(1).expect("a width").to_owned()
    };
    assert_eq!(widths(&cluster.mnt(), "file"), "2+1");
    assert_eq!(widths(&mirror, "file"), "1+2");
    assert_eq!(widths(&plain, "file"), "3+0");
    for dir in [&cluster.mnt(), &mirror, &plain] {
        assert!(fs::read(dir.join("file")).expect("read") == content);
    }
    assert_eq!(listed(&cluster, "/mirror/plain")["min_copies"], 1);
    assert_eq!(listed(&cluster, "/mirror")["used_files"], 3);
    cluster.assert_clean();
}

fn old_data_is_at_risk_until_it_has_the_raised_parity() {
    let cluster = Cluster::new(4, 2, 1);
    let mnt = cluster.mnt();
    shell(&mnt, &format!("seq 99999 > old; {OKAPIFS} snapshot create kept .; rm old"));
    shell(&mnt, "seq 88888 > new");
    cluster.sync();
    send(cluster.unit_pid("janitor"), libc::SIGKILL);
    let wait_until_ok = || {
        wait_until("the health is ok", 3 * SOON, || {
            let status = cluster.status();
            if status["health"] == "ok" { Ok(status) } else { Err(status) }
        })
    };
    let said = |arguments: &[&str]| text(&cluster.okapifs(arguments));
    let loses_nothing = |server: &str| {
        let losses = cluster.okapifs(&["simulate-loss", "--json", "server-1", server]);
        serde_json::from_slice::<Value>(&losses.stdout).expect("JSON")["unreadable"] == 0
    };
    let why = || success(Command::new(OKAPIFS).arg("why").arg(mnt.join("new")));

    set(&mnt, &["--parity", "2"]);
    let status = cluster.status();
    let total = &status["stripes"]["total"];
    assert_eq!(status["stripes"]["at_risk"], *total, "{status}");
    assert!(status["reasons"].to_string().contains("parity was raised"), "{status}");
    assert!(said(&["status"]).contains("any 1 of 4 servers can fail"), "{status}");
    assert!(said(&["metrics"]).contains(&format!("okapifs_stripes_at_risk {total}\n")));
    assert!(why().contains("less parity than the volume asks for"), "{}", why());

    cluster.up();
    assert_eq!(wait_until_ok()["outlook"]["domains_to_spare"], 2);
    assert!(why().contains("it can lose any 2 servers"), "{}", why());
    assert!(["server-2", "server-3", "server-4"].into_iter().all(loses_nothing));
    cluster.destroy_servers(&["server-1", "server-2"]);
    shell(&mnt, "seq 99999 | cmp - .snapshot/kept/old");
}

fn data_lie_on_servers_of_the_volume_s_class() {
    let cluster = Cluster::new(4, 2, 1);
    let of_class = |name: &str, class: &str| {
        let output = cluster.okapifs(&["server", "class", name, class]);
        assert!(output.status.success(), "{}", text(&output));
    };
    of_class("server-1", "ssd");
    of_class("server-2", "ssd");
    let fast = create(&cluster, "fast", &["--class", "ssd"]);
    assert_eq!(listed(&cluster, "/fast")["class"], "ssd");
    let (content, file) = (Random::new(1).bytes(3 << 20), fast.join("file"));
    // The mount may hear of the classes only after some seconds. What it has placed by then
    // follows.
    fs::write(&file, &content).expect("written");
    cluster.sync();
    wait_for("it is on those", SOON, || {
        (servers_of(&file) == ["server-1", "server-2"]).then_some(())
    });
    of_class("server-3", "ssd");
    of_class("server-1", "none");
    wait_for("it follows the class", SOON, || {
        (servers_of(&file) == ["server-2", "server-3"]).then_some(())
    });
    assert_eq!(fs::read(&file).expect("read"), content);
    let output =
        cluster.okapifs(&["volume", "set", &fast.display().to_string(), "--class", "tape"]);
    assert!(text(&output).contains("no server is of class tape"), "{}", text(&output));
}

/// The names of the servers that have any of a file.
fn servers_of(file: &Path) -> Vec<String> {
    let places = success(Command::new(OKAPIFS).arg("where").arg(file));
    let names = places.lines().filter_map(|line| line.split_once(")  ")?.1.split(' ').next());
    BTreeSet::from_iter(names).into_iter().map(str::to_owned).collect()
}

fn nothing_crosses_the_border() {
    let cluster = Cluster::new(3, 2, 1);
    let volume = create(&cluster, "volume", &[]);
    let file = cluster.mnt().join("file");
    fs::write(&file, "content").expect("written");
    let renamed = fs::rename(&file, volume.join("file")).expect_err("another volume");
    assert_eq!(renamed.kind(), ErrorKind::CrossesDevices);
    let linked = fs::hard_link(&file, volume.join("link")).expect_err("another volume");
    assert_eq!(linked.kind(), ErrorKind::CrossesDevices);
    success(Command::new("mv").arg(&file).arg(&volume));
    assert_eq!(fs::read_to_string(volume.join("file")).expect("moved"), "content");
    assert!(!file.exists());

    let full = cluster.okapifs(&["volume", "create", &volume.display().to_string()]);
    assert!(!full.status.success() && text(&full).contains("volume already"), "{}", text(&full));
    fs::remove_dir(&volume).expect_err("it is not empty");
    fs::remove_file(volume.join("file")).expect("removed");
    fs::remove_dir(&volume).expect("removed");
    assert_eq!(listed(&cluster, "/volume"), Value::Null);
    fs::create_dir(&volume).expect("made again");
    fs::write(&file, "content").expect("written");
    fs::rename(&file, volume.join("file")).expect("it is no volume any more");
    cluster.sync();
    cluster.assert_clean();
}

fn write_says_that_the_quota_is_used_up() {
    let cluster = Cluster::new(3, 2, 1);
    let volume = create(&cluster, "volume", &["--quota", "48M"]);
    assert_eq!(statfs(&volume).0, 48 * MIB);
    assert!(statfs(&cluster.mnt()).0 > 48 * MIB, "the root has no quota");
    let file = volume.join("file");
    let dd = Command::new("dd")
        .args(["if=/dev/urandom", "bs=1M", "count=100", "status=none"])
        .arg(format!("of={}", file.display()))
        .output()
        .expect("dd(1)");
    let said = text(&dd);
    assert!(said.contains("quota exceeded") || said.contains("Disk quota exceeded"), "{said}");
    // Everything that write took is there, and it took all that there was.
    assert_eq!(fs::metadata(&file).expect("there").len(), 48 * MIB);
    cluster.sync();
    let content = fs::read(&file).expect("read");
    assert_eq!(content.len() as u64, 48 * MIB);
    assert_eq!(listed(&cluster, "/volume")["used_bytes"], 48 * MIB);
    assert_eq!(statfs(&volume).1, 0, "df shows that it is full");

    // A full volume can be changed, and what is cut off is free at once.
    let opened = File::options().write(true).open(&file).expect("opened");
    opened.write_all_at(&[7; 100_000], 5_000_001).expect("bytes that are there already");
    opened.sync_all().expect("kept");
    assert!(is_over_quota(&opened.write_at(b"more", 48 * MIB).expect_err("full")));
    assert!(is_over_quota(&fs::write(volume.join("other"), "x").expect_err("full")));
    opened.set_len(40 * MIB).expect("cut");
    opened.write_all_at(&[1; 1 << 20], 40 * MIB).expect("there is room again");
    fs::remove_file(&file).expect("removed");
    drop(opened);
    wait_for("the room is back", SOON, || (statfs(&volume).1 == 48 * MIB).then_some(()));
    fs::write(&file, &content[..20 << 20]).expect("written");
    // A larger quota is there for whoever asks next.
    set(&volume, &["--quota", "none"]);
    wait_for("there is no quota", SOON, || {
        fs::write(volume.join("big"), &content).is_ok().then_some(())
    });
    cluster.sync();
    cluster.assert_clean();
}

fn two_mounts_share_a_quota() {
    let mut cluster = Cluster::new(3, 2, 1);
    let elsewhere = cluster.add_mount();
    let volume = create(&cluster, "volume", &["--quota", "40M"]);
    let dirs = [volume.clone(), elsewhere.join("volume")];
    let writers: Vec<_> = dirs
        .into_iter()
        .enumerate()
        .map(|(number, dir)| std::thread::spawn(move || fill(&dir.join(format!("{number}")))))
        .collect();
    let taken: u64 = writers.into_iter().map(|writer| writer.join().expect("no panic")).sum();
    cluster.sync();
    println!("two mounts wrote {taken} of {} bytes", 40 * MIB);
    assert!(taken <= 40 * MIB, "{taken}");
    assert!(taken >= 38 * MIB, "what one has reserved is given back in time: {taken}");
    let stored = || listed(&cluster, "/volume")["used_bytes"].as_u64().expect("a number");
    wait_for("everything that was taken is stored", SOON, || (stored() == taken).then_some(()));
    cluster.assert_clean();
}

/// The kernel cuts a file to the length that it knows when a write with O_DIRECT fails that was to
/// make it longer.
fn a_write_that_fails_takes_nothing_from_another_mount() {
    let mut cluster = Cluster::new(3, 2, 1);
    let elsewhere = cluster.add_mount();
    let volume = create(&cluster, "volume", &["--quota", "8M"]);
    let mut direct = File::options();
    direct.read(true).write(true).create(true).truncate(false).custom_flags(libc::O_DIRECT);
    let file = direct.open(volume.join("file")).expect("made");
    file.write_all_at(&[1; 4096], 0).expect("written");
    let other = File::options().write(true).open(elsewhere.join("volume/file")).expect("opened");
    other.write_all_at(&[2; 1 << 20], 4 << 20).and_then(|()| other.sync_all()).expect("written");
    fill(&elsewhere.join("volume/rest"));
    let full = (0..).find_map(|block| file.write_all_at(&[3; 4096], 4096 * (1 + block)).err());
    assert!(is_over_quota(&full.expect("there is a quota")));
    let read = fs::read(elsewhere.join("volume/file")).expect("read");
    assert!(read.len() == 5 << 20 && read[4 << 20..].iter().all(|byte| *byte == 2));
}

fn other_mounts_see_a_new_volume_at_once() {
    let mut cluster = Cluster::new(3, 2, 1);
    let elsewhere = cluster.add_mount().join("volume");
    fs::create_dir(cluster.mnt().join("volume")).expect("made");
    fs::metadata(&elsewhere).expect("the other mount knows it");
    assert!(statfs(&elsewhere).0 > 48 * MIB, "it lies in the root volume");
    create(&cluster, "volume", &["--quota", "48M"]);
    assert_eq!(statfs(&elsewhere).0, 48 * MIB);
}

/// Writes until the quota is used up, then syncs: nothing of what was taken is lost. How much that
/// was.
fn fill(path: &Path) -> u64 {
    let mut file = File::create(path).expect("made");
    let block = Random::new(3).bytes(64 << 10);
    let mut taken = 0;
    loop {
        match file.write(&block) {
            Ok(count) => taken += count as u64,
            Err(error) => {
                assert!(is_over_quota(&error), "{error}");
                file.sync_all().expect("what was taken is kept");
                return taken;
            }
        }
    }
}

fn files_are_counted() {
    let cluster = Cluster::new(3, 2, 1);
    let volume = create(&cluster, "volume", &["--quota-files", "4"]);
    for name in ["a", "b"] {
        fs::write(volume.join(name), name).expect("written");
    }
    fs::create_dir(volume.join("c")).expect("made");
    assert_eq!((statfs(&volume).2, statfs(&volume).3), (4, 0));
    assert!(is_over_quota(&File::create(volume.join("d")).expect_err("too many")));
    fs::remove_file(volume.join("a")).expect("removed");
    // As soon as its closing has arrived.
    wait_for("there is room again", SOON, || File::create(volume.join("d")).ok());
}

fn writes_wait_for_copies_and_health_says_so() {
    let cluster = Cluster::new(3, 1, 1);
    let careful =
        create(&cluster, "careful", &["--data", "1", "--parity", "2", "--min-copies", "3"]);
    for asked in [
        &["safe-to-stop", "server-2"][..],
        &["server", "maintenance", "server-2"],
        &["server", "drain", "server-2"],
        &["server", "weight", "server-2", "0"],
    ] {
        let answer = cluster.okapifs(asked);
        assert!(!answer.status.success(), "{}", text(&answer));
        assert!(text(&answer).contains("writes to /careful would wait"), "{}", text(&answer));
    }
    cluster.signal_server("server-2", libc::SIGKILL);
    cluster.wait_server("server-2", false);
    let status = wait_for("health says why", SOON, || {
        let status = cluster.status();
        status["reasons"].to_string().contains("volume /careful wait").then_some(status)
    });
    assert_eq!(status["health"], "error");
    // The root's stripes have all their parity on two servers.
    let outside = File::create(cluster.mnt().join("outside")).expect("made");
    outside.write_all_at(b"content", 0).expect("written");
    outside.sync_all().expect("kept on two servers");
    let path = careful.join("file");
    let file = File::create(&path).expect("made");
    let waiting = std::thread::spawn(move || {
        file.write_all_at(b"content", 0).expect("buffered");
        file.sync_all()
    });
    stays("it waits", Duration::from_secs(2), || !waiting.is_finished());
    let why = || success(Command::new(OKAPIFS).arg("why").arg(&path));
    assert!(why().contains("are on no server yet"), "{}", why());
    cluster.up();
    waiting.join().expect("no panic").expect("kept on three servers");
    assert!(why().contains("it can lose any 2 servers"), "{}", why());
    cluster.sync();
    cluster.assert_clean();
}

fn deleting_a_volume_follows_no_link_that_appears_meanwhile() {
    const FILES: usize = 300;
    let cluster = Cluster::new(3, 2, 1);
    let (home, outside) = (cluster.mnt().join("home"), cluster.scratch().join("outside"));
    fs::create_dir(&home).expect("made");
    let (volume, kept) = (create(&cluster, "home/volume", &[]), outside.join("volume"));
    fs::create_dir_all(&kept).expect("made");
    for dir in [&volume, &kept] {
        shell(dir, &format!("seq {FILES} | xargs touch"));
    }
    let first = fs::read_dir(&volume).expect("listed").flatten().next().expect("a file").path();
    let mut delete = Command::new(OKAPIFS)
        .args(["volume", "delete", "--yes"])
        .arg(&volume)
        .spawn()
        .expect("started");
    wait_for("the deletion to begin", 3 * SOON, || (!first.exists()).then_some(()));
    send(delete.id(), libc::SIGSTOP);
    let moved = cluster.mnt().join("moved");
    let swapped =
        fs::rename(&home, &moved).and_then(|()| std::os::unix::fs::symlink(&outside, &home));
    send(delete.id(), libc::SIGCONT);
    let status = delete.wait().expect("ended");
    swapped.expect("swapped");
    assert_eq!(fs::read_dir(&kept).expect("listed").count(), FILES);
    assert!(status.success() && !moved.join("volume").exists());
}

fn deleting_a_volume_spares_other_filesystems_and_reaches_any_depth() {
    let cluster = Cluster::new(3, 2, 1);
    let volume = create(&cluster, "volume", &[]);
    shell(&cluster.mnt(), "mkdir kept volume/bound && touch kept/file");
    // This path is longer than PATH_MAX.
    shell(&volume, &format!("mkdir -p {}", format!("{}/", "d".repeat(50)).repeat(100)));
    let delete = || cluster.okapifs(&["volume", "delete", "--yes", &volume.to_string_lossy()]);
    // A bind mount has the same device number as the volume.
    shell(&cluster.mnt(), "mount --bind kept volume/bound");
    let refusal = text(&delete());
    shell(&volume, "umount --lazy bound");
    assert!(refusal.contains("bound: another filesystem is mounted"), "{refusal}");
    let output = delete();
    assert!(output.status.success(), "{}", text(&output));
    assert!(!volume.exists() && cluster.mnt().join("kept/file").exists());
}

fn a_volume_is_deleted_with_its_snapshots() {
    let cluster = Cluster::new(3, 2, 1);
    let (outer, inner) = (create(&cluster, "outer", &[]), create(&cluster, "outer/inner", &[]));
    fs::create_dir(outer.join("plain")).expect("made");
    fs::write(outer.join("plain/file"), "text").expect("written");
    std::os::unix::fs::symlink(cluster.mnt(), outer.join("link")).expect("linked");
    fs::write(cluster.mnt().join("kept"), "text").expect("written");
    cluster.have_done(&["snapshot", "create", "before", &outer.to_string_lossy()]);
    let delete = |path: &Path, more: &[&str]| {
        cluster.okapifs(&[&["volume", "delete", &path.to_string_lossy()], more].concat())
    };
    let refusals = [
        (cluster.mnt(), "root volume"),
        (outer.join("plain"), "is not a volume"),
        (outer.clone(), "contains the volume /outer/inner"),
        (inner.clone(), "--yes"),
    ];
    for (path, why) in refusals {
        let output = delete(&path, &[]);
        assert!(!output.status.success() && text(&output).contains(why), "{}", text(&output));
    }
    for volume in [&inner, &outer] {
        let output = delete(volume, &["--yes"]);
        assert!(output.status.success(), "{}", text(&output));
    }
    assert!(!outer.exists() && cluster.mnt().join("kept").exists());
    assert!(!text(&cluster.okapifs(&["volume", "list"])).contains("outer"));
    cluster.assert_clean();
}
