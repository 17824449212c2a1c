//! Follows the servers' heartbeats and their silence.
//!
//! Servers send a heartbeat every second. After [`SUSPECT_TIMEOUT`] of silence a server gets no new
//! data, and after [`DOWN_TIMEOUT`] it is down. A closed connection makes it suspect at once. A new
//! leader assumes that all servers are up until it learns otherwise, so that a failover does not
//! make new stripes narrower.

use std::collections::BTreeSet;
use std::time::Duration;

use super::inventory::Cause;
use super::standing::{Disk, Standing};
use super::{Contact, Outdated, Server, Servers};
use crate::namespace::query::Absences;
use okapifs_protocol::types::timing::{DOWN_TIMEOUT, SUSPECT_TIMEOUT};
use okapifs_protocol::types::{Epoch, ServerDuty, ServerId, ServerState, scale};
use okapifs_protocol::wire::metadata::Absence;
use okapifs_protocol::wire::servers::{Listing, Scrubbed, Usage};
use okapifs_protocol::wire::shards::ShardId;

/// Clients are told a server's free space when it has changed by more than `1 / NEWS_PART`.
const NEWS_PART: u64 = 8;
/// Clients are not told of a change in free space that is smaller than this.
const NEWS_BYTES_MIN: u64 = 1 << 20;

impl Servers {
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
        (server.absence, server.has_lost_disk) = (None, false);
        server.was_drained_while_absent = false;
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
        let before = std::mem::replace(&mut server.disk, Disk::of(trouble.as_deref()));
        if let (Disk::Writable, Disk::Failing, Some(why)) = (before, server.disk, &trouble) {
            log::error!("server {id} cannot write to its disk: {why}");
        }
        server.trouble = trouble;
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

    /// Records an agent's report of why a server is not running, and so whether it can come back.
    pub(crate) fn told_absent(&mut self, id: ServerId, absence: Absence) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        // The report is ignored while the server sends heartbeats, because they are more recent.
        if server.standing().is_heard() {
            return;
        }
        if absence == Absence::Lost {
            server.set_state(ServerState::Down, &mut self.revisions);
        }
        server.has_lost_disk = absence == Absence::Lost || absence.is_disk_failure();
        server.absence = Some(absence);
    }

    /// Returns the reason why a server is not running, according to its agent.
    pub(crate) fn absence(&self, id: ServerId) -> Option<Absence> {
        self.servers.get(&id)?.absence.clone()
    }

    /// Returns a server's state. An unknown server counts as down.
    pub(crate) fn state(&self, id: ServerId) -> ServerState {
        self.servers.get(&id).map_or(ServerState::Down, |server| server.entry.state)
    }

    /// Returns the time of a server's last heartbeat, if it counts as up.
    pub(crate) fn last_heard(&self, id: ServerId) -> Option<Duration> {
        let server = self.servers.get(&id)?;
        server.standing().is_up().then_some(server.heartbeat)
    }

    /// Returns true if a server has sent this leader a heartbeat since it last registered.
    pub(crate) fn is_heard(&self, id: ServerId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.contact != Contact::Unheard)
    }

    /// Returns true if new data may go to a server that is only assumed to be up.
    pub(crate) fn assumes_any_up(&self) -> bool {
        self.servers
            .values()
            .any(|server| server.standing() == Standing::Assumed && server.entry.is_for_data())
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
            server.standing() == Standing::Missing && !server.given_up && (is_late || is_lost)
        };
        let silent = self.servers.iter().filter(|(_, server)| is_silent(server));
        silent.map(|(id, server)| (*id, server.entry.epoch)).collect()
    }

    /// Returns [`Self::absent_servers`] with a copy of [`Self::to_restore`].
    pub(crate) fn absences(&self) -> Absences {
        Absences { lost: self.to_restore().to_set(), ..self.absent_servers() }
    }

    /// Returns the servers that are missing or leaving. A server in maintenance or away is not
    /// missed.
    pub(crate) fn absent_servers(&self) -> Absences {
        let mut absences = Absences::default();
        for (&id, server) in &self.servers {
            absences.announced.extend(server.is_excused().then_some(id));
            absences.stopped.extend((server.standing() == Standing::Excused).then_some(id));
            absences.missed.extend((server.standing() == Standing::Missing).then_some(id));
            if server.given_up || server.entry.duty == ServerDuty::Drain {
                absences.leaving.insert(id);
            }
        }
        absences
    }

    /// Returns the servers whose shards do not count, because they are not up, or have come back
    /// and not yet listed their shards.
    pub(crate) fn absent(&self) -> BTreeSet<ServerId> {
        let is_absent = |server: &Server| {
            !server.standing().is_up() || server.inventory.cause() == Some(Cause::Registered)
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
}

impl Server {
    pub(super) fn standing(&self) -> Standing {
        let is_unheard = self.contact == Contact::Unheard && self.disk == Disk::Writable;
        match self.entry.state {
            ServerState::Up if !is_unheard => Standing::Up(self.disk),
            ServerState::Up if self.inventory.cause() == Some(Cause::NewLeader) => {
                Standing::Assumed
            }
            ServerState::Up => Standing::Registered,
            ServerState::Suspect => Standing::Suspect(self.disk),
            ServerState::Down if self.is_excused() => Standing::Excused,
            ServerState::Down => Standing::Missing,
        }
    }

    /// Returns true if the server may be down without counting as missing.
    pub(super) fn is_excused(&self) -> bool {
        self.entry.duty == ServerDuty::Maintenance
            || self.is_drain_excused()
            || self.goodbye.is_some()
    }

    /// Returns true if the server can rebuild shards now. Getting new shards also depends on its
    /// weight.
    pub(super) fn takes_shards(&self) -> bool {
        self.standing().may_be_writable() && self.entry.duty == ServerDuty::Serve
    }
}

/// Returns true if clients should be told a server's new free space. The less is free, the smaller
/// the changes that they are told of.
fn is_news(told: u64, room: u64) -> bool {
    let change = told.abs_diff(room);
    change >= scale::bytes(NEWS_BYTES_MIN) && change > told.max(room) / NEWS_PART
}
