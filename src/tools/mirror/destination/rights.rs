//! Computes the mode of a copy that lacks its original's owner, group or ACL, so that no user gains
//! access through the loss.

use std::ffi::OsStr;

/// The extended attribute that holds a file's own ACL.
pub(super) const ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// An ACL begins with this version. Each entry has a tag, permissions and an ID (2, 2 and 4 bytes).
const ACL_HEADER: [u8; 4] = [2, 0, 0, 0];
const OWNER: u8 = 0x01;
const NAMED_USER: u8 = 0x02;
const GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;

pub(super) fn is_acl(name: &OsStr) -> bool {
    name == ACL || name == DEFAULT_ACL
}

/// Returns an ACL that lets only the owner and this user read and write.
pub(super) fn sample_acl(user: u32) -> Vec<u8> {
    let entry = |(tag, permissions): (u8, u8)| {
        let id = if tag == NAMED_USER { user } else { u32::MAX };
        [[tag, 0, permissions, 0], id.to_le_bytes()].concat()
    };
    let entries = [(OWNER, 6), (NAMED_USER, 6), (GROUP, 0), (MASK, 6), (OTHERS, 0)];
    ACL_HEADER.into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}

/// With an ACL, the group's bits are only an upper limit, and an entry can shut a user out.
pub(super) fn without_acl(mode: u32, acl: &[u8]) -> u32 {
    let entries = acl.get(ACL_HEADER.len()..).unwrap_or_default().as_chunks::<8>().0;
    let common = |tags: [u8; 2]| {
        let entries = entries.iter().filter(|entry| tags.contains(&entry[0]));
        entries.fold(7, |all, entry| all & u32::from(entry[2]) & (mode >> 3))
    };
    mode & (!0o77 | (common([GROUP, NAMED_USER]) << 3) | common([NAMED_USER, NAMED_GROUP]))
}

/// The members of either group may now count as the group or as others.
pub(super) fn without_group(mode: u32) -> u32 {
    let common = mode & (mode >> 3) & 7;
    (mode & !0o77 & !libc::S_ISGID) | (common << 3) | common
}

/// The program would run as another user.
pub(super) fn without_owner(mode: u32) -> u32 {
    mode & !libc::S_ISUID
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_acl_or_group_gives_no_user_more_access() {
        assert_eq!([0o660, 0o667].map(|mode| without_acl(mode, &sample_acl(5))), [0o600, 0o606]);
        assert_eq!([0o640, 0o604, 0o2775].map(without_group), [0o600, 0o600, 0o755]);
    }
}
