//! The way of a read byte, from `read` to the shards that have it.
//!
//! * [`reader`]: what a range consists of: dirty bytes, holes, parts of stripes. Reads ahead.
//! * [`blocks`]: blocks of stripes, cached.
//! * [`opener`]: blocks of sealed stripes, opened.
//! * [`fetcher`]: blocks from their servers, or decoded from the other shards.

pub(super) mod blocks;
pub(super) mod core;
pub(super) mod fetcher;
mod opener;
pub(super) mod reader;
