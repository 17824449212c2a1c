//! Checks that every Raft entry is durable on a majority of the voters when it is first applied.
//!
//! The check reads the synced bytes of the monitors' disks, so it does not depend on any flush that
//! a monitor reports.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::checker::Checker;
use okapifs_monitor::raft::{audit, offline};
use okapifs_monitor::store::{Read, StoreError};
use okapifs_protocol::types::{MonitorId, Position};
use okapifs_runtime::sim::disk::SimDisk;

/// An operating system process runs at most one simulation.
static WATCH: Mutex<Option<Watch>> = Mutex::new(None);

struct Watch {
    /// The highest index that any monitor has applied.
    checked: u64,
    logs: BTreeMap<u64, Log>,
}

/// A monitor's log, and the file and offset of the last entry that was found in it. Committed
/// entries never move, so the next search begins there.
struct Log {
    disk: SimDisk,
    file: String,
    offset: usize,
}

/// Turns the check on for the entries after the index `checked`, with each monitor's log disk.
pub(super) fn watch(checked: u64, disks: Vec<(MonitorId, SimDisk)>) {
    let logs =
        disks.into_iter().map(|(id, disk)| (id.0, Log { disk, file: String::new(), offset: 0 }));
    *WATCH.lock() = Some(Watch { checked, logs: logs.collect() });
}

/// Checks the entry that a monitor has just applied to this state.
pub(super) fn check(state: &dyn Read) -> Result<(), StoreError> {
    let mut watch = WATCH.lock();
    let Some(Watch { checked, logs }) = &mut *watch else { return Ok(()) };
    let entry = offline::applied(state)?;
    if entry.index <= *checked {
        return Ok(());
    }
    *checked = entry.index;
    let holders =
        Vec::from_iter(logs.iter_mut().filter_map(|(id, log)| log.has(entry).then_some(*id)));
    for voters in audit::required_voters(state)? {
        if 2 * holders.iter().filter(|id| voters.contains(id)).count() <= voters.len() {
            Checker::Durability.fail(format_args!(
                "{entry:?} is applied, but only {holders:?} have flushed it, and {voters:?} vote"
            ));
        }
    }
    Ok(())
}

impl Log {
    fn has(&mut self, entry: Position) -> bool {
        let found = self.disk.find_durable(|file, bytes| {
            if file < self.file.as_str() {
                return None;
            }
            let from = (file == self.file).then_some(self.offset);
            Some((file.to_owned(), audit::find_entry(file, bytes, from, entry)?))
        });
        let Some(place) = found else { return false };
        (self.file, self.offset) = place;
        true
    }
}
