//! The placer, which makes a stripe durable: it encodes the shards, sends them all at once, and
//! keeps retrying.
//!
//! [`placement`] and [`stripe_write`](super::core::stripe_write) make the decisions. This module
//! does the encoding, the network calls and the timing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Notify;

use super::core::derives::{DERIVE_TIMEOUT, Derives};
use super::core::full_servers::FullServers;
use super::core::placement::{self, Choice, Without};
use super::core::stripe_write::{Cluster, Event, Step, StripeWrite};
use super::core::tier::Tier;
use crate::mutex::Mutex;
use crate::net::avoided::Avoided;
use crate::net::in_flight::InFlight;
use crate::net::link::{ShardError, Shards};
use crate::session::Session;
use crate::write::core::full::Full;
use okapifs_protocol::codec::buffers::Buffer;
use okapifs_protocol::codec::shard::{self, ShardImage, StripeIdent};
use okapifs_protocol::crypto::volume::stripe;
use okapifs_protocol::types::level::DERIVE_LEVEL;
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::timing::DOWN_TIMEOUT;
use okapifs_protocol::types::{
    Codec, Epoch, Errno, PlacementMap, ServerEntry, ServerId, ServerState, ShardIndex, ShardPlace,
    StorageClass, StripeId, StripePiece, StripeRecord, VolumeId, Width, scale, sealed,
};
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_protocol::wire::shards::{Derive, Passcode, Refusal, ShardId};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::{is_small, sometimes};

/// How often to check again when there are too few servers.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often to check on late shards.
const LATE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A volume that is missing from the monitors' placement map for this long has been deleted, with
/// all its contents.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to retry full servers while waiting for other servers.
const FULL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A server's heartbeat reports a change of its free space within this time.
const REPORT_DELAY: Duration = Duration::from_millis(1400);

/// A small stripe leaves a fast server that has been silent for this long. The usual rule for late
/// shards needs other shards to finish, and all the stripe's fast servers may hang.
const FAST_SILENCE_MAX: Duration = Duration::from_millis(1500);

pub struct Placer {
    session: Arc<Session>,
    shards: Arc<dyn Shards>,
    avoided: Arc<Avoided>,
    full: Mutex<FullServers>,
    /// Limits how long writers wait for space.
    space_timeout: Mutex<Full>,
    /// One for each [`Tier`], because a hard disk is no straggler for being slower than an SSD.
    in_flight: [InFlight; 2],
    derives: Mutex<Derives>,
    /// The stripes that the new one replaces, if it may use the rebuild reserve.
    compacted: Vec<StripeRecord>,
}

/// A stripe whose shards are all durable.
#[derive(Clone, Debug)]
pub struct Placed {
    pub record: Arc<StripeRecord>,
    /// The epoch of each shard's server, by shard index.
    pub(crate) epochs: Vec<Epoch>,
    /// The stripe has waited for servers, or a shard was sent twice.
    pub(crate) has_stalled: bool,
}

/// Allows servers to derive a stripe's parity. It is notified when the stripe needs the mount's link
/// no longer.
type MayDerive<'a> = Option<&'a Notify>;

#[derive(Clone, Copy)]
struct Wanted<'a> {
    may_derive: MayDerive<'a>,
    tier: Tier,
    volume: VolumeId,
    /// The length of the content. Authentication tags do not count towards the width, because a
    /// small file would then need two servers.
    length: u32,
    /// Servers that have reported being full since this time are not asked again.
    asked: Duration,
}

impl Placer {
    pub(crate) fn new(
        session: Arc<Session>,
        shards: Arc<dyn Shards>,
        avoided: Arc<Avoided>,
    ) -> Self {
        let (full, space_timeout, in_flight, derives) = Default::default();
        Self {
            session,
            shards,
            avoided,
            full,
            space_timeout,
            in_flight,
            derives,
            compacted: Vec::new(),
        }
    }

    /// Returns a placer for a janitor's compaction of these stripes. Rather than narrow them, it
    /// uses the rebuild reserve of full servers, preferably of those that get the space back.
    pub(crate) fn compacting(&self, compacted: Vec<StripeRecord>) -> Self {
        let (session, shards) = (Arc::clone(&self.session), Arc::clone(&self.shards));
        Self { compacted, ..Self::new(session, shards, Arc::clone(&self.avoided)) }
    }

    /// Places a stripe for `volume`, trying as many IDs and widths as necessary. Waits while there
    /// are too few servers, or while space is being freed. The caller must eventually pass the
    /// stripe's ID to `Ids::stripe_done`.
    ///
    /// # Errors
    ///
    /// [`Errno::NoSpace`] if every server was asked and the servers have no space. [`Errno::Stale`]
    /// if the volume no longer exists. [`Errno::ReadOnly`] if the client gets no tickets to write.
    pub async fn place(
        &self,
        volume: VolumeId,
        tier: Tier,
        payload: &Bytes,
        pieces: &[StripePiece],
        may_derive: MayDerive<'_>,
    ) -> Result<Placed, Errno> {
        let length = u32::try_from(payload.len()).expect("a stripe's length fits");
        let payload = &self.encrypt(volume, payload).await?;
        let began = self.session.monotonic();
        let mut wanted = Wanted { may_derive, tier, volume, length, asked: began };
        let (mut complained, mut was_freeing, mut full_since) = (false, true, None);
        let mut rounds = 0;
        loop {
            rounds += 1;
            if self.session.read_only() || self.session.is_revoked() {
                return Err(Errno::ReadOnly);
            }
            if self.session.placement().volume(volume).is_none() {
                if self.session.monotonic() >= began + VOLUME_TIMEOUT {
                    return Err(Errno::Stale);
                }
                self.session.renew().await;
                self.wait_for_servers().await;
                continue;
            }
            // Check with a dummy ID to avoid wasting a real one. Whether the stripe can be placed
            // does not depend on its ID.
            if wanted.tier == Tier::Fast && self.choose_fast(wanted, StripeId(0)).is_none() {
                wanted.tier = Tier::Main;
            }
            let may_catch_up = self.compacted.is_empty() && self.may_catch_up();
            match self.choose(wanted, StripeId(0), &[]) {
                _ if wanted.tier == Tier::Fast => {}
                Choice::Place(width, _) if may_catch_up && self.is_cramped(wanted, width) => {
                    self.session.renew().await;
                    self.wait_for_servers().await;
                    continue;
                }
                Choice::Place(..) => {}
                Choice::Full => {
                    let waiting = *full_since.get_or_insert(self.session.monotonic());
                    let is_freeing = self.is_freeing(volume, waiting).await;
                    if !is_freeing && !was_freeing {
                        return Err(Errno::NoSpace);
                    }
                    // Try once more after freeing has ended, because the last space may have been
                    // freed after the check.
                    was_freeing = is_freeing;
                    self.session.renew().await;
                    self.wait_for_servers().await;
                    wanted.asked = self.session.monotonic();
                    continue;
                }
                Choice::Wait { up, needed } => {
                    if !complained {
                        log::warn!(
                            "writes wait: only {up} failure domains have writable servers, and at least {needed} are needed"
                        );
                        complained = true;
                    }
                    // The absent server may never return, so ask once the leader misses it too.
                    // Accepted data waits whatever the answer is.
                    let is_missed = self.session.monotonic() > began + DOWN_TIMEOUT;
                    if is_missed && self.width_with_space(wanted).is_some() {
                        self.ask_for_space(volume).await;
                    }
                    self.wait_for_servers().await;
                    let now = self.session.monotonic();
                    if now >= wanted.asked + FULL_RETRY_INTERVAL {
                        wanted.asked = now;
                    }
                    continue;
                }
            }
            if complained {
                log::info!("enough servers are up again: writing goes on");
                complained = false;
            }
            let id = self.session.next_stripe().await?;
            let mut chosen = match wanted.tier {
                Tier::Fast => self.choose_fast(wanted, id),
                Tier::Main => self.choose(wanted, id, &[]).placed(),
            };
            if let Some((width, servers)) = &mut chosen {
                placement::keep_data_local(*width, servers, |it| self.shards.is_local(it));
            }
            if let Some((width, servers)) = chosen
                && let Some(placed) =
                    self.attempt(wanted, id, width, &servers, payload, pieces).await
            {
                sometimes!("a stripe is placed");
                self.found_room();
                return Ok(Placed { has_stalled: placed.has_stalled || rounds > 1, ..placed });
            }
            self.session.ids.mark_garbage(id);
            self.session.ids.stripe_done(id);
            // The fast servers get only one attempt.
            if std::mem::replace(&mut wanted.tier, Tier::Main) == Tier::Fast {
                sometimes!("a fast stripe falls back to the main servers");
            }
        }
    }

    /// Returns true if a write that has been `waiting` for space since that time should keep
    /// waiting, because removed data is being freed or a server reboots. [`Full`] limits the wait.
    pub(super) async fn is_freeing(&self, volume: VolumeId, waiting: Duration) -> bool {
        // The map is from before the question, which waits if the leader reboots too.
        let map = self.session.placement();
        let is_freeing = self.ask_for_space(volume).await;
        let (mut timeout, now) = (self.space_timeout.lock(), self.session.monotonic());
        timeout.note_absent(placement::absent(&map), now);
        timeout.is_worth_waiting(is_freeing, waiting, now)
    }

    fn found_room(&self) {
        let absent = placement::absent(&self.session.placement());
        let mut timeout = self.space_timeout.lock();
        timeout.note_absent(absent, self.session.monotonic());
        timeout.found_room();
    }

    /// Tells the leader that a writer lacks space, which may cost history. Returns true if the
    /// leader expects more space soon.
    async fn ask_for_space(&self, volume: VolumeId) -> bool {
        let question = Query::Freeing { ino: volume.directory() };
        matches!(self.session.query(question).await, Ok(Answer::Freeing(true)))
    }

    /// Returns the codec and payload to store for this content, encrypted if the volume has a key.
    async fn encrypt(&self, volume: VolumeId, content: &Bytes) -> Result<(Codec, Bytes), Errno> {
        let Some((id, key)) = self.session.encryption_key(volume).await? else {
            return Ok((Codec::ReedSolomon, content.clone()));
        };
        let mut payload = Buffer::new(sealed::payload_bytes(content.len() as u32) as usize);
        let seal = stripe::encrypt((id, &key), content, &mut payload);
        Ok((Codec::Sealed(seal), payload.freeze()))
    }

    /// Returns the width that a stripe of `length` bytes would get in this volume now, or `None` if
    /// it cannot be placed.
    pub(crate) fn width(&self, volume: VolumeId, length: u32) -> Option<Width> {
        let asked = self.session.monotonic();
        let wanted = Wanted { may_derive: None, tier: Tier::Main, volume, length, asked };
        self.choose(wanted, StripeId(0), &[]).placed().map(|(width, _)| width)
    }

    /// Returns true if the volume's stripes must wait for servers, or for space on them.
    pub(super) fn lacks_servers(&self, volume: VolumeId) -> bool {
        let asked = self.session.monotonic().saturating_sub(FULL_RETRY_INTERVAL);
        let wanted =
            Wanted { may_derive: None, tier: Tier::Main, volume, length: STRIPE_BYTES_MAX, asked };
        self.choose(wanted, StripeId(0), &[]).placed().is_none()
    }

    fn choose_fast(&self, wanted: Wanted, id: StripeId) -> Option<(Width, Vec<ServerId>)> {
        let map = Some(self.session.placement())
            .filter(|map| map.servers.iter().any(ServerEntry::is_fast))?;
        let without = Without {
            avoided: self.avoided.all(&map),
            full: self.taken_for_full(&map, wanted.length),
        };
        placement::choose_fast(&map, map.volume(wanted.volume)?, &without, id, wanted.length)
    }

    /// Chooses main servers for a stripe, excluding those in `tried`. A server that may have
    /// regained space is included if the stripe would otherwise be narrower. One that is known to be
    /// full is included if the stripe could not be placed without it.
    fn choose(&self, wanted: Wanted, id: StripeId, tried: &[ServerId]) -> Choice {
        let map = self.session.placement();
        let Some(volume) = map.volume(wanted.volume) else {
            return Choice::Wait { up: 0, needed: 1 };
        };
        let mut avoided = self.avoided.all(&map);
        avoided.extend(tried);
        let choose = |full| {
            let without = Without { avoided: avoided.clone(), full };
            placement::choose(&map, volume, &without, id, wanted.length)
        };
        let careful = choose(self.taken_for_full(&map, wanted.length));
        let narrows = |width: Width| {
            self.compacted.iter().any(|old| old.width.data.min(volume.width.data) > width.data)
        };
        match (careful, choose(self.known_full(&map, wanted))) {
            (Choice::Place(width, servers), Choice::Place(other, _))
                if width == other && !narrows(width) =>
            {
                Choice::Place(width, servers)
            }
            (_, Choice::Place(width, servers)) if !narrows(width) => Choice::Place(width, servers),
            _ => {
                let refusing = self.full.lock().since(wanted.asked);
                choose(refusing)
            }
        }
    }

    /// Returns true if the full servers may have space again shortly.
    fn may_catch_up(&self) -> bool {
        let map = self.session.placement();
        let stripe_bytes = scale::bytes(STRIPE_BYTES_MAX.into()) as u32;
        let full = placement::full(&map, stripe_bytes).filter(|id| !map.is_fast(*id)).collect();
        self.full.lock().may_catch_up(full, self.session.monotonic())
    }

    /// Returns true if the stripe would be wider if no server were full.
    fn is_cramped(&self, wanted: Wanted, width: Width) -> bool {
        self.width_with_space(wanted).is_some_and(|wide| wide.data > width.data)
    }

    /// Returns the width that the stripe would get if no server were full.
    fn width_with_space(&self, wanted: Wanted) -> Option<Width> {
        let map = self.session.placement();
        let without = Without { avoided: self.avoided.all(&map), full: Vec::new() };
        let volume = map.volume(wanted.volume)?;
        let choice = placement::choose(&map, volume, &without, StripeId(0), wanted.length);
        choice.placed().map(|(width, _)| width)
    }

    /// Returns the servers that are full according to the map, or to a refusal that is newer.
    fn known_full(&self, map: &PlacementMap, wanted: Wanted) -> Vec<ServerId> {
        // A refused attempt leaves useless shards on other servers. Repeating it before the credit
        // has counted them would take the space that accepted writes need.
        let counted_until = self.session.renewed_at().saturating_sub(REPORT_DELAY);
        let mut full = self.full.lock().since(wanted.asked.min(counted_until));
        let freed = || self.compacted.iter().flat_map(|old| &old.shards);
        let stays_full = |id: &ServerId| freed().all(|place| place.server != *id);
        full.extend(placement::full(map, wanted.length).filter(stays_full));
        full
    }

    fn taken_for_full(&self, map: &PlacementMap, length: u32) -> Vec<ServerId> {
        let mut full = self.full.lock().recent(self.session.monotonic());
        full.extend(placement::full(map, length));
        full
    }

    async fn wait_for_servers(&self) {
        let mut placement = self.session.watch_placement();
        tokio::select! {
            _ = placement.changed() => {}
            () = self.avoided.recovered.notified() => {}
            () = tokio::time::sleep(RETRY_DELAY) => {}
        }
    }

    /// Tries to place a stripe on these servers, using a spare if one fails. Returns `None` if the
    /// caller must choose servers again.
    async fn attempt(
        &self,
        wanted: Wanted<'_>,
        id: StripeId,
        width: Width,
        servers: &[ServerId],
        (codec, payload): &(Codec, Bytes),
        pieces: &[StripePiece],
    ) -> Option<Placed> {
        let ident = StripeIdent {
            cluster: self.session.cluster,
            incarnation: self.session.incarnation(),
            stripe: id,
            width,
        };
        let images = shard::build(ident, *codec, payload, pieces);
        let cluster = ClusterView { placer: self, wanted, stripe: id };
        let (data, began) = (usize::from(width.data), self.session.monotonic());
        let mut write = StripeWrite::new(data, servers, began);
        let is_derived = servers.len() > data && self.should_derive(wanted, servers);
        let passcode = is_derived.then(|| Passcode(SystemRandom.u128()));
        if is_derived {
            write.withhold_parity();
        }
        let put = |index, server, passcode| {
            self.put(wanted.tier, id, index, server, &images[index], passcode)
        };
        let sent = if is_derived { &servers[..data] } else { servers };
        let mut puts: FuturesUnordered<_> =
            sent.iter().enumerate().map(|(index, server)| put(index, *server, passcode)).collect();
        let mut derives = FuturesUnordered::new();
        let mut placement = self.session.watch_placement();
        let is_hurried = wanted.tier == Tier::Fast && is_small(wanted.length.into());
        let silence_ends = is_hurried.then(|| self.session.monotonic() + FAST_SILENCE_MAX);
        let mut has_stalled = false;
        loop {
            let event = tokio::select! {
                Some((index, server, result)) = puts.next() => {
                    self.outcome(id, index, server, result)
                }
                Some((index, server, derived)) = derives.next() => match derived {
                    Some(epoch) => self.outcome(id, index, server, Ok(epoch)),
                    None => Event::NotDerived(index),
                },
                () = self.sleep_until(write.deadline()) => Event::Tick,
                () = self.sleep_until(silence_ends) => {
                    let since = self.session.monotonic().saturating_sub(FAST_SILENCE_MAX);
                    let silent = write.waiting().find(|(_, it)| cluster.is_silent(*it, since));
                    silent.map_or(Event::Tick, |(index, server)| Event::Failed(index, server))
                }
                _ = placement.changed() => match gone(&placement.borrow(), &write) {
                    Some((index, server)) => Event::Failed(index, server),
                    None => continue,
                },
            };
            for step in write.on(event, self.session.monotonic(), &cluster) {
                match step {
                    Step::Put(index, server) => {
                        sometimes!("a spare server takes a shard");
                        has_stalled = true;
                        // The first server may still end up storing the shard too.
                        self.session.ids.mark_garbage(id);
                        puts.push(put(index, server, None));
                    }
                    Step::Release(index, server) => puts.push(put(index, server, None)),
                    Step::Derive(index, server) => {
                        wanted.may_derive.inspect(|sent| sent.notify_one());
                        let derive = Derive {
                            shard: ShardId { stripe: id, index: shard_index(index) },
                            hash: images[index].hash,
                            passcode: passcode.expect("only a derived stripe withholds parity"),
                            sources: sent.to_vec(),
                        };
                        derives.push(
                            self.derive(server, derive, began).map(move |it| (index, server, it)),
                        );
                    }
                    Step::Avoid(server) => {
                        self.avoided.add(server, &self.session.placement());
                        self.session.report_stalled(server);
                    }
                    Step::Narrow => return None,
                    Step::Placed(places) => {
                        let (servers, epochs): (Vec<_>, _) = places.into_iter().unzip();
                        let place = |(server, image): (_, &ShardImage)| ShardPlace {
                            server,
                            hash: image.hash,
                        };
                        let shards = servers.into_iter().zip(&images).map(place).collect();
                        let (codec, length) = (*codec, payload.len() as u32);
                        let record = Arc::new(StripeRecord { id, width, codec, length, shards });
                        return Some(Placed { record, epochs, has_stalled });
                    }
                }
            }
        }
    }

    /// A server on this machine would send its shard over the same link, which saves nothing. A lent
    /// server neither derives, nor has a link to spare.
    fn should_derive(&self, wanted: Wanted<'_>, servers: &[ServerId]) -> bool {
        let map = self.session.placement();
        let is_lent = |it: &ServerEntry| it.class == StorageClass::LENT && servers.contains(&it.id);
        wanted.may_derive.is_some()
            && wanted.tier == Tier::Main
            && self.session.has_level(DERIVE_LEVEL)
            && !servers.iter().any(|server| self.shards.is_local(*server))
            && !map.servers.iter().any(is_lent)
            && self.derives.lock().are_wanted(self.session.monotonic())
    }

    /// Returns the server's epoch if it has derived a shard of the stripe that was begun at `began`.
    async fn derive(&self, server: ServerId, wanted: Derive, began: Duration) -> Option<Epoch> {
        sometimes!("a derive is sent");
        let (asked, expected) = (self.session.monotonic(), wanted.hash);
        let answer = tokio::time::timeout(DERIVE_TIMEOUT, self.shards.derive(server, wanted)).await;
        let now = self.session.monotonic();
        match answer.unwrap_or(Err(ShardError::Silent)) {
            Ok((hash, epoch)) if hash == expected => {
                sometimes!("a shard is derived");
                self.derives.lock().finished(asked - began, now - asked, now);
                return Some(epoch);
            }
            Err(ShardError::Refused(Refusal::Declined)) => {}
            failure => {
                log::debug!("server {server} has not derived a shard: {failure:?}");
                self.derives.lock().pause(now);
            }
        }
        None
    }

    fn put(
        &self,
        tier: Tier,
        stripe: StripeId,
        index: usize,
        server: ServerId,
        image: &ShardImage,
        passcode: Option<Passcode>,
    ) -> impl Future<Output = (usize, ServerId, Result<Epoch, ShardError>)> + use<> {
        let shard = ShardId { stripe, index: shard_index(index) };
        let bytes = std::iter::once(&image.head).chain(&image.data).cloned().collect();
        let expected = image.hash;
        let put = self.shards.put(server, shard, bytes, passcode);
        let (session, call) = (
            Arc::clone(&self.session),
            self.in_flight[tier as usize].call(server, self.session.monotonic()),
        );
        async move {
            let result = put.await;
            if matches!(result, Ok(_) | Err(ShardError::Refused(_))) {
                call.answered(session.monotonic());
            }
            let verified =
                |(hash, epoch)| (hash == expected).then_some(epoch).ok_or(ShardError::Damaged);
            (index, server, result.and_then(verified))
        }
    }

    fn outcome(
        &self,
        stripe: StripeId,
        index: usize,
        server: ServerId,
        result: Result<Epoch, ShardError>,
    ) -> Event {
        let is_outdated = |epoch: Epoch| {
            let map = self.session.placement();
            map.servers.iter().any(|entry| entry.id == server && entry.epoch > epoch)
        };
        match result {
            // The monitors would refuse every commit until this server has learned its new epoch,
            // and a stripe is lost after a few refusals.
            Ok(epoch) if is_outdated(epoch) => {
                log::debug!("server {server} has stored a shard at its outdated epoch {epoch}");
                Event::Failed(index, server)
            }
            Ok(epoch) => Event::Finished(index, server, epoch),
            Err(ShardError::Refused(Refusal::Full)) => {
                let is_news = self.full.lock().note(server, self.session.monotonic());
                if is_news && !self.session.placement().is_fast(server) {
                    log::warn!("server {server} is full: new data goes to others");
                }
                sometimes!("a server is full");
                Event::Full(index, server)
            }
            Err(error) => {
                log::debug!(
                    "shard {index} of stripe {stripe} was not stored on server {server}: {error}"
                );
                Event::Failed(index, server)
            }
        }
    }

    async fn sleep_until(&self, deadline: Option<Duration>) {
        match deadline {
            Some(deadline) => {
                // A late shard with no alternative server stays overdue, so it is polled
                // periodically.
                let left = deadline.saturating_sub(self.session.monotonic());
                tokio::time::sleep(left.max(LATE_POLL_INTERVAL)).await;
            }
            None => std::future::pending().await,
        }
    }
}

/// The state machine's live view of the cluster. A server that comes back while the stripe waits
/// for another server can be used as a spare.
struct ClusterView<'a> {
    placer: &'a Placer,
    wanted: Wanted<'a>,
    stripe: StripeId,
}

impl Cluster for ClusterView<'_> {
    fn spare(&self, kept: &[ServerId], tried: &[ServerId]) -> Option<ServerId> {
        // Beside shards on SSDs, one on a hard disk would look late. So the whole stripe goes
        // there.
        if self.wanted.tier == Tier::Fast {
            return None;
        }
        let map = self.placer.session.placement();
        let mut without = self.placer.avoided.all(&map);
        without.extend(self.placer.taken_for_full(&map, self.wanted.length));
        without.extend(tried);
        let class = map.volume(self.wanted.volume).map(|volume| volume.class);
        placement::spare(&map, class.unwrap_or_default(), &without, kept, self.stripe)
    }

    fn can_narrow(&self, tried: &[ServerId]) -> bool {
        matches!(self.placer.choose(self.wanted, self.stripe, tried), Choice::Place(..))
    }

    fn hangs(&self, server: ServerId, since: Duration) -> bool {
        let Placer { session, in_flight, .. } = self.placer;
        self.is_avoided(server)
            || in_flight[self.wanted.tier as usize].is_straggler(server, since, session.monotonic())
    }

    fn is_avoided(&self, server: ServerId) -> bool {
        self.placer.avoided.contains(server, &self.placer.session.placement())
    }

    fn is_silent(&self, server: ServerId, since: Duration) -> bool {
        let Placer { session, in_flight, shards, .. } = self.placer;
        let time = session.monotonic().saturating_sub(since);
        in_flight[self.wanted.tier as usize].is_silent(server, since)
            && shards.progress(server).sent.is_none_or(|at| at.elapsed() >= time)
    }
}

/// Returns a shard that is waiting for a server which the monitors have declared down or removed.
fn gone(map: &PlacementMap, write: &StripeWrite) -> Option<(usize, ServerId)> {
    write.waiting().find(|(_, server)| {
        let entry = map.servers.iter().find(|entry| entry.id == *server);
        entry.is_none_or(|entry| entry.state == ServerState::Down)
    })
}

fn shard_index(index: usize) -> ShardIndex {
    ShardIndex(u8::try_from(index).expect("at most 40 shards"))
}
