//! The leader's in-memory state. All of it is pure: it uses no clock, disk or network.

pub(crate) mod agents;
pub(crate) mod backups;
pub(crate) mod compaction;
pub(crate) mod contended;
pub(crate) mod credits;
pub(crate) mod deletions;
pub(crate) mod events;
pub(crate) mod evicted;
pub(crate) mod giving_way;
pub(crate) mod glimpses;
pub(crate) mod grant_queues;
pub(crate) mod loads;
pub(crate) mod lock_checks;
pub(crate) mod lock_queues;
pub(crate) mod pins;
pub(crate) mod places;
pub(crate) mod policy;
pub(crate) mod rebuild;
pub(crate) mod released_claims;
pub(crate) mod rewrites;
pub(crate) mod servers;
pub(crate) mod sessions;
pub(crate) mod snapshot_reads;
pub(crate) mod standby;
pub(crate) mod stopwatches;
pub(crate) mod walks;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use self::agents::Agents;
use self::backups::Backups;
use self::compaction::Compaction;
use self::contended::Contended;
use self::credits::Room;
use self::deletions::Deletions;
use self::events::EventLog;
use self::glimpses::Glimpses;
use self::grant_queues::GrantQueues;
use self::loads::Loads;
use self::lock_checks::LockChecks;
use self::lock_queues::LockQueues;
use self::pins::Pins;
use self::places::Places;
use self::policy::Restriction;
use self::rebuild::Plan;
use self::released_claims::ReleasedClaims;
use self::servers::Servers;
use self::sessions::Sessions;
use self::snapshot_reads::SnapshotReads;
use self::standby::Replacements;
use self::walks::Walks;
use crate::leases::Leases;
use crate::namespace::query;
use crate::service::origin::{Origin, OriginId};
use crate::store::{Store, StoreError};
use okapifs_protocol::types::{Epoch, MonitorId, ServerId, SessionId, TicketKey, VolumeId};
use okapifs_protocol::wire::quotas::Account;

/// The reason for each path between voters that fails, by its caller and its listener.
pub(crate) type BrokenPaths = BTreeMap<(MonitorId, MonitorId), String>;

pub(crate) struct State {
    pub(crate) sessions: Sessions,
    pub(crate) pins: Pins,
    /// Sessions that were detached and have attached again. They may keep removed files that they
    /// do not have open.
    pub(crate) reattached: Vec<SessionId>,
    pub(crate) leases: Leases,
    pub(crate) contended: Contended,
    /// The files on which lock requests have recently met.
    pub(crate) lock_conflicts: Contended,
    pub(crate) lock_queues: LockQueues,
    pub(crate) lock_checks: LockChecks,
    pub(crate) grant_queues: GrantQueues,
    pub(crate) glimpses: Glimpses,
    pub(crate) servers: Servers,
    /// The last result of [`Self::room`].
    room: Option<Room>,
    pub(crate) rebuild: Plan,
    /// The paths between voters that have been failing for a while.
    pub(crate) broken_monitor_paths: BrokenPaths,
    pub(crate) walks: Walks,
    pub(crate) replacements: Replacements,
    pub(crate) agents: Agents,
    pub(crate) backups: Backups,
    pub(crate) places: Places,
    pub(crate) deletions: Deletions,
    pub(crate) compaction: Compaction,
    pub(crate) snapshot_reads: SnapshotReads,
    /// The stored running time, and the time for which this leader has led.
    pub(crate) running_time: crate::namespace::records::RunningTime,
    pub(crate) event_log: EventLog,
    /// When each account last got an event for reaching its quota.
    pub(crate) quotas_reached: BTreeMap<(VolumeId, Account), Duration>,
    pub(crate) loads: Loads,
    pub(crate) released_claims: ReleasedClaims,
    /// The connection of each attached session.
    pub(crate) callers: HashMap<SessionId, Origin>,
    /// The connection on which each session made its last call. A client empties its cache before
    /// it attaches, but its leases end only with its first call on another connection: the
    /// attachment may be one that it abandoned long ago.
    pub(crate) last_called: HashMap<SessionId, OriginId>,
    /// The restrictions of the attached sessions that have any.
    pub(crate) restricted: HashMap<SessionId, Arc<Restriction>>,
    /// Mounts that get no new grants, because they are about to lose the right to write. Each is
    /// listed once for each command that waits for it.
    pub(crate) becoming_read_only: Vec<policy::Writers>,
    /// The key that signs the tickets for each server.
    pub(crate) ticket_keys: BTreeMap<ServerId, TicketKey>,
    /// The server that uses each connection.
    pub(crate) registered: HashMap<OriginId, (ServerId, Epoch)>,
}

impl State {
    /// Builds a new leader's state from the replicated state.
    pub(crate) fn for_new_leader(
        store: &dyn Store,
        term: u64,
        now: Duration,
    ) -> Result<Self, StoreError> {
        let volumes = query::volume_entries(store)?;
        if volumes.is_empty() {
            return Err(StoreError("the cluster has no volume yet".to_owned()));
        }
        let mut servers = Servers::new(volumes, term);
        let mut ticket_keys = BTreeMap::new();
        for (id, server) in query::servers(store)? {
            ticket_keys.insert(id, server.key);
            servers.known(id, &server, now);
            servers.set_stop_announced(id, query::is_stop_announced(store, id)?);
            if let Some(time) = query::goodbye(store, id)? {
                servers.said_goodbye(id, server.epoch, time);
            }
        }
        let (mounts, janitors): (Vec<_>, Vec<_>) =
            query::sessions(store)?.into_iter().partition(|(_, session)| session.client.is_mount());
        let mut sessions = Sessions::for_new_leader(mounts.into_iter().map(|(id, _)| id), now);
        for (id, _) in janitors {
            sessions.opened(id, now);
        }
        let event_log = EventLog::for_new_leader(&query::events(store, 0)?);
        Ok(Self {
            sessions,
            pins: Pins::default(),
            quotas_reached: BTreeMap::new(),
            reattached: Vec::new(),
            leases: Leases::new(term),
            contended: Contended::default(),
            lock_queues: LockQueues::default(),
            lock_checks: LockChecks::default(),
            lock_conflicts: Contended::default(),
            grant_queues: GrantQueues::default(),
            glimpses: Glimpses::new(term),
            servers,
            room: None,
            rebuild: Plan::for_new_leader(event_log.shows_rebalancing()),
            broken_monitor_paths: BTreeMap::new(),
            walks: Walks::default(),
            replacements: Replacements::default(),
            agents: Agents::new(now),
            backups: Backups::new(now),
            places: Places::default(),
            deletions: Deletions::default(),
            compaction: Compaction::default(),
            snapshot_reads: SnapshotReads::new(now),
            running_time: query::running_time(store)?,
            event_log,
            loads: Loads::default(),
            released_claims: ReleasedClaims::default(),
            callers: HashMap::new(),
            last_called: HashMap::new(),
            restricted: HashMap::new(),
            becoming_read_only: Vec::new(),
            ticket_keys,
            registered: HashMap::new(),
        })
    }
}
