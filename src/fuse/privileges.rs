//! Clears setuid, setgid and file capabilities when a file is changed.
//!
//! An executable that runs as its owner must lose that privilege when it is modified. By default
//! the kernel requests the attribute `security.capability` before *every* write. With
//! FUSE_HANDLE_KILLPRIV_V2 it leaves the job to the filesystem, which applies these rules:
//!
//! * A change of owner or group clears capabilities and setuid. It clears setgid if the file is
//!   group-executable.
//! * A change of content clears capabilities. If the caller lacks CAP_FSETID, it clears setuid and
//!   setgid in the same way. The kernel flags that case (FUSE_WRITE_KILL_SUIDGID,
//!   FATTR_KILL_SUIDGID) except for fallocate and copy_file_range, where any caller other than root
//!   is assumed to lack CAP_FSETID.
//! * Setgid on a file that is not group-executable once meant mandatory locking. It is cleared only
//!   if the caller lacks CAP_FSETID and is not in the file's group. The kernel does not report
//!   group membership, so the thread's groups are read from /proc.
//! * Setting an ACL clears setgid under the same condition.
//!
//! The kernel does not know what was cleared, so its cached attributes are invalidated. The
//! check and the change run under one exclusive grant ([`Prepare`]), so another host cannot add
//! privileges in between. The result stays valid while the grant is held, and later writes skip the
//! check. A change of owner first tries without the grant, and the monitors refuse that if the file
//! has privileges.
//!
//! The kernel checks a chmod against cached attributes. If it sets setuid or setgid, the check is
//! repeated under the grant, because another host may have changed the owner since.

use fuser::Request;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::thread::Thread;
use okapifs_client::fs::{Fs, Prepare, SetAttr};
use okapifs_client::journal::requests::without_receipts;
use okapifs_protocol::types::acl::ACCESS_ACL;
use okapifs_protocol::types::limits::CAPABILITY;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};

const SETUID: u16 = 0o4000;
const SETGID: u16 = 0o2000;
const GROUP_EXECUTE: u16 = 0o0010;

/// The caller that changes a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Author {
    /// Both IDs are `None` on a mount with `idmap`.
    uid: Option<u32>,
    gid: Option<u32>,
    /// 0 if the thread is not visible to this process.
    thread: u32,
    /// True if the caller lacks CAP_FSETID, and `None` if the request does not show that.
    takes_set_ids: Option<bool>,
}

impl Author {
    /// Returns the caller of a request.
    pub(super) fn of(request: &Request, takes_set_ids: bool) -> Self {
        Self { takes_set_ids: Some(takes_set_ids), ..Self::by_user(request) }
    }

    /// Returns the caller of a request for which the kernel does not say whether to clear the bits.
    /// Any user other than root is assumed to lack CAP_FSETID.
    pub(super) fn by_user(request: &Request) -> Self {
        Self {
            uid: request.uid(),
            gid: request.gid(),
            thread: request.pid(),
            takes_set_ids: request.uid().map(|uid| uid != 0),
        }
    }

    fn takes_set_ids(self) -> bool {
        self.takes_set_ids.unwrap_or_else(|| !self.is_root())
    }

    pub(super) fn is_root(self) -> bool {
        self.uid.or_else(|| Some(Thread::of(self.thread)?.uid)) == Some(0)
    }

    pub(super) fn may_change_mode_of(self, attr: &Attr) -> bool {
        let is_privileged = |thread: Thread| thread.may_set_ids_of(attr.uid, attr.gid);
        self.uid.is_some_and(|uid| uid == 0 || uid == attr.uid)
            || Thread::of(self.thread).is_some_and(is_privileged)
    }

    /// Returns true if setgid stays set on a file that belongs to `group` and is not
    /// group-executable.
    fn may_keep_setgid(self, group: u32) -> bool {
        let is_member =
            || Thread::of(self.thread).is_some_and(|thread| thread.groups.contains(&group));
        !self.takes_set_ids() || self.gid == Some(group) || is_member()
    }
}

/// Returns `mode` without the bits that must be cleared, or `None` if it has none of them.
fn stripped(mode: u16, may_keep_setgid: impl FnOnce() -> bool) -> Option<u16> {
    let keeps_setgid = mode & (SETGID | GROUP_EXECUTE) == SETGID && may_keep_setgid();
    let left = mode & !SETUID & if keeps_setgid { u16::MAX } else { !SETGID };
    (left != mode).then_some(left)
}

/// Returns true if `mode` has neither setuid nor setgid.
pub(super) fn are_none(mode: u16) -> bool {
    mode & (SETUID | SETGID) == 0
}

/// Clears a regular file's privileges before its content changes.
pub(super) struct ContentChange<'a>(pub &'a Fs, pub Ino, pub Author);

impl Prepare for ContentChange<'_> {
    fn run(&self) -> BoxFuture<'_, Result<(), Errno>> {
        take_from_content(self.0, self.1, self.2).boxed()
    }
}

/// Clears a file's privileges before its owner or group changes.
pub(super) struct OwnerChange<'a>(pub &'a Fs, pub Ino, pub Author);

impl OwnerChange<'_> {
    /// For an inode that is not a regular file. A directory keeps its bits. A FIFO, socket or
    /// device loses them, but cannot be executed, so a race with another host is harmless.
    pub(super) async fn run_without_grant(&self) -> Result<(), Errno> {
        match self.0.getattr(self.1).await?.kind {
            FileKind::Directory => Ok(()),
            _ => self.run().await,
        }
    }
}

impl Prepare for OwnerChange<'_> {
    fn run(&self) -> BoxFuture<'_, Result<(), Errno>> {
        take_from_owner(self.0, self.1, self.2).boxed()
    }
}

/// Checks that the caller may give a regular file a mode with setuid or setgid.
pub(super) struct SetIdChange<'a> {
    fs: &'a Fs,
    ino: Ino,
    by: Author,
    mode: u16,
}

impl<'a> SetIdChange<'a> {
    /// Returns `None` if the mode gives no privileges, or if the caller is root or unknown.
    pub(super) fn of(fs: &'a Fs, ino: Ino, by: Author, mode: u16) -> Option<Self> {
        (!are_none(mode) && by.uid.is_some_and(|uid| uid != 0)).then_some(Self {
            fs,
            ino,
            by,
            mode,
        })
    }

    async fn check(&self) -> Result<(), Errno> {
        let (attr, thread) = (self.fs.getattr(self.ino).await?, Thread::of(self.by.thread));
        let is_privileged = thread.as_ref().is_some_and(|it| it.may_set_ids_of(attr.uid, attr.gid));
        let may_use_group =
            self.mode & SETGID == 0 || thread.is_none_or(|it| it.groups.contains(&attr.gid));
        let is_allowed = is_privileged || self.by.uid == Some(attr.uid) && may_use_group;
        if is_allowed { Ok(()) } else { Err(Errno::NotPermitted) }
    }
}

impl Prepare for SetIdChange<'_> {
    fn run(&self) -> BoxFuture<'_, Result<(), Errno>> {
        self.check().boxed()
    }
}

async fn take_from_content(fs: &Fs, ino: Ino, by: Author) -> Result<(), Errno> {
    if fs.has_no_privileges(ino) {
        return Ok(());
    }
    fs.looks_for_privileges(ino);
    let attr = fs.getattr(ino).await?;
    let is_squashed = by.uid == Some(0) && fs.squashed_root().is_some();
    let by = if is_squashed { Author { takes_set_ids: Some(true), ..by } } else { by };
    let left = stripped(attr.mode, || by.may_keep_setgid(attr.gid)).filter(|_| by.takes_set_ids());
    take(fs, &attr, left).await?;
    if are_none(left.unwrap_or(attr.mode)) {
        fs.found_no_privileges(ino);
    }
    Ok(())
}

async fn take_from_owner(fs: &Fs, ino: Ino, by: Author) -> Result<(), Errno> {
    let attr = fs.getattr(ino).await?;
    take(fs, &attr, stripped(attr.mode, || by.may_keep_setgid(attr.gid))).await
}

/// Sets the file's mode to `left`, if given, and removes its capabilities.
async fn take(fs: &Fs, attr: &Attr, left: Option<u16>) -> Result<(), Errno> {
    if left.is_some() {
        without_receipts(fs.setattr(attr.ino, SetAttr { mode: left, ..SetAttr::default() }))
            .await?;
    }
    let had_capabilities = has_capabilities(fs, attr).await?;
    if had_capabilities {
        match without_receipts(fs.removexattr(attr.ino, CAPABILITY)).await {
            Err(Errno::NoAttribute) => {}
            removed => removed?,
        }
    }
    if left.is_some() || had_capabilities {
        fs.changed_unseen(vec![(attr.ino, None)]).await;
    }
    Ok(())
}

pub(super) async fn has_capabilities(fs: &Fs, attr: &Attr) -> Result<bool, Errno> {
    if attr.xattrs == 0 {
        return Ok(false);
    }
    match fs.getxattr(attr.ino, CAPABILITY).await {
        Ok(_) => Ok(true),
        Err(Errno::NoAttribute | Errno::NotSupported) => Ok(false),
        Err(errno) => Err(errno),
    }
}

/// Returns true if setting this extended attribute clears setgid. An access ACL does if the caller
/// lacks CAP_FSETID and is not in the file's group.
pub(super) async fn acl_takes_setgid(
    fs: &Fs,
    ino: Ino,
    name: &[u8],
    by: Author,
) -> Result<bool, Errno> {
    Ok(name == ACCESS_ACL && !by.may_keep_setgid(fs.getattr(ino).await?.gid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_loses_setuid_and_setgid() {
        for member in [false, true] {
            let stripped = |mode| stripped(mode, || member);
            assert_eq!(stripped(0o4755), Some(0o755));
            assert_eq!(stripped(0o2755), Some(0o755));
            assert_eq!(stripped(0o7711), Some(0o1711));
            assert_eq!(stripped(0o1777), None);
            assert_eq!(stripped(0o2644), (!member).then_some(0o644));
            assert_eq!(stripped(0o6644), Some(if member { 0o2644 } else { 0o644 }));
        }
        assert!(are_none(0o1777) && !are_none(0o4644) && !are_none(0o2644));
    }
}
