//! The permissions that guard an old version, beyond those that the kernel checks.
//!
//! The kernel checks the present path to a `.snapshot` directory, and the old modes below it. That
//! leaves out the directories that were above it at the time, and every `chmod`, `chown` or `mv`
//! that has closed the file since. The monitors collect those permissions as [`Gates`], and the
//! mount, which knows the caller, evaluates them.

use bincode::{Decode, Encode};

use super::Ino;
use super::acl::Acl;

/// The permission bit for reading a file or listing a directory.
pub const READ: u16 = 0o4;
/// The permission bit for writing a file.
pub const WRITE: u16 = 0o2;
/// The permission bit for searching a directory or running a file.
pub const EXECUTE: u16 = 0o1;

/// The bit in a directory's mode with which only owners may remove a name.
pub const STICKY: u16 = 0o1000;

/// The permissions of one inode at one time.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Encode, Decode)]
pub struct Gate {
    pub ino: Ino,
    pub uid: u32,
    pub gid: u32,
    pub mode: u16,
    /// The access ACL as it is stored, or empty.
    pub acl: Vec<u8>,
}

/// Everything that a user must pass to reach one inode in one snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Gates {
    /// Directories that were above it when the snapshot was made.
    pub above_then: Vec<Gate>,
    /// Directories above it as they are now, or were at a removal.
    pub above_since: Vec<Gate>,
    /// The inode itself and its successors under the same name, as they are now or were last. For
    /// a removed inode in the history, also the gate [of its removers](Gate::of_removers).
    pub itself_since: Vec<Gate>,
    /// Its latest owner.
    pub owner: u32,
}

/// A user other than root.
pub struct User {
    pub uid: u32,
    /// All of the user's groups, or `None` if they are unknown.
    pub groups: Option<Vec<u32>>,
}

impl Gate {
    /// Returns true if every user has these permission bits.
    pub fn is_open_to_all(&self, bits: u16) -> bool {
        let all = bits * 0o111;
        self.acl.is_empty() && self.mode & all == all
    }

    pub fn admits(&self, user: &User, bits: u16) -> bool {
        if user.uid == self.uid {
            return self.mode >> 6 & bits == bits;
        }
        let acl = Acl::parse(&self.acl).unwrap_or_else(|| Acl::of_mode(self.mode));
        acl.admits(user, self.gid, bits)
    }

    /// Turns a directory's gate into one that admits the users who may remove any name from it.
    pub fn of_removers(self) -> Self {
        if self.mode & STICKY != 0 {
            return Self { mode: 0o700, acl: Vec::new(), ..self };
        }
        let acl = Acl::parse(&self.acl).unwrap_or_else(|| Acl::of_mode(self.mode));
        let acl = acl.all_rights_for(WRITE | EXECUTE);
        Self { mode: acl.mode(), acl: acl.to_bytes(), ..self }
    }
}

impl Gates {
    pub fn all_mut(&mut self) -> impl Iterator<Item = &mut Gate> {
        self.above_then.iter_mut().chain(&mut self.above_since).chain(&mut self.itself_since)
    }

    /// Returns true if the user may reach the inode and has these permission bits on it.
    ///
    /// Later changes lock out neither the inode's owner nor the owner of the gate, who could undo
    /// them anyway.
    pub fn admit(&self, user: &User, bits: u16) -> bool {
        let passes = |gates: &[Gate], bits: u16| {
            gates.iter().all(|gate| gate.uid == user.uid || gate.admits(user, bits))
        };
        let passes_since = passes(&self.above_since, EXECUTE) && passes(&self.itself_since, bits);
        self.above_then.iter().all(|gate| gate.admits(user, EXECUTE))
            && (user.uid == self.owner || passes_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gate(uid: u32, gid: u32, mode: u16) -> Gate {
        Gate { ino: Ino(7), uid, gid, mode, acl: Vec::new() }
    }

    fn user(uid: u32, groups: &[u32]) -> User {
        User { uid, groups: Some(groups.to_vec()) }
    }

    #[test]
    fn the_most_specific_class_decides() {
        let gate = gate(1, 10, 0o204);
        assert!(!gate.admits(&user(1, &[]), READ) && !gate.admits(&user(2, &[10]), READ));
        assert!(gate.admits(&user(2, &[11]), READ));
    }

    #[test]
    fn a_user_with_unknown_groups_must_pass_as_a_member_and_as_a_stranger() {
        let stranger = User { uid: 2, groups: None };
        let passes = [0o640, 0o604, 0o644].map(|mode| gate(1, 10, mode).admits(&stranger, READ));
        assert_eq!(passes, [false, false, true]);
    }

    #[test]
    fn an_acl_names_users_and_groups_under_its_mask() {
        let with_mask = |mask: u16| {
            let entries: [(u16, u16, u32); 7] =
                [(1, 6, 0), (2, 4, 2), (2, 0, 3), (4, 0, 0), (8, 4, 11), (16, mask, 0), (32, 0, 0)];
            let mut acl = 2_u32.to_le_bytes().to_vec();
            for (tag, rights, id) in entries {
                acl.extend(
                    [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat(),
                );
            }
            Gate { acl, ..gate(1, 10, 0o600 | mask << 3) }
        };
        let users = [user(2, &[]), user(3, &[11]), user(4, &[10, 11]), user(5, &[10])];
        let passes = |mask| users.each_ref().map(|user| with_mask(mask).admits(user, READ));
        assert_eq!(passes(4), [true, false, true, false]);
        assert_eq!(passes(0), [false; 4]);
    }

    #[test]
    fn the_owner_is_exempt_only_from_later_changes() {
        let closed = vec![gate(0, 0, 0o700)];
        let later = Gates { above_since: closed.clone(), owner: 1, ..Gates::default() };
        assert!(later.admit(&user(1, &[]), READ) && !later.admit(&user(2, &[]), READ));
        let earlier = Gates { above_then: closed, owner: 1, ..Gates::default() };
        assert!(!earlier.admit(&user(1, &[]), READ));
    }
}
