//! Tests that the data of every release opens whole.
//!
//! For each release, `tests/released/` has the directory of a small cluster and a listing of
//! everything that was visible on its mount (`make.sh` in that folder created both). The
//! certificates in these directories have expired or soon will, so the tests also show that a
//! cluster renews them when it starts after a long time.

use std::fs::{self};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::files::copy;
use crate::common::mounts::{finish, read_line, shell, spawn};
use crate::common::runner::{assert_may_skip, tests};
use crate::common::tools::is_installed;
use crate::common::wait_until;

use crate::common::releases::{LEVEL, wait_for_level};
use crate::common::stays;

/// The volumes of `level-3.tar.gz` that have snapshots.
const WITH_SNAPSHOTS: [&str; 3] = [".", "encrypted", "hidden"];

tests![
    data_stored_at_level_2_opens_whole: Quick,
    data_stored_at_level_3_opens_whole: Quick,
    data_stored_at_level_4_opens_whole_and_is_recovered: Quick,
    data_stored_at_level_5_opens_whole_and_is_recovered: Quick,
    data_stored_at_level_6_opens_whole_and_is_recovered: Quick,
    monitors_killed_at_level_3_agree: Quick,
    monitors_killed_at_level_5_agree: Quick,
    monitors_killed_at_level_6_agree: Quick,
];

fn fixture(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(file)
}

/// Compares the files and the snapshots of `volumes` with an archive's list.
fn assert_whole(cluster: &Cluster, name: &str, volumes: &[&str], when: &str) {
    let expected = fs::read(fixture(&format!("{name}.list"))).expect("read");
    let mut expected = String::from_utf8_lossy(&expected).into_owned();
    if !is_installed("getfattr") {
        assert_may_skip("getfattr is not installed");
        println!("extended attributes are not compared, because getfattr is not installed");
        let is_of_getfattr =
            |line: &str| line == "\n" || line.starts_with("# file: ") || line.contains("=0x");
        expected = expected.split_inclusive('\n').filter(|line| !is_of_getfattr(line)).collect();
    }
    let found = success(Command::new(fixture("list.sh")).arg(cluster.mnt()).args(volumes));
    let differs = found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
    assert!(differs.is_none(), "{when}, found and expected: {differs:?}");
    assert_eq!(found.len(), expected.len(), "{when}");
}

/// Starts the cluster in an archive, and compares it with its list: at once, and again after the
/// level has risen and the power was cut.
fn open_whole(name: &str, volumes: &[&str]) -> Cluster {
    let cluster = Cluster::unpacked(&fixture(&format!("{name}.tar.gz")), |_| {});
    let assert_whole = |when| assert_whole(&cluster, name, volumes, when);
    assert_whole("opened");
    cluster.wait_healthy();
    wait_for_level(&cluster, LEVEL);
    let volumes = text(&cluster.okapifs(&["volume", "list", "--json"]));
    assert!(volumes.contains("/volume") && volumes.contains("1073741824"), "{volumes}");
    cluster.kill_everything();
    cluster.up();
    assert_whole("after a power cut");
    cluster
}

fn monitors_killed_at_level_3_agree() {
    finish_the_log("level-3-killed");
}

fn monitors_killed_at_level_5_agree() {
    finish_the_log("level-5-killed");
}

fn monitors_killed_at_level_6_agree() {
    finish_the_log("level-6-killed");
}

/// One monitor in the archive lacks commands that the other two have applied (`make-killed.sh`).
fn finish_the_log(name: &str) {
    let cluster = Cluster::unpacked(&fixture(&format!("{name}.tar.gz")), |_| {});
    let sums = fixture(&format!("{name}.md5"));
    success(Command::new("md5sum").arg("--check").arg(sums).current_dir(cluster.mnt()));
    cluster.wait_healthy();
    // The monitors compare their state hashes every second, and one that differs exits.
    let logs = || shell(&cluster.root(), "cat logs/monitor-*.log");
    stays("the monitors agree", Duration::from_secs(4), || !logs().contains("differs from"));
    assert!(!logs().contains("taking over a whole state"), "no monitor has applied the old log");
    shell(&cluster.mnt(), "cat killed-*/* > /dev/null; rm -r killed-*");
    cluster.assert_clean();
}

fn data_stored_at_level_6_opens_whole_and_is_recovered() {
    open_with_claims("level-6");
}

fn data_stored_at_level_5_opens_whole_and_is_recovered() {
    open_with_claims("level-5");
}

fn open_with_claims(name: &str) {
    let volumes = [".", "encrypted", "hidden", "protected", "containers/exclusive"];
    open_and_recover(name, &volumes, |cluster| {
        assert_volumes_keep_their_settings(cluster);
        let status = cluster.status();
        let servers = status["servers"].as_array().expect("a list");
        assert_eq!(servers.iter().filter(|it| it["class"] == "+fast").count(), 3, "{status}");
        assert_claim_is_exclusive(cluster);
    });
}

/// Mounts the claim as the Kubernetes driver does. The release has used the first generation of its
/// hold.
fn assert_claim_is_exclusive(cluster: &Cluster) {
    let volumes = text(&cluster.okapifs(&["volume", "list"]));
    assert!(volumes.contains("default/data"), "{volumes}");
    let directory = fs::metadata(cluster.mnt().join("containers/exclusive")).expect("found").ino();
    let status = cluster.status();
    let monitor = status["monitors"][0]["address"].as_str().expect("text");
    let mount = |generation: u64| {
        let pod = cluster.scratch().join(format!("pod{generation}"));
        fs::create_dir(&pod).expect("created");
        let options = format!(
            "config={},run_dir={},hold={directory}:{generation}:0:node{generation}",
            cluster.root().join("client").display(),
            cluster.scratch().display(),
        );
        let mut command = Command::new(OKAPIFS);
        command.args(["mount", &format!("{monitor}:/containers/exclusive")]).arg(pod);
        command.args(["-o", &options]).output().expect("it can be run")
    };
    let [stale, next, rival] = [1, 2, 3].map(mount);
    assert!(next.status.success(), "{}", text(&next));
    let table = shell(cluster.scratch(), "cat pod2/table && umount pod2");
    assert_eq!(table, "after the snapshot\n");
    for refused in [stale, rival] {
        assert!(text(&refused).contains("another node has taken this claim"), "{}", text(&refused));
    }
}

fn data_stored_at_level_4_opens_whole_and_is_recovered() {
    let volumes = [".", "encrypted", "hidden", "protected"];
    open_and_recover("level-4", &volumes, assert_volumes_keep_their_settings);
}

/// Runs `check` on the opened cluster and on a recovered one. Both belong in one test, because two
/// copies of a cluster would use the same ports and certificates.
fn open_and_recover(name: &str, volumes: &[&str], check: fn(&Cluster)) {
    let cluster = open_whole(name, volumes);
    check(&cluster);
    let (source, mirror) = (cluster.mnt().join("protected"), cluster.root().join("mirror"));
    let said =
        text(&cluster.okapifs(&["mirror", &source.to_string_lossy(), &mirror.to_string_lossy()]));
    // The mirror has moved, so all its paths are checked. Only its old base can show the rename.
    assert!(said.contains(" paths: 1 copied (6 bytes), 1 renamed, 1 removed"), "{said}");
    success(Command::new("diff").args(["-r", "--exclude=.okapifs-mirror"]).args([source, mirror]));
    cluster.assert_clean();
    drop(cluster);

    // No process of this release has rewritten the metadata backups of a fresh copy.
    let cluster = Cluster::unpacked(&fixture(&format!("{name}.tar.gz")), |root| {
        fs::remove_dir_all(root.join("monitor-1")).expect("removed");
        success(Command::new(OKAPIFS).args(["recover", "--yes"]).arg(root));
    });
    cluster.have_done(&["key", "load", &cluster.root().join("master.key").to_string_lossy()]);
    assert_whole(&cluster, name, volumes, "recovered");
    check(&cluster);
    fs::write(cluster.mnt().join("hidden/new"), "new").expect("written");
    cluster.sync();
    cluster.assert_clean();
}

fn assert_volumes_keep_their_settings(cluster: &Cluster) {
    let protected = cluster.mnt().join("protected");
    let snapshot = shell(&protected, "ls .snapshot");
    let refused =
        cluster.okapifs(&["snapshot", "delete", snapshot.trim(), &protected.to_string_lossy()]);
    assert!(
        !refused.status.success() && text(&refused).contains("is protected"),
        "{}",
        text(&refused)
    );
    let volumes = container_volumes(cluster);
    assert!(volumes.contains(r#""Name":"database""#), "{volumes}");
}

/// Returns the volume plugin's answer when Docker lists the volumes.
fn container_volumes(cluster: &Cluster) -> String {
    // The plugin uses fixed paths. It ends with the namespace when the script's input is closed.
    let script = r#"mount -t tmpfs none /run; mount -t tmpfs none /var/lib; echo; /proc/self/fd/3 plugin --cluster "$PWD" & cat"#;
    let mut plugin = spawn(
        &cluster.root(),
        &format!("exec unshare --pid --fork --mount-proc sh -ec '{script}' 3< '{OKAPIFS}'"),
    );
    assert_eq!(read_line(&mut plugin), "\n", "the plugin has no /run of its own");
    let path = format!("/proc/{}/root/run/docker/plugins/okapifs.sock", plugin.id());
    let mut socket =
        wait_until("the plugin listens", Duration::from_secs(30), || UnixStream::connect(&path));
    socket
        .write_all(b"POST /VolumeDriver.List HTTP/1.0\r\nContent-Length: 0\r\n\r\n")
        .expect("sent");
    let answer = std::io::read_to_string(socket).expect("read");
    finish(plugin);
    answer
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
