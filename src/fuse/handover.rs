//! Passes a kernel connection on to a mount's next process.
//!
//! The kernel does not notice: the filesystem stays mounted, and its handles and inode numbers stay
//! valid. The old process [pauses](super::workarounds::pause) and sends its journal. The new one
//! has [repeated the handshake](super::workarounds::handshake) by then, and reads no request until
//! the old one has given up the connection.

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

use super::connection::Connection;
use super::leftovers;
use okapifs_client::journal::tables;
use okapifs_runtime::task;

pub use super::workarounds::handshake::LockWait;
use super::workarounds::handshake::{self, Feed, Handshake};

use super::mount::{self, Mount, MountOptions, Parts};
use super::mount_state::Shared;
use super::workarounds::pause::Paused;

use super::snapshot_numbers::SnapshotNumbers;
use okapifs_client::fs::Fs;

/// The values that are fixed for the life of a connection.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Terms {
    /// `major:minor`, which distinguishes this mount from a later one at the same path.
    pub device: String,
    pub(super) handshake: Handshake,
}

tables!(Terms: () => Terms);

/// A connection that another process still serves. Dropping this leaves it untouched.
pub struct Adoption {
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
    pub fn offer(&self) -> io::Result<Option<(Terms, BorrowedFd<'_>)>> {
        Ok(self.is_mounted()?.then(|| (self.terms.clone(), self.fuse_device.as_fd())))
    }

    /// Stops reading requests, and waits until no call runs. That may never happen.
    pub async fn pause(&self) -> io::Result<Paused> {
        self.state()?.pause.begin(self.mountpoint.clone(), self.threads).await
    }

    /// Returns the descriptors that a keeper holds.
    pub fn descriptors(&self) -> io::Result<(OwnedFd, Connection)> {
        Ok((self.fuse_device.try_clone()?.into(), self.connection()?))
    }

    /// Continues on the connection of a process that has died. `fs` comes from [`Fs::restart`].
    pub fn restart(
        fs: &Arc<Fs>,
        options: &MountOptions,
        kernel: (OwnedFd, Connection),
    ) -> io::Result<Self> {
        let terms = fs.journal().get(()).expect("a mount records its terms");
        let adoption = Adoption::new(Arc::clone(fs), options, terms, kernel)?;
        adoption.inherit();
        adoption.parts.shared.recall_requests()?;
        Ok(adoption.complete(Vec::new()))
    }

    /// Switches an adopted session to the device. After a failure, the keeper starts another
    /// process.
    pub(super) fn resume(&self) {
        let Some(resumption) = self.resumption.lock().take() else { return };
        if let Err(error) = self.switch(resumption) {
            log::error!("this process cannot serve the mount: {error}");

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
    pub fn new(
        fs: Arc<Fs>,
        options: &MountOptions,
        terms: Terms,
        (fuse_device, connection): (OwnedFd, Connection),
    ) -> io::Result<Self> {
        let (kernel, runtime) = ((File::from(fuse_device), connection), Runtime::current());
        let repeat =
            |adapter, _: &File, threads| handshake::repeat(adapter, &terms.handshake, threads);
        let (parts, feed) = mount::begin(fs, runtime, kernel, &terms.device, options, repeat)?;
        Ok(Self { mountpoint: options.mountpoint.clone(), terms, parts, feed })
    }

    /// Loads the adapter's tables. Call this after [`Fs::inherit`].
    pub fn inherit(&self) {
        let Shared { fs, known, nodes, open_files, directories, removals, lost_renames, .. } =
            &*self.parts.shared;
        *nodes.snapshots.lock() = SnapshotNumbers::new(fs.journal());
        known.inherit();
        fs.files.all_open().iter().for_each(|open| known.doubt(nodes.node(open.file.ino)));
        open_files.lock().inherit(|handle| fs.files.is_open(handle));
        directories.inherit(fs);
        removals.inherit();
        lost_renames.names.lock().inherit();
        self.parts.shared.pid_files.inherit();
    }

    /// Takes the connection that the old process has given up, with its unanswered requests. The
    /// session continues once [`Mount::run`] uses the device.
    pub fn complete(self, waits: Vec<LockWait>) -> Mount {
        let Self { mountpoint, terms, parts, feed } = self;
        let (paused, (done, is_done)) = (parts.shared.pause.hold_waits(), oneshot::channel());
        let (fs, shared) = (Arc::clone(&parts.shared.fs), Arc::downgrade(&parts.shared));
        task::spawn(async move {
            // The session's first step invalidates the kernel's pages, which needs the device.
            if is_done.await.is_ok() {
                fs.take_over();
                drop(fs);
                shared.upgrade().inspect(Shared::watch_inherited_servers);
                leftovers::release(shared).await;
            }
        });
        let mount = Mount::of(mountpoint, terms, parts);
        *mount.resumption.lock() = Some(Resumption { feed, waits, paused, done });
        mount
    }
}
