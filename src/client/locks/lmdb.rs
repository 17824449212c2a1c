//! Lets many mounts read an LMDB database, or one mount write it.
//!
//! LMDB keeps its mutexes and its table of readers in a mapping of `lock.mdb` or `NAME-lock`. No
//! merge can make those work across kernels. Every user read-locks that file's [`USERS_BYTE`].
//!
//! 1. A mount with such users holds the [`guard`] lock, shared. Opening a database for writing is
//!    therefore allowed on many mounts, as programs that only read often do that.
//! 2. The mount's first change of the data file makes the guard exclusive, until the last user
//!    closes the lock file. Meanwhile other mounts cannot get the guard, and refuse their users.
//! 3. The conversion releases the shared lock first, so one of two writers always succeeds. On the
//!    other mount, the users lose their locks, and their handles fail.
//! 4. Only the first user and a writing mount store the lock file's pages. Other mounts start from
//!    that content, and keep their changes to themselves.
//! 5. The first user sets the data file's size before it read-locks the byte, if it will write
//!    through a mapping. That counts as a change, because a later page could not be refused in time.
//! 6. If a lock file's name does not lead to a data file, its users count as writers.
//!
//! `fs/databases.rs` applies these rules.

use bincode::{Decode, Encode};

use super::mirror::BORROWER;
use super::wal::Database;
use crate::fs::args::Handle;
use crate::journal::{Journal, JournaledMap, tables};
use crate::losses::Name;
use crate::mutex::Mutex;
use okapifs_protocol::types::{Ino, LockKind, LockMode, LockOwner, LockRange, LockRequest};

const USERS_BYTE: LockRange = LockRange { start: 0, end: 0 };
/// LMDB also locks the byte at each reader's process ID, which is far lower.
const GUARD_BYTE: LockRange = LockRange { start: 1 << 62, end: 1 << 62 };
pub(crate) const GUARD_OWNER: LockOwner = LockOwner(u64::MAX - 1);
/// Both files have this number near their start, at a place that depends on LMDB's build.
const MAGIC: [u8; 4] = 0xbeef_c0de_u32.to_le_bytes();
pub(crate) const HEADER_BYTES: u64 = 32;
/// The size of a lock file is a multiple of this.
pub(crate) const SLOT_BYTES: u64 = 64;

/// A file with the name of a lock file.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
struct LockFile {
    /// The name of its data file.
    database: Database,
    /// The data file, if a user has found it to be LMDB's.
    data: Option<Ino>,
}

/// The lock file of a data file.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
struct DataFile(Ino);

tables! {
    LmdbLockFiles: Ino => LockFile,
    LmdbDataFiles: Ino => DataFile,
}

pub(crate) struct LmdbGuard {
    lock_files: Mutex<JournaledMap<LockFile>>,
    data_files: Mutex<JournaledMap<DataFile>>,
    /// Held while a guard lock changes.
    pub(crate) order: tokio::sync::Mutex<()>,
}

impl LmdbGuard {
    pub(super) fn new(journal: &Journal) -> Self {
        Self {
            lock_files: Mutex::new(JournaledMap::new(journal)),
            data_files: Mutex::new(JournaledMap::new(journal)),
            order: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn inherit(&self) {
        self.lock_files.lock().inherit();
        self.data_files.lock().inherit();
    }

    pub(crate) fn learn_name(&self, ino: Ino, (dir, name): Name<'_>) {
        let data_name =
            if name == b"lock.mdb" { Some(&b"data.mdb"[..]) } else { name.strip_suffix(b"-lock") };
        if let Some(name) = data_name.filter(|_| !ino.is_past()) {
            let mut lock_files = self.lock_files.lock();
            let data = lock_files.get(&ino).and_then(|known| known.data);
            lock_files
                .insert(ino, LockFile { database: Database { dir, name: name.to_vec() }, data });
        }
    }

    /// Forgets a file that the kernel has forgotten, unless it `is_known` again.
    pub(crate) fn forget(&self, ino: Ino, is_known: impl Fn() -> bool) {
        let mut lock_files = self.lock_files.lock();
        let is_gone = lock_files.contains_key(&ino) && !is_known();
        let data = is_gone.then(|| lock_files.remove(ino)?.data).flatten();
        drop(lock_files);
        if let Some(data) = data.filter(|data| self.lock_file_of(*data) == Some(ino)) {
            self.data_files.lock().remove(data);
        }
    }

    /// Returns the name of a lock file's data file.
    pub(crate) fn database_of(&self, lock_file: Ino) -> Option<Database> {
        Some(self.lock_files.lock().get(&lock_file)?.database.clone())
    }

    pub(crate) fn pair(&self, lock_file: Ino, data: Ino) {
        let replaced = self.lock_files.lock().change(lock_file, |it| it.data.replace(data));
        let mut data_files = self.data_files.lock();
        replaced.flatten().and_then(|replaced| data_files.remove(replaced));
        data_files.insert(data, DataFile(lock_file));
    }

    pub(crate) fn is_lock_file(&self, ino: Ino) -> bool {
        self.lock_files.lock().get(&ino).is_some_and(|file| file.data.is_some())
    }

    pub(crate) fn lock_file_of(&self, data: Ino) -> Option<Ino> {
        self.data_files.lock().get(&data).map(|DataFile(lock_file)| *lock_file)
    }
}

/// Returns true if the request is like the one with which a user begins.
pub(crate) fn is_join(request: &LockRequest) -> bool {
    (request.kind, request.range, request.mode)
        == (LockKind::Posix, USERS_BYTE, Some(LockMode::Shared))
}

pub(crate) fn has_magic(header: &[u8]) -> bool {
    header.chunks(MAGIC.len()).any(|word| word == MAGIC)
}

/// Returns the request for a mount's guard lock on a lock file.
pub(crate) fn guard(ino: Ino, mode: LockMode) -> LockRequest {
    let (kind, mode) = (LockKind::Posix, Some(mode));
    LockRequest { ino, kind, owner: GUARD_OWNER, pid: 0, range: GUARD_BYTE, mode }
}

impl super::Locks {
    /// Returns the mode in which this mount holds a lock file's guard.
    pub(crate) fn guard_mode(&self, ino: Ino) -> Option<LockMode> {
        let file = self.find(ino)?;
        let own = file.own.lock();
        [LockMode::Shared, LockMode::Exclusive].into_iter().find(|it| own.is_met(&guard(ino, *it)))
    }

    /// Returns the handles through which the users of a lock file hold the guard.
    pub(crate) fn guard_handles(&self, ino: Ino) -> Vec<Handle> {
        let Some(file) = self.find(ino) else { return Vec::new() };
        let own = file.own.lock();
        own.posix_owners().filter(|(owner, _)| *owner == GUARD_OWNER).map(|(_, it)| it).collect()
    }

    /// Returns true if this mount writes a lock file's database, or has its only user.
    pub(crate) fn has_lmdb_alone(&self, ino: Ino) -> bool {
        let excludes =
            |range| LockRequest { owner: BORROWER, range, ..guard(ino, LockMode::Shared) };
        self.find(ino).is_some_and(|file| {
            [USERS_BYTE, GUARD_BYTE]
                .into_iter()
                .any(|byte| file.own.lock().excludes(&excludes(byte)))
        })
    }
}

#[cfg(any(test, feature = "testing"))]
impl LmdbGuard {
    pub(crate) fn audit_lock_files(&self, audit: &mut crate::journal::audit::Audit) {
        audit.compare_map(&self.lock_files.lock());
    }

    pub(crate) fn audit_data_files(&self, audit: &mut crate::journal::audit::Audit) {
        audit.compare_map(&self.data_files.lock());
    }
}
