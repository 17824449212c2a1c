//! Holds the master key in the leader's memory. [`group::parts`](super::group::parts) stores it
//! here, and calls that lend keys wait for it.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::crypto::volume::MasterKey;
use crate::types::VolumeId;

/// How long it may take a leader to get at the key.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);

/// What people are told while it is locked.
pub(crate) const LOCKED: &str = "encrypted volumes are locked, because too few monitors have their parts of the master key: start any monitor that is down, or else run `okapifs key load FILE`. If that file is lost too, give the volumes up with `okapifs volume delete` (docs/encryption.md)";

#[derive(Default)]
pub(crate) struct Vault {
    /// The state may have got a new key since, so compare the fingerprints before using this one.
    pub(crate) key: watch::Sender<Option<MasterKey>>,
    /// An administrator waits for the key, so one is drawn if the cluster has none or has lost it.
    pub(crate) is_wanted: AtomicBool,
    /// The last attempt to open it has found too few parts.
    pub(crate) is_locked: AtomicBool,
    /// Held while a key is loaded or drawn, so that a key that was just loaded is not replaced.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// The volumes that are being deleted. Their writers do not wait for the key.
    pub(crate) given_up: Mutex<BTreeSet<VolumeId>>,
}

impl Vault {
    pub(crate) async fn open(&self) -> Option<MasterKey> {
        let mut key = self.key.subscribe();
        tokio::time::timeout(OPEN_TIMEOUT, key.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
    }
}
