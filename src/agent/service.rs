//! The agent's RPC service: authorizes and answers requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;

use super::holders;
use super::peers::Peers;
use super::supervisor::Handle;
use okapifs_protocol::crypto::{Identity, Role};
use okapifs_protocol::wire::agent::{Refusal, Request, Response};
use okapifs_protocol::wire::registry::FIRST_MACHINE;
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc;
use okapifs_runtime::task;

/// The node's notifications.
pub trait Alerts: Send + Sync + 'static {
    /// Returns a sentence for each invalid file and for a failed delivery, by subject.
    fn troubles(&self) -> BTreeMap<String, String>;

    /// Runs the notification program once, and describes the result.
    fn test(&self) -> BoxFuture<'_, Result<String, String>>;
}

/// The agent's RPC interface.
pub(super) struct Service {
    pub(super) handle: Handle,
    pub(super) alerts: Arc<dyn Alerts>,
    /// The name of the agent and its node. The node's own client has this name, and may request
    /// restarts and refreshes.
    pub(super) node: String,
    pub(super) peers: Arc<Peers>,
    pub(super) is_machine_stopping: fn() -> bool,
    /// Whether [`Request::Unmounted`] has arrived. The mount table cannot tell, because a mount
    /// leaves it before saving its last writes.
    pub(super) has_unmounted: AtomicBool,
}

impl Service {
    async fn answer(&self, caller: &Identity, header: &[u8]) -> Result<Response, Refusal> {
        let request = decode(header).map_err(|error| Refusal::Malformed(error.to_string()))?;
        if !is_allowed(caller, &self.node, &request) {
            return Err(Refusal::Forbidden);
        }
        match request {
            Request::Status => self.handle.status().await.map(Response::Status),
            Request::Restart { unit, seen_start } => {
                self.handle.restart(unit, seen_start).await.map(Response::Restart)
            }
            Request::TestNotification => Some(Response::Notified(self.alerts.test().await)),
            Request::Holders(wanted) => {
                let known = wanted
                    .into_iter()
                    .filter_map(|(pid, ino)| Some((pid, holders::describe(pid, ino)?)));
                task::blocking(|| Response::Holders(known.collect())).await.ok()
            }
            Request::IsUnmounting => match self.has_unmounted.load(Ordering::Relaxed) {
                true => Some(false),
                false => task::blocking(self.is_machine_stopping).await.ok(),
            }
            .map(Response::IsUnmounting),
            Request::HasUnmounted => {
                Some(Response::HasUnmounted(self.has_unmounted.load(Ordering::Relaxed)))
            }
            Request::Unmounted => {
                self.has_unmounted.store(true, Ordering::Relaxed);
                self.peers.refresh().await;
                Some(Response::Peers(self.peers.addresses()))
            }
            Request::Refresh => match self.handle.refresh().await {
                Some(Err(why)) => return Err(Refusal::Directory(why)),
                looked => looked.map(|_| Response::Done),
            },
        }
        .ok_or(Refusal::Ending)
    }
}

impl rpc::Service for Service {
    async fn call(
        self: Arc<Self>,
        caller: Arc<rpc::Caller>,
        header: Vec<u8>,
        _payload: Bytes,
    ) -> rpc::Answer {
        let answered = self.answer(&caller.identity, &header).await;
        let response = answered.unwrap_or_else(Response::Refused);
        rpc::Answer { header: encode(&response), payload: Vec::new() }
    }
}

fn is_allowed(caller: &Identity, node: &str, request: &Request) -> bool {
    let is_administrator =
        caller.role == Role::Client && [FIRST_MACHINE, node].contains(&&*caller.name);
    match (request, caller.role) {
        (_, Role::Server) => false,
        (Request::Status | Request::IsUnmounting | Request::HasUnmounted, _) => true,
        (Request::Holders(_), role) => role == Role::Monitor,
        (Request::Restart { .. }, Role::Monitor) => true,
        (
            Request::Restart { .. }
            | Request::Refresh
            | Request::TestNotification
            | Request::Unmounted,
            _,
        ) => is_administrator,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::ClusterId;

    #[test]
    fn only_monitors_and_administrators_may_restart() {
        let restart = Request::Restart { unit: "monitor-1".to_owned(), seen_start: 1 };
        let may = |role, name: &str, request: &Request| {
            let caller = Identity { cluster: ClusterId(1), role, name: name.to_owned() };
            is_allowed(&caller, "node", request)
        };
        assert!(may(Role::Monitor, "monitor-2", &restart));
        assert!(may(Role::Client, FIRST_MACHINE, &restart));
        assert!(may(Role::Client, "node", &restart), "it is its own");
        assert!(!may(Role::Client, "laptop", &restart));
        assert!(!may(Role::Server, "server-1", &restart));
        assert!(!may(Role::Agent, "node", &restart), "agents have no business with one another");
        assert!(may(Role::Client, "laptop", &Request::Status));
        assert!(may(Role::Client, "laptop", &Request::IsUnmounting));
        assert!(!may(Role::Client, "laptop", &Request::Unmounted));
        assert!(!may(Role::Server, FIRST_MACHINE, &Request::Status));
        assert!(may(Role::Client, FIRST_MACHINE, &Request::Refresh));
        assert!(!may(Role::Agent, FIRST_MACHINE, &Request::Refresh));
    }
}
