//! Tests of the monitors' high availability: programs on a mount keep running through process and
//! network failures.

use std::fs;
use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, OKAPIFS, send, success, text};
use crate::common::disks::SmallDisk;
use crate::common::files::{Random, make_tree};
use crate::common::load;
use crate::common::runner::{long, tests};
use crate::common::{wait_for, wait_until};

/// What is promised of operations that wait for a new leader, on a machine with nothing else to do.
const PROMISED: Duration = Duration::from_secs(3);
/// What is asked of a busy one.
const FAILOVER: Duration = Duration::from_secs(6);
/// Rounds of the programs that are at work: about a second's, when nothing is wrong.
const A_WHILE: u64 = 100;

tests![
    programs_go_on_while_leaders_are_killed: QuietIfLong,
    programs_go_on_while_leaders_hang: QuietIfLong,
    processes_killed_at_random_under_load_are_restarted,
    a_mount_goes_on_with_monitors_that_came_later,
    monitors_survive_full_disks_without_restarting,
];

fn programs_go_on_while_leaders_are_killed() {
    programs_go_on_while_leaders_end(libc::SIGKILL);
}

fn programs_go_on_while_leaders_hang() {
    programs_go_on_while_leaders_end(libc::SIGSTOP);
}

/// The leader ends again and again while programs run; its agent brings it back.
fn programs_go_on_while_leaders_end(signal: i32) {
    let cluster = Cluster::of_monitors(3);
    let source = cluster.scratch().join("source");
    make_tree(&source, if long() { 800 } else { 150 }, 4, 3);
    let (times, every) = if long() { (9, Duration::from_secs(20)) } else { (2, Duration::ZERO) };
    let load = load::start(&cluster.mnt(), "load", &source);
    for _ in 0..times {
        let next = Instant::now() + every;
        // Started again at once, the same monitor may win the next election.
        let leader = || cluster.unit_pid(&cluster.leader());
        let ended = leader();
        send(ended, signal);
        wait_for("another process leads", Duration::from_secs(10), || {
            (leader() != ended).then_some(())
        });
        // The next death is not to take the majority.
        cluster.wait_healthy();
        load.work_on(A_WHILE);
        while Instant::now() < next {
            load.work_on(A_WHILE);
        }
    }
    let waits = load.finish();
    println!("leaders ended by signal {signal}: {waits}");
    assert!(waits.longest() < if long() { PROMISED } else { FAILOVER }, "{waits}");
    cluster.sync();
    cluster.assert_clean();
}

/// Agents, monitors and servers are killed at random under load, each at most four times. (The
/// mounts are not: programs on them would see errors, as they would when their machine dies.)
fn processes_killed_at_random_under_load_are_restarted() {
    let cluster = Cluster::of_monitors(3);
    let source = cluster.scratch().join("source");
    make_tree(&source, 150, 4, 5);
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let names =
        ["agent", "monitor-1", "monitor-2", "monitor-3", "server-1", "server-2", "server-3"];
    let mut left = names.repeat(if long() { 4 } else { 1 });
    let pause = if long() { 2 * 600_000 / left.len() as u64 } else { 0 };
    let first = wait_for("something has happened", TO_NOTICE, || {
        cluster.events().lines().next().map(str::to_owned)
    });
    let load = load::start(&cluster.mnt(), "load", &source);
    while !left.is_empty() {
        let at = usize::try_from(random.below(left.len() as u64)).expect("few");
        let victim = left.swap_remove(at);
        println!("killing {victim}");
        if victim == "agent" {
            cluster.kill_agent();
            // In production systemd does it.
            cluster.up();
        } else {
            send(cluster.unit_pid(victim), libc::SIGKILL);
        }
        let next = Instant::now() + Duration::from_millis(random.below(pause + 1));
        load.work_on(A_WHILE);
        while Instant::now() < next {
            load.work_on(A_WHILE);
        }
    }
    let waits = load.finish();
    println!("processes killed at random: {waits}");
    cluster.wait_healthy();
    let events = cluster.events();
    assert!(events.starts_with(&first), "a leader knows what happened before it: {events}");
    cluster.sync();
    cluster.assert_clean();
}

/// It began when there was one, which is gone for good then.
fn a_mount_goes_on_with_monitors_that_came_later() {
    let cluster = Cluster::supervised(3, 2, 1);
    let root = cluster.root().display().to_string();
    let file = cluster.mnt().join("file");
    fs::write(&file, "with one").expect("written");
    success(Command::new(OKAPIFS).args(["up", &root, "--monitors", "3", "--detach"]));
    let roles = cluster.status()["monitors"].clone();
    let voters = roles.as_array().expect("a list").iter().filter(|one| one["role"] != "learner");
    assert_eq!(voters.count(), 3, "`up` returned too early: {roles}");
    let first = cluster.unit_pid("monitor-1");
    send(cluster.agent_pid(), libc::SIGKILL);
    send(first, libc::SIGKILL);
    let (sender, done) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(fs::write(&file, "with three")));
    let written = done.recv_timeout(Duration::from_secs(20));
    // Else nothing could be unmounted.
    cluster.up();
    written.expect("it went on without the first one").expect("written");
    cluster.wait_healthy();
    cluster.assert_clean();
}

/// Two of three monitors have small disks, which fill up.
fn monitors_survive_full_disks_without_restarting() {
    let cluster = Cluster::of_monitors(3);
    cluster.down();
    let disks =
        ["monitor-2", "monitor-3"].map(|name| SmallDisk::under(&cluster.root().join(name), 128));
    cluster.up();
    cluster.wait_healthy();
    let starts = |cluster: &Cluster| {
        ["monitor-1", "monitor-2", "monitor-3"].map(|name| cluster.unit(name)["start"].clone())
    };
    let (mnt, before) = (cluster.mnt(), starts(&cluster));
    fs::write(mnt.join("old"), "old").expect("there is room");
    let reasons = |cluster: &Cluster| cluster.status()["reasons"].to_string();

    disks[0].leave(10 << 20);
    wait_for("one is named", TO_NOTICE, || {
        reasons(&cluster).contains("monitor-2 is nearly full").then_some(())
    });
    fs::write(mnt.join("more"), "more").expect("a majority has room");
    disks[1].leave(10 << 20);
    wait_for("no majority has room", TO_NOTICE, || {
        let why = reasons(&cluster);
        let all = [
            "a majority of the monitors are full",
            "monitor-2 is nearly full",
            "monitor-3 is nearly full",
        ];
        all.iter().all(|text| why.contains(text)).then_some(())
    });
    let refused = fs::write(mnt.join("new"), "new").expect_err("it grows");
    assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
    fs::remove_file(mnt.join("old")).expect("deleting works");
    disks.iter().for_each(SmallDisk::clear);
    wait_for("there is room again", TO_NOTICE, || fs::write(mnt.join("new"), "new").ok());

    disks.iter().for_each(|disk| disk.leave(0));
    // One of them may have led, and then nobody does until there is room: each speaks for itself.
    wait_until("both are full", 2 * TO_NOTICE, || {
        let status = text(&cluster.okapifs(&["status"]));
        let full = status.matches("is full, and it takes nothing more").count();
        if full == 2 { Ok(()) } else { Err(status) }
    });
    let waiting = std::thread::spawn({
        let file = mnt.join("new");
        move || fs::remove_file(file)
    });
    std::thread::sleep(Duration::from_secs(2));
    assert!(!waiting.is_finished(), "no majority can take it");
    disks.iter().for_each(SmallDisk::clear);
    waiting.join().expect("no panic").expect("it was done");
    cluster.wait_healthy();
    assert_eq!(starts(&cluster), before, "nobody ended");
    cluster.assert_clean();
    cluster.down();
}

/// How long a leader may take to hear how much room the others have.
const TO_NOTICE: Duration = Duration::from_secs(10);
