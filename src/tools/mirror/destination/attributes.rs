//! Gives a copy the owner, mode, extended attributes and times of its original, and reads them
//! back.
//!
//! Access is first narrowed to what both the old and the new attributes allow, and is widened last.
//! So a run can be killed between any two calls without exposing a file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use rustix::fs::{XattrFlags, removexattr, setxattr};

use super::Destination;
use super::calls::{is_full, stored, unless_refused};
use crate::mirror::original::Original;
use crate::mirror::report::Loss;
use okapifs_protocol::types::acl::{ACCESS_ACL, is_acl, without_acl};
use okapifs_runtime::system::beneath::{Dir, PathError, by_descriptor};
use okapifs_runtime::system::copy::{copy_times, set_mode, xattr, xattr_names, xattrs};

/// XFS lists its ACLs a second time, under names that begin like this.
const XFS_ACL: &[u8] = b"trusted.SGI_ACL_";

/// The attributes of an original.
struct Wanted {
    file: Metadata,
    xattrs: BTreeMap<OsString, Vec<u8>>,
}

impl Wanted {
    fn of(original: Original<'_>) -> Result<Self, PathError> {
        let handle = original.handle()?;
        let read = || Ok(Self { file: handle.metadata()?, xattrs: xattrs(&handle)? });
        read().map_err(|error: io::Error| original.error(error))
    }

    fn acl(&self) -> Option<&Vec<u8>> {
        self.xattrs.get(OsStr::from_bytes(ACCESS_ACL))
    }
}

impl Destination<'_> {
    pub(in crate::mirror) fn set_attributes(
        &self,
        original: Original<'_>,
        path: &Path,
    ) -> Result<BTreeSet<Loss>, PathError> {
        self.copy_attributes(original, &self.root, path)
    }

    /// Removes the access to a copy that its original does not give. Call this before it gets new
    /// content.
    pub(in crate::mirror) fn restrict(
        &self,
        original: Original<'_>,
        path: &Path,
    ) -> Result<(), PathError> {
        let (wanted, copy) = (Wanted::of(original)?, self.root.handle(path)?);
        let is = self.narrow(&wanted, &copy).and_then(|()| stored(&copy));
        let is = is.map_err(self.root.error(path))?;
        if self.abilities.modes && !is.is_symlink() && is.mode() & !wanted.file.mode() & 0o055 != 0
        {
            let why =
                "its copy cannot be made as private; mirror into a new subdirectory of the share";
            return Err(self.root.error(path)(io::Error::other(why)));
        }
        Ok(())
    }

    /// Leaves a copy to its owner alone, until it gets its attributes again.
    pub(in crate::mirror) fn close(&self, path: &Path) -> Result<(), PathError> {
        let (copy, mode) = (self.root.handle(path)?, self.root.metadata(path)?.mode());
        self.set_mode(&copy, mode & 0o700).map_err(self.root.error(path))
    }

    /// Records for a restore that the source is in a private directory, and which mode it has.
    pub(in crate::mirror) fn save_private_mode(&self, mode: Option<u32>) -> Result<(), PathError> {
        match mode {
            Some(mode) => self.home.replace("mode", format!("{mode:o}\n").as_bytes()),
            None => self.home.remove("mode"),
        }
    }

    /// Leaves the top directory to its owner alone.
    pub(in crate::mirror) fn keep_top_private(&self) -> Result<(), PathError> {
        let top = self.root.metadata("")?;
        self.private_top.get_or_init(|| (top.dev(), top.ino()));
        self.close(Path::new(""))
    }

    fn is_private_top(&self, copy: &Metadata) -> bool {
        self.private_top.get() == Some(&(copy.dev(), copy.ino()))
    }

    /// Returns true if a copy has the owner, mode and mtime that it can have.
    pub(in crate::mirror) fn has_attributes(
        &self,
        original: Original<'_>,
        copy: &Metadata,
    ) -> Result<bool, PathError> {
        let (wanted, can) = (Wanted::of(original)?, &self.abilities);
        Ok(copy.is_symlink() && !can.symlink_attributes
            || can.has_mtime(copy, &wanted.file)
                && (!can.owners || owner(copy) == owner(&wanted.file))
                && (!can.modes || copy.mode() == self.mode_for(&wanted, copy, can.acls)))
    }

    pub(super) fn copy_attributes(
        &self,
        original: Original<'_>,
        dir: &Dir,
        path: &Path,
    ) -> Result<BTreeSet<Loss>, PathError> {
        self.apply(&Wanted::of(original)?, &dir.handle(path)?).map_err(dir.error(path))
    }

    fn apply(&self, wanted: &Wanted, copy: &File) -> io::Result<BTreeSet<Loss>> {
        let (was, mut losses) = (&wanted.file, BTreeSet::new());
        if !was.is_symlink() || self.abilities.symlink_attributes {
            self.narrow(wanted, copy)?;
            let owned = set_owner(copy, was)?;
            let lost = self.set_xattrs(wanted, copy, &owned)?;
            let has_acl = !lost.contains(OsStr::from_bytes(ACCESS_ACL));
            self.set_mode(copy, self.mode_for(wanted, &owned, has_acl))?;
            unless_refused(copy_times(was, copy))?;
            let loss = |it: &OsString| if is_acl(it.as_bytes()) { Loss::Acl } else { Loss::Xattrs };
            losses.extend(lost.iter().map(loss));
        } else if !wanted.xattrs.is_empty() {
            losses.insert(Loss::Xattrs);
        }
        let is = stored(copy)?;
        if was.is_file() && is.len() != was.len() {
            return Err(io::Error::other("the destination has not stored all of its bytes"));
        }
        losses.extend((owner(&is) != owner(was)).then_some(Loss::Owner));
        let keeps_mode = !was.is_symlink() && !self.is_private_top(&is);
        losses.extend((keeps_mode && is.mode() != was.mode()).then_some(Loss::Mode));
        losses.extend((!self.abilities.has_mtime(&is, was)).then_some(Loss::Time));
        Ok(losses)
    }

    fn narrow(&self, wanted: &Wanted, copy: &File) -> io::Result<()> {
        let (is, path, can) = (copy.metadata()?, by_descriptor(copy), &self.abilities);
        if is.is_symlink() || !can.modes {
            return Ok(());
        }
        let changes_users = is.mode() & 0o6077 != 0
            && (can.owners && owner(&is) != owner(&wanted.file)
                || can.acls
                    && unless_refused(xattr(&path, OsStr::from_bytes(ACCESS_ACL)))?.as_ref()
                        != wanted.acl());
        let allowed = if changes_users { 0 } else { self.mode_for(wanted, &is, can.acls) };
        self.set_mode(copy, is.mode() & (allowed | 0o1700))?;
        // The old owner must not see the new content, nor the new owner the old.
        if can.owners && ![0, wanted.file.uid()].contains(&is.uid()) {
            unless_refused(chown(&path, Some(0), None))?;
        }
        Ok(())
    }

    /// Returns the mode for a copy that keeps its present owner and group.
    fn mode_for(&self, wanted: &Wanted, copy: &Metadata, has_acl: bool) -> u32 {
        let (mut mode, has_group) = (wanted.file.mode(), copy.gid() == wanted.file.gid());
        if let Some(acl) = wanted.acl().filter(|_| !has_acl || !has_group) {
            mode = without_acl(mode, acl);
        }
        if !has_group {
            mode = without_group(mode);
        }
        if copy.uid() != wanted.file.uid() {
            mode = without_owner(mode);
        }
        if self.is_private_top(copy) {
            mode &= !0o077;
        }
        mode | self.own_access(copy)
    }

    /// Returns the permissions that later runs need.
    fn own_access(&self, copy: &Metadata) -> u32 {
        match copy.is_dir() {
            _ if self.abilities.is_privileged => 0,
            true => 0o700,
            false => 0o400,
        }
    }

    /// Does nothing where modes are not kept, because it could set a flag that protects the file.
    fn set_mode(&self, copy: &File, mode: u32) -> io::Result<()> {
        let is = copy.metadata()?;
        let mode = (mode | self.own_access(&is)) & 0o7777;
        if self.abilities.modes && !is.is_symlink() && is.mode() & 0o7777 != mode {
            unless_refused(set_mode(copy, mode))?;
        }
        Ok(())
    }

    /// Returns the names of the attributes that were not kept.
    fn set_xattrs(
        &self,
        wanted: &Wanted,
        copy: &File,
        is: &Metadata,
    ) -> io::Result<BTreeSet<OsString>> {
        let Some(own) = &self.abilities.own_xattrs else {
            return Ok(wanted.xattrs.keys().cloned().collect());
        };
        let (path, mut lost) = (by_descriptor(copy), BTreeSet::new());
        // An ACL would give its entry for the group to the wrong group, or open a private top.
        let may_have_acl = is.gid() == wanted.file.gid() && !self.is_private_top(is);
        let is_safe = |name: &OsStr| name.as_bytes() != ACCESS_ACL || may_have_acl;
        let mut extra = unless_refused(xattr_names(&path))?.unwrap_or_default();
        extra.retain(|name| !own.contains(name) && !name.as_bytes().starts_with(XFS_ACL));
        extra.retain(|name| !wanted.xattrs.contains_key(name) || !is_safe(name));
        if !self.abilities.is_privileged && extra.len() + wanted.xattrs.len() > 0 {
            self.set_mode(copy, is.mode() | 0o600)?;
        }
        for name in extra {
            if unless_refused(removexattr(&path, &name))?.is_none() {
                lost.insert(name);
            }
        }
        // The ACL may remove the permission to set `user.*`, and sorts before those names.
        for (name, value) in wanted.xattrs.iter().rev() {
            if !is_safe(name) || !self.set_xattr(&path, name, value)? {
                lost.insert(name.clone());
            }
        }
        Ok(lost)
    }

    /// Returns false if the value was not kept. An older value is then removed.
    fn set_xattr(&self, path: &Path, name: &OsStr, value: &[u8]) -> io::Result<bool> {
        let is_set =
            || io::Result::Ok(unless_refused(xattr(path, name))?.as_deref() == Some(value));
        if is_set()? {
            return Ok(true);
        }
        match unless_refused(setxattr(path, name, value, XattrFlags::empty())) {
            // ext4 reports a value that is too large in this way.
            Err(error) if is_full(&error) && self.room.has(0)? => {}
            set => _ = set?,
        }
        Ok(is_set()? || unless_refused(removexattr(path, name)).map(|_| false)?)
    }
}

/// Returns true for an extended attribute that a copy has got from its filesystem or machine.
pub(in crate::mirror) fn is_of_the_disk(name: &OsStr) -> bool {
    let prefixes = [XFS_ACL, b"security.selinux", b"system.", b"btrfs."];
    !is_acl(name.as_bytes()) && prefixes.iter().any(|it| name.as_bytes().starts_with(it))
}

fn owner(file: &Metadata) -> (u32, u32) {
    (file.uid(), file.gid())
}

/// Sets the owner and the group, or at least the group. Returns the result.
fn set_owner(copy: &File, wanted: &Metadata) -> io::Result<Metadata> {
    let (is, path) = (copy.metadata()?, by_descriptor(copy));
    if owner(&is) == owner(wanted) {
        return Ok(is);
    }
    if unless_refused(chown(&path, Some(wanted.uid()), Some(wanted.gid())))?.is_none() {
        unless_refused(chown(&path, None, Some(wanted.gid())))?;
    }
    stored(copy)
}

/// Narrows the mode of a copy that has another group than its original, because the members of
/// either group may now count as the group or as others.
fn without_group(mode: u32) -> u32 {
    let common = mode & (mode >> 3) & 7;
    (mode & !0o77 & !libc::S_ISGID) | (common << 3) | common
}

/// Clears the setuid bit of a copy that has another owner, because it would run as that user.
fn without_owner(mode: u32) -> u32 {
    mode & !libc::S_ISUID
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::acl::Acl;

    #[test]
    fn a_lost_acl_or_group_gives_no_user_more_access() {
        let acl = Acl::shared_with(5).to_bytes();
        assert_eq!([0o660, 0o667].map(|mode| without_acl(mode, &acl)), [0o600, 0o606]);
        assert_eq!([0o640, 0o604, 0o2775].map(without_group), [0o600, 0o600, 0o755]);
    }
}
