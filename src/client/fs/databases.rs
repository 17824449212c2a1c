//! The entry point to the guards for SQLite ([`wal`](crate::locks::wal)) and LMDB ([`lmdb`]), whose
//! modules have the rules.
//!
//! A change of SQLite's files makes its checks in each attempt, because the database's lock can be
//! lost while the change waits.

use std::sync::atomic::Ordering;

use super::{Fs, Handle};
use crate::file::File;
use crate::locks::Granted;
use crate::locks::lmdb::{self, guard};
use crate::locks::wal::{Database, WalFile};
use crate::losses::Name;
use crate::session::unpack;
use okapifs_protocol::types::level::FIRST_NAME_LEVEL;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino, LockMode, LockRequest};
use okapifs_protocol::wire::queries::{Answer, Query};

/// The private part of an LMDB lock file, which has room for 16,000 readers.
const PRIVATE_BYTES_MAX: u64 = 1 << 20;

/// The kernel follows this many symbolic links in one path.
const LINKS_MAX: u32 = 40;

impl Fs {
    /// Call this after counting the kernel's lookup, and before replying to it.
    pub fn learn_name(&self, ino: Ino, name: Name<'_>) {
        self.locks.wal.learn_name(ino, name);
        self.locks.lmdb.learn_name(ino, name);
    }

    /// Returns a file's first name, with its directory. The guards need it for a file that the
    /// kernel has found by its handle.
    pub async fn first_name(&self, ino: Ino) -> Result<Option<(Ino, Vec<u8>)>, Errno> {
        if ino.is_past() || !self.session.has_level(FIRST_NAME_LEVEL) {
            return Ok(None);
        }
        let mut name =
            unpack!(Answer::FirstName, self.session.query(Query::FirstName { ino }).await)?;
        self.session.decrypt_path(name.as_mut_slice()).await?;
        Ok(name.map(|component| (component.dir, component.name)))
    }

    /// Drops the name of a file that the kernel has forgotten, unless it `is_known` again.
    pub fn forget_name(&self, ino: Ino, is_known: impl Fn() -> bool) {
        self.locks.wal.unmark(ino, &is_known);
        self.locks.lmdb.forget(ino, is_known);
    }

    pub fn is_sqlite_index(&self, ino: Ino) -> bool {
        self.locks.wal.is_marked(ino, WalFile::Index)
    }

    /// A symbolic link hides the name of a lock file, so its size is considered too.
    pub(super) async fn may_be_lmdb_lock(&self, handle: Handle) -> bool {
        let Ok(open) = self.files.handle(handle) else { return false };
        let has_slots = |attr: Attr| attr.size > 0 && attr.size.is_multiple_of(lmdb::SLOT_BYTES);
        self.locks.lmdb.database_of(open.file.ino).is_some()
            || open.mode.is_mappable() && self.getattr(open.file.ino).await.is_ok_and(has_slots)
    }

    /// Takes the lock with which a user of an LMDB database begins, and then the mount's guard.
    pub(super) async fn join_lmdb(
        &self,
        handle: Handle,
        request: LockRequest,
        wait: bool,
    ) -> Result<Granted, Errno> {
        // The first user has just initialized the lock file, and other mounts start from that.
        if let Some(kernel) = self.session.leases.kernel.get() {
            kernel.write_back(vec![request.pid]).await;
        }
        self.files.get(request.ino).when_merged().await;
        self.locks.set(handle, request, wait, true).await?.keep();
        if let Err(errno) = self.take_guard(handle, request).await {
            self.locks
                .set(handle, LockRequest { mode: None, ..request }, false, true)
                .await?
                .keep();
            return Err(errno);
        }
        Ok(self.locks.unrecorded(handle))
    }

    /// Returns the data file that the name of a lock file leads to.
    async fn find_lmdb_data(&self, lock_file: Ino) -> Result<Option<Ino>, Errno> {
        let Some(Database { mut dir, name }) = self.locks.lmdb.database_of(lock_file) else {
            return Ok(None);
        };
        let (mut names, mut links) = (vec![name], 0);
        while let Some(name) = names.pop() {
            let found = match &name[..] {
                b"" | b"." => continue,
                b".." if dir == self.root() => break,
                b".." => self.getattr(self.readdir(dir, 0, 1, false).await?.parent).await,
                name => self.lookup(dir, name).await,
            };
            match found {
                Ok(Attr { ino, kind: FileKind::Directory, .. }) => dir = ino,
                Ok(Attr { ino, kind: FileKind::Symlink, .. }) if links < LINKS_MAX => {
                    // The client does not know where it is mounted.
                    let target = self.readlink(ino).await?;
                    if target.starts_with(b"/") {
                        break;
                    }
                    names.extend(target.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec));
                    links += 1;
                }
                Ok(Attr { ino, kind: FileKind::Regular, .. }) => {
                    return Ok(self.has_lmdb_magic(ino).await?.then_some(ino));
                }
                Ok(_) | Err(Errno::NotFound | Errno::AccessDenied) => break,
                Err(errno) => return Err(errno),
            }
        }
        Ok(None)
    }

    async fn has_lmdb_magic(&self, ino: Ino) -> Result<bool, Errno> {
        let header = self.reader.read(&self.files.get(ino), 0..lmdb::HEADER_BYTES, None).await?;
        Ok(lmdb::has_magic(&header.concat()))
    }

    async fn take_guard(&self, handle: Handle, user: LockRequest) -> Result<(), Errno> {
        let data = self.find_lmdb_data(user.ino).await?;
        if data.is_none() && !self.has_lmdb_magic(user.ino).await? {
            return Ok(());
        }
        let is_resized =
            |data| self.files.get(data).state().pages.as_ref().is_some_and(|it| it.is_resized);
        let mode = if data.is_none_or(is_resized) { LockMode::Exclusive } else { LockMode::Shared };
        let (ino, _order) = (user.ino, self.locks.lmdb.order.lock().await);
        // The kernel may not have reported yet that the last user has closed the file.
        self.locks
            .make_way(&LockRequest { owner: user.owner, ..guard(ino, LockMode::Exclusive) })
            .await;
        self.locks.settle(ino).await;
        let held = self.locks.guard_mode(ino);
        if let Some(pages) = self.files.get(ino).change().pages.as_mut().filter(|_| held.is_none())
        {
            pages.drop_private(0..u64::MAX);
        }
        data.into_iter().for_each(|data| self.locks.lmdb.pair(ino, data));
        let request = guard(ino, held.unwrap_or(mode));
        match self.locks.set(handle, request, false, true).await {
            Err(Errno::WouldBlock) => {
                log::warn!(
                    "inode {ino}: an LMDB database is refused, because another mount may be \
                     writing it; close it there first"
                );
                Err(Errno::Busy)
            }
            guarded => guarded.map(Granted::keep),
        }
    }

    /// Returns the lock file of an LMDB data file that this mount may not change yet.
    pub(super) fn shared_lmdb_lock(&self, data: Ino) -> Option<Ino> {
        let lock_file = self.locks.lmdb.lock_file_of(data)?;
        let is_settled = self.locks.lmdb.order.try_lock().is_ok();
        (!is_settled || self.locks.guard_mode(lock_file) == Some(LockMode::Shared))
            .then_some(lock_file)
    }

    /// Fails if the file is an LMDB database that another mount uses too.
    pub(super) async fn admit_lmdb_writer(&self, data: Ino) -> Result<(), Errno> {
        let Some(ino) = self.shared_lmdb_lock(data) else { return Ok(()) };
        let _order = self.locks.lmdb.order.lock().await;
        let users = self.locks.guard_handles(ino);
        let Some(first) =
            users.first().filter(|_| self.locks.guard_mode(ino) == Some(LockMode::Shared))
        else {
            return Ok(());
        };
        match self.locks.set(*first, guard(ino, LockMode::Exclusive), false, true).await {
            Ok(granted) => granted.keep(),
            Err(errno) => {
                log::error!(
                    "inode {data}: a write to an LMDB database is refused, because another mount \
                     has it open; close it there, and restart the programs that use it here"
                );
                self.handles_of(data).into_iter().for_each(|handle| self.files.lose(handle));
                for handle in users {
                    self.files.lose(handle);
                    self.locks.closed(ino, handle).await;
                }
                return Err(if errno == Errno::WouldBlock { Errno::Busy } else { errno });
            }
        }
        // The conversion has left the guard with one handle.
        for handle in users {
            match self.locks.set(handle, guard(ino, LockMode::Exclusive), false, true).await {
                Err(Errno::BadHandle) => {}
                granted => granted?.keep(),
            }
        }
        Ok(())
    }

    /// Keeps written-back pages of an LMDB lock file on this mount, unless the file must have them.
    pub(super) fn keeps_private(&self, file: &File, offset: u64, data: &[u8]) -> bool {
        let is_private = self.locks.lmdb.is_lock_file(file.ino)
            && offset < PRIVATE_BYTES_MAX
            && !self.locks.has_lmdb_alone(file.ino);
        if let Some(pages) = file.change().pages.as_mut().filter(|_| is_private) {
            pages.keep_private(offset, data);
        }
        is_private
    }
    /// Fails if the name is a [`WalFile`] of a database on which a program has lost any lock, or if
    /// [`Self::may_change_name`] fails.
    pub(crate) async fn may_remove(&self, dir: Ino, name: &[u8]) -> Result<(), Errno> {
        let Some((_, database)) = WalFile::parse(name) else {
            return self.may_change_name((dir, name)).await;
        };
        let mut lost = self.files.all_open();
        lost.retain(|open| open.is_lost.load(Ordering::Relaxed));
        if lost.is_empty() {
            return Ok(());
        }
        match self.find_database((dir, database)).await? {
            Some(ino) if lost.iter().any(|open| open.file.ino == ino) => Err(self.refusal(ino)),
            _ => Ok(()),
        }
    }

    /// Like [`Self::may_change_journal`], for a name that a call creates or removes.
    pub(super) async fn may_change_name(&self, name: Name<'_>) -> Result<(), Errno> {
        self.may_change_journal(Database::of_journal(name)).await
    }

    /// Fails if an open handle has lost an exclusive lock on the database. `None` stands for a file
    /// that is not a journal.
    pub(super) async fn may_change_journal(&self, of: Option<Database>) -> Result<(), Errno> {
        let wal = &self.locks.wal;
        let Some(Database { dir, name }) = of.filter(|_| wal.has_lost_writer(|_| true)) else {
            return Ok(());
        };
        match self.find_database((dir, &name)).await? {
            Some(ino) if wal.has_lost_writer(|lost| lost == ino) => Err(self.refusal(ino)),
            _ => Ok(()),
        }
    }

    /// Like [`Self::may_change_journal`], for a new handle, which is closed if the check fails. A
    /// running reconnect may have missed the handle, so this waits for its verdict.
    pub(super) async fn admit_writer(&self, handle: Handle, of: Database) -> Result<(), Errno> {
        self.session.when(|contact| !contact.is_reconnecting()).await;
        let admitted = self.may_change_journal(Some(of)).await;
        if admitted.is_err() {
            self.release(handle).await;
        }
        admitted
    }

    async fn find_database(&self, (parent, name): Name<'_>) -> Result<Option<Ino>, Errno> {
        if matches!(name, b"" | b"." | b"..") {
            return Ok(None);
        }
        let lookup = Query::Lookup { parent, name: name.to_vec() };
        match unpack!(Answer::Attr, self.session.query_cached(lookup).await) {
            Ok(attr) => Ok(Some(attr.ino)),
            Err(Errno::NotFound) => Ok(None),
            Err(errno) => Err(errno),
        }
    }

    fn refusal(&self, database: Ino) -> Errno {
        self.locks.wal.log_lost_writer(database);
        Errno::Io
    }
}
