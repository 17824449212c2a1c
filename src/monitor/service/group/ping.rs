//! Tests the path from this monitor to a storage server or to another monitor.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::Incarnation;
use okapifs_protocol::wire::peers::{self, Echo};
use okapifs_protocol::wire::shards::{Refusal, Request, Response};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc::{CallError, ConnectError, Connection};

/// How long connecting and the ping may take together.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The payload is larger than a jumbo frame, so a path that loses large packets fails the test.
static PAYLOAD: [u8; 16 << 10] = [0; _];

pub(crate) async fn ping_server(credentials: &Credentials, name: &str, address: &str) -> Echo {
    let reply = exchange(credentials, (Role::Server, name, address), encode(&Request::Ping)).await;
    match reply.map(|reply| decode(&reply)) {
        Ok(Ok(Response::Refused(Refusal::Disk))) => Echo::BadDisk,
        // A server refuses pings during its scan, which also shows that the path works.
        Ok(Ok(_)) => Echo::Answered,
        Ok(Err(error)) => Echo::Unanswered(error.to_string()),
        Err(failure) => failure,
    }
}

pub(crate) async fn ping_monitor(credentials: &Credentials, name: &str, address: &str) -> Echo {
    let question = encode(&peers::Request::Who);
    let reply = exchange(credentials, (Role::Monitor, name, address), question).await;
    reply.err().unwrap_or(Echo::Answered)
}

/// Asks on a new connection, because firewalls usually let established ones pass.
async fn exchange(
    credentials: &Credentials,
    (role, name, address): (Role, &str, &str),
    question: Vec<u8>,
) -> Result<Vec<u8>, Echo> {
    let begun = Instant::now();
    let opened = Connection::open(address, credentials, role, Incarnation(0), PING_TIMEOUT);
    let (connection, _) = opened.await.map_err(|error| match error {
        ConnectError::ClocksApart { .. } | ConnectError::CertificateOutOfDate { .. } => {
            Echo::OtherTime(error.to_string())
        }
        _ => Echo::Unanswered(error.to_string()),
    })?;
    // The replacement of a dead member often gets the same port.
    if !connection.leads_to(name) {
        return Err(Echo::Unanswered(format!(
            "another {role} answers there: give each its own address"
        )));
    }
    let left = PING_TIMEOUT.saturating_sub(begun.elapsed());
    let called = connection.call(question, vec![Bytes::from_static(&PAYLOAD)], left);
    let (reply, _) = called.await.map_err(|error| Echo::Unanswered(match error {
        CallError::Timeout => "it accepts connections, but large messages do not get through: check that both machines and the switches between them have the same MTU".to_owned(),
        CallError::Closed => format!("the connection breaks: check the network and the {role}'s log"),
    }))?;
    Ok(reply)
}
