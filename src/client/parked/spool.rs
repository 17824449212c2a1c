//! Writes a mount's entries into its spool.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bincode::{Decode, Encode};
use tokio::sync::Notify;

use super::entry::{self, Body, Header, Owner, ParkedFile, Source};
use super::places::Places;
use crate::config::Config;
use crate::deferred_ops::delegations::Unsaved;
use crate::journal::{Journal, JournaledMap, tables};
use crate::mutex::Mutex;
use crate::session::{Root, Session, SessionRow, WrappedKey};
use crate::write::core::replay::Replay;
use okapifs_protocol::types::level::PARKING_LEVEL;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::{files, panics};
use okapifs_runtime::task;

/// See [`Source::attempts`].
const ATTEMPTS: u8 = 3;

/// The mount's identity, with which the keeper can park the journal after the daemon has died.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
struct Parking {
    owner: Owner,
    boot: String,
    /// Names the mount's journal in the spool.
    number: u64,
    /// See [`Source::attempts`]. It is zero for good if the mount has a hold, or was revoked.
    attempts: u8,
}

tables!(Parking: () => Parking);

pub(crate) struct Spool {
    pub(super) dir: PathBuf,
    session: Arc<Session>,
    pub(super) owner: Owner,
    row: Mutex<JournaledMap<Parking>>,
    /// The names that the running replay gives.
    places: Mutex<Places>,
    /// While a parked journal is replayed, the lost changes that have no data. No program can
    /// be told of them.
    pub(super) lost_changes: Mutex<Option<Vec<String>>>,
    /// The journal's version at its latest copy. It is held while one is written or deleted.
    pub(super) copies: tokio::sync::Mutex<u64>,
    /// Notified when a copy of the journal may be in the spool.
    pub(super) copied: Notify,
}

impl Spool {
    pub(crate) fn new(config: &Config, session: Arc<Session>) -> Self {
        let owner = Owner {
            cluster: session.cluster,
            client: config.credentials.identity().name.clone(),
            node: session.machine().0,
            mountpoint: config.mountpoint.clone(),
        };
        let spool = Self {
            dir: super::dir(&config.run_dir),
            row: Mutex::new(JournaledMap::new(&session.journal)),
            session,
            owner,
            places: Mutex::default(),
            lost_changes: Mutex::default(),
            copies: tokio::sync::Mutex::default(),
            copied: Notify::new(),
        };
        spool.inherit();
        spool
    }

    /// Continues from the journal's row. The previous release had none.
    pub(crate) fn inherit(&self) {
        let new = Parking {
            owner: self.owner.clone(),
            boot: self.session.machine().1,
            number: SystemRandom.u64(),
            attempts: if self.session.has_hold() { 0 } else { ATTEMPTS },
        };
        let mut row = self.row.lock();
        row.inherit();
        if row.contains_key(&()) {
            self.copied.notify_one();
        } else {
            row.insert((), new);
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path for a copy of this mount's journal.
    pub(super) fn copy(&self) -> PathBuf {
        journal_path(&self.dir, &self.row.lock()[&()])
    }

    /// Sets the attempts of this mount's journal, or resets them.
    pub(super) fn set_attempts(&self, attempts: Option<u8>) {
        if !self.session.has_hold() && !self.session.is_revoked() {
            self.row.lock().change((), |row| row.attempts = attempts.unwrap_or(ATTEMPTS));
        }
    }

    /// Keeps any later mount from replaying this mount's changes.
    pub(crate) fn forbid_replay(&self) {
        self.row.lock().change((), |row| row.attempts = 0);
    }

    /// Takes the deferred operations of a replay that begins, or none when it has ended.
    pub(crate) fn set_places(&self, ops: &[Unsaved]) {
        *self.places.lock() = Places::of(ops);
    }

    pub(crate) fn note_lost_change(&self, change: String) {
        if let Some(changes) = &mut *self.lost_changes.lock() {
            changes.push(change);
        }
    }

    /// Parks a file's bytes. `reason` says why they are not in it.
    pub(crate) async fn keep(
        &self,
        ino: Ino,
        volume: Option<VolumeId>,
        replay: &Replay,
        reason: String,
    ) {
        let file = ParkedFile::new(ino, self.places.lock().find(ino), reason.clone(), replay);
        let bytes = replay.bytes();
        match self.write_file(file, volume).await {
            Ok(path) => log::error!(
                "inode {ino}: {reason}, so {bytes} bytes that programs had written here are not in it. They are parked in \
                 {}: see `okapifs parked list`",
                path.display()
            ),
            Err(error) => log::error!(
                "inode {ino}: {reason}, and {bytes} bytes that programs had written here are lost, because they cannot be \
                 parked: {error}"
            ),
        }
    }

    pub(super) async fn write_file(
        &self,
        file: ParkedFile,
        volume: Option<VolumeId>,
    ) -> io::Result<PathBuf> {
        let path = self.dir.join(format!("file-{}-{:08x}", file.ino, SystemRandom.u64() as u32));
        let header =
            Header { owner: self.owner.clone(), files: 1, journal: None, wraps: Vec::new() };
        let key = self.session.parking_key(volume);
        let writing = move || write(path, &entry::encode(header, &Body::File(file), key));
        task::blocking(writing).await.map_err(io::Error::other)?
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn audit(&self, audit: &mut crate::journal::audit::Audit) {
        audit.compare_map(&self.row.lock());
    }
}

/// Parks the unsaved changes of a journal from which no process will continue.
pub fn park(journal: &Journal, run_dir: &Path) {
    match write_journal(journal, &super::dir(run_dir)) {
        Ok(None) => {}
        Ok(Some(path)) => log::error!("the unsaved changes are parked in {}", path.display()),
        Err(error) => {
            log::error!("the unsaved changes are lost, because they cannot be parked: {error}");
        }
    }
}

/// Replaces the copy of a mount's journal. Returns `None` if the mount has nothing unsaved.
pub(super) fn write_journal(journal: &Journal, dir: &Path) -> io::Result<Option<PathBuf>> {
    let describe = || {
        Some((
            journal.get::<Parking>(())?,
            journal.get::<SessionRow>(())?,
            journal.get::<Root>(())?,
        ))
    };
    let described = panics::contain(describe).flatten();
    let (row, session, Root(root)) =
        described.ok_or_else(|| io::Error::other("the journal is damaged"))?;
    let (path, selected) = (journal_path(dir, &row), panics::contain(|| journal.for_later_mount()));
    let may_replay = selected.is_some() && journal.is_sound() && journal.level() >= PARKING_LEVEL;
    let (dump, files) = selected.unwrap_or_else(|| (journal.dump(), 1));
    if files == 0 {
        return remove(&path).map(|()| None);
    }
    let (attempts, run_lock) = (if may_replay { row.attempts } else { 0 }, session.run_lock);
    let source = Source { boot: row.boot, run_lock, root, session: session.session, attempts };
    let header = Header { owner: row.owner, files, journal: Some(source), wraps: Vec::new() };
    let key = journal.get::<WrappedKey>(());
    write(path, &entry::encode(header, &Body::Journal(dump), key)).map(Some)
}

fn journal_path(dir: &Path, row: &Parking) -> PathBuf {
    dir.join(format!("journal-{:016x}", row.number))
}

/// Only the mount's user can read an entry, because its data may belong to any user.
fn write(path: PathBuf, bytes: &[u8]) -> io::Result<PathBuf> {
    let missing = Vec::from_iter(path.ancestors().skip(1).take_while(|dir| !dir.exists()));
    for dir in missing.into_iter().rev() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        dir.parent().map_or(Ok(()), files::sync_dir)?;
    }
    files::write_atomic(&path, bytes, 0o600).map(|()| path)
}

/// Removes an entry for good, because a journal that came back would be replayed again.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match path.parent().filter(|_| path.exists()) {
        Some(dir) => files::remove_if_exists(path).and_then(|()| files::sync_dir(dir)),
        None => Ok(()),
    }
}
