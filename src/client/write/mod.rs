//! The client's write path, from `write` until the data is committed to its file.
//!
//! ```text
//!  write ─▶ admission ─▶ core::buffer ─▶ freeze ─▶ placer ─▶ commit ─▶ the file's extent map
//!           ENOSPC,      dirty            immutable  durable    visible to
//!           EDQUOT                        stripe     shards     every client
//! ```
//!
//! * [`throttle`]: slows writers down to the speed of the link and the disks.
//! * [`admission`]: decides whether more data may be buffered, based on memory, free space and
//!   quota.
//! * [`flusher`]: tracks dirty data, in one lane per volume. [`pipeline`] is the task that
//!   processes a lane.
//! * [`freeze`]: packs dirty runs into a stripe.
//! * [`placer`]: puts a stripe's shards on servers.
//! * [`commit`]: asks the monitors to make stripes part of their files.
//! * [`replay`]: handles data that is uncommitted when the session is lost.

pub mod admission;
pub mod commit;
pub(crate) mod core;
pub(super) mod flusher;
pub mod freeze;
pub(super) mod pipeline;
pub(super) mod placer;
mod replay;
mod throttle;

#[cfg(any(test, feature = "testing"))]
mod audit;
