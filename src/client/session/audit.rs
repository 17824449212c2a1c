//! The [`Audit`] of the journal's rows for the session.

use super::{Session, SessionRow};
use crate::journal::audit::Audit;
use okapifs_protocol::types::{Slot, SlotSeq};

impl Session {
    /// Returns false during a reconnect, and while the session is frozen for a handover.
    pub(crate) fn can_be_audited(&self) -> bool {
        !self.is_reconnecting() && self.slots.lock().in_flight().is_some()
    }

    pub(crate) fn audit_identity(&self, audit: &mut Audit) {
        let row: SessionRow = self.journal.get(()).expect("a mount records its session");
        audit.compare("nonce", row.nonce, *self.nonce.lock());
        audit.compare("run lock", &row.run_lock, &self.client.lock().run_lock);
        // A stand-in session is not recorded, because the monitors refuse the next process too.
        if !self.is_revoked() {
            audit.compare("session", row.session, self.id());
            audit.compare("lost session", row.lost, None);
        }
    }

    /// The next process gets the other settings again when it attaches or renews.
    pub(crate) fn audit_settings(&self, audit: &mut Audit) {
        let recorded = self.journal.settings();
        audit.compare("policy", &recorded.policy, self.id_map().policy());
    }

    pub(crate) fn audit_slots(&self, audit: &mut Audit) {
        let (free, in_flight) = audit.recorded_slots(self.id());
        let slots = self.slots.lock();
        // A slot has no row until it is used.
        let was_used = |(_, next): &(Slot, SlotSeq)| next.0 > 1;
        audit.compare_all(free, slots.free().iter().copied().filter(was_used));
        audit.compare("in flight", Some(in_flight), slots.in_flight());
    }

    pub(crate) fn audit_losses(&self, audit: &mut Audit) {
        let (refusals, _) = self.losses().for_successor();
        audit.compare_unordered(&refusals);
    }

    pub(crate) fn audit_loss_reports(&self, audit: &mut Audit) {
        let (_, reports) = self.losses().for_successor();
        audit.compare((), self.journal.get(()).unwrap_or_default(), reports);
    }
}
