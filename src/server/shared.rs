//! The state that is shared between the parts of a server.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::admission::Admission;
use super::backup::reporter::Reporter;
use super::deriver::Deriver;
use super::errands::Errands;
use super::membership::Standing;
use super::store::{DiskState, Store};
use super::throttle::Throttle;
use super::unlisted::UnlistedPuts;
use super::watchdog::DiskVerdict;
use super::witness::{Witness, WitnessFile};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::{OpSeq, RecoveryNotice};
use okapifs_protocol::wire::servers::Scrubbed;
use okapifs_runtime::clock::Clock;

/// Counts the servers on a filesystem, including the caller.
pub type Sharers = Arc<dyn Fn() -> u64 + Send + Sync>;

pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) clock: Arc<dyn Clock>,
    /// `None` until the server is registered.
    pub(super) standing: RwLock<Option<Standing>>,
    pub(super) admission: Admission,
    pub(super) deriver: Deriver,
    pub(super) throttle: Arc<Throttle>,
    /// The scrubber's results, as reported to the monitors.
    pub(super) scrubbed: Mutex<Scrubbed>,
    pub(super) sharers: Sharers,
    pub(super) unlisted: Mutex<UnlistedPuts>,
    pub(super) credentials: Credentials,
    /// Never locked during I/O.
    pub(super) witness: Mutex<Witness>,
    pub(super) witness_file: Mutex<WitnessFile>,
    /// The membership task's writes, which the watchdog times.
    pub(super) notes: Errands,
    pub(super) verdict: Mutex<DiskVerdict>,
    pub(super) reporter: Reporter,
    /// The ID of the recovery for which backups were set aside, and the newest state in them.
    pub(super) set_aside: Mutex<Option<(u128, OpSeq)>>,
}

impl Shared {
    pub(super) fn disk_state(&self) -> DiskState {
        self.verdict.lock().state
    }

    /// Writes the witness note if it has changed, and blocks meanwhile. A failure is only logged,
    /// because a server with a full disk must go on deleting.
    pub(super) fn save_witness(&self) {
        let mut file = self.witness_file.lock();
        let witness = *self.witness.lock();
        if let Err(error) = file.save(&self.store, witness) {
            log::warn!("the witness note cannot be written; check the disk: {error}");
        }
    }

    /// Returns the recovery that this server follows, and whether it still spares older data.
    pub(super) fn followed(&self) -> Option<(RecoveryNotice, bool)> {
        let notice = self.credentials.recovery()?.notice;
        let spares = self.witness.lock().released != notice.incarnation;
        Some((notice, spares))
    }

    /// Whether shards may be deleted now.
    pub(super) fn may_delete(&self) -> bool {
        let now = self.clock.monotonic();
        self.standing.read().is_some_and(|standing| standing.may_delete(now))
    }

    /// Returns true if deletions are suspended until an administrator allows them.
    pub(super) fn are_deletions_suspended(&self) -> bool {
        self.standing.read().is_some_and(|standing| !standing.deletes)
    }

    /// Returns the current standing if it allows puts.
    pub(super) fn may_put(&self) -> Option<Standing> {
        let now = self.clock.monotonic();
        self.standing.read().filter(|standing| standing.may_put(now))
    }
}
