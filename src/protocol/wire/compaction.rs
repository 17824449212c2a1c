//! Messages for compaction: the work that the leader assigns to the janitor, and the janitor's
//! results.
//!
//! Stripes are immutable, so data keeps the layout in which it was written. A once-full stripe may
//! be half dead, a stripe written while a server was away is narrow, and a file that was changed in
//! many places is fragmented. Neither mounts nor servers repair that. The janitor does, as an
//! ordinary client without a mount:
//!
//! ```text
//!   janitor                                        leader
//!     │ Compaction ──────────────────────────────▶ │ continues its scan of the stripes
//!     │ ◀──── a portion of extents to rewrite      │
//!     │ reads them and writes new stripes          │
//!     │ Relocate ────────────────────────────────▶ │ maps switch to the new stripes; old ones die
//! ```
//!
//! Relocation changes only the location of data. It does not change a file's version, MD5 or times,
//! or invalidate any client's cache, so it needs no grant and recalls no lease. Data that was
//! overwritten in the meantime is not moved.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use crate::types::limits::BLOCK;
use crate::types::{
    Epoch, Extent, Ino, StripeId, StripePiece, StripeRecord, VolumeEntry, VolumeId,
};

/// A batch of extents for the janitor to rewrite together.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Portion {
    pub volume: VolumeId,
    /// Each extent with its file's inode number, which is [marked](Ino::past) if only snapshots
    /// hold the extent.
    pub extents: Vec<(Ino, Extent)>,
    /// The stripes that contain the extents, in ascending order and without duplicates.
    pub stripes: Vec<StripeRecord>,
    /// Data is at risk or the servers are running out of space, so the janitor should not slow down
    /// for clients.
    pub is_urgent: bool,
    /// Programs are reading or writing, so the janitor should slow down unless the work is urgent.
    pub is_busy: bool,
}

/// Sums these extents for each stripe, in whole blocks.
pub fn live_bytes(extents: &[(Ino, Extent)]) -> BTreeMap<StripeId, u64> {
    let mut sums = BTreeMap::new();
    for (_, extent) in extents {
        *sums.entry(extent.stripe).or_default() += u64::from(extent.length.next_multiple_of(BLOCK));
    }
    sums
}

/// Returns true if a stripe with this many `live` bytes is worth compacting on full servers: an
/// eighth of it is dead, or its volume's parity was lowered. A portion does not name its purpose,
/// so the leader and the janitor both apply this rule.
pub fn is_worth_the_reserve(stripe: &StripeRecord, live: u64, volume: &VolumeEntry) -> bool {
    8 * live <= 7 * u64::from(stripe.content_bytes()) || stripe.width.parity > volume.width.parity
}

/// See [`Op::Relocate`](super::mutations::Op::Relocate).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Relocate {
    /// The stripe; its id is from a range leased to the session.
    pub stripe: StripeRecord,
    /// The epoch at which each server acknowledged its shard, by shard index.
    pub epochs: Vec<Epoch>,
    /// The pieces, at least 1, at most `STRIPE_PIECES_MAX`.
    pub pieces: Vec<Moved>,
}

/// One piece of the new stripe. It becomes a single extent, unless the extents that it replaces
/// belong to different snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Moved {
    /// The file and byte range. The inode number is marked as it was in the portion.
    pub piece: StripePiece,
    /// The extents that the piece replaces, exactly as the leader sent them. They are contiguous in
    /// the file, and together they cover the piece.
    pub replaces: Vec<Extent>,
}
