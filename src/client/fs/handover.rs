//! Passes the client's state on to a mount's next process.
//!
//! ```text
//!   old process                          new process
//!   stop_kernel_caching, save_all        connects in a session of its own
//!   (no call runs from here on)
//!   freeze ──────────────── Tables ────▶ inherit: closes that session, and is muted
//!   Frozen::give_up ───────────────────▶ take_over
//! ```
//!
//! Until [`Frozen::give_up`], the old process can continue by dropping its guards.
//!
//! The session stays the same, so the monitors keep its locks and nameless files without a gap. No
//! unsaved change and no cache is passed on. The new process attaches as it would after a failover.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bincode::{Decode, Encode};
use futures::future::join_all;

use super::{Fs, Started};
use crate::client::core::locks::OwnLocks;
use crate::client::core::metadata_cache::KERNEL_TIMEOUT;
use crate::client::files::FileTable;
use crate::client::session::{self, Inherited, SessionTable};
use crate::client::vital;
use crate::env::system::lock::RunLock;
use crate::types::{Attr, Ino};
use crate::wire::queries::Space;

/// The kernel starts a timeout only when the program's thread applies the reply.
const APPLIED_WITHIN: Duration = Duration::from_millis(100);
/// The delay after a freeze has failed because a background task had a change in flight.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The client state that cannot be fetched from the monitors.
#[derive(Encode, Decode)]
pub(crate) struct Tables {
    session: SessionTable,
    files: FileTable,
    locks: Vec<(Ino, OwnLocks)>,
    removed: Vec<Attr>,
    root_seen: (Option<Attr>, Option<Space>),
}

/// While this guard lives, the kernel has no names or attributes cached.
pub(crate) struct Uncached<'a>(&'a Fs);

impl Drop for Uncached<'_> {
    fn drop(&mut self) {
        self.0.session.leases.is_leaving.store(false, Ordering::SeqCst);
    }
}

/// While this guard lives, the [`Tables`] stay accurate, provided that no call runs.
pub(crate) struct Frozen<'a>(session::Frozen<'a>);

impl Frozen<'_> {
    /// Keeps this process muted for good. It must exit without [`Fs::shutdown`], and without
    /// dropping the [`Fs`], which would remove the file of the shared run lock.
    pub(crate) fn give_up(self) {
        std::mem::forget(self.0);
    }
}

impl Fs {
    /// Returns true if the cluster's level allows a handover.
    pub(crate) fn can_hand_over(&self) -> bool {
        self.session.can_be_taken_over()
    }

    /// Returns the name and cluster of the certificate, and the mount's root. A successor must have
    /// the same.
    pub(crate) fn identity(&self) -> (String, Ino) {
        (self.config.credentials.identity().dns_name(), self.root())
    }

    /// Returns a copy of the descriptor of the run lock, for [`Self::take_over`].
    pub(crate) fn share_run_lock(&self) -> io::Result<OwnedFd> {
        self.started().run_lock.lock().descriptor().try_clone_to_owned()
    }

    /// Returns the shared leases, which pins the closed files that the kernel still uses, and lets
    /// the kernel's names and attributes expire. During the pause, invalidating them could wait for
    /// requests that only the successor would read.
    pub(crate) async fn stop_kernel_caching(&self) -> Uncached<'_> {
        self.session.leases.is_leaving.store(true, Ordering::SeqCst);
        let uncached = Uncached(self);
        tokio::join!(self.return_leases(), tokio::time::sleep(KERNEL_TIMEOUT + APPLIED_WITHIN));
        uncached
    }

    /// Waits until the monitors have every change so far. Errors are recorded in the tables, and
    /// still reach the programs.
    pub(crate) async fn save_all(self: &Arc<Self>) {
        let fs = Arc::clone(self);
        // A separate task, because the saving of attributes must not be cancelled.
        let saving = vital::spawn(async move {
            let synced = fs.sync_all().await;
            let files = fs.files.all();
            let saved = join_all(files.iter().map(|file| fs.save_dirty_attrs(file))).await;
            fs.accesses.tell().await;
            if let Err(errno) = saved.into_iter().fold(synced, Result::and) {
                log::warn!("not everything that was written could be saved: {errno}");
            }
        });
        // A panic in that task ends the process.
        saving.await.ok();
    }

    /// Saves everything and mutes this process. No call may run. Waits while the cluster cannot
    /// take the changes.
    pub(crate) async fn freeze(self: &Arc<Self>) -> (Frozen<'_>, Tables) {
        loop {
            self.save_all().await;
            if let Some(frozen) = self.try_freeze() {
                return frozen;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn try_freeze(&self) -> Option<(Frozen<'_>, Tables)> {
        let frozen =
            self.session.freeze().filter(|_| self.session.deferred.lock().unsaved() == 0)?;
        let tables = Tables {
            locks: self.locks.table()?,
            files: self.files.table()?,
            session: frozen.table(),
            removed: self.removed.all(),
            root_seen: (self.root_seen.attr.lock().clone(), *self.root_seen.space.lock()),
        };
        Some((Frozen(frozen), tables))
    }

    /// Adopts the predecessor's tables. Calls wait for the monitors until [`Self::take_over`].
    pub(crate) async fn inherit(&self, tables: Tables) -> Inherited {
        let Tables { session, files, locks, removed, root_seen } = tables;
        let inherited = self.session.inherit(session).await;
        self.files.inherit(files, &self.session.past);
        self.locks.inherit(locks);
        removed.into_iter().for_each(|attr| self.removed.remember(attr));
        (*self.root_seen.attr.lock(), *self.root_seen.space.lock()) = root_seen;
        inherited
    }

    /// Continues the session that the predecessor has given up.
    pub(crate) async fn take_over(&self, inherited: Inherited, run_lock: OwnedFd) {
        // Another mount that found this lock free would end the session.
        *self.started().run_lock.lock() = RunLock::inherit(inherited.run_lock(), run_lock);
        self.session.take_over(inherited).await;
    }

    fn started(&self) -> &Started {
        self.started.get().expect("`connect` has returned")
    }
}
