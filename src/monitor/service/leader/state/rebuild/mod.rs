//! Plans which lost shards are rebuilt, where and when, and which shards move from full servers to
//! emptier ones.

mod balance;
mod crowds;
mod plan;
mod stalls;
#[cfg(test)]
mod tests;

pub(crate) use self::plan::{Look, Plan};
pub(crate) use self::stalls::Stall;
use crate::types::limits::STRIPE_BYTES_MAX;
use crate::types::{ShardIndex, StripeRecord};

/// The free space that a destination server must keep, because several shards may arrive at once.
const ROOM_KEPT: u64 = 2 * STRIPE_BYTES_MAX as u64;

/// The indexes of a stripe's shards.
fn indexes(stripe: &StripeRecord) -> impl Iterator<Item = ShardIndex> + use<> {
    (0..=u8::MAX).map(ShardIndex).take(stripe.shards.len())
}
