//! Derives parity shards, so that a mount need not send them over its own link.
//!
//! ```text
//!   mount                  data servers                 parity server
//!     │ PutSource, passcode ─▶ │ store, keep in memory        │
//!     │ Derive, passcode, hash ─────────────────────────────▶ │
//!     │                        │ ◀────────── Fetch, passcode  │ compute, compare the hash, store
//! ```
//!
//! A derive is only a shortcut. If it is declined, fails or is slow, the mount puts the shard. So
//! nothing here waits or retries, and nothing is stored except the finished shard.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::sleep;

use super::shared::Shared;
use okapifs_protocol::codec::shard;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::limits::DATA_SHARDS_MAX;
use okapifs_protocol::types::{ServerId, ShardIndex};
use okapifs_protocol::wire::shards::{Derive, Passcode, Refusal, Request, Response, ShardId};
use okapifs_protocol::wire::{decode, encode, metadata};
use okapifs_runtime::net::monitors::MonitorLinks;
use okapifs_runtime::net::rpc::Connection;
use okapifs_runtime::{remembered, sometimes, task};

/// Further derives are declined, because the server's link is evidently busy.
const DERIVES_MAX: usize = 2;
/// On a slow link, the last data shard of a stripe arrives seconds after the first.
const SOURCE_KEPT: Duration = Duration::from_secs(5);
/// The oldest sources are dropped beyond this size.
const SOURCE_BYTES_MAX: usize = 64 << 20;
/// The timeout for a fetch, for a handshake and for the monitors' list of servers.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts to connect.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// A data shard that other servers may fetch.
struct Source {
    /// The name of the client that has put it.
    writer: String,
    shard: ShardId,
    passcode: Passcode,
    image: Bytes,
}

pub(super) struct Deriver {
    /// Oldest first.
    sources: Arc<Mutex<VecDeque<Source>>>,
    permits: Semaphore,
    peers: Mutex<BTreeMap<ServerId, Connection>>,
    /// Notified when a derive lacks a connection.
    lacks_peer: Notify,
}

impl Deriver {
    /// A lent server declines every derive, because it must not see whole stripes.
    pub(super) fn new(is_lent: bool) -> Self {
        let (sources, peers, lacks_peer) = Default::default();
        let permits = Semaphore::new(if is_lent { 0 } else { DERIVES_MAX });
        Self { sources, permits, peers, lacks_peer }
    }

    /// Keeps a data shard for the servers that will derive its stripe's parity.
    pub(super) fn keep(&self, writer: &str, shard: ShardId, passcode: Passcode, image: Bytes) {
        if self.peers.lock().is_empty() && self.permits.available_permits() > 0 {
            // This server will soon be asked to derive, too.
            self.lacks_peer.notify_one();
        }
        let mut kept = self.sources.lock();
        kept.push_back(Source { writer: writer.to_owned(), shard, passcode, image });
        while kept.iter().map(|it| it.image.len()).sum::<usize>() > SOURCE_BYTES_MAX {
            kept.pop_front();
        }
        let sources = Arc::clone(&self.sources);
        task::spawn(async move {
            sleep(SOURCE_KEPT).await;
            sources.lock().retain(|it| it.shard != shard);
        });
    }

    pub(super) fn source(&self, shard: ShardId, passcode: Passcode) -> Result<Bytes, Refusal> {
        let sources = self.sources.lock();
        let found = sources.iter().find(|it| (it.shard, it.passcode) == (shard, passcode));
        found.map(|it| remembered(it.image.clone())).ok_or(Refusal::NotFound)
    }

    /// Returns how many clients besides `writer` have recently put sources.
    fn other_writers(&self, writer: &str) -> usize {
        let sources = self.sources.lock();
        let others = sources.iter().map(|it| it.writer.as_str()).filter(|it| *it != writer);
        BTreeSet::from_iter(others).len()
    }

    /// Returns the image of the wanted shard.
    pub(super) async fn derive(&self, writer: &str, wanted: Derive) -> Result<Bytes, Refusal> {
        let Derive { shard, hash, passcode, sources } = wanted;
        if sources.len() > usize::from(DATA_SHARDS_MAX) {
            return Err(Refusal::Malformed);
        }
        let _permit = self.permits.try_acquire().map_err(|_| Refusal::Declined)?;
        let peer = |id| self.peers.lock().get(id).filter(|peer| !peer.is_closed()).cloned();
        let Some(peers) = sources.iter().map(peer).collect::<Option<Vec<_>>>() else {
            self.lacks_peer.notify_one();
            return Err(Refusal::Declined);
        };
        // With as many writers as servers, a server's link is already as busy as a writer's.
        let other_servers = self.peers.lock().len();
        if self.other_writers(writer) >= other_servers {
            return Err(Refusal::Crowded);
        }
        sometimes!("a server fetches data shards");
        let fetches = (0..).zip(&peers).map(|(index, peer)| {
            fetch(peer, Request::Fetch(ShardId { index: ShardIndex(index), ..shard }, passcode))
        });
        let images = try_join_all(fetches).await?;
        let image = task::blocking(move || shard::derive(shard.index, hash, &images)).await;
        image.ok().flatten().ok_or(Refusal::Damaged)
    }

    /// Connects to the other servers whenever a derive lacks one of them. Only the monitors
    /// supply addresses, so that a mount cannot send a server elsewhere.
    pub(super) async fn connect(&self, shared: &Shared, monitors: &MonitorLinks) -> ! {
        loop {
            self.lacks_peer.notified().await;
            match monitors.ask(&metadata::Request::Servers, TIMEOUT, TIMEOUT).await {
                Ok(metadata::Response::Servers(mut servers)) => {
                    self.peers.lock().retain(|_, peer| !peer.is_closed());
                    let mut known = BTreeSet::from_iter(self.peers.lock().keys().copied());
                    known.extend(shared.store.identity().server);
                    servers.retain(|(id, _)| !known.contains(id));
                    join_all(servers.iter().map(|(id, at)| self.open(shared, *id, at))).await;
                }
                other => log::debug!("the monitors have not listed the servers: {other:?}"),
            }
            sleep(CONNECT_INTERVAL).await;
        }
    }

    async fn open(&self, shared: &Shared, server: ServerId, address: &str) {
        let (credentials, incarnation) = (&shared.credentials, shared.store.identity().incarnation);
        match Connection::open(address, credentials, Role::Server, incarnation, TIMEOUT).await {
            Ok((peer, _notices)) => drop(self.peers.lock().insert(server, peer)),
            Err(error) => log::debug!("no shard can be fetched from server {server}: {error}"),
        }
    }
}

async fn fetch(peer: &Connection, request: Request) -> Result<Bytes, Refusal> {
    let Ok((header, image)) = peer.call(encode(&request), Vec::new(), TIMEOUT).await else {
        // Later derives are then declined at once, until a new connection works.
        peer.close();
        return Err(Refusal::NotFound);
    };
    matches!(decode(&header), Ok(Response::Image)).then_some(image).ok_or(Refusal::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::StripeId;

    #[tokio::test(start_paused = true)]
    async fn other_writers_count_once_each_and_only_while_they_copy() {
        let deriver = Deriver::new(false);
        for (stripe, writer) in (0..).zip(["a", "b", "b", "c"]) {
            let shard = ShardId { stripe: StripeId(stripe), index: ShardIndex(0) };
            deriver.keep(writer, shard, Passcode(1), Bytes::new());
        }
        assert_eq!(["a", "d"].map(|writer| deriver.other_writers(writer)), [2, 3]);
        sleep(2 * SOURCE_KEPT).await;
        assert_eq!(deriver.other_writers("a"), 0);
    }
}
