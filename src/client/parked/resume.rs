//! A mount's dealings with parked journals: its own copy, and the journal of an earlier mount.
//!
//! A new mount loads such a journal into its own, and restarts from it as after a lost session. It
//! then parks its own journal in the old one's place, until the cluster has the changes. So a
//! power cut at any moment leaves them in the spool.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::entry::{self, Body, Entry, ParkedFile};
use super::spool::{self, Spool};
use crate::Fs;
use crate::fs::OpenMode;
use okapifs_protocol::types::Errno;
use okapifs_protocol::types::level::PARKING_LEVEL;
use okapifs_protocol::wire::metadata::MountTroubles;
use okapifs_runtime::task;

/// How long the start of a mount waits for each half of a replay: the loading, and the changes.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// `status` warns for this long after the mount has refused the NFS server.
const NFS_WARNING_TIME: Duration = Duration::from_mins(10);
/// The cluster is out of reach if no renewal was answered for this long, which outlasts an election.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const SILENCE_INTERVAL: Duration = Duration::from_millis(250);
/// Stands for the version once the mount has ended. No task may change the spool's copy then.
const FINAL: u64 = u64::MAX;
const NOT_REPLAYED: &str = "the next mount could not replay these changes";

impl Fs {
    /// Replays the parked journal of an earlier mount of this subtree, if there is one. Call this
    /// before any other call. A replay that takes long continues in the background.
    pub async fn replay_parked(self: &Arc<Self>) {
        let entry = match self.find_parked().await {
            Ok(Some(entry)) => entry,
            Ok(None) => return,
            Err(error) => return log::error!("the parked changes cannot be listed: {error}"),
        };
        let path = entry.path.display();
        let locked = match timeout(REPLAY_TIMEOUT, self.load_parked(&entry)).await {
            Ok(Ok(Some(locked))) => locked,
            Ok(Ok(None)) => return,
            Ok(Err(error)) => return log::error!("{path} is not replayed: {error}"),
            Err(_) => return log::error!("{path} is not replayed: the cluster does not answer"),
        };
        log::warn!("replaying the changes that an earlier mount has parked in {path}");
        // If this mount cannot park a copy, the old journal stays until all is saved.
        if self.park_copy().await.is_ok() {
            remove(entry.path.clone()).await;
        }
        let fs = Arc::clone(self);
        let replaying = task::spawn(async move {
            fs.end_parked_replay().await;
            fs.discard_saved_files().await;
            remove(entry.path).await;
            drop(locked);
        });
        if timeout(REPLAY_TIMEOUT, replaying).await.is_err() {
            log::warn!("the replay of the parked changes goes on in the background");
        }
    }

    /// Returns the journal to replay. One from this mountpoint comes first.
    async fn find_parked(&self) -> io::Result<Option<Entry>> {
        let Spool { dir, owner: ours, .. } = &*self.flusher.spool;
        if !self.may_replay_parked() || !self.session.has_level(PARKING_LEVEL) {
            return Ok(None);
        }
        let (dir, root) = (dir.clone(), self.root());
        let entries =
            task::blocking(move || Entry::all(&dir)).await.map_err(io::Error::other)??;
        let rank = |entry: &Entry| {
            let (owner, source) = (&entry.header.as_ref()?.owner, entry.source()?);
            let is_ours = (owner.cluster, &owner.client, &owner.node)
                == (ours.cluster, &ours.client, &ours.node);
            (is_ours && source.root == root && entry.awaits_replay())
                .then_some((owner.mountpoint != ours.mountpoint, source.session))
        };
        let ranked = entries.into_iter().filter_map(|entry| Some((rank(&entry)?, entry)));
        Ok(ranked.min_by_key(|(rank, _)| *rank).map(|(_, entry)| entry))
    }

    /// Starts the replay, and returns the locked entry. Returns `None` if another mount has it.
    async fn load_parked(&self, entry: &Entry) -> io::Result<Option<File>> {
        let (path, Some(source)) = (entry.path.clone(), entry.source()) else { return Ok(None) };
        let read =
            task::blocking(move || lock_and_read(path)).await.map_err(io::Error::other)??;
        let Some((locked, bytes)) = read else { return Ok(None) };
        let Body::Journal(dump) = entry::decode_body(&bytes, entry.key(self).await.as_ref())?
        else {
            return Ok(None);
        };
        for wrap in entry.header.iter().flat_map(|header| &header.wraps) {
            // The changes stay encrypted if they are parked again. A volume may be gone.
            self.session.encrypted().await.map_err(io::Error::other)?;
            self.session.prepare_parking(wrap.with.volume).await.ok();
        }
        let _switching = self.session.succeed(source.session).await.map_err(io::Error::other)?;
        self.journal().load_parked(&dump);
        self.flusher.spool.set_attempts(Some(source.attempts - 1));
        *self.flusher.spool.lost_changes.lock() = Some(Vec::new());
        self.restore();
        Ok(Some(locked))
    }

    /// Saves the replayed changes. Losses fail no call, because their programs have ended.
    async fn end_parked_replay(self: &Arc<Self>) {
        drop(self.session.requests.wait_for_turn().await);
        let removed = self.referred();
        self.take_over();
        self.session.when(|contact| !contact.is_reconnecting()).await;
        self.journal().forget_slots_except(self.session.id());
        removed.into_iter().for_each(|ino| self.forget(ino));
        let (spool, mut files) = (&self.flusher.spool, self.files.all());
        files.retain(|file| file.state().handles == 0);
        files.iter().for_each(|file| file.change().losses.discard());
        self.session.losses().forgive();
        let lost = spool.lost_changes.lock().take().filter(|changes| !changes.is_empty());
        if let Some(changes) = lost
            && let Err(error) =
                spool.write_file(ParkedFile::of_changes(&changes, NOT_REPLAYED), None).await
        {
            log::error!("the list of the lost changes cannot be parked: {error}");
        }
        // Data that the cluster refuses is parked.
        self.sync_all().await.ok();
    }

    /// Deletes the parked files whose bytes are in the cluster. They look like conflicts if the
    /// power has failed after their commit, but before the journal was deleted.
    async fn discard_saved_files(&self) {
        let dir = self.flusher.spool.dir.clone();
        let Ok(Ok(mut entries)) = task::blocking(move || Entry::all(&dir)).await else { return };
        let ours = &self.flusher.spool.owner;
        entries.retain(|it| {
            it.source().is_none() && it.header.as_ref().is_some_and(|it| it.owner == *ours)
        });
        for entry in entries {
            let (key, path) = (entry.key(self).await, entry.path.clone());
            if let Ok(Ok(files)) = task::blocking(move || entry.files(key.as_ref())).await
                && let [file] = &files[..]
                && self.has_stored(file).await == Ok(true)
            {
                remove(path).await;
            }
        }
    }

    async fn has_stored(&self, file: &ParkedFile) -> Result<bool, Errno> {
        let handle = self
            .open(file.ino, OpenMode { read: true, no_atime: true, ..OpenMode::default() })
            .await?;
        let compared = async {
            for (offset, bytes) in &file.pieces {
                let length = bytes.len().try_into().map_err(|_| Errno::Io)?;
                if self.read(handle, *offset, length).await?.concat() != *bytes {
                    return Ok(false);
                }
            }
            self.fdatasync(handle).await?;
            let size = self.getattr(file.ino).await?.size;
            Ok(file.size().is_none_or(|parked| parked == size))
        };
        let is_stored = compared.await;
        self.release(handle).await;
        is_stored
    }

    /// Parks a copy of the journal, which is deleted once the cluster has its changes.
    async fn park_copy(&self) -> io::Result<()> {
        let spool = &self.flusher.spool;
        let mut copies = spool.copies.lock().await;
        let version = self.journal().version();
        if *copies != version && *copies != FINAL {
            self.write_journal().await?;
            *copies = version;
            spool.copied.notify_one();
        }
        Ok(())
    }

    /// Serves sync(2): saves all changes, including those in mapped pages. If the cluster does not
    /// take them, this parks a copy instead, because sync(2) cannot wait for it.
    pub async fn save_or_park(&self) -> io::Result<()> {
        let saving = async {
            self.take_mapped_pages().await;
            // Data that the cluster refuses is parked, and its programs are told.
            self.sync_all().await.ok();
        };
        tokio::select! {
            () = saving => return Ok(()),
            () = self.when_cut_off() => {}
        }
        let taken = self.take_pages_for_copy().await;
        self.park_copy().await.and(taken)
    }

    /// Resolves when the monitors are silent, or the cluster takes no data.
    pub(super) async fn when_cut_off(&self) {
        let silent = async {
            sleep(SILENCE_INTERVAL).await;
            while self.session.monotonic() < self.session.renewed_at() + SILENCE_MAX {
                sleep(SILENCE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = silent => {}
            () = self.is_stalled() => {}
        }
    }

    /// Parks the journal of a mount that ends. Returns `None` if nothing is unsaved.
    pub(crate) async fn park_for_good(&self) -> io::Result<Option<Entry>> {
        let mut copies = self.flusher.spool.copies.lock().await;
        *copies = FINAL;
        Ok(self.write_journal().await?.map(Entry::at))
    }

    /// Deletes the copy of a mount that ends with all its changes saved.
    pub(crate) async fn delete_copy(&self) {
        let mut copies = self.flusher.spool.copies.lock().await;
        *copies = FINAL;
        remove(self.flusher.spool.copy()).await;
    }

    async fn write_journal(&self) -> io::Result<Option<PathBuf>> {
        let (journal, dir) = (self.journal().clone(), self.flusher.spool.dir.clone());
        task::blocking(move || spool::write_journal(&journal, &dir))
            .await
            .map_err(io::Error::other)?
    }

    /// Starts the tasks that delete saved copies, and that report the spool to the monitors.
    pub(crate) fn tend_spool(self: &Arc<Self>) {
        if !self.config.mountpoint.is_empty() {
            task::spawn(delete_saved_copies(Arc::downgrade(self), Arc::clone(&self.flusher.spool)));
            task::spawn(report(Arc::downgrade(self), Arc::clone(&self.flusher.spool)));
        }
    }
}

async fn delete_saved_copies(fs: Weak<Fs>, spool: Arc<Spool>) {
    loop {
        spool.copied.notified().await;
        let (Some(fs), before) = (fs.upgrade(), *spool.copies.lock().await) else { return };
        if spool.copy().exists() {
            // Data that the cluster refuses is parked by itself.
            fs.sync_all().await.ok();
            let copies = spool.copies.lock().await;
            if *copies == before && before != FINAL {
                remove(spool.copy()).await;
                spool.set_attempts(None);
            }
        }
    }
}

async fn report(fs: Weak<Fs>, spool: Arc<Spool>) {
    let (mut entries, mut told) = (BTreeMap::new(), MountTroubles::default());
    let mut refused_nfs_at = None;
    while let Some(session) = fs.upgrade().map(|fs| Arc::clone(&fs.session)) {
        if session.has_refused_nfs.swap(false, Ordering::Relaxed) {
            refused_nfs_at = Some(Instant::now());
        }
        let (counted, boot) = (Arc::clone(&spool), session.machine().1);
        let counting = task::blocking(move || (count(&counted, &boot, &mut entries), entries));
        let Ok((parked, known)) = counting.await else { return };
        entries = known;
        let is_named = parked > 0 && spool.dir.as_os_str() != super::DEFAULT_DIR;
        let troubles = MountTroubles {
            parked,
            parked_in: if is_named { spool.dir.display().to_string() } else { String::new() },
            lacks_sentinel: session.journal.lacks_sentinel(),
            refuses_nfs: refused_nfs_at.is_some_and(|at| at.elapsed() < NFS_WARNING_TIME),
        };
        // A new leader knows nothing, so troubles are repeated.
        let is_news = troubles != told || troubles != MountTroubles::default();
        if is_news && session.has_level(PARKING_LEVEL) && !session.is_revoked() {
            told.clone_from(&troubles);
            session.report_troubles(troubles).await;
        }
        sleep(REPORT_INTERVAL).await;
    }
}

/// Returns the number of this cluster's parked files. `known` saves reading each entry again.
fn count(spool: &Spool, boot: &str, known: &mut BTreeMap<PathBuf, Entry>) -> u64 {
    let mut before = std::mem::take(known);
    for path in Entry::paths(&spool.dir).unwrap_or_default() {
        let entry = before.remove(&path).filter(|entry| entry.source().is_none());
        known.insert(path.clone(), entry.unwrap_or_else(|| Entry::at(path)));
    }
    let ours = (spool.owner.cluster, &spool.owner.node);
    let files = |entry: &Entry| match &entry.header {
        Some(header) if (header.owner.cluster, &header.owner.node) != ours => 0,
        Some(header) => header.files,
        // An entry may have been deleted since it was listed.
        None => entry.path.exists().into(),
    };
    known.values().filter(|entry| !entry.is_in_use(boot)).map(files).sum()
}

fn lock_and_read(path: PathBuf) -> io::Result<Option<(File, Vec<u8>)>> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    if file.try_lock().is_err() || file.metadata()?.nlink() == 0 {
        return Ok(None);
    }
    file.read_to_end(&mut bytes)?;
    Ok(Some((file, bytes)))
}

async fn remove(path: PathBuf) {
    let removed = task::blocking(move || spool::remove(&path)).await;
    if let Err(error) = removed.map_err(io::Error::other).flatten() {
        log::error!("a parked entry stays although it is not needed: {error}");
    }
}
