//! Decisions, without the world: events, state and time go in, decisions come out.
//!
//! Nothing here, in [`write::core`](super::write::core) or in [`read::core`](super::read::core) waits, reads a clock
//! or opens a socket. Time is a [`std::time::Duration`] since the client started. Whoever carries a decision out is
//! outside of `core`.
//!
//! * [`metadata_cache`]: attributes, names and listings under shared leases.
//! * [`grant`]: what is held of a file, drawn.
//! * [`contact`], [`replay_plan`], [`losses`]: the recovery from a lost session.
//! * [`extent_map`], [`layers`]: where the bytes of a file are.
//! * [`slots`], [`ids`], [`credits`]: what a session counts with; [`id_map`]: the cluster's user ids and ours.
//! * [`latency`], [`pace`]: whether a server is late.
//! * [`locks`]: the locks of this mount's programs.
//! * [`repack`]: how the janitor lays scattered extents side by side.

pub(crate) mod contact;
pub(crate) mod credits;
pub(crate) mod dirty_attrs;
pub(crate) mod extent_map;
pub(crate) mod full;
pub(crate) mod grant;
pub(crate) mod id_map;
pub(crate) mod ids;
pub(crate) mod latency;
pub(crate) mod layers;
pub(crate) mod lock_history;
pub(crate) mod locks;
pub(crate) mod losses;
pub(crate) mod metadata_cache;
pub(crate) mod misses;
pub(crate) mod pace;
pub(crate) mod repack;
pub(crate) mod replay_plan;
pub(crate) mod slots;
pub(crate) mod steps;
pub(crate) mod walk;

use std::ops::Range;

use crate::types::limits::BLOCK;

/// [`BLOCK`] as a file offset.
pub(crate) const BLOCK64: u64 = BLOCK as u64;

/// The first byte of the block that `offset` lies in.
pub(crate) fn block_start(offset: u64) -> u64 {
    offset - offset % BLOCK64
}

/// The part that two ranges share; empty when they share none.
pub(crate) fn shared(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}
