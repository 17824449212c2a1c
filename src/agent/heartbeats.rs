//! The agent's heartbeats to the monitors, and the handling of their replies.
//!
//! Every few seconds the agent reports that its node is up, whether the node is willing to run a
//! monitor, and which of its servers are not running and why. Only the agent can know that a
//! server's directory is gone for good. It also reports the members that run, and
//! invalid settings.
//!
//! The reply lists all monitors, and the agent updates the node's files with that list. A server
//! can therefore find the monitors even if the one that it first joined through is long gone.
//!
//! When a monitor is permanently lost, the reply tells one agent to create a replacement. That
//! agent generates a key, which never leaves the node, requests the certificate, and has the new
//! monitor started. If any of this fails, the monitors choose again.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::peers::Peers;
use super::service::Alerts;
use super::supervisor::Handle;
use okapifs_protocol::crypto::{AuthorityError, Issued, NewKey};
use okapifs_protocol::types::MonitorId;
use okapifs_protocol::wire::agent::{UnitState, UnitStatus};
use okapifs_protocol::wire::metadata::{
    Absence, AgentHeartbeat, AgentHeartbeatReply, AgentReport, NodeHeartbeat, Refusal, Request,
    Response,
};
use okapifs_protocol::wire::registry::Place;
use okapifs_protocol::wire::trust::{Enroll, Enrolled, Enrolling, monitor_name};
use okapifs_runtime::net::monitors::{AskError, MonitorLinks};
use okapifs_runtime::system::node;

/// The interval between two heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The first intervals are shorter, because the units are only starting at the first heartbeat.
const FIRST_INTERVALS: [Duration; 3] = [Duration::from_secs(1); 3];
/// How long a monitor may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to keep looking for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// A server that is down after this many failures in ten minutes will not recover by itself.
const FAILURES_MAX: u32 = 3;

/// The parts of a node's directory that heartbeats report on or change.
pub trait Site: Send + Sync + 'static {
    /// Returns true if the node has no monitor and is willing to run one.
    fn is_standby(&self) -> bool;

    /// Returns the servers whose directories are gone, or are on missing disks, and the servers and
    /// monitors whose disks have failed.
    fn absent_members(&self, supervised: &[UnitStatus]) -> Vec<(String, Absence)>;

    /// Saves the monitors' addresses (`host:port`) in the node's files.
    fn learn_monitors(&self, monitors: &[String]) -> Result<(), String>;

    /// Creates the directory of a monitor, with its certificate and key.
    fn add_monitor(&self, enrolled: &Enrolled, issued: &Issued) -> Result<(), String>;
}

/// Why a replacement monitor could not be created.
#[derive(Debug, thiserror::Error)]
enum MakeError {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error(transparent)]
    Key(#[from] AuthorityError),
    #[error("the monitors refused it: {0}")]
    Refused(Refusal),
    #[error("the monitors' response does not match the request: {0:?}")]
    Unexpected(Box<Response>),
    #[error("{0}")]
    Directory(String),
}

pub(super) struct Heartbeats {
    pub(super) site: Box<dyn Site>,
    pub(super) alerts: Arc<dyn Alerts>,
    pub(super) handle: Handle,
    pub(super) peers: Arc<Peers>,
    /// Where the agent listens.
    pub(super) address: SocketAddr,
}

impl Heartbeats {
    /// Sends heartbeats for as long as it is polled.
    pub(super) async fn run(self, links: &MonitorLinks, node: &str) {
        for interval in FIRST_INTERVALS.into_iter().chain(std::iter::repeat(HEARTBEAT_INTERVAL)) {
            match self.send(links).await {
                Ok(Some(lost)) => match make_monitor(links, &*self.site, node, lost).await {
                    Ok(made) => {
                        log::info!("{made} was made, as the monitors asked: it replaces {lost}");
                        // If the agent is shutting down, it starts the monitor on its next run.
                        self.handle.refresh().await;
                    }
                    Err(why) => log::error!("no monitor was created to replace {lost}: {why}"),
                },
                Ok(None) => self.peers.refresh().await,
                Err(why) => log::debug!("the monitors did not hear of this agent: {why}"),
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Sends one heartbeat. Returns the monitor that this node should replace, if any.
    async fn send(&self, links: &MonitorLinks) -> Result<Option<MonitorId>, MakeError> {
        let request = self.request().await;
        let AgentHeartbeatReply { monitors, replace } =
            match links.ask(&request, ANSWER_TIMEOUT, LEADER_TIMEOUT).await? {
                Response::AgentHeartbeatReply(reply) => reply,
                other => return Err(unexpected(other)),
            };
        links.learn(&monitors);
        if let Err(why) = self.site.learn_monitors(&monitors) {
            log::warn!("the addresses of the monitors could not be saved: {why}");
        }
        Ok(replace)
    }

    async fn request(&self) -> Request {
        let is_standby = self.site.is_standby();
        let Ok(node) = node() else {
            return Request::AgentHeartbeat(AgentHeartbeat { is_standby });
        };
        let mut units = self.handle.status().await.unwrap_or_default();
        let absent = [failing(&units), self.site.absent_members(&units)].concat();
        let heartbeat = NodeHeartbeat { is_standby, node: node.id, absent };
        let is_member = |name: &str| name.starts_with("server-") || name.starts_with("monitor-");
        units.retain(|unit| unit.state == UnitState::Up && is_member(&unit.name));
        Request::AgentReport(AgentReport {
            heartbeat,
            host_name: node.host,
            place: Place { address: self.address.to_string(), boot: node.boot },
            running: units.into_iter().map(|unit| unit.name).collect(),
            troubles: self.alerts.troubles(),
        })
    }
}

/// Returns the servers that keep failing, with the reasons.
fn failing(units: &[UnitStatus]) -> Vec<(String, Absence)> {
    let fails = |unit: &&UnitStatus| {
        let is_server = unit.name.starts_with("server-");
        is_server && unit.state != UnitState::Up && unit.failures >= FAILURES_MAX
    };
    let failing = units.iter().filter(fails);
    failing.map(|unit| (unit.name.clone(), Absence::Failing(unit.trouble.clone()))).collect()
}

async fn make_monitor(
    links: &MonitorLinks,
    site: &dyn Site,
    node: &str,
    lost: MonitorId,
) -> Result<String, MakeError> {
    let key = NewKey::generate()?;
    let what = Enrolling::Monitor { replaces: Some(lost) };
    let enroll = Enroll { what, name: monitor_name(node), request: key.request()? };
    let enrolled = match links.ask(&Request::Enroll(enroll), ANSWER_TIMEOUT, LEADER_TIMEOUT).await?
    {
        Response::Enrolled(enrolled) => enrolled,
        other => return Err(unexpected(other)),
    };
    let issued = Issued { cert_pem: enrolled.certificate.clone(), key_pem: key.key_pem() };
    site.add_monitor(&enrolled, &issued).map_err(MakeError::Directory)?;
    Ok(enrolled.name)
}

fn unexpected(answer: Response) -> MakeError {
    match answer {
        Response::Refused(refusal) => MakeError::Refused(refusal),
        other => MakeError::Unexpected(Box::new(other)),
    }
}
