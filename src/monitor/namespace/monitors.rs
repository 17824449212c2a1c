//! The table of monitors: the intended membership, and each monitor's last known address.
//!
//! The Raft log records the actual members and voters, and the leader moves that membership towards
//! the one in this table (`service::group::members`). A removed monitor keeps its record forever.
//! This makes its certificate useless even if it is still valid, and prevents its id and name from
//! being reused.

use super::command::Outcome;
use super::inodes::At;
use super::keys;
use super::level;
use super::records::{Monitor, MonitorState};
use super::txn::{Txn, get, scan};
use crate::store::StoreError;
use okapifs_protocol::types::{MonitorId, Program};
use okapifs_protocol::wire::peers::Profile;

/// Adds a monitor, identified by the name in its certificate. A monitor that was already accepted
/// but has not started gets the same id, because its first reply was lost.
pub(super) fn add(
    txn: &mut Txn<'_>,
    at: At,
    name: &str,
    profile: &Profile,
) -> Result<Outcome, StoreError> {
    if let Some(refused) = level::too_old(txn, &profile.program)? {
        return Ok(refused);
    }
    let id = match find(txn, name)? {
        None => MonitorId(at.op.0),
        Some((id, Monitor { state: MonitorState::Joining, .. })) => id,
        Some((_, Monitor { state: MonitorState::Gone, .. })) => return Ok(removed(name)),
        Some(_) => {
            return Ok(Outcome::Refused(format!(
                "{name} is a member already. If its data are lost, put another in its place (okapifs monitor replace {name}), then remove this directory"
            )));
        }
    };
    put(txn, at, id, name, profile, MonitorState::Joining);
    Ok(Outcome::Monitor(id))
}

/// Reserves an id for a monitor whose node has a certificate for it but has not started it yet.
pub(super) fn expect(txn: &mut Txn<'_>, at: At, name: &str) {
    let nowhere = Profile {
        address: String::new(),
        agent: None,
        start: 0,
        program: Program { release: String::new(), level: 0 },
        node: String::new(),
        pid: 0,
    };
    put(txn, at, MonitorId(at.op.0), name, &nowhere, MonitorState::Joining);
}

/// Returns true if a monitor has ever had that name.
pub(super) fn is_taken(txn: &Txn<'_>, name: &str) -> Result<bool, StoreError> {
    Ok(find(txn, name)?.is_some())
}

/// Returns the intended number of monitors.
pub(super) fn wanted(txn: &Txn<'_>) -> Result<usize, StoreError> {
    let mut count = 0;
    for found in scan(txn, &keys::all::<Monitor>()) {
        count +=
            usize::from(matches!(found?.1.state, MonitorState::Joining | MonitorState::Member));
    }
    Ok(count)
}

/// Marks a monitor to be removed once another has replaced it. Returns false if that is not
/// possible, for example because it is already gone.
pub(super) fn give_up(txn: &mut Txn<'_>, at: At, lost: MonitorId) -> Result<bool, StoreError> {
    let Some(mut monitor) = get(txn, &keys::monitor(lost))? else { return Ok(false) };
    if !matches!(monitor.state, MonitorState::Member | MonitorState::Replaced) {
        return Ok(false);
    }
    monitor.state = MonitorState::Replaced;
    monitor.birth = at.op;
    txn.put(&keys::monitor(lost), &monitor);
    Ok(true)
}

/// Records the current address of a member that has started. The first monitor of a cluster is
/// accepted without having been added.
pub(super) fn introduce(
    txn: &mut Txn<'_>,
    at: At,
    id: MonitorId,
    name: &str,
    profile: &Profile,
) -> Result<Outcome, StoreError> {
    if let Some(refused) = level::too_old(txn, &profile.program)? {
        return Ok(refused);
    }
    let state = match get(txn, &keys::monitor(id))? {
        None if scan(txn, &keys::all::<Monitor>()).next().is_none() => MonitorState::Member,
        Some(monitor) if monitor.state == MonitorState::Gone => return Ok(removed(name)),
        Some(monitor) if monitor.name == name => match monitor.state {
            MonitorState::Joining => MonitorState::Member,
            state => state,
        },
        _ => {
            return Ok(Outcome::Refused(format!(
                "monitor {id} is not {name}: its monitor.toml or its certificate belongs to another monitor"
            )));
        }
    };
    put(txn, at, id, name, profile, state);
    Ok(Outcome::Done)
}

/// Marks a monitor for removal, either immediately or once another can replace it.
pub(super) fn remove(
    txn: &mut Txn<'_>,
    at: At,
    name: &str,
    once_replaced: bool,
) -> Result<Outcome, StoreError> {
    let Some((id, mut monitor)) = find(txn, name)? else {
        return Ok(Outcome::Refused(format!(
            "no monitor is called {name}: `okapifs status` lists them"
        )));
    };
    let stays = |state| matches!(state, MonitorState::Member);
    let mut others = 0;
    for found in scan(txn, &keys::all::<Monitor>()) {
        let (other, monitor) = found?;
        others += u32::from(other != id && stays(monitor.state));
    }
    monitor.state = match monitor.state {
        MonitorState::Gone => return Ok(Outcome::Done),
        MonitorState::Joining => MonitorState::Gone,
        _ if others == 0 => {
            return Ok(Outcome::Refused(format!(
                "{name} is the only monitor: add another before it goes"
            )));
        }
        MonitorState::Leaving => MonitorState::Leaving,
        _ if once_replaced => MonitorState::Replaced,
        _ => MonitorState::Leaving,
    };
    monitor.birth = at.op;
    txn.put(&keys::monitor(id), &monitor);
    Ok(Outcome::Done)
}

/// Records that a monitor that was marked for removal has left the Raft group.
pub(super) fn left(txn: &mut Txn<'_>, at: At, id: MonitorId) -> Result<Outcome, StoreError> {
    if let Some(mut monitor) = get(txn, &keys::monitor(id))?
        && matches!(monitor.state, MonitorState::Leaving | MonitorState::Replaced)
    {
        monitor.state = MonitorState::Gone;
        monitor.birth = at.op;
        txn.put(&keys::monitor(id), &monitor);
    }
    Ok(Outcome::Done)
}

fn find(txn: &Txn<'_>, name: &str) -> Result<Option<(MonitorId, Monitor)>, StoreError> {
    let found = scan(txn, &keys::all::<Monitor>());
    let mut matching = found.filter(|found| {
        found.as_ref().map_or(true, |(_, monitor): &(MonitorId, Monitor)| monitor.name == name)
    });
    matching.next().transpose()
}

fn put(
    txn: &mut Txn<'_>,
    at: At,
    id: MonitorId,
    name: &str,
    profile: &Profile,
    state: MonitorState,
) {
    let (name, profile) = (name.to_owned(), profile.clone());
    txn.put(&keys::monitor(id), &Monitor { name, profile, state, birth: at.op });
}

fn removed(name: &str) -> Outcome {
    Outcome::Refused(format!(
        "{name} was removed from the cluster for good: remove its directory; `okapifs monitor add` makes another monitor"
    ))
}
