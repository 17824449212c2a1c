//! Connections to the other servers, for reading the shards that a rebuild needs.
//!
//! Connections are opened on first use and kept. The latest tickets from the monitors determine
//! what may be read. Tickets come with each rebuild order, and are presented again before they
//! expire.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::{
    Incarnation, Operation, ServerId, SignedTicket, StripeId, TICKET_LIFE,
};
use okapifs_protocol::wire::shards::{Request, Response, ShardId};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc::Connection;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an urgent read may make no progress.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a throttled read, which yields to the source's clients and queues behind similar
/// reads. (If the source dies, the connection closes.)
const QUEUED_READ_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct Sources {
    credentials: Credentials,
    known: Mutex<HashMap<ServerId, Source>>,
}

#[derive(Clone)]
struct Source {
    address: String,
    tickets: Vec<SignedTicket>,
    open: Arc<tokio::sync::Mutex<Option<Open>>>,
}

struct Open {
    connection: Connection,
    /// The tickets last presented on this connection, at the time `admitted`.
    shown: Vec<SignedTicket>,
    admitted: Instant,
}

impl Open {
    /// Returns true if the stripe can be read without presenting tickets again.
    fn may_read(&self, stripe: StripeId) -> bool {
        let covers = |signed: &SignedTicket| signed.ticket.covers(Operation::Read, stripe);
        !self.connection.is_closed()
            && self.admitted.elapsed() < TICKET_LIFE / 3
            && self.shown.iter().any(covers)
    }
}

impl Sources {
    pub(super) fn new(credentials: Credentials) -> Self {
        Self { credentials, known: Mutex::default() }
    }

    /// Records the addresses of the source servers, and the tickets for reading from them.
    pub(super) fn learn(&self, sources: Vec<(ServerId, String)>, tickets: &[SignedTicket]) {
        let mut known = self.known.lock();
        for (server, address) in sources {
            let theirs = tickets.iter().filter(|signed| signed.ticket.server == server);
            let tickets = theirs.copied().collect();
            let before = known.remove(&server).filter(|source| source.address == address);
            let open = before.map(|source| source.open).unwrap_or_default();
            known.insert(server, Source { address, tickets, open });
        }
    }

    /// Fetches a shard's image as `server` has it. Unless it is `urgent`, the read yields to that
    /// server's clients.
    pub(super) async fn image(
        &self,
        server: ServerId,
        shard: ShardId,
        incarnation: Incarnation,
        urgent: bool,
    ) -> Result<Bytes, String> {
        let source = self.known.lock().get(&server).cloned().ok_or("it is not known")?;
        let connection = source.admitted(&self.credentials, incarnation, shard.stripe).await?;
        let timeout = if urgent { READ_TIMEOUT } else { QUEUED_READ_TIMEOUT };
        call(&connection, &Request::Image { shard, urgent }, Response::Image, timeout).await
    }
}

impl Source {
    /// Returns a connection on which a valid ticket for the stripe has been presented.
    async fn admitted(
        &self,
        credentials: &Credentials,
        incarnation: Incarnation,
        stripe: StripeId,
    ) -> Result<Connection, String> {
        let mut open = self.open.lock().await;
        if let Some(open) = open.as_ref().filter(|open| open.may_read(stripe)) {
            return Ok(open.connection.clone());
        }
        let connection = match open.take().filter(|open| !open.connection.is_closed()) {
            Some(open) => open.connection,
            None => {
                let (address, role) = (&self.address, Role::Server);
                let opening =
                    Connection::open(address, credentials, role, incarnation, CONNECT_TIMEOUT);
                opening.await.map_err(|error| error.to_string())?.0
            }
        };
        let admit = Request::Admit(self.tickets.clone());
        call(&connection, &admit, Response::Admitted, CONNECT_TIMEOUT).await?;
        let (shown, admitted) = (self.tickets.clone(), Instant::now());
        *open = Some(Open { connection: connection.clone(), shown, admitted });
        Ok(connection)
    }
}

/// Sends a request, and returns the payload if the response is the expected one.
async fn call(
    connection: &Connection,
    request: &Request,
    expected: Response,
    timeout: Duration,
) -> Result<Bytes, String> {
    let answer = connection.transfer(encode(request), Vec::new(), timeout).await;
    let (header, payload) = answer.map_err(|error| error.to_string())?;
    match decode(&header) {
        Ok(Response::Refused(refusal)) => Err(refusal.to_string()),
        Ok(response) if response == expected => Ok(payload),
        _ => Err("it sent an invalid response".to_owned()),
    }
}
