//! Tells a reboot from a loss, because only lost shards may take the writers' last free space.

use std::time::Duration;

use super::{Doubt, Host, Server, Standing};
use okapifs_protocol::types::space::reboot_grace;

impl Server {
    /// Returns true if the server is given up, or its disk is known to be dead or gone.
    pub(super) fn is_gone(&self) -> bool {
        self.given_up || self.has_lost_disk || self.pings.doubt == Some(Doubt::DeadDisk)
    }

    /// Returns true if a draining server is in maintenance, and is expected to return from it.
    pub(super) fn is_drain_excused(&self) -> bool {
        self.is_stop_announced && !self.is_gone() && !self.was_drained_while_absent
    }

    /// Returns the time until which a server that is down may be just rebooting.
    pub(super) fn grace_end(&self) -> Duration {
        let is_gone = self.is_gone() || self.was_drained_while_absent;
        if is_gone { Duration::ZERO } else { self.heartbeat + reboot_grace() }
    }

    /// See [`Host::lost_from`].
    pub(super) fn lost_from(&self) -> Option<Duration> {
        (self.standing() == Standing::Missing).then(|| self.grace_end())
    }
}

impl Host {
    /// Returns true if the server is down, and is no longer expected to return soon.
    pub(crate) fn is_lost(&self, now: Duration) -> bool {
        self.lost_from.is_some_and(|from| now >= from)
    }
}
