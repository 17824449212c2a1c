//! The set of storage servers that recently stalled or failed.
//!
//! They get no new data until they respond again or have restarted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::link::Shards;
use crate::mutex::Mutex;
use okapifs_protocol::types::{Epoch, PlacementMap, ServerId};
use okapifs_runtime::task;

/// The interval between pings of an avoided server.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

pub struct Avoided {
    shards: Mutex<Arc<dyn Shards>>,
    /// Each server's epoch when it stalled. A different epoch means that it has restarted.
    servers: Mutex<HashMap<ServerId, Option<Epoch>>>,
    /// Notified when a server can be used again.
    pub(crate) recovered: Notify,
}

impl Avoided {
    pub fn new(shards: Arc<dyn Shards>) -> Arc<Self> {
        let shards = Mutex::new(shards);
        Arc::new(Self { shards, servers: Mutex::default(), recovered: Notify::new() })
    }

    /// Uses these connections for future pings.
    pub(crate) fn ask_over(&self, shards: Arc<dyn Shards>) {
        *self.shards.lock() = shards;
    }

    /// Avoids `server`, and pings it periodically until it responds.
    pub fn add(self: &Arc<Self>, server: ServerId, map: &PlacementMap) {
        if self.servers.lock().insert(server, epoch(server, map)).is_none() {
            log::warn!(
                "server {server} stalls or fails: it gets no new data until it answers again"
            );
            task::spawn(Arc::clone(self).probe(server));
        }
    }

    pub fn contains(&self, server: ServerId, map: &PlacementMap) -> bool {
        self.servers.lock().get(&server).is_some_and(|then| *then == epoch(server, map))
    }

    pub fn all(&self, map: &PlacementMap) -> Vec<ServerId> {
        let servers = self.servers.lock();
        let avoided = servers.iter().filter(|(server, then)| **then == epoch(**server, map));
        avoided.map(|(server, _)| *server).collect()
    }

    async fn probe(self: Arc<Self>, server: ServerId) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let shards = Arc::clone(&self.shards.lock());
            if shards.ping(server).await.is_ok() {
                break;
            }
        }
        self.servers.lock().remove(&server);
        log::info!("server {server} answers again");
        self.recovered.notify_waiters();
    }
}

fn epoch(server: ServerId, map: &PlacementMap) -> Option<Epoch> {
    map.servers.iter().find(|entry| entry.id == server).map(|entry| entry.epoch)
}
