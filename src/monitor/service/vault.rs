//! Holds the master key in the leader's memory. [`group::parts`](super::group::parts) stores it
//! here, and calls that lend keys wait for it.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::types::VolumeId;

/// How long a call waits for the leader to reconstruct the key.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);

/// The error message while the key cannot be reconstructed.
pub(crate) const LOCKED: &str = "encrypted volumes are locked, because too few monitors have their parts of the master key: start any monitor that is down, or else run `okapifs key load FILE`. If that file is lost too, give the volumes up with `okapifs volume delete` (docs/encryption.md)";

#[derive(Default)]
pub(crate) struct Vault {
    /// The cluster's key may have been replaced since, so compare fingerprints before using this
    /// one.
    pub(crate) key: watch::Sender<Option<MasterKey>>,
    /// True if an administrator is waiting for the key. A key is then generated if the cluster has
    /// none or has lost it.
    pub(crate) is_wanted: AtomicBool,
    /// True if the last attempt to reconstruct the key found too few parts.
    pub(crate) is_locked: AtomicBool,
    /// Held while a key is loaded or generated, so that a key that was just loaded is not replaced.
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
