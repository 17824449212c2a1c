//! The client's read path, from `read` down to the shards that hold the data.
//!
//! * [`reader`]: resolves a range into dirty bytes, holes and parts of stripes.
//! * [`streams`]: reads ahead for sequential readers.
//! * [`blocks`]: caches the blocks of stripes.
//! * [`decryptor`]: decrypts the blocks of encrypted stripes.
//! * [`fetcher`]: fetches blocks from their servers, or decodes them from the other shards.

pub(super) mod blocks;
pub(super) mod core;
mod decryptor;
pub(super) mod fetcher;
pub(super) mod reader;
pub(super) mod streams;
