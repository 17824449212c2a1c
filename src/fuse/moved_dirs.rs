//! Helps the kernel follow a directory that another mount has moved to a different parent.
//!
//! A directory has only one dentry. When a lookup finds it in a new parent, the kernel moves that
//! dentry, which needs the filesystem's rename lock and the old parent's lock. It only *tries* to
//! take them, and otherwise fails with ESTALE (`__d_unalias` in `fs/dcache.c`). A rename between
//! two directories holds the rename lock during its own lookups, so its retry would fail too. No
//! notification can move a dentry, or drop one that is in use.
//!
//! So the daemon looks the name up itself, between the program's two attempts:
//!
//! ```text
//!   program   lookup ──▶ the directory; the new parent's attributes are invalidated
//!             the kernel fails with ESTALE, drops its locks and walks the path again
//!             lookup or getattr ──▶ waits
//!   daemon    stat of the new name, until the kernel has moved the dentry
//!   program   continues, and finds the dentry in place
//! ```
//!
//! The invalidation makes the walk send a request even if the path has only one component. The
//! kernel makes no second attempt for the new name in `mkdir`, `symlink` or `link`.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use fuser::INodeNo;
use rustix::fs::{Mode, OFlags, open};
use tokio::time::timeout;

use super::inode_table::NameKey;
use super::mount_state::Shared;
use super::moved_dir_table::{MOVE_TIMEOUT, Moved};
use super::thread::Thread;
use super::workarounds::rename_call::{self, node_at};
use okapifs_protocol::types::{Attr, FileKind, Ino};
use okapifs_runtime::task;

const RETRY_DELAY: Duration = Duration::from_millis(5);

impl Shared {
    /// Call this before a lookup is answered with `attr`.
    pub(super) async fn note_moved_dir(
        &self,
        thread: u32,
        (parent, name): (Ino, &[u8]),
        attr: &Attr,
    ) {
        if attr.kind != FileKind::Directory || attr.ino.is_past() {
            return;
        }
        let node = self.nodes.node(attr.ino);
        let has_moved = !self.known.other_names(node, NameKey::of(parent, name)).is_empty();
        if !has_moved || !is_program(thread) {
            return;
        }
        self.retries.spend(thread);
        let moved = Moved { node, parent, name: name.to_vec(), found_at: Instant::now() };
        self.moved_dirs.insert(thread, moved);
        let (notifier, parent) = (Arc::clone(&self.notifier), self.nodes.node(parent));
        let told = task::blocking(move || notifier.inval_attributes(parent)).await;
        if let Err(error) = told.map_err(io::Error::other).flatten() {
            log::debug!("the new parent of directory {} stays cached: {error}", attr.ino);
        }
    }

    /// Call this at the start of a getattr, or of a lookup of `wanted`.
    pub(super) async fn follow_moved_dir(
        self: &Arc<Self>,
        thread: u32,
        wanted: Option<(Ino, &[u8])>,
    ) {
        let Some(moved) = self.moved_dirs.take(thread) else { return };
        let named = (moved.parent, moved.name.as_slice());
        let (node, name) = (moved.node, NameKey::of(named.0, named.1));
        // The daemon's lookup would wait in the kernel for the program's lookup of the same name.
        if wanted == Some(named) || !self.known.is_latest_name(node, name) {
            return;
        }
        let my = Arc::clone(self);
        let moving = task::blocking(move || my.move_dentry(thread, &moved));
        match timeout(MOVE_TIMEOUT, moving).await {
            Ok(Ok(Ok(()))) => self.known.has_only_name(node, name),
            failed => log::debug!("the kernel has not followed directory {}: {failed:?}", node.0),
        }
    }

    /// Blocks, and sends requests to this same mount.
    fn move_dentry(&self, thread: u32, moved: &Moved) -> io::Result<()> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = open(&self.moved_dirs.mountpoint, flags, Mode::empty())?;
        if node_at(&root, b"", &self.device)?.is_none() {
            return Err(io::Error::other("the mountpoint does not lead to this mount"));
        }
        let parent = self.nodes.node(moved.parent);
        // If the program's lookup has succeeded, it may still hold locks. This check needs none.
        if node_at(&open_node(&root, moved.node)?, b"..", &self.device)? == Some(parent) {
            return Ok(());
        }
        let parent = open_node(&root, parent)?;
        while_stale(|| node_at(&parent, &moved.name, &self.device).map(drop))?;
        // A rename's target may have moved too, and the kernel makes no third attempt.
        while_stale(|| rename_call::look_up_target(thread, &self.device, MOVE_TIMEOUT))
    }
}

/// Returns true if the thread is visible, and belongs neither to the kernel nor to this process.
fn is_program(thread: u32) -> bool {
    !Path::new(&format!("/proc/self/task/{thread}")).exists() && Thread::of(thread).is_some()
}

fn while_stale(look_up: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let since = Instant::now();
    let may_pass = |error: &io::Error| {
        error.raw_os_error() == Some(libc::ESTALE) && since.elapsed() < MOVE_TIMEOUT
    };
    loop {
        match look_up() {
            Err(error) if may_pass(&error) => thread::sleep(RETRY_DELAY),
            result => return result,
        }
    }
}

/// Opens a directory outside snapshots by its number, with O_PATH.
fn open_node(root: &OwnedFd, INodeNo(node): INodeNo) -> io::Result<OwnedFd> {
    const FILEID_INO64_GEN: u32 = 0x81;
    // A `struct file_handle`: the length, the type, both halves of the number, and the generation.
    let handle = [12, FILEID_INO64_GEN, (node >> 32) as u32, node as u32, 0];
    let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC;
    // SAFETY: the call only reads the handle, which has the length that it states.
    let opened = unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, root.as_raw_fd(), handle.as_ptr(), flags)
    };
    match i32::try_from(opened) {
        // SAFETY: the descriptor is new, so it has no other owner.
        Ok(descriptor @ 0..) => Ok(unsafe { OwnedFd::from_raw_fd(descriptor) }),
        _ => Err(io::Error::last_os_error()),
    }
}
