//! Compares the journal's tables with the live state that they copy, for the simulator.
//!
//! A forgotten update otherwise shows only if a daemon dies at the right moment. No call may be
//! running, but background tasks may be. The journal applies a reply before its task does, so each
//! comparison skips the files that have a request in flight. Some rows are written lazily, and
//! their comparisons say why that is safe.
//!
//! An audit must not change a simulation's schedule. It therefore never waits or updates the
//! journal. It also creates no hash map, because that would change the seeds of all later ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};

use super::mutations::SlotRow;
use super::rows::groups;
use super::{Duty, Journal, JournaledMap, Row, Table};
use crate::Fs;
use okapifs_protocol::types::{Ino, SessionId, Slot, SlotSeq};
use okapifs_protocol::wire::encode_unbounded;

pub struct Audit {
    pub(crate) journal: Journal,
    /// The table that is being compared.
    table: Table,
    /// Each begins with the name of its table.
    pub differences: Vec<String>,
    /// The number of rows and files that were visited.
    pub cost: usize,
}

/// Runs every arm of an exhaustive `match` on [`Table`], so that a new table needs a comparison.
macro_rules! for_each_table {
    ($audit:ident, $($($table:ident)|+ => $compare:expr,)+) => {
        for table in [$($(Table::$table),+),+] {
            $audit.table = table;
            match table {
                $($(Table::$table)|+ => $compare,)+
            }
        }
    };
}

impl Audit {
    /// Returns `None` if the mount is reconnecting, handing over or ending, or has no usable
    /// journal.
    pub fn of(fs: &Fs) -> Option<Self> {
        let journal = fs.journal().clone();
        let is_ending = matches!(journal.duty(), Duty::Closing | Duty::Closed);
        if is_ending || !journal.is_complete() || !fs.session.can_be_audited() {
            return None;
        }
        let cost = fs.files.all().len() + journal.read(|rows| rows.0.range(..).count());
        let mut audit = Self { journal, table: Table::Session, differences: Vec::new(), cost };
        audit.compare_tables(fs);
        Some(audit)
    }

    fn compare_tables(&mut self, fs: &Fs) {
        let (session, files, locks) = (&fs.session, &fs.files, &fs.locks);
        let unsaved = fs.unsaved_files();
        for_each_table! { self,
                   Session => session.audit_identity(self),
                   Settings => session.audit_settings(self),
                   Slots => session.audit_slots(self),
                   Reservations => fs.flusher.audit_reservations(self),
                   Losses => session.audit_losses(self),
                   LossReports => session.audit_loss_reports(self),
                   DirtyFiles => unsaved.audit_descriptions(self),
                   Data => unsaved.audit_data(self),
                   LastWrites => unsaved.audit_last_writes(self, session),
                   DeferredOps => self.compare_rows(session.deferred.lock().numbered()),
                   OpsInDoubt => self.allow_only(|_| session.deferred.lock().unsaved() > 0),
                   Root => fs.audit_root(self),
                   RootAttr => fs.audit_root_attr(self),
                   RootSpace => fs.audit_root_space(self),
                   Files => files.audit_files(self),
                   Handles => files.audit_handles(self),
                   Removed => fs.audit_removed(self),
                   Past => session.past.audit(self),
                   Locks => locks.audit_held(self),
                   LockHistory => locks.audit_history(self),
                   EndedLocks => locks.audit_ended(self),
                   DelegatedLocks => locks.audit_delegations(self),
                   ClosedOwners => locks.audit_closed_owners(self),
                   LockWaits => locks.audit_waits(self),
                   WalFiles => locks.wal.audit_marks(self),
                   WalHandles => locks.wal.audit_hazards(self),
                   LostOwners => locks.wal.audit_lost_owners(self),
                   RollbackJournals => locks.wal.audit_journals(self),
                   LmdbLockFiles => locks.lmdb.audit_lock_files(self),
                   LmdbDataFiles => locks.lmdb.audit_data_files(self),
                   LostCreators => locks.creators.audit(self),
                   Parking => fs.flusher.spool.audit(self),
        ParkingKey => session.audit_parking_key(self),
                   Provenances => files.audit_pages(self),
                   // `audit_pages` compares their rows.
                   PageSums | Patches | PrivatePages => self.allow_only(|ino| files.has_pages(Ino(ino))),
                   // Only a reconnect reclaims locks.
                   _BorrowedLocks | ReclaimedLocks => self.allow_only(|_| false),
                   Attempts | Receipts => self.allow_only(|id| session.requests.unreturned().contains(&id)),
                   // The simulator does not run the FUSE adapter.
                   Terms | Inodes | CacheModes | Directories | Positions | Removals | Overlayfs
                       | LostRenames | PidFiles | SnapshotNumbers | SnapshotGeneration => {},
               }
    }

    pub(crate) fn report(&mut self, key: impl Debug, difference: impl Display) {
        self.differences.push(format!("{:?}, {key:?}: {difference}", self.table));
    }

    pub(crate) fn compare<T: PartialEq + Debug>(&mut self, key: impl Debug, recorded: T, live: T) {
        if recorded != live {
            self.report(key, format_args!("the journal has {recorded:?}, the mount has {live:?}"));
        }
    }

    /// Requires the same keys on both sides, with the same values.
    pub(crate) fn compare_all<K: Ord + Debug, T: PartialEq + Debug>(
        &mut self,
        recorded: impl IntoIterator<Item = (K, T)>,
        live: impl IntoIterator<Item = (K, T)>,
    ) {
        let mut recorded = BTreeMap::from_iter(recorded);
        for (key, live) in live {
            self.compare(&key, recorded.remove(&key), Some(live));
        }
        recorded.into_iter().for_each(|(key, row)| self.compare(key, Some(row), None));
    }

    /// Requires the table to have exactly these rows.
    pub(crate) fn compare_rows<'a, R: Row<Key: Ord + Debug> + Debug + 'a>(
        &mut self,
        live: impl IntoIterator<Item = (R::Key, &'a R)>,
    ) {
        let recorded = self.journal.all::<R>();
        self.compare_all(
            recorded.iter().map(|(key, row)| (*key, Encoded(row))),
            live.into_iter().map(|(key, row)| (key, Encoded(row))),
        );
    }

    /// Requires a group to have exactly these rows.
    pub(crate) fn compare_group<'a, R: Row<Key = (u64, u64)> + Debug + 'a>(
        &mut self,
        number: u64,
        live: impl IntoIterator<Item = (&'a u64, &'a R)>,
    ) {
        let recorded: Vec<(u64, R)> = self.journal.read(|rows| rows.group(number).collect());
        self.compare_all(
            recorded.iter().map(|(key, row)| ((number, *key), Encoded(row))),
            live.into_iter().map(|(key, row)| ((number, *key), Encoded(row))),
        );
    }

    /// Such a map records its own changes, but a new process can forget to inherit it.
    pub(crate) fn compare_map<R: Row<Key: Ord + Debug> + Debug>(&mut self, live: &JournaledMap<R>) {
        self.compare_rows(live.iter().map(|(key, row)| (*key, row)));
    }

    /// Compares a table's only row, which contains hash sets. Decoding would create such sets, and
    /// their order differs between processes, so this compares the sorted bytes. It ignores zeros,
    /// because a missing row stands for the default value.
    pub(crate) fn compare_unordered<R: Row<Key = ()> + Debug>(&mut self, live: &R) {
        let stored = self.journal.read(|rows| rows.0.get((R::TABLE as u32, 0, 0)).map(Vec::from));
        let [recorded, encoded] =
            [stored.unwrap_or_default(), encode_unbounded(live)].map(|mut bytes| {
                bytes.retain(|byte| *byte != 0);
                bytes.sort_unstable();
                bytes
            });
        if recorded != encoded {
            let recorded = self.journal.get::<R>(());
            self.compare((), recorded.as_ref().map(Encoded), Some(Encoded(live)));
        }
    }

    /// Reports the table's rows unless `is_needed` accepts the first number of their keys.
    pub(crate) fn allow_only(&mut self, is_needed: impl Fn(u64) -> bool) {
        let keys = groups(self.table, 0..=u64::MAX);
        let numbers: BTreeSet<u64> =
            self.journal.read(|rows| rows.0.range(keys).map(|(key, _)| key.1).collect());
        for number in numbers.into_iter().filter(|number| !is_needed(*number)) {
            self.report(number, "the row is left over");
        }
    }

    /// Returns the free slots of a session that have a row, and the number of those in flight.
    pub(crate) fn recorded_slots(&self, session: SessionId) -> (Vec<(Slot, SlotSeq)>, usize) {
        let (mut free, mut in_flight) = (Vec::new(), 0);
        for ((owner, slot), row) in self.journal.all::<SlotRow>() {
            match row {
                _ if owner != session.0 => {}
                SlotRow::Free(next) => free.push((Slot(slot as u16), next)),
                SlotRow::InFlight(_) => in_flight += 1,
                SlotRow::Retired => {}
            }
        }
        (free, in_flight)
    }
}

/// A row that equals another if their encodings are equal.
#[derive(Debug)]
struct Encoded<'a, R>(&'a R);

impl<R: Row> PartialEq for Encoded<'_, R> {
    fn eq(&self, other: &Self) -> bool {
        encode_unbounded(self.0) == encode_unbounded(other.0)
    }
}
