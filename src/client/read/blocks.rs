//! Reads blocks of stripes through the block cache, and fetches missing blocks from the servers.
//!
//! Stripes never change, so a cached block is always valid. Only the extent map that pointed to it
//! can become stale. Blocks that a sequential reader will need next are prefetched into the cache,
//! and a read that reaches them early waits for the prefetch.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;

use super::core::cache::{Cache, Capacity, Part, Shard};
use super::core::plan::{ShardRange, shard_ranges};
use super::core::runs;
use super::decryptor::Decryptor;
use super::fetcher::{Fetcher, Span, Unreadable};
use crate::content::layers::{Segment, Source};
use crate::mutex::Mutex;
use crate::net::avoided::Avoided;
use crate::net::link::Shards;
use crate::session::Session;
use okapifs_protocol::types::StripeRecord;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_runtime::task;
use okapifs_runtime::wait;

/// Authentication tags may use an additional 1/`TAGS_PART` of the cache size, which covers 4 GiB of
/// data.
const TAGS_PART: u64 = 6;
const CONCURRENT_PREFETCHES: usize = 32;
/// After this long without a read, the blocks left behind by sequential readers are freed. A media
/// player that refills its buffer periodically reads again sooner than this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The alignment of a prefetch's start and end, in blocks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    Block = 1,
    /// 256 KiB.
    Chunk = 64,
}

/// Blocks that readers wait for, and that must therefore be passed to [`Blocks::prefetch`].
pub(super) struct ReservedRun {
    stripe: Arc<StripeRecord>,
    shard: Shard,
    blocks: Range<u32>,
}

impl ReservedRun {
    pub(super) fn bytes(&self) -> u64 {
        ((self.blocks.end - self.blocks.start) * BLOCK).into()
    }
}

pub(crate) struct Blocks {
    pub(super) fetcher: Fetcher,
    decryptor: Decryptor,
    cache: Mutex<Cache>,
    /// Signalled when a prefetch completes or fails.
    prefetched: Notify,
    prefetching: Semaphore,
}

impl Blocks {
    /// Creates an empty cache that holds at most `cache_bytes`.
    pub(crate) fn new(
        session: Arc<Session>,
        shards: Arc<dyn Shards>,
        avoided: Arc<Avoided>,
        cache_bytes: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            decryptor: Decryptor::new(Arc::clone(&session), cache_bytes / TAGS_PART),
            fetcher: Fetcher::new(session, shards, avoided),
            cache: Mutex::new(Cache::new(cache_bytes)),
            prefetched: Notify::new(),
            prefetching: Semaphore::new(CONCURRENT_PREFETCHES),
        })
    }

    /// Runs forever, and frees cache memory whenever there are no reads.
    pub(crate) async fn give_back_idle(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            self.cache.lock().rest();
        }
    }

    /// Reads a part of a stripe's payload.
    pub(crate) async fn read(
        &self,
        stripe: &StripeRecord,
        offset: u32,
        length: u32,
    ) -> Result<Vec<Bytes>, Unreadable> {
        let ranges = shard_ranges(stripe, offset, length);
        let reads = join_all(ranges.iter().map(|range| self.read_range(stripe, range))).await;
        Ok(reads.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
    }

    /// Reads a part of a stripe's payload if all of it is cached.
    pub(crate) fn try_read(
        &self,
        stripe: &StripeRecord,
        offset: u32,
        length: u32,
    ) -> Option<Vec<Bytes>> {
        let ranges = shard_ranges(stripe, offset, length);
        let mut cache = self.cache.lock();
        let mut all = Vec::new();
        for range in &ranges {
            let parts = cache.parts((stripe.id, range.index), &blocks_of(range));
            let here = parts.into_iter().map(|part| match part {
                Part::Here(bytes) => Some(bytes),
                Part::Coming | Part::Missing(_) => None,
            });
            all.extend(trim(here.collect::<Option<Vec<Bytes>>>()?, range));
        }
        for range in &ranges {
            cache.read((stripe.id, range.index), &blocks_of(range));
        }
        Some(all)
    }

    /// Caches the unencrypted payload of a stripe that this mount has just committed.
    pub(crate) fn insert(&self, stripe: &StripeRecord, mut payload: &[u8]) {
        let length = u32::try_from(payload.len()).expect("a stripe is short");
        for range in shard_ranges(stripe, 0, length) {
            // Copy the blocks, because the payload may be part of a much larger buffer.
            let mut blocks = vec![0; (range.count * BLOCK) as usize];
            let (part, rest) = payload.split_at(range.length as usize);
            blocks[..part.len()].copy_from_slice(part);
            self.cache.lock().arrived((stripe.id, range.index), range.first, blocks.into());
            payload = rest;
        }
    }

    pub(crate) fn capacity(&self) -> Capacity {
        self.cache.lock().capacity()
    }

    /// Returns true if the first block of a run is neither cached nor being prefetched.
    pub(super) fn lacks(&self, run: &Segment) -> bool {
        let Source::Stripe(stripe, offset) = &run.source else { return false };
        let first = shard_ranges(stripe, *offset, 1)[0];
        let parts = self.cache.lock().parts((stripe.id, first.index), &blocks_of(&first));
        matches!(parts[..], [Part::Missing(_)])
    }

    /// Reserves the blocks of these runs that are neither cached nor being prefetched, rounded to
    /// whole units.
    pub(super) fn reserve(&self, runs: &[Segment], unit: Unit) -> Vec<ReservedRun> {
        let (mut reserved, unit) = (Vec::new(), unit as u32);
        for (stripe, bytes) in runs::cover(runs) {
            let shard_end = stripe.width.shard_bytes(stripe.length) / BLOCK;
            for range in shard_ranges(stripe, bytes.start, bytes.end - bytes.start) {
                let shard = (stripe.id, range.index);
                let first = range.first / unit * unit;
                let end = (range.first + range.count).next_multiple_of(unit).min(shard_end);
                while let Some(blocks) = self.cache.lock().reserve(shard, &(first..end)) {
                    reserved.push(ReservedRun { stripe: Arc::clone(stripe), shard, blocks });
                }
            }
        }
        reserved
    }

    /// Starts fetching blocks into the cache. The caller may ignore the result, because the read
    /// that needs the blocks will find any error again.
    pub(super) fn prefetch(
        self: &Arc<Self>,
        run: ReservedRun,
    ) -> JoinHandle<Result<(), Unreadable>> {
        let this = Arc::clone(self);
        task::spawn(async move {
            // The semaphore is never closed.
            let _permit = this.prefetching.acquire().await.ok();
            let fetched = this.fetch(&run.stripe, run.shard, &run.blocks).await;
            if fetched.is_err() {
                this.cache.lock().failed(run.shard, run.blocks.start);
            }
            this.prefetched.notify_waiters();
            fetched.map(drop)
        })
    }

    async fn read_range(
        &self,
        stripe: &StripeRecord,
        range: &ShardRange,
    ) -> Result<Vec<Bytes>, Unreadable> {
        let shard = (stripe.id, range.index);
        let reads = self.parts(shard, &blocks_of(range)).await.into_iter().map(|part| async {
            match part {
                Part::Here(bytes) => Ok(bytes),
                Part::Missing(missing) => self.fetch(stripe, shard, &missing).await,
                Part::Coming => unreachable!("it was waited for"),
            }
        });
        let parts: Result<Vec<Bytes>, Unreadable> = join_all(reads).await.into_iter().collect();
        let parts = parts?;
        self.cache.lock().read(shard, &blocks_of(range));
        Ok(trim(parts, range))
    }

    /// Returns the cached and missing parts of a block range, after waiting for any prefetch of it.
    async fn parts(&self, shard: Shard, blocks: &Range<u32>) -> Vec<Part> {
        let parts = || Some(self.cache.lock().parts(shard, blocks));
        wait::until(&self.prefetched, || parts().filter(|it| !it.contains(&Part::Coming))).await
    }

    async fn fetch(
        &self,
        stripe: &StripeRecord,
        shard: Shard,
        blocks: &Range<u32>,
    ) -> Result<Bytes, Unreadable> {
        let span = Span { index: shard.1, first: blocks.start, count: blocks.end - blocks.start };
        let fetched = match stripe.codec.seal() {
            None => self.fetcher.fetch(stripe, span).await?,
            Some(seal) => self.decryptor.fetch(&self.fetcher, (stripe, seal), span).await?,
        };
        self.cache.lock().arrived(shard, blocks.start, fetched.clone());
        Ok(fetched)
    }
}

fn blocks_of(range: &ShardRange) -> Range<u32> {
    range.first..range.first + range.count
}

fn trim(parts: Vec<Bytes>, range: &ShardRange) -> Vec<Bytes> {
    let (mut skip, mut left) = (range.skip as usize, range.length as usize);
    let mut wanted = Vec::with_capacity(parts.len());
    for part in parts {
        let from = skip.min(part.len());
        let to = part.len().min(from + left);
        if from < to {
            wanted.push(part.slice(from..to));
        }
        skip -= from;
        left -= to - from;
    }
    wanted
}
