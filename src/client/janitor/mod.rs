//! The janitor: a client without a mount that compacts stripes and re-encodes them at another
//! width.
//!
//! The monitors assign the work in portions ([`wire::compaction`](okapifs_protocol::wire::compaction)). The
//! janitor reads the extents of a portion, packs them in file order
//! ([`janitor::repack`](crate::janitor::repack)), stores them like any written data
//! ([`placer`](super::write::placer)), and replaces the old extents in the files' maps. If the
//! monitors refuse that, or a writer got there first, nothing changes and the monitors assign the
//! work again.
//!
//! The janitor holds no grants or leases, so no mount ever waits for it. It pauses for longer than
//! it works, and for much longer while the cluster is serving programs, unless data is at risk or
//! the servers are filling up.

pub(crate) mod repack;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{self, StreamExt};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::repack::{Load, Read};
use super::config::{Config, ConnectError};
use super::connect::{Reached, close_dead_sessions, follow_placement, reach};
use super::journal::Journal;
use super::mutex::Mutex;
use super::net::avoided::Avoided;
use super::net::link::{Monitors, Shards};
use super::net::monitors::MonitorLink;
use super::net::servers::ServerLinks;
use super::read::blocks::Blocks;
use super::read::fetcher::Unreadable;
use super::session::{Session, wrong_reply};
use super::write::core::tier::Tier;
use super::write::placer::Placer;
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::{
    Errno, ServerEntry, ServerState, StripeId, StripePiece, StripeRecord, VolumeId, Width,
};
use okapifs_protocol::wire::compaction::{Portion, Relocate, is_worth_the_reserve, live_bytes};
use okapifs_protocol::wire::metadata::{Attach, ClientInfo, Refusal, Request, Response};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_runtime::clock::SystemClock;
use okapifs_runtime::sometimes;
use okapifs_runtime::system::lock::RunLock;
use okapifs_runtime::task::JoinSet;

/// How often the janitor asks for work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The janitor closes its session after this many polls without work.
const IDLE_POLLS_MAX: u32 = 3;
/// The length of a pause, as a multiple of the time spent working.
const PAUSE_FACTOR: u32 = 2;
/// The same while the cluster is serving programs, which leaves them nine tenths of the time.
const PAUSE_FACTOR_BUSY: u32 = 9;
/// The pause after an error.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The time allowed for closing the session at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time allowed for storing a stripe on the servers.
const PLACE_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_READS: usize = 4;
/// The cache is small, because the janitor reads no block twice.
const CACHE_BYTES: u64 = 1 << 20;

/// Runs the janitor until `shutdown` becomes true. Waits for the monitors indefinitely. From the
/// configuration it needs the client's identity and the monitors' addresses.
///
/// # Errors
///
/// Returns a [`ConnectError`], whose message says what to do.
pub async fn run(config: Config, mut shutdown: watch::Receiver<bool>) -> Result<(), ConnectError> {
    let reached = tokio::select! {
        reached = reach_when_possible(&config) => reached?,
        _ = shutdown.wait_for(|is_over| *is_over) => return Ok(()),
    };
    let mut janitor = Janitor::new(reached, config.credentials);
    tokio::select! {
        () = janitor.work() => {}
        _ = shutdown.wait_for(|is_over| *is_over) => {}
    }
    // If this times out, the monitors end the session on their own.
    tokio::time::timeout(CLOSE_TIMEOUT, janitor.close_session()).await.ok();
    Ok(())
}

async fn reach_when_possible(config: &Config) -> Result<Reached, ConnectError> {
    loop {
        match reach(config).await {
            Err(ConnectError::Unreachable(error)) if error.may_pass() => {
                log::debug!("waiting for the monitors: {error}");
            }
            Err(ConnectError::Expired(error)) if error.may_pass() => {
                log::debug!("waiting for a new certificate: {error}");
            }
            reached => return reached,
        }
    }
}

struct Janitor {
    link: Arc<MonitorLink>,
    credentials: Credentials,
    client: ClientInfo,
    _run_lock: RunLock,
    /// Present while there is work, and for a short time afterwards.
    rewriter: Option<Rewriter>,
    /// Kept across sessions, because a server that stalls or fails will do so in the next one too.
    avoided: Option<Arc<Avoided>>,
    /// The rewriter's session, which must be attached to each new leader.
    session: Arc<Mutex<Option<Arc<Session>>>>,
}

/// The reason why a portion was not rewritten.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    #[error("the monitors refuse the janitor: {0}")]
    Refused(#[from] Refusal),
    /// A stripe written now would soon have to be rewritten again.
    #[error("a server stalls or fails")]
    Stalled,
    /// Too few shards can be read.
    #[error("stripe {0} cannot be read: too few of its shards answer")]
    Unreadable(StripeId),
    #[error("a new stripe was not accepted: {0}")]
    NotTaken(Errno),
}

impl Janitor {
    fn new(reached: Reached, credentials: Credentials) -> Self {
        // Notices are ignored, because the janitor holds nothing that could be recalled.
        let Reached { link, notices: _, client, run_lock } = reached;
        let session: Arc<Mutex<Option<Arc<Session>>>> = Arc::default();
        let attached = Arc::clone(&session);
        link.attach_with(Box::new(move || {
            let id = attached.lock().as_ref().map(|session| session.id());
            let attach = |session| Attach { session, pins: Vec::new(), more: false };
            std::future::ready(id.map(attach).into_iter().collect()).boxed()
        }));
        let (rewriter, avoided) = (None, None);
        Self { link, credentials, client, _run_lock: run_lock, rewriter, avoided, session }
    }

    async fn work(&mut self) {
        close_dead_sessions(&*self.link, &self.client).await;
        let mut idle_polls = 0;
        loop {
            let Some(portion) = self.ask().await else {
                idle_polls += 1;
                if idle_polls >= IDLE_POLLS_MAX {
                    self.close_session().await;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            idle_polls = 0;
            let (began, rest) = (Instant::now(), pause_factor(&portion));
            let pause = match self.rewrite(portion).await {
                Ok(()) => began.elapsed() * rest,
                Err(why) => {
                    log::info!("something is left as it was, for now: {why}");
                    // Closing the session turns any uncommitted shards into garbage.
                    self.close_session().await;
                    RETRY_DELAY
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn ask(&self) -> Option<Portion> {
        match self.link.call(&Request::Compaction).await {
            Response::Compaction(portion) => portion.map(|portion| *portion),
            other => {
                log::debug!("the monitors give this janitor no work: {other:?}");
                None
            }
        }
    }

    async fn rewrite(&mut self, portion: Portion) -> Result<(), RewriteError> {
        sometimes!("the janitor rewrites data");
        let rewriter = match self.rewriter.take() {
            Some(rewriter) => rewriter,
            None => self.open().await?,
        };
        self.rewriter.insert(rewriter).rewrite(portion).await
    }

    async fn open(&mut self) -> Result<Rewriter, Refusal> {
        let monitors = Arc::clone(&self.link) as Arc<dyn Monitors>;
        let clock = Arc::new(SystemClock::new());
        // The janitor has nothing to replay when it loses a session.
        let (session, _) = Session::open(
            Arc::clone(&monitors),
            clock,
            self.client.clone(),
            None,
            Journal::default(),
        )
        .await?;
        *self.session.lock() = Some(Arc::clone(&session));
        let servers =
            ServerLinks::new(self.credentials.clone(), monitors, Arc::clone(&session.tickets));
        let servers: Arc<dyn Shards> = Arc::new(servers);
        let avoided = self.avoided.get_or_insert_with(|| Avoided::new(Arc::clone(&servers)));
        avoided.ask_over(Arc::clone(&servers));
        Ok(Rewriter::new(session, servers, Arc::clone(avoided)))
    }

    async fn close_session(&mut self) {
        if let Some(mut rewriter) = self.rewriter.take() {
            rewriter.background.shutdown().await;
            rewriter.session.end().await;
            *self.session.lock() = None;
        }
    }
}

pub struct Rewriter {
    session: Arc<Session>,
    avoided: Arc<Avoided>,
    placer: Placer,
    blocks: Arc<Blocks>,
    /// The tasks that renew the session and follow the placement map.
    background: JoinSet<()>,
}

impl Rewriter {
    pub fn new(session: Arc<Session>, shards: Arc<dyn Shards>, avoided: Arc<Avoided>) -> Self {
        shards.update(&session.placement());
        let placer = Placer::new(Arc::clone(&session), Arc::clone(&shards), Arc::clone(&avoided));
        let (of_blocks, aside) = (Arc::clone(&shards), Arc::clone(&avoided));
        let blocks = Blocks::new(Arc::clone(&session), of_blocks, aside, CACHE_BYTES);
        let mut background = JoinSet::new();
        background.spawn(Arc::clone(&session).keep_alive());
        background.spawn(follow_placement(Arc::clone(&session), shards));
        Self { session, avoided, placer, blocks, background }
    }

    /// Rewrites a portion, except for extents that are overwritten meanwhile or cannot be read.
    pub async fn rewrite(&self, portion: Portion) -> Result<(), RewriteError> {
        // The volume's width or key may have just changed, which may be the reason for this work.
        self.session.renew().await;
        self.session.doubt_keys();
        if !portion.is_urgent && self.avoids_main_server() {
            return Err(RewriteError::Stalled);
        }
        let compacting =
            self.may_use_reserve(&portion).then(|| self.placer.compacting(portion.stripes.clone()));
        let (volume, placer) = (portion.volume, compacting.as_ref().unwrap_or(&self.placer));
        let old: BTreeMap<StripeId, StripeRecord> =
            portion.stripes.into_iter().map(|stripe| (stripe.id, stripe)).collect();
        let shards = old.iter().map(|(id, stripe)| (*id, stripe.shards.len())).collect();
        let mut loads = VecDeque::from(repack::pack(portion.extents, &shards));
        let possible =
            self.placer.width(volume, STRIPE_BYTES_MAX).map_or(u8::MAX, |width| width.parity);
        let mut outcome = Ok(());
        while let Some(load) = loads.pop_front() {
            if compacting.is_none() && !self.improves(volume, &load, &old) {
                outcome = Err(RewriteError::Stalled);
                continue;
            }
            match self.gather(&load, &old).await {
                Ok(payload) => {
                    // A server may fail during the rewrite. The leader decides whether `possible`
                    // is enough, because only the leader knows which lenders remain.
                    let kept = parity(&load, &old).min(possible);
                    let tier = self.tier(&load, &old);
                    self.replace(placer, volume, tier, load, payload, kept).await?;
                }
                Err(unreadable) => {
                    // Repack the readable extents, so that they need not wait for the unreadable
                    // ones.
                    let rest = load.extents().filter(|(_, at)| !unreadable.contains(&at.stripe));
                    loads.extend(repack::pack(rest.collect(), &shards));
                    outcome =
                        unreadable.first().map_or(outcome, |id| Err(RewriteError::Unreadable(*id)));
                }
            }
        }
        outcome
    }

    /// Returns true if this portion is a compaction while space is short.
    fn may_use_reserve(&self, portion: &Portion) -> bool {
        let (map, live) = (self.session.placement(), live_bytes(&portion.extents));
        let is_worth_it = |stripe: &StripeRecord| {
            let known = live.get(&stripe.id).zip(map.volume(portion.volume));
            known.is_some_and(|(live, volume)| is_worth_the_reserve(stripe, *live, volume))
        };
        portion.is_urgent && portion.stripes.iter().all(is_worth_it)
    }

    /// Returns true if the janitor avoids a server that the leader counts on. A server that is down or
    /// draining may never answer again, and must not hold up the work for good.
    fn avoids_main_server(&self) -> bool {
        let map = self.session.placement();
        let is_needed =
            |it: &&ServerEntry| !it.is_fast() && it.is_for_data() && it.state != ServerState::Down;
        map.servers.iter().filter(is_needed).any(|it| self.avoided.contains(it.id, &map))
    }

    /// Data stays on the fast servers if all of it is there, and never moves up.
    fn tier(&self, load: &Load, old: &BTreeMap<StripeId, StripeRecord>) -> Tier {
        let map = self.session.placement();
        let sources = load.copies.iter().filter_map(|copied| old.get(&copied.stripe));
        let mut shards = sources.flat_map(|stripe| &stripe.shards);
        if shards.all(|place| map.is_fast(place.server)) { Tier::Fast } else { Tier::Main }
    }

    /// Returns true if a new stripe would be better than the worst of its source stripes, or as
    /// wide as the volume allows. While servers stall it may be neither, and would be rewritten
    /// endlessly.
    fn improves(
        &self,
        volume: VolumeId,
        load: &Load,
        old: &BTreeMap<StripeId, StripeRecord>,
    ) -> bool {
        let placement = self.session.placement();
        if !self.avoids_main_server() {
            return true;
        }
        let now = self.placer.width(volume, load.length);
        let volume = placement.volume(volume);
        let best = volume.and_then(|volume| volume.stripe_width(usize::MAX, load.length));
        let rank = |width: Width| (width.parity, width.data);
        let stripes = load.copies.iter().filter_map(|copied| old.get(&copied.stripe));
        now == best || stripes.map(|stripe| rank(stripe.width)).min() < now.map(rank)
    }

    /// Reads the payload of a new stripe.
    ///
    /// # Errors
    ///
    /// Returns the stripes that cannot be read.
    async fn gather(
        &self,
        load: &Load,
        old: &BTreeMap<StripeId, StripeRecord>,
    ) -> Result<Bytes, BTreeSet<StripeId>> {
        let reads = repack::reads(load.copies.clone()).into_iter().map(|read| async move {
            let stripe = old.get(&read.stripe).ok_or(Unreadable(read.stripe))?;
            let parts = self.blocks.read(stripe, read.from, read.length).await?;
            Ok::<(Read, Vec<u8>), Unreadable>((read, parts.concat()))
        });
        let (mut payload, mut unreadable) = (vec![0; size(load.length)], BTreeSet::new());
        let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS);
        while let Some(read) = reads.next().await {
            let (Read { from, copies, .. }, bytes) = match read {
                Ok(read) => read,
                Err(Unreadable(stripe)) => {
                    unreadable.insert(stripe);
                    continue;
                }
            };
            for copied in copies {
                let (skip, to, length) = (copied.from - from, copied.to, size(copied.length));
                payload[size(to)..][..length].copy_from_slice(&bytes[size(skip)..][..length]);
            }
        }
        if unreadable.is_empty() { Ok(payload.into()) } else { Err(unreadable) }
    }

    /// Stores a new stripe, and moves the source extents to it if it has at least `parity_min`.
    async fn replace(
        &self,
        placer: &Placer,
        volume: VolumeId,
        tier: Tier,
        load: Load,
        payload: Bytes,
        parity_min: u8,
    ) -> Result<(), RewriteError> {
        let Load { pieces, .. } = load;
        let hints: Vec<StripePiece> = pieces.iter().map(|moved| moved.piece).collect();
        // Give up if too few servers are up, because other clients need them more.
        let placing = timeout(PLACE_TIMEOUT, placer.place(volume, tier, &payload, &hints, None));
        let placed = placing.await.unwrap_or(Err(Errno::Io)).map_err(RewriteError::NotTaken)?;
        let stripe = StripeRecord::clone(&placed.record);
        let id = stripe.id;
        if stripe.width.parity < parity_min {
            self.session.ids.mark_garbage(id);
            self.session.ids.stripe_done(id);
            return Err(RewriteError::Stalled);
        }
        let moves = Relocate { stripe, epochs: placed.epochs, pieces };
        let moved = self.session.mutate(self.session.id(), Op::Relocate(moves)).await;
        self.session.ids.stripe_done(id);
        let Reply::Relocated { pieces } =
            moved.map_err(|error| RewriteError::NotTaken(error.errno()))?
        else {
            return Err(RewriteError::NotTaken(wrong_reply()));
        };
        log::debug!("stripe {id} has taken over {pieces} of {} pieces", hints.len());
        Ok(())
    }
}

/// Returns the highest parity among the source stripes of a load.
fn parity(load: &Load, old: &BTreeMap<StripeId, StripeRecord>) -> u8 {
    let stripes = load.copies.iter().filter_map(|copied| old.get(&copied.stripe));
    stripes.map(|stripe| stripe.width.parity).max().unwrap_or(0)
}

/// Returns the pause after a portion, as a multiple of the time spent on it.
fn pause_factor(portion: &Portion) -> u32 {
    match (portion.is_urgent, portion.is_busy) {
        (true, _) => 0,
        (false, true) => PAUSE_FACTOR_BUSY,
        (false, false) => PAUSE_FACTOR,
    }
}

fn size(bytes: u32) -> usize {
    usize::try_from(bytes).expect("a stripe fits into memory")
}
