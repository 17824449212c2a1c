//! Applies [deferred operations](crate::deferred_ops) to the metadata cache, in
//! the same way that the monitors will apply them to their records.
//!
//! An inode that a deferred operation creates is cached before the client has a lease on it. The
//! lease arrives when the operation is saved, which is before any other client can learn of the
//! inode.

use std::time::Duration;

use super::MetadataCache;
use super::inode::CachedInode;
use okapifs_protocol::types::acl::{Acl, DEFAULT_ACL, Inherited};
use okapifs_protocol::types::{Attr, FileKind, Ino, LeaseStamp, Timestamp, limits};
use okapifs_protocol::wire::deferred_ops::{DeferredOp, Named};
use okapifs_protocol::wire::mutations::{Create, HeldAttrs, Op, check_name};
use okapifs_protocol::wire::queries::Answer;

/// Creations under a longer default ACL are not deferred, because one command would copy it
/// hundreds of times.
const ACL_BYTES_MAX: usize = 1024;

impl MetadataCache {
    /// Creates an inode in the cache and returns its attributes, if the cache knows enough to
    /// predict that the monitors will create it and with which attributes.
    pub fn make(&mut self, create: &Create, time: Timestamp, now: Duration) -> Option<Attr> {
        let is_free = self.used(create.parent)?.name(&create.name) == Some(None);
        let mut parent = self.attr(create.parent)?.clone();
        if !is_free || create.check(false).is_err() {
            return None;
        }
        let default = match self.used(create.parent)?.xattr(DEFAULT_ACL) {
            _ if parent.xattrs == 0 => None,
            Some(Err(_)) => None,
            Some(Ok(Answer::Bytes(value))) if value.len() <= ACL_BYTES_MAX => Acl::parse(&value),
            _ => return None,
        };
        // Programs detect a change to a directory by its timestamp, so the timestamp must advance
        // even if this client's clock is behind the monitors'.
        let time = time.max(parent.ctime.next());
        let mut attr = create.attr(&parent, time);
        let Inherited { mode, acls } = Inherited::new(default, attr.kind, attr.mode, create.umask);
        attr.mode = mode;
        attr.xattrs = acls.iter().map(|(name, _)| name.len() as u32 + 1).sum();
        parent.size += 1;
        parent.nlink += u32::from(create.kind == FileKind::Directory);
        self.change_names(parent, &[(&create.name, Some(create.ino))], time, now);
        self.entry(create.ino).is_common = false;
        self.changed_here(create.ino, |inode| {
            inode.learn_attr(&attr);
            inode.found_in(create.parent);
            if !acls.is_empty() {
                inode.learn_xattr_names(&Vec::from_iter(acls.iter().map(|acl| acl.0.to_vec())));
                acls.iter().for_each(|(name, value)| inode.learn_xattr(name, Some(value)));
            }
            if create.kind == FileKind::Symlink {
                inode.learn_target(&create.target);
            }
        });
        Some(attr)
    }

    /// Returns the attributes of the inode with this name, if the cache knows that it has no other
    /// name.
    pub(crate) fn named_once(&mut self, parent: Ino, name: &[u8]) -> Option<Attr> {
        let ino = self.used(parent)?.name(name)??;
        self.attr(ino).filter(|attr| attr.kind == FileKind::Directory || attr.nlink == 1).cloned()
    }

    /// Removes an inode that is [named once](Self::named_once), if the cache knows enough to
    /// predict that the monitors will remove it.
    pub fn remove(&mut self, entry: Named, time: Timestamp, now: Duration) -> Option<DeferredOp> {
        let (mut parent, attr) = (self.attr(entry.parent)?.clone(), self.attr(entry.ino)?);
        let is_directory = attr.kind == FileKind::Directory;
        // A volume's snapshots may prevent its removal.
        if is_directory && (attr.size > 0 || attr.volume != parent.volume) {
            return None;
        }
        let (dv, time) = (attr.dv, time.max(parent.ctime.max(attr.ctime).next()));
        parent.size = parent.size.checked_sub(1)?;
        parent.nlink -= u32::from(is_directory);
        self.change_names(parent, &[(&entry.name, None)], time, now);
        self.changed_here(entry.ino, CachedInode::attrs_changed);
        Some(DeferredOp::Remove { entry, dv, pin: None, time })
    }

    /// Renames such an inode within its directory, if the cache knows enough to predict that the
    /// monitors will rename it.
    pub fn rename(
        &mut self,
        entry: Named,
        new_name: &[u8],
        time: Timestamp,
        now: Duration,
    ) -> Option<DeferredOp> {
        // Only the reply to a synchronous rename can invalidate the new name.
        if self.has_unprotected_name(entry.parent, now) {
            return None;
        }
        let is_free = self.used(entry.parent)?.name(new_name) == Some(None);
        let is_name = new_name.len() <= limits::NAME_MAX && check_name(new_name).is_ok();
        let (parent, attr) = (self.attr(entry.parent)?.clone(), self.attr(entry.ino)?);
        if !is_free || !is_name || attr.kind == FileKind::Directory {
            return None;
        }
        let time = time.max(parent.ctime.max(attr.ctime).next());
        self.change_names(parent, &[(&entry.name, None), (new_name, Some(entry.ino))], time, now);
        self.changed_here(entry.ino, |inode| {
            inode.attr.iter_mut().for_each(|attr| attr.ctime = time);
        });
        Some(DeferredOp::Rename { entry, new_name: new_name.to_vec(), time })
    }

    /// Updates names in a directory, and sets the directory's mtime and ctime to `time`.
    fn change_names(
        &mut self,
        dir: Attr,
        names: &[(&[u8], Option<Ino>)],
        time: Timestamp,
        now: Duration,
    ) {
        self.changed_here(dir.ino, |inode| {
            for (name, ino) in names {
                inode.entry_changed(name, now);
                inode.learn_name(name, *ino);
            }
            inode.learn_attr(&Attr { mtime: time, ctime: time, ..dir });
        });
    }

    /// Returns the directory whose delegation would cover an inode's attributes: the inode itself,
    /// or the directory of its only name.
    pub(crate) fn covering_directory(&mut self, ino: Ino) -> Option<Ino> {
        let inode = self.used(ino)?;
        let attr = inode.attr.as_ref()?;
        match attr.kind {
            FileKind::Directory => Some(ino),
            _ => inode.home.filter(|_| attr.nlink == 1),
        }
    }

    /// Sets attributes of an inode.
    pub fn set(&mut self, set: &HeldAttrs) {
        self.changed_here(set.ino, |inode| {
            inode.attr.iter_mut().for_each(|attr| set.apply_to(attr));
            set.changes.mode.into_iter().for_each(|mode| inode.mode_changed(mode));
        });
    }

    /// If `op` saved deferred operations, records the leases on the inodes that they created.
    pub(super) fn deferred_saved(&mut self, op: &Op, stamp: LeaseStamp) {
        let Op::Steps(deferred) = op else { return };
        for create in deferred.iter().filter_map(DeferredOp::made) {
            self.with(create.ino, |inode| inode.heard = stamp);
        }
    }
}
