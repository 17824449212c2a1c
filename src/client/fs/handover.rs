//! Passes the client's state on to a mount's next process, through the journal.
//!
//! ```text
//!   old process                          new process
//!   stop_kernel_caching, save_all        connects in a session of its own
//!   (no call runs from here on)
//!   freeze ────────────────── Dump ────▶ inherit: closes that session, and is muted
//!   Frozen::give_up ───────────────────▶ take_over
//! ```
//!
//! Until [`Frozen::give_up`], the old process can continue by dropping its guards. After a crash,
//! [`Fs::restart`] takes the place of everything before [`Fs::take_over`].

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::{Fs, Handle, Root, Started};
use crate::config::View;
use crate::file::FileState;
use crate::journal::{Dump, Duty, Journal};
use crate::session;
use crate::session::contact::Contact;
use okapifs_protocol::types::timing::KERNEL_TIMEOUT;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_runtime::system::lock::RunLock;
use okapifs_runtime::task;

/// How long the kernel may cache a name. It starts its timeout only when the program's thread
/// applies the reply.
pub(crate) const KERNEL_EXPIRY: Duration =
    KERNEL_TIMEOUT.saturating_add(Duration::from_millis(100));
/// The delay after a freeze has failed because a background task had a change in flight.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// While this guard lives, the kernel has no names or attributes cached.
pub struct Uncached<'a>(&'a Fs);

impl Drop for Uncached<'_> {
    fn drop(&mut self) {
        self.0.session.leases.is_leaving.store(false, Ordering::SeqCst);
    }
}

/// While this guard lives, the [`Dump`] stays accurate, provided that no call runs.
pub struct Frozen<'a>(session::Frozen<'a>, &'a Journal);

impl Frozen<'_> {
    /// Keeps this process muted for good. It must exit without [`Fs::shutdown`].
    pub fn give_up(self) {
        self.1.set_duty(Duty::Standby);
        std::mem::forget(self.0);
    }
}

impl Fs {
    /// Returns true if the journal has all that a handover needs.
    pub fn can_hand_over(&self) -> bool {
        self.journal().is_complete()
    }

    /// Returns the name and cluster of the certificate, and the mount's root. A successor must have
    /// the same.
    pub fn identity(&self) -> (String, Ino) {
        (self.config.credentials.identity().dns_name(), self.root())
    }

    /// Returns a copy of the descriptor of the run lock, for the next process.
    pub fn share_run_lock(&self) -> io::Result<OwnedFd> {
        self.started().run_lock.lock().share()
    }

    pub(crate) fn release_run_lock(&self) {
        self.started().run_lock.lock().unshare();
    }

    /// Returns the shared leases, which pins the closed files that the kernel still uses, and lets
    /// the kernel's names and attributes expire. During the pause, invalidating them could wait for
    /// requests that only the successor would read.
    pub async fn stop_kernel_caching(&self) -> Uncached<'_> {
        self.session.leases.is_leaving.store(true, Ordering::SeqCst);
        let uncached = Uncached(self);
        tokio::join!(self.return_leases(), tokio::time::sleep(KERNEL_EXPIRY));
        uncached
    }

    /// Waits until the monitors have every change so far. Errors are recorded in the journal, and
    /// still reach the programs.
    pub async fn save_all(self: &Arc<Self>) {
        let fs = Arc::clone(self);
        // A separate task, because the saving of attributes must not be cancelled.
        let saving = task::spawn(async move {
            let synced = fs.commit_all().await;
            let mut files = fs.files.all();
            // An overlay can keep millions of clean files in the table, and each future is large.
            files.retain(|file| file.state().grant.has_dirty_attrs());
            let saved = join_all(files.iter().map(|file| fs.save_dirty_attrs(file))).await;
            fs.accesses.tell().await;
            fs.locks.return_delegations().await;
            if let Err(errno) = saved.into_iter().fold(synced, Result::and) {
                log::warn!("not everything that was written could be saved: {errno}");
            }
        });
        // A panic in that task ends the process.
        saving.await.ok();
    }

    /// Runs `pause`, whose guard holds the kernel's requests back, and then [`Self::freeze`].
    /// Returns `None` if either step takes too long, or if the mount has to reconnect.
    pub async fn pause_and_freeze<Paused>(
        self: &Arc<Self>,
        pause: impl Future<Output = io::Result<Paused>>,
        pause_timeout: Duration,
        freeze_timeout: Duration,
    ) -> io::Result<Option<(Paused, Frozen<'_>, Dump)>> {
        let attempt = async {
            let _lifted = self.flusher.lift_throttle();
            let Ok(paused) = timeout(pause_timeout, pause).await else { return Ok(None) };
            let paused = paused?;
            let frozen = timeout(freeze_timeout, self.freeze()).await.ok();
            Ok(frozen.map(|(frozen, dump)| (paused, frozen, dump)))
        };
        self.unless_reconnecting(attempt).await.unwrap_or(Ok(None))
    }

    /// Cancels `pause` if the mount has to reconnect. A change that waited while the reconnect lost
    /// something must fail, and the mount recognizes such a change only if it arrives before the
    /// reconnect ends.
    async fn unless_reconnecting<T>(&self, pause: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.session.when(Contact::is_reconnecting) => None,
            rested = pause => Some(rested),
        }
    }

    /// Saves everything and mutes this process. No call may run. Waits while the cluster cannot
    /// take the changes.
    pub async fn freeze(self: &Arc<Self>) -> (Frozen<'_>, Dump) {
        loop {
            self.save_all().await;
            if let Some(frozen) = self.try_freeze() {
                return frozen;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn try_freeze(&self) -> Option<(Frozen<'_>, Dump)> {
        let frozen =
            self.session.freeze().filter(|_| self.session.deferred.lock().unsaved() == 0)?;
        let are_saved = self.files.all().iter().all(|file| is_saved(&file.state()));
        (are_saved && self.locks.are_at_rest())
            .then(|| (Frozen(frozen, self.journal()), self.journal().dump()))
    }

    /// Adopts the predecessor's state. Calls wait for the monitors until [`Self::take_over`].
    pub async fn inherit(&self, dump: &Dump, run_lock: OwnedFd) {
        let _switching = self.session.switch_to(dump).await;
        self.restore();
        // Another mount that found this lock free would end the session.
        *self.started().run_lock.lock() = RunLock::inherit(&self.session.run_lock(), run_lock);
    }

    /// Like [`Self::start`] and [`Self::inherit`], for a client that was built on a journal.
    pub(crate) fn start_again(&self, view: &View, run_lock: OwnedFd) {
        self.restore();
        let Root(root) = self.journal().get(()).expect("a mount records its root");
        self.start_at(root, view, RunLock::inherit(&self.session.run_lock(), run_lock));
    }

    pub(crate) fn restore(&self) {
        self.flusher.spool.inherit();
        self.removed.inherit();
        self.locks.wal.inherit();
        self.locks.lmdb.inherit();
        self.locks.creators.inherit();
        self.root_seen.attr.lock().inherit();
        self.root_seen.space.lock().inherit();
        self.reconnector.inherit();
    }

    /// Continues the session that the predecessor has given up.
    pub fn take_over(self: &Arc<Self>) {
        self.session.unmute();
        let patched = self.files.all().into_iter().filter(|file| file.state().has_patches());
        patched.for_each(|file| self.start_merge(&file));
    }

    pub fn has_inherited(&self) -> bool {
        self.journal().get::<session::SessionRow>(()).is_some_and(|row| row.pins_from > 0)
    }

    pub fn journal(&self) -> &Journal {
        &self.session.journal
    }

    pub fn handles_of(&self, ino: Ino) -> Vec<Handle> {
        let is_open = self.files.find(ino).is_some_and(|file| file.state().handles > 0);
        let all = if is_open { self.files.all_open() } else { Vec::new() };
        all.iter().filter(|open| open.file.ino == ino).map(|open| open.handle).collect()
    }

    /// Records a write error for each file whose mapped pages the kernel may have been writing
    /// back.
    pub fn fail_mappings(&self) {
        for open in self.files.all_open().iter().filter(|open| open.mode.is_mappable()) {
            self.flusher.fail(open.file.ino, &mut open.file.change(), Errno::Io);
        }
    }

    pub(super) fn started(&self) -> &Started {
        self.started.get().expect("`connect` has returned")
    }
}

fn is_saved(state: &FileState) -> bool {
    state.is_clean()
        && !state.has_patches()
        && state.users == 0
        && state.changing == 0
        && !state.grant.has_dirty_attrs()
}
