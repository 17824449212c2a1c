//! Keeps two machines or containers from running PostgreSQL in one data directory.
//!
//! PostgreSQL takes no lock. It creates `postmaster.pid`, and first removes an existing one unless
//! that names a process which it can see. So the mount locks the file on the server's behalf:
//!
//! 1. The creation returns once the mount has the lock, through a handle of its own.
//! 2. The mount closes that handle when the server and all its backends have ended.
//! 3. Any other mount must get the lock to remove or rename the file, and otherwise fails with EBUSY.
//!    The server's own mount refuses only other servers.
//! 4. If the lock is lost, the server's processes are [fenced](super::fences).
//!
//! A lock counts only if its file still has a name afterwards. So of two servers that start at
//! once, neither can remove the other's new file.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;

use super::mount_state::Shared;
use super::pid_file_table::Server;
use okapifs_client::fs::{Handle, Lock, OpenMode};
use okapifs_client::journal::requests::{is_resent, without_receipts};
use okapifs_protocol::types::{Errno, FileKind, Ino, LockKind, LockMode, LockOwner, LockRange};
use okapifs_runtime::system::proc::{self, Stat};
use okapifs_runtime::task;

pub(super) const NAME: &[u8] = b"postmaster.pid";
/// Other programs, such as `cp`, only create copies of the file.
const SERVER_NAMES: [&str; 2] = ["postgres", "postmaster"];
const OWNER: LockOwner = LockOwner(u64::MAX - 2);
/// How often the mount checks whether a server has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a refused mount gives the holder to notice that its server has just ended.
const RELEASE_TIME: Duration = Duration::from_millis(1500);

/// Describes a process if it is alive and runs PostgreSQL.
fn postgres(pid: u32) -> Option<Stat> {
    proc::stat(&proc::dir(pid)).filter(|it| SERVER_NAMES.contains(&&*it.comm) && !proc::is_dead(it))
}

impl Shared {
    /// Locks a new file if it is the PID file of a server.
    pub(super) async fn guard_pid_file(
        self: &Arc<Self>,
        (dir, name): (Ino, &[u8]),
        file: Ino,
        pid: u32,
    ) -> Result<(), Errno> {
        let Some(process) = (name == NAME).then(|| postgres(pid)).flatten() else { return Ok(()) };
        // The request may have been resent.
        let handle = match self.pid_files.find(file) {
            Some((handle, _)) => handle,
            None => {
                let server = Server { dir, file, pid, start_time: process.starttime };
                let handle = self.open_to_lock(file).await?;
                self.pid_files.insert(handle, server);
                task::spawn(release_after(Arc::downgrade(self), handle, server));
                handle
            }
        };
        self.lock_pid_file((file, handle), pid).await
    }

    /// Runs a change that takes a name from its file, unless that is the PID file of another server.
    pub(super) async fn unless_pid_file_is_in_use<T>(
        self: &Arc<Self>,
        caller: u32,
        (dir, name): (Ino, &[u8]),
        change: impl Future<Output = Result<T, Errno>>,
    ) -> Result<T, Errno> {
        if name != NAME {
            return change.await;
        }
        let file = match self.fs.lookup(dir, name).await {
            Ok(attr) if attr.kind == FileKind::Regular => attr.ino,
            // A rival may create the file at any moment. A resent request may have removed it itself.
            Err(Errno::NotFound) if postgres(caller).is_some() && !is_resent() => {
                return Err(Errno::NotFound);
            }
            Ok(_) | Err(Errno::NotFound) => return change.await,
            Err(errno) => return Err(errno),
        };
        if let Some((handle, server)) = self.pid_files.find(file)
            && self.fs.check_handle(handle).is_ok()
        {
            let is_rival = caller != server.pid && postgres(caller).is_some();
            return match is_rival && self.is_running(server).await {
                true => Err(refusal(file)),
                false => change.await,
            };
        }
        let handle = self.open_to_lock(file).await?;
        let changed = match self.lock_pid_file((file, handle), 0).await {
            Ok(()) => change.await,
            Err(errno) => Err(errno),
        };
        without_receipts(self.fs.release(handle)).await;
        changed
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
        let attempt = || without_receipts(self.fs.set_lock(handle, lock, false));
        let mut granted = attempt().await;
        if matches!(granted, Err(Errno::WouldBlock)) {
            sleep(RELEASE_TIME).await;
            granted = attempt().await;
        }
        match granted {
            Err(Errno::WouldBlock) => return Err(refusal(file)),
            granted => granted?.keep(),
        }
        if self.fs.getattr(file).await?.nlink > 0 { Ok(()) } else { Err(refusal(file)) }
    }

    /// Watches the servers for which an earlier process has taken locks.
    pub(super) fn watch_inherited_servers(self: &Arc<Self>) {
        for (handle, server) in self.pid_files.all() {
            task::spawn(release_after(Arc::downgrade(self), handle, server));
        }
    }

    /// Returns true if the mount holds a handle for a server to which one of these processes belongs.
    pub(super) fn guards_one_of(&self, handle: Handle, processes: &[u32]) -> bool {
        let server = self.pid_files.get(handle);
        server.is_some_and(|server| processes.iter().any(|pid| self.belongs_to(server, *pid)))
    }

    /// Returns true for a server's main process, and for each backend that has outlived it.
    fn belongs_to(&self, server: Server, pid: u32) -> bool {
        let Some(process) = postgres(pid) else { return false };
        let is_orphan =
            || proc::is_fork(&process) && postgres(process.ppid.cast_unsigned()).is_none();
        let is_in_dir = |number: u64| self.numbers(server.dir).contains(&number);
        (pid, process.starttime) == (server.pid, server.start_time)
            || is_orphan() && proc::working_directory(pid, &self.device).is_some_and(is_in_dir)
    }

    /// A server counts as running if the processes cannot be listed.
    async fn is_running(self: &Arc<Self>, server: Server) -> bool {
        let my = Arc::clone(self);
        let search = move || {
            let has = |pid: u32| my.belongs_to(server, pid);
            has(server.pid) || proc::processes().map_or(true, |all| all.into_iter().any(has))
        };
        task::blocking(search).await.unwrap_or(true)
    }
}

async fn release_after(shared: Weak<Shared>, handle: Handle, server: Server) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        if !shared.is_running(server).await {
            shared.fs.release(handle).await;
            shared.pid_files.remove(handle);
            return;
        }
    }
}

fn refusal(file: Ino) -> Errno {
    log::warn!(
        "inode {file}: another PostgreSQL server runs in this directory; stop it first, on the \
         machine that `okapifs who` names"
    );
    Errno::Busy
}
