//! Finds the members that answer the leader's heartbeats, but that its entries do not reach.
//!
//! A link with a wrong MTU loses only large packets. Large appends have their own connection, which
//! then breaks again and again while the heartbeats pass. A leader behind such a link could commit
//! nothing, and would never be replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A member is unreached once this much time was spent on appends whose connections failed.
const LOST_MAX: Duration = Duration::from_secs(8);

/// The failed appends of the current leadership.
#[derive(Default)]
pub(super) struct Deliveries {
    by_member: Mutex<BTreeMap<u64, Lost>>,
    /// True if a member has applied an entry that this leader lacks.
    is_behind: AtomicBool,
}

struct Lost {
    counted_from: Instant,
    time: Duration,
}

impl Deliveries {
    /// Records that an append that was sent at `sent` has failed before its timeout.
    pub(super) fn failed(&self, member: u64, sent: Instant) {
        let mut members = self.by_member.lock();
        let none = Lost { counted_from: sent, time: Duration::ZERO };
        let lost = members.entry(member).or_insert(none);
        lost.time += sent.max(lost.counted_from).elapsed();
    }

    /// Restarts the count, because entries have arrived or because heartbeats fail too.
    pub(super) fn reset(&self, member: u64) {
        self.by_member
            .lock()
            .insert(member, Lost { counted_from: Instant::now(), time: Duration::ZERO });
    }

    pub(super) fn note_member_ahead(&self) {
        self.is_behind.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Relaxed)
    }

    pub(super) fn clear(&self) {
        self.by_member.lock().clear();
        self.is_behind.store(false, Ordering::Relaxed);
    }

    pub(super) fn unreached(&self) -> BTreeSet<u64> {
        self.by_member
            .lock()
            .iter()
            .filter(|(_, lost)| lost.time >= LOST_MAX)
            .map(|(id, _)| *id)
            .collect()
    }
}
