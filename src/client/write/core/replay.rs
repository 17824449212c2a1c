//! A file's uncommitted data, set aside for replay after the session is lost.
//!
//! The monitors end a session if its machine is cut off, or its mount is stopped, for longer than
//! the grant term, and another client needs something that it holds. When the mount returns, its
//! uncommitted data must not overwrite data that other clients have written since, and must not be
//! lost if they have written none. The data is therefore set aside together with the content
//! version that it was written over. The next session takes the file's exclusive grant, and the
//! version decides the outcome:
//!
//! ```text
//!   dirty, frozen ── session lost ──▶ set aside ── grant, same version ────▶ dirty
//!   commit sent ──▶ was it done? ──┬─no─▶  ▲   └── another version ────▶ parked on disk, EIO
//!                                  └─yes─▶ the version it is based on
//! ```
//!
//! Until then, reads of the file on this mount wait. Programs always see either the data that they
//! wrote or an error.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::commit_queue::FreezeSeq;
use okapifs_protocol::types::{Attr, DataVersion, SessionId, Timestamp};
use okapifs_protocol::wire::lost_attrs::LostAttrs;

/// The sequence number for data that was not frozen yet, which is newer than all frozen data.
pub(crate) const DIRTY: FreezeSeq = FreezeSeq::MAX;

#[derive(Debug)]
pub struct Replay {
    based_on: DataVersion,
    /// The session that has held the grant since the writes, if only their process was lost.
    pub held_by: Option<SessionId>,
    pub(crate) size: u64,
    /// When a program last wrote, unless the mtime was set since.
    pub(crate) mtime: Option<Timestamp>,
    pub attrs: Option<Box<LostAttrs>>,
    /// When the oldest byte was written, by the client's own clock.
    pub(crate) born: Duration,
    /// The pieces of each layer, with their block-aligned file offsets. Later layers hide earlier
    /// ones.
    layers: BTreeMap<FreezeSeq, Vec<(u64, Bytes)>>,
}

impl Replay {
    pub(crate) fn new(
        based_on: DataVersion,
        size: u64,
        mtime: Option<Timestamp>,
        born: Duration,
    ) -> Self {
        Self { based_on, held_by: None, size, mtime, attrs: None, born, layers: BTreeMap::new() }
    }

    /// Adds the pieces that were frozen as `seq` and will not be committed.
    pub(crate) fn add(&mut self, seq: FreezeSeq, pieces: Vec<(u64, Bytes)>) {
        if !pieces.is_empty() {
            self.layers.entry(seq).or_default().extend(pieces);
        }
    }

    /// Records that a commit that was in flight has succeeded, so the remaining data is based on
    /// its version.
    pub(crate) fn committed(&mut self, version: DataVersion) {
        self.based_on = self.based_on.max(version);
    }

    /// Discards a range, because the monitors applied a cut just before the session ended.
    pub(crate) fn cut(&mut self, range: &Range<u64>) {
        for (seq, pieces) in std::mem::take(&mut self.layers) {
            let rests = pieces.into_iter().flat_map(|(start, bytes)| {
                let at =
                    |offset: u64| offset.saturating_sub(start).min(bytes.len() as u64) as usize;
                let (head, tail) = (bytes.slice(..at(range.start)), bytes.slice(at(range.end)..));
                [(start, head), (start.max(range.end), tail)]
            });
            self.add(seq, rests.filter(|(_, rest)| !rest.is_empty()).collect());
        }
    }

    /// Returns true if the data may be written over this content version, because no other client
    /// has changed the file.
    pub(crate) fn is_based_on(&self, version: DataVersion) -> bool {
        self.based_on == version
    }

    /// Drops the time of the writes if another client has set the mtime after them. `was` is this
    /// client's last view of the monitors' attributes, which a restart forgets.
    pub(crate) fn yield_mtime(&mut self, was: Option<&Attr>, is: &Attr) {
        self.mtime.take_if(|written| {
            // The ctime excludes an earlier change of our own whose reply was lost.
            was.map_or(is.mtime > *written, |was| is.mtime != was.mtime) && is.ctime > *written
        });
    }

    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    pub(crate) fn take(&mut self) -> Self {
        let layers = std::mem::take(&mut self.layers);
        Self { layers, attrs: self.attrs.take(), ..*self }
    }

    /// Returns the pieces, oldest layer first.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.layers.values().flatten().map(|(offset, bytes)| (*offset, bytes))
    }

    /// Returns the file ranges that the replay covers, in ascending order. They neither overlap nor
    /// touch.
    pub(crate) fn ranges(&self) -> Vec<Range<u64>> {
        let mut all: Vec<Range<u64>> =
            self.pieces().map(|(offset, bytes)| offset..offset + bytes.len() as u64).collect();
        all.sort_unstable_by_key(|range| range.start);
        let mut joined: Vec<Range<u64>> = Vec::new();
        for range in all {
            match joined.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => joined.push(range),
            }
        }
        joined
    }

    pub fn bytes(&self) -> u64 {
        self.ranges().iter().map(|range| range.end - range.start).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_replayed_oldest_first_even_if_added_out_of_order() {
        let mut replay = Replay::new(DataVersion(5), 9000, None, Duration::ZERO);
        assert!(replay.is_empty() && replay.bytes() == 0);
        let piece = |offset, byte| vec![(offset, Bytes::from(vec![byte; 4096]))];
        replay.add(7, Vec::new());
        assert!(replay.is_empty());
        replay.add(DIRTY, piece(4096, 3));
        replay.add(8, piece(0, 2));
        replay.add(7, piece(0, 1));
        replay.add(DIRTY, piece(20_480, 4));
        let order: Vec<u8> = replay.pieces().map(|(_, bytes)| bytes[0]).collect();
        assert_eq!(order, [1, 2, 3, 4]);
        assert_eq!(replay.ranges(), [0..8192, 20_480..24_576]);
        assert_eq!(replay.bytes(), 12_288);
        let taken = replay.take();
        assert!(replay.is_empty() && taken.bytes() == 12_288 && taken.size == 9000);
    }

    #[test]
    fn a_commit_that_succeeded_after_all_becomes_the_base_of_the_replay() {
        let mut replay = Replay::new(DataVersion(5), 0, None, Duration::ZERO);
        assert!(replay.is_based_on(DataVersion(5)));
        replay.committed(DataVersion(6));
        assert!(replay.is_based_on(DataVersion(6)));
        assert!(!replay.is_based_on(DataVersion(5)) && !replay.is_based_on(DataVersion(7)));
    }
}
