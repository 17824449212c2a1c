//! Tests of `up`, `check` and `upgrade` while servers scan their disks.
//!
//! `src/sim/scenarios/cluster/scans.rs` covers scans that take hours.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::files::Random;
use crate::common::runner::tests;
use crate::common::wait_for;

tests![
    up_does_not_wait_for_scans_but_check_does: Quick,
    a_detached_upgrade_continues_when_the_scan_ends,
    a_scan_does_not_hide_lost_data,
    up_continues_without_a_server_that_repeats_a_failed_scan: Waits,
];

const SOON: Duration = Duration::from_secs(90);
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// Holds up a server's next scan until the result is dropped. The scan must open this file, and the
/// kernel lets it wait 45 s for a lease.
fn hold_scan(cluster: &Cluster, server: &str) -> File {
    hold_shard(cluster, server, 0)
}

fn hold_shard(cluster: &Cluster, server: &str, index: u8) -> File {
    const F_SETSIG: libc::c_int = 10;
    let name = format!("shards/00/0000000000000000-{index:02x}.shard");
    let path = cluster.root().join(server).join(name);
    fs::write(&path, "").expect("written");
    let file = File::open(path).expect("opened");
    // SAFETY: the descriptor is open, and the calls take only numbers. SIGURG is ignored by
    // default.
    let results = unsafe {
        [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_RDLCK)]
            .map(|(command, value)| libc::fcntl(file.as_raw_fd(), command, value))
    };
    assert_eq!(results, [0, 0], "{}", std::io::Error::last_os_error());
    file
}

fn up_does_not_wait_for_scans_but_check_does() {
    let cluster = Cluster::new(3, 2, 1);
    let content = Random::new(1).bytes(3 << 20);
    fs::write(cluster.mnt().join("large"), &content).expect("written");
    cluster.sync();
    cluster.down();
    assert!(cluster.root().join("server-1/heads").exists(), "a clean stop saves the cache");

    let held = SERVERS.map(|server| hold_scan(&cluster, server));
    cluster.up();
    assert!(fs::read(cluster.mnt().join("large")).expect("read") == content);
    for server in cluster.status()["servers"].as_array().expect("a list") {
        assert!(server["scan"]["total"].is_u64() && server["trouble"].is_null(), "{server}");
    }
    let said = text(&cluster.okapifs(&["status"]));
    assert!(said.contains("server-2 is scanning its disk: "), "{said}");
    let mut check = Command::new(OKAPIFS);
    check.arg("check").env("OKAPIFS_CLUSTER", cluster.root());
    let mut check = check.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("started");
    let mut notes = BufReader::new(check.stderr.take().expect("piped")).lines();
    let note = notes.next().expect("a note").expect("read");
    assert!(note.contains("when all servers have scanned"), "{note}");
    // A scan can take hours, so `check` must not rely on a connection from before its wait.
    cluster.signal_server("server-1", libc::SIGKILL);
    cluster.wait_server("server-1", false);
    cluster.up();
    thread::scope(|scope| {
        let mut file = File::create(cluster.mnt().join("new")).expect("created");
        file.write_all(&content).expect("buffered");
        let sync = scope.spawn(move || file.sync_all());
        drop(held);
        sync.join().expect("no panic").expect("synced once the scans have ended");
    });
    assert!(check.wait().expect("ended").success(), "{:?}", Vec::from_iter(notes));
    cluster.wait_redundant(SOON);
    cluster.assert_clean();
}

fn a_detached_upgrade_continues_when_the_scan_ends() {
    let cluster = Cluster::installed(3, 2, 1);
    fs::write(cluster.mnt().join("file"), "content").expect("written");
    cluster.sync();
    let (held, old) = (hold_scan(&cluster, "server-1"), SERVERS.map(|it| cluster.unit_pid(it)));
    cluster.install(|path| fs::copy(OKAPIFS, path).map(drop));
    let mut upgrade = Command::new(cluster.scratch().join("okapifs"));
    let said = success(upgrade.args(["upgrade", "--detach"]).arg(cluster.root()));
    assert!(said.contains("continues in the background"), "{said}");
    assert_eq!(cluster.unit_pid("server-2"), old[1], "it cannot be spared during the scan");

    drop(held);
    let log = cluster.root().join("logs/upgrade.log");
    wait_for("the upgrade has ended", SOON, || {
        fs::read_to_string(&log).expect("read").contains("is being upgraded").then_some(())
    });
    assert!(SERVERS.iter().all(|server| !old.contains(&cluster.unit_pid(server))));
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("read"), "content");
}

fn a_scan_does_not_hide_lost_data() {
    let cluster = Cluster::new(4, 2, 1);
    fs::write(cluster.mnt().join("lost"), Random::new(1).bytes(2 << 20)).expect("written");
    cluster.sync();
    cluster.down();
    let found = success(Command::new("find").arg(cluster.root()).args(["-name", "*.shard"]));
    let shards = Vec::from_iter(found.lines());
    assert_eq!(shards.len(), 3);
    shards[..2].iter().for_each(|shard| fs::remove_file(shard).expect("removed"));
    let mut names = (1..=4).map(|number| format!("server-{number}"));
    let other = names.find(|name| !found.contains(name)).expect("one server has no shard");
    let _held = hold_scan(&cluster, &other);
    cluster.up();
    wait_for("the loss is reported during the scan", SOON, || {
        let status = cluster.status();
        let reasons = status["reasons"].to_string();
        let is_whole = |one: &serde_json::Value| one["scan"].is_null() == (one["name"] != *other);
        let has_settled = status["servers"].as_array().expect("a list").iter().all(is_whole);
        (has_settled && reasons.contains("1 stripe may not be readable")).then_some(())
    });
}

fn up_continues_without_a_server_that_repeats_a_failed_scan() {
    let cluster = Cluster::new(3, 2, 1);
    fs::write(cluster.mnt().join("file"), "content").expect("written");
    cluster.sync();
    cluster.down();
    fs::write(cluster.root().join("server-1/scan-failed"), "an error\n").expect("written");
    // Each of the scan's eight threads meets two of these.
    let held = Vec::from_iter((0..16).map(|index| hold_shard(&cluster, "server-1", index)));
    let said = text(&cluster.okapifs(&["up", &cluster.root().to_string_lossy(), "--detach"]));
    assert!(said.contains("server-1 is still starting"), "{said}");
    assert!(said.contains(&format!("`kill {}`", cluster.unit_pid("server-1"))), "{said}");
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("read"), "content");
    drop(held);
    cluster.wait_redundant(SOON);
}
