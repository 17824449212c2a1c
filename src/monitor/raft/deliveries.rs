//! Finds the members that answer the leader's heartbeats, but that its entries do not reach.
//!
//! A link with a wrong MTU loses only large packets. Large appends have their own connection, which
//! then breaks again and again while the heartbeats pass. A leader behind such a link could commit
//! nothing, and would never be replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A member is unreached once this much time was spent on appends whose connections failed.
const LOST_MAX: Duration = Duration::from_secs(8);

/// The failed appends of the current leadership, by member.
#[derive(Default)]
pub(super) struct Deliveries(Mutex<BTreeMap<u64, Lost>>);

struct Lost {
    counted_from: Instant,
    time: Duration,
}

impl Deliveries {
    /// Records that an append that was sent at `sent` has failed before its timeout.
    pub(super) fn failed(&self, member: u64, sent: Instant) {
        let mut members = self.0.lock();
        let none = Lost { counted_from: sent, time: Duration::ZERO };
        let lost = members.entry(member).or_insert(none);
        lost.time += sent.max(lost.counted_from).elapsed();
    }

    /// Restarts the count, because entries have arrived or because heartbeats fail too.
    pub(super) fn reset(&self, member: u64) {
        self.0.lock().insert(member, Lost { counted_from: Instant::now(), time: Duration::ZERO });
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    pub(super) fn unreached(&self) -> BTreeSet<u64> {
        self.0.lock().iter().filter(|(_, lost)| lost.time >= LOST_MAX).map(|(id, _)| *id).collect()
    }
}
