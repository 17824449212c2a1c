//! Keeps a SQLite database in WAL mode on one mount at a time, and protects rollback journals.
//!
//! The users of a WAL database map its index, `NAME-shm`. Two kernels do not keep a mapping
//! coherent, so two mounts would overwrite each other's commits. Every user read-locks the index's
//! [`USERS_BYTE`]. The first user write-locks that byte beforehand, and resets the index.
//!
//! 1. A mount's first lock on the byte is exclusive, and is then downgraded if the program wanted a
//!    read lock. Such a request never waits.
//! 2. F_GETLK reports another session's lock on the byte as a write lock, so SQLite tries again.
//! 3. A handle that has found another user skips the reset, so its read lock cannot be the mount's
//!    first. That user may have died in between and left a stale index, which hides commits.
//! 4. Handles of `NAME-wal` carry no lock, so they fail when the mount loses such locks. A writer
//!    that has lost its lock still maps the index, so no first lock is granted until it closes.
//! 5. The last user removes both files, and ignores errors. That removal fails if the user's lock
//!    on `NAME` is lost, because the files may hold another mount's commits by then.
//! 6. The clients of an NFS or Samba server have kernels of their own, and cannot be told apart. So
//!    a lock that such a server takes on the byte stays exclusive, which admits one process.
//!
//! The option `nowalguard` turns off rules 1 to 3, and 6.
//!
//! A rollback journal, `NAME-journal`, carries no lock either, so its handles fail as in rule 4.
//! SQLite opens it only at a transaction's first change, and removes it by name. By then it may be
//! another mount's journal. So this mount cannot change it while a handle that has lost an
//! exclusive lock on `NAME` is open. The same holds for `NAME-wal`, because with `vfs=unix-excl` a
//! process's later connections rely on the lock of its first.
//!
//! In all modes, a process's connections share one read lock, which only the first has requested.
//! So a process that has lost an fcntl(2) lock gets no other lock on that file until it closes a
//! descriptor of it. Otherwise a second connection could commit pages that it read before the loss.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bincode::{Decode, Encode};

use crate::files::Files;
use crate::fs::Requester;
use crate::fs::args::Handle;
use crate::journal::{JournaledMap, tables};
use crate::locks::mirror::OwnLocks;
use crate::losses::Name;
use crate::mutex::{Mutex, rank};
use crate::session::Session;
use okapifs_protocol::types::{
    Conflict, Ino, LockKind, LockMode, LockOwner, LockRange, LockRequest, SessionId,
};

const USERS_BYTE: LockRange = LockRange { start: 128, end: 128 };
/// The least time between two log lines about one file. SQLite tries a hundred times.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const WAL_MODE: &str = "a SQLite database in WAL mode";
const LOST_WRITER: &str = "a local program that lost its locks has it open; restart that program";

/// A file that SQLite keeps beside a database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum WalFile {
    Index,
    Log,
}

impl WalFile {
    /// Returns the kind of file that has this name, and the name of its database.
    pub(crate) fn parse(name: &[u8]) -> Option<(Self, &[u8])> {
        match name.split_last_chunk()? {
            (database, b"-shm") => Some((Self::Index, database)),
            (database, b"-wal") => Some((Self::Log, database)),
            _ => None,
        }
    }

    pub fn of(name: &[u8]) -> Option<Self> {
        Self::parse(name).map(|(kind, _)| kind)
    }
}

/// The directory and name of the database to which a journal of either kind belongs.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct Database {
    pub(crate) dir: Ino,
    pub(crate) name: Vec<u8>,
}

impl Database {
    /// Returns `None` unless this is the name of a rollback journal or a write-ahead log.
    pub(crate) fn of_journal((dir, name): Name<'_>) -> Option<Self> {
        let database = name.strip_suffix(b"-journal").or(name.strip_suffix(b"-wal"));
        database.map(|name| Self { dir, name: name.to_vec() })
    }
}

/// Why an open handle restricts the mount's first lock on an index, or its changes to a journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
enum Hazard {
    SkipsReset,
    LostWriter(Ino),
}

/// The owners that have lost an fcntl(2) lock on a file, with the handles of those locks.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
struct LostOwners(Vec<(LockOwner, Handle)>);

tables! {
    WalFiles: Ino => WalFile,
    WalHandles: u64 => Hazard,
    RollbackJournals: Ino => Database,
    LostOwners: Ino => LostOwners,
}

/// How a request for a lock proceeds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Ordinary,
    ExclusiveFirst,
    ExclusiveOnly,
    Refused,
}

pub struct WalGuard {
    session: Arc<Session>,
    files: Arc<Files>,
    /// A lock request carries no name, so files are marked when the kernel learns their names.
    marks: Mutex<JournaledMap<WalFile>>,
    journals: Mutex<JournaledMap<Database>>,
    /// An earlier process may have left entries of closed handles, which do not count.
    hazards: Mutex<JournaledMap<Hazard>, { rank::WAL_HAZARDS }>,
    lost_owners: Mutex<JournaledMap<LostOwners>, { rank::WAL_HAZARDS }>,
    logged: Mutex<HashMap<Ino, Duration>>,
}

impl WalGuard {
    pub(super) fn new(session: Arc<Session>, files: Arc<Files>) -> Self {
        Self {
            marks: Mutex::new(JournaledMap::new(&session.journal)),
            journals: Mutex::new(JournaledMap::new(&session.journal)),
            hazards: Mutex::new(JournaledMap::new(&session.journal)),
            lost_owners: Mutex::new(JournaledMap::new(&session.journal)),
            logged: Mutex::default(),
            session,
            files,
        }
    }

    pub(crate) fn inherit(&self) {
        self.marks.lock().inherit();
        self.journals.lock().inherit();
        self.hazards.lock().inherit();
        self.lost_owners.lock().inherit();
    }

    /// Call this after counting the kernel's lookup, and before replying to it.
    pub fn learn_name(&self, ino: Ino, name: Name<'_>) {
        self.mark(ino, WalFile::of(name.1));
        if let Some(database) = Database::of_journal(name).filter(|_| !ino.is_past()) {
            self.journals.lock().insert(ino, database);
        }
    }

    pub fn mark(&self, ino: Ino, kind: Option<WalFile>) {
        if let Some(kind) = kind.filter(|_| !ino.is_past()) {
            self.marks.lock().insert(ino, kind);
        }
    }

    /// Drops the mark of a file that the kernel has forgotten, unless it `is_known` again.
    pub fn unmark(&self, ino: Ino, is_known: impl Fn() -> bool) {
        let mut marks = self.marks.lock();
        if marks.contains_key(&ino) && !is_known() {
            marks.remove(ino);
        }
        drop(marks);
        let mut journals = self.journals.lock();
        if journals.contains_key(&ino) && !is_known() {
            journals.remove(ino);
        }
    }

    /// Returns `None` unless the file is a journal.
    pub(crate) fn database_of(&self, journal: Ino) -> Option<Database> {
        self.journals.lock().get(&journal).cloned()
    }

    /// Returns true if an open handle has lost an exclusive lock on a file that `is_wanted`.
    pub(crate) fn has_lost_writer(&self, is_wanted: impl Fn(Ino) -> bool) -> bool {
        self.hazards.lock().iter().any(|(writer, hazard)| {
            matches!(hazard, Hazard::LostWriter(ino) if is_wanted(*ino))
                && self.files.is_open(Handle(*writer))
        })
    }

    /// Returns the open handles that have lost an exclusive lock.
    pub fn lost_writers(&self) -> BTreeMap<Handle, Ino> {
        let lost = |(handle, hazard): (&u64, &Hazard)| match hazard {
            Hazard::LostWriter(ino) => Some((Handle(*handle), *ino)),
            Hazard::SkipsReset => None,
        };
        let hazards = self.hazards.lock();
        hazards.iter().filter_map(lost).filter(|(handle, _)| self.files.is_open(*handle)).collect()
    }

    pub(crate) fn closed(&self, handle: Handle) {
        self.hazards.lock().remove(handle.0);
        if let Some(ino) = self.files.ino_of(handle) {
            self.change_lost_owners(ino, |lost| lost.retain(|(_, through)| *through != handle));
        }
    }

    pub(super) fn process_closes(&self, ino: Ino, process: LockOwner) {
        self.change_lost_owners(ino, |lost| lost.retain(|(owner, _)| *owner != process));
    }

    /// Returns true if the request's owner wants a lock, and believes that it still has a lost one.
    pub(super) fn builds_on_lost_lock(&self, request: &LockRequest) -> bool {
        let is_own = |(owner, handle): &(LockOwner, Handle)| {
            *owner == request.owner && self.files.is_open(*handle)
        };
        request.kind == LockKind::Posix
            && request.mode.is_some()
            && self
                .lost_owners
                .lock()
                .get(&request.ino)
                .is_some_and(|lost| lost.0.iter().any(is_own))
    }

    fn change_lost_owners(&self, ino: Ino, change: impl FnOnce(&mut Vec<(LockOwner, Handle)>)) {
        let mut all = self.lost_owners.lock();
        let mut lost = all.get(&ino).cloned().unwrap_or_default();
        change(&mut lost.0);
        lost.0.retain(|(_, handle)| self.files.is_open(*handle));
        if lost.0.is_empty() {
            all.remove(ino);
        } else {
            all.insert(ino, lost);
        }
    }

    /// Returns true if the request locks exactly the [`USERS_BYTE`] of an index.
    pub(crate) fn covers(&self, request: &LockRequest) -> bool {
        (request.kind, request.range) == (LockKind::Posix, USERS_BYTE)
            && request.mode.is_some()
            && self.is_marked(request.ino, WalFile::Index)
    }

    /// Decides on a request that has its turn. `is_on` is false with `nowalguard`.
    pub(super) fn judge(
        &self,
        own: &OwnLocks,
        handle: Handle,
        request: &LockRequest,
        is_on: bool,
    ) -> Verdict {
        if !self.covers(request) {
            return Verdict::Ordinary;
        }
        // A read-only client cannot take an exclusive lock, and cannot overwrite a commit either.
        let is_guarded = is_on && !self.session.read_only();
        let is_served = is_guarded && Requester::current().serves_sqlite_index;
        if own.has_posix_lock(USERS_BYTE) {
            return if is_served { Verdict::ExclusiveOnly } else { Verdict::Ordinary };
        }
        let skips_reset = self.hazards.lock().contains_key(&handle.0);
        if self.has_lost_writer(|ino| ino == request.ino) {
            self.log(request.ino, WAL_MODE, LOST_WRITER);
            Verdict::Refused
        } else if is_on && request.mode == Some(LockMode::Shared) && skips_reset {
            Verdict::Refused
        } else if is_served {
            Verdict::ExclusiveOnly
        } else if is_guarded {
            Verdict::ExclusiveFirst
        } else {
            Verdict::Ordinary
        }
    }

    /// Records that a program is about to get EAGAIN.
    pub(super) fn refused(&self, handle: Handle, request: &LockRequest) {
        if request.mode == Some(LockMode::Exclusive) && self.covers(request) {
            self.add_hazard(handle, Hazard::SkipsReset);
        }
    }

    /// Returns the answer to an F_GETLK in `session`, given another owner's lock on the byte.
    pub(crate) fn report(
        &self,
        (session, handle): (SessionId, Handle),
        request: &LockRequest,
        found: Conflict,
    ) -> Option<Conflict> {
        if found.session != session {
            self.log_other_mount(request.ino);
            return Some(Conflict { mode: LockMode::Exclusive, ..found });
        }
        if found.mode == LockMode::Shared {
            self.add_hazard(handle, Hazard::SkipsReset);
        }
        request.mode?.excludes(found.mode).then_some(found)
    }

    /// Remembers the holders of a file's locks, which are about to be dropped with their session.
    pub(super) fn note_lost(&self, ino: Ino, own: &OwnLocks) {
        self.change_lost_owners(ino, |lost| lost.extend(own.posix_owners()));
        let writers = own.writers().filter(|handle| self.files.is_open(*handle));
        writers.for_each(|handle| self.add_hazard(handle, Hazard::LostWriter(ino)));
    }

    /// Returns true if [`Self::fail_logs`] would fail this handle.
    pub(super) fn would_fail(&self, handle: Handle) -> bool {
        self.files.ino_of(handle).is_some_and(|ino| {
            self.is_marked(ino, WalFile::Log) || self.journals.lock().contains_key(&ino)
        })
    }

    /// Fails the handles of all write-ahead logs and rollback journals.
    pub(super) fn fail_logs(&self) {
        for open in self.files.all_open() {
            if self.would_fail(open.handle) {
                self.files.lose(open.handle);
            }
        }
    }

    pub(crate) fn log_lost_writer(&self, database: Ino) {
        self.log(database, "a change to the journal of a SQLite database", LOST_WRITER);
    }

    pub(super) fn log_other_mount(&self, ino: Ino) {
        self.log(
            ino,
            WAL_MODE,
            "another mount has it open; close it there, or use journal_mode=DELETE",
        );
    }

    pub(crate) fn is_marked(&self, ino: Ino, kind: WalFile) -> bool {
        self.marks.lock().get(&ino) == Some(&kind)
    }

    fn add_hazard(&self, Handle(handle): Handle, hazard: Hazard) {
        let mut hazards = self.hazards.lock();
        if !matches!(hazards.get(&handle), Some(Hazard::LostWriter(_))) {
            hazards.insert(handle, hazard);
        }
    }

    fn log(&self, ino: Ino, subject: &str, reason: &str) {
        let (mut logged, now) = (self.logged.lock(), self.session.monotonic());
        logged.retain(|_, at| now < *at + LOG_INTERVAL);
        logged.entry(ino).or_insert_with(|| {
            log::warn!("inode {ino}: {subject} is refused, because {reason}");
            now
        });
    }
}

#[cfg(any(test, feature = "testing"))]
mod audit {
    use crate::journal::audit::Audit;

    impl super::WalGuard {
        pub(crate) fn audit_marks(&self, audit: &mut Audit) {
            audit.compare_map(&self.marks.lock());
        }

        pub(crate) fn audit_journals(&self, audit: &mut Audit) {
            audit.compare_map(&self.journals.lock());
        }

        pub(crate) fn audit_lost_owners(&self, audit: &mut Audit) {
            audit.compare_map(&self.lost_owners.lock());
        }

        pub(crate) fn audit_hazards(&self, audit: &mut Audit) {
            audit.compare_map(&self.hazards.lock());
        }
    }
}
