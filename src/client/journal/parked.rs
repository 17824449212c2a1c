//! The rows that outlive their mount in a parked journal: its unsaved changes, and all that a replay
//! needs to judge them.
//!
//! A later mount has no handles and no locks, so the locks that were held become history. Its clock
//! starts again, so each time is replaced by its rank. A replay needs only their order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::data::{Born, LastWrite};
use super::mutations::{LockRow, OpsInDoubt, SlotRow};
use super::rows::{decoded, groups, stored};
use super::{Dump, Journal, Row, Rows, Table};
use crate::deferred_ops::delegations::Unsaved;
use crate::file::change::FileRow;
use crate::locks::history::{EndedLocks, WasHeld};
use crate::losses::Ledger;
use crate::session::SessionRow;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::encode_unbounded;
use okapifs_runtime::system::shared_table::Key;

/// The tables that describe one file's unsaved data. Their keys begin with its inode.
const OF_FILES: [Table; 4] = [Table::DirtyFiles, Table::Data, Table::LastWrites, Table::Patches];
const OF_MOUNT: [Table; 4] =
    [Table::DeferredOps, Table::OpsInDoubt, Table::LockHistory, Table::EndedLocks];
/// The distance between two ranks. A replay places changes one nanosecond before others.
const RANK_STEP: Duration = Duration::from_nanos(2);

#[derive(Default)]
struct Selection(BTreeMap<Key, Vec<u8>>);

impl Journal {
    /// Returns the rows for a later mount, and the number of files and names that they change.
    pub(crate) fn for_later_mount(&self) -> (Dump, u64) {
        let mut selection = self.read(Selection::of);
        let (mut times, files) = (BTreeSet::from([Duration::ZERO]), selection.changed().len());
        selection.each_time(|time| _ = times.insert(*time));
        let ranks = BTreeMap::from_iter(times.into_iter().zip(0..));
        selection.each_time(|time| *time = RANK_STEP * ranks[time]);
        (Dump { rows: selection.0.into_iter().collect(), latest_request: 0 }, files as u64)
    }

    /// Adds the rows of a parked journal. This journal must have no unsaved changes.
    pub(crate) fn load_parked(&self, dump: &Dump) {
        self.update(|rows| {
            dump.rows.iter().for_each(|(key, value)| rows.0.put(*key, &[value]));
            rows.note_unsaved();
        });
    }
}

impl Selection {
    fn of(rows: &Rows) -> Self {
        let mut all = Self::default();
        let is_wanted = |ino: u64| rows.get::<FileRow>(Ino(ino)).is_none_or(|file| !file.gone);
        let of = |table: Table| rows.0.range(groups(table, 0..=u64::MAX));
        let patched = |ino: u64| rows.0.range(groups(Table::Patches, ino..=ino)).next().is_some();
        let of_files = OF_FILES.into_iter().flat_map(of);
        let of_files = of_files.chain(of(Table::Provenances).filter(|(key, _)| patched(key.1)));
        let kept =
            of_files.filter(|(key, _)| is_wanted(key.1)).chain(OF_MOUNT.into_iter().flat_map(of));
        all.0.extend(kept.map(|(key, row)| (key, row.to_vec())));
        for (key, row) in rows.all::<SlotRow>() {
            if let SlotRow::InFlight(sent) = row
                && let Some(sent) = sent.for_later_mount()
            {
                all.put(key, &SlotRow::InFlight(Box::new(sent)));
            }
        }
        for (ino, LockRow(own, _)) in rows.all() {
            let Some(session) = own.latest_session() else { continue };
            let mut ended: EndedLocks = rows.get(ino).unwrap_or_default();
            ended.add(&own.all(), Duration::MAX);
            all.put(ino, &ended);
            all.put(ino, &WasHeld { session, until: Duration::MAX });
        }
        // The rows do not say which operations depend on a change that a running replay has lost.
        let losses = Ledger::inherited(rows.get(()), None);
        if rows.get::<SessionRow>(()).is_some_and(|session| session.lost.is_some())
            && losses.has_lost_since(losses.count_before_reconnect())
        {
            all.put((), &OpsInDoubt);
        }
        all
    }

    fn put<R: Row>(&mut self, key: R::Key, row: &R) {
        self.0.insert(stored::<R>(key), encode_unbounded(row));
    }

    fn each<R: Row>(&mut self, mut change: impl FnMut(&mut R)) {
        for (_, bytes) in self.0.range_mut(groups(R::TABLE, 0..=u64::MAX)) {
            let mut row = decoded::<R>(bytes);
            change(&mut row);
            *bytes = encode_unbounded(&row);
        }
    }

    fn each_time(&mut self, mut change: impl FnMut(&mut Duration)) {
        self.each(|op: &mut Unsaved| change(&mut op.taken));
        self.each(|LastWrite(time)| change(time));
        self.each(|held: &mut WasHeld| change(&mut held.until));
        self.each(|ended: &mut EndedLocks| ended.times().for_each(&mut change));
        for (_, row) in self.0.range_mut(groups(Table::Data, 0..=u64::MAX)) {
            let born: &mut Born = row.first_chunk_mut().expect("every row of data has a time");
            let mut time = Duration::from_nanos(u64::from_le_bytes(*born));
            change(&mut time);
            *born = (time.as_nanos() as u64).to_le_bytes();
        }
    }

    fn changed(&mut self) -> BTreeSet<Ino> {
        let with_data = [Table::Data, Table::Patches].into_iter();
        let rows = with_data.flat_map(|table| self.0.range(groups(table, 0..=u64::MAX)));
        let mut changed = BTreeSet::from_iter(rows.map(|(key, _)| Ino(key.1)));
        self.each(|op: &mut Unsaved| _ = changed.insert(op.step.ino()));
        changed
    }
}
