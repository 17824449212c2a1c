//! An in-memory ring buffer of the latest metadata changes.

use std::collections::VecDeque;
use std::time::Duration;

use bincode::{Decode, Encode};

use okapifs_protocol::types::OpSeq;
use okapifs_protocol::wire::backup::{Change, Mark};
use okapifs_protocol::wire::{decode, encode};

/// The maximum total size of the changes in the ring.
const KEPT_BYTES: u64 = 32 << 20;
/// The changes of one state are split into entries of about this size, because each entry must fit
/// in a message.
const ENTRY_BYTES: u64 = 256 << 10;
/// The memory overhead of a change, in addition to its key and value.
const CHANGE_BYTES: u64 = 64;

/// The latest changes, in order. The oldest are dropped when the total exceeds [`KEPT_BYTES`].
pub(super) struct Ring {
    /// The changes up to and including this mark are not in the ring.
    forgotten: Mark,
    /// The latest state that changes have led to.
    latest: OpSeq,
    entries: VecDeque<Entry>,
    /// The total size of all changes ever pushed, including the dropped ones.
    bytes: u64,
}

struct Entry {
    mark: Mark,
    at: Duration,
    /// The encoded changes. Separate allocations would take twice the memory and fragment the heap.
    changes: Box<[u8]>,
    /// The value of [`Ring::bytes`] before this entry was pushed.
    bytes_before: u64,
}

/// A ring without its times, which mean nothing to another process.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Contents {
    forgotten: Mark,
    pub(super) latest: OpSeq,
    /// Each entry's mark, changes and `bytes_before`.
    entries: Vec<(Mark, Box<[u8]>, u64)>,
    bytes: u64,
}

/// The backlog of changes that a backup has not received yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Waiting {
    /// The total size of the changes.
    pub(super) bytes: u64,
    /// When the oldest change was made; `None` if the backlog is empty.
    pub(super) since: Option<Duration>,
}

/// Returns the bytes of memory that a change occupies in its receiver.
pub(super) fn cost(key: &[u8], value: Option<&[u8]>) -> u64 {
    key.len() as u64 + value.map_or(0, <[u8]>::len) as u64 + CHANGE_BYTES
}

impl Ring {
    /// Creates an empty ring for the changes after `state`.
    pub(super) fn new(state: OpSeq) -> Self {
        Self { forgotten: Mark::whole(state), latest: state, entries: VecDeque::new(), bytes: 0 }
    }

    /// Rebuilds a ring whose changes all count as made now.
    pub(super) fn from_contents(contents: Contents, now: Duration) -> Self {
        let Contents { forgotten, latest, entries, bytes } = contents;
        let entry = |(mark, changes, bytes_before)| Entry { mark, at: now, changes, bytes_before };
        Self { forgotten, latest, entries: entries.into_iter().map(entry).collect(), bytes }
    }

    pub(super) fn contents(&self) -> Contents {
        let entry = |entry: &Entry| (entry.mark, entry.changes.clone(), entry.bytes_before);
        let entries = self.entries.iter().map(entry).collect();
        Contents { forgotten: self.forgotten, latest: self.latest, entries, bytes: self.bytes }
    }

    /// Appends the changes that led to `state`. A new incarnation empties the ring, because a mark
    /// from an earlier one may belong to a diverged history.
    pub(super) fn push<'a>(
        &mut self,
        now: Duration,
        state: OpSeq,
        changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) {
        if state.incarnation() != self.latest.incarnation() {
            *self = Self::new(state);
            return;
        }
        self.latest = state;
        let mut changes = changes.peekable();
        let mut part = 0;
        while changes.peek().is_some() {
            let (mut taken, mut bytes) = (Vec::new(), 0);
            while bytes < ENTRY_BYTES
                && let Some((key, value)) = changes.next()
            {
                bytes += cost(key, value);
                taken.push((key, value));
            }
            let is_last = changes.peek().is_none();
            let mark = Mark { state, part: if is_last { Mark::LAST } else { part } };
            let bytes_before = self.bytes;
            let changes = encode(&taken).as_slice().into();
            self.entries.push_back(Entry { mark, at: now, changes, bytes_before });
            self.bytes += bytes;
            part += 1;
        }
        while let Some(oldest) = self.entries.front()
            && self.bytes - oldest.bytes_before > KEPT_BYTES
        {
            self.forgotten = oldest.mark;
            self.entries.pop_front();
        }
    }

    /// Returns the backlog after `since`, or `None` if part of it was dropped or the ring has not
    /// reached that mark.
    pub(super) fn waiting(&self, since: Mark) -> Option<Waiting> {
        if since.state > self.latest {
            return None;
        }
        let first = self.entries.get(self.after(since)?);
        Some(Waiting {
            bytes: first.map_or(0, |first| self.bytes - first.bytes_before),
            since: first.map(|first| first.at),
        })
    }

    /// Returns about `budget` bytes of the changes after `since` and up to `state`, and the mark
    /// that they reach. Returns `None` if some of them were dropped.
    pub(super) fn between(
        &self,
        since: Mark,
        state: OpSeq,
        budget: u64,
    ) -> Option<(Vec<Change>, Mark)> {
        let (mut changes, mut bytes, mut at) = (Vec::new(), 0, since);
        for entry in self.entries.range(self.after(since)?..) {
            if entry.mark.state > state {
                break;
            }
            if bytes >= budget {
                return Some((changes, at));
            }
            let more: Vec<Change> = decode(&entry.changes).expect("encoded when it was pushed");
            bytes += more.iter().map(|(key, value)| cost(key, value.as_deref())).sum::<u64>();
            changes.extend(more);
            at = entry.mark;
        }
        Some((changes, Mark::whole(state)))
    }

    /// Returns the index of the first entry after `since`, or `None` if that entry was dropped.
    fn after(&self, since: Mark) -> Option<usize> {
        let is_known = since >= self.forgotten;
        is_known.then(|| self.entries.partition_point(|entry| entry.mark <= since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(5);

    fn change(key: u64, bytes: usize) -> Change {
        (key.to_be_bytes().to_vec(), Some(vec![7; bytes]))
    }

    fn push(ring: &mut Ring, now: Duration, state: u64, changes: &[Change]) {
        let changes = changes.iter().map(|(key, value)| (&key[..], value.as_deref()));
        ring.push(now, OpSeq(state), changes);
    }

    fn ring() -> Ring {
        let mut ring = Ring::new(OpSeq(10));
        for state in 11..=13 {
            push(&mut ring, NOW * (state as u32), state, &[change(state, 100)]);
        }
        ring
    }

    #[test]
    fn changes_after_a_mark_are_returned_in_order() {
        let ring = ring();
        let between = |from, to| ring.between(Mark::whole(OpSeq(from)), OpSeq(to), 1 << 20);
        let (changes, at) = between(11, 13).unwrap();
        assert_eq!(changes, [change(12, 100), change(13, 100)]);
        assert_eq!(at, Mark::whole(OpSeq(13)));
        let (changes, at) = between(10, 12).unwrap();
        assert_eq!((changes.len(), at), (2, Mark::whole(OpSeq(12))));
        assert_eq!(between(13, 13), Some((vec![], Mark::whole(OpSeq(13)))));
        // The state has advanced without changing any backed-up record.
        assert_eq!(between(13, 20), Some((vec![], Mark::whole(OpSeq(20)))));
        assert_eq!(between(9, 13), None, "it was never known");
    }

    #[test]
    fn a_backlog_is_as_old_as_its_first_change() {
        let ring = ring();
        let waiting = |state| ring.waiting(Mark::whole(OpSeq(state)));
        assert_eq!(waiting(13), Some(Waiting { bytes: 0, since: None }));
        assert_eq!(waiting(11), Some(Waiting { bytes: 2 * 172, since: Some(NOW * 12) }));
        assert_eq!(waiting(9), None);
    }

    #[test]
    fn a_large_state_comes_in_parts_and_is_whole_with_the_last() {
        let mut ring = Ring::new(OpSeq(1));
        let changes: Vec<Change> = (0..40).map(|key| change(key, 60_000)).collect();
        push(&mut ring, NOW, 2, &changes);
        let (mut told, mut at, mut parts) = (Vec::new(), Mark::whole(OpSeq(1)), 0);
        while at != Mark::whole(OpSeq(2)) {
            let (next, reached) = ring.between(at, OpSeq(2), 500_000).unwrap();
            assert!(reached > at && !next.is_empty());
            told.extend(next);
            (at, parts) = (reached, parts + 1);
        }
        assert_eq!(told, changes);
        assert!(parts >= 4, "{parts}");
    }

    #[test]
    fn the_oldest_changes_are_forgotten() {
        let mut ring = Ring::new(OpSeq(0));
        for state in 1..=800 {
            push(&mut ring, NOW, state, &[change(state, 60_000)]);
        }
        let oldest = (0..800).find(|state| ring.waiting(Mark::whole(OpSeq(*state))).is_some());
        let kept = 800 - oldest.unwrap();
        assert_eq!(kept, KEPT_BYTES / (60_000 + 8 + CHANGE_BYTES));
        let (changes, _) = ring.between(Mark::whole(OpSeq(799)), OpSeq(800), 1).unwrap();
        assert_eq!(changes, [change(800, 60_000)]);
    }
}
