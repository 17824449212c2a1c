//! Finds the right place for an append, although the kernel only knows its own, stale file size.
//!
//! The kernel sends an append with that size as its offset. Two cases need more than
//! [`Place::End`]:
//!
//! * **The pieces of one large, asynchronous append** are sent together, and several threads read
//!   them. A piece therefore waits for those with lower offsets.
//! * **RWF_APPEND** of pwritev2(2) is not passed on, so the request looks like a pwrite(2) at the
//!   old end. If the file no longer ends there, the thread's [`system_call`] decides. If that is
//!   unknown, a write fails with ESTALE rather than overwrite data that this kernel has never heard
//!   of. The kernel is then told the size, so the next attempt succeeds.

use std::time::Duration;

use fuser::INodeNo;

use super::mount_state::Shared;
use super::pieces::Piece;
use super::workarounds::system_call::{self, SystemCall};
use super::writes::Write;
use okapifs_client::fs::{Place, Route};
use okapifs_protocol::types::{Errno, Ino};
use okapifs_runtime::task;

/// How long a write waits for its thread to fall asleep.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(1);

impl Write {
    fn is_direct_append(&self) -> bool {
        self.route == Route::Direct && matches!(self.place, Place::End { .. })
    }

    /// Returns true if an earlier piece of the same append may not have been written yet.
    pub(super) fn may_be_later_piece(&self) -> bool {
        let is_later = matches!(self.place, Place::End { offset, known: Some((lowest, _)) } if offset > lowest);
        self.is_direct_append() && is_later
    }
}

impl Shared {
    /// Returns the place of a program's write.
    pub(super) fn place(&self, (node, ino): (INodeNo, Ino), offset: u64, appends: bool) -> Place {
        let known = self.known.ends(node);
        // The kernel's size is between the bounds only for a moment after another mount's change.
        let may_be_end = |(lowest, highest): (u64, u64)| {
            [lowest, highest].contains(&offset)
                || (lowest..highest).contains(&offset) && !self.fs.has_grant(ino)
        };
        match appends {
            true => Place::End { offset, known },
            false if known.is_some_and(may_be_end) => Place::AtEnd(offset),
            false => Place::At(offset),
        }
    }

    /// Call this on the FUSE thread for a write that has to wait.
    pub(super) fn begin_piece(&self, write: &Write) -> Option<Piece> {
        write.is_direct_append().then(|| self.pieces.begin(write.node, write.offset))
    }

    /// Waits for the earlier pieces of an append, and returns the place of this one.
    pub(super) async fn place_of_piece(&self, write: &Write) -> Place {
        if !write.may_be_later_piece() {
            return write.place;
        }
        self.fs.session.leases.hear_kernel_out().await;
        self.pieces.when_first(write.node, write.offset).await;
        Place::End { offset: write.offset, known: self.known.ends(write.node) }
    }

    /// Returns the place of a write that has missed the end of its file.
    pub(super) async fn place_by_call(&self, write: &Write) -> Result<Place, Errno> {
        let Write { node, handle, offset, length, thread, .. } = *write;
        match task::blocking(move || system_call::of(thread, INSPECTION_TIMEOUT)).await {
            Ok(Ok(Some(SystemCall { number: libc::SYS_pwritev2, arguments: [.., flags] })))
                if flags & libc::RWF_APPEND as u64 != 0 =>
            {
                return Ok(Place::End { offset, known: None });
            }
            Ok(Ok(_)) => {}
            _ if self.known.ends(node).is_some_and(|(_, highest)| highest == offset) => {
                let unheard_of = self.fs.read(handle, offset, length).await?;
                if unheard_of.iter().flatten().any(|byte| *byte != 0) {
                    return Err(Errno::Stale);
                }
            }
            _ => {}
        }
        Ok(Place::At(offset))
    }
}
