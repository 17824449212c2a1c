//! A request's turn to get a file's exclusive grant. `state::grant_queues` has the rules.

use std::sync::Arc;
use std::time::Duration;

use crate::namespace::grants;
use crate::service::leader::state::grant_queues::Place;
use crate::service::leader::{Leadership, State};
use okapifs_protocol::types::{Ino, SessionId};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::mutations::Op;
use okapifs_runtime::task;

/// How long writers still wait after a reader has been answered.
const READER_TIME: Duration = Duration::from_millis(5);

/// Keeps a place in the file's queue until it is dropped.
pub(crate) struct Turn {
    leader: Arc<Leadership>,
    place: Place,
}

impl Turn {
    /// Joins the queue, if the operation asks for a grant.
    pub(super) fn of(leader: &Arc<Leadership>, session: SessionId, op: &Op) -> Option<Self> {
        let Op::Acquire { ino } = *op else { return None };
        let (now, mut state) = (leader.clock.monotonic(), leader.state.lock());
        state.sessions.heard(session, now);
        let place = state.grant_queues.join(ino, session, now);
        Some(Self { leader: Arc::clone(leader), place })
    }

    /// Joins the queue for a read of a file that another session holds.
    pub(super) fn of_reader(leader: &Arc<Leadership>, session: SessionId, ino: Ino) -> Self {
        let (now, mut state) = (leader.clock.monotonic(), leader.state.lock());
        state.sessions.heard(session, now);
        let place = state.grant_queues.join_as_reader(ino, session);
        Self { leader: Arc::clone(leader), place }
    }

    /// Keeps a reader's place a little longer, so that no recall overtakes its reply.
    pub(super) fn linger(self) {
        task::spawn(async move {
            tokio::time::sleep(READER_TIME).await;
            drop(self);
        });
    }

    /// Waits until no other request has to go first.
    pub(super) async fn wait(&self) -> Result<(), Refusal> {
        if self.leader.state.lock().grant_queues.left_log(self.place) {
            self.leader.changed.wake(self.place.ino);
        }
        self.leader
            .wait_past(|in_the_way| {
                *in_the_way = Some(self.place.ino);
                Ok(self.has_come()?.then_some(()))
            })
            .await
    }

    /// Returns true if no other request has to go first.
    pub(super) fn has_come(&self) -> Result<bool, Refusal> {
        let may_go = self.may_go(&self.leader.state.lock());
        Ok(may_go || self.is_repeated()?)
    }

    /// Returns true if the request may enter the log now. Other requests then wait for its outcome.
    pub(super) fn take(&self) -> Result<bool, Refusal> {
        {
            let mut state = self.leader.state.lock();
            if self.may_go(&state) {
                state.grant_queues.enters_log(self.place);
                return Ok(true);
            }
        }
        self.is_repeated()
    }

    fn may_go(&self, state: &State) -> bool {
        let now = self.leader.clock.monotonic();
        state.grant_queues.may_go(self.place, now, |session| state.sessions.is_silent(session, now))
    }

    /// Returns true if the session has the grant already, and has only missed the reply. It must
    /// not wait in the queue, because the others are waiting for it to release the grant.
    fn is_repeated(&self) -> Result<bool, Refusal> {
        Ok(grants::holder(&*self.leader.store, self.place.ino)? == Some(self.place.session))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let others = self.leader.state.lock().grant_queues.leave(self.place);
        if others {
            self.leader.changed.wake(self.place.ino);
        }
    }
}
