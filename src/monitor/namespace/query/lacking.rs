//! Finds stripes with missing shards without scanning the healthy ones.
//!
//! Each server's shards (`R`) are sorted by stripe, and so is the set of shards that are known to
//! be lost. Merging these lists yields each affected stripe once and in order, from any starting
//! point.

use std::collections::BTreeSet;

use super::super::keys;
use super::super::records::Stripe;
use super::super::txn::{get, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{ServerId, ShardIndex, StripeId};
use okapifs_protocol::wire::shards::ShardId;

/// Shards that are known to be lost, each with the server that lost it. An entry does not count if
/// the stripe has since moved the shard to another server.
pub type Lost = BTreeSet<(ShardId, ServerId)>;

type Found = Result<StripeId, StoreError>;

/// Iterates in ascending order over the live stripes that any source yields.
pub(super) struct AllLacking<'a> {
    sources: Vec<Source<'a>>,
}

struct Source<'a> {
    next: Option<StripeId>,
    rest: Box<dyn Iterator<Item = Found> + 'a>,
}

impl<'a> AllLacking<'a> {
    /// Iterates over the stripes from `from` on that have a shard on one of these servers, or one
    /// of these lost shards on another server.
    pub(super) fn new(
        read: &'a dyn Read,
        servers: &'a BTreeSet<ServerId>,
        lost: &'a Lost,
        from: StripeId,
    ) -> Result<Self, StoreError> {
        let mut sources = vec![Source::new(lost_elsewhere(read, servers, lost, from))?];
        for &server in servers {
            let held = scan(read, &keys::shards_from(server, from));
            let held = held.map(|found| found.map(|((_, stripe), _)| stripe));
            sources.push(Source::new(held)?);
        }
        Ok(Self { sources })
    }

    fn step(&mut self) -> Result<Option<StripeId>, StoreError> {
        let Some(stripe) = self.sources.iter().filter_map(|source| source.next).min() else {
            return Ok(None);
        };
        for source in &mut self.sources {
            while source.next == Some(stripe) {
                source.step()?;
            }
        }
        Ok(Some(stripe))
    }
}

impl Iterator for AllLacking<'_> {
    type Item = Found;

    fn next(&mut self) -> Option<Self::Item> {
        self.step().transpose()
    }
}

impl<'a> Source<'a> {
    fn new(rest: impl Iterator<Item = Found> + 'a) -> Result<Self, StoreError> {
        let mut source = Self { next: None, rest: Box::new(rest) };
        source.step()?;
        Ok(source)
    }

    fn step(&mut self) -> Result<(), StoreError> {
        self.next = self.rest.next().transpose()?;
        Ok(())
    }
}

fn lost_elsewhere<'a>(
    read: &'a dyn Read,
    servers: &'a BTreeSet<ServerId>,
    lost: &'a Lost,
    from: StripeId,
) -> impl Iterator<Item = Found> + 'a {
    let elsewhere = move |(_, server): &&(ShardId, ServerId)| !servers.contains(server);
    let lacking = move |(shard, server): &(ShardId, ServerId)| {
        let holder = holder(read, *shard).transpose()?;
        holder.map(|named| (named == *server).then_some(shard.stripe)).transpose()
    };
    let from = ShardId { stripe: from, index: ShardIndex(0) };
    lost.range((from, ServerId(0))..).filter(elsewhere).filter_map(lacking)
}

/// Returns the shards that are still lost.
pub(crate) fn still_lost(read: &dyn Read, lost: &Lost) -> Result<Vec<ShardId>, StoreError> {
    let is_lost = |(shard, server): &(ShardId, ServerId)| {
        let holder = holder(read, *shard).transpose()?;
        holder.map(|named| (named == *server).then_some(*shard)).transpose()
    };
    lost.iter().filter_map(is_lost).collect()
}

/// Returns the server that should have a shard, or `None` if its stripe is not live.
fn holder(read: &dyn Read, shard: ShardId) -> Result<Option<ServerId>, StoreError> {
    let stripe = get(read, &keys::stripe(shard.stripe))?.filter(Stripe::is_live);
    Ok(stripe.and_then(|stripe| Some(stripe.record.shards.get(usize::from(shard.index.0))?.server)))
}
