//! The storage server: stores shards, serves reads of them, and reports which shards it has.
//!
//! The server knows nothing about files. A shard arrives in a put, already erasure-coded and
//! checksummed by the client. The server verifies it, writes it unchanged, and acknowledges it once
//! it would survive a power cut. The server decides almost nothing: the monitors identify garbage,
//! and the client chooses the placement. It must never lose a shard that it has acknowledged, bring
//! back one that it has reported as deleted, or return damaged data as intact. Start
//! reading at [`store`].
//!
//! * [`store`] keeps the shards in a directory, on top of the [`Disk`](okapifs_runtime::disk::Disk)
//!   trait. `scanner` finds them after a start, while the server already serves reads.
//! * [`membership`] is the pure logic that decides what to send to the monitors and when, and
//!   `member` sends it. `unlisted` tracks the new shards that the server has not listed yet.
//! * `drive` reports the drive's model and serial number.
//! * `service` answers calls on thread pools (`workers`), for callers that have tickets
//!   (`admission`). Its `scheduler` lets small puts overtake large ones.
//! * `deriver` computes a new stripe's parity from its data shards, to spare the writer's link.
//! * `reaper` deletes shards in the background, and `scrub` looks for shards that the disk has
//!   lost.
//! * `watchdog` notices a failing or dead disk, and `errands` keeps heartbeats from waiting for it.
//! * `rebuilder` rebuilds missing shards for the monitors, from the shards on other servers
//!   (`sources`).
//! * `throttle` slows such background work down while clients are being `served`.
//! * [`backup`] keeps a copy of the metadata next to the shards, in case all monitors are lost.
//!   `witness` records the latest states that the monitors reached.
//! * [`inspect`](mod@inspect) examines a shard file offline.

#![cfg_attr(
    not(feature = "testing"),
    allow(unreachable_pub, reason = "some items are exported only for the simulator")
)]

mod admission;
pub mod backup;
mod deriver;
mod drive;
mod errands;
mod inspect;
mod member;
mod membership;
pub mod metrics;
mod reaper;
mod rebuilder;
mod run;
mod scanner;
mod scheduler;
mod scrub;
mod served;
mod service;
mod shared;
mod sources;
pub mod store;
#[cfg(test)]
mod tests;
mod throttle;
mod unlisted;
mod unsent;
mod watchdog;
mod witness;
mod workers;

pub use inspect::inspect;
pub use run::{Config, JoinError, RunError, run};
pub use shared::Sharers;
