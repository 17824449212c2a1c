//! The client's decision logic, as pure state machines without I/O.
//!
//! They take events, state and the time as input, and return decisions. No code here, in
//! [`write::core`](super::write::core) or in [`read::core`](super::read::core) waits, reads a clock
//! or opens a socket. Time is a [`std::time::Duration`] since the client started. Code outside
//! `core` carries out the decisions.
//!
//! * [`metadata_cache`]: attributes, names and listings under shared leases.
//! * [`unanswered`]: the parts of that cache which a change in flight makes unusable.
//! * [`grant`]: the states of a file's exclusive grant, with a diagram.
//! * [`pin`], [`page_lease`], [`tenure`], [`failures`]: the other state machines of a file.
//! * [`contact`], [`replay_plan`], [`losses`]: the reconnect after a lost session.
//! * [`change_error`]: the reasons why a change fails.
//! * [`extent_map`], [`layers`]: the location of a file's bytes.
//! * [`slots`], [`ids`], [`credits`]: a session's request slots, leased IDs and space credits.
//! * [`id_map`], [`acl_ids`]: translation between local and cluster user IDs.
//! * [`latency`], [`pace`]: detection of slow servers.
//! * [`flow`]: the rate of a stream, which limits its queue.
//! * [`locks`]: the locks of this mount's programs.
//! * [`repack`]: how the janitor makes scattered extents contiguous.

pub(crate) mod acl_ids;
pub(crate) mod change_error;
pub(crate) mod contact;
pub(crate) mod credits;
pub(crate) mod dirty_attrs;
pub(crate) mod extent_map;
pub(crate) mod failures;
pub(crate) mod flow;
pub(crate) mod full;
pub(crate) mod grant;
pub(crate) mod id_map;
pub(crate) mod ids;
pub(crate) mod latency;
pub(crate) mod layers;
pub(crate) mod lock_demand;
pub(crate) mod lock_history;
pub(crate) mod locks;
pub(crate) mod losses;
pub(crate) mod memory;
pub(crate) mod metadata_cache;
pub(crate) mod pace;
pub(crate) mod page_lease;
pub(crate) mod pin;
pub(crate) mod repack;
pub(crate) mod replay_plan;
pub(crate) mod slots;
pub(crate) mod tenure;
pub(crate) mod unanswered;

use std::ops::Range;

use okapifs_protocol::types::limits::BLOCK;

/// [`BLOCK`] as a file offset.
pub(crate) const BLOCK64: u64 = BLOCK as u64;

/// Returns the offset of the first byte of the block that contains `offset`.
pub(crate) fn block_start(offset: u64) -> u64 {
    offset - offset % BLOCK64
}

/// Returns the intersection of two ranges, which is empty if they do not overlap.
pub(crate) fn shared(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}
