//! Sends requests to a node's agent.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, anyhow};

use okapifs_config::find;
use okapifs_config::node_dir::{AGENT, NodeDir};
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::Incarnation;
use okapifs_protocol::wire;
use okapifs_protocol::wire::agent::{Request, Response, UnitStatus};
use okapifs_runtime::net::renewal::Renewal;
use okapifs_runtime::net::rpc::Connection;

/// The timeout for connecting to the agent, and for each request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The agent waits for the monitors, and then up to a minute for the notification program.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(180);

/// A connection to the agent.
pub struct AgentLink {
    connection: Connection,
}

impl AgentLink {
    /// Connects to the agent that runs in `dir`; `None` when none does.
    pub async fn connect(dir: &NodeDir) -> anyhow::Result<Option<Self>> {
        let Some(agent) = dir.process(AGENT).filter(|agent| !agent.address.is_empty()) else {
            return Ok(None);
        };
        let cluster = find::configured(&dir.client())?;
        let (credentials, tls) = (cluster.credentials, cluster.config_dir.join("tls"));
        let renewal = Renewal::new(credentials.clone(), tls, cluster.monitors);
        renewal
            .at_start()
            .await
            .context("the certificate of this client has expired or is not valid yet")?;
        let opened = Self::open(&agent.address, &credentials).await.map(Some);
        opened.with_context(|| format!("the agent (process {}) cannot be reached", agent.pid))
    }

    /// Connects to the agent at `host:port`.
    pub async fn open(address: &str, credentials: &Credentials) -> anyhow::Result<Self> {
        let any = Incarnation::default();
        let (connection, _) =
            Connection::open(address, credentials, Role::Agent, any, ANSWER_TIMEOUT).await?;
        Ok(Self { connection })
    }

    pub async fn status(&self) -> anyhow::Result<Vec<UnitStatus>> {
        match self.ask(&Request::Status, ANSWER_TIMEOUT).await? {
            Response::Status(units) => Ok(units),
            _ => Err(unexpected()),
        }
    }

    /// Asks the agent to rescan the node directory and start the units that are not running.
    pub async fn refresh(&self) -> anyhow::Result<()> {
        match self.ask(&Request::Refresh, ANSWER_TIMEOUT).await? {
            Response::Done => Ok(()),
            _ => Err(unexpected()),
        }
    }

    /// Has the agent run its notification program, and returns the description of the result.
    pub async fn test_notification(&self) -> anyhow::Result<String> {
        match self.ask(&Request::TestNotification, NOTIFY_TIMEOUT).await? {
            Response::Notified(result) => result.map_err(anyhow::Error::msg),
            _ => Err(unexpected()),
        }
    }

    /// Returns true if the agent's machine is shutting down, and its mounts still need the cluster.
    pub async fn is_unmounting(&self) -> anyhow::Result<bool> {
        match self.ask(&Request::IsUnmounting, ANSWER_TIMEOUT).await? {
            Response::IsUnmounting(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }

    /// Returns true if the agent's machine is shutting down, and its mounts have ended.
    pub async fn has_unmounted(&self) -> anyhow::Result<bool> {
        match self.ask(&Request::HasUnmounted, ANSWER_TIMEOUT).await? {
            Response::HasUnmounted(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }

    /// Tells the agent that its machine's mounts have ended. Returns the other agents' addresses.
    pub async fn report_unmounted(&self) -> anyhow::Result<BTreeSet<String>> {
        match self.ask(&Request::Unmounted, ANSWER_TIMEOUT).await? {
            Response::Peers(addresses) => Ok(addresses),
            _ => Err(unexpected()),
        }
    }

    async fn ask(&self, request: &Request, timeout: Duration) -> anyhow::Result<Response> {
        let asked = self.connection.call(wire::encode(request), Vec::new(), timeout).await;
        let (answer, _) = asked.context("the agent does not answer")?;
        match wire::decode(&answer).context("the agent sent an invalid response")? {
            Response::Refused(refusal) => Err(refusal.into()),
            answer => Ok(answer),
        }
    }
}

fn unexpected() -> anyhow::Error {
    anyhow!(
        "the agent's response does not match the request; restart the agent with this version of okapifs"
    )
}
