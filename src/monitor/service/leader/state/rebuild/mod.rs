//! Plans which lost shards are rebuilt, where and when, and which shards move from full servers to
//! emptier ones, or from fast servers down to main servers.

mod balance;
mod budget;
mod crowds;
mod descent;
mod placeless;
mod plan;
mod stalls;
#[cfg(test)]
mod tests;

pub(crate) use self::budget::Writers;
pub(crate) use self::placeless::Shortfall;
pub(crate) use self::plan::{Look, Plan};
pub(crate) use self::stalls::Stall;
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::{ShardIndex, StripeRecord, scale};
use okapifs_protocol::wire::servers::Usage;

/// The maximum number of orders sent to a server at a time, and pending per server on average.
const ORDERS_EACH: usize = 256;
/// The limit on the bytes of shards in pending orders, per server on average.
const BYTES_EACH: u64 = 128 << 20;
/// The maximum number of stripes that one step of a walk examines.
const LOOKED_AT_MAX: usize = 20_000;

/// Returns the free space that a destination keeps, so that the janitor can still compact stripes.
fn room_kept() -> u64 {
    scale::bytes(2 * STRIPE_BYTES_MAX as u64)
}

/// Returns true if a server with this usage has enough free space for a lost shard of this size.
pub(super) fn has_space_to_rebuild(usage: Usage, bytes: u64) -> bool {
    usage.free_bytes() >= bytes + room_kept()
}

/// The indexes of a stripe's shards.
fn indexes(stripe: &StripeRecord) -> impl Iterator<Item = ShardIndex> + use<> {
    (0..=u8::MAX).map(ShardIndex).take(stripe.shards.len())
}
