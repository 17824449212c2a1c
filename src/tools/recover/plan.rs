//! Chooses the state to recover, and works out what may be lost with it. This module does no I/O.
//!
//! States of one past are ranked by their last log entry, as Raft ranks candidates: the highest
//! contains every change that the others know to be committed. States of different pasts cannot be
//! ranked, unless one was recovered from the other.

use std::collections::{BTreeMap, BTreeSet};

use super::RecoverError;
use super::census::{Census, Place, Source};
use okapifs_monitor::namespace::records::MonitorState;
use okapifs_monitor::namespace::{query, recovery};
use okapifs_monitor::raft::certain_voters;
use okapifs_protocol::types::{
    ClusterId, Incarnation, Ino, OpSeq, RecoveryNotice, ServerId, StorageClass, Timestamp,
};
use okapifs_protocol::wire::machines::{host, machine_names};
use okapifs_protocol::wire::recovery::Report;
use okapifs_runtime::random::Random;

/// The new incarnation lies up to this far above the highest known one.
const STEP_MAX: u64 = 4096;

pub struct Plan<'a> {
    pub source: &'a Source,
    /// The servers that have seen changes which this state lacks, and which are older than the
    /// usual ten seconds.
    pub ahead: Vec<&'a str>,
    /// The servers that have deleted shards which this state may need.
    pub have_deleted: Vec<&'a str>,
    /// The other machines on which no member has answered.
    pub silent: Vec<SilentMachine>,
    /// The monitors and servers that were not reached, by name.
    pub absent: BTreeMap<String, Absent>,
    /// True if a fast server is among them.
    pub lacks_fast_server: bool,
    /// True if the master key was ever saved. `None` if there are no encrypted volumes.
    pub is_key_saved: Option<bool>,
    /// The latest known change in the chosen state's branch of the history.
    pub(super) accepted: OpSeq,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Absent {
    pub host: String,
    /// `None` for a monitor.
    pub server: Option<ServerId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SilentMachine {
    pub name: String,
    pub host: String,
}

impl SilentMachine {
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || self.host == name
    }
}

impl<'a> Plan<'a> {
    /// Plans a recovery. `from` names the state that the operator has chosen, and `here` lists this
    /// machine's hosts.
    pub fn new(
        census: &'a Census,
        from: Option<&str>,
        here: &[&str],
    ) -> Result<Self, RecoverError> {
        refuse_with_majority(census)?;
        let source = match from {
            None => newest(census)?,
            Some(name) => {
                census.sources.iter().find(|source| source.name == name).ok_or_else(|| {
                    let known = census.sources.iter().map(|source| source.name.clone()).collect();
                    RecoverError::UnknownState { name: name.to_owned(), known }
                })?
            }
        };
        if let Place::RemoteMonitor { address } = &source.place {
            let (name, host) = (source.name.clone(), host(address).to_owned());
            return Err(RecoverError::NewerElsewhere { name, host });
        }

        let origin = source.origin();
        let earlier = source.recovery.as_ref().map_or(OpSeq(0), |recovery| recovery.accepted);
        // A monitor's log reaches further than its store, and contains the states that rank lower.
        let contained = census.sources.iter().filter(|other| {
            past(other) == past(source) && other.origin().position <= origin.position
        });
        let contained = Vec::from_iter(contained.map(|other| other.state));
        let lacks = |state: OpSeq| {
            let has = |known: &OpSeq| known.incarnation() == state.incarnation() && *known >= state;
            state > origin.state.max(earlier) && !contained.iter().any(has)
        };
        let witnesses = |of: fn(&Report) -> OpSeq| {
            let reports = census.reports.iter().filter(|report| lacks(of(report)));
            reports.map(|report| report.name.as_str()).collect()
        };
        let of_this_past =
            states(census).filter(|state| state.incarnation() <= origin.state.incarnation());
        let (silent, absent) = unreached(census, source, here)?;
        Ok(Self {
            source,
            ahead: witnesses(|report| report.settled),
            have_deleted: witnesses(|report| report.obeyed),
            silent,
            lacks_fast_server: query::servers(&source.roster)?
                .iter()
                .any(|(_, it)| it.class == StorageClass::FAST && absent.contains_key(&it.name)),
            absent,
            is_key_saved: query::master(&source.roster)?.map(|master| master.is_saved),
            accepted: of_this_past.fold(origin.state.max(earlier), OpSeq::max),
        })
    }

    /// Whether more may be lost than the last few seconds.
    pub fn is_older(&self) -> bool {
        !self.ahead.is_empty() || !self.have_deleted.is_empty()
    }

    /// Returns the absent servers that this name selects: one server, or all on one machine.
    pub fn servers_called(&self, name: &str) -> BTreeSet<ServerId> {
        let machine = self.silent.iter().find(|machine| machine.is_called(name));
        let host = machine.map_or(name, |machine| &machine.host);
        let named =
            self.absent.iter().filter(|(member, absent)| *member == name || absent.host == host);
        named.filter_map(|(_, absent)| absent.server).collect()
    }
}

impl Census {
    /// Returns a notice that retires every group which this census has heard of.
    pub fn notice(
        &self,
        (cluster, monitor): (ClusterId, &str),
        time: Timestamp,
        random: &dyn Random,
    ) -> Result<RecoveryNotice, RecoverError> {
        let notices = || self.notices.iter().map(|signed| &signed.notice);
        let announced = BTreeSet::from_iter(notices().map(|notice| notice.incarnation));
        let seen = BTreeSet::from_iter(states(self).map(OpSeq::incarnation));
        let highest = announced.union(&seen).max().copied().unwrap_or_default();
        let incarnation =
            Incarnation(highest.0.saturating_add(1 + (random.u64() % STEP_MAX) as u32));
        if incarnation.first_number().is_none_or(|first| Ino(first).is_past()) {
            return Err(RecoverError::NoIncarnation);
        }
        // Outside recoveries, inode numbers come from the same incarnation as all other numbers.
        let mut inodes = Vec::from_iter(
            (&seen - &announced).into_iter().chain(notices().map(|notice| notice.inodes)),
        );
        for source in &self.sources {
            inodes.push(recovery::inode_incarnation(&source.roster)?);
        }
        let retires =
            notices().flat_map(|notice| notice.retires.iter().copied().chain([notice.id]));
        Ok(RecoveryNotice {
            cluster,
            id: random.u128(),
            incarnation,
            inodes: Incarnation(inodes.into_iter().max().unwrap_or_default().0 + 1),
            monitor: monitor.to_owned(),
            retires: BTreeSet::from_iter(retires).into_iter().collect(),
            time,
        })
    }
}

/// Returns all states that any member has, or has witnessed.
fn states(census: &Census) -> impl Iterator<Item = OpSeq> {
    let witnessed = census.reports.iter().flat_map(|report| [report.settled, report.obeyed]);
    census.sources.iter().map(|source| source.state).chain(witnessed)
}

fn is_monitor(source: &Source) -> bool {
    matches!(source.place, Place::LocalMonitor(_) | Place::RemoteMonitor { .. })
}

/// Fails if a group that was not retired can still elect a leader. A group that is still read-only
/// does not count, because replacing it loses nothing.
fn refuse_with_majority(census: &Census) -> Result<(), RecoverError> {
    let monitors = || census.sources.iter().filter(|source| is_monitor(source));
    for monitor in monitors() {
        let own = monitor.recovery.as_ref();
        let is_retired = census
            .notices
            .iter()
            .any(|signed| signed.notice.supersedes(own.map(|own| &own.signed.notice)));
        if is_retired || own.is_some_and(|recovery| !recovery.is_open) {
            continue;
        }
        let voters = certain_voters(&monitor.roster)?;
        let is_intact = |name: &str| {
            !census.rolled_back.contains(name)
                && monitors().any(|other| other.name == name && other.group() == monitor.group())
        };
        let members = query::monitors(&monitor.roster)?.into_iter();
        let intact =
            Vec::from_iter(members.filter(|(id, one)| voters.contains(id) && is_intact(&one.name)));
        if 2 * intact.len() > voters.len() {
            return Err(RecoverError::HasMajority(
                intact.into_iter().map(|(_, one)| one.name).collect(),
            ));
        }
    }
    Ok(())
}

/// Identifies the branch of the history that a state belongs to. It includes the incarnation,
/// because monitors that were restored from an old copy fork the history without a recovery.
fn past(source: &Source) -> (Option<u128>, Incarnation) {
    let origin = source.origin();
    (origin.recovery, origin.state.incarnation())
}

fn newest(census: &Census) -> Result<&Source, RecoverError> {
    let is_ancestor = |source: &Source| {
        let origin = source.origin();
        let mut recoveries = census
            .sources
            .iter()
            .filter(|other| past(other) != past(source))
            .flat_map(|other| &other.recovery);
        recoveries.any(|later| {
            let covered = if later.is_open { later.accepted } else { later.origin.state };
            origin.recovery.is_none_or(|id| later.signed.notice.retires.contains(&id))
                && origin.state <= covered
        })
    };
    // Among equals, the nearest comes first.
    let rank = |source: &Source| {
        let nearness = match source.place {
            Place::RemoteMonitor { .. } => 0,
            Place::RemoteBackup { .. } => 1,
            Place::LocalBackup { .. } => 2,
            Place::LocalMonitor(_) => 3,
        };
        // A monitor that was rolled back may have reached a later term, with other entries.
        let is_intact = !census.rolled_back.contains(&source.name);
        let mut rivals = census.sources.iter().filter(|other| past(other) == past(source));
        let position = source.origin().position;
        (is_intact, rivals.all(|other| other.committed() <= position.index), position, nearness)
    };
    let mut pasts = BTreeMap::new();
    for source in census.sources.iter().filter(|source| !is_ancestor(source)) {
        let best = pasts.entry(past(source)).or_insert(source);
        if rank(source) > rank(best) {
            *best = source;
        }
    }
    match Vec::from_iter(pasts.into_values())[..] {
        [] if census.has_outdated => Err(RecoverError::TooOld),
        [] => Err(RecoverError::NoState),
        [newest] => Ok(newest),
        ref several => {
            Err(RecoverError::Forked(several.iter().map(|one| one.name.clone()).collect()))
        }
    }
}

/// Returns the silent machines, and all members of that state that were not reached.
fn unreached(
    census: &Census,
    source: &Source,
    here: &[&str],
) -> Result<(Vec<SilentMachine>, BTreeMap<String, Absent>), RecoverError> {
    let (mut servers, mut monitors) =
        (query::servers(&source.roster)?, query::monitors(&source.roster)?);
    servers.retain(|(_, server)| server.class != StorageClass::LENT);
    monitors.retain(|(_, one)| one.state != MonitorState::Gone && !one.profile.address.is_empty());
    let members = servers.iter().map(|(id, one)| (&one.name, host(&one.info.address), Some(*id)));
    let members = members
        .chain(monitors.iter().map(|(_, one)| (&one.name, host(&one.profile.address), None)));
    let (reached, absent): (Vec<_>, Vec<_>) =
        members.partition(|(name, ..)| census.has_reached(name));

    let names = machine_names(
        servers.iter().map(|(_, one)| (host(&one.info.address), &*one.name, &*one.info.domain)),
    );
    let mut silent = BTreeSet::from_iter(absent.iter().map(|(_, host, _)| *host));
    silent.retain(|host| !here.contains(host) && reached.iter().all(|(_, other, _)| other != host));
    let machine = |host: &str| SilentMachine {
        name: (*names.get(host).unwrap_or(&host)).to_owned(),
        host: host.to_owned(),
    };
    let absent = absent
        .into_iter()
        .map(|(name, host, server)| (name.clone(), Absent { host: host.to_owned(), server }));
    Ok((silent.into_iter().map(machine).collect(), absent.collect()))
}
