//! A client for administrative requests to the monitors.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures::TryFutureExt;

use super::quorum;
use okapifs_config::find::{self, Cluster};
use okapifs_config::node_dir::NodeDir;
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::level::STOPPAGE_LEVEL;
use okapifs_protocol::types::{
    DiskRoom, Incarnation, Ino, PlacementMap, ServerId, SignedTicket, VolumeId,
};
use okapifs_protocol::wire::admin::{self, Request, Response};
use okapifs_protocol::wire::events::Event;
use okapifs_protocol::wire::mirrors::{self, Mirror};
use okapifs_protocol::wire::servers::{Description, Drive};
use okapifs_protocol::wire::{self, claims, metadata, retention, trust};
use okapifs_runtime::net::monitors::{AskError, MonitorLinks};
use okapifs_runtime::net::renewal::Renewal;
use okapifs_runtime::net::rpc::{ConnectError, Connection};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::task;
use okapifs_text::print;

/// The timeout for connecting to the first monitor. It allows for a few attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
/// If that timeout ends this much too late, the command was paused, and the attempt does not count.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The timeout for connecting to a single monitor, and for pinging it.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a monitor may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for an election if the monitors have no leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of paths in one request.
const PATHS_MAX: usize = 128;

/// Marks the error of a change that was sent but never answered.
#[derive(Debug, thiserror::Error)]
#[error(
    "it is unknown whether the change was made; check with `okapifs status` or the matching `list` command before you repeat it"
)]
pub struct OutcomeUnknown;

/// Returns the payload of a response if it is the expected variant, and [`unexpected`] otherwise.
#[macro_export]
macro_rules! payload {
    ($response:expr, $variant:path) => {
        match $response {
            $variant(payload) => anyhow::Ok(payload),
            _ => Err($crate::admin::unexpected()),
        }
    };
}
pub use crate::payload;

/// An administrative connection to the monitors.
pub struct Admin {
    monitors: MonitorLinks,
    /// `host:port` of the monitors that were known at connection time.
    addresses: Vec<String>,
    credentials: Credentials,
    config_dir: PathBuf,
}

impl Admin {
    /// Connects to the monitors; one that answers is enough.
    pub async fn connect(cluster: &Cluster) -> anyhow::Result<Self> {
        let credentials = cluster.credentials.clone();
        let tls = cluster.config_dir.join("tls");
        let renewal = Renewal::new(credentials.clone(), tls, cluster.monitors.clone());
        renewal
            .within(ELECTION_TIMEOUT)
            .await
            .context("the certificate of this client has expired or is not valid yet")?;
        let (monitors, connected) = loop {
            let began = tokio::time::Instant::now();
            // Notices from the monitors only concern mounts.
            let (monitors, _) =
                MonitorLinks::start(&cluster.monitors, credentials.clone(), Incarnation(0));
            let connected = monitors.connected_at_once(CONNECT_TIMEOUT).await;
            if connected.is_ok() || began.elapsed() < CONNECT_TIMEOUT + PAUSE_MIN {
                break (monitors, connected);
            }
        };
        let (addresses, config_dir) = (cluster.monitors.clone(), cluster.config_dir.clone());
        match connected {
            Ok(()) => Ok(Self { monitors, addresses, credentials, config_dir }),
            Err(error) if is_silence(&error) => {
                let advice = quorum::advice(&config_dir, &addresses);
                Err(anyhow!("the cluster cannot be reached: {error}. {advice}"))
            }
            Err(error) => Err(error).context("the cluster cannot be reached"),
        }
    }

    /// Connects with the client configuration of a node.
    pub async fn of_node(dir: &NodeDir) -> anyhow::Result<Self> {
        Self::connect(&find::configured(&dir.client())?).await
    }

    pub(crate) fn cluster(&self) -> Cluster {
        let (credentials, config_dir) = (self.credentials.clone(), self.config_dir.clone());
        Cluster { monitors: self.addresses.clone(), credentials, config_dir }
    }

    pub fn client_name(&self) -> &str {
        &self.credentials.identity().name
    }

    /// Returns the monitors' current incarnation.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.monitors.incarnation()
    }

    /// Sends an administrative query.
    pub async fn ask(&self, question: &Request) -> anyhow::Result<Response> {
        payload!(
            self.call(&metadata::Request::Admin(question.clone())).await?,
            metadata::Response::Admin
        )
    }

    /// Asks for a change, which is made at most once. An error has [`OutcomeUnknown`] as its
    /// context unless the change was certainly not made.
    pub async fn change(&self, request: Request) -> anyhow::Result<Response> {
        // Waits for a leader, so that a cluster without one gives a definite failure.
        self.placement().await?;
        let request = metadata::Request::AdminOnce { id: SystemRandom.u128(), request };
        match self.repeat(&request).await.context(OutcomeUnknown)? {
            metadata::Response::Admin(answer) => Ok(answer),
            metadata::Response::Refused(refusal) => Err(refusal.into()),
            _ => Err(unexpected()),
        }
    }

    /// Sends a change that the monitors recognize when it is repeated, until it is answered.
    async fn repeat(&self, request: &metadata::Request) -> Result<metadata::Response, AskError> {
        let ask = || self.monitors.ask(request, ANSWER_TIMEOUT, ELECTION_TIMEOUT);
        // A change can wait for a mount for so long that the first attempt has no time left for an
        // election.
        ask().or_else(|_| ask()).await
    }

    /// Sends a request to the leader, and waits briefly for an election if there is none. A refusal
    /// is an error.
    pub async fn call(&self, request: &metadata::Request) -> anyhow::Result<metadata::Response> {
        match self.monitors.ask(request, ANSWER_TIMEOUT, ELECTION_TIMEOUT).await {
            Err(AskError::NoLeader) => Err(anyhow!(self.why_no_leader().await)),
            Ok(metadata::Response::Refused(refusal)) => Err(refusal.into()),
            asked => Ok(asked?),
        }
    }

    /// Pings each known monitor, and explains why they cannot elect a leader.
    async fn why_no_leader(&self) -> String {
        let answers = futures::future::join_all(self.addresses.iter().map(|at| self.room_of(at)));
        let (mut silent, mut reasons) = (Vec::new(), Vec::new());
        for (address, answer) in self.addresses.iter().zip(answers.await) {
            let monitor = format!("the monitor at {address}");
            match answer {
                Ok(room) => reasons.extend(room.advice(&monitor, "that machine")),
                Err(error) if error.downcast_ref().is_some_and(is_silence) => {
                    silent.push(address.as_str());
                }
                Err(error) => reasons.push(format!("{monitor} does not answer: {error:#}")),
            }
        }
        let known = self.addresses.len();
        let cause = match silent.as_slice() {
            [] => AskError::NoLeader.to_string(),
            _ => format!(
                "the monitors have no leader: that needs a majority, and only {} of {known} can be reached: start the monitors at {}. {}",
                known - silent.len(),
                admin::listed(&silent),
                quorum::advice(&self.config_dir, &self.addresses)
            ),
        };
        reasons.push(cause);
        reasons.join("; ")
    }

    async fn room_of(&self, address: &str) -> anyhow::Result<DiskRoom> {
        let (credentials, ping) = (&self.credentials, wire::encode(&metadata::Request::Ping));
        let opened =
            Connection::open(address, credentials, Role::Monitor, self.incarnation(), PING_TIMEOUT);
        let (connection, _) = opened.await?;
        let (answer, _) = connection.call(ping, Vec::new(), PING_TIMEOUT).await?;
        match wire::decode(&answer)? {
            metadata::Response::Alive(room) => Ok(room),
            metadata::Response::Refused(refusal) => Err(refusal.into()),
            _ => Err(unexpected()),
        }
    }

    /// Sends a request about claims. Their changes are safe to repeat, so they need no receipt.
    pub async fn claims(&self, request: claims::Request) -> anyhow::Result<claims::Response> {
        payload!(self.ask(&Request::Claims(request)).await?, Response::Claims)
    }

    /// Returns the cluster's status.
    pub async fn status(&self) -> anyhow::Result<admin::Status> {
        let node = okapifs_runtime::system::node().context("this machine has no id")?.id;
        Ok(*payload!(self.ask(&Request::Status { node }).await?, Response::Status)?)
    }

    /// Returns the data that would be lost if these servers were down too.
    pub async fn losses(&self, names: &[String]) -> anyhow::Result<admin::Losses> {
        let question = Request::Losses { servers: names.to_vec() };
        payload!(self.ask_until_counted(&question).await?, Response::Losses)
    }

    /// Returns what would stop working without these servers and monitors. `level` is the cluster's.
    pub async fn stoppage(
        &self,
        level: u32,
        members: &[String],
    ) -> anyhow::Result<admin::Stoppage> {
        if level < STOPPAGE_LEVEL {
            let losses = self.losses(members).await?;
            let needed_monitors = self.outlook(members).await?.monitors_beside;
            return Ok(admin::Stoppage { losses, needed_monitors, ..Default::default() });
        }
        let question = Request::Stoppage { members: members.to_vec() };
        payload!(self.ask_until_counted(&question).await?, Response::Stoppage)
    }

    async fn ask_until_counted(&self, question: &Request) -> anyhow::Result<Response> {
        loop {
            let answer = self.ask(question).await;
            if !report_counting(&answer) {
                return answer;
            }
        }
    }

    /// Returns the fault tolerance that would remain without these servers.
    pub async fn outlook(&self, names: &[String]) -> anyhow::Result<admin::Outlook> {
        let without = names.to_vec();
        payload!(self.ask(&Request::Outlook { without }).await?, Response::Outlook)
    }

    /// Returns the paths of these inodes. It omits an inode that has no name.
    pub async fn paths(
        &self,
        inos: impl IntoIterator<Item = Ino>,
    ) -> anyhow::Result<BTreeMap<Ino, Vec<u8>>> {
        let mut paths = BTreeMap::new();
        for some in Vec::from_iter(inos).chunks(PATHS_MAX) {
            let told = payload!(self.ask(&Request::Paths(some.to_vec())).await?, Response::Paths)?;
            paths.extend(some.iter().zip(told).filter_map(|(ino, path)| Some((*ino, path?))));
        }
        Ok(paths)
    }

    /// Returns all volumes, sorted by path.
    pub async fn volumes(&self) -> anyhow::Result<Vec<admin::VolumeStatus>> {
        payload!(self.ask(&Request::Volumes).await?, Response::Volumes)
    }

    /// Returns the servers' own descriptions.
    pub(crate) async fn descriptions(&self) -> anyhow::Result<Vec<(ServerId, Description)>> {
        payload!(self.ask(&Request::Descriptions).await?, Response::Descriptions)
    }

    /// Returns the servers' drives.
    pub(super) async fn drives(&self) -> anyhow::Result<Vec<(ServerId, Drive)>> {
        payload!(self.ask(&Request::Drives).await?, Response::Drives)
    }

    /// Returns the mirrors that this client may see.
    pub async fn mirrors(&self) -> anyhow::Result<Vec<Mirror>> {
        payload!(self.ask(&Request::Mirror(mirrors::Request::List)).await?, Response::Mirrors)
    }

    /// Returns all clients, including revoked ones.
    pub async fn clients(&self) -> anyhow::Result<Vec<trust::ClientEntry>> {
        payload!(self.ask_trust(trust::Request::Clients).await?, trust::Response::Clients)
    }

    /// Returns the terms of tokens and clients.
    pub async fn terms(&self) -> anyhow::Result<trust::AllTerms> {
        payload!(self.ask_trust(trust::Request::Terms).await?, trust::Response::Terms)
    }

    /// Returns the protected volumes.
    pub async fn protections(&self) -> anyhow::Result<Vec<retention::Protection>> {
        payload!(self.ask(&Request::Protections).await?, Response::Protections)
    }

    /// Returns the protection of one volume, if it has any.
    pub async fn protection(
        &self,
        volume: VolumeId,
    ) -> anyhow::Result<Option<retention::Protection>> {
        let all = self.protections().await?;
        Ok(all.into_iter().find(|protection| protection.volume == volume))
    }

    /// Returns the events with numbers above `after`, oldest first.
    pub async fn events(&self, after: u64) -> anyhow::Result<Vec<Event>> {
        payload!(self.ask(&Request::Events { after }).await?, Response::Events)
    }

    /// Sends a query or a change that concerns tokens and clients.
    pub async fn ask_trust(&self, question: trust::Request) -> anyhow::Result<trust::Response> {
        let only_reads = matches!(
            question,
            trust::Request::Tokens | trust::Request::Clients | trust::Request::Terms
        );
        let request = Request::Trust(question);
        let answer = if only_reads { self.ask(&request).await } else { self.change(request).await };
        payload!(answer?, Response::Trust)
    }

    /// Returns the tickets that let this command read from the servers.
    pub(crate) async fn tickets(&self) -> anyhow::Result<Vec<SignedTicket>> {
        payload!(self.ask(&Request::Tickets).await?, Response::Tickets)
    }

    /// Makes a change whose only reply is `Done`.
    pub async fn have_done(&self, request: &Request) -> anyhow::Result<()> {
        loop {
            match self.change(request.clone()).await {
                answer if report_counting(&answer) => {}
                Ok(Response::Done) => return Ok(()),
                answer => return Err(answer.err().unwrap_or_else(unexpected)),
            }
        }
    }

    /// Enrolls a new monitor or server.
    pub async fn enroll(&self, enroll: trust::Enroll) -> anyhow::Result<trust::Enrolled> {
        self.placement().await?;
        // The monitors recognize a repetition by the new member's key.
        match self.repeat(&metadata::Request::Enroll(enroll)).await.context(OutcomeUnknown)? {
            metadata::Response::Enrolled(enrolled) => Ok(enrolled),
            metadata::Response::Refused(refusal) => Err(refusal.into()),
            _ => Err(unexpected()),
        }
    }

    /// Returns the placement map, which lists the servers and their addresses.
    pub async fn placement(&self) -> anyhow::Result<PlacementMap> {
        payload!(self.ask(&Request::Placement).await?, Response::Placement)
    }
}

/// Prints the progress and returns true if the leader needs more time for an exact answer.
fn report_counting(answer: &anyhow::Result<Response>) -> bool {
    match answer.as_ref().err().and_then(anyhow::Error::downcast_ref) {
        Some(metadata::Refusal::Malformed(why)) if why.starts_with(admin::STILL_COUNTING) => {
            print::note(why.split_once(';').map_or(why.as_str(), |(progress, _)| progress));
            true
        }
        _ => false,
    }
}

/// Returns an empty answer to a query that this client's permissions do not allow.
pub(super) fn unless_forbidden<T: Default>(answer: anyhow::Result<T>) -> anyhow::Result<T> {
    answer.or_else(|error| match error.downcast_ref() {
        Some(metadata::Refusal::Forbidden) => Ok(T::default()),
        _ => Err(error),
    })
}

/// Returns true if nothing answered, as opposed to a monitor that refused the connection.
fn is_silence(error: &ConnectError) -> bool {
    use ConnectError::{Broken, Refused, TimedOut};
    matches!(error, Refused { .. } | TimedOut { .. } | Broken { .. })
}

/// The error for a response that does not match its request, which means that the peer runs another
/// version.
pub fn unexpected() -> anyhow::Error {
    anyhow!("the monitor's response does not match the request; update okapifs on both ends")
}

/// Connects to the monitors, and runs `work` to completion.
pub fn run<T>(
    cluster: &Cluster,
    work: impl AsyncFnOnce(&Admin) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    block_on(async { work(&Admin::connect(cluster).await?).await })
}

/// Runs `work` on a single-threaded runtime, which is enough for a command that only sends requests
/// and waits.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("the runtime cannot be started")?;
    task::block_on(&runtime, work)
}
