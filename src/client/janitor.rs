//! The janitor: a client without a mount that rewrites badly stored data: compaction, and re-encoding in another width.
//!
//! The monitors say what ([`wire::compaction`](crate::wire::compaction)). The extents of a portion are read, packed in the order of
//! their files ([`core::repack`](super::core::repack)), placed like everything that is written
//! ([`placer`](super::write::placer)), and take the place of the old ones in the files' maps. If that is refused, or
//! somebody was quicker, everything is as it was, and the monitors name it again.
//!
//! The janitor holds no grant and no lease, so nobody ever waits for it. It pauses longer than it works, and much longer
//! while programs are served, unless data are at risk or the servers are filling up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::config::{Config, ConnectError};
use super::connect::{Reached, close_dead_sessions, follow_placement, reach};
use super::core::repack::{self, Load, Read};
use super::net::avoided::Avoided;
use super::net::link::{Monitors, Shards};
use super::net::monitors::MonitorLink;
use super::net::servers::ServerLinks;
use super::read::blocks::Blocks;
use super::read::fetcher::Unreadable;
use super::session::Session;
use super::write::placer::Placer;
use crate::crypto::Credentials;
use crate::env::clock::SystemClock;
use crate::env::system::lock::RunLock;
use crate::types::{Errno, StripeId, StripePiece, StripeRecord, VolumeId, Width};
use crate::wire::compaction::{Portion, Relocate};
use crate::wire::metadata::{Attach, ClientInfo, Refusal, Request, Response};
use crate::wire::mutations::{Op, Reply};

/// How often it asks whether there is anything to do.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After so many questions in vain it gives its session back.
const IDLE_POLLS_MAX: u32 = 3;
/// So many times as long as it has worked it rests ...
const PAUSE_FACTOR: u32 = 2;
/// ... and so many times while programs are served: they have nine tenths of the time.
const PAUSE_FACTOR_BUSY: u32 = 9;
/// How long it lets things be when something went wrong.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long the end of its session may take at its own.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it may take to put a stripe on the servers.
const PLACE_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_READS: usize = 4;
/// What was read is not read again: so little is cached.
const CACHE_BYTES: u64 = 1 << 20;

/// Rewrites until `shutdown` turns true. Waits for the monitors as long as it takes. (Of the configuration it needs to
/// know who it is and where they are.)
///
/// # Errors
///
/// [`ConnectError`], a sentence that says what to do.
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
    // The monitors find out by themselves, if they do not hear it.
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
    /// There while there is work, or was a moment ago.
    rewriter: Option<Rewriter>,
    /// Servers that stall or fail do so in the next session too.
    avoided: Option<Arc<Avoided>>,
    /// The session of these, for when another monitor leads.
    session: Arc<Mutex<Option<Arc<Session>>>>,
}

/// Why a portion is left as it was.
#[derive(Debug, thiserror::Error)]
pub(super) enum RewriteError {
    #[error("the monitors refuse the janitor: {0}")]
    Refused(#[from] Refusal),
    /// What would be written now would soon have to be written again.
    #[error("a server stalls or fails")]
    Stalled,
    /// Too few shards can be read.
    #[error("stripe {0} cannot be read: too few of its shards answer")]
    Unreadable(StripeId),
    #[error("a new stripe was not taken: {0}")]
    NotTaken(Errno),
}

impl Janitor {
    fn new(reached: Reached, credentials: Credentials) -> Self {
        // Nothing is cached or held here that could be recalled.
        let Reached { link, notices: _, client, run_lock } = reached;
        let session: Arc<Mutex<Option<Arc<Session>>>> = Arc::default();
        let attached = Arc::clone(&session);
        link.attach_with(Box::new(move || {
            let id = attached.lock().as_ref().map(|session| session.id());
            let attach = |session| Attach { session, pins: Vec::new(), more: false };
            std::future::ready(id.map(attach).into_iter().collect()).boxed()
        }));
        Self {
            link,
            credentials,
            client,
            _run_lock: run_lock,
            rewriter: None,
            avoided: None,
            session,
        }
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
                    // What was stored in vain is garbage when its session is over.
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
        let rewriter = match self.rewriter.take() {
            Some(rewriter) => rewriter,
            None => self.open().await?,
        };
        self.rewriter.insert(rewriter).rewrite(portion).await
    }

    async fn open(&mut self) -> Result<Rewriter, Refusal> {
        let monitors = Arc::clone(&self.link) as Arc<dyn Monitors>;
        let clock = Arc::new(SystemClock::new());
        // A lost session takes nothing along.
        let (session, _) = Session::open(Arc::clone(&monitors), clock, self.client.clone()).await?;
        *self.session.lock() = Some(Arc::clone(&session));
        let servers = ServerLinks::new(self.credentials.clone(), monitors, session.tickets());
        let servers: Arc<dyn Shards> = Arc::new(servers);
        let avoided = self.avoided.get_or_insert_with(|| Avoided::new(Arc::clone(&servers)));
        avoided.ask_over(Arc::clone(&servers));
        Ok(Rewriter::new(session, servers, Arc::clone(avoided)))
    }

    async fn close_session(&mut self) {
        if let Some(mut rewriter) = self.rewriter.take() {
            // A renewal that crosses the end would open another one.
            rewriter.background.shutdown().await;
            rewriter.session.close().await;
            *self.session.lock() = None;
        }
    }
}

pub(super) struct Rewriter {
    session: Arc<Session>,
    avoided: Arc<Avoided>,
    placer: Placer,
    blocks: Arc<Blocks>,
    /// Keeps the session alive, and knows where the servers are.
    background: JoinSet<()>,
}

impl Rewriter {
    pub(super) fn new(
        session: Arc<Session>,
        shards: Arc<dyn Shards>,
        avoided: Arc<Avoided>,
    ) -> Self {
        shards.update(&session.placement());
        let placer = Placer::new(Arc::clone(&session), Arc::clone(&shards), Arc::clone(&avoided));
        let (of_blocks, aside) = (Arc::clone(&shards), Arc::clone(&avoided));
        let blocks = Blocks::new(Arc::clone(&session), of_blocks, aside, CACHE_BYTES);
        let mut background = JoinSet::new();
        background.spawn(Arc::clone(&session).keep_alive());
        background.spawn(follow_placement(Arc::clone(&session), shards));
        Self { session, avoided, placer, blocks, background }
    }

    /// Rewrites all of a portion, as far as nobody writes to it meanwhile, and as far as it can be read.
    pub(super) async fn rewrite(&self, portion: Portion) -> Result<(), RewriteError> {
        // How wide it is to be, or its key, may have changed a moment ago: that may be why it is to be done.
        self.session.renew().await;
        self.session.doubt_keys();
        if !portion.is_urgent && !self.avoided.all(&self.session.placement()).is_empty() {
            return Err(RewriteError::Stalled);
        }
        let volume = portion.volume;
        let old: BTreeMap<StripeId, StripeRecord> =
            portion.stripes.into_iter().map(|stripe| (stripe.id, stripe)).collect();
        let shards = old.iter().map(|(id, stripe)| (*id, stripe.shards.len())).collect();
        let mut loads = VecDeque::from(repack::pack(portion.extents, &shards));
        let mut outcome = Ok(());
        while let Some(load) = loads.pop_front() {
            if !self.improves(volume, &load, &old) {
                outcome = Err(RewriteError::Stalled);
                continue;
            }
            match self.gather(&load, &old).await {
                Ok(payload) => self.replace(volume, load, payload).await?,
                Err(unreadable) => {
                    // What lies beside them need not wait for them.
                    let rest = load.extents().filter(|(_, at)| !unreadable.contains(&at.stripe));
                    loads.extend(repack::pack(rest.collect(), &shards));
                    outcome =
                        unreadable.first().map_or(outcome, |id| Err(RewriteError::Unreadable(*id)));
                }
            }
        }
        outcome
    }

    /// Whether a new stripe would be better than the worst of those that it is made of, or as good as it can be. While servers
    /// stall it may be neither, and would be made anew again and again.
    fn improves(
        &self,
        volume: VolumeId,
        load: &Load,
        old: &BTreeMap<StripeId, StripeRecord>,
    ) -> bool {
        let placement = self.session.placement();
        if self.avoided.all(&placement).is_empty() {
            return true;
        }
        let now = self.placer.width(volume, load.length);
        let volume = placement.volume(volume);
        let best = volume.and_then(|volume| volume.stripe_width(usize::MAX, load.length));
        let rank = |width: Width| (width.parity, width.data);
        let stripes = load.copies.iter().filter_map(|copied| old.get(&copied.stripe));
        now == best || stripes.map(|stripe| rank(stripe.width)).min() < now.map(rank)
    }

    /// Reads what a new stripe is made of.
    ///
    /// # Errors
    ///
    /// The stripes that cannot be read.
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

    /// Has a new stripe take the place of what it was made of.
    async fn replace(
        &self,
        volume: VolumeId,
        load: Load,
        payload: Bytes,
    ) -> Result<(), RewriteError> {
        let Load { pieces, .. } = load;
        let hints: Vec<StripePiece> = pieces.iter().map(|moved| moved.piece).collect();
        // While too few servers are up, others need them more.
        let placing = timeout(PLACE_TIMEOUT, self.placer.place(volume, &payload, &hints));
        let placed = placing.await.unwrap_or(Err(Errno::Io)).map_err(RewriteError::NotTaken)?;
        let stripe = StripeRecord::clone(&placed.record);
        let id = stripe.id;
        let moves = Relocate { stripe, epochs: placed.epochs, pieces };
        let moved = self.session.mutate(self.session.id(), Op::Relocate(moves)).await;
        self.session.stripe_done(id);
        match moved {
            Ok(Reply::Relocated { pieces }) => {
                log::debug!("stripe {id} has taken over {pieces} of {} pieces", hints.len());
                Ok(())
            }
            Ok(_) => Err(RewriteError::NotTaken(Errno::Io)),
            Err(errno) => Err(RewriteError::NotTaken(errno)),
        }
    }
}

/// How many times as long as it takes to tidy that up the janitor rests then.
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
