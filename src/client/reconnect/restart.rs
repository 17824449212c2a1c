//! Loads the state that an earlier process has left in the journal, and prepares its replay.
//!
//! 1. The keeper waits until no thread of the dead daemon can read a request. It does not wait for
//!    the process to exit, because a thread that is stuck in a notification ends only when the next
//!    daemon answers a read.
//! 2. The new daemon restores its tables without the cluster, and asks the kernel to resend all
//!    unanswered requests. Those wait in their order of arrival.
//! 3. It attaches to the same session as after a failover, once the kernel's names and attributes
//!    have expired. It inherits no shared lease, and pins all files that the kernel uses.
//! 4. It sends `Cancel` in the slot of each unanswered mutation. The monitors return the stored
//!    reply if they have applied the mutation, and otherwise never apply it. A truncation or a hole
//!    punch is sent again instead, because it may have been applied in part. A chained truncation
//!    is never partial, so it is cancelled.
//! 5. It sets the unsaved data aside, returns all lock delegations, releases the locks of closed
//!    files and of unanswered waits, and lets the requests in. Changes still wait, as in any
//!    replay.
//! 6. It sends the deferred operations. `TakeOver` then releases the ID ranges, the reserved
//!    inodes, the old pins, and all grants except those with unsaved data.
//! 7. The usual replay makes the data dirty again. The grants were held without a gap, so it checks
//!    neither versions nor locks. If the session has ended, the rules for a lost session apply
//!    instead.
//!
//! If a daemon dies while it replays deferred operations one by one, the next daemon continues. It
//! reports them as lost instead if the replay had lost something, or if their session had not
//! ended. A change that was requested before a loss and is still unanswered fails with
//! EIO, even if it has a receipt.

use std::sync::atomic::Ordering::SeqCst;

use super::Reconnector;
use crate::deferred_ops::delegations::Unsaved;
use crate::journal::mutations::{InFlight, Reservation};
use crate::journal::requests::Turn;
use crate::session::SessionRow;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::metadata::PINS_MAX;
use okapifs_runtime::task;

/// A session that this process has adopted, while the kernel's requests are still held back.
pub(crate) struct Inheritance {
    session: SessionRow,
    turn: Turn,
}

impl Reconnector {
    /// Restores the state that does not depend on the mutations in flight. The task that sends
    /// deferred operations does the rest.
    pub(crate) fn inherit(&self) {
        // That task wakes up as soon as the session is adopted.
        let mut inheritance = self.inheritance.lock();
        let (turn, session) = (self.session.requests.inherit(), self.session.inherit());
        self.files.inherit(session.pins_from, &self.session.past);
        for file in self.files.all() {
            let mut state = file.change();
            state.used = self.session.monotonic();
            if state.losses.count() > 0 {
                self.flusher.note_lost_writes();
            }
        }
        self.is_loading.store(true, SeqCst);
        *inheritance = Some(Inheritance { session, turn });
    }

    pub(crate) fn is_loaded(&self) -> bool {
        !self.is_loading.load(SeqCst)
    }

    /// Restores the unsaved changes and the locks, and lets the requests in. Returns the arguments
    /// for [`Session::take_over`](crate::session::Session::take_over).
    pub(crate) async fn load(&self, inheritance: Inheritance) -> (SessionRow, Vec<Ino>) {
        let Inheritance { session: inherited, turn } = inheritance;
        let cancelled = self.session.cancel_in_flight(inherited.session);
        let loaded = self.load_rows(&inherited, turn);
        // During an outage, a background request must not keep `close` and `df` waiting.
        let kept_grants = if self.session.journal.in_flight().iter().all(InFlight::affects_no_rows)
        {
            futures::future::join(cancelled, loaded).await.1
        } else {
            cancelled.await;
            loaded.await
        };
        (inherited, kept_grants)
    }

    /// Returns the files whose grants the session must keep.
    async fn load_rows(&self, inherited: &SessionRow, turn: Turn) -> Vec<Ino> {
        if inherited
            .lost
            .is_some_and(|(lost, _)| lost.incarnation() != inherited.session.incarnation())
        {
            self.note_rollback();
        }
        self.load_deferred_ops();
        let kept_grants = self.load_data(inherited);
        self.is_loading.store(false, SeqCst);
        self.loans.lock().inherit();
        self.locks.inherit().await;
        drop(turn);
        kept_grants
    }

    fn load_deferred_ops(&self) {
        let ops = self.session.journal.all::<Unsaved>();
        for (_, Unsaved { step, .. }) in &ops {
            // The process may have died before it learned whether the kernel uses the file.
            step.removed().into_iter().for_each(|ino| self.files.refers(ino));
        }
        self.session.deferred.lock().inherit(ops);
        self.session.deferred.settle(0);
    }

    /// Returns the files whose grants the session must keep, in ascending order.
    fn load_data(&self, inherited: &SessionRow) -> Vec<Ino> {
        let (journal, mut held) = (&self.session.journal, Vec::new());
        journal.limit_held(PINS_MAX);
        for (ino, session, replay) in journal.unsaved_data() {
            let file = self.files.get(ino);
            let mut state = file.change();
            // A removal may have been answered since the files were restored.
            state.gone |= journal.is_gone(ino);
            if replay.is_empty() {
                journal.drop_saved(ino, &state, []);
                continue;
            }
            held.extend((replay.held_by == Some(inherited.session)).then_some(ino));
            state.session = session;
            state.last_write = journal.last_write(ino);
            self.flusher.add_replay(&mut state, replay);
        }
        held
    }

    /// Ends a restart after its replay.
    pub(crate) fn restarted(&self) {
        for (_, Reservation(volume)) in self.session.journal.all() {
            self.session.budgets.lock().inherit(volume);
        }
        let session = self.session.clone();
        task::spawn(async move {
            drop(session.requests.wait_for_turn().await);
            session.journal.forget_deaths();
            log::info!("the mount has resumed");
        });
    }
}
