//! Counters of the client's requests to monitors and servers, which show that it sends no
//! unnecessary ones.
//!
//! A wrapper around each link does the counting, so that no call is missed. Session renewals are
//! counted separately, because they are sent even when no program asks for anything.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;

use super::link::{Get, Monitors, Put, ShardError, Shards};
use okapifs_protocol::types::{Incarnation, PlacementMap, ServerId};
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::shards::{Derive, Passcode, ShardId};
use okapifs_runtime::net::rpc::Progress;

#[derive(Default, Debug)]
pub struct Counts {
    /// Calls to monitors, excluding renewals.
    pub(crate) monitors: AtomicU64,
    pub(crate) renewals: AtomicU64,
    pub servers: AtomicU64,
}

pub(crate) struct Counted<T: ?Sized> {
    inner: Arc<T>,
    counts: Arc<Counts>,
}

impl<T: ?Sized> Counted<T> {
    pub(crate) fn new(inner: Arc<T>, counts: &Arc<Counts>) -> Arc<Self> {
        Arc::new(Self { inner, counts: Arc::clone(counts) })
    }
}

impl Monitors for Counted<dyn Monitors> {
    fn call<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Response> {
        let counter = match request {
            Request::Renew(_) | Request::TimedRenew { .. } => &self.counts.renewals,
            _ => &self.counts.monitors,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        self.inner.call(request)
    }

    fn await_copy(&self) -> BoxFuture<'_, ()> {
        self.inner.await_copy()
    }

    fn level(&self) -> u32 {
        self.inner.level()
    }

    fn incarnation(&self) -> Incarnation {
        self.inner.incarnation()
    }

    fn set_muted(&self, is_muted: bool) {
        self.inner.set_muted(is_muted);
    }
}

impl Shards for Counted<dyn Shards> {
    fn put(
        &self,
        server: ServerId,
        shard: ShardId,
        image: Vec<Bytes>,
        passcode: Option<Passcode>,
    ) -> Put {
        self.counts.servers.fetch_add(1, Ordering::Relaxed);
        self.inner.put(server, shard, image, passcode)
    }

    fn derive(&self, server: ServerId, wanted: Derive) -> Put {
        self.counts.servers.fetch_add(1, Ordering::Relaxed);
        self.inner.derive(server, wanted)
    }

    fn get(&self, server: ServerId, shard: ShardId, first: u32, count: u32) -> Get {
        self.counts.servers.fetch_add(1, Ordering::Relaxed);
        self.inner.get(server, shard, first, count)
    }

    fn ping(&self, server: ServerId) -> BoxFuture<'static, Result<(), ShardError>> {
        self.counts.servers.fetch_add(1, Ordering::Relaxed);
        self.inner.ping(server)
    }

    fn is_local(&self, server: ServerId) -> bool {
        self.inner.is_local(server)
    }

    fn progress(&self, server: ServerId) -> Progress {
        self.inner.progress(server)
    }

    fn update(&self, placement: &PlacementMap) {
        self.inner.update(placement);
    }
}
