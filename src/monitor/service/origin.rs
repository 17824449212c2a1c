//! The origin of a call: a caller that is connected either to this monitor or to another monitor
//! that forwards the call.
//!
//! The leader treats both as an [`Origin`], which has an identity, receives notices and eventually
//! ends. A forwarded origin ends in one of two ways: the forwarding monitor reports that its caller
//! has disconnected, or the connection to that monitor closes, which ends all origins behind it.
//! Calls run concurrently, so the report that an origin has ended may be processed before an
//! earlier call from that origin. [`Relays`] therefore remembers ended origins for a while, so that
//! such a call does not revive one.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use okapifs_protocol::crypto::Identity;
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::peers::{Forward, Notice};
use okapifs_runtime::net::rpc::Caller;

/// How many ended origins are remembered for each monitor. A call races with the end of its
/// connection for only microseconds, in which far fewer connections end.
const ENDED_MAX: usize = 1024;

/// A handle on a caller. Clones refer to the same caller.
#[derive(Clone)]
pub(crate) enum Origin {
    /// A caller that is connected to this monitor.
    Direct(Arc<Caller>),
    /// A caller that is connected to another monitor.
    Relayed(Arc<Relayed>),
}

/// Identifies an origin.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum OriginId {
    /// The ID of the caller's connection.
    Direct(u64),
    /// The ID of the forwarding monitor's connection, and that monitor's ID for its caller.
    Relayed { peer: u64, origin: u64 },
}

/// A caller behind another monitor.
pub(crate) struct Relayed {
    peer: Arc<Caller>,
    origin: u64,
    identity: Identity,
    ended: watch::Sender<bool>,
}

impl Origin {
    pub(crate) fn id(&self) -> OriginId {
        match self {
            Self::Direct(caller) => OriginId::Direct(caller.id),
            Self::Relayed(relayed) => relayed.id(),
        }
    }

    /// Returns the identity in the caller's verified certificate.
    pub(crate) fn identity(&self) -> &Identity {
        match self {
            Self::Direct(caller) => &caller.identity,
            Self::Relayed(relayed) => &relayed.identity,
        }
    }

    /// Sends an encoded [`okapifs_protocol::wire::metadata::Notice`] to the caller, unless it has
    /// disconnected.
    pub(crate) fn notify(&self, notice: Vec<u8>) {
        match self {
            Self::Direct(caller) => caller.notify(notice),
            Self::Relayed(relayed) => {
                relayed.peer.notify(encode(&Notice { origin: relayed.origin, notice }));
            }
        }
    }

    /// Resolves when the caller has disconnected.
    pub(crate) async fn closed(&self) {
        match self {
            Self::Direct(caller) => caller.closed().await,
            Self::Relayed(relayed) => relayed.closed().await,
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        match self {
            Self::Direct(caller) => caller.is_closed(),
            Self::Relayed(relayed) => *relayed.ended.borrow() || relayed.peer.is_closed(),
        }
    }
}

impl Relayed {
    fn id(&self) -> OriginId {
        OriginId::Relayed { peer: self.peer.id, origin: self.origin }
    }

    fn end(&self) -> OriginId {
        self.ended.send_replace(true);
        self.id()
    }

    async fn closed(&self) {
        let mut ended = self.ended.subscribe();
        tokio::select! {
            // The sender lives in `self`, so this resolves only when the origin ends.
            _ = ended.wait_for(|ended| *ended) => {}
            () = self.peer.closed() => {}
        }
    }
}

/// Parses an identity that `peer` has forwarded. Returns `None` unless it belongs to this cluster.
pub(crate) fn of_cluster(peer: &Caller, name: &str) -> Option<Identity> {
    Identity::parse(name).filter(|identity| identity.cluster == peer.identity.cluster)
}

/// All callers behind other monitors.
#[derive(Default)]
pub(crate) struct Relays {
    peers: Mutex<HashMap<u64, Peer>>,
}

/// The callers behind one monitor's connection.
#[derive(Default)]
struct Peer {
    live: HashMap<u64, Arc<Relayed>>,
    ended: VecDeque<u64>,
}

impl Relays {
    /// Returns the origin of a call that `peer` forwards, or `None` if the origin has ended or does
    /// not belong to this cluster.
    pub(crate) fn origin(&self, peer: &Arc<Caller>, forward: &Forward) -> Option<Origin> {
        let mut peers = self.peers.lock();
        // A connection is marked as closed before `peer_gone` takes this lock, so no origin is
        // added after that cleanup.
        if peer.is_closed() {
            return None;
        }
        let behind = peers.entry(peer.id).or_default();
        if let Some(known) = behind.live.get(&forward.origin) {
            return Some(Origin::Relayed(Arc::clone(known)));
        }
        if behind.ended.contains(&forward.origin) {
            return None;
        }
        let identity = of_cluster(peer, &forward.identity)?;
        let (peer, ended) = (Arc::clone(peer), watch::Sender::new(false));
        let relayed = Arc::new(Relayed { peer, origin: forward.origin, identity, ended });
        behind.live.insert(forward.origin, Arc::clone(&relayed));
        Some(Origin::Relayed(relayed))
    }

    /// Ends the origin of a caller that has disconnected from `peer`. Returns its ID if it was
    /// known.
    pub(crate) fn ended(&self, peer: u64, origin: u64) -> Option<OriginId> {
        let mut peers = self.peers.lock();
        let behind = peers.get_mut(&peer)?;
        behind.ended.push_back(origin);
        if behind.ended.len() > ENDED_MAX {
            behind.ended.pop_front();
        }
        behind.live.remove(&origin).map(|relayed| relayed.end())
    }

    /// Ends all origins behind a monitor's closed connection, and returns their IDs.
    pub(crate) fn peer_gone(&self, peer: u64) -> Vec<OriginId> {
        let gone = self.peers.lock().remove(&peer).unwrap_or_default();
        gone.live.into_values().map(|relayed| relayed.end()).collect()
    }
}
