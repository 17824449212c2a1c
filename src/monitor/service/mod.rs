//! The monitor process, which serves clients, servers and administrators.
//!
//! The namespace defines the state, and Raft replicates it on a majority. This module connects both
//! to the network. A call arrives at the [`dispatch`]er. [`group`] answers other monitors, and the
//! leader answers all other callers. If this monitor leads, its own [`leader::Leadership`] handles
//! the call. Otherwise the call is forwarded ([`group::forward`]).
//!
//! | module | contents |
//! |---|---|
//! | [`run`], [`config`] | start-up and shutdown of the process |
//! | [`dispatch`], [`calls`] | routing from a connection to a handler |
//! | [`monitor`] | this monitor: begins and ends its leadership according to Raft's elections |
//! | [`leader`] | everything that only a leader does, and its in-memory state |
//! | [`group`] | the other monitors: links, membership, forwarding |
//! | [`connections`], [`origin`] | callers that are connected directly or through another monitor |
//! | [`consensus`], [`machine`] | the interface to Raft, and the state machine that it runs |
//! | [`member`], [`issuer`] | this monitor's identity, and its authority to issue certificates |
//!
//! **Example: a recall.** Client B asks for the attributes of a file that client A is writing. The
//! record `W/ino` says that A holds the exclusive grant, so the current size and content are in A's
//! memory. B's call waits. A receives a notice, commits all its buffered data, and returns the
//! grant in the same command or the next. Once that is applied, B's call continues and sees A's
//! writes. If A is dead, its session expires. If A is alive but shows no progress, it is evicted.
//! So B's wait always ends.

mod calls;
mod config;
mod connections;
mod consensus;
mod dispatch;
mod group;
mod issuer;
mod leader;
mod machine;
mod member;
mod monitor;
mod origin;
mod run;
#[cfg(test)]
mod tests;
mod vault;

pub use self::config::{Bootstrap, Config, Milestone, RunError};
#[cfg(any(test, feature = "testing"))]
pub use self::run::run_with;
pub use self::run::{is_outdated, run};
use crate::store::StoreError;
use okapifs_protocol::wire::metadata::Refusal;

/// A monitor that cannot read its store cannot answer; another one may.
impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Self {
        log::error!("{error}: this monitor cannot answer; look at its disk, then restart it");
        Self::NoLeader
    }
}
