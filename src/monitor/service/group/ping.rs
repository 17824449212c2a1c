//! Tests the path from this monitor to a storage server.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::Incarnation;
use okapifs_protocol::wire::peers::Echo;
use okapifs_protocol::wire::shards::{Refusal, Request, Response};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc::{CallError, Connection};

/// How long connecting and the ping may take together.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The payload is larger than a jumbo frame, so a path that loses large packets fails the test.
static PAYLOAD: [u8; 16 << 10] = [0; _];

/// Pings a server on a new connection, because firewalls usually let established ones pass.
pub(crate) async fn ping(credentials: &Credentials, name: &str, address: &str) -> Echo {
    match exchange(credentials, name, address).await {
        Ok(Response::Refused(Refusal::Disk)) => Echo::BadDisk,
        // A server refuses pings during its scan, which also shows that the path works.
        Ok(_) => Echo::Answered,
        Err(why) => Echo::Unanswered(why),
    }
}

async fn exchange(
    credentials: &Credentials,
    name: &str,
    address: &str,
) -> Result<Response, String> {
    let begun = Instant::now();
    let opened = Connection::open(address, credentials, Role::Server, Incarnation(0), PING_TIMEOUT);
    let (connection, _) = opened.await.map_err(|error| error.to_string())?;
    // The replacement of a dead server often gets the same port.
    if !connection.leads_to(name) {
        return Err("another server answers there: give each its own address".to_owned());
    }
    let left = PING_TIMEOUT.saturating_sub(begun.elapsed());
    let called = connection.call(encode(&Request::Ping), vec![Bytes::from_static(&PAYLOAD)], left);
    let (reply, _) = called.await.map_err(|error| match error {
        CallError::Timeout => "it accepts connections, but large messages do not get through: check that both machines and the switches between them have the same MTU",
        CallError::Closed => "the connection breaks: check the network and the server's log",
    })?;
    decode(&reply).map_err(|error| error.to_string())
}
