//! Acquires and releases the exclusive grants of files.
//!
//! An operation that changes a file holds a [`Use`] of the grant. A recall sets a flag that blocks
//! new uses, commits all dirty data, waits for the running uses, and releases the grant. None of
//! this takes [`File::order`], so a recall never waits for a task that is itself waiting for a
//! grant. The recall of a contended file first waits for the end of this mount's
//! [turn](crate::file::tenure).
//!
//! Pages that were read under the grant stay in the kernel's cache after the release. If the file
//! is open for reading, the client therefore takes a shared lease first. The monitors then recall
//! that lease as usual ([`leases`]) before another mount changes the file.
//!
//! The kernel's own invalidation is not enough. The kernel drops old pages when it sees a new
//! mtime. But while one reader is still dropping them, a second reader can read them. Access
//! through a memory mapping does not check the mtime at all.
//!
//! [`leases`]: super::leases

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::file::{File, FileState};
use super::journal::requests;
use super::mutex::Mutex;
use super::session::{Session, unpack, wrong_reply};
use super::write::core::replay::Replay;
use super::write::flusher::Flusher;
use crate::content::extent_map::FileMap;
use crate::file::grant::Grant;
use crate::session::change_error::ChangeError;
use okapifs_protocol::types::{Attr, Errno, Ino, SessionId, Timestamp};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_protocol::wire::queries::Query;
use okapifs_runtime::task;
use okapifs_runtime::wait;

/// How long to remember a recall of a grant that we do not hold. The grant may still be in flight.
const EARLY_RECALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the releases of closed files are batched.
const RELEASE_BATCH_DELAY: Duration = Duration::from_millis(50);
/// The monitors refuse a lease while the file's attributes are being changed. These two constants
/// set the number of attempts and the delay between them.
const LEASE_ATTEMPTS: u32 = 100;
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(5);

pub(crate) struct Grants {
    session: Arc<Session>,
    flusher: Arc<Flusher>,
    early: Mutex<HashMap<Ino, Duration>>,
}

/// A guard that keeps this mount from releasing the exclusive grant of a file.
#[derive(Debug)]
pub(crate) struct Use(Arc<File>, SessionId);

impl Drop for Use {
    fn drop(&mut self) {
        let mut state = self.0.change();
        state.users -= u32::from(state.session == self.1);
    }
}

/// The next action of a task that wants a grant.
enum Next {
    Go(Use),
    Acquire,
    SessionEnded,
}

/// The reason why a recalled grant cannot be released yet.
enum Kept {
    Not,
    Dirty,
    /// The kernel has cached pages that no shared lease covers.
    Cached,
}

impl Grants {
    pub(crate) fn new(session: Arc<Session>, flusher: Arc<Flusher>) -> Arc<Self> {
        Arc::new(Self { session, flusher, early: Mutex::default() })
    }

    /// Takes the exclusive grant, unless `session` has it already, and keeps it while the result
    /// lives. Waits for other sessions to give it up.
    pub(crate) async fn hold(
        self: &Arc<Self>,
        session: SessionId,
        file: &Arc<File>,
    ) -> Result<Use, ChangeError> {
        self.session.wait_for_grant_term().await;
        let next = file.change_when(|state| {
            if self.session.id() != session {
                return Some(Next::SessionEnded);
            }
            if state.may_use() {
                return Some(Next::Go(begin_use(file, state)));
            }
            state.grant.ask().then_some(Next::Acquire)
        });
        match next.await {
            Next::Go(held) => Ok(held),
            Next::Acquire => self.acquire(session, file).await,
            Next::SessionEnded => Err(ChangeError::TryAgain),
        }
    }

    /// Takes the grant of a file and truncates the file in one request. Returns `None` if the
    /// truncation was not tried. The caller holds the file's `order` lock.
    pub(crate) async fn acquire_and_truncate(
        self: &Arc<Self>,
        session: SessionId,
        file: &Arc<File>,
        size: u64,
        mtime: Option<Timestamp>,
    ) -> Option<Result<Attr, ChangeError>> {
        let asks = |state: &mut FileState| {
            self.session.id() == session && state.is_clean() && state.grant.ask()
        };
        if !self.session.is_working() || !asks(&mut file.change()) {
            return None;
        }
        let (grants, file, ino) = (Arc::clone(self), Arc::clone(file), file.ino);
        // A separate task, so that it completes even if the caller is cancelled.
        let work = task::spawn(requests::for_current(async move {
            let ops = vec![Op::Acquire { ino }, Op::Truncate { ino, size, mtime }];
            let mut replies = grants.session.mutate_chain(session, ops).await;
            let acquired = unpack!(Reply::Inode, replies.remove(0));
            let truncated = unpack!(Reply::Inode, replies.remove(0));
            let mut state = file.change();
            match (acquired.ok().filter(|_| grants.session.id() == session), &truncated) {
                (None, _) => state.grant.refused(),
                (Some(attr), Err(_)) => grants.granted(&file, &mut state, attr, session),
                (Some(before), Ok(attr)) => {
                    state.at_version(before.dv);
                    state.map.advance(attr.dv);
                    grants.granted(&file, &mut state, attr.clone(), session);
                    state.truncate(size);
                    if size == 0 {
                        grants.session.losses().discarded(ino);
                    }
                    state.emptied |= size == 0 && before.size > 0;
                }
            }
            if state.handles == 0 && state.may_release() {
                grants.flusher.release_later(&file);
            }
            drop(state);
            // An applied truncation must not be repeated, even if the session has ended since.
            truncated
        }));
        Some(work.await.unwrap_or(Err(Errno::Io.into())))
            .filter(|reply| *reply != Err(Errno::NotTried.into()))
    }

    /// Records the grant that came with a newly created file.
    pub(crate) fn created(self: &Arc<Self>, file: &Arc<File>, attr: Attr, creator: SessionId) {
        let mut state = file.change();
        if !matches!(state.grant, Grant::None) || self.session.id() != creator {
            // Either another program opened the file before the reply to its creation arrived, or
            // the session was lost together with the grant.
            return;
        }
        state.map = FileMap::empty(attr.dv);
        self.granted(file, &mut state, attr, creator);
    }

    /// The monitors have given the grant to `session`. Called with the file's state locked.
    pub(crate) fn granted(
        self: &Arc<Self>,
        file: &Arc<File>,
        state: &mut FileState,
        attr: Attr,
        session: SessionId,
    ) {
        state.granted(attr, session);
        state.tenure.granted = self.session.monotonic();
        self.check_early_recall(file, state);
    }

    /// Handles a recall: commits all buffered data and releases the grants of these files.
    pub(crate) fn recall(self: &Arc<Self>, files: Vec<(Ino, Option<Arc<File>>)>) {
        for (ino, file) in files {
            if !file.is_some_and(|file| self.begin_recall(&file, &mut file.change())) {
                self.early.lock().insert(ino, self.session.monotonic());
            }
        }
        self.flusher.start_flush_all();
    }

    /// Starts to give up a grant. Returns false if this mount does not hold it.
    fn begin_recall(self: &Arc<Self>, file: &Arc<File>, state: &mut FileState) -> bool {
        if !state.grant.is_held() {
            return false;
        }
        let now = self.session.monotonic();
        let last_use = if state.users > 0 { now } else { state.last_write };
        let wait = state.tenure.time_left(last_use, now);
        let (grants, file) = (Arc::clone(self), Arc::clone(file));
        if wait.is_zero() || state.grant.is_recalled() {
            state.tenure.surrendered = Some(now);
            state.grant.recall();
            task::spawn(grants.give_up(file));
        } else {
            task::spawn(async move {
                tokio::time::sleep(wait).await;
                grants.begin_recall(&file, &mut file.change());
            });
        }
        true
    }

    /// Releases the grants of closed, clean files in batches. Never returns.
    pub(crate) async fn release_clean(
        self: Arc<Self>,
        mut clean: mpsc::UnboundedReceiver<Arc<File>>,
    ) {
        while let Some(files) = wait::batch(&mut clean, RELEASE_BATCH_DELAY).await {
            self.session.deferred.wait_for_batch().await;
            self.release(files).await;
        }
    }

    pub(crate) async fn release(&self, mut releasing: Vec<Arc<File>>) {
        let session = self.session.id();
        releasing.retain(|file| {
            let mut state = file.change();
            let may = state.may_release() && state.session == session;
            if may {
                state.grant.release();
            }
            may
        });
        if releasing.is_empty() {
            return;
        }
        // Attributes are still dirty if their data was lost, or if no data was ever written.
        let attrs = releasing.iter().filter_map(|file| file.state().dirty_attrs());
        let mut ops: Vec<Op> = attrs.map(|set| Op::SetHeld(vec![set])).collect();
        let sets = ops.len();
        ops.extend(releasing.iter().map(|file| Op::Release { ino: file.ino }));
        let mut replies = self.session.mutate_all(session, ops).await;
        for errno in replies.drain(..sets).filter_map(Result::err) {
            log::error!("attributes of a file are lost together with its data: {errno}");
        }
        for (file, reply) in releasing.iter().zip(replies) {
            if let Err(errno) = reply {
                log::debug!("inode {}: release: {errno}", file.ino);
            }
            // The grant was released, or it ended with the file or the session.
            file.change().grant.released();
        }
    }

    async fn acquire(
        self: &Arc<Self>,
        session: SessionId,
        file: &Arc<File>,
    ) -> Result<Use, ChangeError> {
        let (done, result) = oneshot::channel();
        let (grants, file) = (Arc::clone(self), Arc::clone(file));
        // A separate task, so that it completes even if the caller is cancelled.
        task::spawn(async move {
            let reply = grants.session.mutate(session, Op::Acquire { ino: file.ino }).await;
            let mut state = file.change();
            let result = match reply {
                // Whatever the reply says, the grant has ended with its session.
                _ if grants.session.id() != session => Err(ChangeError::TryAgain),
                Ok(Reply::Inode(attr)) => {
                    grants.granted(&file, &mut state, attr, session);
                    Ok(begin_use(&file, &mut state))
                }
                Ok(_) => Err(wrong_reply().into()),
                Err(errno) => Err(errno),
            };
            if result.is_err() {
                state.grant.refused();
            }
            drop(state);
            // If the caller is gone, the `Use` is dropped at once.
            drop(done.send(result));
        });
        result.await.unwrap_or(Err(Errno::Io.into()))
    }

    /// Parks all uncommitted data file by file, for a mount that has no complete journal.
    pub(crate) async fn keep_all(&self, files: Vec<Arc<File>>) {
        for file in files {
            let patches = file.state().pages.as_ref().map(|pages| pages.to_park(|_| true));
            for unsaved in
                self.take_unsaved(&file).into_iter().chain(patches.filter(|it| !it.is_empty()))
            {
                let why = "the mount has ended while the cluster could not be reached";
                self.flusher.keep(&file, &unsaved, why.to_owned()).await;
            }
        }
    }

    /// Takes all data of a file that may not have reached the cluster.
    fn take_unsaved(&self, file: &Arc<File>) -> Option<Replay> {
        let mut state = file.change();
        if state.gone || state.is_clean() {
            return None;
        }
        self.flusher.set_all_aside(file, &mut state);
        self.flusher.take_replay(&mut state).filter(|unsaved| !unsaved.is_empty())
    }

    fn check_early_recall(self: &Arc<Self>, file: &Arc<File>, state: &mut FileState) {
        let mut early = self.early.lock();
        let now = self.session.monotonic();
        early.retain(|_, since| now < *since + EARLY_RECALL_TIMEOUT);
        let is_recalled = early.remove(&file.ino).is_some();
        drop(early);
        if is_recalled {
            self.begin_recall(file, state);
        }
    }

    /// Commits the dirty data, waits for the running uses to end, and releases the grant.
    async fn give_up(self: Arc<Self>, file: Arc<File>) {
        loop {
            self.flusher.flush(&file).await;
            let kept = file.when(|state| {
                // A recall also ends when its session does.
                if !state.grant.is_recalled() || state.may_release() {
                    Some(Kept::Not)
                } else if !state.is_clean() {
                    Some(Kept::Dirty)
                } else {
                    (state.users == 0).then_some(Kept::Cached)
                }
            });
            match kept.await {
                Kept::Not => break,
                Kept::Dirty => {}
                Kept::Cached => self.lease(&file).await,
            }
        }
        self.release(vec![file]).await;
    }

    async fn lease(&self, file: &File) {
        for _ in 0..LEASE_ATTEMPTS {
            let asked = self.session.query(Query::Attr { ino: file.ino }).await;
            // A recall may overtake the reply. The attributes are then not cached, and the lease is
            // not recorded until that recall has finished.
            if self.session.cached_attr(file.ino).is_some() && file.change().lease.obtained() {
                return;
            }
            if asked.is_err() {
                break;
            }
            tokio::time::sleep(LEASE_RETRY_DELAY).await;
        }
        // Continue without a lease, because other mounts are waiting.
        file.change_when(|state| state.lease.obtained().then_some(())).await;
    }
}

fn begin_use(file: &Arc<File>, state: &mut FileState) -> Use {
    state.users += 1;
    Use(Arc::clone(file), state.session)
}
