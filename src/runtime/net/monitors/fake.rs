//! Fake monitors on loopback for tests. They announce a leader on demand, and answer, refuse or
//! ignore calls.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::clock::{Clock, SystemClock};
use crate::net::rpc::{Answer, Caller, Listener, Service};
use okapifs_protocol::crypto::{Authority, Credentials, Role};
use okapifs_protocol::types::{ClusterId, Incarnation};
use okapifs_protocol::wire::metadata::{Notice, Refusal, Request, Response};
use okapifs_protocol::wire::{decode, encode};

/// A certificate authority that issues credentials for any role.
pub struct FakeCluster(Authority);

impl FakeCluster {
    pub fn new(id: u128) -> Self {
        Self(Authority::create(ClusterId(id), SystemClock::new().now()).unwrap())
    }

    pub fn credentials(&self, role: Role) -> Credentials {
        let issued = self.0.issue(role, "somebody", SystemClock::new().now()).unwrap();
        Credentials::from_pem(self.0.cert_pem(), &issued.cert_pem, &issued.key_pem).unwrap()
    }

    pub fn monitor(&self, mode: Mode) -> FakeMonitor {
        let listener = Listener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_address().to_string();
        let (sender, asked) = mpsc::unbounded_channel();
        let service = Arc::new(Fake { mode, asked: sender, state: Mutex::default() });
        let (shutdown, requested) = watch::channel(false);
        let credentials = self.credentials(Role::Monitor);
        tokio::spawn(listener.serve(credentials, Incarnation(1), Arc::clone(&service), requested));
        FakeMonitor { address, asked, service, shutdown }
    }
}

/// How a fake monitor responds to calls.
#[derive(Clone, Copy)]
pub enum Mode {
    /// Answers with `Done`.
    Answers,
    /// Answers that there is no leader.
    Refuses,
    /// Never answers.
    Hangs,
}

/// A fake monitor, which runs until it is dropped.
pub struct FakeMonitor {
    pub address: String,
    pub asked: mpsc::UnboundedReceiver<Request>,
    service: Arc<Fake>,
    #[cfg_attr(not(test), expect(dead_code, reason = "dropping it stops the monitor"))]
    shutdown: watch::Sender<bool>,
}

impl FakeMonitor {
    /// Announces the leader on all current and future connections.
    pub fn announce(&self, term: u64, leader: &str) {
        let notice = encode(&Notice::Leader { term, address: leader.to_owned() });
        let mut state = self.service.state.lock();
        state.callers.iter().for_each(|caller| caller.notify(notice.clone()));
        state.leader = Some(notice);
    }

    /// Sends the addresses of the monitors on all current connections.
    #[cfg(test)]
    pub(crate) fn introduce(&self, monitors: &[String]) {
        let notice = encode(&Notice::Monitors(monitors.to_vec()));
        let state = self.service.state.lock();
        state.callers.iter().for_each(|caller| caller.notify(notice.clone()));
    }

    #[cfg(test)]
    pub(crate) fn stop(&self) {
        self.shutdown.send_replace(true);
    }
}

struct Fake {
    mode: Mode,
    asked: mpsc::UnboundedSender<Request>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    callers: Vec<Arc<Caller>>,
    leader: Option<Vec<u8>>,
}

impl Service for Fake {
    fn opened(&self, caller: &Arc<Caller>) {
        let mut state = self.state.lock();
        state.leader.iter().for_each(|leader| caller.notify(leader.clone()));
        state.callers.push(Arc::clone(caller));
    }

    async fn call(self: Arc<Self>, _: Arc<Caller>, header: Vec<u8>, _: Bytes) -> Answer {
        // The test may have dropped the receiver.
        self.asked.send(decode(&header).unwrap()).ok();
        let response = match self.mode {
            Mode::Answers => Response::Done,
            Mode::Refuses => Response::Refused(Refusal::NoLeader),
            Mode::Hangs => std::future::pending().await,
        };
        Answer { header: encode(&response), payload: Vec::new() }
    }
}
