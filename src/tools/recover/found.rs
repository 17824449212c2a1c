//! Builds the directory of the new group's first monitor from the chosen state.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use super::census::{CONNECT_TIMEOUT, Place, Source};
use super::{Census, Plan, RecoverError, Site};
use okapifs_monitor::founding::MemberKey;
use okapifs_monitor::namespace::query;
use okapifs_monitor::namespace::recovery::{Refounding, refound};
use okapifs_monitor::raft::offline;
use okapifs_monitor::store::{Batch, Read, Store, prefix_end};
use okapifs_protocol::crypto::seal::SealKey;
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::{MonitorId, Program, ServerId, SignedNotice, TicketKey};
use okapifs_protocol::wire::backup::Change;
use okapifs_protocol::wire::peers::Profile;
use okapifs_protocol::wire::recovery::{Request, Response};
use okapifs_runtime::net::credentials;
use okapifs_runtime::net::recovery::{AskError, Contact};
use okapifs_runtime::system::lock::DirLock;

/// How long a server may take to send a part of its backup.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The new monitor, and what the operator has decided.
pub struct Founder<'a> {
    pub name: &'a str,
    /// The monitor's directory, which exists and is empty.
    pub home: &'a Path,
    /// The other members on its machine.
    pub neighbours: &'a [MemberKey],
    pub lost: BTreeSet<ServerId>,
    /// Called with the number of bytes copied so far, and the total if it is known.
    pub progress: &'a (dyn Fn(u64, Option<u64>) + Sync),
}

/// Writes the monitor's certificate, store and log, and returns its ID. The caller writes its
/// configuration last, so a directory that is not finished never starts.
pub async fn found(
    site: &Site,
    (census, plan): (&Census, &Plan<'_>),
    signed: &SignedNotice,
    founder: Founder<'_>,
) -> Result<MonitorId, RecoverError> {
    let (notice, source) = (&signed.notice, plan.source);
    let store = (site.open_store)(founder.home)?;
    load(site, source, &*store, founder.progress).await?;
    let is_retired = notice.supersedes(source.recovery.as_ref().map(|own| &own.signed.notice));
    if !is_retired || query::op_seq(&*store)? >= notice.first_state() {
        return Err(RecoverError::Changed);
    }

    let (authority, seal_key) = (&site.authority, SealKey::generate());
    let issued = authority.issue(Role::Monitor, founder.name, site.credentials.now())?;
    credentials::save(&founder.home.join("tls"), authority.cert_pem(), &issued)?;
    credentials::save_seal_key(founder.home, &seal_key)?;
    let key =
        Credentials::from_pem(authority.cert_pem(), &issued.cert_pem, &issued.key_pem)?.key_hash();
    // The monitor records the rest of its profile when it starts.
    let (address, program) = (notice.monitor.clone(), Program::this());
    let profile = Profile { address, agent: None, start: 0, program, node: String::new(), pid: 0 };

    let addresses = census
        .addresses
        .iter()
        .filter(|(role, address)| *role == Role::Monitor && *address != notice.monitor);
    let earlier = source.recovery.iter().flat_map(|recovery| &recovery.retired);
    let retired =
        BTreeSet::from_iter(addresses.map(|(_, address)| address).chain(earlier).cloned());
    let (batch, id) = refound(
        &*store,
        &Refounding {
            signed,
            origin: source.origin(),
            accepted: plan.accepted,
            lost: founder.lost,
            unsurveyed: plan.absent.values().filter_map(|absent| absent.server).collect(),
            retired: retired.into_iter().collect(),
            rosters: census.sources.iter().map(|source| &source.roster as &dyn Read).collect(),
            authority: (authority.cert_pem().to_owned(), authority.encrypted_key(&seal_key)),
            monitor: (
                MemberKey { role: Role::Monitor, name: founder.name.to_owned(), key },
                profile,
            ),
            neighbours: founder.neighbours,
            new_ticket_key: TicketKey::generate,
        },
    )?;
    store.write(&batch)?;
    offline::found(&founder.home.join("raft"), &*store, (id, &notice.monitor), source.position)?;
    Ok(id)
}

/// Copies the source's records into an empty store.
async fn load(
    site: &Site,
    source: &Source,
    store: &dyn Store,
    progress: &(dyn Fn(u64, Option<u64>) + Sync),
) -> Result<(), RecoverError> {
    let write = |changes: Vec<Change>| {
        // Of two changes to one key, the later one stays in the batch.
        let changes = changes.into_iter().map(|(key, value)| (key.into(), value.map(Into::into)));
        store.write(&changes.collect::<Batch>())
    };
    let (backup, mut offset) = (source.state, 0);
    match &source.place {
        Place::LocalMonitor(monitor) => {
            let _lock = DirLock::take(&monitor.home)?;
            let old = (site.open_store)(&monitor.home)?;
            store.replace(Box::new(old.scan(&[], &prefix_end(&[])).inspect(|pair| {
                offset += pair.as_ref().map_or(0, |(key, value)| (key.len() + value.len()) as u64);
                progress(offset, None);
            })))?;
            store.write(&offline::replay(&monitor.home.join("raft"), store)?.into_changes())?;
        }
        Place::LocalBackup { reporter, end } => {
            while offset < *end {
                let (changes, next) = reporter.read(backup, offset)?;
                write(changes)?;
                offset = next;
                progress(offset, Some(*end));
            }
        }
        Place::RemoteBackup { address, end } => {
            let failed =
                |error: AskError| RecoverError::Backup { name: source.name.clone(), error };
            let contact = Contact::open(&site.credentials, Role::Server, address, CONNECT_TIMEOUT)
                .await
                .map_err(failed)?;
            while offset < *end {
                match contact
                    .ask(Request::Read { backup, offset }, READ_TIMEOUT)
                    .await
                    .map_err(failed)?
                {
                    Response::Changes { changes, next } if next > offset => {
                        write(changes)?;
                        offset = next;
                    }
                    _ => return Err(failed(AskError::Unexpected)),
                }
                progress(offset, Some(*end));
            }
        }
        Place::RemoteMonitor { .. } => return Err(RecoverError::Changed),
    }
    Ok(())
}
