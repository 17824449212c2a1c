//! The addresses of the cluster's other agents, which a node needs when its machine shuts down.
//!
//! The monitors may be holding an election at that moment, and a new leader has not heard from all
//! agents yet. The agent therefore asks regularly, and keeps every address until it exits.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_runtime::net::monitors::MonitorLinks;

/// The time limit for a refresh. Without a leader, this delays the machine's shutdown.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// A monitor that merely misses that limit must not count as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Peers {
    links: Arc<MonitorLinks>,
    /// This agent's address, both as it is configured and as it is bound.
    own: [String; 2],
    known: Mutex<BTreeSet<String>>,
}

impl Peers {
    pub(super) fn new(links: Arc<MonitorLinks>, own: [String; 2]) -> Self {
        Self { links, own, known: Mutex::default() }
    }

    pub(super) fn addresses(&self) -> BTreeSet<String> {
        self.known.lock().clone()
    }

    /// Adds the addresses that the leader knows.
    pub(super) async fn refresh(&self) {
        // Waiting for a connection would delay the machine's shutdown.
        if self.links.target().borrow().is_none() {
            return;
        }
        let request = Request::Agents;
        let asking = self.links.ask(&request, ANSWER_TIMEOUT, REFRESH_TIMEOUT);
        match tokio::time::timeout(REFRESH_TIMEOUT, asking).await {
            Ok(Ok(Response::Agents(all))) => {
                self.known.lock().extend(all.into_iter().filter(|it| !self.own.contains(it)));
            }
            failed => log::debug!("the monitors have not listed the agents: {failed:?}"),
        }
    }
}
