//! The cluster's compatibility level: the newest set of formats that all members support.
//!
//! Nodes are upgraded one at a time. While old and new releases run together, the log and the
//! records must contain nothing that the old release cannot read, and the leader may run either
//! release. The permitted formats therefore depend on one number in the replicated state, never on
//! the leader's release. The level starts at the first monitor's level, and a command raises it
//! once all members support more. It never falls, because data written since then could not be
//! read.
//!
//! The **members** are all processes with a record in the state: monitors (including absent ones),
//! servers, sessions, and evicted sessions, which may return. Evicted sessions of an older release
//! are kept for ten minutes. Each record names the release that its owner runs. A process that
//! joins later with a lower level is refused with an explanation. So no member that runs lacks
//! support for the level. `apply` enforces this itself, whatever the leader assumed when it
//! proposed the raise. Only a [migration](crate::migrations) ignores the records, because
//! their owners have stopped.

use super::command::Outcome;
use super::keys;
use super::records::{Evicted, Monitor, MonitorState, Server, Session};
use super::txn::{get, scan};
use crate::migrations::{FIRST_LEVEL, Rule};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Levels, Program};

/// Returns the cluster's level.
pub fn level(read: &dyn Read) -> Result<u32, StoreError> {
    let level =
        get(read, &keys::feature_level())?.map_or(FIRST_LEVEL.into(), |counter| counter.value);
    Ok(u32::try_from(level).unwrap_or(u32::MAX))
}

/// Returns true if a rule holds in this state. It does, unless the state awaits its migration.
pub fn follows(read: &dyn Read, rule: Rule) -> Result<bool, StoreError> {
    Ok(level(read)? >= rule.since())
}

/// Returns the name and program of every member. Monitors that have not started yet are omitted,
/// because they are refused if they arrive after the level has risen beyond theirs.
pub fn programs(read: &dyn Read) -> Result<Vec<(String, Program)>, StoreError> {
    let mut programs = Vec::new();
    for found in scan(read, &keys::all::<Monitor>()) {
        let (_, monitor) = found?;
        if !matches!(monitor.state, MonitorState::Joining | MonitorState::Gone) {
            programs.push((monitor.name, monitor.profile.program));
        }
    }
    for found in scan(read, &keys::all::<Server>()) {
        let (_, server) = found?;
        programs.push((server.name, server.info.program));
    }
    for found in scan(read, &keys::all::<Session>()) {
        let client = found?.1.client;
        programs.push((client.to_string(), client.program));
    }
    for found in scan(read, &keys::all::<Evicted>()) {
        let client = found?.1.client;
        programs.push((client.to_string(), client.program));
    }
    Ok(programs)
}

/// Fails if this program does not support the cluster's level, because it could neither read nor
/// change the state.
pub(super) fn check_known(read: &dyn Read) -> Result<(), StoreError> {
    let (level, newest) = (level(read)?, Levels::OURS.newest);
    if level <= newest {
        return Ok(());
    }
    Err(StoreError(format!(
        "the cluster is at level {level}, and this okapifs goes up to level {newest}: upgrade it"
    )))
}

/// Returns a refusal if a program does not support the cluster's level.
pub(super) fn too_old(read: &dyn Read, program: &Program) -> Result<Option<Outcome>, StoreError> {
    let level = level(read)?;
    Ok((program.level < level).then(|| {
        Outcome::Refused(format!(
            "this okapifs ({}) goes up to level {}, and the cluster is at level {level} already: upgrade it",
            program.release, program.level
        ))
    }))
}
