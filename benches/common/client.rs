//! A benchmark client that uses the wire protocol directly.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{Errno, Incarnation, Ino, Program, SessionId};
use okapifs_protocol::wire;
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::metadata::{Attach, ClientInfo, Refusal, Renew, Request, Response};
use okapifs_protocol::wire::mutations::{Mutation, Reply};
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_runtime::net::load_credentials;
use okapifs_runtime::net::rpc::Connection;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::node;

const TIMEOUT: Duration = Duration::from_secs(30);
const RENEWAL: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(10);

/// A session and its connection. Clones are the same.
#[derive(Clone)]
pub(crate) struct Client {
    connection: Connection,
    pub(crate) session: SessionId,
}

impl Client {
    /// Opens a session with the cluster in `dir`, and keeps it alive.
    pub(crate) async fn open(dir: &Path) -> anyhow::Result<Self> {
        let node = node()?;
        let client = ClientInfo {
            node: node.id,
            boot: node.boot,
            run_lock: String::new(),
            host: node.host,
            mountpoint: "a benchmark".to_owned(),
            pid: std::process::id(),
            program: Program::this(),
        };
        let nonce = SystemRandom.u128();
        Self::begin(dir, Request::OpenSession { client, nonce }).await
    }

    /// Goes on with a session over a new connection.
    pub(crate) async fn attach(dir: &Path, session: SessionId) -> anyhow::Result<Self> {
        Self::begin(dir, Request::Attach(attachment(session))).await
    }

    async fn begin(dir: &Path, request: Request) -> anyhow::Result<Self> {
        for address in monitors(dir)? {
            let connection = connect(&address, &dir.join("client")).await?;
            if let Response::Session(opened) = call(&connection, &request).await? {
                let client = Self { connection, session: opened.session };
                drop(tokio::spawn(client.clone().keep_alive()));
                return Ok(client);
            }
        }
        bail!("no monitor gives a session");
    }

    /// Sends a request, and repeats it after an election, which a busy machine can cause.
    async fn call(&self, request: &Request) -> anyhow::Result<Response> {
        loop {
            match call(&self.connection, request).await? {
                Response::Refused(Refusal::NotAttached) => {}
                response => return Ok(response),
            }
            self.reattach().await?;
            println!("the session had to be attached again");
        }
    }

    async fn reattach(&self) -> anyhow::Result<()> {
        let mut request = Request::Attach(attachment(self.session));
        loop {
            match call(&self.connection, &request).await? {
                Response::Session(_) => return Ok(()),
                Response::Refused(Refusal::Detached(detached)) => {
                    request = Request::Reattach { attach: attachment(self.session), detached };
                }
                other => bail!("attaching the session again was answered with {other:?}"),
            }
        }
    }

    async fn keep_alive(self) {
        loop {
            tokio::time::sleep(RENEWAL).await;
            let (session, stalled) = (self.session, Vec::new());
            let renew = Renew { session, placement_version: 0, stalled, tickets: false };
            // A connection that is gone shows where changes are sent.
            let renewed = self.call(&Request::Renew(renew)).await;
            if matches!(renewed, Err(_) | Ok(Response::Refused(Refusal::SessionClosed))) {
                return;
            }
        }
    }

    /// Sends changes and waits for their answers.
    pub(crate) async fn mutate(
        &self,
        mutations: Vec<Mutation>,
    ) -> anyhow::Result<Vec<Result<Reply, Errno>>> {
        let request = Request::Mutate { session: self.session, mutations };
        match self.call(&request).await? {
            Response::Mutated(answers, _) => Ok(answers),
            other => bail!("changes were answered with {other:?}"),
        }
    }

    /// Asks one question.
    pub(crate) async fn query(&self, query: Query) -> anyhow::Result<Result<Answer, Errno>> {
        let request = Request::Query { session: self.session, queries: vec![query] };
        match self.call(&request).await? {
            Response::Answers(answers, _) | Response::CommonAnswers(answers, ..) => {
                answers.into_iter().next().context("no answer")
            }
            other => bail!("a question was answered with {other:?}"),
        }
    }

    /// Sends an administrative request.
    pub(crate) async fn admin(&self, request: admin::Request) -> anyhow::Result<admin::Response> {
        match self.call(&Request::Admin(request)).await? {
            Response::Admin(response) => Ok(response),
            other => bail!("an administrative request was answered with {other:?}"),
        }
    }

    /// Has nothing kept of what is changed and removed.
    pub(crate) async fn end_history(&self) -> anyhow::Result<()> {
        match self.admin(admin::Request::SetHistory { directory: Ino::ROOT, days: 0 }).await? {
            admin::Response::Done => Ok(()),
            other => bail!("the end of the history was answered with {other:?}"),
        }
    }

    /// Ends the session.
    pub(crate) async fn close(self) -> anyhow::Result<()> {
        match self.call(&Request::CloseSession(self.session)).await? {
            Response::Done => Ok(()),
            other => bail!("the session's end was answered with {other:?}"),
        }
    }
}

fn attachment(session: SessionId) -> Attach {
    Attach { session, pins: Vec::new(), more: false }
}

/// Returns the addresses of the monitors of the cluster in `dir`.
pub(crate) fn monitors(dir: &Path) -> anyhow::Result<Vec<String>> {
    let config: toml::Table = std::fs::read_to_string(dir.join("client/okapifs.toml"))?.parse()?;
    Ok(config.get("monitors").context("no monitors are configured")?.clone().try_into()?)
}

/// Connects to a monitor as the member whose directory is `home`.
pub(crate) async fn connect(address: &str, home: &Path) -> anyhow::Result<Connection> {
    let credentials = load_credentials(home)?;
    Ok(Connection::open(address, &credentials, Role::Monitor, Incarnation(0), TIMEOUT).await?.0)
}

/// Calls, again and again while there is no leader.
pub(crate) async fn call(connection: &Connection, request: &Request) -> anyhow::Result<Response> {
    let header = wire::encode(request);
    loop {
        let (answer, _) = connection.call(header.clone(), Vec::new(), TIMEOUT).await?;
        match wire::decode(&answer)? {
            Response::Refused(Refusal::NoLeader) => tokio::time::sleep(PAUSE).await,
            response => return Ok(response),
        }
    }
}
