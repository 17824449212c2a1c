//! Reconnects after a lost session: the forgetting and replaying states of
//! [`contact`](crate::session::contact).
//!
//! A mount that was cut off or asleep has acknowledged changes that the monitors never received.
//! Other machines may have used the same files since. The mount first drops the old session's caches
//! and grants, and sets the unsaved data aside ([`Reconnector::forget_lost_sessions`]). It then
//! works through a [`Plan`] ([`Reconnector::replay`]), while programs' new changes wait.
//!
//! Each change is either applied, or recorded in [`losses`](crate::losses) and logged.
//! [`locks`] gets the programs' locks back, unless another machine has taken one. [`metadata`]
//! replays names and attributes, and [`data`] replays the content of files. [`restart`] prepares
//! the same replay after a crash of the process.

mod data;
mod locks;
mod metadata;
pub(crate) mod replay_plan;
mod restart;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::mpsc;
use tokio::time::sleep;

use self::replay_plan::{Change, Item, Plan, Skip};
use super::deferred_ops::delegations::Unsaved;
use super::file::File;
use super::files::Files;
use super::grants::Grants;
use super::locks::Locks;
use super::mutex::{Mutex, rank};
use super::session::Session;
use super::write::flusher::Flusher;
use crate::losses::Loss;
use crate::session::queries::Writers;
use okapifs_protocol::types::SessionId;
use okapifs_protocol::wire::queries::Query;
use okapifs_runtime::sometimes;
use okapifs_runtime::task;

pub(crate) use self::locks::Loans;
pub(crate) use self::metadata::described;

/// How long a replay waits for its data to be committed. Servers may be down for hours, and all
/// changes on the mount wait for the replay.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Before a removal, the replay waits until no data has been committed for this long. Giving up
/// loses the removal, and with it all the mount's locks.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long changes are still refused after a replay that has lost something. A system call that
/// was waiting in a lookup needs a moment to arrive with its change.
const REFUSAL_GRACE: Duration = Duration::from_secs(1);
/// The number of open files that one request pins.
const PINS_PER_REQUEST: usize = 64;

pub(crate) struct Reconnector {
    pub(crate) session: Arc<Session>,
    pub(crate) files: Arc<Files>,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) grants: Arc<Grants>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) loans: Mutex<Loans>,
    pub(crate) inheritance: Mutex<Option<restart::Inheritance>, { rank::INHERITANCE }>,
    /// True while only the journal has the unsaved changes of an earlier process.
    pub(crate) is_loading: AtomicBool,
    /// The mount's count of losses when it last lost only the locks of known processes.
    pub(crate) contained_losses: AtomicU64,
}

/// The result of replaying one change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Applied,
    Lost,
    /// The new session ended first. The change stays in the plan.
    Interrupted,
}

impl Reconnector {
    /// Drops the caches and grants of each session that ends. Never returns.
    pub(crate) async fn forget_lost_sessions(
        self: Arc<Self>,
        mut lost: mpsc::UnboundedReceiver<SessionId>,
    ) {
        while let Some(ended) = lost.recv().await {
            sometimes!("a mount begins to recover");
            if self.session.is_revoked() {
                self.flusher.spool.forbid_replay();
            }
            if ended.incarnation() != self.session.id().incarnation() {
                log::error!(
                    "the monitors have gone back to an older state, which may lack synced changes: \
                     programs get EIO on the files that they had open, so restart them"
                );
                self.note_rollback();
            }
            self.clear_cache().await;
            // The leader has forgotten which locks the programs wait for.
            self.locks.waits.all_try();
            let mut files = self.files.all();
            // Open files are pinned first, because an overlay can keep millions of others in use.
            files.sort_by_cached_key(|file| file.state().handles == 0);
            let pins: Vec<Query> =
                files.iter().filter_map(|file| self.forget(file, ended)).collect();
            self.session.forgotten(ended);
            // In another task: if the new session ends too, these queries wait for this loop.
            let session = Arc::clone(&self.session);
            task::spawn(async move {
                for portion in pins.chunks(PINS_PER_REQUEST) {
                    // A file that is gone fails when a program next uses it.
                    drop(session.query_all(Writers::Recall, portion.to_vec()).await);
                }
            });
        }
    }

    /// Fails all open handles and the next `okapifs sync`, because synced changes may be lost.
    fn note_rollback(&self) {
        self.files.lose_all();
        self.session.losses().record(Loss::Rollback);
    }

    /// Drops a session's grant and map of a file. Returns the query that pins the file again if it
    /// is open.
    fn forget(&self, file: &Arc<File>, ended: SessionId) -> Option<Query> {
        let mut state = file.change();
        if state.session == ended {
            if !state.is_clean() {
                self.flusher.set_aside(file, &mut state);
            } else if state.grant.is_held() {
                state.grant.revoked();
            }
            state.map.forget();
        }
        if state.grant.is_unheld() && state.is_clean() {
            // The monitors may have been restored from a copy, and never reach the version known
            // here.
            state.forget();
        }
        let pin = state.is_used().then(|| {
            let generation = self.files.generation();
            state.pin.reported(generation);
            Query::Open { ino: file.ino, generation }
        });
        drop(state);
        pin
    }

    /// Replays these deferred operations and all data that was set aside, and returns the session
    /// in which the replay finished. If `are_in_doubt`, the monitors may have applied the first
    /// operations already.
    pub(crate) async fn replay(&self, ops: &[Unsaved], are_in_doubt: bool) -> SessionId {
        let mut plan = Plan::new(ops, are_in_doubt);
        self.flusher.spool.set_places(ops);
        if !ops.is_empty() {
            self.clear_cache().await;
        }
        let session = loop {
            let contact = self.session.when(|contact| !contact.is_forgetting()).await;
            let session = contact.session();
            if ops.iter().any(|op| op.session.incarnation() != session.incarnation()) {
                plan.doubt_ops();
            }
            let unsaved = |file: &Arc<File>| {
                let state = file.state();
                let born = state.grant.replay()?.born;
                Some((file.ino, born..=state.last_write.max(born)))
            };
            plan.add_data(self.files.all().iter().filter_map(unsaved));
            if let Some(since) = contact.reconnecting_since() {
                self.borrow_locks(session, since, &mut plan).await;
            }
            self.work_through(session, &mut plan).await;
            if self.session.id() == session {
                break session;
            }
        };
        self.flusher.spool.set_places(&[]);
        if !ops.is_empty() {
            // A lookup by another path may have cached an inode halfway through the replay.
            self.clear_cache().await;
        }
        session
    }

    /// Lets programs change things again, unless `session` has ended too.
    pub(crate) async fn finish(&self, session: SessionId) {
        let has_lost = match self.session.reconnecting_since() {
            _ if self.session.id() != session => return,
            Some(_) => self.return_locks(session).await,
            None => self.has_lost(),
        };
        if has_lost {
            self.session.leases.kernel.get().inspect(|kernel| kernel.note_loss());
            sleep(REFUSAL_GRACE).await;
            self.session.journal.note_loss();
        }
        self.session.replayed(session);
    }

    /// Returns true if the latest reconnect has lost a change, or has found a lock taken.
    pub(crate) fn has_lost(&self) -> bool {
        let losses = self.session.losses();
        losses.has_lost_since(losses.count_before_reconnect())
    }

    /// Returns when the plan is empty or the session has ended.
    async fn work_through(&self, session: SessionId, plan: &mut Plan) {
        let mut uncommitted: Vec<(Arc<File>, Item)> = Vec::new();
        loop {
            let items = plan.next();
            if items.first().is_none_or(Item::removes_content) {
                let removes = items.first().is_some_and(|item| plan.skips(item).is_none());
                self.commit(session, std::mem::take(&mut uncommitted), removes, plan).await;
            }
            if items.is_empty() || self.session.id() != session {
                return;
            }
            let replays =
                items.iter().map(|item| self.replay_one(session, &item.change, plan.skips(item)));
            let outcomes = join_all(replays).await;
            for (item, outcome) in items.iter().zip(&outcomes) {
                match (outcome, &item.change) {
                    (Outcome::Lost, _) => plan.lost(item),
                    (Outcome::Applied, Change::Data(ino)) => {
                        uncommitted.extend(self.files.find(*ino).map(|file| (file, item.clone())));
                    }
                    _ => {}
                }
            }
            if outcomes.contains(&Outcome::Interrupted) {
                return;
            }
            plan.advance(items.len());
        }
    }

    async fn replay_one(&self, session: SessionId, change: &Change, skip: Option<Skip>) -> Outcome {
        match change {
            Change::Name(op, made_in) => self.replay_name(session, op, *made_in, skip).await,
            Change::Attrs(lost) => self.replay_attrs(session, lost, skip).await,
            Change::Data(ino) => self.replay_data(session, *ino, skip).await,
        }
    }

    /// Waits for replayed data to be committed, because a quota or a full disk can still refuse it.
    /// `removes` says whether a removal depends on that.
    async fn commit(
        &self,
        session: SessionId,
        replayed: Vec<(Arc<File>, Item)>,
        removes: bool,
        plan: &mut Plan,
    ) {
        let files: Vec<Arc<File>> = replayed.iter().map(|(file, _)| Arc::clone(file)).collect();
        let gives_up =
            async { if removes { self.when_stalled().await } else { sleep(COMMIT_TIMEOUT).await } };
        tokio::select! {
            biased;
            () = self.flusher.flush_all(&files) => {}
            _ = self.session.when(|contact| contact.session() != session) => {}
            () = gives_up => {
                log::warn!("replayed data is still waiting for servers; see `okapifs status`");
                plan.note_late_data();
            }
        }
        for (file, item) in replayed {
            if file.state().losses.has_lost_replay() {
                plan.lost(&item);
            }
        }
    }

    async fn when_stalled(&self) {
        loop {
            let before = self.flusher.uncommitted();
            sleep(STALL_TIMEOUT).await;
            if self.flusher.uncommitted() >= before {
                return;
            }
        }
    }

    async fn clear_cache(&self) {
        self.session.leases.clear(&self.files, self.session.monotonic()).await;
    }
}
