//! Follows an operator from the alert about a dead disk or a blocked port back to a healthy
//! cluster. Each machine has its own network namespace.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::fs::{major, minor};
use tempfile::TempPath;

use crate::common::cluster::{Cluster, success, text};
use crate::common::disks::{shut_down, unmount};
use crate::common::files::Random;
use crate::common::mounts::shell;
use crate::common::nodes::{Machines, SLOW};
use crate::common::programs::{Programs, Waits};
use crate::common::runner::{only_if_long, tests};
use crate::common::wait_until;

tests![
    ext4_is_replaced_on_three_machines: Waits,
    xfs_is_replaced_on_four_machines: Waits,
    xfs_is_replaced_on_three_machines: Waits,
    ext4_is_replaced_on_four_machines: Waits,
    a_dead_ssd_is_still_blamed_after_restarts: Waits,
    check_names_the_files_on_dead_disks: Waits,
    a_blocked_port_is_reported_until_it_opens: Waits,
    a_dead_boot_disk_is_not_blamed_on_the_data_disk: Waits,
    check_notices_a_truncated_pack: Quick,
    check_notices_removed_shard_files,
    a_new_disk_that_was_not_mounted_is_pointed_out,
    the_drives_serial_number_is_shown,
];

const ALERT_TIMEOUT: Duration = Duration::from_secs(60);
const MONITORS: [&str; 3] = ["monitor-1", "monitor-host2", "monitor-host3"];

fn ext4_is_replaced_on_three_machines() {
    replace_dead_disk("ext4", 3);
}

fn xfs_is_replaced_on_four_machines() {
    replace_dead_disk("xfs", 4);
}

fn xfs_is_replaced_on_three_machines() {
    only_if_long("other tests cover XFS and three machines");
    replace_dead_disk("xfs", 3);
}

fn ext4_is_replaced_on_four_machines() {
    only_if_long("other tests cover ext4 and four machines");
    replace_dead_disk("ext4", 4);
}

/// The last machine's disk dies, and is replaced as docs/servers.md describes.
fn replace_dead_disk(filesystem: &str, last: usize) {
    let mut machines = Machines::in_namespaces(last);
    let (disk, server) = (machines.format_disk("disk", filesystem), format!("server-host{last}"));
    start(&mut machines, last, &["--disk", &disk]);
    let script = format!("#!/bin/sh\ncat >> {}/alerts", machines.scratch().display());
    fs::write(machines.scratch().join("notify"), script).expect("written");
    shell(
        machines.scratch(),
        r#"chmod +x notify; touch alerts; echo "notify = '$PWD/notify'" >> host1/agent/agent.toml"#,
    );
    let (mnt, data) = (machines.mount(1), Random::new(1).bytes(1 << 20));
    let programs = keep_writing(&mnt);
    let file = write_to_last_machine(&machines, last, &mnt, &data);
    let device = success(Command::new("findmnt").args(["-no", "SOURCE", &disk]));

    shut_down(&disk);
    let alert = format!(
        "the disk of server {server} on machine host{last} (mounted at {disk}, device {}) has failed",
        device.trim()
    );
    wait_until(&alert, ALERT_TIMEOUT, || {
        let alerts = fs::read_to_string(machines.scratch().join("alerts")).expect("read");
        assert_no_wrong_advice(&alerts);
        if alerts.contains(&alert) { Ok(()) } else { Err(alerts) }
    });
    assert_no_wrong_advice(&machines.have_done(last, &["status"]));

    let remove_link = || fs::remove_file(machines.home(last).join(&server)).expect("removed");
    if last == 3 {
        let why = machines.have_done(1, &["why", &file]);
        assert!(why.contains("cannot lose another server") && why.contains(&alert), "{why}");
        assert_no_wrong_advice(&why);
        assert!(!machines.run(1, &["safe-to-stop", "host2"]).0);
        remove_link();
        unmount(&disk);
    } else {
        // Four machines need no new disk for the rebuild, so the removal can come first.
        remove_when_rebuilt(&machines, &server);
        unmount(&disk);
        remove_link();
    }
    machines.format_disk("disk", filesystem);
    machines.have_done(last, &["server", "add", "--disk", &disk]);
    if last == 3 {
        remove_when_rebuilt(&machines, &server);
    }
    machines.wait_for(1, &MONITORS, last);
    wait_until_healthy(&machines);
    programs.finish();
    assert_no_wrong_advice(&machines.have_done(last, &["status"]));
    machines.have_done(1, &["check", "--data"]);
    let name = Path::new(&file).file_name().expect("a name");
    assert!(fs::read(machines.mount(2).join(name)).expect("read") == data);
}

/// The first shard stays readable, so the disk seems to work.
fn check_notices_a_truncated_pack() {
    let cluster = Cluster::new(3, 2, 1);
    shell(
        &cluster.mnt(),
        "for name in a b c; do head -c 100K /dev/urandom > $name; sync $name; done",
    );
    shell(&cluster.root(), "truncate --size 80K server-2/packs/*.pack");
    let output = cluster.okapifs(&["check"]);
    assert!(!output.status.success() && text(&output).contains("/c"), "{}", text(&output));
}

/// The first shard of each server stays, so its disk seems to work.
fn check_notices_removed_shard_files() {
    let cluster = Cluster::new(3, 2, 1);
    let write = |name| format!("head -c 4M /dev/urandom > {name}; sync {name}");
    shell(&cluster.mnt(), &write("first"));
    shell(&cluster.root(), "ls server-*/shards/*/*.shard > ../kept");
    shell(&cluster.mnt(), &write("'two\nlines'"));
    shell(&cluster.root(), "ls server-*/shards/*/*.shard | grep -vxFf ../kept | xargs rm");
    let output = cluster.okapifs(&["check"]);
    let said = text(&output);
    assert!(!output.status.success() && said.contains("CANNOT BE READ"), "{said}");
    assert!(said.contains(r#"files: "/two\nlines""#), "{said}");
}

/// The servers keep running, and their indexes still list every shard.
fn check_names_the_files_on_dead_disks() {
    let mut machines = Machines::in_namespaces(3);
    let disks = ["second", "third"].map(|name| machines.format_disk(name, "ext4"));
    machines.init();
    for disk in &disks {
        machines.join(&machines.token(&[]), &["--disk", disk]);
    }
    machines.wait_for(1, &MONITORS, 3);
    wait_until_healthy(&machines);
    write_to_last_machine(&machines, 3, &machines.mount(1), &Random::new(1).bytes(1 << 20));
    machines.have_done(1, &["check"]);

    disks.iter().for_each(|disk| shut_down(disk));
    let assert_reported = |when: &str| {
        let (is_right, said) = machines.run(1, &["check"]);
        assert!(!is_right && said.contains("/file"), "{when}: {said}");
    };
    assert_reported("at once");
    for server in ["server-host2", "server-host3"] {
        machines.wait_until_said(1, &format!("the disk of server {server}"));
    }
    assert_reported("after the servers have noticed");
}

/// The SSD holds a fast server and a monitor. Neither can start, so only the agent knows why.
fn a_dead_ssd_is_still_blamed_after_restarts() {
    let mut machines = Machines::in_namespaces(3);
    let ssd = machines.format_disk("ssd", "xfs");
    start(&mut machines, 3, &[]);
    let (add, fast) = (["server", "add", "--fast", "--disk", &ssd], "server-host3-2");
    machines.have_done(3, &add);
    machines.wait_for(1, &MONITORS, 4);
    machines.kill(3);
    shell(&machines.home(3), &format!("mv monitor-host3 {ssd}; ln -s {ssd}/monitor-host3"));
    shut_down(&ssd);
    machines.start(3);

    machines.wait_until_said(3, "the disk of monitor monitor-host3");
    machines.wait_until_said(3, "server add --fast");
    wait_until("the other server is back", SLOW, || {
        let status = machines.status(1).unwrap_or_default();
        let servers = status["servers"].as_array().into_iter().flatten();
        (servers.filter(|server| server["state"] == "up").count() == 3).then_some(()).ok_or(status)
    });
    assert_no_wrong_advice(&machines.wait_until_said(3, &format!("the disk of server {fast}")));
    let (is_added, refusal) = machines.run(3, &add);
    assert!(!is_added && refusal.contains("that disk has failed"), "{refusal}");

    shell(&machines.home(3), &format!("rm {fast} monitor-host3"));
    unmount(&ssd);
    machines.format_disk("ssd", "ext4");
    machines.have_done(3, &add);
    remove_when_rebuilt(&machines, fast);
    machines.have_done(3, &["monitor", "replace", "monitor-host3"]);
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host3-2"], 4);
    wait_until_healthy(&machines);
}

/// The server's own heartbeats pass the firewall.
fn a_blocked_port_is_reported_until_it_opens() {
    let mut machines = Machines::in_namespaces(3);
    start(&mut machines, 3, &[]);
    write_to_last_machine(&machines, 3, &machines.mount(1), &Random::new(1).bytes(1 << 20));
    machines.net().block_port(3, 7002);
    let words = format!("cannot reach server server-host3 at {}:7002", machines.host(3));
    assert_no_wrong_advice(&machines.wait_until_said(1, &words));
    assert!(!machines.run(1, &["safe-to-stop", "host2"]).0);
    machines.net().heal();
    wait_until_healthy(&machines);
    machines.have_done(1, &["safe-to-stop", "host2"]);
}

fn a_new_disk_that_was_not_mounted_is_pointed_out() {
    let mut machines = Machines::new(0);
    let disk = machines.format_disk("disk", "ext4");
    machines.init_with(&["--disk", &disk]);
    let forgotten = shell(machines.scratch(), "mkdir new; printf %s $PWD/new");
    let said = machines.have_done(1, &["server", "add", "--disk", &forgotten]);
    let is_on_system_disk = shell(machines.scratch(), "stat -c %m new") == "/\n";
    assert_eq!(said.contains("is on the system disk"), is_on_system_disk, "{said}");
}

/// Only NVMe and virtio drives have such a file. On others, any answer passes.
/// A loop device has no serial number, so the test gives it one in udev's database.
fn the_drives_serial_number_is_shown() {
    let mut machines = Machines::new(0);
    let device = fs::metadata(machines.format_disk("host1", "ext4")).expect("mounted").dev();
    let entry = format!("/run/udev/data/b{}:{}", major(device), minor(device));
    fs::create_dir_all("/run/udev/data").expect("made");
    fs::write(&entry, "E:ID_SERIAL_SHORT=WD-4711\n").expect("written");
    let _removed_at_the_end = TempPath::try_from_path(entry).expect("an absolute path");
    machines.init();
    wait_until("the list shows the serial number", SLOW, || {
        let list = machines.have_done(1, &["machine", "list"]);
        if list.contains("WD-4711") { Ok(()) } else { Err(list) }
    });
}

/// The server reaches its disk through a link on the boot disk, so its own verdict is wrong.
fn a_dead_boot_disk_is_not_blamed_on_the_data_disk() {
    let mut machines = Machines::in_namespaces(3);
    let (boot, data) = (machines.format_disk("host3", "xfs"), machines.format_disk("data", "ext4"));
    start(&mut machines, 3, &["--disk", &data]);
    shut_down(&boot);
    machines.wait_until_said(1, "the disk of monitor monitor-host3");
    let said = machines.wait_until_said(1, "server server-host3 is down");
    assert!(said.contains(&format!("holds {boot} has failed")) && !said.contains(&data), "{said}");
    assert_no_wrong_advice(&said);
}

fn start(machines: &mut Machines, count: usize, options_of_last: &[&str]) {
    machines.init();
    for number in 2..=count {
        machines.join(&machines.token(&[]), if number == count { options_of_last } else { &[] });
    }
    machines.wait_for(1, &MONITORS, count);
    wait_until_healthy(machines);
}

/// Returns the path of a file that has a shard on the last machine.
fn write_to_last_machine(machines: &Machines, last: usize, mnt: &Path, data: &[u8]) -> String {
    let path = format!("{}/file", mnt.display());
    wait_until("the last machine has a shard", SLOW, || {
        write_synced(Path::new(&path), data);
        let places = machines.have_done(1, &["where", &path]);
        if places.contains(&machines.host(last)) { Ok(()) } else { Err(places) }
    });
    path
}

/// Starts a program that fails the test if it gets an error. It leaves the CPU to other tests.
fn keep_writing(mnt: &Path) -> Programs {
    let mut programs = Programs::new(mnt, "programs");
    programs.start("writer", |home, rounds| {
        let mut waits = Waits::default();
        let (path, data) =
            (|round| home.join(format!("{round}")), |it| Random::new(it).bytes(70_000));
        for round in rounds {
            waits.measure("write", || write_synced(&path(round), &data(round)));
            assert!(fs::read(path(round / 2)).expect("read") == data(round / 2));
            std::thread::sleep(Duration::from_millis(500));
        }
        waits
    });
    programs
}

fn write_synced(path: &Path, data: &[u8]) {
    let mut file = File::create(path).expect("created");
    file.write_all(data).expect("written");
    file.sync_all().expect("synced");
}

fn remove_when_rebuilt(machines: &Machines, server: &str) {
    machines.wait_until_said(1, ", 0 shards missing");
    machines.have_done(1, &["server", "remove", server]);
}

fn wait_until_healthy(machines: &Machines) {
    wait_until("the health is ok", SLOW, || {
        let status = machines.status(1).unwrap_or_default();
        if status["health"] == "ok" { Ok(()) } else { Err(status) }
    });
}

fn assert_no_wrong_advice(said: &str) {
    for wrong in ["start it", "start the process", "mount it", "needs correcting"] {
        assert!(!said.to_lowercase().contains(wrong), "{wrong:?} is in: {said}");
    }
}
