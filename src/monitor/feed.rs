//! The ring buffer of the [change feed](okapifs_protocol::wire::feed). This module is pure.

use std::collections::VecDeque;
use std::time::Duration;

use okapifs_protocol::types::{Ino, OpSeq};
use okapifs_protocol::wire::feed::{Change, Cursor, Kind, Page};
use okapifs_protocol::wire::path::Component;
use okapifs_protocol::wire::{decode, encode_unbounded};

const RING_BYTES: usize = 8 << 20;
/// The memory that a change takes beside its encoded form.
const OVERHEAD_BYTES: usize = 64;
/// A page must fit into an extended attribute.
const PAGE_BYTES: usize = 48 << 10;
/// One query decodes at most this much of the ring, because applying commands waits for it.
const SCAN_BYTES: usize = 256 << 10;
/// A recording ends when no client has asked for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The latest changes of one leader.
pub(crate) struct Recording {
    pub(crate) term: u64,
    /// When a client last asked.
    pub(crate) asked: Duration,
    /// The oldest change in the ring.
    first: Cursor,
    /// They are encoded, because separate allocations would take twice the memory.
    changes: VecDeque<(OpSeq, Box<[u8]>)>,
    bytes: usize,
}

/// The part of the tree that one query may see.
#[derive(Clone, Copy)]
pub(crate) struct Watched {
    pub(crate) dir: Ino,
    /// The directory to which the client is restricted.
    pub(crate) subtree: Option<Ino>,
}

impl Recording {
    pub(crate) fn new(id: u128, term: u64, now: Duration) -> Self {
        let first = Cursor { recording: id, position: 0 };
        Self { term, asked: now, first, changes: VecDeque::new(), bytes: 0 }
    }

    pub(crate) fn is_idle(&self, now: Duration) -> bool {
        now >= self.asked + IDLE_TIMEOUT
    }

    /// Returns true if the cursor is from this recording.
    pub(crate) fn has_issued(&self, cursor: Cursor) -> bool {
        cursor.recording == self.first.recording
    }

    pub(crate) fn push(&mut self, op: OpSeq, change: &Change) {
        let encoded = encode_unbounded(change).into_boxed_slice();
        self.bytes += encoded.len() + OVERHEAD_BYTES;
        self.changes.push_back((op, encoded));
        while self.bytes > RING_BYTES
            && let Some((_, oldest)) = self.changes.pop_front()
        {
            self.bytes -= oldest.len() + OVERHEAD_BYTES;
            self.first.position += 1;
        }
    }

    /// Returns the changes from the cursor on. Those after the action `stored` are withheld,
    /// because a lookup would not find them yet.
    pub(crate) fn page(&self, watched: Watched, cursor: Option<Cursor>, stored: OpSeq) -> Page {
        let end = self.changes.partition_point(|(op, _)| *op <= stored);
        let start = cursor
            .filter(|cursor| self.has_issued(*cursor))
            .and_then(|cursor| cursor.position.checked_sub(self.first.position))
            .filter(|start| *start <= end as u64);
        let mut has_gap = cursor.is_some() && start.is_none();
        let mut at = start.map_or(end, |start| start as usize);
        let (mut changes, mut sent, mut scanned) = (Vec::new(), 0, 0);
        for (_, encoded) in self.changes.range(at..end) {
            if scanned >= SCAN_BYTES || sent > 0 && sent + encoded.len() > PAGE_BYTES {
                break;
            }
            match (encoded.len() <= PAGE_BYTES).then(|| decode(encoded)) {
                Some(Ok(change)) => {
                    changes.extend(watched.view(change).inspect(|_| sent += encoded.len()));
                }
                // Its path is too long for any page.
                _ => has_gap = true,
            }
            scanned += encoded.len();
            at += 1;
        }
        let next = Cursor { position: self.first.position + at as u64, ..self.first };
        Page { changes, has_gap, is_full: at < end, next }
    }
}

impl Watched {
    /// Returns a change as this watcher sees it. A rename across the edge of the watched tree is a
    /// creation or a removal.
    fn view(self, mut change: Change) -> Option<Change> {
        let path = self.below(change.path);
        let (kind, path) = match change.kind {
            Kind::Renamed { from } => match (self.below(from), path) {
                (Some(from), Some(path)) => (Kind::Renamed { from }, path),
                (None, path) => (Kind::Created, path?),
                (Some(from), None) => {
                    (change.replaced, change.is_moved_directory) = (None, false);
                    (Kind::Removed, from)
                }
            },
            kind => (kind, path?),
        };
        let machine = change.machine.filter(|_| self.subtree.is_none());
        Some(Change { kind, path, machine, ..change })
    }

    /// The directory must have been in the client's subtree at the time of the change, too.
    fn below(self, mut path: Vec<Component>) -> Option<Vec<Component>> {
        let depth = |dir: Ino| path.iter().position(|component| component.dir == dir);
        let top = depth(self.dir)?;
        (depth(self.subtree.unwrap_or(self.dir))? <= top).then(|| path.split_off(top))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{SessionId, Timestamp};
    use okapifs_protocol::wire::encode;

    const ALL: Watched = Watched { dir: Ino(1), subtree: None };

    fn path(dirs: &[u64]) -> Vec<Component> {
        let name = |dir: &u64| Component {
            dir: Ino(*dir),
            dir_created: 0,
            name: vec![b'n'; 200],
            key: None,
        };
        dirs.iter().map(name).collect()
    }

    fn change(kind: Kind, dirs: &[u64]) -> Change {
        let (time, session, machine) = (Timestamp::default(), SessionId(1), Some("a".into()));
        let (ino, path) = (Ino(9), path(dirs));
        Change {
            time,
            session,
            machine,
            kind,
            ino,
            path,
            replaced: None,
            is_moved_directory: false,
        }
    }

    fn recorded(count: u64, dirs: &[u64]) -> (Recording, Option<Cursor>) {
        let mut recording = Recording::new(7, 1, Duration::ZERO);
        let start = recording.page(ALL, None, OpSeq(0)).next;
        for op in 1..=count {
            recording.push(OpSeq(op), &Change { ino: Ino(op), ..change(Kind::Written, dirs) });
        }
        (recording, Some(start))
    }

    #[test]
    fn pages_have_each_stored_change_once_and_fit_into_an_attribute() {
        let ((recording, mut cursor), mut seen) = (recorded(1000, &[1]), Vec::new());
        while cursor.is_some() {
            let page = recording.page(ALL, cursor, OpSeq(900));
            assert!(!page.has_gap && encode(&page).len() < 60 << 10);
            seen.extend(page.changes.iter().map(|change| change.ino.0));
            cursor = page.is_full.then_some(page.next);
        }
        assert_eq!(seen, Vec::from_iter(1..=900));
    }

    #[test]
    fn an_overflow_a_huge_path_and_another_recording_are_gaps() {
        let foreign = Some(Cursor { recording: 8, position: 0 });
        for (recording, cursor) in
            [recorded(500, &[1; 100]), recorded(1, &[1; 300]), (recorded(1, &[1]).0, foreign)]
        {
            assert!(recording.bytes <= RING_BYTES);
            let page = recording.page(ALL, cursor, OpSeq(500));
            assert!(page.has_gap && page.changes.is_empty());
            assert!(!recording.page(ALL, Some(page.next), OpSeq(500)).has_gap);
        }
    }

    #[test]
    fn a_restricted_client_sees_only_what_happened_inside_its_subtree() {
        let watched = Watched { dir: Ino(3), subtree: Some(Ino(2)) };
        let seen = |kind| Some(Change { machine: None, ..change(kind, &[3]) });
        let moved = |from: &[u64], to: &[u64]| change(Kind::Renamed { from: path(from) }, to);
        assert_eq!(watched.view(moved(&[1], &[1, 2, 3])), seen(Kind::Created));
        let out = Change { replaced: Some(Ino(5)), ..moved(&[1, 2, 3], &[1, 2]) };
        assert_eq!(watched.view(out), seen(Kind::Removed));
        for outside in [&[1, 3][..], &[1, 3, 2], &[1, 2]] {
            assert_eq!(watched.view(change(Kind::Written, outside)), None);
        }
    }
}
