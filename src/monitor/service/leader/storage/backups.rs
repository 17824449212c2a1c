//! Tells servers what to do for their backups of the metadata, as `state::backups` decides.

use std::sync::Arc;
use std::time::Duration;

use crate::namespace::query;
use crate::service::leader::state::backups::{COPIES_MIN, Duty};
use crate::service::leader::state::places::Distance;
use crate::service::leader::{Leadership, sole_voter};
use crate::service::origin::Origin;
use okapifs_protocol::types::{OpSeq, ServerId};
use okapifs_protocol::wire::backup::{Ask, Progress, Turn};
use okapifs_protocol::wire::metadata::{Refusal, Response};

/// How long a command that takes rights away waits for the backups.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the request of a second place is held. The server then asks again at once.
const HOLD_TIME: Duration = Duration::from_secs(1);

impl Leadership {
    /// Tells a server what comes next for its backup.
    pub(crate) async fn back_up(&self, caller: &Origin, ask: Ask) -> Result<Response, Refusal> {
        self.check_server(caller, ask.server)?;
        let Ask { server, is_holder, progress } = ask;
        let is_first = self.state.lock().places.note_request(server);
        self.check_backup(server, progress.as_ref().filter(|_| is_first).map(|it| it.at.state))
            .await?;
        let distance = if self.needs_second_place()? {
            sole_voter::distance(&*self.store, &self.member, server)?
        } else {
            Distance::SameDisk
        };
        let until = progress.as_ref().and_then(|progress| self.recorder.up_to_date_until(progress));
        let duty = {
            let mut state = self.state.lock();
            state.backups.set_apart(server, distance > Distance::SameDisk);
            state.backups.heard(server, is_holder || progress.is_some(), until);
            let parity = state.servers.volumes().iter().map(|volume| volume.width.parity).max();
            let copies = COPIES_MIN.max(usize::from(parity.unwrap_or(0)) + 1);
            let present: Vec<(ServerId, &str)> = state.servers.present().collect();
            let now = self.clock.monotonic();
            let duty = state.backups.duty(server, &present, copies, now);
            if duty == Duty::Keep {
                let synced = progress.as_ref().filter(|_| until.is_some());
                state.backups.kept(server, synced.map(|progress| progress.at.state), now);
            }
            if duty != Duty::Keep || !is_holder {
                state.places.forget(server);
            }
            duty
        };
        Ok(Response::Backup(match duty {
            Duty::Wait => Turn::Later,
            Duty::Remove => Turn::Elsewhere,
            Duty::Keep => match progress {
                Some(progress) if progress.copied.is_none() && distance > Distance::SameDisk => {
                    self.next_for_place((server, distance), progress).await?
                }
                progress => self.next_turn(progress).await?,
            },
        }))
    }

    async fn next_turn(&self, progress: Option<Progress>) -> Result<Turn, Refusal> {
        let (recorder, wanted) = (Arc::clone(&self.recorder), self.state.lock().backups.wanted());
        self.in_background(move |_| recorder.next(progress.as_ref(), wanted)).await
    }

    /// Holds the request of a sole voter's second place until there is something to send, so that
    /// an fsync need not wait for the server's next request.
    async fn next_for_place(
        &self,
        (server, distance): (ServerId, Distance),
        progress: Progress,
    ) -> Result<Turn, Refusal> {
        let mut changed = self.backups_changed.subscribe();
        let deadline = self.clock.monotonic() + HOLD_TIME;
        let note = |state, silent_from| {
            self.state.lock().places.heard(server, distance, state, silent_from);
            self.backups_changed.send_replace(());
        };
        let mut has = OpSeq(progress.at.state.0.saturating_sub((!progress.is_whole()).into()));
        note(has, deadline);
        loop {
            let wanted = self.state.lock().backups.wanted();
            let turn = self.next_turn(Some(progress.clone())).await?;
            if let Turn::Unchanged(at) = turn {
                has = at.state;
                note(has, deadline);
            }
            let is_wanted = async {
                while self.state.lock().backups.wanted() <= wanted.max(has) {
                    // This cannot fail, because `self` owns the sender.
                    drop(changed.changed().await);
                }
            };
            let left = deadline.saturating_sub(self.clock.monotonic());
            if matches!(turn, Turn::First(_) | Turn::Next(_))
                || tokio::time::timeout(left, is_wanted).await.is_err()
            {
                note(has, self.clock.monotonic());
                return Ok(turn);
            }
        }
    }

    /// Waits until the backups have all changes so far. A command that takes rights away calls
    /// this, so that a recovery cannot bring them back.
    pub(crate) async fn wait_for_backups(&self) -> Result<(), Refusal> {
        let state = query::op_seq(&*self.store)?;
        let have =
            || Ok(self.state.lock().backups.have(state, self.clock.monotonic()).then_some(()));
        let why = "the change was made, but the servers' metadata backups do not have it yet, so `okapifs recover` could undo it: see `okapifs status`";
        let waited = tokio::time::timeout(BACKUP_TIMEOUT, self.wait_until(have)).await;
        waited.unwrap_or_else(|_| Err(Refusal::Malformed(why.to_owned())))
    }
}
