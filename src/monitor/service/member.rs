//! The identity and settings that a monitor is given at start-up.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;

use super::group::links::Links;
use super::issuer::Issuer;
use super::machine::TimedMachine;
use super::vault::Vault;
use crate::counted::CountedStore;
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::{ClusterId, MonitorId};
use okapifs_runtime::steady::Steadiness;

/// This monitor's identity, settings and shared components.
pub struct Member {
    pub(crate) id: MonitorId,
    pub(crate) cluster: ClusterId,
    /// Its machine's ID, and the device that holds its directory.
    pub(crate) node: String,
    pub(crate) device: String,
    pub(crate) credentials: Credentials,
    pub(crate) links: Links,
    pub(crate) issuer: Arc<Issuer>,
    pub(crate) vault: Arc<Vault>,
    /// Its store, with the counts of the shards on each server.
    pub counted: Arc<CountedStore>,
    pub(crate) machine: Arc<TimedMachine>,
    /// How long a monitor may be missing before it is replaced.
    pub(crate) replace_after: Option<Duration>,
    /// How long a server may be missing before its shards are rebuilt elsewhere.
    pub(crate) rebuild_after: Option<Duration>,
    /// Like `rebuild_after`, for a lent server that has announced its absence.
    pub(crate) away_max: Option<Duration>,
    /// True if too many monitors have nearly full disks, so that operations that grow the metadata
    /// are refused. The leader updates it.
    pub(crate) short_of_room: AtomicBool,
    /// How far the clock can be trusted when computing the age of stored timestamps.
    pub(crate) steadiness: Mutex<Steadiness>,
}
