//! Removed files that snapshots still show.
//!
//! Such a file is *shelved*: its inode moves to the volume's past, and its extents stay where they
//! are. That is cheap, and exact if every snapshot that shows the file shows the same content.
//!
//! If the file was written in between, an old snapshot of its first byte would hold all that came
//! later. So such a file is taken apart in the background. Each extent is then
//! kept only for the snapshots that show it.

use super::extents::Surgery;
use super::history;
use super::holdings::{self, KEPT_RECORD_BYTES, Kept};
use super::inodes::At;
use super::keys;
use super::level::follows;
use super::records::{Inode, Record, Size};
use super::txn::{Txn, scan};
use super::usage;
use crate::migrations::Rule;
use crate::store::{Read, StoreError, prefix_end};
use okapifs_protocol::types::{DataVersion, Ino, OpSeq};

/// The part of a file's life that snapshots show.
pub(super) struct Life {
    birth: OpSeq,
    died: OpSeq,
    /// The version of the content at `birth`.
    first_content: DataVersion,
}

/// Returns the life of a file whose inode is kept. Returns `None` without [`Rule::Unshelving`].
pub(super) fn life(read: &dyn Read, ino: Ino) -> Result<Option<Life>, StoreError> {
    if !follows(read, Rule::Unshelving)? {
        return Ok(None);
    }
    let key = keys::inode(ino);
    let mut life: Option<Life> = None;
    for found in scan(read, &keys::olds(key.bytes(), &prefix_end(key.bytes()))) {
        let ((_, birth), old) = found?;
        life = Some(match life {
            Some(life) => Life { died: old.died, ..life },
            None => {
                Life { birth, died: old.died, first_content: Inode::from_bytes(&old.value)?.dv }
            }
        });
    }
    Ok(life)
}

/// Shelves an inode that only snapshots can reach, so that it counts in no quota. Returns true if
/// it must also be [taken apart](take_apart).
pub(super) fn shelve(txn: &mut Txn<'_>, ino: Ino, mut inode: Inode) -> Result<bool, StoreError> {
    let (volume, bytes) = (inode.volume, inode.stored);
    usage::change(txn, volume, |usage| {
        usage.inodes = usage.inodes.saturating_sub(1);
        usage.bytes = usage.bytes.saturating_sub(bytes);
    })?;
    inode.volume = volume.past();
    txn.put(&keys::inode(ino), &inode);
    usage::change(txn, inode.volume, |usage| {
        usage.inodes += 1;
        usage.bytes += bytes;
    })?;
    let Some(Life { birth, died, first_content }) = life(txn, ino)? else { return Ok(false) };
    if bytes > 0 && first_content != inode.dv {
        return Ok(true);
    }
    let size = Size { bytes, metadata: KEPT_RECORD_BYTES };
    holdings::add(txn, &[Kept { volume, birth, died, size }])?;
    Ok(false)
}

/// Takes some extents from a shelved file, and keeps those that a snapshot shows. Returns true when
/// none is left.
pub(super) fn take_apart(
    txn: &mut Txn<'_>,
    at: At,
    (ino, inode): (Ino, &mut Inode),
    Life { died, .. }: Life,
) -> Result<bool, StoreError> {
    let volume = inode.volume.present();
    let last = holdings::last_before(txn, volume, died)?;
    let mut surgery = Surgery::new(txn, at);
    let mut kept = Vec::new();
    for extent in surgery.remove_some(ino, inode)? {
        if Some(extent.birth) <= last {
            surgery.references().add_kept(ino, &extent);
            history::keep_extent(surgery.txn, At { op: died, ..at }, (ino, volume), extent)?;
            let size = Size { bytes: extent.length.into(), metadata: KEPT_RECORD_BYTES };
            kept.push(Kept { volume, birth: extent.birth, died, size });
        }
    }
    surgery.finish()?;
    holdings::add(txn, &kept)?;
    Ok(inode.stored == 0)
}
