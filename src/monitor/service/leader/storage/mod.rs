//! The leader's management of the storage servers and their shards.

mod backups;
mod compaction;
mod deletions;
mod lending;
pub(crate) mod rebuild;
mod servers;
