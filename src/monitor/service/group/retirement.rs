//! Stops a monitor whose group a recovery has retired, and tells the members that a recovery has
//! not reached yet.
//!
//! An old monitor learns of a recovery in three ways: it asks the servers when it starts, members
//! that still try its address show it their notice, and the new leader keeps trying that address.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};

use super::links::Expulsion;
use super::peers::Peers;
use crate::namespace::{query, recovery};
use crate::raft::offline;
use crate::store::StoreError;
use okapifs_protocol::crypto::{Identity, Role};
use okapifs_protocol::types::SignedNotice;
use okapifs_protocol::wire::recovery::{OPERATOR, Report, Request, Response, State};
use okapifs_runtime::net::recovery::{adopt, compare};

/// How long a member may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two attempts to reach the members that do not know of the recovery.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(3);

impl Peers {
    /// Answers for this monitor alone, so it needs no leader.
    pub(crate) fn answer_recovery(&self, caller: &Identity, request: Request) -> Response {
        let may_survey =
            caller.role == Role::Monitor && (caller.name == self.name || caller.name == OPERATOR);
        let answer = match request {
            Request::Compare(shown) => self.learn_of(shown).map(Response::Notice),
            Request::Survey { .. } if may_survey => {
                self.report().map(Response::Report).map_err(io::Error::other)
            }
            Request::Survey { .. } | Request::Read { .. } => {
                Err(io::ErrorKind::PermissionDenied.into())
            }
        };
        answer.unwrap_or_else(|error| Response::Unable(error.to_string()))
    }

    /// Retires this monitor if the notice says so, or if an earlier one did. Returns the newest
    /// notice that this monitor knows.
    pub(crate) fn learn_of(&self, shown: Option<SignedNotice>) -> io::Result<Option<SignedNotice>> {
        // A monitor that is still joining does not know its group, and cannot lead either.
        if query::cluster(&*self.store).map_err(io::Error::other)?.is_none() {
            return Ok(None);
        }
        let own = self.own_notice().map_err(io::Error::other)?;
        let retires =
            |one: &SignedNotice| one.notice.supersedes(own.as_ref().map(|own| &own.notice));
        if let Some(shown) = shown.filter(retires) {
            adopt(&self.credentials, &shown)?;
        }
        let Some(newer) = self.credentials.recovery().filter(retires) else { return Ok(own) };
        self.links.expel(Expulsion::Retired(newer.notice.monitor.clone()));
        Ok(Some(newer))
    }

    fn own_notice(&self) -> Result<Option<SignedNotice>, StoreError> {
        Ok(query::recovery(&*self.store)?.map(|recovery| recovery.signed))
    }

    fn report(&self) -> Result<Report, StoreError> {
        let state = self.store.snapshot();
        let logged = self.member.get().and_then(|(_, raft)| raft.last_entry());
        let applied = offline::applied(&*state)?;
        let last = logged.map_or(applied, |logged| logged.max(applied));
        Ok(Report {
            name: self.name.clone(),
            notice: self.credentials.recovery(),
            states: vec![State::Monitor { roster: recovery::roster(&*state)?, last }],
            ..Report::default()
        })
    }
}

/// Asks the servers whether this monitor's group was retired while it was switched off. Returns
/// once most of them have answered, and after a few seconds at the latest.
pub(crate) async fn ask_servers(peers: &Peers) -> io::Result<()> {
    let own = peers.learn_of(None)?;
    let servers = query::servers(&*peers.store).map_err(io::Error::other)?;
    let mut answers = FuturesUnordered::new();
    for (_, server) in &servers {
        let server = (Role::Server, server.info.address.as_str());
        answers.push(compare(&peers.credentials, server, own.clone(), ANSWER_TIMEOUT));
    }
    let mut answered = 0;
    while 2 * answered <= servers.len()
        && let Some(answer) = answers.next().await
    {
        if let Ok(shown) = answer {
            answered += 1;
            peers.learn_of(shown)?;
        }
    }
    Ok(())
}

/// While this monitor leads a recovered cluster, shows its notice to the old monitors and to the
/// servers that do not follow it yet.
pub(crate) async fn announce(peers: Arc<Peers>) {
    let mut told = BTreeSet::new();
    loop {
        if peers.leads()
            && let Err(error) = announce_once(&peers, &mut told).await
        {
            log::warn!("the recovery is not announced yet: {error}");
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}

async fn announce_once(peers: &Peers, told: &mut BTreeSet<String>) -> io::Result<()> {
    let Some(recovery) = query::recovery(&*peers.store).map_err(io::Error::other)? else {
        return Ok(());
    };
    let retired = recovery.retired.iter().filter(|address| !told.contains(*address));
    let mut members = Vec::from_iter(retired.map(|address| (Role::Monitor, address.clone())));
    for id in &recovery.awaited {
        let server = query::server(&*peers.store, *id).map_err(io::Error::other)?;
        members.extend(server.map(|server| (Role::Server, server.info.address)));
    }
    let mut asked = Vec::new();
    for (role, address) in &members {
        asked.push(compare(
            &peers.credentials,
            (*role, address),
            Some(recovery.signed.clone()),
            ANSWER_TIMEOUT,
        ));
    }
    for ((_, address), answer) in members.iter().zip(join_all(asked).await) {
        match answer {
            Ok(Some(shown)) if shown == recovery.signed => drop(told.insert(address.clone())),
            Ok(shown) => drop(peers.learn_of(shown)?),
            Err(error) => log::debug!("{address} was not told of the recovery: {error}"),
        }
    }
    Ok(())
}
