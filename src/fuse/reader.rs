//! Checks that the caller of a request may read an inode in a snapshot. On a client with root
//! squash, it also applies the checks of [`squash`](super::squash) to root.
//!
//! The kernel has checked the old modes already. This adds the [`Gates`](okapifs_protocol::types::Gates), on
//! the requests that the kernel sends for every caller: `open`, `opendir` and `getxattr`. Lookups
//! are checked too, but the kernel shares their answers between users for a second. A lookup of a
//! directory passes, so that an owner can reach their own files below a directory closed since.

use fuser::Request;

use super::mount_state::Shared;
use super::squash::Squash;
use super::thread::Thread;
use okapifs_protocol::types::gates::{EXECUTE, Gate, READ, User, WRITE};
use okapifs_protocol::types::{Attr, Errno, FileKind, Gates, Ino};

/// The kernel's flag for opening a file in order to run it.
const FMODE_EXEC: i32 = 0x20;

/// OkapiFS attributes that describe the mount or the snapshot, not the file.
const PUBLIC: [&[u8]; 3] = [b"user.okapifs.made", b"user.okapifs.volume", b"user.okapifs.snapdir"];

/// The caller of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader {
    /// `None` on a mount with `idmap`.
    uid: Option<u32>,
    gid: Option<u32>,
    /// 0 if it runs in a PID namespace that this process cannot see.
    thread: u32,
}

impl Reader {
    pub(super) fn of(request: &Request) -> Self {
        Self { uid: request.uid(), gid: request.gid(), thread: request.pid() }
    }

    /// Returns a caller whose thread is not visible.
    #[cfg(test)]
    pub(super) fn unseen(uid: Option<u32>) -> Self {
        Self { uid, gid: uid, thread: 0 }
    }

    /// Returns the checks for this caller, if it is root on a client with root squash.
    pub(super) fn squashed(self, my: &Shared) -> Option<&Squash> {
        my.squash.as_ref().filter(|_| self.user_id() == 0)
    }

    pub(super) async fn may_open(self, my: &Shared, ino: Ino, flags: i32) -> Result<(), Errno> {
        let bits = match flags & libc::O_ACCMODE {
            _ if flags & FMODE_EXEC != 0 => EXECUTE,
            libc::O_RDONLY => READ,
            libc::O_WRONLY => WRITE,
            _ => READ | WRITE,
        };
        self.check(my, ino, bits).await
    }

    /// Checks the opening of a directory. The mount's root always opens, because `umount` and
    /// sync(2) need it, and [`Self::may_list`] guards its entries.
    pub(super) async fn may_open_directory(self, my: &Shared, dir: Ino) -> Result<(), Errno> {
        match dir == my.fs.root() && self.squashed(my).is_some() {
            true => Ok(()),
            false => self.check(my, dir, READ).await,
        }
    }

    pub(super) async fn may_list(self, my: &Shared, dir: Ino) -> Result<(), Errno> {
        match dir == my.fs.root() && self.squashed(my).is_some() {
            true => self.check(my, dir, READ).await,
            false => Ok(()),
        }
    }

    pub(super) async fn may_get_xattr(
        self,
        my: &Shared,
        ino: Ino,
        name: &[u8],
    ) -> Result<(), Errno> {
        let is_about_mount = ino == my.fs.root() && name.starts_with(b"user.okapifs.");
        if name.starts_with(b"trusted.") && self.squashed(my).is_some() {
            Err(Errno::NoAttribute)
        } else if name.starts_with(b"user.") && !is_about_mount && !PUBLIC.contains(&name) {
            self.check(my, ino, READ).await
        } else {
            Ok(())
        }
    }

    pub(super) async fn may_change_xattr(
        self,
        my: &Shared,
        ino: Ino,
        name: &[u8],
    ) -> Result<(), Errno> {
        match self.squashed(my) {
            Some(squash) => squash.may_change_xattr(&my.fs, ino, name).await,
            None => Ok(()),
        }
    }

    pub(super) async fn may_find(self, my: &Shared, dir: Ino, found: &Attr) -> Result<(), Errno> {
        let bits = match found.kind {
            FileKind::Directory if !my.fs.lists_snapshots(dir) => return Ok(()),
            // The kernel reads these without asking, or keeps a link's target for all users.
            FileKind::CharDevice | FileKind::BlockDevice | FileKind::Symlink => READ,
            _ => 0,
        };
        self.check_gates(my, found.ino, bits).await
    }

    /// Returns the path that a file had in a snapshot, if the caller could read the file there.
    pub(super) async fn earlier_path(
        self,
        my: &Shared,
        ino: Ino,
        place: &[u8],
    ) -> Result<Vec<u8>, Errno> {
        let (path, gates) = my.fs.earlier_path(ino, place).await?;
        self.pass_any(my, &[gates], READ).map(|()| path)
    }

    /// Returns the quotas of the caller and of its groups.
    pub(super) async fn own_quotas(self, my: &Shared, dir: Ino) -> Result<Vec<u8>, Errno> {
        let groups = Thread::of(self.thread).map(|thread| self.groups(thread));
        my.fs.own_quotas(dir, self.user_id(), &groups.unwrap_or(Vec::from_iter(self.gid))).await
    }

    /// Returns true if the caller certainly has these permission bits. With `idmap`, only the kernel
    /// knows how the caller's IDs relate to the file's.
    pub(super) fn passes(self, gate: &Gate, bits: u16) -> bool {
        let Some(uid) = self.uid else { return false };
        let admits = |groups: Option<Vec<u32>>| gate.admits(&User { uid, groups }, bits);
        let admits_thread = |it: Thread| it.writes_everything() || admits(Some(self.groups(it)));
        admits(None) || Thread::of(self.thread).is_some_and(admits_thread)
    }

    fn groups(self, thread: Thread) -> Vec<u32> {
        thread.groups.into_iter().chain(self.gid).collect()
    }

    fn user_id(self) -> u32 {
        self.uid.or_else(|| Some(Thread::of(self.thread)?.uid)).unwrap_or(u32::MAX)
    }

    async fn check(self, my: &Shared, ino: Ino, bits: u16) -> Result<(), Errno> {
        if let Some(squash) = self.squashed(my) {
            squash.may_use(&my.fs, ino, bits).await?;
        }
        self.check_gates(my, ino, bits).await
    }

    async fn check_gates(self, my: &Shared, ino: Ino, bits: u16) -> Result<(), Errno> {
        match ino.is_past() && (self.user_id() != 0 || my.squash.is_some()) {
            // A snapshot refuses writes with another error.
            true => self.pass_any(my, &my.fs.gates(ino).await?, bits & !WRITE),
            false => Ok(()),
        }
    }

    fn pass_any(self, my: &Shared, paths: &[Gates], bits: u16) -> Result<(), Errno> {
        let admit = |user: User| paths.iter().any(|gates| gates.admit(&user, bits));
        let uid = self.user_id();
        let admit_thread = |thread: Thread| {
            thread.reads_everything() || admit(User { uid, groups: Some(self.groups(thread)) })
        };
        let is_admitted = match &my.squash {
            squash if uid == 0 => squash.as_ref().is_none_or(|squash| admit(squash.user())),
            _ => {
                admit(User { uid, groups: None })
                    || Thread::of(self.thread).is_some_and(admit_thread)
            }
        };
        if is_admitted { Ok(()) } else { Err(Errno::AccessDenied) }
    }
}
