//! POSIX access control lists (ACLs), which express permissions that a mode's nine bits cannot.
//!
//! The kernel fetches, caches and enforces ACLs. The filesystem that stores them has three duties,
//! which are implemented here as pure functions with the names that Linux uses:
//!
//! * The ACL and the mode must agree on the owner, the group class and others. Setting the ACL sets
//!   the mode ([`Acl::mode`]), and changing the mode changes the ACL ([`Acl::set_mode`]).
//! * An ACL that is equivalent to a mode is not stored ([`Acl::is_extended`]).
//! * An inode created in a directory with a *default* ACL inherits that ACL, restricted to the
//!   requested mode ([`Acl::restrict`]), and the umask is ignored. Subdirectories also inherit the
//!   default ACL itself.
//!
//! The encoding is the extended attribute format that getxattr(2) returns:
//!
//! ```text
//! version (u32) = 2, then for each entry: tag (u16), rights (u16), id (u32); all little-endian
//! ```

use super::FileKind;
use super::gates::User;

/// The extended attribute that holds an inode's access ACL.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The extended attribute that holds a directory's default ACL, which new inodes in it inherit.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;

const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

/// The read, write and execute bits of one class.
const RIGHTS: u16 = 0o7;
const ALL_CLASSES: u16 = 0o777;

/// An ACL whose entries are valid and sorted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acl {
    entries: Vec<Entry>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    tag: u16,
    rights: u16,
    id: u32,
}

/// The mode and the ACLs of a new inode. A mount predicts them for the creations that it defers.
pub struct Inherited {
    pub mode: u16,
    /// Names and values of extended attributes, in the order of their names.
    pub acls: Vec<(&'static [u8], Vec<u8>)>,
}

impl Inherited {
    /// `default` is the default ACL of the inode's directory, which takes the place of the umask.
    pub fn new(default: Option<Acl>, kind: FileKind, mode: u16, umask: u16) -> Self {
        let default = match default {
            _ if kind == FileKind::Symlink => return Self { mode, acls: Vec::new() },
            None => return Self { mode: mode & !umask, acls: Vec::new() },
            Some(default) => default,
        };
        let passed_on = (kind == FileKind::Directory).then(|| (DEFAULT_ACL, default.to_bytes()));
        let mut own = default;
        let mode = own.restrict(mode);
        let own = own.is_extended().then(|| (ACCESS_ACL, own.to_bytes()));
        Self { mode, acls: own.into_iter().chain(passed_on).collect() }
    }
}

/// Returns true if the extended attribute with this name holds an ACL.
pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS_ACL || name == DEFAULT_ACL
}

/// Updates an encoded access ACL as a chmod does.
pub fn apply_mode(value: &mut Vec<u8>, mode: u16) {
    if let Some(mut acl) = Acl::parse(value) {
        acl.set_mode(mode);
        *value = acl.to_bytes();
    }
}

/// Narrows the mode of a file that loses this encoded ACL, so that no user gains access. With an
/// ACL, the group's bits are only an upper limit, and an entry can shut a user out.
pub fn without_acl(mode: u32, value: &[u8]) -> u32 {
    let common = |tags: [u16; 2]| {
        let entries = entries(value).filter(|entry| tags.contains(&entry.tag));
        entries.fold(7, |all, entry| all & u32::from(entry.rights) & (mode >> 3))
    };
    mode & (!0o77 | (common([OWNING_GROUP, USER]) << 3) | common([USER, GROUP]))
}

impl Acl {
    /// Parses the value of the extended attribute, or returns `None` if it is invalid. A valid ACL
    /// has, in this order: the owner, named users, the owning group, named groups, a mask (required
    /// if there are named entries), and others.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (version, rest) = bytes.split_first_chunk::<4>()?;
        if u32::from_le_bytes(*version) != VERSION || !rest.len().is_multiple_of(ENTRY_BYTES) {
            return None;
        }
        Some(Self { entries: entries(bytes).collect() }).filter(Self::is_valid)
    }

    /// Returns an ACL that lets only the owner and this user read and write.
    pub fn shared_with(user: u32) -> Self {
        let id = |tag| if tag == USER { user } else { u32::MAX };
        let entries = [(OWNER, 6), (USER, 6), (OWNING_GROUP, 0), (MASK, 6), (OTHER, 0)];
        Self { entries: entries.map(|(tag, rights)| Entry { tag, rights, id: id(tag) }).to_vec() }
    }

    /// Returns the ACL that is equivalent to `mode`.
    pub fn of_mode(mode: u16) -> Self {
        let entry = |(tag, shift): (u16, u16)| Entry { tag, rights: mode >> shift & RIGHTS, id: 0 };
        Self { entries: [(OWNER, 6), (OWNING_GROUP, 3), (OTHER, 0)].map(entry).to_vec() }
    }

    /// Returns true if a user other than the owner has these permission bits on an inode of
    /// `owning_group` (`posix_acl_permission`). If the user's groups are unknown, access must be
    /// allowed whatever they are.
    pub(crate) fn admits(&self, user: &User, owning_group: u32, bits: u16) -> bool {
        let mask = self.rights_of(self.group_class());
        let grants = |entry: &Entry| entry.rights & mask & bits == bits;
        if let Some(own) = self.entries.iter().find(|one| one.tag == USER && one.id == user.uid) {
            return grants(own);
        }
        let others_may = self.rights_of(OTHER) & bits == bits;
        let mut groups = self.entries.iter().filter(|one| matches!(one.tag, OWNING_GROUP | GROUP));
        let Some(known) = &user.groups else { return others_may && groups.all(grants) };
        let gid = |entry: &Entry| if entry.tag == GROUP { entry.id } else { owning_group };
        let mut joined = groups.filter(|entry| known.contains(&gid(entry))).peekable();
        if joined.peek().is_some() { joined.any(grants) } else { others_may }
    }

    /// Encodes the ACL as the value of its extended attribute.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        for entry in &self.entries {
            bytes.extend(entry.tag.to_le_bytes());
            bytes.extend(entry.rights.to_le_bytes());
            bytes.extend(entry.id.to_le_bytes());
        }
        bytes
    }

    /// Returns the tag and the ID of each entry that names a user or a group.
    pub fn named(&self) -> impl Iterator<Item = (u16, u32)> {
        let named = self.entries.iter().filter(|entry| matches!(entry.tag, USER | GROUP));
        named.map(|entry| (entry.tag, entry.id))
    }

    /// Replaces the IDs of the named entries, and sorts those by their new IDs.
    pub fn with_ids(mut self, translate: impl Fn(u32) -> u32) -> Self {
        for entry in self.entries.iter_mut().filter(|entry| matches!(entry.tag, USER | GROUP)) {
            entry.id = translate(entry.id);
        }
        self.entries.sort_by_key(|entry| (entry.tag, entry.id));
        self
    }

    /// Gives all rights to the entries that have these, and none to the others.
    pub(crate) fn all_rights_for(mut self, bits: u16) -> Self {
        for entry in &mut self.entries {
            entry.rights = if entry.rights & bits == bits { RIGHTS } else { 0 };
        }
        self
    }

    /// Returns true if a mode alone cannot express this ACL.
    pub fn is_extended(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry.tag, USER | GROUP | MASK))
    }

    /// Returns the corresponding nine permission bits. The group bits come from the mask, if there
    /// is one.
    pub fn mode(&self) -> u16 {
        self.rights_of(OWNER) << 6 | self.rights_of(self.group_class()) << 3 | self.rights_of(OTHER)
    }

    /// Updates the ACL to match the nine permission bits of a new `mode` (`posix_acl_chmod`).
    pub fn set_mode(&mut self, mode: u16) {
        let group_class = self.group_class();
        for entry in &mut self.entries {
            if let Some(shift) = shift_of(entry.tag, group_class) {
                entry.rights = mode >> shift & RIGHTS;
            }
        }
    }

    /// Turns a directory's default ACL into the access ACL of an inode created with `mode`, and
    /// returns that inode's mode (`posix_acl_create`). Only permissions that both the ACL and
    /// `mode` allow remain.
    pub(crate) fn restrict(&mut self, mode: u16) -> u16 {
        let group_class = self.group_class();
        let mut left = mode & !ALL_CLASSES;
        for entry in &mut self.entries {
            if let Some(shift) = shift_of(entry.tag, group_class) {
                entry.rights &= mode >> shift & RIGHTS;
                left |= entry.rights << shift;
            }
        }
        left
    }

    /// Returns the tag of the entry that corresponds to the mode's group bits.
    fn group_class(&self) -> u16 {
        let has_mask = self.entries.iter().any(|entry| entry.tag == MASK);
        if has_mask { MASK } else { OWNING_GROUP }
    }

    fn rights_of(&self, tag: u16) -> u16 {
        self.entries.iter().find(|entry| entry.tag == tag).map_or(0, |entry| entry.rights)
    }

    fn is_valid(&self) -> bool {
        let count = |tag: u16| self.entries.iter().filter(|entry| entry.tag == tag).count();
        let named = count(USER) + count(GROUP);
        let known = [OWNER, USER, OWNING_GROUP, GROUP, MASK, OTHER];
        self.entries.iter().all(|entry| known.contains(&entry.tag) && entry.rights <= RIGHTS)
            && self.entries.is_sorted_by_key(|entry| entry.tag)
            && [OWNER, OWNING_GROUP, OTHER].into_iter().all(|tag| count(tag) == 1)
            && (count(MASK) == 1 || count(MASK) == 0 && named == 0)
    }
}

/// Decodes the entries of an encoded ACL without validating them.
fn entries(value: &[u8]) -> impl Iterator<Item = Entry> {
    let (entries, _) = value.get(size_of_val(&VERSION)..).unwrap_or_default().as_chunks();
    entries.iter().map(|&[t0, t1, r0, r1, i0, i1, i2, i3]| Entry {
        tag: u16::from_le_bytes([t0, t1]),
        rights: u16::from_le_bytes([r0, r1]),
        id: u32::from_le_bytes([i0, i1, i2, i3]),
    })
}

/// Returns the bit position of an entry's permissions in a mode, or `None` if the mode does not
/// include them.
fn shift_of(tag: u16, group_class: u16) -> Option<u16> {
    match tag {
        OWNER => Some(6),
        OTHER => Some(0),
        tag if tag == group_class => Some(3),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOBODY: u32 = u32::MAX;

    fn acl(entries: &[(u16, u16)]) -> Acl {
        let entry = |&(tag, rights)| {
            let id = if matches!(tag, USER | GROUP) { 1000 } else { NOBODY };
            Entry { tag, rights, id }
        };
        Acl { entries: entries.iter().map(entry).collect() }
    }

    fn extended() -> Acl {
        acl(&[(OWNER, 7), (USER, 7), (OWNING_GROUP, 5), (GROUP, 6), (MASK, 6), (OTHER, 1)])
    }

    fn plain() -> Acl {
        acl(&[(OWNER, 6), (OWNING_GROUP, 4), (OTHER, 0)])
    }

    #[test]
    fn a_list_survives_its_bytes() {
        for list in [extended(), plain()] {
            assert_eq!(Acl::parse(&list.to_bytes()), Some(list));
        }
        assert_eq!(plain().to_bytes()[..12], [2, 0, 0, 0, 1, 0, 6, 0, 255, 255, 255, 255]);
    }

    #[test]
    fn malformed_acls_are_refused() {
        for broken in [
            vec![],
            vec![(OWNER, 7)],
            vec![(OWNER, 7), (OWNER, 7), (OWNING_GROUP, 5), (OTHER, 1)],
            vec![(OWNING_GROUP, 5), (OWNER, 7), (OTHER, 1)],
            vec![(OWNER, 7), (USER, 7), (OWNING_GROUP, 5), (OTHER, 1)],
            vec![(OWNER, 8), (OWNING_GROUP, 5), (OTHER, 1)],
            vec![(OWNER, 7), (OWNING_GROUP, 5), (OTHER, 1), (0x40, 1)],
        ] {
            assert_eq!(Acl::parse(&acl(&broken).to_bytes()), None, "{broken:?}");
        }
        let bytes = plain().to_bytes();
        assert_eq!(Acl::parse(&bytes[..bytes.len() - 1]), None);
        assert_eq!(Acl::parse(&[&[1, 0, 0, 0], &bytes[4..]].concat()), None);
        assert_eq!(Acl::parse(b"no"), None);
    }

    #[test]
    fn the_mask_is_the_group_of_the_mode() {
        assert_eq!((extended().mode(), extended().is_extended()), (0o761, true));
        assert_eq!((plain().mode(), plain().is_extended()), (0o640, false));
        let mut list = extended();
        list.set_mode(0o4524);
        let expected =
            [(OWNER, 5), (USER, 7), (OWNING_GROUP, 5), (GROUP, 6), (MASK, 2), (OTHER, 4)];
        assert_eq!(list, acl(&expected));
        let mut list = plain();
        list.set_mode(0o751);
        assert_eq!(list, acl(&[(OWNER, 7), (OWNING_GROUP, 5), (OTHER, 1)]));
    }

    #[test]
    fn an_inherited_acl_is_restricted_by_the_creation_mode() {
        let mut list = extended();
        assert_eq!(list.restrict(0o2666), 0o2660);
        let expected =
            [(OWNER, 6), (USER, 7), (OWNING_GROUP, 5), (GROUP, 6), (MASK, 6), (OTHER, 0)];
        assert_eq!(list, acl(&expected));
        let mut list = plain();
        assert_eq!(list.restrict(0o777), 0o640);
        assert_eq!(list, plain());
        assert_eq!(list.restrict(0o400), 0o400);
    }
}
