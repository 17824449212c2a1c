//! The storage server: keeps shards, gives them back, and says what it has.
//!
//! It knows nothing of files. A shard comes in a put, already erasure-coded and checksummed by the client;
//! it is checked, written as it came, and acknowledged when a power cut cannot take it away. A server decides
//! almost nothing: the monitors say what is garbage, the client says what goes where. What it must never do is
//! to lose what it acknowledged, to bring back what it reported as deleted, or to give out as whole what is not.
//!
//! * [`store`]: shards in a directory, above the trait [`Disk`](crate::env::disk::Disk);
//! * [`membership`]: what is said to the monitors and when, pure; `member` says it;
//! * `service`: answers calls, on pools of threads (`workers`), of those that have tickets (`admission`); `reaper` deletes
//!   in the background, and `scrub` looks for what the disk has lost;
//! * `restorer`: makes shards anew that the monitors miss, from those of other servers (`sources`);
//! * `throttle`: has such work give way while clients are `served`;
//! * [`backup`]: a copy of the monitors' metadata beside the shards, for the day when there is no monitor left;
//! * [`inspect`](mod@inspect): looks at a shard file offline.

mod admission;
pub(crate) mod backup;
mod inspect;
mod late_puts;
mod member;
mod membership;
pub(crate) mod meters;
mod reaper;
mod restorer;
mod run;
mod scrub;
mod served;
mod service;
mod shared;
mod sources;
pub mod store;
#[cfg(test)]
mod tests;
mod throttle;
mod unsent;
mod workers;

pub(crate) use inspect::inspect;
pub(crate) use run::{Config, JoinError, RunError, run};
pub(crate) use shared::Sharers;
