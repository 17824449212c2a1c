//! Crashes of a mount's daemon, with stand-ins for its keeper and for the kernel's resending.

use std::cell::Cell;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::checker::Checker;
use super::handover::Serving;
use okapifs_client::fs::{Caller, Handle, OpenMode, Place};
use okapifs_client::journal::Journal;
use okapifs_client::journal::requests::{Poisonous, RESENT};
use okapifs_client::{Fs, SessionRow};
use okapifs_protocol::types::{Errno, Ino, SessionId};
use okapifs_runtime::may_be_killed;
use okapifs_runtime::sim::process::Process;

/// The descriptors that the keeper holds.
pub(super) struct Kept {
    journal: Journal,
    run_lock: OwnedFd,
}

impl Kept {
    pub(super) fn of(fs: &Fs) -> Self {
        Self { journal: fs.journal().clone(), run_lock: fs.share_run_lock().expect("a descriptor") }
    }

    pub(super) fn session(&self) -> SessionId {
        self.journal.get::<SessionRow>(()).expect("a mount records its session").session
    }

    /// Returns the arguments for [`Fs::restart`], unless the keeper gives up.
    pub(super) fn after_death(&self) -> Option<(Journal, OwnedFd)> {
        let descriptor = self.journal.descriptor()?.try_clone_to_owned();
        let journal = descriptor.and_then(Journal::open).expect("it is intact");
        journal.count_death().map_err(|why| log::info!("no restart: {why}")).ok()?;
        Some((journal, self.run_lock.try_clone().expect("a descriptor")))
    }
}

/// A program's thread, whose requests the kernel resends.
pub(super) struct Thread<'a> {
    serving: &'a Arc<Serving>,
    keeper: &'a Process,
    /// The session in which the last request was answered, or `None` if the whole mount has died.
    pub(super) session: Cell<Option<SessionId>>,
    /// The manual allows this call to fail with EIO, even if the mount has lost no change.
    pub(super) may_fail: Cell<bool>,
}

impl<'a> Thread<'a> {
    pub(super) fn new(serving: &'a Arc<Serving>, keeper: &'a Process) -> Self {
        Self { serving, keeper, session: Cell::new(None), may_fail: Cell::new(false) }
    }

    /// `work` may contain one change at most.
    pub(super) async fn request<T, F>(
        &self,
        work: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) -> Result<T, Errno>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        let (answer, session) = self.serving.request(self.keeper, work).await.unzip();
        self.session.set(session);
        answer.ok_or(Errno::Io)?.unwrap_or_else(|Poisonous| {
            // docs/reference/mount-failures.md, "Crashes": a call that was running during three of
            // them can fail.
            self.may_fail.set(true);
            Err(Errno::Io)
        })
    }

    pub(super) async fn create(
        &self,
        by: Caller,
        dir: Ino,
        name: String,
    ) -> Result<(Ino, Handle), Errno> {
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        let create = move |fs: Arc<Fs>| async move {
            fs.create(by, dir, name.as_bytes(), 0o644, mode).await
        };
        self.request(create).await.map(|(attr, handle)| (attr.ino, handle))
    }

    pub(super) async fn write(
        &self,
        handle: Handle,
        place: Place,
        data: Bytes,
        syncs: bool,
    ) -> Result<u64, Errno> {
        self.request(move |fs| async move { fs.write(handle, place, data, syncs).await }).await
    }

    pub(super) async fn release(&self, handle: Handle) {
        let release = move |fs: Arc<Fs>| async move { fs.release(handle).await };
        self.serving.request(self.keeper, release).await;
    }

    pub(super) async fn forget(&self, ino: Ino) {
        self.serving.request(self.keeper, move |fs| async move { fs.forget(ino) }).await;
    }
}

impl Serving {
    /// Runs a request until a daemon has answered it. Returns `None` if the whole mount dies first.
    async fn request<T, F>(
        self: &Arc<Self>,
        keeper: &Process,
        work: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) -> Option<(Result<T, Poisonous>, SessionId)>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let (mut unique, mut daemons) =
            (2 + self.requests.fetch_add(2, Relaxed), self.daemon.subscribe());
        loop {
            let is_alive =
                |daemon: &Option<Arc<Process>>| daemon.as_ref().is_some_and(|it| !it.is_dead());
            let daemon = tokio::select! {
                biased;
                () = keeper.death() => return None,
                daemon = daemons.wait_for(is_alive) => daemon.ok()?.clone()?,
            };
            let (serving, work, (answer, answered)) =
                (Arc::clone(self), work.clone(), oneshot::channel());
            daemon.spawn(async move {
                let running = serving.calls.read().await;
                let fs = serving.fs.lock().upgrade().expect("a live daemon has a client");
                let call = fs.session.requests.arrive(unique);
                let work = Box::pin(async { work(Arc::clone(&fs)).await });
                let outcome = call.run(false, fs.session.when_reconnected(), work).await;
                if !may_be_killed() {
                    outcome.iter().for_each(|_| check_journal(&fs));
                    serving.has_recorded_loss.store(fs.session.losses().count() > 0, Relaxed);
                    drop(answer.send((outcome, fs.session_id())));
                }
                drop((call, running));
                serving.audit_if_idle(&fs);
            });
            if let Ok(outcome) = answered.await {
                return Some(outcome);
            }
            unique |= RESENT;
        }
    }
}

/// Checks that no idle file without unsaved data has blocks in the journal.
fn check_journal(fs: &Fs) {
    for (ino, _, blocks) in fs.journal().unsaved_data() {
        let is_idle = fs.files.find(ino).is_none_or(|file| {
            let state = file.state();
            state.is_flushed(Duration::MAX) && state.users == 0 && state.changing == 0
        });
        if is_idle && !blocks.is_empty() {
            let bytes = blocks.bytes();
            Checker::Journal.fail(format_args!(
                "inode {ino} is clean, but the journal has {bytes} bytes of it"
            ));
        }
    }
}
