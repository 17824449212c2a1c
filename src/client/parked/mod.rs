//! Keeps changes on this machine's disk when the cluster cannot take them.
//!
//! The **spool** is a directory with two kinds of [entries](entry):
//!
//! * A **journal** has all unsaved changes of a mount that ended, or was synced, while the cluster
//!   was out of reach. The next mount of the same subtree [replays](resume) it.
//! * A **file** has the bytes that the cluster has refused, or that conflict with another machine's.
//!   Only a person can decide about them, with `okapifs parked`.
//!
//! ```text
//!  unsaved ── unmount or sync(2), no cluster ──▶ journal ── saved after all ──▶ deleted
//!     ▲                                             │
//!     └────────────── the next mount ───────────────┘
//!     └── conflict or refusal ──▶ file ── `okapifs parked discard` ──▶ deleted
//! ```
//!
//! Each mount reports the entries in its spool, so that `okapifs status` warns of them.

pub mod entry;
mod mapped;
mod places;
mod reading;
mod resume;
mod spool;

use std::path::{Path, PathBuf};

pub use self::places::Place;
pub(crate) use self::spool::Spool;
pub use self::spool::park;

/// The spool of all mounts whose run directory does not survive a reboot.
pub const DEFAULT_DIR: &str = "/var/spool/okapifs/parked";
const VOLATILE: &str = "/run";

/// Returns the spool of the mounts with this run directory. It is created on first use.
pub fn dir(run_dir: &Path) -> PathBuf {
    if run_dir.starts_with(VOLATILE) { DEFAULT_DIR.into() } else { run_dir.join("parked") }
}
