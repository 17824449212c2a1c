//! Collects the states of the surviving monitors and servers: on this machine from their
//! directories, and elsewhere over the network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::{Local, OpenStore, RecoverError, Site};
use okapifs_monitor::migrations::Rule;
use okapifs_monitor::namespace::records::{MonitorState, Origin, Recovery};
use okapifs_monitor::namespace::{query, recovery};
use okapifs_monitor::raft::Raft;
use okapifs_monitor::raft::offline;
use okapifs_monitor::store::memory::MemoryStore;
use okapifs_monitor::store::{Batch, Store, StoreError};
use okapifs_protocol::crypto::{Authority, Credentials, Role};
use okapifs_protocol::types::{OpSeq, Position, SignedNotice, Timestamp};
use okapifs_protocol::wire::recovery::{Report, Request, Response, Roster, State};
use okapifs_runtime::net::credentials;
use okapifs_runtime::net::recovery::{AskError, Contact, compare};
use okapifs_runtime::system::disk;
use okapifs_runtime::system::lock::{DirLock, LockError};
use okapifs_runtime::task;
use okapifs_server::backup::file;
use okapifs_server::backup::reporter::Reporter;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a member that answers pings may take to read its backups.
const CENSUS_TIMEOUT: Duration = Duration::from_secs(3600);

/// How often a member is pinged meanwhile, and how long it has to answer.
const PING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Census {
    pub sources: Vec<Source>,
    /// The reports of all members that were reached, without their states.
    pub(super) reports: Vec<Report>,
    /// The notices of all recoveries and attempts that are known.
    pub(super) notices: Vec<SignedNotice>,
    /// The local monitors that have stopped because they had forgotten changes.
    pub(super) rolled_back: BTreeSet<String>,
    /// Whether a state was left out because it lacks what a recovery needs.
    pub(super) has_outdated: bool,
    /// Every address at which a member may be.
    pub(super) addresses: BTreeSet<(Role, String)>,
    /// A sentence for each local directory that cannot be read.
    pub problems: Vec<String>,
}

/// A state from which the cluster could be recovered.
pub struct Source {
    /// The name of the member that has this state, followed by the file's path if it is not the
    /// server's current backup.
    pub name: String,
    pub place: Place,
    /// When a backup got its last change.
    pub time: Option<Timestamp>,
    pub(super) roster: MemoryStore,
    pub(super) position: Position,
    pub(super) state: OpSeq,
    pub(super) recovery: Option<Recovery>,
}

#[derive(Clone)]
pub enum Place {
    LocalMonitor(Local),
    LocalBackup { reporter: Arc<Reporter>, end: u64 },
    RemoteBackup { address: String, end: u64 },
    RemoteMonitor { address: String },
}

/// How a member was reached.
enum Way {
    Monitor(Local),
    Disk(Arc<Reporter>),
    Network(String),
}

impl Source {
    pub(super) fn new(
        name: String,
        place: Place,
        roster: Roster,
        logged: Option<Position>,
    ) -> Result<Option<Self>, StoreError> {
        let roster = load(roster)?;
        if !query::follows(&roster, Rule::WholeBackups)? {
            return Ok(None);
        }
        let position = logged.map_or_else(|| offline::applied(&roster), Ok)?;
        let (state, recovery) = (query::op_seq(&roster)?, query::recovery(&roster)?);
        Ok(Some(Self { name, place, time: None, roster, position, state, recovery }))
    }

    /// The recovery whose group has produced this state.
    pub(super) fn group(&self) -> Option<u128> {
        self.recovery.as_ref().map(|recovery| recovery.signed.notice.id)
    }

    /// Returns the point in the cluster's history that this state's files reflect. A group that is
    /// still read-only has the files of the state from which it was recovered.
    pub(super) fn origin(&self) -> Origin {
        match &self.recovery {
            Some(recovery) if !recovery.is_open => recovery.origin,
            _ => Origin { recovery: self.group(), position: self.position, state: self.state },
        }
    }

    /// Returns the index of the last entry that is known to be committed.
    pub(super) fn committed(&self) -> u64 {
        match self.place {
            // Its roster includes the entries of its log, which need not be committed.
            Place::LocalMonitor(_) => 0,
            _ if self.origin().recovery != self.group() => 0,
            _ => offline::applied(&self.roster).map_or(0, |applied| applied.index),
        }
    }

    /// Returns the number of the last change if this source is a server's backup.
    pub fn backup_state(&self) -> Option<OpSeq> {
        matches!(self.place, Place::LocalBackup { .. } | Place::RemoteBackup { .. })
            .then_some(self.state)
    }

    /// `host:port` of the monitors that were members in this state.
    pub fn monitors(&self) -> Result<Vec<String>, StoreError> {
        let monitors = query::monitors(&self.roster)?.into_iter().map(|(_, monitor)| monitor);
        let members = monitors
            .filter(|one| one.state != MonitorState::Gone && !one.profile.address.is_empty());
        Ok(members.map(|monitor| monitor.profile.address).collect())
    }
}

impl Census {
    /// Surveys all reachable members, without changing any of them.
    pub async fn take(site: &Site) -> Result<Self, RecoverError> {
        let mut census = Self { notices: site.notices.clone(), ..Self::default() };
        census.addresses.extend(site.addresses.iter().cloned());
        for monitor in &site.monitors {
            if okapifs_monitor::is_outdated(&monitor.home).is_ok_and(|is_outdated| is_outdated) {
                census.rolled_back.insert(monitor.name.clone());
            }
            match report_of_monitor(monitor, &site.open_store).await {
                Ok(report) => census.add(report, &Way::Monitor(monitor.clone()))?,
                Err(why) => census
                    .problems
                    .push(format!("{} cannot be used: {why}", monitor.home.display())),
            }
        }
        let cluster = site.credentials.identity().cluster;
        let on_disks = site.servers.iter().map(async |server| {
            let reporter = Arc::new(Reporter::new(disk::at(&server.home), cluster));
            let reading = Arc::clone(&reporter);
            let report = task::blocking(move || reading.report(&prefixes())).await;
            (server, reporter, report.map_err(std::io::Error::other).flatten())
        });
        for (server, reporter, report) in join_all(on_disks).await {
            match report {
                Ok(report) => census
                    .add(Report { name: server.name.clone(), ..report }, &Way::Disk(reporter))?,
                Err(why) => {
                    census
                        .problems
                        .push(format!("{} cannot be read: {why}", server.home.display()));
                }
            }
        }

        let local = site.monitors.iter().map(|one| (Role::Monitor, one.address.clone()));
        let mut asked = BTreeSet::from_iter(
            local.chain(site.servers.iter().map(|one| (Role::Server, one.address.clone()))),
        );
        census.addresses.extend(asked.iter().cloned());
        while asked.len() < census.addresses.len() {
            let round = Vec::from_iter(census.addresses.difference(&asked).cloned());
            let mut reports = Vec::new();
            for (role, address) in &round {
                reports.push(ask(&site.credentials, *role, address));
            }
            for ((_, address), report) in round.iter().zip(join_all(reports).await) {
                match report {
                    // One member may be known by several addresses.
                    Ok(report) if census.has_reached(&report.name) => {}
                    Ok(report) => census.add(report, &Way::Network(address.clone()))?,
                    Err(error) => log::info!("{address} takes no part in the recovery: {error}"),
                }
            }
            asked.extend(round);
        }
        Ok(census)
    }

    pub(super) fn has_reached(&self, name: &str) -> bool {
        self.reports.iter().any(|report| report.name == name)
    }

    /// Returns true if any state knows a member of this role and name, even a removed one.
    pub fn is_taken(&self, role: Role, name: &str) -> Result<bool, StoreError> {
        for Source { roster, .. } in &self.sources {
            let is_monitor = role == Role::Monitor
                && query::monitors(roster)?.iter().any(|(_, one)| one.name == name);
            if is_monitor || query::member(roster, role, name)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn add(&mut self, mut report: Report, way: &Way) -> Result<(), StoreError> {
        for state in std::mem::take(&mut report.states) {
            let Some(source) = source(&report.name, state, way)? else {
                self.has_outdated = true;
                continue;
            };
            self.addresses
                .extend(source.monitors()?.into_iter().map(|address| (Role::Monitor, address)));
            let servers = query::servers(&source.roster)?;
            self.addresses
                .extend(servers.into_iter().map(|(_, server)| (Role::Server, server.info.address)));
            self.notices.extend(source.recovery.as_ref().map(|recovery| recovery.signed.clone()));
            self.sources.push(source);
        }
        self.notices.extend(report.notice.clone());
        self.addresses.extend(
            self.notices.iter().map(|signed| (Role::Monitor, signed.notice.monitor.clone())),
        );
        self.reports.push(report);
        Ok(())
    }
}

fn source(member: &str, state: State, way: &Way) -> Result<Option<Source>, StoreError> {
    match state {
        State::Monitor { roster, last } => {
            let place = match way {
                Way::Monitor(monitor) => Place::LocalMonitor(monitor.clone()),
                Way::Network(address) => Place::RemoteMonitor { address: address.clone() },
                Way::Disk(_) => return Ok(None),
            };
            Source::new(member.to_owned(), place, roster, Some(last))
        }
        State::Backup { roster, path, time, end, .. } => {
            let place = match way {
                Way::Disk(reporter) => Place::LocalBackup { reporter: Arc::clone(reporter), end },
                Way::Network(address) => Place::RemoteBackup { address: address.clone(), end },
                Way::Monitor(_) => return Ok(None),
            };
            let name =
                if path == file::PATH { member.to_owned() } else { format!("{member}/{path}") };
            Ok(Source::new(name, place, roster, None)?
                .map(|source| Source { time: Some(time), ..source }))
        }
    }
}

fn prefixes() -> Vec<Vec<u8>> {
    recovery::ROSTER.map(Vec::from).into()
}

fn load(roster: Roster) -> Result<MemoryStore, StoreError> {
    let store = MemoryStore::new();
    store.write(&Batch::from_iter(
        roster.into_iter().map(|(key, value)| (key.into(), Some(value.into()))),
    ))?;
    Ok(store)
}

async fn ask(credentials: &Credentials, role: Role, address: &str) -> Result<Report, AskError> {
    let contact = Contact::open(credentials, role, address, CONNECT_TIMEOUT).await?;
    let pings = async {
        loop {
            tokio::time::sleep(PING_INTERVAL).await;
            if let Err(error) = contact.ask(Request::Compare(None), PING_INTERVAL).await {
                return error;
            }
        }
    };
    tokio::select! {
        answer = contact.ask(Request::Survey { roster: prefixes() }, CENSUS_TIMEOUT) => match answer? {
            Response::Report(report) => Ok(report),
            _ => Err(AskError::Unexpected),
        },
        error = pings => Err(error),
    }
}

/// Reads a monitor's directory, or asks the monitor with its own certificate if it is running.
async fn report_of_monitor(monitor: &Local, open_store: &OpenStore) -> Result<Report, String> {
    let credentials =
        credentials::load_credentials(&monitor.home).map_err(|error| error.to_string())?;
    let _lock = match DirLock::take(&monitor.home) {
        Err(LockError::Held { .. }) => {
            let asked = ask(&credentials, Role::Monitor, &monitor.address).await;
            return asked.map_err(|error| format!("it is running, but {error}"));
        }
        lock => lock.map_err(|error| error.to_string())?,
    };
    if !Raft::has_log(&monitor.home.join("raft")).map_err(|error| error.to_string())? {
        return Err("its log is gone".to_owned());
    }
    let read = || {
        let store = open_store(&monitor.home)?;
        let read = offline::replay(&monitor.home.join("raft"), &*store)?;
        let state =
            State::Monitor { roster: recovery::roster(&read)?, last: offline::applied(&read)? };
        Ok::<_, RecoverError>(query::cluster(&read)?.map(|_| state))
    };
    let state = read().map_err(|error| error.to_string())?.ok_or("its state is gone")?;
    Ok(Report {
        name: monitor.name.clone(),
        notice: credentials.recovery(),
        states: vec![state],
        ..Report::default()
    })
}

/// Returns the certificate authority that a local monitor holds, if the monitor can be read.
pub async fn authority_of(monitor: &Local, open_store: &OpenStore) -> Option<Authority> {
    let State::Monitor { roster, .. } =
        report_of_monitor(monitor, open_store).await.ok()?.states.pop()?
    else {
        return None;
    };
    let sealed = query::authority(&load(roster).ok()?).ok()??;
    let key = credentials::load_seal_key(&monitor.home).ok()??;
    Authority::decrypt(&sealed.certificate, &sealed.sealed_key, &key).ok()
}

/// Shows the notice to all members that can be reached. The new monitor tells the others later.
pub async fn retire(site: &Site, census: &Census, signed: &SignedNotice) {
    let mut shown = Vec::new();
    for (role, address) in &census.addresses {
        shown.push(compare(
            &site.credentials,
            (*role, address),
            Some(signed.clone()),
            CONNECT_TIMEOUT,
        ));
    }
    for ((_, address), shown) in census.addresses.iter().zip(join_all(shown).await) {
        if let Err(error) = shown {
            log::info!("{address} was not shown the notice: {error}");
        }
    }
}
