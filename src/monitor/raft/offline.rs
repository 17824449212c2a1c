//! Reads the log of a monitor that is not running, and founds a new group on an existing state.
//! `okapifs recover` needs both.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use openraft::Membership;

use super::log::{self, Log, LogConfig, Vote};
use super::types::{self, Peer};
use super::{Gauge, Raft, RaftError, state};
use crate::namespace;
use crate::namespace::txn::Txn;
use crate::store::{Read, Store, StoreError};
use okapifs_protocol::types::{MonitorId, Position};

/// How many bytes of entries are read at a time.
const PORTION_BYTES: usize = 4 << 20;

/// The new group's first term lies this far above the last known one. Numbers that leaders derive
/// from their term then stay unique, even if the old group's last few elections were lost.
const TERM_STEP: u64 = 1000;

/// Returns the last entry that a state has applied.
pub fn applied(read: &dyn Read) -> Result<Position, StoreError> {
    let (applied, _) = state::applied_state(read)?;
    Ok(applied.map_or(Position { term: 0, index: 0 }, types::position))
}

impl Raft {
    /// Returns the last entry of this member's log, whether or not it is committed.
    pub(crate) fn last_entry(&self) -> Option<Position> {
        self.inner.log.last()
    }
}

/// Returns the state that a stopped monitor reaches with the log in `dir`. The store is not
/// changed.
///
/// A store is persisted only now and then, so the log may have a minute of changes that it lacks.
/// Entries that are not known to be committed count too, because a leader may have acknowledged
/// them.
pub fn replay<'a>(dir: &Path, store: &'a dyn Read) -> Result<Txn<'a>, RaftError> {
    let log = Log::open(dir, LogConfig::default(), Arc::new(Gauge::of(dir)))?;
    let replayed = replay_from(&log, store);
    log.close();
    replayed
}

fn replay_from<'a>(log: &Log, store: &'a dyn Read) -> Result<Txn<'a>, RaftError> {
    let unreadable = |error: &dyn std::fmt::Display| RaftError::Core(error.to_string());
    let (mut state, mut next) = (Txn::new(store), applied(store)?.index + 1);
    let joins = log.purged().is_none_or(|purged| purged.index < next);
    let end = log.last().filter(|_| joins).map_or(0, |last| last.index + 1);
    while next < end {
        let records = log.read_some(next..end, PORTION_BYTES)?;
        if records.is_empty() {
            return Err(unreadable(&format_args!("entry {next} is missing from the log")));
        }
        for record in records {
            next += 1;
            let entry = types::entry(record).map_err(|error| unreadable(&error))?;
            let effect = state::effect(&state, &namespace::apply, entry);
            state.absorb(effect.map_err(|error| unreadable(&error))?.1);
        }
    }
    Ok(state)
}

/// Makes a monitor the only member of a new group, with the state in `store`, which comes from the
/// entry `last`. The new log in `dir` does not reach back to the beginning, so every later member
/// is sent the whole state.
pub fn found(
    dir: &Path,
    store: &dyn Store,
    (id, address): (MonitorId, &str),
    last: Position,
) -> Result<(), RaftError> {
    let at = Position { term: last.term + TERM_STEP, index: 1 };
    let nodes = BTreeMap::from([(id.0, Peer { address: address.to_owned() })]);
    store.write(&state::begin_at(at, Membership::from(nodes)))?;
    store.persist()?;
    Ok(log::make_behind(dir, at, Vote { term: at.term, leader: id.0, committed: false })?)
}
