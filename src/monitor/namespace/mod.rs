//! The namespace state machine: names, inodes, extents, stripes, sessions and servers.
//!
//! Every monitor applies the same log of [commands](command) and must reach the same state. The
//! core of a monitor is therefore a pure function: [`apply()`] takes a state and a command, and
//! returns the outcomes and the changes to the key-value store. It uses no clock, network or
//! randomness; times and ids come with the command. The rest of the monitor (consensus, storage,
//! serving clients) is built around it, and any failure in it can be reproduced from the log alone.
//!
//! # The life of a command
//!
//! A command is a batch of actions. Each action gets an `OpSeq` and works on an overlay (`txn`)
//! that includes the changes of the earlier actions. A client's mutation must pass three checks:
//! its session is open, it is the next one in its slot, and no other session exclusively holds an
//! inode that it touches ([`grants`]). Then the operation runs, on the tree (`tree`, `rename`), on
//! attributes (`attrs`), on content (`content` and `commit`, which both edit maps with `extents`),
//! or on the location of content (`relocate`). After a change of content, the stripes' references
//! are updated (`stripes`). The reply is stored in the slot together with the changes, so a retried
//! mutation gets the same reply and is applied only once.
//!
//! # Where to look
//!
//! * `keys` lays out the key space, [`records`] defines the values, and `txn` reads and writes
//!   them.
//! * [`query`] answers queries, [`check`] verifies the invariants on a live state, and [`backup`]
//!   selects the records that are backed up to the servers.
//! * `volumes`, `quota`, `usage`: a directory's policy, its limits and its current usage.
//! * `owner_quota`, `owner_usage`: the limits and the usage of users and groups.
//! * `moves`: moving shards between servers.
//! * [`recovery`]: turning a surviving state into the first state of a new group of monitors.
//! * `sessions`, `servers`, [`monitors`], [`trust`], [`locks`], `courtesy`, `orphans`: the other
//!   tables of the state.
//!
//! # Invariants
//!
//! [`check`] tests each of these, and the model test runs it every few actions:
//!
//! 1. Every name refers to an inode, and the inode records that name (`D` ↔ `I`, `LP`).
//! 2. An inode has `nlink` names. A directory has one name, counts its entries and subdirectories,
//!    and is below the root.
//! 3. An inode without a name is kept by the sessions that it counts or by a snapshot, or is being
//!    freed.
//! 4. The extents of a file are disjoint, begin on a block boundary, lie inside the file and inside
//!    a live stripe, and add up to the inode's stored bytes.
//! 5. The references of a stripe (`F`) equal a recount of the extents in it, and `S` has their
//!    sums.
//! 6. A live stripe has an `R` record for each shard, and no `G` record for a shard on the server
//!    where it places that shard. A dead stripe has a `G` for each shard that is not deleted yet,
//!    and neither `R` nor `F`. A shard that is being moved (`Z`) belongs to a live stripe and is
//!    not at its destination yet.
//! 7. A grant is held by an existing session, on an existing regular file or directory.
//! 8. Usage counters equal a recount, and every inode and stripe belongs to an existing volume.
//! 9. A lock is held by an existing session on an existing inode, and no two locks conflict.
//!
//! `extents` and `stripes` also check parts of 4, 5 and 8 at each change, with `invariant!`.
//!
//! Snapshots have several modules. `snapshots` is their table. `retention`, `thinning` and
//! `protection` decide when they are created and deleted, and `early_drops` records those that are
//! dropped because space is short. `history` and `shelving` keep the records that they show,
//! `holdings` counts those records, [`snapshot_view`] reads them, and `sweep` frees them. `mirrors`
//! manages the temporary snapshots of `okapifs diff` and `okapifs mirror`, and `parts` extends a
//! named snapshot to nested volumes. `running_time` measures the age of snapshots, and `spared`
//! chooses those that never give way to writers.

/// Asserts in debug builds and in all tests, so also in an optimized simulator. A release does not
/// check it, because all monitors apply the same command, and a panic would stop all of them.
macro_rules! invariant {
    ($condition:expr, $message:literal) => {
        if cfg!(any(test, feature = "testing", debug_assertions)) {
            assert!($condition, $message);
        }
    };
}

mod acl;
mod apply;
mod attrs;
pub mod backup;
pub mod check;
pub(crate) mod claim_snapshots;
pub(crate) mod claims;
pub mod command;
mod commit;
pub(crate) mod containers;
mod content;
pub mod courtesy;
mod deferred_ops;
mod early_drops;
mod encryption;
mod events;
mod extents;
mod fail;
mod feed;
mod file_quota;
mod gates;
pub mod grants;
mod history;
mod holdings;
pub(crate) mod holds;
pub(crate) mod incarnations;
mod inodes;
mod keys;
mod level;
pub mod locks;
mod machines;
mod merge;
mod mirrors;
mod monitors;
mod moves;
mod orphans;
mod owner_quota;
mod owner_usage;
mod parts;
mod paths;
mod protection;
pub mod query;
mod quota;
mod receipts;
pub mod records;
pub mod recovery;
mod relocate;
mod rename;
mod retention;
mod rise;
mod running_time;
mod servers;
mod sessions;
mod shelving;
pub mod snapshot_view;
mod snapshots;
mod spared;
mod stripes;
pub(crate) mod subtrees;
mod sweep;
#[cfg(test)]
mod tests;
mod thinning;
mod tree;
pub(crate) mod trust;
pub(crate) mod txn;
mod usage;
mod volumes;

pub use apply::apply;
pub(crate) use apply::apply_with_feed;
pub use keys::SMALL;
pub use okapifs_protocol::types::timing::REPLIES_KEPT;
