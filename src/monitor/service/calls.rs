//! Routes incoming calls: decodes each one, checks the caller, dispatches it and encodes the reply.
//!
//! If this monitor is the leader, it handles calls from clients, servers and administrators itself.
//! Otherwise it forwards them to the leader. The same goes for calls from guests, which have no
//! valid certificate. Messages from other monitors go through [`super::group::peers`].

use std::sync::Arc;

use bytes::Bytes;

use super::monitor::Monitor;
use super::origin::{Origin, OriginId, of_cluster};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::peers::{self, Forward};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc::{Answer, Caller, Guest, Service};

impl Service for Monitor {
    fn opened(&self, caller: &Arc<Caller>) {
        self.connections.joined(caller);
    }

    async fn call(self: Arc<Self>, caller: Arc<Caller>, header: Vec<u8>, payload: Bytes) -> Answer {
        if caller.identity.role == Role::Monitor {
            return self.answer_peer(&caller, &header, &payload).await;
        }
        if is_ping(&header) {
            let room = self.consensus.group().room;
            return Answer { header: encode(&Response::Alive(room)), payload: Vec::new() };
        }
        let header = match self.leadership().await {
            Some(leader) => leader.serve(&Origin::Direct(caller), &header).await,
            // The caller should try another monitor, and not wait for a second timeout here.
            None if self.consensus.raft.misses_leader() => no_leader(),
            None => self.forwarding.call(&caller, header).await.unwrap_or_else(no_leader),
        };
        Answer { header, payload: Vec::new() }
    }

    async fn guest_call(self: Arc<Self>, guest: Arc<Guest>, header: Vec<u8>) -> Option<Answer> {
        let guest = guest.identity.as_ref();
        let header = match self.leadership().await {
            Some(leader) => leader.serve_guest(guest, &header).await,
            None => self.forwarding.guest_call(guest, header).await.unwrap_or_else(no_leader),
        };
        Some(Answer { header, payload: Vec::new() })
    }

    fn closed(&self, caller: &Caller) {
        self.connections.left(caller);
        self.forwarding.closed(caller);
        let mut gone = self.relays.peer_gone(caller.id);
        gone.push(OriginId::Direct(caller.id));
        if let Some(leader) = &*self.leadership.borrow() {
            gone.into_iter().for_each(|origin| leader.closed(origin));
        }
    }
}

impl Monitor {
    /// Answers another monitor that forwards calls. [`super::group::peers`] handles all its other
    /// requests.
    async fn answer_peer(&self, peer: &Arc<Caller>, header: &[u8], payload: &[u8]) -> Answer {
        match decode(header) {
            Ok(peers::Request::Forward(forward)) => self.answer_for(peer, &forward, payload).await,
            Ok(peers::Request::ForwardClosed { origin }) => {
                let gone = self.relays.ended(peer.id, origin);
                if let (Some(origin), Some(leader)) = (gone, &*self.leadership.borrow()) {
                    leader.closed(origin);
                }
                to_peer(&peers::Response::Done)
            }
            Ok(peers::Request::ForwardGuest { identity }) => {
                self.answer_guest_of(peer, identity.as_deref(), payload).await
            }
            _ => to_peer(&peers::Response::Unable(
                "this monitor cannot answer that request".to_owned(),
            )),
        }
    }

    /// Answers a forwarded call. The call is never forwarded again, because that could form a loop.
    async fn answer_for(&self, peer: &Arc<Caller>, forward: &Forward, call: &[u8]) -> Answer {
        let leadership = self.leadership().await;
        let answer = match (leadership, self.relays.origin(peer, forward)) {
            (Some(leader), Some(origin)) => leader.serve(&origin, call).await,
            _ => no_leader(),
        };
        forwarded(answer)
    }

    /// Answers a call of another monitor's guest.
    async fn answer_guest_of(&self, peer: &Caller, guest: Option<&str>, call: &[u8]) -> Answer {
        let Ok(guest) = guest.map(|name| of_cluster(peer, name).ok_or(())).transpose() else {
            let why = "the guest was never a member of this cluster".to_owned();
            return to_peer(&peers::Response::Unable(why));
        };
        forwarded(match self.leadership().await {
            Some(leader) => leader.serve_guest(guest.as_ref(), call).await,
            None => no_leader(),
        })
    }
}

/// Returns true for a ping. It asks whether this particular monitor is alive, so it must not be
/// forwarded to the leader.
fn is_ping(call: &[u8]) -> bool {
    call == encode(&Request::Ping)
}

/// The answer of a monitor that cannot get a call to the leader.
fn no_leader() -> Vec<u8> {
    encode(&Response::Refused(Refusal::NoLeader))
}

/// Wraps the answer to a forwarded call.
fn forwarded(answer: Vec<u8>) -> Answer {
    let header = encode(&peers::Response::Forwarded);
    Answer { header, payload: vec![answer.into()] }
}

fn to_peer(response: &peers::Response) -> Answer {
    Answer { header: encode(response), payload: Vec::new() }
}
