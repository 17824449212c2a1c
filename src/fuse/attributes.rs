//! Builds the replies about extended attributes and free space.

use fuser::{ReplyStatfs, ReplyXattr};

use super::mount_state::Shared;
use super::reply::Reply;
use okapifs_protocol::types::{Errno, Ino, limits};
use okapifs_protocol::wire::queries::Space;

/// The total number of inodes reported if there is no limit. It is the most that 32-bit programs
/// can represent.
const INODES: u64 = u32::MAX as u64;
/// The minimum number of free inodes reported if there is no limit, even if the total then exceeds
/// [`INODES`].
const INODES_FREE: u64 = 1 << 30;

/// Whether an inode has been removed and had no extended attributes. If it had some, their values
/// are unknown, and reporting that there is no ACL could grant access that the ACL denied.
pub(super) async fn is_removed_without_xattrs(my: &Shared, ino: Ino) -> bool {
    my.fs.if_removed(ino).await.is_some_and(|attr| attr.xattrs == 0)
}

/// Replies with an extended attribute, or with its size if the caller's buffer size (`room`) is 0.
pub(super) fn send_xattr(reply: Reply<ReplyXattr>, value: &[u8], room: u32) {
    let size = u32::try_from(value.len()).unwrap_or(u32::MAX);
    if room != 0 && size > room {
        return reply.error(Errno::TooSmallBuffer);
    }
    reply.send(|reply| if room == 0 { reply.size(size) } else { reply.data(value) });
}

pub(super) fn send_space(reply: ReplyStatfs, space: Space) {
    let (total, free) = (space.total_bytes, space.free_bytes);
    let (block, name_max) = (limits::BLOCK, u32::try_from(limits::NAME_MAX).expect("255"));
    let [blocks, blocks_free] = [total, free].map(|bytes| bytes / u64::from(block));
    let unlimited = || INODES.saturating_sub(space.inodes).max(INODES_FREE);
    let inodes_free = space.inodes_free.unwrap_or_else(unlimited);
    let inodes = space.inodes + inodes_free;
    reply.statfs(blocks, blocks_free, blocks_free, inodes, inodes_free, block, name_max, block);
}
