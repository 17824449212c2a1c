//! The leader's view of the storage servers' status.
//!
//! The replicated state lists the servers and their epochs. Their liveness, usage and missing
//! shards change all the time, so only the leader tracks them, in memory. Servers send a heartbeat
//! every second. After [`SUSPECT_TIMEOUT`] of silence a server gets no new data, and after
//! [`DOWN_TIMEOUT`] it is down. A closed connection makes it suspect at once. A new leader assumes
//! that all servers are up until it learns otherwise, so that a failover does not make new stripes
//! narrower. [`rebuild`](super::rebuild) decides what the servers' status means for the data.

mod away;
mod budgets;
mod closed;
mod copies;
mod doubts;
pub(crate) mod full;
mod grace;
mod reboots;
mod relief;
mod retaining;
mod room;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(crate) use copies::ORDERS_MAX;
pub(crate) use doubts::{Doubt, Round};
pub(crate) use retaining::Reading;

use self::closed::ClosedRanges;
use self::doubts::Pings;
use self::relief::Relief;
use crate::namespace::query::{Absences, LostShards, Outage, ShardSet};
use crate::namespace::records;
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::timing::{DOWN_TIMEOUT, SUSPECT_TIMEOUT};
use okapifs_protocol::types::{
    Epoch, PlacementMap, ServerChanges, ServerDuty, ServerEntry, ServerId, ServerState, ShardIndex,
    StorageClass, StripeId, StripeRecord, Timestamp, VolumeEntry, VolumeId, scale,
};
use okapifs_protocol::wire::metadata::Absence;
use okapifs_protocol::wire::scan::ScanProgress;
use okapifs_protocol::wire::servers::{Listing, Scrubbed, Usage};
use okapifs_protocol::wire::shards::ShardId;

/// A server lists its shards at this interval, and also after it registers and after an election.
const LIST_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// Clients are told a server's free space when it has changed by more than `1 / NEWS_PART`.
const NEWS_PART: u64 = 8;
/// Clients are not told of a change in free space that is smaller than this.
const NEWS_BYTES_MIN: u64 = 1 << 20;
/// The free space that a server needs to receive rewritten stripes. If it refused a shard for lack
/// of space, the other servers would have stored theirs in vain.
const ROOM_BYTES: u64 = 2 * STRIPE_BYTES_MAX as u64;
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

/// A server's progress in listing all its shards for this leader.
#[derive(Clone, Copy, Debug)]
enum Inventory {
    /// It has listed its shards from the first one up to `up_to`. Parts that it sent to an earlier
    /// leader do not count.
    Partial { up_to: ShardId, cause: Cause },
    /// It finished the listing at this time.
    Complete { at: Duration },
}

/// Why a server must list all its shards, from the most urgent cause to the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Cause {
    /// It has just registered, perhaps with an empty disk. Its shards do not count yet.
    Registered,
    /// This leader is new. The shards count, although the previous leader may have known of losses.
    NewLeader,
    /// Its last listing is [`LIST_INTERVAL`] old.
    Routine,
}

impl Inventory {
    fn start(cause: Cause) -> Self {
        Self::Partial { up_to: Listing::ALL.first(), cause }
    }

    /// Why the server is listing all its shards, or `None` if it has finished.
    fn cause(self) -> Option<Cause> {
        match self {
            Self::Partial { cause, .. } => Some(cause),
            Self::Complete { .. } => None,
        }
    }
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
    /// Why it accepts no writes: its disk's error, or the progress of its scan.
    trouble: Option<String>,
    contact: Contact,
    pings: Pings,
    /// An administrator has allowed it to delete, and it has not yet confirmed that it does.
    allow_deleting: bool,
    scrub: Scrubbed,
    serves_clients: bool,
    /// The reason why the server is not running, according to its agent.
    absence: Option<Absence>,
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
            trouble: None,
            contact: Contact::Unheard,
            allow_deleting: false,
            scrub: Scrubbed::default(),
            serves_clients: false,
            absence: None,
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

    /// Returns the time of a server's last heartbeat, if it counts as up.
    pub(crate) fn last_heard(&self, id: ServerId) -> Option<Duration> {
        let server = self.servers.get(&id)?;
        (server.entry.state == ServerState::Up).then_some(server.heartbeat)
    }

    /// Returns the servers that should be given up now, because they are permanently lost or have
    /// been silent for `time`. With `None`, silence alone is never enough.
    pub(crate) fn silent_for(
        &self,
        time: Option<Duration>,
        now: Duration,
    ) -> Vec<(ServerId, Epoch)> {
        let is_silent = |server: &Server| {
            let is_late = time.is_some_and(|time| now.saturating_sub(server.heartbeat) >= time);
            let is_lost = server.absence == Some(Absence::Lost);
            server.entry.state == ServerState::Down && (is_late || is_lost)
        };
        let is_awaited = |server: &Server| !server.given_up && !server.is_excused();
        let silent = self.servers.iter();
        let silent = silent.filter(|(_, server)| is_silent(server) && is_awaited(server));
        silent.map(|(id, server)| (*id, server.entry.epoch)).collect()
    }

    /// Returns [`Self::absent_servers`] with a copy of [`Self::to_restore`].
    pub(crate) fn absences(&self) -> Absences {
        Absences { lost: self.to_restore().to_set(), ..self.absent_servers() }
    }

    /// Returns the shards that are missing from servers that are not down.
    pub(crate) fn to_restore(&self) -> LostShards {
        self.lost_by(|server| server.entry.state != ServerState::Down)
    }

    /// Returns the servers that are missing or leaving. A server in maintenance or away is not
    /// missed.
    pub(crate) fn absent_servers(&self) -> Absences {
        let mut absences = Absences::default();
        for (&id, server) in &self.servers {
            let is_down = server.entry.state == ServerState::Down;
            match (server.is_excused(), is_down) {
                (true, _) => {
                    absences.announced.insert(id);
                    absences.stopped.extend(is_down.then_some(id));
                }
                (_, true) => {
                    absences.missed.insert(id);
                }
                (_, false) => {}
            }
            if server.given_up || server.entry.duty == ServerDuty::Drain {
                absences.leaving.insert(id);
            }
        }
        absences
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
            takes_data: server.takes_data(),
            deletes: server.may_be_deleting(),
            is_missed: server.entry.state == ServerState::Down && !server.is_excused(),
            lost_from: server.lost_from(),
            is_assumed_up: server.is_assumed_up(),
            usage: server.usage,
        };
        self.servers.values().map(host).collect()
    }

    /// Records that these shards are no longer missing, unless the server has registered again
    /// since.
    pub(crate) fn restored(&mut self, id: ServerId, epoch: Epoch, shards: &[ShardId]) {
        let known = self.servers.get_mut(&id).filter(|server| server.entry.epoch == epoch);
        let Some(server) = known else { return };
        for shard in shards {
            server.missing.remove(shard);
        }
    }

    /// Records whether a server obeys deletion orders. Returns true if it must be told that an
    /// administrator has allowed it to delete.
    pub(crate) fn says_deletes(&mut self, id: ServerId, deletes: bool) -> bool {
        let Some(server) = self.servers.get_mut(&id) else { return false };
        server.contact = Contact::Heard { deletes };
        server.allow_deleting &= !deletes;
        server.allow_deleting
    }

    /// Arranges to tell a server that it may delete shards. Returns whether it has confirmed that
    /// it does, or `None` if it is not up and cannot be told.
    pub(crate) fn allow_deleting(&mut self, id: ServerId) -> Option<bool> {
        let up = |server: &&mut Server| server.entry.state == ServerState::Up;
        let server = self.servers.get_mut(&id).filter(up)?;
        let deletes = server.is_deleting();
        server.allow_deleting = !deletes;
        Some(deletes)
    }

    /// Returns true unless the server is known to refuse deletion orders.
    pub(crate) fn deletes(&self, id: ServerId) -> bool {
        self.servers.get(&id).is_none_or(Server::may_be_deleting)
    }

    /// Returns the servers that are up but have not yet listed their shards.
    pub(crate) fn unlisted(&self) -> impl Iterator<Item = ServerId> {
        let unlisted = |server: &Server| {
            matches!(server.inventory.cause(), Some(Cause::Registered | Cause::NewLeader))
                && server.entry.state == ServerState::Up
        };
        self.servers.iter().filter(move |(_, server)| unlisted(server)).map(|(id, _)| *id)
    }

    /// Returns the servers that are assumed to have their shards, but have not yet listed them for
    /// this leader.
    pub(crate) fn presumed(&self) -> BTreeSet<ServerId> {
        let absent = self.absent();
        self.unlisted().filter(|id| !absent.contains(id)).collect()
    }

    /// Records an agent's report of why a server is not running, and so whether it can come back.
    pub(crate) fn told_absent(&mut self, id: ServerId, absence: Absence) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        // The server's own heartbeats are more recent than the report. Without a heartbeat to this
        // leader, it is only assumed to be up.
        if server.is_up_and_heard() {
            return;
        }
        if absence == Absence::Lost {
            server.set_state(ServerState::Down, &mut self.revisions);
        }
        server.absence = Some(absence);
    }

    /// Returns the reason why a server is not running, according to its agent.
    pub(crate) fn absence(&self, id: ServerId) -> Option<Absence> {
        self.servers.get(&id)?.absence.clone()
    }

    /// Asks all servers to list these ranges of stripe IDs, which can no longer be committed. Each
    /// shard in them is now either committed or garbage.
    pub(crate) fn closed(&mut self, ids: &[Listing]) {
        for server in self.servers.values_mut() {
            ids.iter().for_each(|ids| server.closed.add(*ids));
        }
    }

    /// Asks a server to list its shards of one stripe.
    pub(crate) fn list_again(&mut self, id: ServerId, stripe: StripeId) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.closed.add(Listing { from: stripe, to: StripeId(stripe.0 + 1) });
        }
    }

    /// Handles a heartbeat, and returns the range that the server must list, if any. The outer
    /// `None` means that the ID and epoch are unknown, or that the server is given up or away.
    pub(crate) fn heartbeat(
        &mut self,
        id: ServerId,
        epoch: Epoch,
        usage: Usage,
        lost: &[ShardId],
        now: Duration,
    ) -> Option<Option<Listing>> {
        let is_known = |server: &&mut Server| {
            server.entry.epoch == epoch && !server.given_up && server.goodbye.is_none()
        };
        let server = self.servers.get_mut(&id).filter(is_known)?;
        server.heartbeat = now;
        (server.absence, server.was_drained_while_absent) = (None, false);
        (server.usage, server.entry.free_bytes) = (usage, usage.room_bytes());
        if is_news(server.told_room, usage.room_bytes()) {
            server.told_room = usage.room_bytes();
            self.revisions.bump(Outdated::Map);
        }
        if !lost.is_empty() {
            self.revisions.bump(Outdated::Losses);
        }
        for shard in lost {
            if server.missing.insert(*shard) {
                server.last_loss = self.revisions.losses;
            }
        }
        server.set_state(ServerState::Up, &mut self.revisions);
        Some(self.next_listing(id, now))
    }

    /// Records the disk problem that a server's heartbeat reports. The server's state does not
    /// change, because it still serves reads. Clients find out for themselves when it stops and
    /// resumes accepting writes.
    pub(crate) fn troubled(&mut self, id: ServerId, trouble: Option<String>) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        let is_news = std::mem::replace(&mut server.trouble, trouble).is_none();
        if let Some(why) = server.trouble.as_ref().filter(|_| is_news && !server.is_scanning()) {
            log::error!("server {id} cannot write to its disk: {why}");
        }
    }

    /// Returns the reason why a server accepts no writes, if any.
    pub(crate) fn trouble(&self, id: ServerId) -> Option<String> {
        self.servers.get(&id)?.trouble.clone()
    }

    /// Records a heartbeat's scrub results, and whether programs use the server.
    pub(crate) fn reported(&mut self, id: ServerId, scrub: Scrubbed, serves_clients: bool) {
        if let Some(server) = self.servers.get_mut(&id) {
            (server.scrub, server.serves_clients) = (scrub, serves_clients);
        }
    }

    /// Returns a server's scrub results.
    pub(crate) fn scrub(&self, id: ServerId) -> Scrubbed {
        self.servers.get(&id).map(|server| server.scrub).unwrap_or_default()
    }

    /// Records the result of comparing a portion of a server's listing with the metadata. `missing`
    /// has the shards in `from..to` that the server should have but lacks. A listing from an
    /// earlier epoch is ignored.
    pub(crate) fn listed(
        &mut self,
        id: ServerId,
        epoch: Epoch,
        from: ShardId,
        to: ShardId,
        missing: impl IntoIterator<Item = ShardId>,
        now: Duration,
    ) {
        let (known, missing) = (self.lost_between(id, from, to), BTreeSet::from_iter(missing));
        let server = self.servers.get_mut(&id).filter(|server| server.entry.epoch == epoch);
        let Some(server) = server else { return };
        known.difference(&missing).for_each(|found| server.missing.remove(found));
        // A shard that is readable again may be the source that a rebuild has lacked.
        if missing != known {
            self.revisions.bump(Outdated::Losses);
        }
        if !missing.is_subset(&known) {
            server.last_loss = self.revisions.losses;
        }
        for shard in missing {
            server.missing.insert(shard);
        }
        server.note_listed(from, to, now);
    }

    /// Marks a server as suspect, because its connection has closed.
    pub(crate) fn disconnected(&mut self, id: ServerId, epoch: Epoch) {
        if let Some(server) = self.servers.get_mut(&id)
            && server.entry.epoch == epoch
            && server.entry.state == ServerState::Up
        {
            server.set_state(ServerState::Suspect, &mut self.revisions);
        }
    }

    /// Discounts a time in which this process was stalled and could not receive heartbeats.
    pub(crate) fn excuse(&mut self, pause: Duration) {
        for server in self.servers.values_mut() {
            server.heartbeat += pause;
        }
    }

    /// Marks silent servers as suspect or down.
    pub(crate) fn tick(&mut self, now: Duration) {
        for server in self.servers.values_mut() {
            let silent = now.saturating_sub(server.heartbeat);
            let state = match server.entry.state {
                _ if silent > DOWN_TIMEOUT => ServerState::Down,
                ServerState::Up if silent > SUSPECT_TIMEOUT => ServerState::Suspect,
                state => state,
            };
            server.set_state(state, &mut self.revisions);
            #[cfg(debug_assertions)]
            server.check_invariants();
        }
        self.track_downtimes(now);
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

    /// Returns the servers that are up and obey deletion orders.
    pub(crate) fn deleting(&self) -> Vec<ServerId> {
        let deletes = |server: &&Server| {
            server.is_up_and_heard() && server.is_deleting() && !server.is_scanning()
        };
        self.servers.values().filter(deletes).map(|server| server.entry.id).collect()
    }

    /// Returns a server's state. An unknown server counts as down.
    pub(crate) fn state(&self, id: ServerId) -> ServerState {
        self.servers.get(&id).map_or(ServerState::Down, |server| server.entry.state)
    }

    /// Returns true if a server has sent this leader a heartbeat since it last registered.
    pub(crate) fn is_heard(&self, id: ServerId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.contact != Contact::Unheard)
    }

    /// Returns true if new data may go to a server that is only assumed to be up.
    pub(crate) fn assumes_any_up(&self) -> bool {
        self.servers.values().any(|server| server.is_assumed_up() && server.entry.takes_data())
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

    /// Returns the servers whose shards do not count, because they are not up, or have come back
    /// and not yet listed their shards.
    pub(crate) fn absent(&self) -> BTreeSet<ServerId> {
        let is_absent = |server: &Server| {
            server.entry.state != ServerState::Up
                || server.inventory.cause() == Some(Cause::Registered)
        };
        let absent = self.servers.iter().filter(|(_, server)| is_absent(server));
        absent.map(|(id, _)| *id).collect()
    }

    /// Returns the absent servers, and the servers in maintenance, which may stop at any moment.
    pub(crate) fn not_counted_on(&self) -> BTreeSet<ServerId> {
        let is_announced = |(_, server): &(&ServerId, &Server)| {
            server.entry.duty == ServerDuty::Maintenance || server.is_stop_announced
        };
        let announced = self.servers.iter().filter(is_announced).map(|(id, _)| *id);
        self.absent().into_iter().chain(announced).collect()
    }

    /// Returns the shards that are missing from their servers.
    pub(crate) fn lost(&self) -> LostShards {
        self.lost_by(|_| true)
    }

    fn lost_by(&self, counts: impl Fn(&Server) -> bool) -> LostShards {
        let servers = self.servers.values().filter(|server| counts(server));
        servers.map(|server| (server.entry.id, server.missing.clone())).collect()
    }

    /// Returns the outage that consists of these servers and the shards that the others have lost.
    pub(crate) fn outage(&self, servers: BTreeSet<ServerId>) -> Outage {
        let is_other = |server: &Server| !servers.contains(&server.entry.id);
        let others = self.servers.values().filter(|server| is_other(server));
        let last_loss = others.map(|server| server.last_loss).max().unwrap_or(0);
        Outage { lost: self.lost_by(is_other), last_loss, servers }
    }

    /// Returns the shards in `shards` that a server has lost.
    pub(crate) fn lost_among(&self, id: ServerId, shards: &[ShardId]) -> Vec<ShardId> {
        let is_lost = |shard: &ShardId| {
            self.servers.get(&id).is_some_and(|server| server.missing.contains(shard))
        };
        shards.iter().copied().filter(is_lost).collect()
    }

    /// Returns the shards in `from..to` that a server has lost.
    pub(crate) fn lost_between(
        &self,
        id: ServerId,
        from: ShardId,
        to: ShardId,
    ) -> BTreeSet<ShardId> {
        let lost = self.servers.get(&id).into_iter().flat_map(|it| it.missing.starting_at(from));
        lost.take_while(|shard| *shard < to).collect()
    }

    /// Whether any server has lost that shard.
    pub(crate) fn is_lost(&self, shard: ShardId) -> bool {
        self.servers.values().any(|server| server.missing.contains(&shard))
    }

    /// Returns the volumes for which too few servers accept data, not counting the servers in
    /// `without`.
    pub(crate) fn volumes_waiting(&self, without: &[ServerId]) -> impl Iterator<Item = VolumeId> {
        self.volumes_lacking(|id, server| !without.contains(&id) && server.trouble.is_none())
    }

    /// Like [`Self::volumes_waiting`], but for the time when all scans have ended.
    pub(crate) fn volumes_waiting_after_scans(
        &self,
        without: &[ServerId],
    ) -> impl Iterator<Item = VolumeId> {
        self.volumes_lacking(|id, server| {
            !without.contains(&id) && (server.trouble.is_none() || server.is_scanning())
        })
    }

    fn volumes_lacking(
        &self,
        takes_data: impl Fn(ServerId, &Server) -> bool,
    ) -> impl Iterator<Item = VolumeId> {
        let up = self.domains(takes_data);
        let waits = move |volume: &&VolumeEntry| !volume.takes_writes(up[&volume.class]);
        self.volumes.iter().filter(waits).map(|volume| volume.id)
    }

    /// Counts, for each class that a volume uses, the failure domains with a server that is up, can
    /// write and has free space. Rewritten stripes can rely on that many domains.
    pub(crate) fn domains_with_room(&self) -> BTreeMap<StorageClass, usize> {
        self.domains(|_, server| {
            server.trouble.is_none() && server.usage.room_bytes() >= scale::bytes(ROOM_BYTES)
        })
    }

    /// Whether programs read or write at any server that is up.
    pub(crate) fn are_busy(&self) -> bool {
        let is_busy =
            |server: &Server| server.entry.state == ServerState::Up && server.serves_clients;
        self.servers.values().any(is_busy)
    }

    /// Counts, for each class that a volume uses, the failure domains with a server that accepts
    /// data and satisfies `counts`.
    fn domains(&self, counts: impl Fn(ServerId, &Server) -> bool) -> BTreeMap<StorageClass, usize> {
        let up = self.servers.iter();
        let up = up.filter(|(id, server)| server.entry.takes_data() && counts(**id, server));
        let up: Vec<&ServerEntry> = up.map(|(_, server)| &server.entry).collect();
        let count = |class: StorageClass| {
            let taken = up.iter().filter(|server| class.takes(server.class));
            let domains: BTreeSet<&str> = taken.map(|server| server.domain.as_str()).collect();
            (class, domains.len())
        };
        let classes: BTreeSet<StorageClass> =
            self.volumes.iter().map(|entry| entry.class).collect();
        classes.into_iter().map(count).collect()
    }

    /// Adds a new stripe to its servers' usage. They report it only with their next heartbeats, and
    /// its space must not be granted to clients meanwhile.
    pub(crate) fn committed(&mut self, stripe: &StripeRecord) {
        let bytes = stripe.width.shard_bytes(stripe.length);
        for (place, index) in stripe.shards.iter().zip((0..).map(ShardIndex)) {
            if let Some(server) = self.servers.get_mut(&place.server) {
                server.usage.used_bytes += u64::from(bytes);
                // A loss that was reported before the commit matters only now.
                if server.missing.contains(&ShardId { stripe: stripe.id, index }) {
                    self.revisions.bump(Outdated::Losses);
                    server.last_loss = self.revisions.losses;
                }
            }
        }
    }

    pub(crate) fn classes(&self) -> BTreeMap<ServerId, StorageClass> {
        self.servers.iter().map(|(id, server)| (*id, server.entry.class)).collect()
    }
}

/// Returns true if clients should be told a server's new free space. The less is free, the smaller
/// the changes that they are told of.
fn is_news(told: u64, room: u64) -> bool {
    let change = told.abs_diff(room);
    change >= scale::bytes(NEWS_BYTES_MIN) && change > told.max(room) / NEWS_PART
}

impl Server {
    /// A suspect server gets no new data, but nothing is rebuilt because of it.
    fn set_state(&mut self, state: ServerState, revisions: &mut Revisions) {
        if std::mem::replace(&mut self.entry.state, state) != state {
            let is_suspect = state == ServerState::Suspect;
            revisions.bump(if is_suspect { Outdated::Map } else { Outdated::Both });
        }
    }

    /// Returns true if its last heartbeat reported a scan in progress.
    fn is_scanning(&self) -> bool {
        self.trouble.as_deref().and_then(ScanProgress::from_trouble).is_some()
    }

    /// Returns true if the server counts as up only because this leader is new. That ends with its
    /// first heartbeat, or after [`SUSPECT_TIMEOUT`].
    fn is_assumed_up(&self) -> bool {
        self.entry.state == ServerState::Up
            && self.contact == Contact::Unheard
            && self.inventory.cause() == Some(Cause::NewLeader)
    }

    fn is_up_and_heard(&self) -> bool {
        self.entry.state == ServerState::Up && self.contact != Contact::Unheard
    }

    /// Returns true if the server has told this leader that its disk accepts writes.
    fn is_writable(&self) -> bool {
        self.is_up_and_heard() && self.trouble.is_none()
    }

    /// Returns true if the server has confirmed that it obeys deletion orders.
    fn is_deleting(&self) -> bool {
        self.contact == Contact::Heard { deletes: true }
    }

    /// Returns true unless the server has reported that it refuses deletion orders.
    fn may_be_deleting(&self) -> bool {
        self.contact != Contact::Heard { deletes: false }
    }

    /// Returns true if the server may be down without counting as missing.
    fn is_excused(&self) -> bool {
        self.entry.duty == ServerDuty::Maintenance
            || self.is_drain_excused()
            || self.goodbye.is_some()
    }

    /// Returns true if the server can rebuild shards now. Getting new shards also depends on its
    /// weight.
    fn takes_data(&self) -> bool {
        let is_up = self.entry.state == ServerState::Up && self.trouble.is_none();
        is_up && self.entry.duty == ServerDuty::Serve
    }

    /// Records that the server has listed the shards in `from..to`. The last stripe may be
    /// incomplete.
    fn note_listed(&mut self, from: ShardId, to: ShardId, now: Duration) {
        match &mut self.inventory {
            Inventory::Partial { up_to, .. } if from > *up_to => {}
            Inventory::Partial { up_to, .. } if to < Listing::ALL.end() => *up_to = to.max(*up_to),
            Inventory::Partial { .. } => self.inventory = Inventory::Complete { at: now },
            Inventory::Complete { .. } => self.closed.listed(from.stripe, to.stripe),
        }
        self.advanced = self.inventory.cause().map(|_| now);
    }

    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        let is_gone = self.goodbye.is_some() || self.absence == Some(Absence::Lost);
        assert!(!is_gone || self.entry.state == ServerState::Down, "gone but not down: {self:?}");
        assert!(!(self.allow_deleting && self.is_deleting()), "a stale permission: {self:?}");
        if let Inventory::Partial { up_to, .. } = self.inventory {
            assert!(up_to < Listing::ALL.end(), "a finished listing is still partial: {self:?}");
        }
    }
}

#[cfg(test)]
mod tests;
