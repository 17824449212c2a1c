//! Replays the data of one file, which either becomes dirty again or is parked on this machine.
//!
//! [`replay`](crate::write::core::replay) has a diagram of the data's path.

use std::fmt::Display;
use std::sync::Arc;

use super::metadata::OVERTAKEN;
use super::{Outcome, Reconnector};
use crate::file::File;
use crate::reconnect::replay_plan::Skip;
use crate::session::change_error::ChangeError;
use crate::write::core::replay::Replay;
use okapifs_protocol::types::{Attr, Ino, SessionId};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_runtime::sometimes;

const CHANGED: &str = "another machine has changed this file while this one was cut off";

impl Reconnector {
    pub(super) async fn replay_data(
        &self,
        session: SessionId,
        ino: Ino,
        skip: Option<Skip>,
    ) -> Outcome {
        let Some(file) = self.files.find(ino) else { return Outcome::Applied };
        // Commits that were in flight first report whether they were applied.
        file.when_settled().await;
        if file.state().grant.replay().is_none_or(Replay::is_empty) {
            self.flusher.drop_replay(&file);
            return Outcome::Applied;
        }
        let is_held = file.state().grant.replay().is_some_and(|it| it.held_by == Some(session));
        if let Some(skip) = skip {
            if is_held {
                self.release(session, ino).await;
            }
            return self.park(&file, skip).await;
        }
        if file.state().session.incarnation() != session.incarnation() {
            // The same version may stand for other content now.
            return self.park(&file, "the monitors have been restored from an old copy").await;
        }
        let reply = self.send(session, Op::Acquire { ino }).await;
        if self.session.id() != session {
            return Outcome::Interrupted;
        }
        match reply {
            Ok(Reply::Inode(attr)) => {
                if let Some(outcome) = self.restore(session, &file, attr) {
                    return outcome;
                }
                self.release(session, ino).await;
                self.park(&file, CHANGED).await
            }
            Err(_) if self.session.is_fenced() => {
                self.park(&file, "this node has lost the claim").await
            }
            Err(_) if self.session.is_revoked() => {
                self.park(&file, "this machine was revoked").await
            }
            Err(ChangeError::GONE) => {
                // Only this mount can remove a file while it holds the grant.
                if is_held {
                    file.change().gone = true;
                }
                self.park(&file, "this file has been removed").await
            }
            other => {
                let other = other.map_err(ChangeError::errno);
                self.release(session, ino).await;
                self.park(&file, format!("the monitors answer {other:?}")).await
            }
        }
    }

    async fn release(&self, session: SessionId, ino: Ino) {
        if let Err(error) = self.send(session, Op::Release { ino }).await {
            log::debug!("inode {ino}: its grant has gone already: {error:?}");
        }
    }

    /// Makes the data dirty again under the new grant. Returns `None` if the content has changed.
    fn restore(&self, session: SessionId, file: &Arc<File>, attr: Attr) -> Option<Outcome> {
        let mut state = file.change();
        if self.session.id() != session {
            return Some(Outcome::Interrupted);
        }
        if let Some(replay) = state.grant.replay_mut().filter(|it| it.held_by == Some(session)) {
            // Every change since the writes was this mount's own.
            replay.committed(attr.dv);
            replay.attrs.iter_mut().for_each(|attrs| attrs.base = attr.clone());
        }
        state.grant.replay().filter(|replay| replay.is_based_on(attr.dv))?;
        let mut replay = self.flusher.take_replay(&mut state)?;
        replay.yield_mtime(state.base.as_ref(), &attr);
        let overtaken = replay.attrs.as_ref().filter(|attrs| !attrs.survive_over(&attr));
        sometimes!("data is replayed");
        if replay.held_by != Some(session) {
            log::warn!("inode {}: replaying {} unsaved bytes", file.ino, replay.bytes());
        }
        self.grants.granted(file, &mut state, attr, session);
        self.flusher.restore(file, &mut state, &replay);
        drop(state);
        let outcome = overtaken.map_or(Outcome::Applied, |attrs| self.lose_attrs(attrs, OVERTAKEN));
        self.session.journal.replayed(file.ino, &file.state());
        Some(outcome)
    }

    async fn park(&self, file: &Arc<File>, why: impl Display) -> Outcome {
        if self.flusher.park(file, why.to_string()).await {
            Outcome::Lost
        } else {
            Outcome::Applied
        }
    }
}
