//! The leader's management of the storage servers and their shards.

mod backups;
mod compaction;
mod deletions;
mod lending;
mod pings;
pub(crate) mod rebuild;
mod servers;
