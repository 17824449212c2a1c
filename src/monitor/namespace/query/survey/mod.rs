//! Answers [surveys](okapifs_protocol::wire::survey), one bounded page at a time.
//!
//! `changes` compares two snapshots, `sizes` adds up the files of a tree, and `kept` its history.

mod changes;
mod kept;
mod sizes;

use std::ops::Range;

use super::{encryption, lies_in};
use crate::namespace::fail::{Fail, answered};
use crate::namespace::inodes::{live, named};
use crate::namespace::keys::{self, Keyed};
use crate::namespace::parts;
use crate::namespace::records::{Dead, Inode, Piece, Volume};
use crate::namespace::snapshots::stands;
use crate::namespace::txn::{get, scan};
use crate::store::{Read, Slice, StoreError};
use okapifs_protocol::types::{Errno, Ino, OpSeq, VolumeId};
use okapifs_protocol::wire::survey::{Cursor, PAGE_BYTES_MAX, Page, Row, Step, Survey};

/// Maximum number of records that one page examines.
const LOOK: usize = 4096;
/// A page ends when its rows have this many bytes. The rest is for the rows that must still follow.
const FULL_BYTES: usize = PAGE_BYTES_MAX / 4;

/// A page that is being filled.
#[derive(Default)]
struct Filling {
    rows: Vec<Row>,
    bytes: usize,
    looked: usize,
}

impl Filling {
    fn push(&mut self, row: Row) {
        self.bytes += okapifs_protocol::wire::encode(&row).len();
        self.rows.push(row);
    }

    fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES || self.looked >= LOOK
    }

    /// Adds the rows of a list whose position is at least the cursor's. Positions must ascend.
    fn extend(
        &mut self,
        cursor: &Cursor,
        rows: impl IntoIterator<Item = (u64, Row)>,
    ) -> Option<Cursor> {
        for (position, row) in rows.into_iter().filter(|(at, _)| *at >= cursor.position) {
            if self.bytes >= FULL_BYTES {
                return Some(Cursor { position, key: Vec::new() });
            }
            self.push(row);
        }
        None
    }

    /// Visits the records of a volume that died after one action, up to and including another, with
    /// the key and lifetime of each.
    fn visit_dead(
        &mut self,
        read: &dyn Read,
        (volume, after, up_to): (VolumeId, OpSeq, OpSeq),
        cursor: &Cursor,
        mut visit: impl FnMut(&mut Self, &Slice, Range<OpSeq>, Dead) -> Result<(), Fail>,
    ) -> Result<Option<Cursor>, Fail> {
        let start = keys::dead(volume, OpSeq(cursor.position), &cursor.key, OpSeq(0));
        let mut previous = None;
        for found in scan(read, &keys::deads(volume, after, up_to).after(start.bytes())) {
            let ((_, died, key, birth), dead) = found?;
            // Keys that contain a name are too long for a cursor, but one action has few of them.
            let is_short =
                [Inode::TAG, Piece::TAG].iter().any(|tag| key.starts_with(tag.as_bytes()));
            let is_first = previous.replace(died) != Some(died);
            if self.is_full() && (is_short || is_first) {
                let key = if is_first { Vec::new() } else { key.to_vec() };
                return Ok(Some(Cursor { position: died.0, key }));
            }
            self.looked += 1;
            visit(self, &key, birth..died, dead)?;
        }
        Ok(None)
    }
}

/// Answers a survey for a client that may be restricted to a subtree.
pub(crate) fn survey_within(
    read: &dyn Read,
    step: &Step,
    subtree: Option<Ino>,
) -> Result<Result<Page, Errno>, StoreError> {
    answered(page(read, step, subtree))
}

pub(super) fn page(
    read: &dyn Read,
    Step { survey, cursor }: &Step,
    subtree: Option<Ino>,
) -> Result<Page, Fail> {
    for snapshot in survey.snapshots() {
        if !stands(read, snapshot)? {
            return Err(Errno::Stale.into());
        }
    }
    if cursor.key.len() > keys::piece(Ino::ROOT, 0).bytes().len() {
        return Err(Errno::Invalid.into());
    }
    let mut page = Filling::default();
    let next = match *survey {
        Survey::Volumes { top } => {
            let row = |volume: VolumeId| Ok((volume.0, describe(read, top, volume)?));
            let rows: Result<Vec<_>, Fail> =
                volumes_under(read, top)?.into_iter().map(row).collect();
            page.extend(cursor, rows?)
        }
        Survey::Snapshots { dir } => {
            let all = parts::as_shown(read, live(read, dir)?.volume)?;
            page.extend(cursor, all.into_iter().map(|one| (one.id.op.0, Row::Snapshot(one))))
        }
        Survey::Changed { top, from, to } => {
            changes::inodes(read, &mut page, top, (from, to), cursor)?
        }
        Survey::Entries { dir, from, to } => {
            changes::entries(read, &mut page, dir, [from, to], cursor)?
        }
        Survey::Names { top, at, ino } => changes::names(read, &mut page, top, (at, ino), cursor)?,
        Survey::Usage { dir, position } => {
            sizes::walk(read, &mut page, dir, position)?;
            None
        }
        Survey::Kept { top, volume } => {
            kept::sums(read, &mut page, (top, subtree), volume, cursor)?
        }
    };
    Ok(Page { rows: page.rows, next })
}

/// Returns the volume of a directory and all volumes below it, by id. Returns none if the directory
/// was removed.
pub(crate) fn volumes_under(read: &dyn Read, top: Ino) -> Result<Vec<VolumeId>, StoreError> {
    let directory = |ino: Ino| {
        let found = get(read, &keys::inode(ino))?;
        Ok::<_, StoreError>(found.filter(|inode| inode.is_directory() && inode.nlink > 0))
    };
    let Some(Inode { volume: own, .. }) = directory(top)? else { return Ok(Vec::new()) };
    let mut volumes = Vec::new();
    for found in scan(read, &keys::all::<Volume>()) {
        let (volume, _) = found?;
        let dir = volume.directory();
        if volume == own || directory(dir)?.is_some() && lies_in(read, dir, Some(top))? {
            volumes.push(volume);
        }
    }
    Ok(volumes)
}

fn describe(read: &dyn Read, top: Ino, volume: VolumeId) -> Result<Row, Fail> {
    let (top, own) = (named(read, top)?, named(read, volume.directory())?);
    Ok(Row::Volume {
        volume,
        within: named(read, own.parent)?.volume,
        created: if top.volume == volume { top.crtime } else { own.crtime },
        is_encrypted: encryption(read, volume)?.is_some(),
    })
}
