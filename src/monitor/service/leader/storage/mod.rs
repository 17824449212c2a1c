//! The storage servers, and what lies on them.

mod backups;
mod compaction;
mod lending;
pub(crate) mod rebuild;
mod servers;
