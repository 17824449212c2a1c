//! Decides which servers may list all their shards now.
//!
//! After an election, every server has to list its shards. If hundreds did so at once, their
//! portions would queue at the leader until they timed out, and would delay their heartbeats. So
//! four servers list at a time. Servers that have restarted come first, because their shards do not
//! count until they are listed. A server that does not advance loses its turn and goes to the back
//! of the queue. A server that is still scanning its disk cannot list, so it gets no turn.
//!
//! Turns change hands only with heartbeats, once a second. A nearly empty server has less than one
//! portion to list, so it takes only a part of a turn.

use std::time::Duration;

use super::closed::ClosedRanges;
use super::inventory::{Cause, Inventory, LIST_INTERVAL};
use super::{Disk, Server, Servers};
use okapifs_protocol::types::{ServerId, limits};
use okapifs_protocol::wire::servers::Listing;
use okapifs_runtime::{knob, sometimes};

/// How many servers list at a time.
const TURNS: u64 = 4;
/// A server that stores this many bytes may have a full portion of shards.
const TURN_BYTES: u64 = 2048 * limits::BLOCK as u64;
/// A turn ends if no portion arrives for this long.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(5);

impl Servers {
    /// Returns the range that a server must list next, if any.
    pub(super) fn next_listing(&mut self, id: ServerId, now: Duration) -> Option<Listing> {
        let server = self.servers.get(&id).filter(|server| server.disk != Disk::Scanning)?;
        let due = match server.inventory {
            Inventory::Partial { cause, .. } => Some(cause),
            Inventory::Complete { at } => (now >= at + LIST_INTERVAL).then_some(Cause::Routine),
        };
        if server.has_turn(now) {
            return Some(Listing::ALL);
        }
        let gets_turn = due.is_some_and(|cause| self.is_next(server, cause, now));
        let server = self.servers.get_mut(&id)?;
        match server.inventory {
            Inventory::Partial { .. } if !gets_turn => {
                sometimes!("a listing waits for its turn");
                return None;
            }
            Inventory::Complete { .. } if !gets_turn => return server.closed.ask(),
            Inventory::Partial { .. } => {}
            Inventory::Complete { .. } => {
                server.inventory = Inventory::start(Cause::Routine);
                server.closed = ClosedRanges::default();
            }
        }
        server.advanced = Some(now);
        Some(Listing::ALL)
    }

    /// Returns true if a turn is left for a server after those that list or are ahead of it.
    fn is_next(&self, server: &Server, cause: Cause, now: Duration) -> bool {
        let comes_first = |other: &&Server| match other.inventory {
            Inventory::Partial { cause: theirs, .. } => {
                let is_ahead = (other.advanced, theirs) < (server.advanced, cause);
                other.has_turn(now) || (is_ahead && other.standing().is_heard())
            }
            Inventory::Complete { .. } => false,
        };
        let listing = self.servers.values().filter(|other| other.disk != Disk::Scanning);
        let taken: u64 = listing.filter(comes_first).map(Server::share).sum();
        server.share() == 0 || taken + server.share() <= knob(TURNS, 2) * turn_bytes()
    }
}

impl Server {
    fn has_turn(&self, now: Duration) -> bool {
        self.advanced.is_some_and(|advanced| now < advanced + ADVANCE_TIMEOUT)
    }

    /// Returns how much of a turn it needs.
    fn share(&self) -> u64 {
        self.usage.used_bytes.min(turn_bytes())
    }
}

fn turn_bytes() -> u64 {
    knob(TURN_BYTES, limits::BLOCK.into())
}
