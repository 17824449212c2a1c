//! The cases in which the manual allows a mount to differ from a local filesystem. The calls avoid
//! these cases, so no other error is excused.
//!
//! | exception | page | how it is avoided |
//! |---|---|---|
//! | After a lost session, changes that conflict with another mount's are lost. | `mount-failures.md` | [`may_change_mounts`] |
//! | An open, unlinked file does not survive a lost session. | `mount-failures.md` | [`survives_removal`] |
//! | A removed symbolic link cannot be read through O_PATH. | `posix.md` | [`survives_removal`] |
//! | A removed directory loses its extended attributes, which permission checks need. | `posix.md` | [`survives_removal`] |
//! | An O_PATH file that another mount removes needs Linux 6.18, and the same leader. | `fuse.md` | [`survives_removal`] |
//! | Creating a name can give ESTALE if another mount has moved a directory there. | `fuse.md` | [`Call::created`](super::calls::Call::created) names get a `stat` first, if they are directories. |
//! | A call that is in progress during three crashes can fail. | `mount-failures.md` | All calls end between two faults. |
//! | Calls that race with another mount's can fail, or see old attributes. | `fuse.md` | A tree has one call at a time, and the `shared` phases avoid those cases. |
//! | Times follow the cluster's clock. | `posix.md` | They are not compared. |
//! | A mapped page that outlives its lease may be parked, and the next sync fails. | `coherence.md` | Only the [`mappers`](super::mappers) have dirty pages during faults, and they accept that error. |

use super::calls::Held;
use super::plan::{Fault, Plan};
use crate::common::has_linux;

/// Returns true if a tree may be used through both mounts.
pub(super) fn may_change_mounts(plan: &Plan) -> bool {
    !loses_session(plan)
}

/// Returns true if a descriptor stays usable after its own mount or another one removes the file.
pub(super) fn survives_removal(plan: &Plan, held: &Held, by_own_mount: bool) -> bool {
    let kind = held.metadata.file_type();
    if loses_session(plan) || kind.is_symlink() || (kind.is_dir() && held.has_xattrs()) {
        return false;
    }
    !held.is_path_only || by_own_mount || (has_linux([6, 18]) && !plan.has(Fault::KillLeader))
}

fn loses_session(plan: &Plan) -> bool {
    plan.has(Fault::CutUntilEvicted) || plan.has(Fault::PauseUntilEvicted)
}
