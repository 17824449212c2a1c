//! The state that is shared between the parts of a server.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::admission::Admission;
use super::backup::reporter::Reporter;
use super::membership::Standing;
use super::store::Store;
use super::throttle::Throttle;
use super::unlisted::UnlistedPuts;
use super::witness::Witness;
use crate::crypto::Credentials;
use crate::env::clock::Clock;
use crate::types::{OpSeq, RecoveryNotice};
use crate::wire::servers::Scrubbed;

/// Counts the servers on a filesystem, including the caller.
pub(crate) type Sharers = Arc<dyn Fn() -> u64 + Send + Sync>;

pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) clock: Arc<dyn Clock>,
    /// `None` until the server is registered.
    pub(super) standing: RwLock<Option<Standing>>,
    pub(super) admission: Admission,
    pub(super) throttle: Arc<Throttle>,
    /// The scrubber's results, as reported to the monitors.
    pub(super) scrubbed: Mutex<Scrubbed>,
    pub(super) sharers: Sharers,
    pub(super) unlisted: Mutex<UnlistedPuts>,
    pub(super) credentials: Credentials,
    pub(super) witness: Mutex<Witness>,
    pub(super) reporter: Reporter,
    /// The ID of the recovery for which backups were set aside, and the newest state in them.
    pub(super) set_aside: Mutex<Option<(u128, OpSeq)>>,
}

impl Shared {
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
    pub(super) fn is_held(&self) -> bool {
        self.standing.read().is_some_and(|standing| !standing.deletes)
    }

    /// Returns the current standing if it allows puts.
    pub(super) fn may_put(&self) -> Option<Standing> {
        let now = self.clock.monotonic();
        self.standing.read().filter(|standing| standing.may_put(now))
    }
}
