//! Passes a session on from one process to the next. Only one of them is unmuted at any time.

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bincode::{Decode, Encode};
use tokio::sync::{MutexGuard, mpsc};

use super::changes::typed;
use super::{Session, unexpected};
use crate::journal::mutations::InFlight;
use crate::journal::{Dump, Journal, tables};
use crate::losses::{Ledger, Losses, Reports};
use crate::mutex;
use crate::net::link::Monitors;
use crate::session::contact::Contact;
use crate::session::slots::Slots;
use okapifs_protocol::types::timing::IDLE_RENEWAL_INTERVAL;
use okapifs_protocol::types::{Errno, Ino, SessionId, Slot, SlotSeq};
use okapifs_protocol::wire::claims::Hold;
use okapifs_protocol::wire::metadata::{
    ClientInfo, MountTroubles, NONCE_MOUNT_BITS, Refusal, Request, Response, SessionOpened,
    TakeOver,
};
use okapifs_runtime::clock::Clock;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::sometimes;

/// Each process has this many generations for its pins.
const GENERATIONS: u64 = 1 << 40;

#[derive(Clone, Debug, Encode, Decode)]
pub struct SessionRow {
    pub session: SessionId,
    /// Rises with each process that takes the session over.
    pub(super) nonce: u128,
    pub(crate) run_lock: String,
    /// The first generation of this process's pins.
    pub(crate) pins_from: u64,
    /// During a reconnect, the last session in which the mount worked, and when its loss was
    /// noticed.
    pub(crate) lost: Option<(SessionId, Duration)>,
}

/// The directory that the mount shows.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Root(pub(crate) Ino);

tables! {
    Root: () => Root,
    Session: () => SessionRow,
    Losses: () => Losses,
    LossReports: () => Reports,
}

/// While this guard lives, no change is in flight, and the process sends nothing to the monitors.
pub(crate) struct Frozen<'a> {
    session: &'a Session,
    slots: Vec<(Slot, SlotSeq)>,
    _reopening: MutexGuard<'a, ()>,
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.session.restore_slots(self.session.id(), std::mem::take(&mut self.slots));
        self.session.monitors.set_muted(false);
    }
}

/// The locked [`Ledger`]. Changes are recorded in the journal when this is dropped.
pub struct LossesGuard<'a> {
    losses: mutex::MutexGuard<'a, Ledger>,
    before: [u64; 9],
    journal: &'a Journal,
}

impl Deref for LossesGuard<'_> {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.losses
    }
}

impl DerefMut for LossesGuard<'_> {
    fn deref_mut(&mut self) -> &mut Ledger {
        &mut self.losses
    }
}

impl Drop for LossesGuard<'_> {
    fn drop(&mut self) {
        let [count_before, ..] = self.before;
        if self.losses.count() > count_before {
            self.journal.note_loss();
        }
        if self.losses.summary() != self.before {
            let (refusals, reports) = self.losses.for_successor();
            self.journal.update(|rows| {
                rows.put((), &refusals);
                rows.put((), &reports);
            });
        }
    }
}

impl Session {
    pub fn losses(&self) -> LossesGuard<'_> {
        let losses = self.losses.lock();
        LossesGuard { before: losses.summary(), losses, journal: &self.journal }
    }

    /// Returns a nonce by which the monitors recognize a further session of this mount.
    pub(super) fn next_nonce(&self) -> u128 {
        *self.nonce.lock() & NONCE_MOUNT_BITS | SystemRandom.u128() & !NONCE_MOUNT_BITS
    }

    /// Records a new session before it is used.
    pub(super) fn record(&self, opened: &SessionOpened, nonce: u128, lost: Option<SessionId>) {
        let (session, run_lock) = (opened.session, self.client.lock().run_lock.clone());
        let lost = lost.map(|lost| (lost, self.monotonic()));
        self.journal.update(|rows| {
            let old = rows.get::<SessionRow>(());
            let (pins_from, lost) = old.map_or((0, lost), |old| (old.pins_from, old.lost.or(lost)));
            rows.put((), &SessionRow { session, nonce, run_lock, pins_from, lost });
        });
        *self.nonce.lock() = nonce;
        self.learn_settings(opened);
        self.journal.forget_slots_except(session);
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

    /// Like [`Self::open`], for the session of a process that has died. It needs no monitor, and
    /// is muted. [`Self::inherit`] must follow.
    pub(crate) fn from_journal(
        monitors: Arc<dyn Monitors>,
        clock: Arc<dyn Clock>,
        client: ClientInfo,
        hold: Option<Hold>,
        journal: Journal,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<SessionId>) {
        monitors.set_muted(true);
        let opened = journal.settings();
        Self::new(monitors, clock, client, hold, journal, &opened)
    }

    /// Closes this process's own session, which it has not used, mutes the process and loads the
    /// predecessor's rows. Keep the guard until [`Self::inherit`] has returned.
    pub(crate) async fn switch_to(&self, dump: &Dump) -> MutexGuard<'_, ()> {
        let reopening = self.reopening.lock().await;
        self.close().await;
        self.monitors.set_muted(true);
        self.journal.replace(dump);
        self.requests.clear_attempts();
        reopening
    }

    /// Makes this mount continue the one that had the `earlier` session, as if it had lost that
    /// session itself. Keep the guard until [`Self::inherit`] has returned.
    pub(crate) async fn succeed(&self, earlier: SessionId) -> Result<MutexGuard<'_, ()>, Errno> {
        let reopening = self.reopening.lock().await;
        match self.monitors.call(&Request::Succeed { session: self.id(), earlier }).await {
            Response::Done => {}
            other => return Err(unexpected(&other)),
        }
        let lost = Some((earlier, self.monotonic()));
        self.journal.update(|rows| rows.change((), |row: &mut SessionRow| row.lost = lost));
        Ok(reopening)
    }

    pub(crate) async fn report_troubles(&self, troubles: MountTroubles) {
        self.tell(&Request::MountTroubles { session: self.id(), troubles }).await;
    }

    /// Returns the machine's ID, and the ID of its current boot.
    pub(crate) fn machine(&self) -> (String, String) {
        let client = self.client.lock();
        (client.node.clone(), client.boot.clone())
    }

    pub fn mute(&self) {
        self.monitors.set_muted(true);
    }

    /// Adopts the journal's session. It has no slots until [`Self::cancel_in_flight`].
    pub(crate) fn inherit(&self) -> SessionRow {
        let mut row: SessionRow = self.journal.get(()).expect("a mount records its session");
        (row.nonce, row.pins_from) = (row.nonce + 1, row.pins_from + GENERATIONS);
        self.journal.put((), &row);
        *self.nonce.lock() = row.nonce;
        self.client.lock().run_lock.clone_from(&row.run_lock);
        *self.losses.lock() = Ledger::inherited(self.journal.get(()), self.journal.get(()));
        if row.lost.is_none() {
            self.losses().reconnect_begins();
        }
        self.inherit_settings();
        self.past.inherit();
        self.parking_key.lock().inherit();
        let (mut slots, mut pools) = (self.slots.lock(), self.ids.pools.lock());
        self.contact.send_replace(Contact::inherited(row.session, row.lost.map(|(_, at)| at)));
        *slots = Slots::withheld(row.session);
        pools.reset(row.session);
        row
    }

    pub(crate) fn run_lock(&self) -> PathBuf {
        self.client.lock().run_lock.clone().into()
    }

    pub(crate) fn unmute(&self) {
        self.monitors.set_muted(false);
    }

    /// Settles the mutations that a dead process has left unanswered, and frees the slots of its
    /// session.
    pub(crate) async fn cancel_in_flight(&self, inherited: SessionId) {
        for all in
            self.journal.in_flight().chunk_by(|one, next| one.taken.session == next.taken.session)
        {
            sometimes!("a mutation is cancelled");
            let taken = &Vec::from_iter(all.iter().map(|sent| sent.taken));
            // The latest is cancelled first, so that none is applied without the ones before it.
            let (session, mutations) =
                (taken[0].session, all.iter().rev().map(InFlight::settlement).collect());
            match self.monitors.call(&Request::Mutate { session, mutations }).await.in_full() {
                Response::CommonMutated(mut replies, ..) if replies.len() == taken.len() => {
                    replies.reverse();
                    self.journal.answered(taken, &typed(replies), true);
                }
                other => drop(self.unanswered(taken, &other).await),
            }
        }
        self.restore_slots(inherited, self.journal.free_slots(inherited));
    }

    /// Makes the monitors release what only earlier processes knew of, unless the session has
    /// ended.
    pub(crate) async fn take_over(&self, inherited: &SessionRow, kept_grants: Vec<Ino>) {
        let SessionRow { session, nonce, pins_from, .. } = *inherited;
        let client = self.client.lock().clone();
        let request =
            Request::TakeOver(TakeOver { session, nonce, client, kept_grants, pins_from });
        loop {
            match self.monitors.call(&request).await {
                Response::Done | Response::Refused(Refusal::SessionClosed) => break,
                other => _ = unexpected(&other),
            }
            tokio::time::sleep(IDLE_RENEWAL_INTERVAL).await;
        }
        self.renew_with(true).await;
    }

    fn restore_slots(&self, session: SessionId, slots: Vec<(Slot, SlotSeq)>) {
        self.slots.lock().restore(session, slots);
        self.slots_freed.notify_waiters();
    }
}
