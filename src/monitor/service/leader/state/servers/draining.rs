//! Tracks the maintenance of draining servers.
//!
//! A server has one stored duty, and a reboot must not cancel its drain. So only the leader knows
//! that such a server may stop, and counts it as stopped in the safety checks for other servers.

use super::Servers;
use crate::types::{ServerDuty, ServerId};

impl Servers {
    pub(crate) fn is_draining(&self, id: ServerId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.entry.duty == ServerDuty::Drain)
    }

    /// Records that a draining server may stop, until it registers or its duty is set again.
    pub(crate) fn announce_stop(&mut self, id: ServerId) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.is_stop_announced = true;
        }
    }

    pub(crate) fn is_stop_announced(&self, id: ServerId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.is_stop_announced)
    }
}
