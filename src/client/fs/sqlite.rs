//! Refuses changes to the files beside a SQLite database on which a program has lost its lock.
//!
//! Those files may belong to another mount's transaction by now. [`wal`](crate::locks::wal)
//! has the rules. A change makes these checks in each attempt, because the lock can be lost while
//! the change waits.

use std::sync::atomic::Ordering;

use super::{Fs, Handle};
use crate::locks::wal::{Database, WalFile};
use crate::losses::Name;
use crate::session::unpack;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::queries::{Answer, Query};

impl Fs {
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
