//! Tests of monitors whose disks or links are slow or fail, while their processes keep running.

use super::consensus::padded_event;
use super::*;
use okapifs_runtime::sim::net::Flaw;
use okapifs_runtime::sim::run::simulate_with_small_sizes;
use okapifs_runtime::sim::{DiskErrors, world};

/// Long enough for a test of the disk to begin and to count as hung, and for 15 s of lag.
const MINUTE: Duration = Duration::from_secs(60);

impl Monitors {
    fn impair(&self, from: usize, to: usize, flaw: Flaw) {
        let [from, to] = [from, to].map(|at| self.cluster.hosts[at].machine.ip);
        world::get().network.lock().impair(from, to, flaw);
    }

    /// Returns how long `m0` has not heard from a follower, and how far that follower is behind.
    fn silent_and_behind(&self, follower: usize) -> (Duration, Duration) {
        let id = self.running[follower].monitor.member.id;
        let heard = self.running[0].monitor.consensus.group().heard[&id];
        (heard.silent, heard.behind)
    }
}

#[test]
fn a_leader_is_elected_whichever_disks_are_slow() {
    simulate(async || {
        let mut monitors = Monitors::start(3).await;
        for flush_ms in [[300, 300], [1000, 1000], [0, 1000], [1000, 0], [0, 0]] {
            let leader = monitors.settle().await;
            let set_flush_times = |times: [u64; 2]| {
                for (offset, ms) in (1..).zip(times) {
                    let machine = &monitors.cluster.hosts[(leader + offset) % 3].machine;
                    machine.hardware.lock().flush_time = Duration::from_millis(ms);
                }
            };
            set_flush_times(flush_ms);
            let since = Instant::now();
            monitors.kill(leader);
            monitors.settle().await;
            assert!(flush_ms != [0, 0] || since.elapsed() < Duration::from_secs(3));
            set_flush_times([0, 0]);
            monitors.restart(leader).await;
        }
    });
}

#[test]
fn a_follower_catches_up_over_a_slow_link_and_keeps_answering_heartbeats() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        monitors.impair(0, 2, Flaw::Bandwidth(1000));
        monitors.write_among(&[0], padded_event(0, MIB)).await;
        let applied = |at: usize| monitors.running[at].monitor.consensus.group().applied;
        until("the follower has caught up", || {
            assert!(monitors.silent_and_behind(2).0 < Duration::from_secs(1));
            applied(2) == applied(0)
        })
        .await;
    });
}

#[test]
fn a_snapshot_arrives_over_a_slow_link() {
    simulate_with_small_sizes(async || {
        let mut monitors = Monitors::start(3).await;
        monitors.running[2].stop().await;
        let needed = monitors.log_segments(0).pop().unwrap();
        // A pair is never split, so the first event makes a chunk of the usual size.
        for (number, bytes) in (0..).zip([MIB, 20_000, 20_000, 20_000]) {
            monitors.write_among(&[0], padded_event(number, bytes)).await;
        }
        until("the log is purged", || !monitors.log_segments(0).contains(&needed)).await;
        monitors.impair(0, 2, Flaw::Bandwidth(1000));
        let since = Instant::now();
        monitors.restart(2).await;
        assert_eq!(monitors.written().await, [0, 1, 2, 3]);
        assert!(since.elapsed() > Duration::from_secs(8), "the state was too small");
    });
}

#[test]
fn a_leader_is_replaced_if_its_large_packets_reach_no_majority() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let before = monitors.running[0].status();
        monitors.impair(0, 2, Flaw::LostLargePackets);
        monitors.write_among(&[0], padded_event(0, 50_000)).await;
        sleep(LONG).await;
        assert_eq!(monitors.running[0].status(), before);
        assert!(monitors.silent_and_behind(2).1 > LONG / 2);

        monitors.impair(0, 1, Flaw::LostLargePackets);
        let lost = monitors.running[0].submit(padded_event(9, 50_000));
        timeout(LONG / 2, lost).await.expect("the leader steps down").unwrap_err();
        monitors.write_among(&[1, 2], padded_event(1, 50_000)).await;
        assert_eq!(monitors.written().await, [0, 1]);
    });
}

#[test]
fn a_hung_disk_is_noticed_in_an_idle_cluster() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let hardware = |at: usize| monitors.cluster.hosts[at].machine.hardware.lock();
        monitors.wait_until_idle().await;
        hardware(2).disk_hangs = 1;
        sleep(MINUTE).await;
        assert!(monitors.silent_and_behind(2).1 > Duration::from_secs(15));
        hardware(2).disk_hangs = 0;
        until("the verdict is withdrawn", || monitors.silent_and_behind(2).1.is_zero()).await;

        monitors.wait_until_idle().await;
        hardware(0).disk_hangs = 1;
        sleep(LONG).await;
        monitors.write_among(&[1, 2], padded_event(0, 0)).await;
        hardware(0).disk_hangs = 0;
        assert_eq!(monitors.written().await, [0]);
    });
}

#[test]
fn an_idle_monitor_stops_on_a_dead_disk_but_not_on_a_full_one() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        monitors.wait_until_idle().await;
        monitors.cluster.hosts[1].log_disk().fill(true);
        monitors.cluster.hosts[2].log_disk().set_errors(Some(DiskErrors::Medium));
        sleep(LONG).await;
        let why = monitors.running[2].exited().await.unwrap_err();
        assert!(why.contains("a test file cannot be written"), "{why}");
        assert_eq!(monitors.live(), [0, 1]);
    });
}

#[test]
fn a_monitor_keeps_its_data_whichever_call_of_its_start_fails() {
    simulate(async || {
        let mut monitors = Monitors::start(1).await;
        monitors.write(7).await;
        // Each round begins with the same log, because a longer one takes more calls.
        monitors.cluster.hosts[1].copy_from(&monitors.cluster.hosts[0]);
        for call in 0.. {
            monitors.kill(0);
            let host = &monitors.cluster.hosts[0];
            host.copy_from(&monitors.cluster.hosts[1]);
            host.log_disk().fail_call(call);
            match host.start(monitors.cluster.config(0)).await {
                Ok(running) => running.process.kill(),
                Err(why) => assert!(why.contains("Input/output error"), "call {call}: {why}"),
            }
            let has_failed = host.log_disk().take_failed_call();
            sleep(Duration::from_millis(10)).await;
            monitors.restart(0).await;
            assert_eq!(monitors.written().await, [7], "call {call}");
            if !has_failed {
                break;
            }
        }
    });
}
