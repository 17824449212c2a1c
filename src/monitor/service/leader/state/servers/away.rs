//! Tracks lent servers that have announced their shutdown.
//!
//! A PC is switched off every night, and comes back with all its shards. So such a server counts as
//! down at once, but not as missing: for days, nothing is rebuilt and no warning is raised. A lent
//! server that falls silent without notice is treated like any other missing server.

use std::collections::BTreeSet;

use super::{Outdated, Servers};
use okapifs_protocol::types::{Epoch, ServerDuty, ServerId, ServerState, StorageClass, Timestamp};
use okapifs_runtime::steady::Aging;

impl Servers {
    /// Records that a server announced its shutdown at `time`. It is away until it registers again.
    pub(crate) fn said_goodbye(&mut self, id: ServerId, epoch: Epoch, time: Timestamp) {
        if let Some(server) = self.servers.get_mut(&id).filter(|server| server.entry.epoch == epoch)
        {
            (server.goodbye, server.entry.state) = (Some(time), ServerState::Down);
            self.revisions.bump(Outdated::Both);
        }
    }

    /// Returns the time at which a server announced its shutdown, if it is away.
    pub(crate) fn away_since(&self, id: ServerId) -> Option<Timestamp> {
        self.servers.get(&id)?.goodbye
    }

    pub(crate) fn away(&self) -> BTreeSet<ServerId> {
        self.servers.keys().copied().filter(|id| self.away_since(*id).is_some()).collect()
    }

    /// The lent servers that are neither drained nor given up.
    pub(crate) fn lenders(&self) -> BTreeSet<ServerId> {
        let staying = self.servers.values().filter(|server| {
            let is_leaving = server.given_up || server.entry.duty == ServerDuty::Drain;
            server.entry.class == StorageClass::LENT && !is_leaving
        });
        staying.map(|server| server.entry.id).collect()
    }

    pub(crate) fn any_is_lent(&self, ids: &[ServerId]) -> bool {
        let mut servers = ids.iter().filter_map(|id| self.servers.get(id));
        servers.any(|server| server.entry.class == StorageClass::LENT)
    }

    /// Returns the servers that have been away for at least this many seconds.
    pub(crate) fn away_for(
        &self,
        seconds: i64,
        ages: Aging,
    ) -> impl Iterator<Item = (ServerId, Epoch)> {
        let servers = self.servers.values();
        let late = servers
            .filter(move |server| server.goodbye.is_some_and(|at| ages.of(at.seconds) >= seconds));
        late.map(|server| (server.entry.id, server.entry.epoch))
    }
}
