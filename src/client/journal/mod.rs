//! The journal: the state that a mount's next process needs, kept in shared memory.
//!
//! Each part of the client and of the FUSE adapter defines its own [`Row`] types, and records a
//! change before any program or monitor can learn of it. One atomic store publishes an update of
//! any number of rows. If the table overflows, it is marked as incomplete and is never used for a
//! restart. Keys and tickets never enter it.
//!
//! * Unsaved data is a copy of the latest content of each uncommitted block, with the file's base
//!   version. It is not a log of writes, so the write buffer's limit also limits the journal. A
//!   block leaves after its commit, or after its loss has been recorded.
//! * A patch is a written-back page that waits for its merge, together with its old content.
//! * A mutation is recorded with its slot before it is sent. One update then frees the slot and
//!   applies the reply to all other rows.
//! * A receipt says that one step of a kernel request has taken effect, or has consumed an error.
//! * A handle has the number of the request that opened it, so a repeated `open` finds it.
//!
//! | file | job |
//! |---|---|
//! | [`rows`] | typed access, and a map that records its own changes |
//! | [`data`] | unsaved data and attributes |
//! | [`mutations`] | slots, deferred operations, and the effect of each reply |
//! | [`parked`] | the rows that outlive their mount on disk |
//! | [`requests`] | receipts, and the admission of requests after a restart |
//! | `audit` | the simulator's comparison of each table with the live state |
//!
//! # Invariants
//!
//! * Every byte of a write is recorded in the same update as its receipt.
//! * Rows of data begin on block boundaries, and saved data is dropped in whole blocks.
//! * Every mutation is recorded in its own slot before it is sent, and gets one outcome.
//!
//! The assertions check only values that this process supplies. A stored row may come from another
//! process, and may be missing after the journal has overflowed.
//!
//! The daemon and its keeper pass the journal and their other descriptors over a socket pair
//! without a name, so no other process can ask for them.

pub(super) mod data;
pub mod mutations;
mod parked;
pub mod requests;
mod rows;

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use std::{fmt, io};

use bincode::{Decode, Encode};

pub use self::rows::{JournaledMap, Row, RowKey, Rows};
use crate::mutex::{Mutex, rank};
use okapifs_runtime::system::shared_table::{Key, Memory, SharedTable};
use okapifs_runtime::{is_killed, may_be_killed};

/// How often the memory of removed rows is returned to the kernel.
const TRIM_INTERVAL: Duration = Duration::from_secs(4);
/// The journal is given up after this many deaths without a completed restart.
const DEATHS_MAX: u64 = 5;

/// Each table holds one type of [`Row`].
///
/// An upgrade passes rows from one release to the next under their table's position in this list.
/// So add a table only at the end, and expect it to be empty after an upgrade.
#[derive(Clone, Copy, Debug)]
pub enum Table {
    // The session.
    Session,
    Settings,
    Slots,
    Reservations,
    Losses,
    // Unsaved changes.
    DirtyFiles,
    Data,
    DeferredOps,
    OpsInDoubt,
    // Files and locks.
    Root,
    RootAttr,
    RootSpace,
    Files,
    Handles,
    Removed,
    Past,
    Locks,
    LockHistory,
    ClosedOwners,
    LockWaits,
    /// No longer written. It keeps the numbers of the later tables.
    _BorrowedLocks,
    // The kernel's requests.
    Attempts,
    Receipts,
    // The FUSE adapter.
    Terms,
    Inodes,
    CacheModes,
    Directories,
    Positions,
    Removals,
    Overlayfs,
    LostRenames,
    SnapshotNumbers,
    SnapshotGeneration,
    // Tables that were added later.
    LastWrites,
    WalFiles,
    WalHandles,
    DelegatedLocks,
    EndedLocks,
    ReclaimedLocks,
    RollbackJournals,
    LossReports,
    LostOwners,
    Provenances,
    PageSums,
    Patches,
    PrivatePages,
    LmdbLockFiles,
    LmdbDataFiles,
    LostCreators,
    Parking,
    ParkingKey,
    PidFiles,
}

/// The numbers beside the rows. The next release reads `Duty` and `Successor` during an upgrade.
#[derive(Clone, Copy)]
enum Word {
    Duty,
    Level,
    Deaths,
    LatestRequest,
    /// The ID of the process that gets the mount when the duty returns to [`Duty::Standby`].
    Successor,
    /// The highest number of a request that had arrived when a change was last lost.
    LatestRequestAtLoss,
    /// Zero if the mount has nothing unsaved. The sentinel reads it while the daemon is stopped.
    MayHaveUnsaved,
    /// One if the keeper could not start a sentinel.
    LacksSentinel,
}

/// The responsibility of the journal's process for the kernel connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Duty {
    /// Another process answers for the connection.
    Standby,
    Serving,
    /// The mount is ending, and may have unsaved changes.
    Closing,
    /// Everything has been saved or parked.
    Closed,
}

/// Why no new process may continue from a journal.
#[derive(Debug, thiserror::Error)]
pub enum Unusable {
    #[error("it was not serving the mountpoint")]
    NotServing,
    #[error("its journal has overflowed")]
    Incomplete,
    #[error("it has died {DEATHS_MAX} times in a row")]
    KeepsDying,
}

/// Clones share one journal. The default journal records nothing.
#[derive(Clone, Default)]
pub struct Journal(Option<Arc<Shared>>);

struct Shared {
    memory: Arc<Memory>,
    /// Take no other lock while holding this one.
    rows: Mutex<Rows, { rank::JOURNAL }>,
}

/// A copy of all rows, for the process that takes over in an upgrade.
#[derive(Debug, Encode, Decode)]
pub struct Dump {
    rows: Vec<(Key, Vec<u8>)>,
    latest_request: u64,
}

impl Journal {
    /// Creates an empty journal. A mount also works without one, so a failure is only logged.
    pub(crate) fn create() -> Self {
        SharedTable::create("okapifs-journal").map(Self::of).unwrap_or_else(|error| {
            log::warn!(
                "open files will not survive a crash or an upgrade, because the journal cannot be \
                 created ({error}): lift the limits `ulimit -v` and `ulimit -f`"
            );
            Self::default()
        })
    }

    /// Opens the journal of a process that has died.
    pub fn open(descriptor: OwnedFd) -> io::Result<Self> {
        SharedTable::open(descriptor).map(Self::of)
    }

    fn of(table: SharedTable) -> Self {
        let memory = Arc::clone(table.memory());
        Self(Some(Arc::new(Shared { memory, rows: Mutex::new(Rows(table)) })))
    }

    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.as_ref()?.memory.descriptor())
    }

    /// Changes any number of rows atomically.
    pub fn update(&self, change: impl FnOnce(&mut Rows)) {
        let Some(shared) = self.shared() else { return };
        let mut rows = shared.rows.lock();
        change(&mut rows);
        if rows.0.has_changed() && !may_be_killed() {
            rows.0.commit();
            may_be_killed();
        }
    }

    pub fn put<R: Row>(&self, key: R::Key, row: &R) {
        self.update(|rows| rows.put(key, row));
    }

    pub fn remove<R: Row>(&self, key: R::Key) {
        self.update(|rows| rows.remove::<R>(key));
    }

    pub fn get<R: Row>(&self, key: R::Key) -> Option<R> {
        self.read(|rows| rows.get(key))
    }

    /// Returns a table's rows in the order of their keys.
    pub fn all<R: Row>(&self) -> Vec<(R::Key, R)> {
        self.read(|rows| rows.all().collect())
    }

    fn read<T: Default>(&self, look: impl FnOnce(&Rows) -> T) -> T {
        self.0.as_ref().map(|shared| look(&shared.rows.lock())).unwrap_or_default()
    }

    pub(crate) fn dump(&self) -> Dump {
        let copy = |(key, value): (Key, &[u8])| (key, value.to_vec());
        let rows = self.read(|rows| rows.0.range(..).map(copy).collect());
        Dump { rows, latest_request: self.load(Word::LatestRequest) }
    }

    pub(super) fn replace(&self, dump: &Dump) {
        self.note_request(dump.latest_request);
        self.update(|Rows(table)| {
            let old: Vec<Key> = table.range(..).map(|(key, _)| key).collect();
            old.into_iter().for_each(|key| table.remove(key));
            dump.rows.iter().for_each(|(key, value)| table.put(*key, &[value]));
        });
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| shared.memory.is_complete())
    }

    pub fn duty(&self) -> Duty {
        let mut all = [Duty::Standby, Duty::Serving, Duty::Closed].into_iter();
        all.find(|duty| *duty as u64 == self.load(Word::Duty)).unwrap_or(Duty::Closing)
    }

    pub fn set_duty(&self, duty: Duty) {
        self.store(Word::Duty, duty as u64);
    }

    /// Returns the cluster's compatibility level as of the last renewal.
    pub(super) fn level(&self) -> u32 {
        self.load(Word::Level) as u32
    }

    /// Call this just before the mount is given up.
    pub fn name_successor(&self, pid: u32) {
        self.store(Word::Successor, pid.into());
    }

    /// Returns true if the journal's process has not begun to serve.
    pub fn is_unused(&self) -> bool {
        self.duty() == Duty::Standby && self.load(Word::Successor) == 0
    }

    /// Returns true if the owner of this journal has given its mount to the process `pid`. Unlike
    /// [`Self::open`], this is safe while the owner runs.
    pub fn is_given_to(descriptor: &OwnedFd, pid: u32) -> io::Result<bool> {
        let memory = Memory::map(descriptor.try_clone()?.into())?;
        let load = |word: Word| memory.word(word as usize).load(SeqCst);
        Ok(load(Word::Duty) == Duty::Standby as u64 && load(Word::Successor) == u64::from(pid))
    }

    pub(super) fn set_level(&self, level: u32) {
        self.store(Word::Level, level.into());
    }

    /// Counts the death of the journal's process, and decides whether another may continue.
    pub fn count_death(&self) -> Result<(), Unusable> {
        let deaths = self.load(Word::Deaths).saturating_add(1);
        self.store(Word::Deaths, deaths);
        match self.duty() {
            Duty::Standby | Duty::Closing | Duty::Closed => Err(Unusable::NotServing),
            _ if !self.is_complete() => Err(Unusable::Incomplete),
            _ if deaths >= DEATHS_MAX => Err(Unusable::KeepsDying),
            Duty::Serving => Ok(()),
        }
    }

    pub(super) fn forget_deaths(&self) {
        self.store(Word::Deaths, 0);
    }

    /// Returns true if the journal is all that a later mount needs, and is safe for it to load.
    pub(crate) fn is_sound(&self) -> bool {
        self.is_complete() && self.load(Word::Deaths) < DEATHS_MAX
    }

    /// Tells the sentinel if no change is unsaved, and no file can be changed through a mapping.
    pub(crate) fn note_if_saved(&self) {
        let tables = [Table::DirtyFiles, Table::DeferredOps, Table::Provenances];
        self.read(|rows| {
            let is_saved = self.is_complete() && !tables.into_iter().any(|it| rows.has_any(it));
            self.store(Word::MayHaveUnsaved, (!is_saved).into());
        });
    }

    /// Returns a number that rises with each change.
    pub(crate) fn version(&self) -> u64 {
        self.read(|rows| rows.0.version())
    }

    pub(crate) fn lacks_sentinel(&self) -> bool {
        self.load(Word::LacksSentinel) != 0
    }

    /// Returns unused memory to the kernel. Never returns.
    pub(super) async fn trim(self) {
        loop {
            tokio::time::sleep(TRIM_INTERVAL).await;
            self.note_if_saved();
            if let Some(Err(error)) = self.shared().map(|shared| shared.rows.lock().0.trim()) {
                log::debug!("the journal keeps its unused memory: {error}");
            }
        }
    }

    /// The destructors of a process that the simulator has killed must change nothing.
    fn shared(&self) -> Option<&Shared> {
        self.0.as_deref().filter(|_| !is_killed())
    }

    fn word(&self, word: Word) -> Option<&AtomicU64> {
        Some(self.shared()?.memory.word(word as usize))
    }

    fn load(&self, word: Word) -> u64 {
        self.word(word).map_or(0, |word| word.load(SeqCst))
    }

    fn store(&self, word: Word, value: u64) {
        self.word(word).inspect(|word| word.store(value, SeqCst));
    }
}

/// The part of a journal that other processes may use while its owner runs.
pub struct Signals(Memory);

impl Signals {
    pub fn of(descriptor: OwnedFd) -> io::Result<Self> {
        Memory::map(descriptor.into()).map(Self)
    }

    pub fn may_have_unsaved(&self) -> bool {
        self.0.word(Word::MayHaveUnsaved as usize).load(SeqCst) != 0
    }

    pub fn set_lacks_sentinel(&self, lacks: bool) {
        self.0.word(Word::LacksSentinel as usize).store(lacks.into(), SeqCst);
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Journal")
    }
}

/// Makes each type the [`Row`] of a [`Table`], and tests that their formats have not changed.
#[macro_export]
macro_rules! tables {
    ($($table:ident: $key:ty => $row:ty),+ $(,)?) => {
        $(impl $crate::journal::Row for $row {
            type Key = $key;
            const TABLE: $crate::journal::Table = $crate::journal::Table::$table;
        })+

        #[test]
        fn formats_of_journal_rows_are_those_of_the_release() {
            use $crate::journal::Table;
            use okapifs_protocol::wire::formats::{Format, check_handover, fingerprint};
            check_handover(&[$((
                &format!("table {}: {}", Table::$table as u32, stringify!($table)),
                Format::Type(fingerprint::<$row>),
            )),+]);
        }
    };
}
pub use crate::tables;

#[cfg(any(test, feature = "testing"))]
pub mod audit;
