//! Tests of Raft between complete monitors: leader failures, partitions, lagging members and full
//! disks. The tests write numbered events, because the event log shows their order and any
//! duplicates.

use super::*;
use crate::namespace::command::{Action, Command, Outcome};
use crate::namespace::{apply, check, query};
use crate::raft::{Proof, ProposeError};
use crate::store::Store;
use okapifs_protocol::types::MonitorRole;
use okapifs_protocol::wire::events::EventKind;
use okapifs_runtime::disk::{Access, Disk};
use okapifs_runtime::sim::process::Work;
use okapifs_runtime::sim::run::simulate_with_small_sizes;
use okapifs_runtime::sim::{marks, world};

const NOT_LEADER: ProposeError = ProposeError::NotLeader { leader: None };
/// Free space that puts a disk into each of its three states.
const ENOUGH: u64 = 1 << 39;
const RESERVE: u64 = 100 << 20;
const FULL: u64 = 1 << 20;

pub(super) fn padded_event(number: u64, padding: usize) -> Action {
    let (subject, text) = (number.to_string(), "x".repeat(padding));
    Action::AddEvent { kind: EventKind::KeyGiven, subject, text }
}

fn event(number: u64) -> Action {
    padded_event(number, 0)
}

impl Monitors {
    /// Writes an event through the leader, which is one of these monitors.
    pub(super) async fn write_among(&self, candidates: &[usize], action: Action) {
        let leader = &self.running[self.leader_among(candidates).await];
        assert_ne!(leader.submit(action).await.unwrap(), Outcome::Superseded);
    }

    pub(super) async fn write(&self, number: u64) {
        self.write_among(&self.live(), event(number)).await;
    }

    /// Waits until all running monitors have the same state, and returns the events in it.
    pub(super) async fn written(&self) -> Vec<u64> {
        let store = |at: usize| &*self.cluster.hosts[at].store;
        let (leader, hash) = (self.settle().await, |at| check::state_hash(store(at)).unwrap());
        let are_equal = || self.live().into_iter().all(|at| hash(at) == hash(leader));
        until("the states are equal", are_equal).await;
        let events = query::events(store(leader), 0).unwrap().into_iter();
        events.filter_map(|event| event.subject.parse().ok()).collect()
    }

    /// Lets another program fill a monitor's disk until this many bytes are free.
    fn leave_free(&self, at: usize, bytes: u64) {
        let disk = self.cluster.hosts[at].disk();
        disk.files().iter().for_each(|file| disk.remove(file).unwrap());
        let ballast = disk.space().unwrap().free_bytes - bytes;
        disk.create("ballast", Access::Cached).unwrap().preallocate(ballast).unwrap();
    }

    /// Waits until the leader has heard how much space a follower has.
    async fn hears(&self, leader: usize, follower: usize, room: DiskRoom) {
        let id = self.running[follower].monitor.member.id;
        let heard = || self.running[leader].monitor.consensus.group().heard.remove(&id);
        until("the leader knows", || heard().is_some_and(|heard| heard.room == room)).await;
    }

    pub(super) fn log_segments(&self, at: usize) -> Vec<String> {
        let files = self.cluster.hosts[at].log_disk().files().into_iter();
        files.filter(|name| name.ends_with(".log")).collect()
    }
}

#[test]
fn a_dead_leader_is_replaced_and_no_acknowledged_write_is_lost() {
    simulate(async || {
        let mut monitors = Monitors::start(3).await;
        for round in 0..3 {
            for number in 0..10 {
                monitors.write(round * 10 + number).await;
            }
            let leader = monitors.leader_among(&[0, 1, 2]).await;
            monitors.kill(leader);
            monitors.settle().await;
            monitors.restart(leader).await;
        }
        assert_eq!(monitors.written().await, Vec::from_iter(0..30));
    });
}

#[test]
fn an_isolated_leader_steps_down_and_fails_its_pending_writes() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        monitors.write(0).await;
        let partition = monitors.partition(&[0], &[1, 2]);
        assert_eq!(monitors.running[0].submit(event(7)).await, Err(NOT_LEADER));
        monitors.write_among(&[1, 2], event(1)).await;
        assert_eq!(monitors.running[0].status().role, MonitorRole::Follower);
        drop(partition);
        assert_eq!(monitors.written().await, [0, 1]);
    });
}

#[test]
fn a_read_fails_if_the_leader_is_deposed_before_its_first_entry_commits() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let (next, lagging) = (&monitors.running[1], &monitors.running[2]);
        let _behind = monitors.partition(&[0], &[2]);
        for number in 0..100 {
            monitors.write(number).await;
        }
        monitors.kill(0);
        // The follower lags by more than one message, so it confirms the new leader before it has
        // the first entry of the term. Then its disk fills up.
        let (mut status, id) = (lagging.monitor.consensus.status(), next.monitor.member.id);
        drop(status.wait_for(|now| now.leader.as_ref().is_some_and(|(at, _)| *at == id)).await);
        monitors.cluster.hosts[2].log_disk().fill(true);
        let mut read = pin!(next.monitor.consensus.confirm(Proof::Current));
        let early = timeout(Duration::from_millis(200), &mut read).await;
        early.expect_err("it may not have applied all committed entries");
        let _partition = monitors.partition(&[1], &[2]);
        assert_eq!(timeout(LONG, read).await, Ok(Err(NOT_LEADER)));
    });
}

#[test]
fn a_leader_that_can_only_send_or_only_receive_is_replaced() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let deaf = monitors.cut(&[1, 2], &[0]);
        monitors.write_among(&[1, 2], event(0)).await;
        assert!(!monitors.running[0].status().is_leader());
        drop(deaf);
        assert_eq!(monitors.written().await, [0]);

        let leader = monitors.settle().await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let mute = monitors.cut(&[leader], &others);
        monitors.write_among(&others, event(1)).await;
        drop(mute);
        assert_eq!(monitors.written().await, [0, 1]);
    });
}

#[test]
fn a_follower_that_returns_from_a_partition_causes_no_election() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let before = monitors.running[0].status();
        let partition = monitors.partition(&[1], &[0, 2]);
        for number in 0..20 {
            monitors.write(number).await;
        }
        // Long enough for several pre-votes.
        sleep(Duration::from_secs(3)).await;
        drop(partition);
        assert_eq!(monitors.written().await, Vec::from_iter(0..20));
        assert_eq!(monitors.running[0].status(), before);
    });
}

#[test]
fn three_of_five_monitors_continue_without_the_other_two() {
    simulate(async || {
        let monitors = Monitors::start(5).await;
        let (old, partition) = (&monitors.running[0], monitors.partition(&[0, 1], &[2, 3, 4]));
        monitors.write_among(&[2, 3, 4], event(1)).await;
        until("the old leader steps down", || old.status().role == MonitorRole::Follower).await;
        let refused = old.submit(event(9)).await;
        assert!(matches!(refused, Err(ProposeError::NotLeader { .. })), "{refused:?}");
        drop(partition);
        assert_eq!(monitors.written().await, [1]);
    });
}

#[test]
fn a_lagging_follower_catches_up_from_the_log_or_from_a_snapshot() {
    simulate_with_small_sizes(async || {
        let mut monitors = Monitors::start(3).await;
        monitors.running[2].stop().await;
        for number in 0..70 {
            monitors.write(number).await;
        }
        monitors.restart(2).await;
        monitors.write(70).await;
        assert_eq!(monitors.written().await, Vec::from_iter(0..71));

        let partition = monitors.partition(&[2], &[0, 1]);
        let needed = monitors.log_segments(0).pop().unwrap();
        for number in 71..100 {
            monitors.write_among(&[0], padded_event(number, 2000)).await;
        }
        until("the log is purged", || !monitors.log_segments(0).contains(&needed)).await;
        // The follower dies after it has dropped its log, and before the snapshot is durable.
        let old_state = monitors.cluster.hosts[2].store.snapshot();
        drop(partition);
        while !monitors.log_segments(2).is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        monitors.kill(2);
        monitors.cluster.hosts[2].restore(&*old_state);
        monitors.restart(2).await;
        monitors.write(100).await;
        assert_eq!(monitors.written().await, Vec::from_iter(0..101));
    });
}

#[test]
fn a_monitor_whose_state_has_diverged_stops_and_says_why() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        monitors.write(0).await;
        sleep(Duration::from_millis(1500)).await;
        assert_eq!(monitors.live(), [0, 1, 2]);
        let store = &*monitors.cluster.hosts[2].store;
        let stray = Command { term: 1, time: now(), actions: vec![event(7)] };
        store.write(&apply(store, &stray).unwrap().batch).unwrap();
        monitors.write(1).await;
        let why = monitors.running[2].exited().await.unwrap_err();
        assert!(why.contains("differs from the majority's"), "{why}");
        monitors.write(2).await;
        assert_eq!((monitors.written().await, monitors.live()), (vec![0, 1, 2], vec![0, 1]));
    });
}

#[test]
fn followers_report_full_disks_and_continue_when_there_is_space() {
    simulate(async || {
        let mut monitors = Monitors::start(3).await;
        let before = monitors.running[0].status();
        monitors.leave_free(1, RESERVE);
        monitors.hears(0, 1, DiskRoom::Reserve).await;
        monitors.leave_free(1, FULL);
        monitors.hears(0, 1, DiskRoom::Full).await;
        monitors.write(0).await;
        monitors.leave_free(2, FULL);
        monitors.hears(0, 2, DiskRoom::Full).await;
        let mut write = pin!(monitors.running[0].submit(event(1)));
        timeout(Duration::from_secs(2), &mut write).await.expect_err("no majority can store it");
        monitors.leave_free(2, ENOUGH);
        write.await.unwrap();
        monitors.leave_free(1, ENOUGH);
        assert_eq!(monitors.written().await, [0, 1]);
        assert_eq!(monitors.running[0].status(), before, "there was no election");

        // A monitor that waits for space can be stopped.
        monitors.leave_free(1, 0);
        monitors.hears(0, 1, DiskRoom::Full).await;
        monitors.write(2).await;
        monitors.running[1].stop().await;
        monitors.leave_free(1, ENOUGH);
        monitors.restart(1).await;
        assert_eq!(monitors.written().await, [0, 1, 2]);
    });
}

#[test]
fn a_leader_with_a_nearly_full_disk_yields_only_to_monitors_with_space() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        monitors.leave_free(0, RESERVE);
        let leader = monitors.leader_among(&[1, 2]).await;
        monitors.write_among(&[leader], event(0)).await;
        let before = monitors.running[leader].status();
        monitors.leave_free(1, RESERVE);
        monitors.leave_free(2, RESERVE);
        monitors.hears(leader, 0, DiskRoom::Reserve).await;
        monitors.hears(leader, 3 - leader, DiskRoom::Reserve).await;
        monitors.write(1).await;
        assert_eq!(monitors.running[leader].status(), before);
    });
}

#[test]
fn an_entry_costs_one_message_for_each_follower_and_idle_followers_apply_it() {
    simulate(async || {
        world::get().is_calm.store(true, std::sync::atomic::Ordering::Relaxed);
        let monitors = Monitors::start(3).await;
        let hardware = &monitors.cluster.hosts[0].machine.hardware;
        hardware.lock().work = Some(Work::default());
        for number in 0..200 {
            monitors.write(number).await;
        }
        let sends = hardware.lock().work.unwrap().sends;
        assert!(sends < 500, "the leader sent {sends} messages");
        sleep(Duration::from_millis(30)).await;
        let applied = |at: usize| monitors.running[at].monitor.consensus.group().applied;
        assert_eq!([applied(1), applied(2)], [applied(0); 2]);
    });
}

#[test]
fn writes_after_a_pause_succeed_in_their_order() {
    simulate(async || {
        world::get().is_calm.store(true, std::sync::atomic::Ordering::Relaxed);
        let (monitors, mut numbers) = (Monitors::start(3).await, 0..);
        for pause_ms in [500, 700, 1000, 2000] {
            monitors.running.iter().for_each(|it| it.process.pause());
            sleep(Duration::from_millis(pause_ms)).await;
            monitors.running.iter().for_each(|it| it.process.resume());
            let mut writes = Vec::new();
            for number in numbers.by_ref().take(10) {
                writes.push(monitors.running[0].submit(event(number)));
                sleep(Duration::from_millis(1)).await;
            }
            for write in writes {
                write.await.unwrap();
            }
            assert_eq!(monitors.written().await, Vec::from_iter(0..numbers.start));
        }
        assert!(world::get().marks.count(marks::LEASE_EXPIRED, "m0") > 0);
    });
}

#[test]
fn a_leader_whose_flush_stalls_applies_nothing_and_is_replaced() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let (old, host) = (&monitors.running[0], &monitors.cluster.hosts[0]);
        monitors.wait_until_idle().await;
        host.machine.hardware.lock().log_stalls = 1;
        let (since, before) = (Instant::now(), check::state_hash(&*host.store).unwrap());
        drop(old.submit(event(0)));
        monitors.write_among(&[1, 2], event(1)).await;
        assert!(since.elapsed() < Duration::from_secs(6), "{:?}", since.elapsed());
        assert_eq!(check::state_hash(&*host.store).unwrap(), before);
        let confirmed =
            timeout(Duration::from_secs(2), old.monitor.consensus.confirm(Proof::Leading));
        assert!(!matches!(confirmed.await, Ok(Ok(_))), "a deposed leader answers queries");
        host.machine.hardware.lock().log_stalls = 0;
        assert_eq!(monitors.written().await, [0, 1], "the followers had the first entry");
    });
}

#[test]
fn a_leader_whose_flush_fails_stops_and_never_resumes_its_term() {
    simulate(async || {
        let mut monitors = Monitors::start(3).await;
        monitors.wait_until_idle().await;
        let (term, host) = (monitors.running[0].status().term, &monitors.cluster.hosts[0]);
        host.machine.hardware.lock().log_stalls = 1;
        let write = monitors.running[0].submit(event(0));
        let applied = |at: usize| monitors.running[at].monitor.consensus.group().applied;
        until("the followers commit the entry", || applied(1) > applied(0)).await;
        host.log_disk().lose_next_sync();
        host.machine.hardware.lock().log_stalls = 0;
        write.await.expect_err("the leader has not stored it");
        let why = monitors.running[0].exited().await.unwrap_err();
        assert!(why.contains("Input/output error"), "{why}");
        host.log_disk().crash(0);
        monitors.restart(0).await;
        monitors.write(1).await;
        assert_eq!(monitors.written().await, [0, 1]);
        assert!(monitors.running[0].status().term > term);
    });
}
