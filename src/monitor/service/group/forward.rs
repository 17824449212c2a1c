//! Forwards calls from a follower to the leader.
//!
//! A call is forwarded unchanged, with a number that identifies its caller to the leader
//! (`service::origin`). It uses a dedicated connection, so that Raft's messages do not queue behind
//! it. Replies and notices come back the same way. The leader's state for a caller lasts as long as
//! this connection. When the connection breaks, because the leader died or was deposed, all calls
//! in flight fail at once with [`Refusal::NoLeader`], and the callers retry. The follower keeps no
//! state that could become stale.
//!
//! **Avoiding deadlock.** The leader stops reading a connection when its unanswered calls reach a
//! limit ([`IN_FLIGHT_BYTES`]). Many forwarded calls may be waiting for a holder to release
//! something. That holder may be a client of this follower too, and its release must not queue
//! behind those calls. So a quarter of the limit is reserved for calls that unblock others
//! ([`gives_back`]), and the remaining calls wait here.
//!
//! [`Refusal::NoLeader`]: okapifs_protocol::wire::metadata::Refusal::NoLeader

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::Instant;

use crate::service::connections::{Connections, Leader};
use okapifs_protocol::crypto::{Credentials, Identity};
use okapifs_protocol::types::Incarnation;
use okapifs_protocol::types::timing::FORWARD_TIMEOUT;
use okapifs_protocol::wire::metadata::Request as Call;
use okapifs_protocol::wire::peers::{Forward, Notice, Request, Response};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc::{Caller, Connection, IN_FLIGHT_BYTES, call_cost};
use okapifs_runtime::sometimes;
use okapifs_runtime::task;

/// How long connecting to the leader may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum delay after a failed attempt to connect.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The share of the leader's in-flight limit for calls that may wait for other calls.
const WAITING_BYTES: usize = IN_FLIGHT_BYTES / 4 * 3;

pub(crate) struct Forwarding {
    credentials: Credentials,
    incarnation: Incarnation,
    connections: Arc<Connections>,
    /// The leader, if it is another monitor.
    leader: watch::Sender<Option<Leader>>,
    link: Mutex<Option<Arc<Link>>>,
    /// Held while connecting.
    attempts: tokio::sync::Mutex<Attempts>,
}

struct Attempts {
    /// The earliest time for the next attempt to connect.
    not_before: Instant,
    /// The leader that the last attempt failed to reach, so that the failure is logged only once.
    missed: Option<Leader>,
}

/// The connection to the leader.
struct Link {
    leader: Leader,
    connection: Connection,
    /// The callers whose calls were forwarded on this connection.
    known: Mutex<HashSet<u64>>,
    /// The unused part of [`WAITING_BYTES`].
    credit: Semaphore,
}

impl Forwarding {
    /// Starts without a leader. The leader's notices will go to the callers in `connections`.
    pub(crate) fn new(
        credentials: Credentials,
        incarnation: Incarnation,
        connections: Arc<Connections>,
    ) -> Arc<Self> {
        Arc::new(Self {
            credentials,
            incarnation,
            connections,
            leader: watch::Sender::new(None),
            link: Mutex::default(),
            attempts: tokio::sync::Mutex::new(Attempts {
                not_before: Instant::now(),
                missed: None,
            }),
        })
    }

    /// Forwards calls to `leader` from now on, or stops forwarding if it is `None`. Calls in flight
    /// to a previous leader fail.
    pub(crate) fn follow(&self, leader: Option<Leader>) {
        let is_new = self.leader.send_if_modified(|known| {
            let is_new = *known != leader;
            known.clone_from(&leader);
            is_new
        });
        if is_new && let Some(link) = self.link.lock().take() {
            link.connection.close();
        }
    }

    /// Forwards a call. Returns `None` if no leader can be reached.
    pub(crate) async fn call(&self, caller: &Caller, header: Vec<u8>) -> Option<Vec<u8>> {
        self.at_leader(async |link| {
            let origin = caller.id;
            link.known.lock().insert(origin);
            // A connection is marked as closed before `closed` is called. So either this check sees
            // the mark, or `closed` finds the caller in `known`.
            if caller.is_closed() {
                link.known.lock().remove(&origin);
                return None;
            }
            sometimes!("a call is forwarded");
            let identity = caller.identity.dns_name();
            link.pass_on(&Request::Forward(Forward { origin, identity }), header).await
        })
        .await
    }

    /// Forwards a guest's call, with the identity in its expired certificate if it has one. The
    /// leader keeps no state for guests. Returns `None` if no leader can be reached.
    pub(crate) async fn guest_call(
        &self,
        guest: Option<&Identity>,
        header: Vec<u8>,
    ) -> Option<Vec<u8>> {
        let identity = guest.map(Identity::dns_name);
        let request = Request::ForwardGuest { identity };
        self.at_leader(async |link| link.pass_on(&request, header).await).await
    }

    /// Runs `call` on the link to the current leader, and cancels it if the leader changes.
    async fn at_leader(&self, call: impl AsyncFnOnce(&Link) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
        let mut leaders = self.leader.subscribe();
        let leader = leaders.borrow_and_update().clone()?;
        let calling = async { call(&*self.link_to(&leader).await?).await };
        tokio::select! {
            answer = calling => answer,
            // The sender lives in `self`, so this means that there is a new leader, or none.
            _ = leaders.changed() => None,
        }
    }

    /// Tells the leader that a caller has disconnected, if the leader knows that caller.
    pub(crate) fn closed(&self, caller: &Caller) {
        let Some(link) = self.link.lock().clone() else { return };
        if link.known.lock().remove(&caller.id) {
            let request = encode(&Request::ForwardClosed { origin: caller.id });
            task::spawn(async move {
                // If the connection fails, the leader forgets all its callers anyway.
                drop(link.connection.call(request, Vec::new(), FORWARD_TIMEOUT).await);
            });
        }
    }

    async fn link_to(&self, leader: &Leader) -> Option<Arc<Link>> {
        if let Some(link) = self.live(leader) {
            return Some(link);
        }
        let mut attempts = self.attempts.lock().await;
        if let Some(link) = self.live(leader) {
            return Some(link);
        }
        if Instant::now() < attempts.not_before {
            return None;
        }
        let (address, credentials) = (&leader.address, &self.credentials);
        let opened =
            Connection::open_as_member(address, credentials, self.incarnation, CONNECT_TIMEOUT)
                .await;
        match opened {
            Ok((connection, told)) => {
                let connections = Arc::clone(&self.connections);
                task::spawn(pass_back_while_it_answers(connections, connection.clone(), told));
                let (leader, known) = (leader.clone(), Mutex::default());
                let credit = Semaphore::new(WAITING_BYTES);
                let link = Arc::new(Link { leader, connection, known, credit });
                *self.link.lock() = Some(Arc::clone(&link));
                attempts.missed = None;
                Some(link)
            }
            Err(error) => {
                if attempts.missed.replace(leader.clone()).as_ref() != Some(leader) {
                    log::warn!("the monitor that leads cannot be reached from here: {error}");
                }
                attempts.not_before = Instant::now() + RETRY_DELAY;
                None
            }
        }
    }

    fn live(&self, leader: &Leader) -> Option<Arc<Link>> {
        let link = self.link.lock().clone()?;
        (link.leader == *leader && !link.connection.is_closed()).then_some(link)
    }
}

impl Link {
    /// Waits for enough credit to send a call. A call that may unblock others never waits.
    async fn credit_for(&self, bytes: usize, call: &[u8]) -> Option<SemaphorePermit<'_>> {
        let cost = call_cost(bytes as u64);
        if let Ok(permit) = self.credit.try_acquire_many(cost) {
            return Some(permit);
        }
        // The call is decoded only now, because there is nearly always enough credit.
        if decode::<Call>(call).is_ok_and(|request| gives_back(&request)) {
            return None;
        }
        Some(self.credit.acquire_many(cost).await.expect("it is never closed"))
    }

    /// Forwards the call in `header` as the payload of `request`, and returns the answer.
    async fn pass_on(&self, request: &Request, header: Vec<u8>) -> Option<Vec<u8>> {
        let request = encode(request);
        let _credit = self.credit_for(request.len() + header.len(), &header).await;
        let answer = self.connection.call(request, vec![header.into()], FORWARD_TIMEOUT).await;
        let (header, payload) = answer.ok()?;
        match decode(&header) {
            Ok(Response::Forwarded) => Some(payload.to_vec()),
            other => {
                log::error!(
                    "a call that was passed on to {} failed: {other:?}",
                    self.leader.address
                );
                None
            }
        }
    }
}

/// Runs [`pass_back`] until the leader stops responding. Then closes the connection, so that
/// callers learn that this monitor cannot reach the leader.
async fn pass_back_while_it_answers(
    connections: Arc<Connections>,
    connection: Connection,
    told: mpsc::UnboundedReceiver<Vec<u8>>,
) {
    let question = encode(&Request::Who);
    tokio::select! {
        () = pass_back(connections, told) => {}
        () = connection.fell_silent(&question) => {
            log::warn!("the leading monitor no longer answers this one");
        }
    }
    connection.close();
}

/// Relays the leader's notices to their recipients until the connection ends.
async fn pass_back(connections: Arc<Connections>, mut told: mpsc::UnboundedReceiver<Vec<u8>>) {
    while let Some(bytes) = told.recv().await {
        match decode::<Notice>(&bytes) {
            Ok(Notice { origin, notice }) => {
                if let Some(caller) = connections.caller(origin) {
                    caller.notify(notice);
                }
            }
            Err(error) => log::error!("the leading monitor sent an unreadable message: {error}"),
        }
    }
}

/// Returns true if other calls may be waiting for this one, because it releases something or shows
/// that its caller is alive.
fn gives_back(request: &Call) -> bool {
    match request {
        Call::Mutate { mutations, .. } => {
            mutations.iter().any(|mutation| mutation.op.properties().gives_back)
        }
        Call::Attach(_)
        | Call::Reattach { .. }
        | Call::CloseSession(_)
        | Call::TakeOver(_)
        | Call::EvictDead { .. }
        | Call::Renew(_)
        | Call::TimedRenew { .. }
        | Call::Unpin { .. }
        | Call::GiveBack(_)
        | Call::ForgetLocks { .. }
        | Call::LocksLookedAt { .. }
        | Call::Glimpsed { .. }
        | Call::Register(_)
        | Call::Heartbeat(_)
        | Call::RegisterFast(_)
        | Call::FastHeartbeat { .. }
        | Call::AgentHeartbeat(_)
        | Call::NodeHeartbeat(_)
        | Call::AgentReport(_)
        | Call::Ping => true,
        Call::OpenSession { .. }
        | Call::OpenHolding { .. }
        | Call::OldReplies { .. }
        | Call::Query { .. }
        | Call::Glimpse { .. }
        | Call::AwaitLocks { .. }
        | Call::LastLockers { .. }
        | Call::RenameAfter { .. }
        | Call::Chain { .. }
        | Call::Report { .. }
        | Call::SessionsOfNode { .. }
        | Call::Compaction
        | Call::Inventory(_)
        | Call::Backup(_)
        | Call::AwaitCopy
        | Call::Succeed { .. }
        | Call::MountTroubles { .. }
        | Call::Admin(_)
        | Call::AdminOnce { .. }
        | Call::RenewCertificate { .. }
        | Call::Enroll(_)
        | Call::EnrollLent { .. }
        | Call::Lending(_)
        | Call::Recovery(_)
        | Call::Describe { .. }
        | Call::DescribeDrive { .. }
        | Call::Agents
        | Call::Servers
        | Call::Readmit(_)
        | Call::MoveServer { .. }
        | Call::Join(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{Ino, SessionId, Slot, SlotSeq};
    use okapifs_protocol::wire::mutations::{Mutation, Op};

    #[test]
    fn a_request_with_a_release_among_others_gives_back() {
        let request = |ops: Vec<Op>| {
            let mutation = |op| Mutation { slot: Slot(0), seq: SlotSeq(1), op };
            let mutations = ops.into_iter().map(mutation).collect();
            gives_back(&Call::Mutate { session: SessionId(1), mutations })
        };
        assert!(request(vec![Op::Acquire { ino: Ino(1) }, Op::Release { ino: Ino(2) }]));
        assert!(!request(vec![Op::Acquire { ino: Ino(1) }, Op::LeaseInodes]));
    }
}
