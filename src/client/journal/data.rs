//! The journal's copy of unsaved data and attributes.
//!
//! A file's rows are disjoint, begin on block boundaries, and always hold the latest acknowledged
//! content of their blocks. Writing them again is therefore harmless, even if some of them were
//! committed just before a crash. All functions are called with the file's state locked.

use std::ops::Range;
use std::time::Duration;

use bincode::{Decode, Encode};
use bytes::Bytes;

use super::requests::{Receipt, Step};
use super::rows::groups;
use super::{Journal, Rows, Table, tables};
use crate::content::{BLOCK64, block_start};
use crate::file::FileState;
use crate::file::change::FileRow;
use crate::write::core::replay::{DIRTY, Replay};
use okapifs_protocol::types::{DataVersion, Ino, SessionId, Timestamp};
use okapifs_protocol::wire::lost_attrs::LostAttrs;
use okapifs_runtime::knob;
use okapifs_runtime::system::shared_table::Key;

/// A row of data begins with the time of the write, in nanoseconds.
pub(super) type Born = [u8; 8];

#[derive(Debug, Encode, Decode)]
pub(super) struct DirtyFile {
    session: SessionId,
    /// False if that session may have released the grant.
    pub(super) is_held: bool,
    pub(super) based_on: DataVersion,
    pub(super) mtime: Option<Timestamp>,
    pub(super) attrs: Option<Box<LostAttrs>>,
}

/// The value of [`FileState::last_write`]. A replay compares it only with the times of deferred
/// operations, so it is recorded only while there are some.
#[derive(Debug, Encode, Decode)]
pub(super) struct LastWrite(pub(super) Duration);

tables! {
    DirtyFiles: Ino => DirtyFile,
    LastWrites: Ino => LastWrite,
}

impl Journal {
    /// Records a write that is now in the file's buffer.
    pub(crate) fn write(&self, ino: Ino, state: &FileState, written: Range<u64>) {
        let blocks = block_start(written.start)..written.end.next_multiple_of(BLOCK64);
        self.update(|rows| {
            let mut recorded_to = written.start;
            for (start, bytes, born) in state.buffer.within(blocks) {
                assert_eq!(start % BLOCK64, 0, "a row must begin on a block boundary");
                assert!(start <= recorded_to, "a write must be recorded without gaps");
                recorded_to = start + bytes.len() as u64;
                rows.cut(ino, start..recorded_to.next_multiple_of(BLOCK64));
                let born: Born = (born.as_nanos() as u64).to_le_bytes();
                let offsets = (start..).step_by(row_bytes_max());
                for (offset, piece) in offsets.zip(bytes.chunks(row_bytes_max())) {
                    rows.0.put(key(ino, offset), &[&born, piece]);
                }
            }
            assert!(recorded_to >= written.end, "a write must be recorded up to its end");
            rows.describe(ino, state);
            rows.add_receipt(Step::Content, &Receipt::Number(written.start));
        });
    }

    /// Records attributes that are sent with the file's first commit.
    pub(crate) fn set_attrs(&self, ino: Ino, state: &FileState) {
        self.update(|rows| {
            // Without data, only the ctime can be unsaved.
            if !state.is_clean() {
                rows.describe(ino, state);
            }
            if let Some(attr) = state.base_as_set() {
                rows.add_receipt(Step::Inode, &Receipt::Inode(attr));
            }
        });
    }

    /// Records that the monitors have the attributes. Their reply has done so already, but a write
    /// may have recorded them again since.
    pub(crate) fn attrs_saved(&self, ino: Ino) {
        self.update(|rows| {
            if let Some(file) = rows.get::<DirtyFile>(ino).filter(|file| file.attrs.is_some()) {
                rows.put(ino, &DirtyFile { attrs: None, ..file });
            }
        });
    }

    /// Records that a read has changed the access time among a file's dirty attributes.
    pub(crate) fn set_dirty_atime(&self, ino: Ino, atime: Timestamp) {
        self.update(|rows| {
            rows.change_file(ino, |file| {
                if let Some(attrs) = &mut file.attrs {
                    attrs.set.changes.atime = Some(atime);
                }
            });
        });
    }

    /// Records the new grant of replayed data, and the attributes that have survived. A loss must
    /// have been recorded before.
    pub(crate) fn replayed(&self, ino: Ino, state: &FileState) {
        if state.grant.is_held() && !state.is_clean() {
            self.update(|rows| rows.describe(ino, state));
        }
    }

    /// Drops the blocks in `ranges` that the file no longer has to save, or all blocks if it is
    /// clean.
    pub(crate) fn drop_saved(
        &self,
        ino: Ino,
        state: &FileState,
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) {
        if state.is_flushed(Duration::MAX) {
            self.update(|rows| {
                rows.keep_losses(ino, state);
                rows.drop_file(ino);
            });
        } else if state.grant.replay().is_none() {
            let saved = ranges.into_iter().flat_map(|range| state.saved_blocks(range));
            self.update(|rows| {
                rows.keep_losses(ino, state);
                for blocks in saved {
                    assert!(
                        blocks.start.is_multiple_of(BLOCK64) && blocks.end.is_multiple_of(BLOCK64),
                        "saved data must be dropped in whole blocks: {blocks:?}"
                    );
                    rows.cut(ino, blocks);
                }
            });
        }
    }

    /// Returns each file's unsaved data, and the session in which it was written.
    pub fn unsaved_data(&self) -> Vec<(Ino, SessionId, Replay)> {
        self.read(|rows| {
            let replay =
                |(ino, file): (Ino, DirtyFile)| (ino, file.session, rows.replay(ino, file));
            rows.all().map(replay).collect()
        })
    }

    /// Returns zero if all writes to the file precede all deferred operations.
    pub(crate) fn last_write(&self, ino: Ino) -> Duration {
        self.get(ino).map_or(Duration::ZERO, |LastWrite(time)| time)
    }

    /// Records that at most `count` files keep their grants.
    pub(crate) fn limit_held(&self, count: usize) {
        for (ino, file) in self.all::<DirtyFile>().into_iter().skip(count) {
            self.put(ino, &DirtyFile { is_held: false, ..file });
        }
    }
}

impl Rows {
    /// Records a file's row before its change ends, so that a crash cannot keep the absence of its
    /// data and forget the reason.
    fn keep_losses(&mut self, ino: Ino, state: &FileState) {
        if state.losses.count() > 0 || state.gone {
            self.put(ino, &FileRow::of(state));
        }
    }

    fn describe(&mut self, ino: Ino, state: &FileState) {
        // The journal learns of a commit a moment before the file's state does.
        let recorded = self.get::<DirtyFile>(ino).map(|file| file.based_on).unwrap_or_default();
        let file = DirtyFile {
            session: state.session,
            is_held: true,
            based_on: recorded.max(state.map.dv()),
            mtime: state.mtime(),
            attrs: state.lost_attrs(),
        };
        self.put(ino, &file);
        self.note_unsaved();
        if self.has_any(Table::DeferredOps) {
            self.put(ino, &LastWrite(state.last_write));
        }
    }

    pub(super) fn drop_file(&mut self, ino: Ino) {
        self.remove::<DirtyFile>(ino);
        self.remove::<LastWrite>(ino);
        self.remove_groups(Table::Data, ino.0..=ino.0);
    }

    /// Removes a range of a file's data. The range must not end within a block of data.
    pub(super) fn cut(&mut self, ino: Ino, range: Range<u64>) {
        let first = range.start.saturating_sub(row_bytes_max() as u64);
        let (mut removed, mut kept): (Vec<u64>, Vec<(u64, Vec<u8>)>) = Default::default();
        for ((_, _, start), row) in self.0.range(key(ino, first)..key(ino, range.end)) {
            let (born, bytes) = split(row);
            let within =
                |offset: u64| offset.saturating_sub(start).min(bytes.len() as u64) as usize;
            let (head, tail) = (&bytes[..within(range.start)], &bytes[within(range.end)..]);
            if head.len() < bytes.len() {
                removed.push(start);
                let rests = [(start, head), (range.end, tail)].into_iter();
                let rests = rests.filter(|(_, rest)| !rest.is_empty());
                kept.extend(rests.map(|(offset, rest)| (offset, [born, rest].concat())));
            }
        }
        removed.into_iter().for_each(|offset| self.0.remove(key(ino, offset)));
        kept.into_iter().for_each(|(offset, row)| self.0.put(key(ino, offset), &[&row]));
    }

    fn replay(&self, ino: Ino, file: DirtyFile) -> Replay {
        let mut replay = Replay::new(file.based_on, 0, file.mtime, Duration::MAX);
        (replay.attrs, replay.held_by) = (file.attrs, file.is_held.then_some(file.session));
        for ((_, _, offset), row) in self.0.range(groups(Table::Data, ino.0..=ino.0)) {
            let (born, bytes) = split(row);
            replay.born = replay.born.min(Duration::from_nanos(u64::from_le_bytes(*born)));
            replay.size = offset + bytes.len() as u64;
            replay.add(DIRTY, vec![(offset, Bytes::copy_from_slice(bytes))]);
        }
        replay
    }
}

/// Overwriting a part of a row copies the rest of it.
fn row_bytes_max() -> usize {
    knob(64 << 10, 16 << 10)
}

fn key(ino: Ino, offset: u64) -> Key {
    (Table::Data as u32, ino.0, offset)
}

fn split(row: &[u8]) -> (&Born, &[u8]) {
    row.split_first_chunk().expect("every row of data has a time")
}
