//! Tests the commands, and the promises about space, in clusters with fast servers.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::common::cluster::{Cluster, OKAPIFS, pids_in, send, success};
use crate::common::disks::SmallDisk;
use crate::common::files::{Random, copy};
use crate::common::mounts::shell;
use crate::common::nodes::{Machines, SLOW};
use crate::common::runner::{only_if_long, tests};
use crate::common::{stays, wait_for, wait_until};
use crate::recover::{
    MARKER, MONITORS, WRITABLE, disk, have_recovered, lose_boot_disk, wait_for_marker,
    wait_until_ok, write_synced,
};
use crate::rescue::rescue;

tests![
    monitors_keep_their_space_while_another_program_fills_the_ssds,
    five_times_their_capacity_passes_through_without_a_janitor,
    fast_servers_are_added_lost_and_drained,
    the_hard_disks_alone_open_a_recovered_cluster,
];

const MAIN: [&str; 3] = ["server-1", "server-host2", "server-host3"];
const FAST: [&str; 3] = ["server-2", "server-host2-2", "server-host3-2"];
/// The sizes of a file that is packed, one that is spread over three SSDs, and a streamed one.
const SIZES: [usize; 3] = [3000, 700 << 10, 4 << 20];

fn contents(bytes: usize) -> Vec<u8> {
    Random::scrambled(bytes as u64).bytes(bytes)
}

/// Returns how many of a file's shards `where` marks as fast.
fn fast_shards(file: &Path) -> usize {
    success(Command::new(OKAPIFS).arg("where").arg(file)).matches(", fast)").count()
}

/// Writes a file of each size, until they have these numbers of fast shards. A mount learns of a
/// changed server only after a moment.
fn write_files(dir: &Path, expected: [usize; 3]) {
    fs::create_dir(dir).expect("created");
    for (bytes, expected) in SIZES.into_iter().zip(expected) {
        let file = dir.join(bytes.to_string());
        wait_until(&format!("{} has {expected} fast shards", file.display()), SLOW, || {
            write_synced(&file, &contents(bytes)).expect("written");
            let found = fast_shards(&file);
            if found == expected { Ok(()) } else { Err(found) }
        });
    }
}

fn intact_files(dir: &Path) -> [bool; 3] {
    SIZES.map(|bytes| fs::read(dir.join(bytes.to_string())).is_ok_and(|it| it == contents(bytes)))
}

/// Returns a figure of each fast server in the status.
fn of_fast(status: &Value, figure: &str) -> Vec<u64> {
    let servers = status["servers"].as_array().expect("a list").iter();
    let fast = servers.filter(|server| server["class"] == "+fast");
    fast.map(|server| server[figure].as_u64().expect("a number")).collect()
}

/// Fast servers would take nothing if the build machine's own disk were four fifths full.
fn on_empty_disk() -> Machines {
    let mut machines = Machines::new(600);
    let scratch = machines.scratch().to_owned();
    machines.mount_disk(&scratch, 8 << 10);
    machines
}

fn init_with_ssd(machines: &mut Machines) {
    machines.init_with(&["--fast", "--disk", &disk(machines, 1)]);
}

fn join_with_ssd(machines: &mut Machines, number: usize) {
    let command = machines.token(&[]);
    machines.join_as(number, &command, &["--fast", "--disk", &disk(machines, number)]);
}

/// Starts three machines with a fast server on each boot disk, and returns a mount.
fn start_three(machines: &mut Machines) -> PathBuf {
    init_with_ssd(machines);
    (2..=3).for_each(|number| join_with_ssd(machines, number));
    machines.wait_for(1, &MONITORS, 6);
    machines.mount(1)
}

fn assert_refused(machines: &Machines, words: &[&str], why: &str) {
    let (is_done, said) = machines.run(1, words);
    assert!(!is_done && said.contains(why), "{words:?}: {said}");
}

fn wait_until_done(machines: &Machines, words: &[&str]) {
    wait_until(&words.join(" "), SLOW, || {
        let (is_done, said) = machines.run(1, words);
        if is_done { Ok(()) } else { Err(said) }
    });
}

fn fast_servers_are_added_lost_and_drained() {
    let mut machines = on_empty_disk();
    init_with_ssd(&mut machines);
    machines.wait_until_said(1, "fewer than 2 machines have one: run `okapifs server add --fast`");
    join_with_ssd(&mut machines, 2);
    machines.join(&machines.token(&[]), &["--disk", &disk(&machines, 3)]);
    machines.wait_for(1, &MONITORS, 5);
    let mnt = machines.mount(1);
    write_files(&mnt.join("two"), [2, 2, 0]);
    assert!(machines.have_done(3, &["server", "add", "--fast"]).contains("now holds data"));
    write_files(&mnt.join("three"), [2, 3, 0]);
    let said = machines.wait_until_said(1, "any 1 of 3 machines can fail");
    let is_fullness = |line: &str| line.starts_with("fast servers: ") && line.ends_with(" used");
    assert!(said.lines().any(is_fullness), "{said}");
    assert_commands_know_fast_servers(&machines);

    let ssd = machines.home(3).join(FAST[2]);
    fs::rename(&ssd, machines.scratch().join("dead")).expect("renamed");
    pids_in(&ssd).into_iter().for_each(|pid| send(pid, libc::SIGKILL));
    write_files(&mnt.join("degraded"), [2, 2, 0]);
    machines.wait_until_said(1, "all its data has been rebuilt");
    machines.wait_until_said(1, " 0 at risk, 0 shards missing");
    machines.have_done(1, &["server", "remove", FAST[2], "--yes"]);

    join_with_ssd(&mut machines, 4);
    machines.wait_for(1, &MONITORS, 7);
    let said = machines.have_done(1, &["machine", "remove", "host2", "--yes"]);
    assert!(said.contains(&format!("removed {}", FAST[1])), "{said}");
    machines.kill(2);

    let remaining = [FAST[0], "server-host4-2"];
    for name in remaining {
        machines.have_done(1, &["server", "drain", name]);
        machines.wait_until_said(1, "fewer than 2 machines have one in service");
    }
    write_files(&mnt.join("drained"), [0, 0, 0]);
    for name in remaining {
        wait_until_done(&machines, &["server", "remove", name, "--yes"]);
    }
    assert!(!machines.wait_until_said(1, "health ok").contains("fast"));
    let cold = machines.mount(3);
    for name in ["two", "three", "degraded", "drained"] {
        assert_eq!(intact_files(&cold.join(name)), [true; 3], "{name}");
    }
    machines.have_done(1, &["check", "--data"]);
}

fn assert_commands_know_fast_servers(machines: &Machines) {
    assert_refused(machines, &["server", "add", "--fast"], "for another SSD, pass --disk");
    assert_refused(machines, &["server", "class", FAST[1], "ssd"], "keeps its class");
    assert_refused(machines, &["server", "class", MAIN[1], "+fast"], "invalid value");
    assert!(!machines.have_done(1, &["server", "class", "host2", "none"]).contains(FAST[1]));
    wait_until_done(machines, &["safe-to-stop", "host2"]);
    assert_refused(machines, &["safe-to-stop", FAST[0], FAST[1]], "/two/3000");
    assert_refused(machines, &["safe-to-stop", MAIN[0], MAIN[1]], "write");

    // All servers share one filesystem here. A fast server gives way, so it takes no share of it.
    let status = machines.status(1).expect("it answers");
    let space = rustix::fs::statvfs(machines.scratch()).expect("measured");
    let servers = status["servers"].as_array().into_iter().flatten();
    let main = servers.filter(|server| server["class"].is_null());
    let main_bytes = main.filter_map(|server| server["capacity_bytes"].as_u64()).min();
    assert!(main_bytes > Some(space.f_bavail * space.f_frsize / 3 * 2), "{status}");
}

fn the_hard_disks_alone_open_a_recovered_cluster() {
    let mut machines = on_empty_disk();
    let mnt = start_three(&mut machines);
    write_files(&mnt.join("files"), [2, 3, 0]);
    write_synced(&mnt.join(MARKER), b"").expect("written");
    let homes = |names: [&str; 3]| [1, 2, 3].map(|it| machines.home(it).join(names[it - 1]));
    let (main, fast) = (homes(MAIN), homes(FAST));
    wait_for_marker(&main[0]);
    (1..=3).rev().for_each(|number| machines.kill(number));
    assert!(fast.iter().all(|home| !home.join("backup/metadata").exists()));

    let out = machines.scratch().join("partial");
    let (code, said) = rescue(&main, &["--out"], &out);
    assert_eq!((code, intact_files(&out.join("files"))), (Some(1), [false, false, true]), "{said}");
    let out = machines.scratch().join("complete");
    let (code, said) = rescue(&[&main[..2], &fast[..2]].concat(), &["--out"], &out);
    assert_eq!((code, intact_files(&out.join("files"))), (Some(0), [true; 3]), "{said}");

    let saved = [1, 2].map(|number| machines.scratch().join(format!("saved{number}")));
    for (home, saved) in fast.iter().zip(&saved) {
        fs::create_dir(saved).expect("created");
        copy(home, saved);
    }
    (1..=3).for_each(|number| lose_boot_disk(&mut machines, number));
    let options = ["--disk", &disk(&machines, 1), "--silent", "host2", "--silent", "host3"];
    let said = have_recovered(&machines.home(1), &options);
    assert!(said.contains("The fast servers among them hold data"), "{said}");
    machines.start(1);
    machines.wait_until_said(1, "still waits for server-host2 and server-host3: ");
    machines.join_as(2, &machines.token(&[]), &["--disk", &disk(&machines, 2)]);
    machines.wait_until_said(1, WRITABLE);
    join_with_ssd(&mut machines, 3);
    machines.have_done(1, &["server", "add", "--fast"]);
    let mnt = machines.mount(1);
    write_files(&mnt.join("afterwards"), [2, 2, 0]);
    let streamed = fs::read(mnt.join(format!("files/{}", SIZES[2])));
    assert!(streamed.expect("read") == contents(SIZES[2]));
    assert_refused(&machines, &["check"], "/files/3000");
    for (number, saved) in (1..).zip(&saved) {
        machines.have_done(number, &["server", "add", "--disk", &saved.to_string_lossy()]);
    }
    assert_eq!(intact_files(&mnt.join("files")), [true; 3]);
}

/// Returns the names and contents of 4 MiB of small files.
fn batch(number: u64) -> impl Iterator<Item = (String, Vec<u8>)> {
    let mut random = Random::scrambled(number);
    (0..32).map(move |file| (format!("{number}/{file}"), random.bytes(128 << 10)))
}

/// The first files are synced one by one, so that their shards are packed.
fn write_batch(mnt: &Path, number: u64) {
    fs::create_dir(mnt.join(number.to_string())).expect("created");
    for (index, (name, data)) in batch(number).enumerate() {
        let file = mnt.join(name);
        if index < 2 { write_synced(&file, &data) } else { fs::write(file, data) }
            .expect("written");
    }
    success(Command::new(OKAPIFS).arg("sync").arg(mnt));
}

fn assert_batches(mnt: &Path, count: u64) {
    for (name, data) in (0..count).flat_map(batch) {
        assert!(fs::read(mnt.join(&name)).expect("read") == data, "{name}");
    }
}

fn five_times_their_capacity_passes_through_without_a_janitor() {
    const SSD_MIB: u32 = 40;
    const CAPACITY_MIB: u64 = SSD_MIB as u64 / 5 * 4;
    const BATCHES: u64 = 5 * 3 * CAPACITY_MIB / 4;
    const PACED_BATCHES: u64 = BATCHES / 5;
    only_if_long("it writes 480 MiB of small files");
    let mut cluster = Cluster::new(3, 2, 1);
    (4..=6).for_each(|_| cluster.have_done(&["server", "add", "--fast"]));
    cluster.down();
    let ssds = ["server-4", "server-5", "server-6"]
        .map(|name| SmallDisk::under(&cluster.root().join(name), SSD_MIB));
    let (mnt, cold) = (cluster.mnt(), cluster.add_mount());
    cluster.wait_healthy();
    send(cluster.unit_pid("janitor"), libc::SIGKILL);
    write_files(&mnt.join("old"), [2, 3, 0]);
    let version = wait_for("the history has the files", SLOW, || {
        // A snapshot is made only before a change.
        fs::write(mnt.join("touched"), "text").expect("written");
        let snapshots = fs::read_dir(mnt.join(".snapshot")).ok()?;
        let mut versions = snapshots.map(|entry| entry.expect("read").path().join("old"));
        versions.find(|version| intact_files(version) == [true; 3])
    });
    fs::remove_dir_all(mnt.join("old")).expect("removed");

    let settle_at = |percent: RangeInclusive<u64>| {
        wait_until(&format!("the fast servers are {percent:?} % full"), SLOW, || {
            let used = of_fast(&cluster.status(), "used_bytes");
            let is_settled = |bytes: &u64| percent.contains(&(bytes * 100 / (CAPACITY_MIB << 20)));
            if used.iter().all(is_settled) { Ok(()) } else { Err(format!("{used:?}")) }
        });
    };
    // A stripe that one full server refuses can leave garbage on the others, whose usage then falls
    // further after the moves have ended. So the lower mark is checked before any is refused.
    for number in 0..PACED_BATCHES {
        wait_for("the fast servers have space for a batch", SLOW, || {
            ssds.iter().all(|ssd| ssd.free() > u64::from(SSD_MIB << 20) / 3).then_some(())
        });
        write_batch(&mnt, number);
    }
    settle_at(60..=80);
    (PACED_BATCHES..BATCHES).for_each(|number| write_batch(&mnt, number));
    settle_at(0..=80);
    assert_eq!(fast_shards(&mnt.join("0/0")), 0, "the oldest shards have moved down");
    write_files(&mnt.join("new"), [2, 3, 0]);
    assert_ne!(cluster.unit("janitor")["state"], "up");
    let events = cluster.events();
    assert!(!events.contains("history-dropped") && !events.contains("full"), "{events}");
    assert_eq!(intact_files(&cold.join(version.strip_prefix(&mnt).expect("below"))), [true; 3]);
    assert_batches(&cold, BATCHES);
    cluster.assert_clean();
}

fn monitors_keep_their_space_while_another_program_fills_the_ssds() {
    const SSD_MIB: u32 = 256;
    const GROWTH_MIB_PER_SECOND: u32 = 2;
    only_if_long("the other program takes two minutes");
    let mut machines = Machines::new(600);
    (1..=3).for_each(|number| machines.mount_disk(&machines.home(number), SSD_MIB));
    let mnt = start_three(&mut machines);
    let (status, mut batches) = (|| machines.status(1).expect("it answers"), 0);
    wait_for("shards fill half of each SSD", 10 * SLOW, || {
        write_batch(&mnt, batches);
        batches += 1;
        let half = u64::from(SSD_MIB / 2) << 20;
        of_fast(&status(), "used_bytes").iter().all(|bytes| *bytes > half).then_some(())
    });

    for second in 1..=SSD_MIB / 4 * 3 / GROWTH_MIB_PER_SECOND {
        let mib = second * GROWTH_MIB_PER_SECOND;
        for number in 1..=3 {
            shell(&machines.home(number), &format!("fallocate -l {mib}M ballast"));
        }
        stays("the monitors have space", Duration::from_secs(1), || {
            write_synced(&mnt.join("busy"), &contents(SIZES[0])).expect("written");
            let status = status();
            let mut monitors = status["monitors"].as_array().expect("a list").iter();
            monitors.all(|monitor| monitor["room"] == "enough")
        });
    }
    wait_until_ok(&machines.home(1));
    assert_batches(&machines.mount(2), batches);
    machines.have_done(1, &["check", "--data"]);
}
