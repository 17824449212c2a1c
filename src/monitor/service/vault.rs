//! Holds the master key in the leader's memory. [`group::parts`](super::group::parts) stores it
//! here, and calls that lend keys wait for it.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::sync::watch;

use crate::crypto::volume::MasterKey;

/// How long it may take a leader to get at the key.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);

/// What people are told while it is locked.
pub(crate) const LOCKED: &str = "encrypted volumes are locked, because too few monitors have their parts of the master key: start any monitor that is down, or else run `okapifs key load FILE`";

#[derive(Default)]
pub(crate) struct Vault {
    /// Never another key than the one that the state names.
    pub(crate) key: watch::Sender<Option<MasterKey>>,
    /// An administrator waits for the first one to be drawn.
    pub(crate) is_wanted: AtomicBool,
    /// The last attempt to open it has found too few parts.
    pub(crate) is_locked: AtomicBool,
}

impl Vault {
    pub(crate) async fn open(&self) -> Option<MasterKey> {
        let mut key = self.key.subscribe();
        tokio::time::timeout(OPEN_TIMEOUT, key.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
    }
}
