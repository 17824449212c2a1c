//! The client: a filesystem built on requests to the monitors and the storage servers.
//!
//! The FUSE adapter calls [`Fs`]. Metadata comes from the monitors, and data goes directly to and
//! from the storage servers. Start reading at [`fs`].
//!
//! | topic | modules |
//! |---|---|
//! | filesystem operations | [`fs`], with a file each for names, attributes, handles, writing and ranges |
//! | the write path | `write` (diagram in its `mod.rs`) |
//! | the read path | `read` |
//! | the state of a file | `file` (diagrams); the table in `files` |
//! | the location of a file's bytes | `content` |
//! | acquiring and releasing exclusive grants | `grants` |
//! | the metadata cache | `metadata_cache` (diagram), `leases`, `recalls` |
//! | deferred metadata operations | `deferred_ops` |
//! | changes that share another task's request | `rider` |
//! | predictors of access | `prefetch` |
//! | the loss of a session | `session::contact` (diagram), `session`, `reconnect` |
//! | the calls that fail after a loss | `losses` |
//! | the state that survives a crash or an upgrade | `journal`, `reconnect::restart` |
//! | unsaved changes on the machine's disk, and their replay by a later mount | [`parked`] |
//! | file locks (flock and fcntl) | `locks` |
//! | reports for `okapifs who` and `okapifs top` | `activity` |
//! | connections | `net` |
//! | compaction and re-encoding | [`janitor`], a client without a mount |
//!
//! Decisions are made by pure state machines, which never wait, read a clock or open a socket. Their
//! time is a `Duration` since the client started. Each lies in the folder of its subject, whose
//! `mod.rs` names it. `read` and `write` keep theirs in `core`.
//!
//! # Lock order
//!
//! `mutex::rank` lists the order of the synchronous locks, and builds with debug assertions check
//! it. Take none of them while a `watch` channel, such as `Session::contact`, is borrowed.
//!
//! The async mutex `File::order` is taken before the file's grant and before `File::state`. An
//! operation on two files locks the lower inode number first. Recalls never take `File::order`.

#![cfg_attr(
    not(feature = "testing"),
    allow(unreachable_pub, reason = "some items are exported only for the simulator")
)]

pub mod activity;
mod config;
mod connect;
mod content;
mod deferred_ops;
mod file;
mod files;
pub mod fs;
mod grants;
pub mod janitor;
pub mod journal;
mod leases;
mod locks;
pub mod losses;
mod memory;
mod metadata_cache;
mod mutex;
pub mod net;
pub mod parked;
mod prefetch;
mod read;
mod recalls;
mod reconnect;
mod rider;
mod session;
mod snapshot_dir;
pub mod write;

pub use crate::memory::MemoryBudget;
pub use crate::metadata_cache::{FillToken, Invalidation, MetadataCache};
pub use config::{Config, ConnectError, Remember};
pub use config::{Snapdir, View};
pub use connect::Trouble;
pub use deferred_ops::delegations::DeferredOps;
pub use fs::Fs;
pub use leases::{Kernel, PAGE_INVALIDATION_TIMEOUT, Stale};
pub use locks::wal::WalFile;
#[cfg(any(test, feature = "testing"))]
pub use session::SessionRow;

#[cfg(test)]
mod tests;
