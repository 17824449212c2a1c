//! Brings a starting monitor into its Raft group: it founds a group, joins one, or rejoins its own.
//!
//! * **Founding**: the monitor's directory describes the new cluster. The monitor gets ID 1, and
//!   leads as the only member.
//! * **Joining**: the monitor has no ID yet. It contacts the monitors that it was told about, and
//!   the leader admits it because it has a monitor's certificate. It then starts empty and waits to
//!   receive the state.
//! * **Rejoining**: the monitor has an ID, so it must also have its log, with its vote and the
//!   entries that it acknowledged. Without the log it might vote twice in one term and undo
//!   acknowledged entries. So it refuses to start, and must be replaced.
//!
//! The ID is written only after the log exists, so a monitor with an ID and no log has lost its
//! log.
//!
//! If there is a leader, a rejoining monitor introduces itself before it takes part. Its directory
//! may be a copy of one that is already in use elsewhere, and the monitor is then refused before it
//! can do harm.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::links::Expulsion;
use super::peers::Peers;
use super::retirement;
use crate::founding;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::namespace::records::MonitorState;
use crate::namespace::trust::TrustAction;
use crate::raft::Raft;
use crate::service::config::{Bootstrap, Config, Milestone, RunError};
use crate::store::Store;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::crypto::seal::SealKey;
use okapifs_protocol::types::{Incarnation, Ino, Levels, MonitorId};
use okapifs_protocol::wire::peers::{Request, Response};
use okapifs_runtime::net::credentials;
use okapifs_runtime::net::rpc::{ConnectError, Connection};
use okapifs_runtime::task;

/// How long a peer may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between two rounds of requests.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// How often a monitor checks that its replicated record is still up to date.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often a waiting monitor logs the reason for the wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long the founder may take to become the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of days of history (automatic snapshots) that a new cluster keeps.
const HISTORY_DAYS: u32 = 30;
/// The id of the monitor that founds a cluster.
const FOUNDER: MonitorId = MonitorId(1);

/// Finds the cluster's incarnation in this monitor's state or from its peers, before any caller
/// connects. Fails without waiting if all peers belong to another cluster.
pub(crate) async fn incarnation(config: &Config, peers: &Peers) -> Result<Incarnation, RunError> {
    if let Some(cluster) = query::cluster(&*peers.store)? {
        let expected = config.credentials.identity().cluster;
        if cluster.id != expected {
            return Err(RunError::OtherCluster { found: cluster.id, expected });
        }
        return Ok(cluster.incarnation);
    }
    if let Some(Bootstrap { incarnation, .. }) = config.bootstrap {
        return Ok(incarnation);
    }
    let mut retry = Retry::new();
    loop {
        let mut errors = Vec::new();
        for address in &config.monitors {
            let (credentials, any) = (&config.credentials, Incarnation::default());
            match Connection::open(address, credentials, Role::Monitor, any, ANSWER_TIMEOUT).await {
                Ok((connection, _)) => return Ok(connection.incarnation()),
                Err(error) => {
                    retry.note(&error);
                    errors.push(error);
                }
            }
        }
        if !errors.iter().any(ConnectError::may_pass)
            && let Some(error) = errors.pop()
        {
            return Err(RunError::NoneOfCluster(error));
        }
        retry.wait("a monitor of the cluster").await;
    }
}

/// Checks that this release and `hold_level` are compatible with the cluster's last known level.
pub(crate) fn check_level(config: &Config, store: &dyn Store) -> Result<(), RunError> {
    let level = query::level(store)?;
    match config.hold_level {
        _ if level > Levels::OURS.newest => Err(RunError::TooOld { level }),
        Some(held) if held < Levels::OURS.oldest => Err(RunError::HeldTooLow { held }),
        Some(held) if held < level => Err(RunError::HeldTooLate { held, level }),
        _ => Ok(()),
    }
}

/// Returns this monitor's ID. A new monitor first gets an ID and a log, and a returning one checks
/// that it is still a member.
pub(crate) async fn settle(
    config: &Config,
    peers: &Peers,
    log_dir: &Path,
) -> Result<MonitorId, RunError> {
    match (config.id, config.bootstrap) {
        (Some(id), _) if !Raft::has_log(log_dir)? => {
            let (name, dir) = (peers.name.clone(), config.dir.clone());
            Err(RunError::DataGone { id, name, dir })
        }
        (Some(id), _) => {
            peers.refresh();
            let (introduced, asked) =
                tokio::join!(introduce_before(config, peers, id), retirement::ask_servers(peers));
            if let Some(why) = peers.links.expelled().borrow().clone() {
                return Err(ended(why, peers, config));
            }
            introduced?;
            asked?;
            Ok(id)
        }
        (None, founds) => {
            let id = match founds {
                Some(_) => FOUNDER,
                None => join(config, peers).await?,
            };
            if !Raft::has_log(log_dir)? {
                Raft::make_log(log_dir)?;
            }
            (config.remember)(Milestone::Member(id)).map_err(RunError::Remember)?;
            Ok(id)
        }
    }
}

/// Founds the new cluster. Has no effect on a cluster that already exists.
pub(crate) async fn found(
    config: &Config,
    bootstrap: Bootstrap,
    peers: &Peers,
    raft: &Raft,
) -> Result<(), RunError> {
    raft.bootstrap().await?;
    let mut leadership = raft.status();
    let decided = leadership.wait_for(|now| now.is_leader() || now.stopped.is_some());
    // If this monitor is still not the leader after the timeout, the first command fails.
    drop(tokio::time::timeout(ELECTION_TIMEOUT, decided).await);
    let Bootstrap { cluster, incarnation, width, min_copies } = bootstrap;
    // These actions form one command. Other monitors may ask to join as soon as the cluster exists,
    // and the founder must be its first member.
    let mut first = vec![Action::Bootstrap { cluster, incarnation, width, min_copies }];
    first.extend(peers.introduction());
    let founding = founding::find(&config.dir)?;
    let trusts = founding.is_some();
    first.extend(founding.map(TrustAction::Found).map(Action::Trust));
    first.push(Action::RaiseFeatureLevel(peers.profile.program.level));
    for outcome in peers.propose_all(first).await? {
        if let Outcome::Refused(why) = outcome {
            return Err(RunError::Refused(why));
        }
    }
    if trusts {
        founding::remove(&config.dir)?;
    }
    peers.propose(Action::SetHistory { directory: Ino::ROOT, days: HISTORY_DAYS }).await?;
    persist(peers).await?;
    (config.remember)(Milestone::Founded).map_err(RunError::Remember)
}

/// Makes the state durable, because it names this monitor's cluster. A monitor with an ID needs
/// that at its next start, before it has applied its log.
pub(crate) async fn persist(peers: &Peers) -> Result<(), RunError> {
    let store = Arc::clone(&peers.store);
    let persisted = task::blocking(move || store.persist()).await;
    Ok(persisted.map_err(io::Error::other)??)
}

/// Introduces this monitor whenever its replicated record is out of date. Returns only if the
/// monitor is refused, for example because it was removed, and gives the reason.
pub(crate) async fn introduce(
    peers: Arc<Peers>,
    id: MonitorId,
    monitors: Vec<String>,
) -> Expulsion {
    loop {
        peers.refresh();
        let known = peers.links.record(id);
        let known_as_it_is = known.as_ref().is_some_and(|known| known.profile == peers.profile);
        // A monitor that is being removed keeps asking until it is told that it has been removed.
        if known_as_it_is && known.is_some_and(|known| known.state == MonitorState::Member) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        }
        // The leader updates its own record (`members`).
        let leader = peers.leader().filter(|(leader, _)| *leader != id);
        let addresses = match leader {
            Some((_, address)) => vec![address],
            None => peer_addresses(&peers, &monitors),
        };
        if let Verdict::Never(why) = ask_all(&peers, &addresses, &introduction(&peers, id)).await {
            return why;
        }
        tokio::time::sleep(if known_as_it_is { CHECK_INTERVAL } else { RETRY_DELAY }).await;
    }
}

/// Introduces this monitor before it takes part in Raft. Tries only once, because only a leader can
/// decide, and this monitor's vote may be needed to elect one.
async fn introduce_before(config: &Config, peers: &Peers, id: MonitorId) -> Result<(), RunError> {
    let addresses = peer_addresses(peers, &config.monitors);
    match ask_all(peers, &addresses, &introduction(peers, id)).await {
        Verdict::Never(why) => Err(ended(why, peers, config)),
        Verdict::Done(_) | Verdict::Nobody(_) => Ok(()),
    }
}

async fn join(config: &Config, peers: &Peers) -> Result<MonitorId, RunError> {
    let request = Request::Join(peers.profile.clone());
    let mut retry = Retry::new();
    loop {
        match ask_all(peers, &config.monitors, &request).await {
            Verdict::Done(Response::Joined { id, seal_key }) => {
                if let Some(key) = seal_key {
                    let key = SealKey::from_hex(&key)?;
                    credentials::save_seal_key(&config.dir, &key)?;
                }
                return Ok(id);
            }
            Verdict::Never(why) => return Err(ended(why, peers, config)),
            Verdict::Done(_) => {}
            Verdict::Nobody(why) => retry.note(why),
        }
        retry.wait("the leader of the monitors").await;
    }
}

fn introduction(peers: &Peers, id: MonitorId) -> Request {
    Request::Introduce { id, instance: peers.instance, profile: peers.profile.clone() }
}

/// Returns the peers' possible addresses, from the configuration and from the replicated records.
fn peer_addresses(peers: &Peers, told: &[String]) -> Vec<String> {
    let mut addresses: BTreeSet<String> = told.iter().cloned().collect();
    addresses.extend(peers.links.addresses());
    addresses.remove(&peers.profile.address);
    addresses.into_iter().collect()
}

/// The result of one round of requests.
enum Verdict {
    /// The leader has carried out the request.
    Done(Response),
    /// The request is refused permanently.
    Never(Expulsion),
    /// No leader was found. Holds the last error.
    Nobody(String),
}

/// Sends the request to all addresses concurrently, and then to the leader if a reply names one at
/// another address.
async fn ask_all(peers: &Peers, addresses: &[String], request: &Request) -> Verdict {
    let asked = addresses.iter().map(|address| peers.links.call(address, request, ANSWER_TIMEOUT));
    let answers = futures::future::join_all(asked).await;
    let (mut leader, mut last) = (None, "no other monitor is known".to_owned());
    for (address, answer) in addresses.iter().zip(answers) {
        match answer {
            Ok(Response::Refused(why)) => return Verdict::Never(Expulsion::Refused(why)),
            Ok(Response::Removed { by, .. }) => return Verdict::Never(Expulsion::Removed(by)),
            Ok(Response::Unable(why)) => last = why,
            Ok(Response::NotLeader { here, leader: named }) => {
                here.inspect(|here| peers.links.saw(*here, address));
                leader = named.or(leader);
                "no monitor leads at the moment".clone_into(&mut last);
            }
            Ok(done) => return Verdict::Done(done),
            Err(error) => last = error.to_string(),
        }
    }
    let Some((_, address)) = leader.filter(|(_, address)| !addresses.contains(address)) else {
        return Verdict::Nobody(last);
    };
    match peers.links.call(&address, request, ANSWER_TIMEOUT).await {
        Ok(Response::Refused(why)) => Verdict::Never(Expulsion::Refused(why)),
        Ok(Response::Removed { by, .. }) => Verdict::Never(Expulsion::Removed(by)),
        Ok(Response::Unable(why)) => Verdict::Nobody(why),
        Ok(Response::NotLeader { .. }) => Verdict::Nobody(last),
        Ok(done) => Verdict::Done(done),
        Err(error) => Verdict::Nobody(error.to_string()),
    }
}

/// Converts an expulsion into the error with which the monitor exits.
pub(crate) fn ended(why: Expulsion, peers: &Peers, config: &Config) -> RunError {
    match why {
        Expulsion::Refused(why) => RunError::Refused(why),
        Expulsion::Outdated => RunError::Outdated,
        Expulsion::Retired(successor) => RunError::Retired { successor, dir: config.dir.clone() },
        Expulsion::Removed(by) => {
            RunError::Removed { name: peers.name.clone(), by, dir: config.dir.clone() }
        }
    }
}

/// Waits between rounds of requests, and periodically logs the reason.
struct Retry {
    said: Instant,
    why: String,
}

impl Retry {
    fn new() -> Self {
        Self { said: Instant::now(), why: String::new() }
    }

    fn note(&mut self, why: impl ToString) {
        self.why = why.to_string();
    }

    async fn wait(&mut self, what: &str) {
        if self.said.elapsed() >= LOG_INTERVAL {
            self.said = Instant::now();
            log::warn!("still waiting for {what}: {}", self.why);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
