//! Computes what renewals say about free space: each session's credits, and the root volume's
//! fullness.
//!
//! The computation visits every server, and every mount renews its session. So a large cluster
//! reuses the result for a moment, which keeps the leader's work from growing with mounts times
//! servers. The moment is far shorter than the second between two heartbeats of a server.

use std::time::Duration;

use super::State;
use crate::namespace::query::Fullness;
use crate::service::origin::Origin;
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::wire::metadata::Credit;

/// The free raw bytes divided by this are reserved for pages that were dirtied through mmap.
const RESERVE_PART: u64 = 32;
/// A result is reused for one millisecond per this many servers, rounded down.
const SERVERS_PER_MILLISECOND: usize = 10;

#[derive(Clone, Debug)]
pub(crate) struct Room {
    /// The bytes that each session may buffer. The sum over all sessions fits on the servers.
    pub(crate) credits: Vec<Credit>,
    pub(crate) root: Fullness,
    /// The version of the placement map and the number of sessions that this result is for.
    basis: (u64, usize),
    expires: Duration,
}

impl State {
    pub(crate) fn room(&mut self, now: Duration) -> Room {
        let basis = (self.servers.version(), self.sessions.count());
        let recent = self.room.take().filter(|room| room.basis == basis && now < room.expires);
        let room = recent.unwrap_or_else(|| {
            let root = self.servers.volumes().iter().find(|volume| volume.id == VolumeId::ROOT);
            let millis = self.servers.count() / SERVERS_PER_MILLISECOND;
            Room {
                credits: self.credits(),
                root: self.servers.fullness(root.expect("the root volume cannot be removed")),
                basis,
                expires: now + Duration::from_millis(millis as u64),
            }
        });
        self.room.insert(room).clone()
    }

    fn credits(&self) -> Vec<Credit> {
        // A janitor buffers nothing.
        let is_janitor = |caller: &&Origin| self.compaction.is_worker(caller.id());
        let janitors = self.callers.values().filter(is_janitor).count();
        let sessions = self.sessions.count().saturating_sub(janitors).max(1);
        let sessions = u64::try_from(sessions).expect("few");
        let kinds = self.servers.room_kinds();
        // One server's free space may count towards several kinds.
        let parts = sessions * u64::try_from(kinds.len()).expect("few");
        let credit = |kind| {
            let free = self.servers.raw_room(kind);
            Credit { kind, bytes: (free - free / RESERVE_PART) / parts }
        };
        kinds.into_iter().map(credit).collect()
    }
}
