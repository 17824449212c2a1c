//! Taking the exclusive grant of a file, and giving it back.
//!
//! Whoever changes a file does so under a [`Use`] of the grant. A recall sets a flag that lets no new use
//! begin, has everything dirty committed, waits for the uses under way, and releases. None of this waits for
//! [`File::order`], so that a recall never waits for somebody who waits for a grant.
//!
//! What was read under the grant is in pages that the kernel keeps beyond it. Of a file that is open for reading a shared
//! lease is taken before the grant is released: so the monitors ask for the pages, as they always do ([`leases`]), before
//! anybody else changes the file. (To leave it to the kernel would not do. It drops old pages when it sees another mtime;
//! but the second of two readers does so too and goes on while the first has only begun to, and nobody looks under a
//! mapping.)
//!
//! [`leases`]: super::leases

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::core::extent_map::FileMap;
use super::core::grant::Grant;
use super::file::{File, FileState};
use super::session::Session;
use super::vital;
use super::write::core::replay::Replay;
use super::write::flusher::Flusher;
use crate::types::{Attr, Errno, Ino, SessionId};
use crate::wire::mutations::{Op, Reply};
use crate::wire::queries::Query;

/// A recall of something that we do not hold is remembered this long: its grant may be on the way to us.
const EARLY_RECALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Releases of closed files gather this long.
const RELEASE_BATCH_DELAY: Duration = Duration::from_millis(50);
/// A lease is refused while somebody changes attributes of the file: it is asked for again so often, and so much later.
const LEASE_ATTEMPTS: u32 = 100;
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(5);

pub(crate) struct Grants {
    session: Arc<Session>,
    flusher: Arc<Flusher>,
    early: Mutex<HashMap<Ino, Duration>>,
}

/// The exclusive grant of a file is ours for as long as this lives.
#[derive(Debug)]
pub(crate) struct Use(Arc<File>, SessionId);

impl Drop for Use {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.users -= u32::from(state.session == self.1);
        let awaited = state.users == 0;
        drop(state);
        if awaited {
            self.0.changed.notify_waiters();
        }
    }
}

/// What somebody who wants a grant does next.
enum Next {
    Go(Use),
    Acquire,
    SessionEnded,
}

/// Why a grant that somebody else wants cannot be released yet.
enum Kept {
    Not,
    Dirty,
    /// The kernel keeps pages, and nobody would ask for them.
    Cached,
}

impl Grants {
    pub(crate) fn new(session: Arc<Session>, flusher: Arc<Flusher>) -> Arc<Self> {
        Arc::new(Self { session, flusher, early: Mutex::default() })
    }

    /// Takes the exclusive grant, unless `session` has it already, and keeps it while the result
    /// lives. Waits for other sessions to give it up. Fails with [`Errno::Stale`] if `session` ends.
    pub(crate) async fn hold(
        self: &Arc<Self>,
        session: SessionId,
        file: &Arc<File>,
    ) -> Result<Use, Errno> {
        self.session.wait_for_lease().await;
        let next = file.when(|state| {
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
            Next::SessionEnded => Err(Errno::Stale),
        }
    }

    /// The grant came together with a new file.
    pub(crate) fn created(self: &Arc<Self>, file: &Arc<File>, attr: Attr, creator: SessionId) {
        let mut state = file.state.lock();
        if !matches!(state.grant, Grant::None) || self.session.id() != creator {
            // Somebody has found and opened it before the answer to its creator arrived here; or the session
            // was lost, and the grant with it.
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
        self.check_early_recall(file, state);
    }

    /// Somebody else wants these: everything that is buffered is committed, and they are released.
    pub(crate) fn recall(self: &Arc<Self>, files: Vec<(Ino, Option<Arc<File>>)>) {
        for (ino, file) in files {
            match file.filter(|file| file.state.lock().grant.recall()) {
                Some(file) => drop(vital::spawn(Arc::clone(self).give_up(file))),
                None => drop(self.early.lock().insert(ino, self.session.monotonic())),
            }
        }
        self.flusher.start_flush_all();
    }

    /// Releases files that were closed and are clean, many at a time, for ever.
    pub(crate) async fn release_clean(
        self: Arc<Self>,
        mut clean: mpsc::UnboundedReceiver<Arc<File>>,
    ) {
        while let Some(first) = clean.recv().await {
            tokio::time::sleep(RELEASE_BATCH_DELAY).await;
            let mut files = vec![first];
            while let Ok(file) = clean.try_recv() {
                files.push(file);
            }
            self.release(files).await;
        }
    }

    pub(crate) async fn release(&self, files: Vec<Arc<File>>) {
        let session = self.session.id();
        let releasing: Vec<Arc<File>> = files
            .into_iter()
            .filter(|file| {
                let mut state = file.state.lock();
                let may = state.may_release() && state.session == session;
                if may {
                    state.grant.release();
                }
                may
            })
            .collect();
        if releasing.is_empty() {
            return;
        }
        // The data that was to carry them is lost.
        let attrs = releasing.iter().filter_map(|file| file.state.lock().dirty_attrs());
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
            // Released, or gone together with the file or the session.
            file.state.lock().grant.released();
            file.changed.notify_waiters();
        }
    }

    async fn acquire(self: &Arc<Self>, session: SessionId, file: &Arc<File>) -> Result<Use, Errno> {
        let (done, result) = oneshot::channel();
        let (grants, file) = (Arc::clone(self), Arc::clone(file));
        // By itself, so that it is carried through even if the caller stops waiting.
        vital::spawn(async move {
            let reply = grants.session.mutate(session, Op::Acquire { ino: file.ino }).await;
            let mut state = file.state.lock();
            let result = match reply {
                // Whatever the reply says, the grant has ended with its session.
                _ if grants.session.id() != session => Err(Errno::Stale),
                Ok(Reply::Inode(attr)) => {
                    grants.granted(&file, &mut state, attr, session);
                    Ok(begin_use(&file, &mut state))
                }
                Ok(_) => Err(Errno::Io),
                Err(errno) => Err(errno),
            };
            if result.is_err() {
                state.grant.refused();
            }
            drop(state);
            file.changed.notify_waiters();
            // Nobody waits any more: the use ends at once.
            drop(done.send(result));
        });
        result.await.unwrap_or(Err(Errno::Io))
    }

    /// The mount ends, and the cluster takes nothing: what it has not taken is kept for people. A sentence that says so.
    pub(crate) async fn keep_all(&self, files: Vec<Arc<File>>) -> String {
        for file in files {
            if let Some(unsaved) = self.take_unsaved(&file) {
                let why = "the mount has ended while the cluster could not be reached";
                self.flusher.lost_found.keep(file.ino, unsaved, why.to_owned()).await;
            }
        }
        format!(
            "the cluster cannot be reached, so what was written last is not in it: it is kept in {}, and the mount's log \
             tells of which files it is",
            self.flusher.lost_found.dir().display()
        )
    }

    /// Everything of a file that may not be in the cluster.
    fn take_unsaved(&self, file: &Arc<File>) -> Option<Replay> {
        let mut state = file.state.lock();
        if state.gone || state.is_clean() {
            return None;
        }
        self.flusher.set_aside(file, &mut state);
        let mut unsaved = self.flusher.take_replay(&mut state)?;
        // Nobody will hear whether their commits were done.
        for part in std::mem::take(&mut state.frozen) {
            unsaved.add(part.seq, part.pieces);
        }
        (!unsaved.is_empty()).then_some(unsaved)
    }

    fn check_early_recall(self: &Arc<Self>, file: &Arc<File>, state: &mut FileState) {
        let mut early = self.early.lock();
        let now = self.session.monotonic();
        early.retain(|_, since| now < *since + EARLY_RECALL_TIMEOUT);
        if early.remove(&file.ino).is_some() {
            state.grant.recall();
            vital::spawn(Arc::clone(self).give_up(Arc::clone(file)));
        }
    }

    /// Commits what is dirty, waits for uses to end, and releases.
    async fn give_up(self: Arc<Self>, file: Arc<File>) {
        loop {
            self.flusher.flush(&file).await;
            let kept = file.when(|state| {
                // (A recall is over with the session that it was of.)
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
            // A recall of it may cross: then it is not cached any more, and until that is over it is not noted.
            if self.session.cached_attr(file.ino).is_some() && file.state.lock().is_leased_now() {
                return;
            }
            if asked.is_err() {
                break;
            }
            tokio::time::sleep(LEASE_RETRY_DELAY).await;
        }
        // Without one too, after so long: others wait.
        file.when(|state| state.is_leased_now().then_some(())).await;
    }
}

fn begin_use(file: &Arc<File>, state: &mut FileState) -> Use {
    state.users += 1;
    Use(Arc::clone(file), state.session)
}
