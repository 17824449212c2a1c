//! Passes a kernel connection on to a mount's next process.
//!
//! The kernel does not notice: the filesystem stays mounted, and its handles and inode numbers stay
//! valid. The old process [pauses](super::pause) and sends its [`Tables`]. The new one has
//! [repeated the handshake](super::handshake) by then, and reads no request until the old one has
//! given up the connection.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bincode::{Decode, Encode};
use tokio::runtime::Handle as Runtime;
use tokio::sync::oneshot;

use super::cache_mode::OpenHandle;
use super::connection::Connection;
use super::directory::DirectoryTable;
pub(crate) use super::handshake::LockWait;
use super::handshake::{self, Feed, Handshake};
use super::inode_table::{Inode, NameKey};
use super::mount::{self, Mount, MountOptions, Parts};
use super::mount_state::Shared;
use super::pause::Paused;
use super::removals::RemovalTable;
use super::snapshot_numbers::SnapshotNumbers;
use crate::client::fs::Fs;
use crate::types::Ino;

/// The values that are fixed for the life of a connection.
#[derive(Clone, Encode, Decode)]
pub(crate) struct Terms {
    /// `major:minor`, which distinguishes this mount from a later one at the same path.
    pub(super) device: String,
    pub(super) handshake: Handshake,
}

/// The adapter's record of the kernel's state.
#[derive(Encode, Decode)]
pub(crate) struct Tables {
    inodes: Vec<(u64, Inode)>,
    snapshot_numbers: SnapshotNumbers,
    files: Vec<(Ino, Vec<OpenHandle>)>,
    directories: DirectoryTable,
    removals: RemovalTable,
    lost_renames: HashMap<u32, (NameKey, NameKey)>,
}

/// A connection that another process still serves. Dropping this leaves it untouched.
pub(crate) struct Adoption {
    mountpoint: PathBuf,
    terms: Terms,
    parts: Parts,
    feed: Feed,
}

/// The last step of an adoption, which needs running FUSE threads.
pub(super) struct Resumption {
    feed: Feed,
    waits: Vec<LockWait>,
    paused: Paused,
    done: oneshot::Sender<()>,
}

impl Mount {
    /// Returns what [`Adoption::new`] needs, unless the mountpoint no longer leads to this mount.
    pub(crate) fn offer(&self) -> io::Result<Option<(Terms, BorrowedFd<'_>)>> {
        Ok(self.is_mounted()?.then(|| (self.terms.clone(), self.fuse_device.as_fd())))
    }

    /// Stops reading requests, and waits until no call runs. That may never happen.
    pub(crate) async fn pause(&self) -> io::Result<Paused> {
        self.state()?.pause.begin(self.mountpoint.clone(), self.threads).await
    }

    pub(crate) fn tables(&self, _: &Paused) -> io::Result<Tables> {
        let shared = self.state()?;
        // Each statement holds one lock.
        let snapshot_numbers = shared.nodes.snapshots.lock().clone();
        let files = shared.open_files.lock().table();
        let lost_renames = shared.lost_renames.0.lock().clone();
        let (inodes, directories) = (shared.known.table(), shared.directories.table());
        let removals = shared.removals.table();
        Ok(Tables { inodes, snapshot_numbers, files, directories, removals, lost_renames })
    }

    /// Switches an adopted session to the device. A failure aborts the connection, because no other
    /// process would answer its requests.
    pub(super) fn resume(&self) {
        let Some(resumption) = self.resumption.lock().take() else { return };
        if let Err(error) = self.switch(resumption) {
            log::error!("this process cannot serve the mount: {error}");
            if let Err(error) = self.connection().and_then(|connection| connection.cut()) {
                log::error!("the connection cannot be aborted: {error}");
            }
            // The FUSE threads may be blocked on the socket.
            std::process::abort();
        }
    }

    fn switch(&self, Resumption { feed, waits, paused, done }: Resumption) -> io::Result<()> {
        waits.iter().try_for_each(|wait| feed.send(*wait))?;
        while self.state()?.pause.resting() < waits.len() {
            thread::sleep(Duration::from_micros(100));
        }
        feed.replace_with(&self.fuse_device)?;
        drop(paused);
        // The receiver is gone only if the daemon is exiting.
        done.send(()).ok();
        Ok(())
    }

    fn state(&self) -> io::Result<Arc<Shared>> {
        self.shared.upgrade().ok_or_else(|| io::Error::other("the filesystem was unmounted"))
    }
}

impl Adoption {
    /// Prepares to serve a connection. After an error, `fs` can still get a new mount.
    pub(crate) fn new(
        fs: Arc<Fs>,
        runtime: Runtime,
        options: &MountOptions,
        (terms, fuse_device): (Terms, OwnedFd),
    ) -> io::Result<Self> {
        let kernel = (File::from(fuse_device), Connection::of(&terms.device)?);
        let repeat =
            |adapter, _: &File, threads| handshake::repeat(adapter, &terms.handshake, threads);
        let (parts, feed) = mount::begin(fs, runtime, kernel, &terms.device, options, repeat)?;
        Ok(Self { mountpoint: options.mountpoint.clone(), terms, parts, feed })
    }

    /// Call this after [`Fs::inherit`].
    pub(crate) fn inherit(&self, tables: Tables) {
        let shared = &self.parts.shared;
        shared.known.inherit(tables.inodes);
        *shared.nodes.snapshots.lock() = tables.snapshot_numbers;
        shared.open_files.lock().inherit(tables.files);
        shared.directories.inherit(tables.directories, &shared.fs);
        shared.removals.inherit(tables.removals);
        *shared.lost_renames.0.lock() = tables.lost_renames;
    }

    /// Takes the connection that the old process has given up, with its unanswered requests. The
    /// receiver resolves once [`Mount::run`] uses the device, and notifications reach the kernel.
    pub(crate) fn complete(self, waits: Vec<LockWait>) -> (Mount, oneshot::Receiver<()>) {
        let Self { mountpoint, terms, parts, feed } = self;
        let (paused, (done, is_done)) = (parts.shared.pause.hold_waits(), oneshot::channel());
        let mount = Mount::of(mountpoint, terms, parts);
        *mount.resumption.lock() = Some(Resumption { feed, waits, paused, done });
        (mount, is_done)
    }
}
