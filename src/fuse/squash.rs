//! Gives root only the permissions of user 65534, on a client with root squash.
//!
//! The kernel lets root pass every check, so this module repeats them. That includes the search
//! permission on the directories above an inode, because the kernel shares its cached names between
//! users. Lookups themselves pass: a refusal would make the kernel drop the name for all users.

use std::collections::HashMap;

use parking_lot::Mutex;

use okapifs_client::fs::{Fs, SetAttr};
use okapifs_protocol::types::acl::{ACCESS_ACL, is_acl};
use okapifs_protocol::types::gates::{EXECUTE, READ, STICKY, User, WRITE};
use okapifs_protocol::types::{Attr, Errno, FileKind, Gate, Ino};

/// Stale parents can form a circle, so no more directories than this are searched.
const DEPTH_MAX: usize = 4096;

pub(super) struct Squash {
    /// The user and the group that root counts as.
    id: u32,
    /// The directories in which the kernel has found each inode that it knows.
    parents: Mutex<HashMap<Ino, Vec<Ino>>>,
}

impl Squash {
    /// Returns `None` unless the client has root squash.
    pub(super) fn of(fs: &Fs) -> Option<Self> {
        fs.squashed_root().map(|id| Self { id, parents: Mutex::default() })
    }

    pub(super) fn user(&self) -> User {
        User { uid: self.id, groups: Some(vec![self.id]) }
    }

    /// Records that the kernel has an inode under a name in `dir`.
    pub(super) fn found(&self, ino: Ino, dir: Ino, has_other_names: bool) {
        let mut parents = self.parents.lock();
        let known = parents.entry(ino).or_default();
        known.retain(|other| has_other_names && *other != dir);
        known.push(dir);
    }

    pub(super) fn forget(&self, ino: Ino) {
        self.parents.lock().remove(&ino);
    }

    /// Checks that root can reach an inode, and has these permission bits on it.
    pub(super) async fn may_use(&self, fs: &Fs, ino: Ino, bits: u16) -> Result<Attr, Errno> {
        let attr = self.passes(fs, ino, bits).await?;
        let mut reached = Ok(());
        for dir in self.parents_of(fs, &attr).await? {
            reached = self.may_search_down_to(fs, dir).await;
            if reached.is_ok() {
                break;
            }
        }
        reached.map(|()| attr)
    }

    /// Checks the creation, removal or replacement of a name.
    pub(super) async fn may_change_name(
        &self,
        fs: &Fs,
        dir: Ino,
        name: &[u8],
    ) -> Result<(), Errno> {
        let attr = self.may_use(fs, dir, WRITE | EXECUTE).await?;
        if attr.mode & STICKY == 0 || attr.uid == self.id {
            return Ok(());
        }
        match fs.lookup(dir, name).await {
            Err(Errno::NotFound) => Ok(()),
            found => permitted(found?.uid == self.id),
        }
    }

    /// Checks a move to another directory, which changes the entry `..` of a moved directory.
    pub(super) async fn may_move_out(&self, fs: &Fs, dir: Ino, name: &[u8]) -> Result<(), Errno> {
        match fs.lookup(dir, name).await {
            Ok(Attr { kind: FileKind::Directory, ino, .. }) => {
                self.passes(fs, ino, WRITE).await.map(drop)
            }
            Ok(_) | Err(Errno::NotFound) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    /// Checks a new name for a file, as `fs.protected_hardlinks` does.
    pub(super) async fn may_link(&self, fs: &Fs, ino: Ino) -> Result<(), Errno> {
        self.owns_or(fs, ino, READ | WRITE).await
    }

    /// Checks a change of attributes. `is_touch` means that any new time is the present, and
    /// `is_open` that a new size comes through an open file.
    pub(super) async fn may_set(
        &self,
        fs: &Fs,
        ino: Ino,
        changes: &SetAttr,
        (is_touch, is_open): (bool, bool),
    ) -> Result<(), Errno> {
        let SetAttr { mode, uid, gid, size, .. } = *changes;
        if size.is_some() {
            return if is_open { Ok(()) } else { self.may_use(fs, ino, WRITE).await.map(drop) };
        }
        if (mode, uid, gid) == (None, None, None) && is_touch {
            return self.owns_or(fs, ino, WRITE).await;
        }
        let attr = self.may_use(fs, ino, 0).await?;
        let is_own = |id: u32| id == 0 || id == self.id;
        permitted(
            attr.uid == self.id
                && uid.is_none_or(is_own)
                && gid.is_none_or(|gid| gid == attr.gid || is_own(gid)),
        )
    }

    pub(super) async fn may_change_xattr(
        &self,
        fs: &Fs,
        ino: Ino,
        name: &[u8],
    ) -> Result<(), Errno> {
        match name.starts_with(b"user.") {
            true => self.may_use(fs, ino, WRITE).await.map(drop),
            false => permitted(is_acl(name) && self.may_use(fs, ino, 0).await?.uid == self.id),
        }
    }

    async fn owns_or(&self, fs: &Fs, ino: Ino, bits: u16) -> Result<(), Errno> {
        match self.may_use(fs, ino, 0).await?.uid == self.id {
            true => Ok(()),
            false => self.passes(fs, ino, bits).await.map(drop),
        }
    }

    async fn may_search_down_to(&self, fs: &Fs, mut dir: Ino) -> Result<(), Errno> {
        for _ in 0..DEPTH_MAX {
            let attr = self.passes(fs, dir, EXECUTE).await?;
            let Some(parent) = self.parents_of(fs, &attr).await?.pop() else { return Ok(()) };
            dir = parent;
        }
        Err(Errno::AccessDenied)
    }

    /// After a restart of the mount, the kernel still has directories that it does not look up.
    async fn parents_of(&self, fs: &Fs, attr: &Attr) -> Result<Vec<Ino>, Errno> {
        let known = self.parents.lock().get(&attr.ino).cloned();
        Ok(match known {
            _ if attr.ino == fs.root() || attr.ino.present() == Ino::ROOT && known.is_none() => {
                Vec::new()
            }
            None if attr.kind == FileKind::Directory => {
                vec![fs.readdir(attr.ino, 0, 1, false).await?.parent]
            }
            known => known.unwrap_or_default(),
        })
    }

    async fn passes(&self, fs: &Fs, ino: Ino, bits: u16) -> Result<Attr, Errno> {
        let attr = fs.getattr(ino).await?;
        let acl = match fs.getxattr(ino, ACCESS_ACL).await {
            Err(Errno::NoAttribute) => Vec::new(),
            acl => acl?,
        };
        let gate = Gate { ino, uid: attr.uid, gid: attr.gid, mode: attr.mode, acl };
        if gate.admits(&self.user(), bits) { Ok(attr) } else { Err(Errno::AccessDenied) }
    }
}

fn permitted(is_permitted: bool) -> Result<(), Errno> {
    if is_permitted { Ok(()) } else { Err(Errno::NotPermitted) }
}
