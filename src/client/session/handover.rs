//! Passes a session on from one process to the next. Only one of them is unmuted at any time.

use std::path::Path;

use bincode::{Decode, Encode};
use tokio::sync::MutexGuard;

use super::renewals::IDLE_INTERVAL;
use super::{Session, unexpected};
use crate::client::core::contact::Contact;
use crate::client::core::losses::Losses;
use crate::client::core::slots::Slots;
use crate::client::snapshot_dir::NodeRow;
use crate::env::random::{Random, SystemRandom};
use crate::types::{Attr, SessionId, Slot, SlotSeq};
use crate::wire::metadata::{Refusal, Request, Response, TAKE_OVER_LEVEL, TakeOver};

#[derive(Encode, Decode)]
pub(crate) struct SessionTable {
    inherited: Inherited,
    losses: Losses,
    past: Vec<(NodeRow, Attr)>,
}

/// The part of the table that is needed once the predecessor has given up the session.
#[derive(Encode, Decode)]
pub(crate) struct Inherited {
    session: SessionId,
    nonce: u128,
    run_lock: String,
    slots: Vec<(Slot, SlotSeq)>,
}

/// While this guard lives, no change is in flight, and the process sends nothing to the monitors.
pub(crate) struct Frozen<'a> {
    session: &'a Session,
    slots: Vec<(Slot, SlotSeq)>,
    _reopening: MutexGuard<'a, ()>,
}

impl Frozen<'_> {
    pub(crate) fn table(&self) -> SessionTable {
        let (session, slots) = (self.session, self.slots.clone());
        let (client, nonce) = session.opener.lock().clone();
        let losses = session.losses().for_successor();
        let inherited =
            Inherited { session: session.id(), nonce, run_lock: client.run_lock, slots };
        SessionTable { inherited, losses, past: session.past.table() }
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.session.restore_slots(self.session.id(), std::mem::take(&mut self.slots));
        self.session.monitors.set_muted(false);
    }
}

impl Inherited {
    pub(crate) fn run_lock(&self) -> &Path {
        Path::new(&self.run_lock)
    }
}

impl Session {
    pub(crate) fn can_be_taken_over(&self) -> bool {
        self.monitors.level() >= TAKE_OVER_LEVEL
    }

    /// Returns `None` while a change is in flight, or unless the session works and was renewed a
    /// moment ago. It is not renewed while it is frozen.
    pub(crate) fn freeze(&self) -> Option<Frozen<'_>> {
        let is_fresh = self.is_working() && self.shared_term().is_some();
        let _reopening = self.reopening.try_lock().ok().filter(|_| is_fresh)?;
        let slots = self.slots.lock().take_all()?;
        self.monitors.set_muted(true);
        Some(Frozen { session: self, slots, _reopening })
    }

    /// Closes this process's own session, which it has not used, and switches to the predecessor's.
    /// It stays muted until [`Self::take_over`].
    pub(crate) async fn inherit(&self, table: SessionTable) -> Inherited {
        let SessionTable { inherited, losses, past } = table;
        let _reopening = self.reopening.lock().await;
        self.close().await;
        self.monitors.set_muted(true);
        {
            let (mut slots, mut pools) = (self.slots.lock(), self.ids.pools.lock());
            self.contact.send_replace(Contact::new(inherited.session));
            *slots = Slots::withheld(inherited.session);
            pools.reset(inherited.session);
        }
        self.opener.lock().0.run_lock.clone_from(&inherited.run_lock);
        *self.losses() = losses;
        self.past.inherit(past);
        inherited
    }

    /// Starts to use the inherited session. Changes wait until the monitors have released the
    /// predecessor's grants. If the session has ended meanwhile, the usual recovery follows.
    pub(crate) async fn take_over(&self, Inherited { session, nonce: from, slots, .. }: Inherited) {
        let nonce = SystemRandom.u128();
        let client = {
            let mut opener = self.opener.lock();
            opener.1 = nonce;
            opener.0.clone()
        };
        self.monitors.set_muted(false);
        let request = Request::TakeOver(TakeOver { session, from, nonce, client });
        loop {
            match self.monitors.call(&request).await {
                Response::Done => break self.restore_slots(session, slots),
                Response::Refused(Refusal::SessionClosed) => break,
                other => _ = unexpected(&other),
            }
            tokio::time::sleep(IDLE_INTERVAL).await;
        }
        self.renew_with(true).await;
    }

    fn restore_slots(&self, session: SessionId, slots: Vec<(Slot, SlotSeq)>) {
        self.slots.lock().restore(session, slots);
        self.slots_freed.notify_waiters();
    }
}
