//! The leader's view of the storage servers' status.
//!
//! The replicated state lists the servers and their epochs. Their liveness, usage and missing
//! shards change all the time, so only the leader tracks them, in memory. [`liveness`] and
//! [`listings`] record what the servers report, and [`standing`] sums it up for each server. The
//! other files draw conclusions about space and deletions, and [`rebuild`](super::rebuild) decides
//! what they mean for the data.

mod away;
mod budgets;
mod closed;
mod copies;
mod domains;
mod doubts;
pub(crate) mod full;
mod grace;
mod inventory;
mod listings;
mod liveness;
mod reboots;
mod relief;
mod reserve;
mod retaining;
mod room;
mod standing;
mod turns;

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use copies::ORDERS_MAX;
pub(crate) use doubts::{Doubt, Round};
pub(crate) use retaining::Reading;

use self::closed::ClosedRanges;
use self::doubts::Pings;
use self::inventory::{Cause, Inventory};
use self::relief::Relief;
use self::standing::{Disk, Standing};
use crate::namespace::query::ShardSet;
use crate::namespace::records;
use okapifs_protocol::types::{
    Epoch, PlacementMap, ServerChanges, ServerDuty, ServerEntry, ServerId, ServerState,
    StorageClass, Timestamp, VolumeEntry,
};
use okapifs_protocol::wire::metadata::Absence;
#[cfg(debug_assertions)]
use okapifs_protocol::wire::servers::Listing;
use okapifs_protocol::wire::servers::{Scrubbed, Usage};
use okapifs_protocol::wire::shards::ShardId;

/// The number of bits that count one leadership's changes to the placement map. They last for 49
/// days at a thousand changes per second.
const TERM_SHIFT: u32 = 32;

/// The servers of the cluster as the leader sees them. Times are the leader's monotonic clock.
#[derive(Debug)]
pub(crate) struct Servers {
    volumes: Vec<VolumeEntry>,
    servers: BTreeMap<ServerId, Server>,
    revisions: Revisions,
    downtimes: reboots::Downtimes,
    relief: Relief,
}

/// Counters that tell clients and the rebuild planner when their view is out of date.
#[derive(Debug)]
struct Revisions {
    /// The version of the placement map.
    version: u64,
    /// Rises whenever the planner should look for shards to rebuild again.
    losses: u64,
}

/// The views that a change makes out of date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outdated {
    Map,
    Losses,
    Both,
}

impl Revisions {
    fn bump(&mut self, outdated: Outdated) {
        self.version += u64::from(outdated != Outdated::Losses);
        self.losses += u64::from(outdated != Outdated::Map);
    }
}

/// A server as a possible destination for rebuilt shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Host {
    pub(crate) entry: ServerEntry,
    /// True if the server can store shards now, at least the ones that it has lost. Its weight
    /// decides how many others it gets.
    pub(crate) takes_data: bool,
    /// True unless the server is known to refuse deletion orders.
    pub(crate) deletes: bool,
    /// True if the server is down unexpectedly.
    pub(crate) is_missed: bool,
    /// The time from which a missed server no longer counts as rebooting.
    pub(crate) lost_from: Option<Duration>,
    /// True if a new leader has yet to hear from the server. `usage` then dates from the server's
    /// registration, which may be months ago.
    pub(crate) is_assumed_up: bool,
    pub(crate) usage: Usage,
}

/// Whether a server has sent this leader a heartbeat since it last registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Contact {
    Unheard,
    /// `deletes` says whether the server obeys delete orders, according to its latest heartbeat.
    Heard {
        deletes: bool,
    },
}

#[derive(Debug)]
struct Server {
    /// The server's entry in the placement map that clients receive.
    entry: ServerEntry,
    name: String,
    usage: Usage,
    /// The share of its [`reserve`] that no snapshot uses.
    unused_reserve: u64,
    /// True if its shards are rebuilt elsewhere. The server must register before it counts again.
    given_up: bool,
    /// True if its drain was ordered during its present absence.
    was_drained_while_absent: bool,
    /// True if it is in maintenance during its drain (see [`records::AnnouncedStop`]).
    is_stop_announced: bool,
    /// Its free space for new data when that last caused a new version of the placement map.
    told_room: u64,
    heartbeat: Duration,
    inventory: Inventory,
    /// When its unfinished listing last got a turn or advanced (see [`turns`]).
    advanced: Option<Duration>,
    closed: ClosedRanges,
    missing: ShardSet,
    /// The value of [`Revisions::losses`] when `missing` last grew.
    last_loss: u64,
    /// Deletion orders up to this shard are held back (see [`copies`]).
    held_up_to: Option<ShardId>,
    disk: Disk,
    /// Why it accepts no writes, for people: its disk's error, or the progress of its scan.
    trouble: Option<String>,
    contact: Contact,
    pings: Pings,
    /// An administrator has allowed it to delete, and it has not yet confirmed that it does.
    allow_deleting: bool,
    scrub: Scrubbed,
    serves_clients: bool,
    /// The reason why the server is not running, according to its agent.
    absence: Option<Absence>,
    /// True if `absence` says that its disk is dead or gone.
    has_lost_disk: bool,
    /// When the server announced its shutdown, if it is [`away`].
    goodbye: Option<Timestamp>,
}

impl Servers {
    /// Creates a view with no servers. `volumes` must be sorted by ID.
    ///
    /// The map's versions start from this leader's `term`, so that none is reused. Otherwise a
    /// client could mistake a new map for the one that it got from the previous leader.
    pub(crate) fn new(volumes: Vec<VolumeEntry>, term: u64) -> Self {
        let revisions = Revisions { version: term << TERM_SHIFT, losses: 0 };
        Self {
            volumes,
            servers: BTreeMap::new(),
            downtimes: BTreeMap::new(),
            revisions,
            relief: Relief::default(),
        }
    }

    /// Replaces the volumes, which must be sorted by ID.
    pub(crate) fn set_volumes(&mut self, volumes: Vec<VolumeEntry>) {
        if volumes != self.volumes {
            // With another class, shards that could not move may have a destination.
            let has_new_class = volumes.iter().any(|new| {
                let old = self.volumes.binary_search_by_key(&new.id, |old| old.id);
                old.is_ok_and(|at| self.volumes[at].class != new.class)
            });
            self.volumes = volumes;
            self.revisions.bump(if has_new_class { Outdated::Both } else { Outdated::Map });
        }
    }

    /// Adds a server that has just registered.
    pub(crate) fn registered(&mut self, id: ServerId, record: &records::Server, now: Duration) {
        self.insert(id, record, Cause::Registered, now);
    }

    /// Adds a server that a new leader has found in the replicated state.
    pub(crate) fn known(&mut self, id: ServerId, record: &records::Server, now: Duration) {
        self.insert(id, record, Cause::NewLeader, now);
    }

    /// Starts tracking a server afresh. If two registrations cross, the later epoch wins.
    fn insert(&mut self, id: ServerId, record: &records::Server, cause: Cause, now: Duration) {
        if self.servers.get(&id).is_some_and(|server| server.entry.epoch > record.epoch) {
            return;
        }
        let entry = ServerEntry {
            id,
            epoch: record.epoch,
            address: record.info.address.clone(),
            domain: record.info.domain.clone(),
            state: if record.given_up { ServerState::Down } else { ServerState::Up },
            duty: record.duty,
            weight: record.weight,
            class: record.class,
            free_bytes: record.info.usage.room_bytes(),
        };
        let is_stop_announced = self.servers.get(&id).is_some_and(|it| it.is_stop_announced);
        let pings = match self.servers.remove(&id) {
            Some(earlier) => earlier.pings.after_registration(),
            None if cause == Cause::NewLeader => Pings::inherited(),
            None => Pings::default(),
        };
        let server = Server {
            entry,
            name: record.name.clone(),
            pings,
            usage: record.info.usage,
            unused_reserve: 0,
            told_room: record.info.usage.room_bytes(),
            given_up: record.given_up,
            was_drained_while_absent: false,
            is_stop_announced,
            heartbeat: now,
            inventory: Inventory::start(cause),
            advanced: None,
            closed: ClosedRanges::default(),
            missing: ShardSet::default(),
            last_loss: 0,
            held_up_to: None,
            disk: Disk::Writable,
            trouble: None,
            contact: Contact::Unheard,
            allow_deleting: false,
            scrub: Scrubbed::default(),
            serves_clients: false,
            absence: None,
            has_lost_disk: false,
            goodbye: None,
        };
        self.servers.insert(id, server);
        self.revisions.bump(Outdated::Both);
    }

    /// Forgets a server that was removed from the cluster.
    pub(crate) fn removed(&mut self, id: ServerId) {
        self.servers.remove(&id);
        self.relief.gauges.remove(&id);
        self.revisions.bump(Outdated::Both);
    }

    /// Changes a server's duty, weight or class.
    pub(crate) fn set(&mut self, id: ServerId, changes: ServerChanges) {
        if let Some(server) = self.servers.get_mut(&id) {
            let ServerEntry { duty, weight, class, state, .. } = &mut server.entry;
            if let Some(new) = changes.duty {
                let (drains, is_up) = (new == ServerDuty::Drain, *state == ServerState::Up);
                server.was_drained_while_absent = drains && !is_up && !server.is_stop_announced;
            }
            (*duty, *weight) = (changes.duty.unwrap_or(*duty), changes.weight.unwrap_or(*weight));
            *class = changes.class.unwrap_or(*class);
            self.revisions.bump(Outdated::Both);
        }
    }

    /// Copies from the replicated state whether a draining server is also in maintenance.
    pub(crate) fn set_stop_announced(&mut self, id: ServerId, is_announced: bool) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.is_stop_announced = is_announced;
        }
    }

    /// Marks a server as given up, so that its shards are rebuilt elsewhere.
    pub(crate) fn given_up(&mut self, id: ServerId, epoch: Epoch) {
        if let Some(server) = self.servers.get_mut(&id).filter(|server| server.entry.epoch == epoch)
        {
            (server.given_up, server.goodbye) = (true, None);
            self.revisions.bump(Outdated::Losses);
        }
    }

    /// Stops all use of a server whose certificate was revoked, although it may still answer.
    pub(crate) fn revoked(&mut self, id: ServerId) {
        if let Some(server) = self.servers.get_mut(&id) {
            (server.given_up, server.goodbye) = (true, None);
            server.set_state(ServerState::Down, &mut self.revisions);
            self.revisions.bump(Outdated::Losses);
        }
    }

    /// Returns a revision that rises when [`Self::absences`] grows, or when missing shards may have
    /// a better destination.
    pub(crate) fn losses(&self) -> u64 {
        self.revisions.losses
    }

    /// Returns all servers as possible destinations for rebuilt shards.
    pub(crate) fn hosts(&self) -> Vec<Host> {
        let host = |server: &Server| Host {
            entry: server.entry.clone(),
            takes_data: server.takes_shards(),
            deletes: server.may_be_deleting(),
            is_missed: server.standing() == Standing::Missing,
            lost_from: server.lost_from(),
            is_assumed_up: server.standing() == Standing::Assumed,
            usage: server.usage,
        };
        self.servers.values().map(host).collect()
    }

    /// Returns the map that tells clients where new data may go.
    pub(crate) fn placement(&self) -> PlacementMap {
        PlacementMap {
            version: self.version(),
            volumes: self.volumes.clone(),
            servers: self.servers.values().map(|server| server.entry.clone()).collect(),
        }
    }

    /// Version of [`Self::placement`].
    pub(crate) fn version(&self) -> u64 {
        self.revisions.version
    }

    pub(crate) fn count(&self) -> usize {
        self.servers.len()
    }

    /// Returns all volumes, sorted by ID.
    pub(crate) fn volumes(&self) -> &[VolumeEntry] {
        &self.volumes
    }

    pub(crate) fn usage(&self, id: ServerId) -> Usage {
        self.servers.get(&id).map(|server| server.usage).unwrap_or_default()
    }

    /// Returns the servers that may keep a metadata backup, with their failure domains. These are
    /// the main servers that are not down. A fast server may share its disk with a monitor.
    pub(crate) fn present(&self) -> impl Iterator<Item = (ServerId, &str)> {
        let present = self.servers.iter().filter(|(_, server)| {
            server.entry.state != ServerState::Down && server.entry.class.is_main()
        });
        present.map(|(id, server)| (*id, server.entry.domain.as_str()))
    }

    /// Whether programs read or write at any server that is up.
    pub(crate) fn are_busy(&self) -> bool {
        let is_busy =
            |server: &Server| server.entry.state == ServerState::Up && server.serves_clients;
        self.servers.values().any(is_busy)
    }

    pub(crate) fn classes(&self) -> BTreeMap<ServerId, StorageClass> {
        self.servers.iter().map(|(id, server)| (*id, server.entry.class)).collect()
    }
}

impl Server {
    /// A suspect server gets no new data, but nothing is rebuilt because of it.
    fn set_state(&mut self, state: ServerState, revisions: &mut Revisions) {
        if std::mem::replace(&mut self.entry.state, state) != state {
            let is_suspect = state == ServerState::Suspect;
            revisions.bump(if is_suspect { Outdated::Map } else { Outdated::Both });
        }
    }

    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        let is_gone = self.goodbye.is_some() || self.absence == Some(Absence::Lost);
        assert!(!is_gone || self.entry.state == ServerState::Down, "gone but not down: {self:?}");
        assert!(!(self.allow_deleting && self.is_deleting()), "a stale permission: {self:?}");
        assert_eq!(self.trouble.is_none(), self.disk == Disk::Writable, "{self:?}");
        assert!(!self.has_lost_disk || self.absence.is_some(), "a stale report: {self:?}");
        if let Inventory::Partial { up_to, .. } = self.inventory {
            assert!(up_to < Listing::ALL.end(), "a finished listing is still partial: {self:?}");
        }
    }
}

#[cfg(test)]
mod tests;
