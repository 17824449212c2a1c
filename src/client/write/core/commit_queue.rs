//! The commit queue, which orders and batches the commits of stripes.
//!
//! Stripes are numbered as they are frozen, and become durable in any order. A later stripe may
//! contain newer data for the same blocks, so it waits for every earlier stripe with which it
//! shares a file, until that stripe is accepted or goes in the same request. It overtakes all
//! others.
//!
//! A sequential writer does not need one commit request per stripe, so ready stripes wait briefly
//! to form a batch, unless a caller is waiting for them.
//!
//! # Invariants
//!
//! * The queue is sorted by sequence number, and holds each stripe at most once.
//! * After each insertion, a stripe either becomes ready once or is dropped.
//! * At most one request is in flight, and it is never empty.
//! * A refused stripe returns to the queue before the next request is sent.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use okapifs_protocol::types::Ino;

/// How long a stripe that is ready waits for others.
const BATCH_DELAY: Duration = Duration::from_millis(400);
/// Once this many bytes are ready, the batch is sent immediately.
const BATCH_BYTES: u64 = 48 << 20;
/// The most stripes and pieces in one request.
const BATCH_STRIPES: usize = 32;
const BATCH_PIECES: usize = 8192;

/// The sequence number of a frozen stripe, in the order of freezing.
pub(crate) type FreezeSeq = u64;

/// Frozen stripes that are not committed yet. `T` holds the details of each commit.
#[derive(Debug)]
pub(crate) struct CommitQueue<T> {
    entries: VecDeque<Entry<T>>,
    urgent: Option<FreezeSeq>,
    sending: bool,
}

/// The properties of a stripe that decide when it is committed.
#[derive(Debug)]
pub(crate) struct Outline {
    pub(crate) seq: FreezeSeq,
    pub(crate) bytes: u64,
    pub(crate) pieces: usize,
    pub(crate) files: BTreeSet<Ino>,
}

#[derive(Debug)]
struct Entry<T> {
    stripe: Outline,
    ready: Option<(Duration, T)>,
}

impl<T> Default for CommitQueue<T> {
    fn default() -> Self {
        Self { entries: VecDeque::new(), urgent: None, sending: false }
    }
}

impl<T> CommitQueue<T> {
    /// Adds a stripe that is being placed. A stripe whose commit was refused returns to its old
    /// position.
    pub(crate) fn insert(&mut self, stripe: Outline) {
        let at = self.entries.partition_point(|entry| entry.stripe.seq < stripe.seq);
        if let Some(next) = self.entries.get(at) {
            assert_ne!(next.stripe.seq, stripe.seq, "a stripe must not be queued twice");
            assert!(!self.sending, "a refused stripe must return before the next request");
        }
        self.entries.insert(at, Entry { stripe, ready: None });
    }

    pub(crate) fn ready(&mut self, seq: FreezeSeq, now: Duration, commit: T) {
        let at = self.position_of_unready(seq);
        self.entries[at].ready = Some((now, commit));
    }

    pub(crate) fn drop_entry(&mut self, seq: FreezeSeq) {
        let at = self.position_of_unready(seq);
        self.entries.remove(at);
    }

    /// Returns true if a stripe that was frozen before this one is still in the queue.
    pub(crate) fn has_earlier(&self, seq: FreezeSeq) -> bool {
        self.entries.front().is_some_and(|entry| entry.stripe.seq < seq)
    }

    pub(crate) fn hurry(&mut self, seq: FreezeSeq) {
        self.urgent = self.urgent.max(Some(seq));
    }

    /// Records that the batch from [`Self::next_batch`] was answered.
    pub(crate) fn answered(&mut self) {
        assert!(self.sending, "only a request in flight can be answered");
        self.sending = false;
    }

    /// Returns the batch to send now. Only one request is in flight at a time, and stripes that
    /// become ready in the meantime go into the next batch.
    pub(crate) fn next_batch(&mut self, now: Duration) -> Vec<T> {
        if !self.is_due(now) {
            return Vec::new();
        }
        let mut pieces = 0;
        let fits = |(_, entry): &(usize, &Entry<T>)| {
            let is_first = pieces == 0;
            pieces += entry.stripe.pieces;
            is_first || pieces <= BATCH_PIECES
        };
        let batch = self.sendable().take(BATCH_STRIPES).take_while(fits);
        let positions: Vec<usize> = batch.map(|(at, _)| at).collect();
        assert!(!positions.is_empty(), "a batch that is due must not be empty");
        self.sending = true;
        let remove = |(removed, at): (usize, usize)| self.entries.remove(at - removed)?.ready;
        positions.into_iter().enumerate().filter_map(remove).map(|(_, commit)| commit).collect()
    }

    /// Returns when [`Self::next_batch`] must be called again if nothing else happens.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let ready = self.sendable().filter_map(|(_, entry)| entry.ready.as_ref());
        ready.map(|(since, _)| *since + BATCH_DELAY).min()
    }

    /// Returns the position of a stripe that is being placed.
    fn position_of_unready(&self, seq: FreezeSeq) -> usize {
        let found = self.entries.binary_search_by_key(&seq, |entry| entry.stripe.seq);
        let at = found.expect("a stripe stays in the queue while it is being placed");
        assert!(self.entries[at].ready.is_none(), "a placement must end only once");
        at
    }

    fn is_due(&self, now: Duration) -> bool {
        let stripes = || self.sendable().map(|(_, entry)| &entry.stripe);
        stripes().any(|stripe| Some(stripe.seq) <= self.urgent)
            || self.deadline().is_some_and(|deadline| now >= deadline)
            || stripes().map(|stripe| stripe.bytes).sum::<u64>() >= BATCH_BYTES
    }

    /// Returns the entries that the next request may contain, with their positions.
    fn sendable(&self) -> impl Iterator<Item = (usize, &Entry<T>)> {
        let mut passed: Vec<&BTreeSet<Ino>> = Vec::new();
        let entries = self.entries.iter().enumerate().take_while(|_| !self.sending);
        entries.filter(move |(_, entry)| {
            let files = &entry.stripe.files;
            let may_go = entry.ready.is_some() && passed.iter().all(|its| its.is_disjoint(files));
            if !may_go {
                passed.push(files);
            }
            may_go
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Duration = Duration::from_secs(9);

    fn stripe(seq: FreezeSeq, files: &[u64]) -> Outline {
        Outline { seq, bytes: 8 << 20, pieces: 1, files: files.iter().copied().map(Ino).collect() }
    }

    /// Returns a queue of urgent stripes of these files, numbered from 1.
    fn urgent(files: &[&[u64]], ready: &[FreezeSeq]) -> CommitQueue<FreezeSeq> {
        let mut queue = CommitQueue::default();
        (1..).zip(files).for_each(|(seq, files)| queue.insert(stripe(seq, files)));
        ready.iter().for_each(|seq| queue.ready(*seq, T0, *seq));
        queue.hurry(FreezeSeq::MAX);
        queue
    }

    #[test]
    fn a_stripe_waits_for_earlier_stripes_of_its_file() {
        let mut queue = urgent(&[&[7], &[7], &[7]], &[2, 3]);
        assert_eq!(queue.deadline(), None);
        assert!(queue.next_batch(T0 + BATCH_DELAY).is_empty());
        queue.ready(1, T0, 1);
        assert_eq!(queue.next_batch(T0), [1, 2, 3]);
    }

    #[test]
    fn a_stripe_overtakes_stripes_of_other_files() {
        // The third stripe waits for the first through the second.
        let mut queue = urgent(&[&[7], &[7, 8], &[8], &[9], &[6], &[9]], &[2, 3, 4, 6]);
        assert_eq!(queue.next_batch(T0), [4, 6]);
    }

    #[test]
    fn a_refused_stripe_still_precedes_newer_data_of_its_file() {
        let mut queue = urgent(&[&[7], &[8], &[8], &[8]], &[2, 3]);
        assert_eq!(queue.next_batch(T0), [2, 3]);
        queue.ready(4, T0, 4);
        assert!(queue.next_batch(T0).is_empty(), "the reply may be a refusal");
        queue.answered();
        queue.insert(stripe(2, &[8]));
        assert!(queue.next_batch(T0).is_empty());
        queue.ready(2, T0, 2);
        assert_eq!(queue.next_batch(T0), [2, 4]);
    }

    #[test]
    fn without_hurry_stripes_gather() {
        let mut queue = CommitQueue::default();
        for seq in 1..=7 {
            queue.insert(stripe(seq, &[7]));
            queue.ready(seq, T0, seq);
            if seq < 6 {
                assert!(queue.next_batch(T0).is_empty());
            }
        }
        assert_eq!(queue.next_batch(T0).len(), 7);
        queue.insert(stripe(8, &[7]));
        queue.ready(8, T0, 8);
        assert!(queue.next_batch(T0 + BATCH_DELAY).is_empty(), "one request at a time");
        queue.answered();
        assert_eq!(queue.deadline(), Some(T0 + BATCH_DELAY));
        assert_eq!(queue.next_batch(T0 + BATCH_DELAY), [8]);
    }

    #[test]
    fn a_request_is_bounded_but_never_empty() {
        let mut queue = CommitQueue::default();
        for seq in 1..=6 {
            queue.insert(Outline { pieces: 2048, ..stripe(seq, &[7]) });
            queue.ready(seq, T0, seq);
        }
        queue.hurry(6);
        assert_eq!(queue.next_batch(T0), [1, 2, 3, 4]);
        queue.answered();
        assert_eq!(queue.next_batch(T0), [5, 6]);
    }
}
