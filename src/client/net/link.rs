//! The client's network interface: two small traits, so that calls can be counted or delayed.

use bytes::Bytes;
use futures::future::BoxFuture;

use okapifs_protocol::types::{Epoch, Incarnation, PlacementMap, ServerId, ShardHash};
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::shards::{Derive, Passcode, Refusal, ShardId};
use okapifs_runtime::net::rpc::Progress;

/// Sends requests to whichever monitor answers.
pub trait Monitors: Send + Sync + 'static {
    /// Retries a request until it is answered. Waits while no monitor is reachable or there is no
    /// leader, and resends after a broken connection, so a request may arrive twice. Never returns
    /// `Refused(NoLeader)`. Only a [`Request::Report`] is sent at most once, and never waits.
    fn call<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Response>;

    /// Waits until the changes that all replies so far have shown would survive the loss of any
    /// one monitor's disk. Only a group with one voter ever makes this wait.
    fn await_copy(&self) -> BoxFuture<'_, ()>;

    /// Returns the cluster's compatibility level as of the last reply. Requests of a higher level
    /// must not be sent.
    fn level(&self) -> u32;

    /// Returns the cluster's incarnation as of the last reply.
    fn incarnation(&self) -> Incarnation;

    /// While the link is muted, it sends nothing and calls wait.
    fn set_muted(&self, is_muted: bool);
}

/// Resolves to the hash of the stored shard and the server's epoch.
pub(crate) type Put = BoxFuture<'static, Result<(ShardHash, Epoch), ShardError>>;
/// Resolves to the checksums and the blocks, unverified.
pub(crate) type Get = BoxFuture<'static, Result<(Vec<u32>, Bytes), ShardError>>;

pub trait Shards: Send + Sync + 'static {
    /// Stores a shard; `image` is its head and data. Resolves when the shard would survive a power
    /// cut.
    /// With a `passcode`, other servers can derive the stripe's parity from it.
    fn put(
        &self,
        server: ServerId,
        shard: ShardId,
        image: Vec<Bytes>,
        passcode: Option<Passcode>,
    ) -> Put;

    /// Like [`Self::put`], but the server computes the shard.
    fn derive(&self, server: ServerId, wanted: Derive) -> Put;

    /// Reads `count` blocks, starting at block `first`.
    fn get(&self, server: ServerId, shard: ShardId, first: u32, count: u32) -> Get;

    fn ping(&self, server: ServerId) -> BoxFuture<'static, Result<(), ShardError>>;

    /// Returns the latest progress on any connection to the server.
    fn progress(&self, server: ServerId) -> Progress;

    /// Returns true if a connection has shown that the server runs on this machine.
    fn is_local(&self, server: ServerId) -> bool;

    fn update(&self, placement: &PlacementMap);
}

/// The reason why a request to a storage server failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ShardError {
    /// The server cannot be reached, or the connection broke.
    #[error("the server cannot be reached")]
    Unreachable,
    #[error("the server does not answer")]
    Silent,
    #[error("{0}")]
    Refused(Refusal),
    /// The reply is malformed, or the data differs from what was written.
    #[error("the server sent data that differs from what was written")]
    Damaged,
}
