//! A test of network failures under load, with real TCP: links between hosts are cut or lose
//! packets. No acknowledged write may be lost, and the cluster must recover automatically.
//!
//! `src/sim/scenarios/cluster/network.rs` has the other network failures.

use std::time::Duration;

use crate::common::hosts::{CLIENT, Hosts, MONITORS};
use crate::common::ledger;
use crate::common::runner::{long, tests};

/// The longest wait, on a machine that has nothing else to do.
const FAILOVER: Duration = Duration::from_secs(6);
/// Rounds of the programs that are at work: about a second's, when nothing is wrong.
const A_WHILE: u64 = 100;

tests![members_are_parted: Quiet];

/// Breaks the network for at least `seconds`. Every program must continue before it is repaired.
fn disturbs_nobody(hosts: &Hosts, what: &str, seconds: u64, break_it: impl FnOnce(&Hosts)) {
    let programs = ledger::start(&hosts.mnt(), what);
    programs.work_on(A_WHILE);
    break_it(hosts);
    std::thread::sleep(Duration::from_secs(seconds));
    programs.none_is_stuck();
    hosts.net.heal();
    let healed = hosts.wait_healthy();
    programs.work_on(A_WHILE);
    let waits = programs.finish();
    println!("{what}, {seconds} s, well again after {healed:?}: {waits}");
    assert!(waits.longest() < FAILOVER, "{what}: {waits}");
}

/// A host with a monitor that does not lead.
fn follower(leader: usize) -> usize {
    (1..=MONITORS).find(|host| *host != leader).expect("there are several")
}

fn members_are_parted() {
    let hosts = Hosts::start();
    let seconds = if long() { 20 } else { 4 };
    disturbs_nobody(&hosts, "leader and client are parted", seconds, |hosts| {
        hosts.net.split(&[hosts.leader()], &[CLIENT]);
    });
    disturbs_nobody(&hosts, "leader and follower are parted", seconds, |hosts| {
        let leader = hosts.leader();
        hosts.net.split(&[leader], &[follower(leader)]);
    });
    disturbs_nobody(&hosts, "client and follower are parted from the leader", seconds, |hosts| {
        let leader = hosts.leader();
        hosts.net.split(&[leader], &[follower(leader), CLIENT]);
    });
    disturbs_nobody(&hosts, "leader and server are parted", seconds, |hosts| {
        hosts.net.split(&[hosts.leader()], &[4]);
    });
    disturbs_nobody(&hosts, "client and server are parted", seconds, |hosts| {
        hosts.net.split(&[CLIENT], &[4]);
    });
    disturbs_nobody(&hosts, "everybody hears badly", seconds, |hosts| {
        (1..=CLIENT).for_each(|host| hosts.net.lose(host, 2));
    });
    hosts.assert_clean();
}
