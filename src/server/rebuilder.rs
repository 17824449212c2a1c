//! Rebuilds shards from the surviving shards of their stripes.
//!
//! Each heartbeat reply lists the shards that the monitors want this server to rebuild. It rebuilds
//! a few at a time, the urgent ones first. It reads the rest of the stripe from the other servers
//! and verifies it, computes the shard, checks the result against the stripe's record, and stores
//! it like any put. The next heartbeat reports the result.
//!
//! **Priority.** A stripe that cannot lose another shard justifies any slowdown of clients, and no
//! other rebuild starts while there are such stripes. All other rebuilds yield to clients
//! ([`throttle`](super::throttle)), both here and on the servers that are read from.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::shared::Shared;
use super::sources::Sources;
use okapifs_protocol::codec::rebuild::{is_whole, rebuild, rebuild_damaged};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::{ServerId, ShardIndex};
use okapifs_protocol::wire::servers::{Restore, Restores};
use okapifs_protocol::wire::shards::{ShardId, Verdict};
use okapifs_runtime::sometimes;
use okapifs_runtime::system::panics;
use okapifs_runtime::task::{self, JoinSet};
use okapifs_runtime::wait;

/// The number of concurrent rebuilds at each priority, urgent and normal.
const WORKERS: usize = 4;
/// If no source replies for this long, an additional one is asked.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(20);
const UNWANTED: &str = "it is no longer needed";
/// With fewer orders left than this, the server reports its results at once to get more orders.
const ORDERS_MIN: usize = 16;

/// A shard image that was read, and may be damaged.
struct Found {
    image: Bytes,
    is_whole: bool,
}

/// Rebuilds shards in the background, until it is dropped.
pub(super) struct Rebuilder {
    inner: Arc<Inner>,
    _workers: JoinSet<()>,
}

struct Inner {
    shared: Arc<Shared>,
    sources: Sources,
    state: Mutex<State>,
    /// Notified when new orders arrive, and when an urgent order is taken, since it may be the
    /// last.
    ordered: Notify,
    /// Notified when results should be reported early.
    news: Notify,
}

#[derive(Default)]
struct State {
    /// All shards that the monitors currently want rebuilt.
    ordered: BTreeSet<ShardId>,
    /// The orders that have not been started, each with the number of the message that first had
    /// it.
    wanted: BTreeMap<ShardId, (u64, Restore)>,
    messages: u64,
    /// The rebuilds in progress, each with a flag that is true if it runs as urgent.
    working: BTreeSet<(ShardId, bool)>,
    made: Vec<ShardId>,
    failed: Vec<ShardId>,
}

impl Rebuilder {
    pub(super) fn start(shared: Arc<Shared>, credentials: Credentials) -> Self {
        let inner = Arc::new(Inner {
            shared,
            sources: Sources::new(credentials),
            state: Mutex::default(),
            ordered: Notify::new(),
            news: Notify::new(),
        });
        let mut workers = JoinSet::new();
        for _ in 0..WORKERS {
            // Each priority has its own workers, so throttled rebuilds never block urgent ones.
            workers.spawn(Arc::clone(&inner).work(true));
            workers.spawn(Arc::clone(&inner).work(false));
        }
        Self { inner, _workers: workers }
    }

    /// Replaces all current orders.
    pub(super) fn order(&self, restores: Restores) {
        let Restores { shards, sources, tickets } = restores;
        self.inner.sources.learn(sources, &tickets);
        let mut state = self.inner.state.lock();
        state.ordered = shards.iter().map(Restore::shard).collect();
        state.messages += 1;
        let arrival =
            |shard: ShardId| state.wanted.get(&shard).map_or(state.messages, |(first, _)| *first);
        let wanted = shards.into_iter().map(|it| (it.shard(), (arrival(it.shard()), it)));
        // If a throttled rebuild becomes urgent, a second rebuild of that shard starts at once.
        let is_new = |(shard, (_, rebuild)): &(ShardId, (u64, Restore))| {
            !state.working.contains(&(*shard, rebuild.urgent))
        };
        state.wanted = wanted.filter(is_new).collect();
        if !state.wanted.is_empty() {
            self.inner.ordered.notify_waiters();
        }
    }

    /// Returns the successful and the failed rebuilds since the last call.
    pub(super) fn take_done(&self) -> (Vec<ShardId>, Vec<ShardId>) {
        let mut state = self.inner.state.lock();
        (std::mem::take(&mut state.made), std::mem::take(&mut state.failed))
    }

    /// Resolves when there are results that should be reported early.
    pub(super) async fn has_news(&self) {
        self.inner.news.notified().await;
    }
}

impl State {
    /// Takes the next order of the given priority. Normal orders wait while any urgent one is
    /// queued.
    fn take(&mut self, urgent: bool) -> Option<Restore> {
        // The order of arrival keeps a drain's old stripes from overtaking newer ones for days.
        let next = self.wanted.values().min_by_key(|(arrival, it)| (!it.urgent, *arrival));
        let shard = next.filter(|(_, rebuild)| rebuild.urgent == urgent)?.1.shard();
        self.working.insert((shard, urgent));
        self.wanted.remove(&shard).map(|(_, rebuild)| rebuild)
    }
}

impl Inner {
    /// Runs a worker that rebuilds either only urgent shards or only normal ones.
    async fn work(self: Arc<Self>, urgent: bool) {
        loop {
            let next = self.next(urgent).await;
            let shard = next.shard();
            let made = self.make(&next).await;
            if let Err(why) = &made {
                log::warn!(
                    "shard {} of stripe {} cannot be rebuilt now: {why}",
                    shard.index,
                    shard.stripe
                );
            }
            let is_scarce = {
                let mut state = self.state.lock();
                state.working.remove(&(shard, urgent));
                let done = if made.is_ok() { &mut state.made } else { &mut state.failed };
                done.push(shard);
                state.wanted.len() < ORDERS_MIN
            };
            if is_scarce {
                self.news.notify_one();
            }
        }
    }

    /// Waits for the next order of the given priority. Normal orders wait for queued urgent ones.
    async fn next(&self, urgent: bool) -> Restore {
        let rebuild = wait::until(&self.ordered, || self.state.lock().take(urgent)).await;
        if urgent {
            self.ordered.notify_waiters();
        }
        rebuild
    }

    async fn make(self: &Arc<Self>, wanted: &Restore) -> Result<(), String> {
        let (shard, at) = (wanted.shard(), usize::from(wanted.index.0));
        let hash = wanted.stripe.shards.get(at).ok_or("the stripe has no such shard")?.hash;
        let store = Arc::clone(&self.shared);
        let verdict = blocking(move || store.store.verify(shard, true)).await?;
        if verdict == (Verdict::Present { hash }) {
            return Ok(());
        }
        let image = match self.copied(wanted).await {
            Some(image) => image,
            None => self.computed(wanted).await?,
        };
        self.shared.throttle.run(wanted.urgent, self.put(wanted, image)).await
    }

    /// Stores a rebuilt shard, unless its order was withdrawn while the rebuild was throttled.
    async fn put(&self, wanted: &Restore, image: Bytes) -> Result<(), String> {
        sometimes!("a shard is rebuilt");
        let shard = wanted.shard();
        if !self.is_wanted(wanted) {
            return Err(UNWANTED.to_owned());
        }
        self.shared.may_put().ok_or("the monitors are out of reach")?;
        let store = Arc::clone(&self.shared);
        let put = blocking(move || store.store.put(shard, &image)).await?;
        put.map(drop).map_err(|refusal| refusal.to_string())
    }

    /// Returns true if the order still stands. An urgent rebuild is never cancelled.
    fn is_wanted(&self, wanted: &Restore) -> bool {
        wanted.urgent || self.state.lock().ordered.contains(&wanted.shard())
    }

    /// Fetches the shard itself, if another server still has it intact.
    async fn copied(self: &Arc<Self>, wanted: &Restore) -> Option<Bytes> {
        let is_there = wanted.readable.contains(&wanted.index);
        let found = if is_there { self.image(wanted, wanted.index).await } else { return None };
        let found = found.inspect_err(|why| log::debug!("it cannot be copied: {why}")).ok()?;
        found.is_whole.then_some(found.image)
    }

    /// Computes the shard from as many of the stripe's other shards as necessary.
    async fn computed(self: &Arc<Self>, wanted: &Restore) -> Result<Bytes, String> {
        let mut others = wanted.readable.iter().copied().filter(|index| *index != wanted.index);
        let image_of = |index| self.image(wanted, index);
        let mut reads: FuturesUnordered<_> =
            others.by_ref().take(wanted.stripe.width.data.into()).map(image_of).collect();
        let (mut images, mut damaged) = (Vec::new(), Vec::new());
        while images.len() < usize::from(wanted.stripe.width.data) {
            match tokio::time::timeout(SOURCE_TIMEOUT, reads.next()).await {
                Ok(None) => break,
                Ok(Some(Ok(Found { image, is_whole: true }))) => images.push(image),
                Ok(Some(Ok(Found { image, .. }))) => {
                    damaged.push(image);
                    reads.extend(others.next().map(image_of));
                }
                Ok(Some(Err(why))) => {
                    log::debug!("a shard of stripe {} cannot be read: {why}", wanted.stripe.id);
                    reads.extend(others.next().map(image_of));
                }
                // The source may be throttled, in which case only waiting helps, or its disk may
                // hang.
                Err(_) if self.is_wanted(wanted) => reads.extend(others.next().map(image_of)),
                Err(_) => return Err(UNWANTED.to_owned()),
            }
        }
        let (stripe, index) = (wanted.stripe.clone(), wanted.index);
        let is_enough = images.len() == usize::from(stripe.width.data);
        if !is_enough && !damaged.is_empty() {
            // The damaged shard itself may still have the blocks that the others lack.
            let own = image_of(index).await.map(|found| found.image);
            images.extend(damaged.into_iter().chain(own));
        }
        let made = blocking(move || {
            let made = match is_enough {
                true => rebuild(&stripe, index, &images),
                false => rebuild_damaged(&stripe, index, &images),
            };
            made.map(|made| made.bytes())
        });
        let made = self.shared.throttle.run(wanted.urgent, made).await?;
        made.map_err(|error| error.to_string())
    }

    /// Reads one shard of the stripe from the server that stores it.
    async fn image(self: &Arc<Self>, wanted: &Restore, index: ShardIndex) -> Result<Found, String> {
        let shard = ShardId { stripe: wanted.stripe.id, index };
        let place = wanted.stripe.shards.get(usize::from(index.0)).ok_or("there is none")?;
        let image = if self.is_here(place.server) {
            let store = Arc::clone(&self.shared);
            let read = blocking(move || store.store.remains(shard));
            let read = self.shared.throttle.run(wanted.urgent, read).await?;
            read.map_err(|refusal| refusal.to_string())?
        } else {
            let incarnation = self.shared.store.identity().incarnation;
            self.sources.image(place.server, shard, incarnation, wanted.urgent).await?
        };
        let (hash, checked) = (place.hash, image.clone());
        let is_whole = blocking(move || is_whole(&checked, hash));
        let is_whole = self.shared.throttle.run(wanted.urgent, is_whole).await?;
        if !is_whole {
            log::debug!("shard {index} of {} on server {} is damaged", shard.stripe, place.server);
        }
        Ok(Found { image, is_whole })
    }

    fn is_here(&self, server: ServerId) -> bool {
        self.shared.standing.read().is_some_and(|standing| standing.member.server == server)
    }
}

/// Runs CPU-heavy work or disk I/O on a blocking thread, so that it delays no other task.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let done = task::blocking(|| panics::contain(work)).await;
    done.ok().flatten().ok_or_else(|| "the server panicked; see its log".to_owned())
}
