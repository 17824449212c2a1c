//! The identity and settings that a monitor is given at start-up.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;

use super::issuer::Issuer;
use super::machine::TimedMachine;
use super::vault::Vault;
use crate::env::steady::Steadiness;
use crate::monitor::counted::CountedStore;
use crate::types::{ClusterId, MonitorId};

/// Which monitor this is.
pub(crate) struct Member {
    pub(crate) id: MonitorId,
    pub(crate) cluster: ClusterId,
    pub(crate) issuer: Arc<Issuer>,
    pub(crate) vault: Arc<Vault>,
    /// Its store, with the counts of the shards on each server.
    pub(crate) counted: Arc<CountedStore>,
    pub(crate) machine: Arc<TimedMachine>,
    /// For how long a monitor is missed before another takes its place.
    pub(crate) replace_after: Option<Duration>,
    /// For how long a server is missed before what it had is made anew elsewhere.
    pub(crate) rebuild_after: Option<Duration>,
    /// The same for a lent server that has said goodbye.
    pub(crate) away_max: Option<Duration>,
    /// Whether so many monitors have nearly full disks that what grows is refused; kept by a leader.
    pub(crate) short_of_room: AtomicBool,
    /// How far the clock can be trusted to age stored times.
    pub(crate) steadiness: Mutex<Steadiness>,
}
