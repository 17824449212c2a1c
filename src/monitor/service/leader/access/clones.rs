//! Keeps a copy of a machine from taking over the servers and sessions of the original.
//!
//! An image that was cloned after joining has the original's keys, so it looks like the original
//! after a reboot. The difference is that the old process still sends messages. The leader
//! therefore waits for its next one, but only while that process has a connection and has not
//! missed a message. An ordinary restart does not wait at all.

use std::time::Duration;

use crate::namespace::query;
use crate::namespace::records::Server;
use crate::service::leader::state::sessions::GRACE_MIN;
use crate::service::leader::{Leadership, State};
use crate::service::origin::Origin;
use okapifs_protocol::types::timing::SHARED_TIMEOUT;
use okapifs_protocol::types::{ServerId, SessionId};
use okapifs_protocol::wire::machines::host;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::servers::Register;

/// The last message of a dead process may arrive this much later than its successor's first.
const LATE_MESSAGE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Leadership {
    /// Refuses a new process of a server while the registered one still answers.
    pub(crate) async fn refuse_cloned_server(
        &self,
        caller: &Origin,
        (id, Server { name, info, .. }): &(ServerId, Server),
        new: &Register,
    ) -> Result<(), Refusal> {
        // A process adds one to its instance when its scan ends.
        if info.instance.abs_diff(new.instance) <= 1 {
            return Ok(());
        }
        let has_moved = host(&info.address) != host(&new.address);
        let machine = query::description(&*self.store, *id)?.and_then(|it| it.client);
        // A stale copy must not win because the original restarts, for example for an upgrade.
        let is_known_copy = has_moved
            && machine.is_some_and(|machine| {
                self.state.lock().agents.is_cloned(&machine, self.clock.monotonic())
            });
        let last_heard = |state: &State| {
            let is_connected = state.registered.values().any(|(server, _)| server == id);
            state.servers.last_heard(*id).filter(|_| is_connected || has_moved)
        };
        let is_copy = is_known_copy || self.answers_again(last_heard).await;
        // After two quick restarts, a dead process may have registered meanwhile, which proves
        // nothing. The caller must retry, which only a live process does.
        let current = query::server(&*self.store, *id)?;
        if current.is_some_and(|it| it.info.instance.abs_diff(info.instance) > 1) {
            return Err(Refusal::NoLeader);
        }
        if !is_copy {
            return Ok(());
        }
        if !caller.is_closed() {
            let addresses = [info.address.clone(), new.address.clone()];
            let now = self.clock.monotonic();
            self.state.lock().agents.note_cloned_server(name, addresses, now);
        }
        Err(Refusal::Malformed(format!(
            "{name} already runs at {}, so this directory is a copy: remove it, or stop the other one first",
            info.address
        )))
    }

    /// Refuses to evict a session whose process still answers on another connection.
    pub(crate) async fn refuse_live_session(
        &self,
        caller: &Origin,
        session: SessionId,
    ) -> Result<(), Refusal> {
        let last_heard = |state: &State| {
            let heard = state.sessions.last_heard(session)?;
            let may_attach =
                state.sessions.in_grace() && self.clock.monotonic() < heard + GRACE_MIN;
            let attached = state.callers.get(&session);
            attached.map_or(may_attach, |at| at.id() != caller.id()).then_some(heard)
        };
        match self.answers_again(last_heard).await {
            true => Err(Refusal::Malformed(
                "its process still answers, on a machine with the same keys and machine ID"
                    .to_owned(),
            )),
            false => Ok(()),
        }
    }

    /// Waits for a process's next message. `last_heard` returns `None` once the process is gone.
    async fn answers_again(&self, last_heard: impl Fn(&State) -> Option<Duration>) -> bool {
        let since = self.clock.monotonic();
        loop {
            let heard = last_heard(&self.state.lock());
            match heard {
                Some(heard) if heard > since + LATE_MESSAGE => return true,
                Some(heard) if self.clock.monotonic() < heard + SHARED_TIMEOUT => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                _ => return false,
            }
        }
    }
}
