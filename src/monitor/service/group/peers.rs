//! Handles requests from other monitors, including those that only the leader can serve.
//!
//! A monitor is identified by the name in its certificate. A Raft message is accepted only from the
//! member with that name, and only if it is addressed to this member, because an address may have
//! passed to another member. A monitor that was removed from the group is told so, and exits.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::links::Links;
use super::part_files;
use super::ping::{ping_monitor, ping_server};
use crate::namespace::command::{Action, Command, Outcome};
use crate::namespace::query;
use crate::namespace::records::{self, MonitorState};
use crate::raft::{ProposeError, Raft};
use crate::service::vault::Vault;
use crate::store::{Store, StoreError};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::{Levels, MonitorId, Program};
use okapifs_protocol::wire::peers::{self, Profile, Request, Response};
use okapifs_runtime::clock::Clock;
use okapifs_runtime::net::credentials;
use okapifs_runtime::system::node;

/// How long a monitor may take to confirm that it is running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// This monitor as its peers see it.
pub(crate) struct Peers {
    pub(crate) links: Links,
    pub(crate) credentials: Credentials,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Its data directory.
    pub(crate) dir: PathBuf,
    /// The name in its certificate.
    pub(crate) name: String,
    /// The description that it gives its peers.
    pub(crate) profile: Profile,
    /// A random number that identifies this run of the process.
    pub(crate) instance: u128,
    /// Its id and its Raft, once it is a member.
    pub(crate) member: OnceLock<(MonitorId, Raft)>,
    pub(crate) vault: Arc<Vault>,
}

impl Peers {
    /// Answers a peer.
    pub(crate) async fn answer(&self, name: &str, request: Request) -> Response {
        match request {
            Request::Raft { from, to, ask } => match self.check_sender(name, from, to) {
                Ok(raft) => Response::Raft(raft.answer(from, ask).await),
                Err(response) => response,
            },
            Request::Who => Response::Who {
                id: self.member.get().map(|(id, _)| *id),
                instance: self.instance,
                leader: self.leader(),
            },
            Request::Join(profile) => {
                // No monitor can join until the cluster is founded, so that the founder is the
                // first member.
                match query::cluster(&*self.store) {
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => return self.not_leader(),
                }
                let action = Action::AddMonitor { name: name.to_owned(), profile };
                self.lead(name, action).await
            }
            Request::Introduce { id, instance, profile } => {
                if let Some(refused) = self.check_single(id, instance, &profile).await {
                    return refused;
                }
                if self.links.record(id).is_some_and(|record| record.name == name) {
                    self.links.saw(id, &profile.address);
                }
                if self.knows(id, name, &profile) {
                    return Response::Introduced;
                }
                let action = Action::IntroduceMonitor { id, name: name.to_owned(), profile };
                self.lead(name, action).await
            }
            Request::Parts { to, order } => {
                let leader = self.leader().and_then(|(id, _)| self.links.record(id));
                if leader.is_none_or(|leader| leader.name != name)
                    || self.member.get().is_none_or(|(id, _)| *id != to)
                {
                    return Response::Unable(format!("monitor {to} does not follow {name} here"));
                }
                match part_files::obey(self.dir.join("tls"), order).await {
                    Ok(parts) => Response::Parts(parts),
                    Err(error) => Response::Unable(error.to_string()),
                }
            }
            Request::Recovery(_) | Request::ConnectedServers => {
                Response::Unable("the dispatcher answers this".to_owned())
            }
            Request::LiftProtection { volume } => {
                let monitor = name.to_owned();
                match self.propose(Action::LiftProtection { volume, monitor }).await {
                    Ok(Outcome::Refused(why)) => Response::Refused(why),
                    Ok(_) => Response::Done,
                    Err(_) => self.not_leader(),
                }
            }
            Request::PingServer { server, address } => match self.removed(name) {
                Some(removed) => removed,
                None => Response::Pinged(ping_server(&self.credentials, &server, &address).await),
            },
            Request::PingMonitor { monitor, address } => match self.removed(name) {
                Some(removed) => removed,
                None => Response::Pinged(ping_monitor(&self.credentials, &monitor, &address).await),
            },
            // The `Dispatcher` sends these here only if this monitor has no state yet, and so
            // cannot lead, or if the sender was removed and may no longer forward calls.
            Request::Forward(_) | Request::ForwardClosed { .. } | Request::ForwardGuest { .. } => {
                let later = "this monitor does not serve yet: ask another".to_owned();
                self.removed(name).unwrap_or(Response::Unable(later))
            }
        }
    }

    /// Puts an action into the log, if this monitor leads.
    pub(crate) async fn propose(&self, action: Action) -> Result<Outcome, ProposeError> {
        let mut outcomes = self.propose_all(vec![action]).await?;
        Ok(outcomes.pop().expect("one outcome an action"))
    }

    /// Puts actions into the log as one command, so that nothing comes between them.
    pub(crate) async fn propose_all(
        &self,
        actions: Vec<Action>,
    ) -> Result<Vec<Outcome>, ProposeError> {
        let (_, raft) = self.member.get().ok_or(ProposeError::NotLeader { leader: None })?;
        let term = raft.status().borrow().term;
        let outcomes = raft.propose(&Command { term, time: self.clock.now(), actions }).await?;
        // This monitor was re-elected in the meantime, so none of the actions was applied.
        if outcomes.contains(&Outcome::Superseded) {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(outcomes)
    }

    /// Updates this monitor's own record. It must be the leader.
    pub(crate) async fn introduce_self(&self) -> Result<Outcome, ProposeError> {
        let introduction = self.introduction().ok_or(ProposeError::NotLeader { leader: None })?;
        self.propose(introduction).await
    }

    /// Returns the action that records this monitor's profile, or `None` until it is a member.
    pub(crate) fn introduction(&self) -> Option<Action> {
        let (id, _) = self.member.get()?;
        let (name, profile) = (self.name.clone(), self.profile.clone());
        Some(Action::IntroduceMonitor { id: *id, name, profile })
    }

    /// Returns the level at which this monitor serves. That is the level in its state, unless the
    /// state is about to [rise](super::migration).
    pub(crate) fn level(&self) -> Result<u32, StoreError> {
        let Levels { oldest, newest } = Levels::OURS;
        let level = query::level(&*self.store)?;
        Ok(if level < oldest && self.links.is_migrating() { newest } else { level.max(oldest) })
    }

    /// Returns the leader's ID and address, if known.
    pub(crate) fn leader(&self) -> Option<(MonitorId, String)> {
        let (_, raft) = self.member.get()?;
        raft.status().borrow().leader.clone()
    }

    /// Reloads the monitors' records and addresses from the store.
    pub(crate) fn refresh(&self) {
        match query::monitors(&*self.store) {
            Ok(monitors) => self.links.learn(monitors),
            Err(error) => log::error!("{error}: the addresses of the monitors cannot be read"),
        }
    }

    /// Proposes an action for the peer `name`, and builds the response. Only the leader can
    /// succeed.
    async fn lead(&self, name: &str, action: Action) -> Response {
        match self.propose(action).await {
            Ok(Outcome::Monitor(id)) => {
                self.refresh();
                match credentials::load_seal_key(&self.dir) {
                    Ok(key) => Response::Joined { id, seal_key: key.map(|key| key.to_hex()) },
                    Err(error) => Response::Refused(error.to_string()),
                }
            }
            Ok(Outcome::Refused(why)) => {
                self.refresh();
                self.removed(name).unwrap_or(Response::Refused(why))
            }
            Ok(_) => {
                self.refresh();
                Response::Introduced
            }
            Err(_) => self.not_leader(),
        }
    }

    /// Tells the peer to ask another monitor, or to retry later. A leader that has just been
    /// deposed does not know its successor, and names no leader.
    fn not_leader(&self) -> Response {
        let leads = self.leads();
        let here = self.member.get().map(|(id, _)| *id);
        Response::NotLeader { here, leader: self.leader().filter(|_| !leads) }
    }

    /// Returns true if this monitor leads and the peer's record is already up to date.
    fn knows(&self, id: MonitorId, name: &str, profile: &Profile) -> bool {
        let is_settled = |record: records::Monitor| {
            record.name == name
                && record.profile == *profile
                && !matches!(record.state, MonitorState::Joining | MonitorState::Gone)
        };
        self.leads() && self.links.record(id).is_some_and(is_settled)
    }

    pub(crate) fn leads(&self) -> bool {
        self.member.get().is_some_and(|(_, raft)| raft.status().borrow().is_leader())
    }

    fn check_sender(&self, name: &str, from: MonitorId, to: MonitorId) -> Result<&Raft, Response> {
        let unable = |why: String| Response::Raft(peers::Answer::Unable(why));
        if let Some(removed) = self.removed(name) {
            return Err(removed);
        }
        if self.links.record(from).is_some_and(|record| record.name != name) {
            return Err(unable(format!("monitor {from} is not {name}")));
        }
        match self.member.get() {
            Some((id, raft)) if *id == to => Ok(raft),
            Some((id, _)) => Err(unable(format!("monitor {to} is not here, but {id}"))),
            None => Err(unable(format!("monitor {to} has not begun"))),
        }
    }

    /// Returns the response for the monitor with this name, if it was removed.
    fn removed(&self, name: &str) -> Option<Response> {
        self.links.gone(name).map(|(id, by)| Response::Removed { id, by })
    }

    /// Prevents a member from running twice, for example from a copied directory. Returns a refusal
    /// if the member is alive at its recorded address, in a process other than `instance`.
    async fn check_single(
        &self,
        id: MonitorId,
        instance: u128,
        profile: &Profile,
    ) -> Option<Response> {
        let known = self.links.record(id)?.profile.address;
        let found = if self.member.get().is_some_and(|(me, _)| *me == id) {
            Some(self.instance)
        } else if known == profile.address {
            None
        } else {
            match self.links.call(&known, &Request::Who, PROBE_TIMEOUT).await {
                Ok(Response::Who { id: Some(found), instance, .. }) if found == id => {
                    Some(instance)
                }
                // That address does not answer, or belongs to another monitor now.
                _ => None,
            }
        };
        found.filter(|found| *found != instance).map(|_| {
            Response::Refused(format!(
                "this monitor runs already, at {known}: a monitor's directory must not be copied and started twice. End one of the two"
            ))
        })
    }
}

/// Builds the description that this monitor gives its peers.
pub(crate) fn profile(
    address: SocketAddr,
    agent: Option<String>,
    start: u64,
    program: Program,
) -> io::Result<Profile> {
    let (address, node, pid) = (address.to_string(), node()?.id, std::process::id());
    Ok(Profile { address, agent, start, program, node, pid })
}
