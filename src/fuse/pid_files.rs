//! Keeps two machines from running PostgreSQL in one data directory.
//!
//! PostgreSQL takes no lock. It creates `postmaster.pid`, and first removes an existing one unless
//! that names a process on the same machine. So the mount locks the file on the server's behalf:
//!
//! 1. The creation returns once the mount has the lock, through a handle of its own.
//! 2. The mount closes that handle when the server's process has ended.
//! 3. Any other mount must get the lock to remove the name, and otherwise fails with EBUSY.
//! 4. If the lock is lost, the server and its descendants are [fenced](super::fences).
//!
//! A lock counts only if its file still has a name afterwards. So of two servers that start at
//! once, neither can remove the other's new file.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bincode::{Decode, Encode};
use parking_lot::Mutex;

use super::mount_state::Shared;
use okapifs_client::fs::{Handle, Lock, OpenMode};
use okapifs_client::journal::requests::{is_resent, without_receipts};
use okapifs_client::journal::{Journal, JournaledMap, tables};
use okapifs_protocol::types::{Errno, FileKind, Ino, LockKind, LockMode, LockOwner, LockRange};
use okapifs_runtime::system::proc;
use okapifs_runtime::task;

const NAME: &[u8] = b"postmaster.pid";
/// Other programs, such as `cp`, only create copies of the file.
const SERVER_NAMES: [&str; 2] = ["postgres", "postmaster"];
const OWNER: LockOwner = LockOwner(u64::MAX - 2);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A process that has created a PID file.
#[derive(Clone, Copy, PartialEq, Debug, Encode, Decode)]
struct Server {
    file: Ino,
    pid: u32,
    /// Distinguishes it from a later process with the same ID.
    start_time: u64,
}

tables!(PidFiles: u64 => Server);

/// The running servers, by the handles that hold their locks.
pub(super) struct PidFiles(Mutex<JournaledMap<Server>>);

impl Server {
    fn of(thread: u32, file: Ino) -> Option<Self> {
        let stat = proc::stat(&proc::dir(thread))?;
        let server = Self { file, pid: thread, start_time: stat.starttime };
        (SERVER_NAMES.contains(&&*stat.comm) && !proc::is_dead(&stat)).then_some(server)
    }

    fn is_running(self) -> bool {
        let stat = proc::stat(&proc::dir(self.pid));
        stat.is_some_and(|stat| stat.starttime == self.start_time && !proc::is_dead(&stat))
    }
}

impl PidFiles {
    pub(super) fn new(journal: &Journal) -> Self {
        Self(Mutex::new(JournaledMap::new(journal)))
    }

    pub(super) fn inherit(&self) {
        self.0.lock().inherit();
    }

    /// Returns the process ID of the server for which the mount holds this handle.
    pub(super) fn server_of(&self, handle: Handle) -> Option<u32> {
        self.0.lock().get(&handle.0).map(|server| server.pid)
    }

    fn handle_of(&self, file: Ino) -> Option<Handle> {
        self.0.lock().iter().find(|(_, server)| server.file == file).map(|(it, _)| Handle(*it))
    }
}

impl Shared {
    /// Locks a new file if it is the PID file of a server.
    pub(super) async fn guard_pid_file(
        self: &Arc<Self>,
        (name, file): (&[u8], Ino),
        thread: u32,
    ) -> Result<(), Errno> {
        let Some(server) = (name == NAME).then(|| Server::of(thread, file)).flatten() else {
            return Ok(());
        };
        // The request may have been resent.
        let handle = match self.pid_files.handle_of(file) {
            Some(handle) => handle,
            None => {
                let handle = self.open_to_lock(file).await?;
                self.pid_files.0.lock().insert(handle.0, server);
                task::spawn(release_after(Arc::downgrade(self), handle, server));
                handle
            }
        };
        self.lock_pid_file((file, handle), server.pid).await
    }

    /// Runs the removal of a name, unless that is the PID file of a server on another mount.
    pub(super) async fn unless_pid_file_is_in_use(
        &self,
        (dir, name): (Ino, &[u8]),
        removal: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), Errno> {
        if name != NAME {
            return removal.await;
        }
        let is_ours = |file| {
            let handle = self.pid_files.handle_of(file);
            handle.is_some_and(|handle| self.fs.check_handle(handle).is_ok())
        };
        let file = match self.fs.lookup(dir, name).await {
            Ok(attr) if attr.kind == FileKind::Regular && !is_ours(attr.ino) => attr.ino,
            // A resent request may have removed the name itself.
            Err(Errno::NotFound) if !is_resent() => return Err(Errno::NotFound),
            Ok(_) | Err(Errno::NotFound) => return removal.await,
            Err(errno) => return Err(errno),
        };
        let handle = self.open_to_lock(file).await?;
        let removed = match self.lock_pid_file((file, handle), 0).await {
            Ok(()) => removal.await,
            refused => refused,
        };
        without_receipts(self.fs.release(handle)).await;
        removed
    }

    async fn open_to_lock(&self, file: Ino) -> Result<Handle, Errno> {
        let mode = OpenMode { read: true, no_atime: true, ..OpenMode::default() };
        without_receipts(self.fs.open(file, mode)).await
    }

    async fn lock_pid_file(&self, (file, handle): (Ino, Handle), pid: u32) -> Result<(), Errno> {
        // No program locks this byte, unless it locks the whole file.
        let range = LockRange { start: LockRange::LAST, end: LockRange::LAST };
        let mode = Some(LockMode::Exclusive);
        let lock = Lock { kind: LockKind::Posix, owner: OWNER, pid, range, mode };
        match without_receipts(self.fs.set_lock(handle, lock, false)).await {
            Err(Errno::WouldBlock) => {
                log::warn!(
                    "inode {file}: PostgreSQL runs in this directory on another mount, which \
                     `okapifs who` names; stop it there first"
                );
                return Err(Errno::Busy);
            }
            granted => granted?.keep(),
        }
        if self.fs.getattr(file).await?.nlink > 0 { Ok(()) } else { Err(Errno::Busy) }
    }

    /// Watches the servers for which an earlier process has taken locks.
    pub(super) fn watch_inherited_servers(self: &Arc<Self>) {
        for (handle, server) in self.pid_files.0.lock().iter() {
            task::spawn(release_after(Arc::downgrade(self), Handle(*handle), *server));
        }
    }
}

async fn release_after(shared: Weak<Shared>, handle: Handle, server: Server) {
    while server.is_running() {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    if let Some(shared) = shared.upgrade() {
        shared.fs.release(handle).await;
        shared.pid_files.0.lock().remove(handle.0);
    }
}
