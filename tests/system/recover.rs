//! Follows docs/recovery.md after monitors and boot disks are lost.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::cluster::{Cluster, OKAPIFS, send, status_of, success, text};
use crate::common::files::{Random, assert_same, copy, make_tree};
use crate::common::mounts::shell;
use crate::common::nodes::{Machines, SLOW};
use crate::common::runner::tests;
use crate::common::{wait_for, wait_until};

tests![
    the_directory_of_the_only_monitor_is_lost,
    the_only_monitor_and_the_key_file_are_lost,
    the_boot_disk_of_the_only_machine_is_lost,
    two_of_three_monitors_are_lost,
    all_three_monitors_are_lost,
    a_reinstalled_machine_keeps_its_data,
    monitors_that_were_only_switched_off_stop,
    a_machine_leaves_a_rival_recovery,
    a_newer_backup_that_returns_in_time_is_not_lost
];

pub(crate) const MONITORS: [&str; 3] = ["monitor-1", "monitor-host2", "monitor-host3"];
/// `status` prints this once a recovered cluster takes writes.
pub(crate) const WRITABLE: &str = "the servers keep all shards";
/// The name of the last file that is written.
pub(crate) const MARKER: &str = "all of this is in the backup";

/// A cluster's test data: files, a snapshot, a quota and an encrypted volume.
struct Contents {
    tree: PathBuf,
    key: String,
}

fn okapifs(words: &[&str], path: &Path) -> String {
    success(Command::new(OKAPIFS).args(words).arg(path))
}

impl Contents {
    /// Fills the cluster, and waits until the backups of these servers have it all.
    fn write(node: &Path, mnt: &Path, servers: &[PathBuf]) -> Self {
        let (tree, key) = (node.with_file_name("tree"), node.with_file_name("master.key"));
        okapifs(&["--cluster", &node.to_string_lossy(), "key", "save", "--yes"], &key);
        okapifs(&["volume", "create", "--encrypt"], &mnt.join("secret"));
        okapifs(&["volume", "create", "--quota", "1M"], &mnt.join("limited"));
        make_tree(&tree, 60, 3, 38);
        for place in ["tree", "secret/tree", "removed"] {
            copy(&tree, &mnt.join(place));
        }
        okapifs(&["snapshot", "create", "before"], mnt);
        fs::remove_dir_all(mnt.join("removed")).expect("removed");
        okapifs(&["sync"], mnt);
        fs::write(mnt.join(MARKER), "").expect("written");
        okapifs(&["sync"], mnt);
        for server in servers {
            wait_for_marker(server);
        }
        Self { tree, key: key.to_string_lossy().into_owned() }
    }

    /// Takes the manual's last steps, and asserts that everything is there and works.
    fn assert_recovered(&self, node: &Path, mnt: &Path) {
        let run = |words: &[&str]| okapifs(&[words, &["--cluster"]].concat(), node);
        run(&["key", "load", &self.key]);
        self.assert_intact(node, mnt);
        assert!(run(&["status"]).contains("allow-deleting --all"));
        run(&["server", "allow-deleting", "--all"]);
        wait_until("the servers delete again", SLOW, || {
            let said = run(&["status"]);
            if said.contains("allow-deleting") { Err(said) } else { Ok(()) }
        });
        run(&["check", "--data"]);
        assert_back_to_normal(node, mnt);
    }

    fn assert_intact(&self, node: &Path, mnt: &Path) {
        for place in ["tree", "secret/tree", ".snapshot/before/removed"] {
            assert_same(&self.tree, &mnt.join(place));
        }
        assert!(mnt.join(MARKER).exists() && !mnt.join("removed").exists());
        let too_much = write_synced(&mnt.join("limited/file"), &vec![1; 2 << 20]);
        assert_eq!(too_much.expect_err("the quota holds").kind(), ErrorKind::QuotaExceeded);
        write_synced(&mnt.join("secret/new"), &Random::new(1).bytes(1 << 20)).expect("written");
        okapifs(&["check", "--data", "--cluster"], node);
    }
}

pub(crate) fn wait_for_marker(server: &Path) {
    wait_for("the backup is up to date", SLOW, || {
        let backup = fs::read(server.join("backup/metadata")).ok()?;
        backup.windows(MARKER.len()).any(|bytes| bytes == MARKER.as_bytes()).then_some(())
    });
}

/// Every recovery ends with health `ok`, a write to a new volume and a mirror of the root.
fn assert_back_to_normal(node: &Path, mnt: &Path) {
    wait_until_ok(node);
    okapifs(&["volume", "create", "--encrypt-names"], &mnt.join("afterwards"));
    write_synced(&mnt.join("afterwards/file"), b"text").expect("written");
    let mirror = node.with_file_name("mirror");
    okapifs(&["mirror", &mnt.to_string_lossy()], &mirror);
    assert_eq!(fs::read(mirror.join("afterwards/file")).expect("read"), b"text");
}

pub(crate) fn wait_until_ok(node: &Path) {
    wait_until("health is ok", SLOW, || {
        let status = status_of(node).unwrap_or_default();
        if status["health"] == "ok" { Ok(()) } else { Err(status["reasons"].clone()) }
    });
}

/// Follows the advice of `status` for a recovered cluster with one monitor on three machines.
fn add_monitors(machines: &Machines) {
    machines.wait_until_said(1, "okapifs monitor add");
    for number in 2..=3 {
        machines.have_done(number, &["monitor", "add"]);
    }
    wait_for_members(machines, 3, 3);
}

pub(crate) fn write_synced(path: &Path, data: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(data)?;
    file.sync_all()
}

pub(crate) fn disk(machines: &Machines, number: usize) -> String {
    let disk = machines.scratch().join(format!("disk{number}"));
    fs::create_dir_all(&disk).expect("made");
    disk.to_string_lossy().into_owned()
}

/// Returns three machines, each with a monitor on its boot disk and a server on a data disk.
fn three_machines() -> (Machines, Contents) {
    let mut machines = Machines::new(600);
    machines.init_with(&["--disk", &disk(&machines, 1)]);
    for number in 2..=3 {
        let command = machines.token(&[]);
        machines.join(&command, &["--disk", &disk(&machines, number)]);
    }
    machines.wait_for(1, &MONITORS, 3);
    let servers = [(1, "server-1"), (2, "server-host2"), (3, "server-host3")];
    let servers = servers.map(|(number, name)| machines.home(number).join(name));
    let contents = Contents::write(&machines.home(1), &machines.mount(1), &servers);
    (machines, contents)
}

pub(crate) fn lose_boot_disk(machines: &mut Machines, number: usize) {
    machines.kill(number);
    fs::remove_dir_all(machines.home(number)).expect("removed");
}

/// Runs `okapifs recover` for a node. Returns its success and its output.
fn recover(node: &Path, options: &[&str]) -> (bool, String) {
    let output = Command::new(OKAPIFS).arg("recover").arg(node).args(options).output();
    let output = output.expect("the program can be run");
    (output.status.success(), text(&output))
}

pub(crate) fn have_recovered(node: &Path, options: &[&str]) -> String {
    let (is_done, said) = recover(node, &[options, &["--yes"]].concat());
    assert!(is_done, "{said}");
    said
}

fn assert_refused(node: &Path, options: &[&str], why: &str) {
    let (is_done, said) = recover(node, options);
    assert!(!is_done && said.contains(why), "{said}");
}

/// A reinstalled machine joins with its data disk.
fn return_with_disk(machines: &mut Machines, number: usize) {
    let command = machines.token(&[]);
    let said = machines.join_as(number, &command, &["--disk", &disk(machines, number)]);
    assert!(said.contains("with its data in"), "{said}");
}

/// Waits until the cluster has exactly these numbers of voting monitors and servers, all up.
fn wait_for_members(machines: &Machines, monitors: usize, servers: usize) {
    wait_until("all members are up", SLOW, || {
        let status = machines.status(1).unwrap_or_default();
        let are_up = |list: &str, count: usize| {
            let is_up = |one: &serde_json::Value| one["state"] == "up" && one["role"] != "learner";
            status[list].as_array().is_some_and(|all| all.len() == count && all.iter().all(is_up))
        };
        if are_up("monitors", monitors) && are_up("servers", servers) {
            Ok(())
        } else {
            Err(status)
        }
    });
}

fn the_directory_of_the_only_monitor_is_lost() {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let root = cluster.root();
    let servers = ["server-1", "server-2", "server-3"].map(|name| root.join(name));
    let contents = Contents::write(&root, &cluster.mnt(), &servers);
    assert_refused(&root, &["--yes"], "needs no recovery");
    cluster.kill_everything();
    fs::remove_dir_all(root.join("monitor-1")).expect("removed");
    let up = Command::new(OKAPIFS).arg("up").arg(&root).arg("--detach").output().expect("run");
    assert!(!up.status.success() && text(&up).contains("okapifs recover"), "{}", text(&up));

    let (is_done, said) = recover(&root, &["--dry-run"]);
    assert!(is_done && said.contains("nothing was changed"), "{said}");
    assert_refused(&root, &[], "--yes");
    assert!(!root.join("client/tls/recovery").exists());
    have_recovered(&root, &[]);
    // That is as if the command had been interrupted just before its end.
    assert!(!have_recovered(&root, &[]).contains("authority"));
    cluster.let_monitors_change();
    cluster.up();
    contents.assert_recovered(&root, &cluster.mnt());
}

fn the_only_monitor_and_the_key_file_are_lost() {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let (root, mnt) = (cluster.root(), cluster.mnt());
    let other = cluster.add_mount();
    let lost_key = cluster.save_key();
    okapifs(&["volume", "create", "--encrypt"], &mnt.join("contents"));
    okapifs(&["volume", "create", "--encrypt-names", "--protect=1d"], &mnt.join("names"));
    shell(
        &mnt.join("names"),
        "mkdir -p a/b; echo x > a/b/$(printf %0255d 1); ln -s a l; cd a; seq 1100 | xargs touch",
    );
    shell(
        &mnt,
        &format!("echo x > contents/f; sync contents/f names/a/b/* names/a; touch '{MARKER}'"),
    );
    cluster.sync();
    wait_for_marker(&root.join("server-1"));
    cluster.down();
    fs::remove_dir_all(root.join("monitor-1")).expect("removed");
    assert!(have_recovered(&root, &[]).contains("okapifs volume delete"));
    cluster.let_monitors_change();
    cluster.up();
    wait_for("it takes writes", SLOW, || fs::write(other.join("probe"), "x").ok());
    // This write waits for the key, and its mount holds the file meanwhile.
    let waits = other.join("contents/waits");
    let waiting = std::thread::spawn(move || fs::write(waits, "x"));
    cluster.have_done(&["server", "allow-deleting", "--all"]);

    let refused = |words: &[&str], path: &Path, why: &str| {
        let output = cluster.okapifs(&[words, &[&path.to_string_lossy()]].concat());
        assert!(!output.status.success() && text(&output).contains(why), "{}", text(&output));
    };
    let new_key = root.with_file_name("new.key");
    std::thread::scope(|scope| {
        scope.spawn(|| refused(&["volume", "create", "--encrypt"], &mnt.join("new"), "are locked"));
        scope.spawn(|| refused(&["volume", "create"], &mnt.join("contents/new"), "are locked"));
        scope.spawn(|| {
            let source = mnt.join("names").display().to_string();
            refused(&["mirror", &source], &root.with_file_name("locked"), "okapifs status");
        });
        scope.spawn(|| {
            let copy = root.with_file_name("partial");
            fs::write(mnt.join("beside"), "plain").expect("written");
            refused(
                &["mirror", &mnt.to_string_lossy()],
                &copy,
                "cannot copy names: the encrypted volume is locked",
            );
            assert_eq!(fs::read(copy.join("beside")).expect("copied"), b"plain");
        });
        refused(&["key", "save"], &new_key, "okapifs volume delete");
    });
    refused(&["volume", "delete", "--yes"], &mnt.join("names"), "is protected");
    cluster.have_done(&["volume", "unprotect", "/names", "--yes"]);
    for name in ["names", "contents"] {
        okapifs(&["volume", "delete", "--yes"], &mnt.join(name));
    }
    waiting.join().expect("no panic").expect_err("its volume is gone");
    wait_until_ok(&root);
    cluster.have_done(&["key", "save", "--yes", &new_key.to_string_lossy()]);
    refused(&["key", "load"], Path::new(&lost_key), "not the key of this cluster");
    assert_back_to_normal(&root, &mnt);
    cluster.down();
    cluster.up();
    assert_eq!(shell(&other, "cat afterwards/file"), "text");
    cluster.assert_clean();
}

fn the_boot_disk_of_the_only_machine_is_lost() {
    let mut machines = Machines::new(600);
    let home = machines.home(1);
    okapifs(&["up", "--detach"], &home);
    okapifs(&["down"], &home);
    let disks = [1, 2, 3].map(|number| disk(&machines, number));
    let options = Vec::from_iter(disks.iter().flat_map(|disk| ["--disk", disk]));
    let servers = ["server-1", "server-2", "server-3"].map(|name| home.join(name));
    assert!(servers.iter().any(|server| server.join("backup/metadata").exists()), "`down` waits");
    for (server, disk) in servers.iter().zip(&disks) {
        let moved = Path::new(disk).join(server.file_name().expect("it has a name"));
        fs::rename(server, &moved).expect("moved");
        std::os::unix::fs::symlink(moved, server).expect("linked");
    }
    machines.start(1);
    wait_for_members(&machines, 1, 3);
    let contents = Contents::write(&home, &machines.mount(1), &servers);
    lose_boot_disk(&mut machines, 1);

    assert_refused(&home, &["--yes"], "--disk");
    // The second run is what follows a first one that was killed before it printed its advice.
    for _ in 0..2 {
        let said =
            have_recovered(&home, &[&options[..], &["--listen", &machines.host(1)]].concat());
        let advice = ["a new authority", "next: okapifs agent", "to a safe place", "okapifs join"];
        assert!(advice.iter().all(|words| said.contains(words)), "{said}");
    }
    machines.start(1);
    wait_for_members(&machines, 1, 3);
    contents.assert_recovered(&home, &machines.mount(1));
}

fn two_of_three_monitors_are_lost() {
    let (mut machines, contents) = three_machines();
    let (home, mnt) = (machines.home(1), machines.scratch().join("mnt1"));
    let mut database = File::create(mnt.join("database")).expect("created");
    database.sync_all().expect("synced");
    for number in 2..=3 {
        lose_boot_disk(&mut machines, number);
    }
    machines.wait_until_said(1, "okapifs recover");

    assert_refused(&home, &["--yes", "--silent", "host2"], "--silent host3");
    let said = have_recovered(&home, &["--silent", "host2", "--silent", "host3"]);
    assert!(said.contains("okapifs key load FILE"), "{said}");
    machines.wait_until_said(1, "read-only until most servers follow");
    assert_ne!(machines.status(1).expect("it answers")["servers"][2]["state"], "up");
    for number in 2..=3 {
        return_with_disk(&mut machines, number);
    }
    wait_for_members(&machines, 3, 3);
    let written = database.write_all(b"later").and_then(|()| database.sync_all());
    written.expect_err("a file that was open must not go on");
    // The mount has been there all the time.
    contents.assert_recovered(&home, &mnt);
}

fn all_three_monitors_are_lost() {
    let (mut machines, contents) = three_machines();
    // The recovery uses the first machine's backup, so no other server may see a later state.
    for number in 2..=3 {
        for name in ["agent".to_owned(), format!("server-host{number}")] {
            let file = fs::read(machines.home(number).join(format!("run/{name}.json")));
            let process: serde_json::Value =
                serde_json::from_slice(&file.expect("read")).expect("JSON");
            send(process["pid"].as_u64().expect("a pid") as u32, libc::SIGSTOP);
        }
    }
    let backup = Path::new(&disk(&machines, 1)).join("server-1/backup/metadata");
    let backup_bytes = || fs::metadata(&backup).expect("it exists").len();
    let before = backup_bytes();
    let (home, old_token) = (machines.home(1), machines.token(&[]));
    wait_for("the backup has the token", SLOW, || (backup_bytes() != before).then_some(()));
    for number in 1..=2 {
        lose_boot_disk(&mut machines, number);
    }
    machines.kill(3);
    fs::remove_dir_all(machines.home(3).join(MONITORS[2])).expect("removed");

    have_recovered(
        &home,
        &["--disk", &disk(&machines, 1), "--silent", "host2", "--silent", "host3"],
    );
    machines.start(1);
    machines.wait_until_said(1, "read-only until most servers follow");
    let stranger = machines.scratch().join("stranger");
    let joined = Command::new(OKAPIFS).args(old_token).arg("--dir").arg(stranger).output();
    assert!(!joined.expect("run").status.success(), "a token from before still works");
    return_with_disk(&mut machines, 2);
    let command = machines.token(&[]);
    machines.join_as(3, &command, &[]);
    machines.wait_until_said(3, WRITABLE);
    machines.have_done(3, &["monitor", "add"]);
    wait_for_members(&machines, 3, 3);
    contents.assert_recovered(&home, &machines.mount(3));
}

fn a_reinstalled_machine_keeps_its_data() {
    let (mut machines, contents) = three_machines();
    let shards = Path::new(&disk(&machines, 3)).join("server-host3/shards");
    let inodes =
        || success(Command::new("find").arg(&shards).args(["-type", "f", "-printf", "%i %p\n"]));
    let before = inodes();
    lose_boot_disk(&mut machines, 3);
    machines.wait_until_said(1, "is down or cut off");

    return_with_disk(&mut machines, 3);
    machines.wait_until_said(3, "okapifs machine remove id:host3");
    machines.have_done(3, &["machine", "remove", "id:host3", "--yes"]);
    wait_for_members(&machines, 3, 3);
    let (after, events) = (inodes(), machines.have_done(1, &["events"]));
    assert!(!before.is_empty() && before.lines().all(|shard| after.contains(shard)), "{after}");
    assert!(!events.contains("rebuild"), "{events}");
    // Every stripe now needs its shard from that disk.
    machines.kill(2);
    assert_same(&contents.tree, &machines.mount(3).join("tree"));
    machines.start(2);
    wait_for_members(&machines, 3, 3);
    contents.assert_intact(&machines.home(3), &machines.scratch().join("mnt3"));
    assert_back_to_normal(&machines.home(3), &machines.scratch().join("mnt3"));
}

fn monitors_that_were_only_switched_off_stop() {
    let (mut machines, contents) = three_machines();
    let home = machines.home(1);
    (1..=3).for_each(|number| machines.kill(number));
    let wait_until_retired = |machines: &Machines, number: usize| {
        let log = machines.home(number).join(format!("logs/{}.log", MONITORS[number - 1]));
        wait_for("the old monitor stops", SLOW, || {
            fs::read_to_string(&log).ok()?.contains("retired by `okapifs recover`").then_some(())
        });
    };

    have_recovered(&home, &["--silent", "host2", "--silent", "host3"]);
    machines.start(2);
    machines.start(1);
    wait_until_retired(&machines, 2);
    machines.wait_until_said(1, WRITABLE);
    let (mnt, data) = (machines.mount(2), Random::new(2).bytes(3 << 20));
    write_synced(&mnt.join("acknowledged"), &data).expect("written");

    // The new monitor is away when the last old one returns.
    machines.kill(1);
    machines.start(3);
    wait_until_retired(&machines, 3);
    machines.start(1);
    wait_for_members(&machines, 1, 3);
    let mnt = machines.mount(3);
    assert!(fs::read(mnt.join("acknowledged")).expect("read") == data);
    add_monitors(&machines);
    contents.assert_recovered(&home, &mnt);
}

fn a_machine_leaves_a_rival_recovery() {
    let (mut machines, contents) = three_machines();
    (1..=3).for_each(|number| machines.kill(number));
    have_recovered(&machines.home(3), &["--silent", &machines.host(1), "--silent", "host2"]);
    have_recovered(&machines.home(1), &["--silent", "host2", "--silent", "host3"]);
    (1..=2).for_each(|number| machines.start(number));
    machines.wait_until_said(1, WRITABLE);
    machines.start(3);
    machines.wait_until_said(3, "read-only until most servers follow");

    let command = machines.token(&[]);
    assert!(machines.join_as(3, &command, &[]).contains("joined the recovered cluster again"));
    machines.kill(3);
    machines.start(3);
    wait_for_members(&machines, 1, 3);
    add_monitors(&machines);
    contents.assert_recovered(&machines.home(1), &machines.mount(3));
}

fn a_newer_backup_that_returns_in_time_is_not_lost() {
    let (mut machines, contents) = three_machines();
    let home = machines.home(1);
    machines.kill(1);
    write_synced(&machines.mount(2).join("later"), b"text").expect("written");
    let (token, stranger) =
        (["token", "new", "--role", "client"], machines.scratch().join("stranger"));
    let token = success(Command::new(OKAPIFS).args(token).arg("--cluster").arg(machines.home(2)));
    okapifs(&["join", &machines.host(2), token.trim(), "--name", "stranger", "--dir"], &stranger);
    // This waits for the backups.
    machines.have_done(2, &["client", "revoke", "stranger", "--yes"]);
    for number in 2..=3 {
        machines.kill(number);
        fs::remove_dir_all(machines.home(number).join(MONITORS[number - 1])).expect("removed");
    }

    have_recovered(&home, &["--silent", "host2", "--silent", "host3"]);
    (1..=3).for_each(|number| machines.start(number));
    machines.wait_until_said(1, "run `okapifs recover` again");
    wait_for_members(&machines, 1, 3);
    have_recovered(&home, &[]);
    machines.wait_until_said(1, WRITABLE);
    let mnt = machines.mount(1);
    assert_eq!(fs::read(mnt.join("later")).expect("read"), b"text");
    let events = Command::new(OKAPIFS).args(["events", "--cluster"]).arg(stranger).output();
    assert!(!events.expect("run").status.success(), "the revoked client is back");
    add_monitors(&machines);
    contents.assert_recovered(&home, &mnt);
}
