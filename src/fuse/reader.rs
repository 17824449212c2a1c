//! Checks that the caller of a request may read an inode in a snapshot.
//!
//! The kernel has checked the old modes already. This adds the [`Gates`](okapifs_protocol::types::Gates), on
//! the requests that the kernel sends for every caller: `open`, `opendir` and `getxattr`. Lookups
//! are checked too, but the kernel shares their answers between users for a second. A lookup of a
//! directory passes, so that an owner can reach their own files below a directory closed since.

use fuser::Request;

use super::thread::Thread;
use okapifs_client::fs::Fs;
use okapifs_protocol::types::gates::{EXECUTE, Gate, READ, User};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};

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

    pub(super) async fn may_open(self, fs: &Fs, ino: Ino, flags: i32) -> Result<(), Errno> {
        self.check(fs, ino, if flags & FMODE_EXEC == 0 { READ } else { EXECUTE }).await
    }

    pub(super) async fn may_list(self, fs: &Fs, dir: Ino) -> Result<(), Errno> {
        self.check(fs, dir, READ).await
    }

    pub(super) async fn may_get_xattr(self, fs: &Fs, ino: Ino, name: &[u8]) -> Result<(), Errno> {
        match name.starts_with(b"user.") && !PUBLIC.contains(&name) {
            true => self.check(fs, ino, READ).await,
            false => Ok(()),
        }
    }

    pub(super) async fn may_find(self, fs: &Fs, dir: Ino, found: &Attr) -> Result<(), Errno> {
        match found.kind {
            FileKind::Directory if !fs.lists_snapshots(dir) => Ok(()),
            FileKind::CharDevice | FileKind::BlockDevice => self.check(fs, found.ino, READ).await,
            _ => self.check(fs, found.ino, 0).await,
        }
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

    async fn check(self, fs: &Fs, ino: Ino, bits: u16) -> Result<(), Errno> {
        if !ino.is_past() {
            return Ok(());
        }
        let uid = self.uid.or_else(|| Some(Thread::of(self.thread)?.uid)).unwrap_or(u32::MAX);
        if uid == 0 {
            return Ok(());
        }
        let paths = fs.gates(ino).await?;
        let admits = |groups: Option<Vec<u32>>| {
            let user = User { uid, groups };
            paths.iter().any(|gates| gates.admit(&user, bits))
        };
        let admits_thread =
            |thread: Thread| thread.reads_everything() || admits(Some(self.groups(thread)));
        match admits(None) || Thread::of(self.thread).is_some_and(admits_thread) {
            true => Ok(()),
            false => Err(Errno::AccessDenied),
        }
    }
}
