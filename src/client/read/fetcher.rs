//! Fetches blocks of a shard from its server, or decodes them from the other shards.
//!
//! The server that has the blocks is asked first. If it returns an error, sends damaged blocks, or
//! is slow while the other servers reply, the fetcher also reads the same blocks from the other
//! shards and decodes them. The first successful result is used. If the server sent no reply at all
//! in that time, later reads do not wait for it for a while. Every block that arrives is verified
//! against the checksum that its writer computed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};

use crate::mutex::Mutex;
use crate::net::avoided::Avoided;
use crate::net::in_flight::InFlight;
use crate::net::latency::Latency;
use crate::net::link::{ShardError, Shards};
use crate::session::Session;
use okapifs_protocol::codec::{checksum, erasure};
use okapifs_protocol::types::{
    ServerEntry, ServerId, ServerState, ShardIndex, StripeId, StripeRecord,
};
use okapifs_protocol::wire::shards::{Refusal, ShardId};

/// How long reads avoid waiting for a server that was silent.
const LATE_SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a read that waits for a late server checks whether the other servers are faster.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unreadable(pub(crate) StripeId);

/// Consecutive blocks of one shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) index: ShardIndex,
    pub(crate) first: u32,
    pub(crate) count: u32,
}

pub(crate) struct Fetcher {
    session: Arc<Session>,
    shards: Arc<dyn Shards>,
    avoided: Arc<Avoided>,
    latency: Mutex<Latency>,
    in_flight: InFlight,
    /// Shards that have damaged blocks.
    damaged: Mutex<HashSet<ShardId>>,
    /// Servers that were silent while others replied, with the time until which reads do not wait
    /// for them.
    late: Mutex<HashMap<ServerId, Duration>>,
    /// Stripes with a shard that has moved since the extent map was fetched.
    outdated: Mutex<HashSet<StripeId>>,
    /// When a server last answered that it was still starting.
    postponed_at: Mutex<Option<Duration>>,
}

impl Fetcher {
    pub(crate) fn new(
        session: Arc<Session>,
        shards: Arc<dyn Shards>,
        avoided: Arc<Avoided>,
    ) -> Self {
        let (latency, in_flight, damaged, late, outdated, postponed_at) = Default::default();
        Self { session, shards, avoided, latency, in_flight, damaged, late, outdated, postponed_at }
    }

    /// Returns true if a server has postponed a read within this time, because it is still scanning
    /// its packs. A server whose scan stalls is declared down, and no longer counts.
    pub(crate) fn was_postponed_within(&self, time: Duration) -> bool {
        self.postponed_at.lock().is_some_and(|at| self.session.monotonic() < at + time)
    }

    /// Returns true if one of these stripes was found to have moved since the last call. The caller
    /// should then fetch the extent map again, because until it does, reads of the stripe need
    /// decoding.
    pub(crate) fn have_moved(&self, stripes: &[StripeId]) -> bool {
        let mut outdated = self.outdated.lock();
        let before = outdated.len();
        outdated.retain(|stripe| !stripes.contains(stripe));
        outdated.len() < before
    }

    /// Fetches blocks of a data shard, directly or by decoding.
    ///
    /// If several shards are damaged in different blocks, a range that cannot be read as a whole
    /// can still be read in parts. Blocks at the same position in all shards are encoded together,
    /// and any `k` good ones are enough.
    pub(crate) async fn fetch(
        &self,
        stripe: &StripeRecord,
        span: Span,
    ) -> Result<Bytes, Unreadable> {
        let mut all = Vec::new();
        let mut left = vec![span];
        while let Some(part @ Span { first, count, .. }) = left.pop() {
            match self.fetch_hedged(stripe, part).await {
                Ok(blocks) if count == span.count => return Ok(blocks),
                Ok(blocks) => all.extend_from_slice(&blocks),
                Err(error) if count == 1 || !self.is_damaged(stripe.id) => return Err(error),
                Err(_) => {
                    let half = count / 2;
                    left.push(Span { first: first + half, count: count - half, ..part });
                    left.push(Span { count: half, ..part });
                }
            }
        }
        Ok(all.into())
    }

    async fn fetch_hedged(&self, stripe: &StripeRecord, span: Span) -> Result<Bytes, Unreadable> {
        let (index, unreadable) = (span.index, Unreadable(stripe.id));
        let direct = async { self.get(stripe, span).await.map_err(|_| unreadable) };
        let decoded = self.decode(stripe, span, None);
        if !self.is_well(stripe, index) {
            let late = tokio::time::sleep(self.latency.lock().hedge_after());
            return either(decoded, direct, late).await.map(|(blocks, _)| blocks);
        }
        let since = self.session.monotonic();
        let (blocks, was_late) =
            either(direct, decoded, self.is_straggler(stripe, index, since)).await?;
        let server = server_of(stripe, index);
        if was_late && self.in_flight.is_silent(server, since) {
            self.late.lock().insert(server, self.session.monotonic() + LATE_SERVER_TIMEOUT);
        }
        Ok(blocks)
    }

    /// Fetches blocks of a data shard without using any data from the shard `suspect`.
    pub(crate) async fn fetch_without(
        &self,
        stripe: &StripeRecord,
        span: Span,
        suspect: ShardIndex,
    ) -> Result<Bytes, Unreadable> {
        let decoded = self.decode(stripe, span, Some(suspect));
        if span.index == suspect {
            return decoded.await;
        }
        let direct = async { self.get(stripe, span).await.map_err(|_| Unreadable(stripe.id)) };
        let late = self.is_straggler(stripe, span.index, self.session.monotonic());
        either(direct, decoded, late).await.map(|(blocks, _)| blocks)
    }

    /// Resolves when decoding the shard is likely to be faster than waiting for its server, which
    /// was asked at `since`.
    async fn is_straggler(&self, stripe: &StripeRecord, index: ShardIndex, since: Duration) {
        let late_after = self.latency.lock().hedge_after();
        tokio::time::sleep(late_after).await;
        let server = server_of(stripe, index);
        while self.is_well(stripe, index) && !self.should_hedge(server, since) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns true if a late read, sent at `since`, should also go to other servers.
    fn should_hedge(&self, server: ServerId, since: Duration) -> bool {
        let (now, latency) = (self.session.monotonic(), self.latency.lock());
        let (pause_max, wait_max) = (latency.hedge_after(), latency.hedge_sender_after());
        drop(latency);
        let received = self.shards.progress(server).received.filter(|_| now < since + wait_max);
        let is_arriving = received.is_some_and(|at| at.elapsed() < pause_max);
        !is_arriving && self.in_flight.is_straggler(server, since, now)
    }

    /// Decodes blocks of one data shard from the same blocks of the others.
    async fn decode(
        &self,
        stripe: &StripeRecord,
        span: Span,
        suspect: Option<ShardIndex>,
    ) -> Result<Bytes, Unreadable> {
        let needed = usize::from(stripe.width.data);
        let mut others: Vec<ShardIndex> = (0..stripe.shards.len())
            .map(|index| ShardIndex(u8::try_from(index).expect("at most 40 shards")))
            .filter(|index| *index != span.index && Some(*index) != suspect)
            .collect();
        // Shards are taken from the end of the list, so healthy servers are asked first.
        others.sort_by_key(|index| self.is_well(stripe, *index));
        let mut shards: Vec<Option<Vec<u8>>> = vec![None; stripe.shards.len()];
        let mut present = 0;
        let mut asked = others.split_off(others.len().saturating_sub(needed));
        let get = |index| async move { (index, self.get(stripe, Span { index, ..span }).await) };
        let mut gets: FuturesUnordered<_> = asked.iter().copied().map(get).collect();
        let (since, hedge_after) =
            (self.session.monotonic(), self.latency.lock().hedge_after() * 2);
        while present < needed {
            if present + gets.len() + others.len() < needed {
                // Even the pending replies would not be enough. Do not wait for them: the stripe
                // may be gone while one server hangs.
                return Err(Unreadable(stripe.id));
            }
            let asks_another = tokio::select! {
                got = gets.next() => {
                    let (index, got) = got.ok_or(Unreadable(stripe.id))?;
                    asked.retain(|asked| *asked != index);
                    shards[usize::from(index.0)] = got.ok().map(|blocks| blocks.to_vec());
                    let is_here = shards[usize::from(index.0)].is_some();
                    present += usize::from(is_here);
                    !is_here
                }
                () = tokio::time::sleep(hedge_after), if !others.is_empty() => {
                    asked.iter().any(|index| self.should_hedge(server_of(stripe, *index), since))
                }
            };
            if asks_another && let Some(another) = others.pop() {
                asked.push(another);
                gets.push(get(another));
            }
        }
        erasure::reconstruct(stripe.width, &mut shards).map_err(|_| Unreadable(stripe.id))?;
        let decoded = shards[usize::from(span.index.0)].take();
        decoded.map(Bytes::from).ok_or(Unreadable(stripe.id))
    }

    /// Fetches blocks of one shard from its server and verifies their checksums.
    async fn get(&self, stripe: &StripeRecord, span: Span) -> Result<Bytes, ShardError> {
        let Span { index, first, count } = span;
        let shard = ShardId { stripe: stripe.id, index };
        let server = server_of(stripe, index);
        let since = self.session.monotonic();
        let call = self.in_flight.call(server, since);
        let got = self.shards.get(server, shard, first, count).await;
        let now = self.session.monotonic();
        if matches!(got, Ok(_) | Err(ShardError::Refused(_))) {
            call.answered(now);
        }
        let is_known = || self.session.placement().servers.iter().any(|entry| entry.id == server);
        if got == Err(ShardError::Refused(Refusal::NotFound)) || got.is_err() && !is_known() {
            self.outdated.lock().insert(stripe.id);
        }
        if got == Err(ShardError::Refused(Refusal::Damaged)) {
            self.damaged.lock().insert(shard);
        }
        let is_up = |entry: &ServerEntry| entry.id == server && entry.state == ServerState::Up;
        if got == Err(ShardError::Refused(Refusal::NoLeader))
            && self.session.placement().servers.iter().any(is_up)
        {
            *self.postponed_at.lock() = Some(now);
        }
        let (checksums, blocks) = got?;
        self.latency.lock().record(now.saturating_sub(since));
        let damaged = checksum::damaged_blocks(stripe.id, index, first, &blocks, &checksums);
        if damaged.is_empty() {
            return Ok(blocks);
        }
        self.complain(shard, server, &damaged);
        Err(ShardError::Damaged)
    }

    fn complain(&self, shard: ShardId, server: ServerId, blocks: &[u32]) {
        if self.damaged.lock().insert(shard) {
            let (stripe, index) = (shard.stripe, shard.index);
            log::error!(
                "stripe {stripe}: blocks {blocks:?} of shard {index} on server {server} are damaged; their \
                 data is decoded from the other shards"
            );
        }
    }

    /// Reports a shard whose blocks have valid checksums but invalid authentication tags.
    pub(crate) fn accuse(&self, stripe: &StripeRecord, index: ShardIndex) {
        if self.damaged.lock().insert(ShardId { stripe: stripe.id, index }) {
            let (id, server) = (stripe.id, server_of(stripe, index));
            log::error!(
                "stripe {id}: server {server} has changed shard {index}, which is decoded from the others: drain that server"
            );
        }
    }

    fn is_damaged(&self, stripe: StripeId) -> bool {
        self.damaged.lock().iter().any(|shard| shard.stripe == stripe)
    }

    fn is_well(&self, stripe: &StripeRecord, index: ShardIndex) -> bool {
        let server = server_of(stripe, index);
        let placement = self.session.placement();
        let entry = placement.servers.iter().find(|entry| entry.id == server);
        let late =
            self.late.lock().get(&server).is_some_and(|until| self.session.monotonic() < *until);
        !late
            && entry.is_some_and(|entry| entry.state == ServerState::Up)
            && !self.avoided.contains(server, &placement)
    }
}

fn server_of(stripe: &StripeRecord, index: ShardIndex) -> ServerId {
    stripe.shards[usize::from(index.0)].server
}

/// Runs `first`, and starts `second` if `first` fails or `late` resolves. Returns the first
/// successful result, and whether `first` was still running at that time. If both fail, returns the
/// error from `second`.
async fn either<T, E>(
    first: impl Future<Output = Result<T, E>>,
    second: impl Future<Output = Result<T, E>>,
    late: impl Future<Output = ()>,
) -> Result<(T, bool), E> {
    tokio::pin!(first, second);
    tokio::select! {
        result = &mut first => match result {
            Ok(found) => return Ok((found, false)),
            Err(_) => return second.await.map(|found| (found, false)),
        },
        () = late => {}
    }
    tokio::select! {
        result = &mut first => match result {
            Ok(found) => Ok((found, false)),
            Err(_) => second.await.map(|found| (found, false)),
        },
        result = &mut second => match result {
            Ok(found) => Ok((found, true)),
            Err(error) => first.await.map(|found| (found, false)).map_err(|_| error),
        },
    }
}
