//! Tests of how monitors open a stopped cluster whose level this program no longer runs at.
//!
//! The tests lower the level in the stores of stopped monitors. `tests/system/released` opens the
//! data of the real releases.

use super::membership::refusal;
use super::*;
use crate::namespace::check::state_hash;
use crate::namespace::{backup, query};
use crate::store::Store;
use okapifs_protocol::types::Levels;

const OUTDATED: u32 = Levels::OURS.oldest - 1;

impl Monitors {
    /// Returns three stopped monitors, of which `outdated` are below the supported levels.
    async fn stopped(outdated: &[usize]) -> Self {
        let monitors = Self::start(3).await;
        monitors.wait_until_idle().await;
        (0..3).for_each(|at| monitors.kill(at));
        for (at, host) in monitors.cluster.hosts[..3].iter().enumerate() {
            let level = if outdated.contains(&at) { OUTDATED } else { Levels::OURS.oldest };
            let state = query::op_seq(&*host.store).unwrap();
            host.store.write(&backup::batch_of_level(state, level)).unwrap();
        }
        monitors
    }

    /// Starts a monitor at the address that the others have recorded.
    async fn reopen(&mut self, at: usize, hold_level: Option<u32>) {
        let listen = self.running[at].address.to_string();
        let config = Config { listen, hold_level, ..self.cluster.config(at) };
        self.running[at] = self.cluster.hosts[at].start(config).await.unwrap();
    }

    fn level(&self, at: usize) -> u32 {
        query::level(&*self.cluster.hosts[at].store).unwrap()
    }

    async fn assert_migrated(&self) {
        self.settle().await;
        let live = self.live();
        assert!(live.iter().all(|at| self.level(*at) == Levels::OURS.newest));
        let hash = |at: &usize| state_hash(&*self.cluster.hosts[*at].store).unwrap();
        assert!(live.iter().all(|at| hash(at) == hash(&live[0])));
    }
}

#[test]
fn a_majority_migrates_and_the_last_monitor_joins_later() {
    simulate(async || {
        let mut monitors = Monitors::stopped(&[0, 1, 2]).await;
        monitors.reopen(0, None).await;
        sleep(Duration::from_secs(20)).await;
        assert_eq!(monitors.level(0), OUTDATED, "a minority changes nothing");
        monitors.reopen(1, None).await;
        monitors.assert_migrated().await;
        monitors.client(monitors.settle().await).await.create(b"file").await;
        monitors.reopen(2, None).await;
        monitors.assert_migrated().await;
    });
}

#[test]
fn a_migration_survives_a_crash_at_each_write_to_the_log() {
    for (steps, is_power_cut) in (0..12).flat_map(|steps| [(steps, false), (steps, true)]) {
        simulate(async move || {
            let mut monitors = Monitors::stopped(&[0, 1, 2]).await;
            for at in 0..3 {
                monitors.reopen(at, None).await;
            }
            let disks = [0, 1, 2].map(|at| monitors.cluster.hosts[at].log_disk());
            let total = || disks.iter().map(|disk| disk.steps()).sum::<u64>();
            let last = total() + steps;
            let leader = monitors.leader_among(&[0, 1, 2]).await;
            while total() < last && monitors.level(leader) == OUTDATED {
                sleep(Duration::from_micros(100)).await;
            }
            let victims = if is_power_cut { vec![0, 1, 2] } else { vec![leader] };
            victims.iter().for_each(|at| monitors.kill(*at));
            for at in victims {
                monitors.reopen(at, None).await;
            }
            monitors.assert_migrated().await;
        });
    }
}

#[test]
fn a_monitor_that_only_missed_the_last_rise_joins_without_a_migration() {
    simulate(async || {
        let (mut monitors, oldest) = (Monitors::stopped(&[2]).await, Levels::OURS.oldest);
        for at in 0..2 {
            monitors.reopen(at, Some(oldest)).await;
        }
        monitors.settle().await;
        monitors.reopen(2, None).await;
        monitors.settle().await;
        assert_eq!([0, 1].map(|at| monitors.level(at)), [oldest; 2]);
    });
}

#[test]
fn a_held_monitor_does_not_migrate() {
    simulate(async || {
        let monitors = Monitors::stopped(&[0, 1, 2]).await;
        let held = Config { hold_level: Some(Levels::OURS.oldest), ..monitors.cluster.config(0) };
        let why = refusal(&monitors.cluster.hosts[0], held).await;
        assert!(why.contains("remove `hold_level`"), "{why}");
        assert_eq!(monitors.level(0), OUTDATED);
    });
}
