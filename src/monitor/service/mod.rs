//! The monitor as a process: it answers clients, servers and administrators.
//!
//! The namespace knows what is true, Raft makes it true on a majority; this folder is what stands between them and the
//! connections. A call arrives at the [`dispatch`]er. Other monitors are answered by [`group`]. Everybody else is
//! answered by the leader: by this monitor's own [`leader::Leadership`] if it leads, else the call is forwarded
//! ([`group::forward`]).
//!
//! | module | what is in it |
//! |---|---|
//! | [`run`], [`config`] | start and end of the process |
//! | [`dispatch`], [`calls`] | from a connection to who answers |
//! | [`monitor`] | this monitor: begins and ends its leadership as Raft elects |
//! | [`leader`] | all that only a leader does, and its state in memory |
//! | [`group`] | the other monitors: links, membership, forwarding |
//! | [`connections`], [`origin`] | who is connected here, and who is behind another monitor |
//! | [`consensus`] | what all this needs of Raft |
//! | [`member`], [`issuer`] | the identity of this monitor, and its right to issue certificates |
//!
//! **The life of a recall.** Client B asks for the attributes of a file that client A writes. `W/ino` says
//! that A holds the exclusive grant: size and content are in A's memory. B's call waits; A gets a notice,
//! commits all that it has buffered, and gives the grant back in the same command or the next; when that is
//! applied, B's call goes on and finds what A wrote. If A is dead, its session expires; if A lives but shows
//! no progress, it is evicted. So B's wait has an end.

mod calls;
mod config;
mod connections;
mod consensus;
mod dispatch;
mod group;
mod issuer;
mod leader;
mod member;
mod monitor;
mod origin;
mod run;
#[cfg(test)]
mod tests;
mod vault;

pub(crate) use self::config::{Bootstrap, Config, Milestone, RunError};
pub(crate) use self::run::run;
use crate::monitor::store::StoreError;
use crate::wire::metadata::Refusal;

/// A monitor that cannot read its store cannot answer; another one may.
impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Self {
        log::error!("{error}: this monitor cannot answer; look at its disk, then restart it");
        Self::NoLeader
    }
}
