//! A program that works on one file in its own directory, from all mounts in turn, and checks every
//! answer.
//!
//! The [`Model`] judges the content. Changes of names are followed by a sync, after which every
//! mount must see them. If such a change fails or its mount dies, its outcome is unknown, and the
//! program continues with a new file.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::checker::Checker;
use super::cluster::{Cluster, Mount};
use super::model::{Model, SECTOR, Writer};
use super::plan::{self, Call, pick};
use crate::admin::Admin;
use crate::client::Fs;
use crate::client::fs::{Caller, Handle, Lock, OpenMode, Place, SetAttr};
use crate::env::random::Random;
use crate::env::sim::run::now;
use crate::env::sim::{SeededRandom, world};
use crate::types::limits::SNAPDIR;
use crate::types::{Errno, Ino, LockKind, LockMode, LockOwner, LockRange, SessionId};
use crate::wire::admin::{Request, Response};
use crate::wire::mutations::RenameMode;

pub(super) const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };
const READ_WRITE: OpenMode =
    OpenMode { read: true, write: true, append: false, sync: false, no_atime: false };
/// The largest read or write that the kernel sends.
const TRANSFER_MAX: usize = 1 << 20;
/// How many calls a failure shows.
const HISTORY_LINES: usize = 30;

/// A program's calls and their answers, a line each.
#[derive(Default)]
pub(super) struct History(Mutex<Vec<String>>);

impl History {
    pub(super) fn last_lines(&self) -> String {
        let lines = self.0.lock();
        lines[lines.len().saturating_sub(HISTORY_LINES)..].join("\n")
    }

    fn add(&self, mount: &Mount, text: &str) {
        log::info!("{} {text}", mount.process.machine.name);
        world::get().record(text);
        self.0.lock().push(format!("{:>9} {} {text}", now(), mount.process.machine.name));
    }
}

pub(super) struct Program<'a> {
    cluster: &'a Cluster,
    admin: &'a Admin,
    plan: &'a plan::Program,
    history: &'a History,
    random: SeededRandom,
    dir: Ino,
    /// How many names it has used. No name is used twice.
    names: u32,
    /// A name that it has certainly removed.
    removed: Option<String>,
    snapshot: Option<Snapshot>,
}

struct File {
    name: String,
    ino: Ino,
    model: Model,
    handles: BTreeMap<Writer, (Mount, Handle)>,
    /// The mounts that may have the lock, and the session of the one that certainly got it.
    lockers: BTreeMap<Writer, Option<SessionId>>,
}

struct Snapshot {
    name: String,
    /// The name and the content that the file had.
    file: String,
    model: Model,
    first_read: Option<Vec<u8>>,
}

impl<'a> Program<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        admin: &'a Admin,
        plan: &'a plan::Program,
        history: &'a History,
        dir: Ino,
    ) -> Self {
        Self {
            cluster,
            admin,
            plan,
            snapshot: None,
            history,
            random: SeededRandom::new(plan.seed),
            dir,
            names: 0,
            removed: None,
        }
    }

    /// Works until `end`, and then reads its file on every mount.
    pub(super) async fn run(mut self, end: Instant) {
        let (mut file, mut last): (Option<File>, Option<Mount>) = (None, None);
        while Instant::now() < end {
            sleep(Duration::from_millis(1 + self.random.below(self.plan.pause_ms))).await;
            let (stays, mounts) =
                (self.random.below(self.plan.moves_one_in) > 0, self.cluster.mounts());
            last = last.filter(|mount| stays && !mount.process.is_dead());
            last = last.or_else(|| (!mounts.is_empty()).then(|| pick(&self.random, &mounts)));
            let Some(mount) = &last else { continue };
            file = match file {
                Some(file) => self.step(mount, file).await,
                None => self.create(mount).await,
            };
        }
        let Some(mut file) = file else { return };
        for mount in self.cluster.mounts() {
            self.fsync(&mount, &mut file).await;
            self.read(&mount, &mut file).await;
        }
        self.close(file).await;
    }

    /// Makes one call. Returns the file, unless it was removed or its name is no longer known.
    async fn step(&mut self, mount: &Mount, mut file: File) -> Option<File> {
        match pick(&self.random, &self.plan.calls) {
            Call::Write => self.write(mount, &mut file).await,
            Call::Read => self.read(mount, &mut file).await,
            Call::Truncate => self.truncate(mount, &mut file).await,
            Call::Lock => self.lock(mount, &mut file).await,
            Call::Snapshot if self.snapshot.is_some() && self.random.below(3) > 0 => {
                self.read_snapshot(mount).await
            }
            Call::Snapshot => self.take_snapshot(mount, &file).await,
            Call::Fsync => self.fsync(mount, &mut file).await,
            Call::Lookup => self.lookup(mount, &file).await,
            Call::Rename => return self.rename(mount, file).await,
            Call::Unlink => {
                let (dir, name) = (self.dir, file.name.clone());
                let unlink =
                    move |fs: Arc<Fs>| async move { fs.unlink(dir, name.as_bytes()).await };
                let removed = self
                    .change_names(mount, &format!("unlink {}", file.name), &mut file, unlink)
                    .await;
                self.removed = removed.map(|()| file.name.clone());
                // The file stays open for a while, so that a fault can meet an orphan.
                sleep(Duration::from_millis(self.random.below(self.plan.pause_ms))).await;
                self.close(file).await;
                return None;
            }
        };
        self.read_caches(mount, &mut file).await;
        Some(file)
    }

    async fn create(&mut self, mount: &Mount) -> Option<File> {
        let (dir, name) = (self.dir, self.new_name());
        let mut file = File {
            name: name.clone(),
            ino: Ino(0),
            model: Model::default(),
            handles: BTreeMap::new(),
            lockers: BTreeMap::new(),
        };
        let create = move |fs: Arc<Fs>| async move {
            let (attr, handle) = fs.create(ROOT, dir, name.as_bytes(), 0o644, READ_WRITE).await?;
            fs.release(handle).await;
            Ok(attr.ino)
        };
        file.ino =
            self.change_names(mount, &format!("create {}", file.name), &mut file, create).await?;
        Some(file)
    }

    async fn rename(&mut self, mount: &Mount, mut file: File) -> Option<File> {
        let (dir, old, new) = (self.dir, file.name.clone(), self.new_name());
        let (what, to) = (format!("rename {old} to {new}"), new.clone());
        let rename = move |fs: Arc<Fs>| async move {
            fs.rename(dir, old.as_bytes(), dir, to.as_bytes(), RenameMode::NoReplace).await
        };
        if self.change_names(mount, &what, &mut file, rename).await.is_none() {
            self.close(file).await;
            return None;
        }
        self.removed = Some(std::mem::replace(&mut file.name, new));
        Some(file)
    }

    /// Changes a name and syncs the directory.
    async fn change_names<T, F>(
        &self,
        mount: &Mount,
        what: &str,
        file: &mut File,
        change: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) -> Option<T>
    where
        T: Debug + Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        let (done, dir) = (self.call(mount, what, file, change).await?, self.dir);
        self.call(mount, "fsync the directory", file, move |fs| async move {
            fs.sync_directory(dir).await
        })
        .await?;
        Some(done)
    }

    async fn lookup(&self, mount: &Mount, file: &File) -> Option<()> {
        let removed = self.removed.clone().map(|name| (name, Err(Errno::NotFound)));
        for (name, expected) in [(file.name.clone(), Ok(file.ino))].into_iter().chain(removed) {
            let (dir, what) = (self.dir, format!("lookup {name}"));
            self.history.add(mount, &what);
            let found =
                mount.call(move |fs| async move { fs.lookup(dir, name.as_bytes()).await }).await?;
            let found = found.map(|attr| attr.ino);
            if found != expected {
                self.fail(
                    Checker::Names,
                    &format!("{what} gave {found:?} instead of {expected:?}"),
                );
            }
        }
        Some(())
    }

    async fn write(&self, mount: &Mount, file: &mut File) -> Option<()> {
        let handle = self.open(mount, file).await?;
        let first = self.random.below(self.plan.sectors);
        let count =
            (1 + self.random.below(self.plan.sectors - first) as usize).min(TRANSFER_MAX / SECTOR);
        let bytes = file.model.write(mount.writer().await?, first as usize, count);
        let what = format!("write {}: {count} sectors at sector {first}", file.model.latest());
        let place = Place::At(first * SECTOR as u64);
        let write = move |fs: Arc<Fs>| async move {
            fs.write(handle, place, bytes.into(), false).await.map(drop)
        };
        self.call(mount, &what, file, write).await
    }

    async fn truncate(&self, mount: &Mount, file: &mut File) -> Option<()> {
        self.open(mount, file).await?;
        let (ino, length) = (file.ino, self.random.below(self.plan.sectors));
        file.model.truncate(mount.writer().await?, length as usize);
        let what = format!("write {}: truncate to {length} sectors", file.model.latest());
        let changes = SetAttr { size: Some(length * SECTOR as u64), ..SetAttr::default() };
        self.call(
            mount,
            &what,
            file,
            move |fs| async move { fs.setattr(ino, changes).await.map(drop) },
        )
        .await
    }

    async fn lock(&self, mount: &Mount, file: &mut File) -> Option<()> {
        let (handle, (writer, session)) = (self.open(mount, file).await?, mount.writer().await?);
        let may_have_it = file.lockers.insert(writer, None).is_some();
        let (what, mode) =
            if may_have_it { ("unlock", None) } else { ("lock", Some(LockMode::Exclusive)) };
        let lock = Lock {
            kind: LockKind::Flock,
            owner: LockOwner(handle.0),
            pid: 1,
            range: LockRange::WHOLE,
            mode,
        };
        let set = move |fs: Arc<Fs>| async move {
            match fs.set_lock(handle, lock, false).await.map(|granted| granted.keep()) {
                Err(Errno::WouldBlock) => Ok(false),
                set => set.map(|()| true),
            }
        };
        let is_set = self.call(mount, what, file, set).await?;
        file.lockers.remove(&writer);
        if is_set && !may_have_it {
            let holds = |(other, session): (&Writer, &Option<SessionId>)| {
                session.is_some_and(|session| self.is_intact(file, *other, session))
            };
            if file.lockers.iter().any(holds) {
                self.fail(Checker::Locks, "another mount has that lock");
            }
            file.lockers.insert(writer, Some(session));
        } else if !is_set && file.lockers.is_empty() {
            self.fail(Checker::Locks, "no other mount has that lock");
        }
        Some(())
    }

    /// A snapshot that cannot be made or deleted now is left to the cleanup at the end.
    async fn take_snapshot(&mut self, mount: &Mount, file: &File) -> Option<()> {
        if let Some(Snapshot { name, .. }) = self.snapshot.take() {
            self.admin
                .have_done(&Request::DeleteSnapshot { directory: Ino::ROOT, name })
                .await
                .ok()?;
        }
        let name = format!("{}-in-{}", self.new_name(), self.dir);
        self.history.add(mount, &format!("create the snapshot {name}"));
        let created = self
            .admin
            .change(Request::CreateSnapshot { directory: Ino::ROOT, name: name.clone() })
            .await;
        self.history
            .add(mount, &format!("    {:?}", created.as_ref().map_err(ToString::to_string)));
        // docs/snapshots.md: a snapshot may lack the unsaved writes of a mount that is out of reach.
        let is_complete = !matches!(created.ok()?, Response::SnapshotCreated { absent_mounts } if !absent_mounts.is_empty());
        let model = file
            .model
            .frozen(|writer, session| is_complete && self.is_intact(file, writer, session));
        self.snapshot = Some(Snapshot { name, file: file.name.clone(), model, first_read: None });
        Some(())
    }

    async fn read_snapshot(&mut self, mount: &Mount) -> Option<()> {
        let (mut ino, size, snapshot) = (self.dir, self.size_max(), self.snapshot.as_mut()?);
        let path = [SNAPDIR.to_owned(), snapshot.name.clone(), snapshot.file.clone()];
        self.history.add(mount, &format!("read {}", path.join("/")));
        let read = move |fs: Arc<Fs>| async move {
            for name in path {
                ino = fs.lookup(ino, name.as_bytes()).await?.ino;
            }
            let handle = fs.open(ino, OpenMode { write: false, ..READ_WRITE }).await?;
            let read = fs.read(handle, 0, size).await;
            fs.release(handle).await;
            read.map(|parts| parts.concat())
        };
        let since = Instant::now();
        let judged = match (mount.call(read).await?, &snapshot.first_read) {
            (Err(errno), _) if is_unreadable(errno, since) => Ok(()),
            (Err(errno), _) => Err(format!("it cannot be read: {errno}")),
            (Ok(bytes), Some(first)) if bytes != *first => Err("it has changed".to_owned()),
            (Ok(bytes), _) => {
                snapshot.model.read(0, snapshot.first_read.insert(bytes), |_, _| true)
            }
        };
        judged.map_err(|why| self.fail(Checker::Snapshots, &why)).ok()
    }

    async fn fsync(&self, mount: &Mount, file: &mut File) -> Option<()> {
        let handle = self.open(mount, file).await?;
        self.call(mount, "fsync", file, move |fs| async move { fs.fsync(handle).await }).await?;
        file.model.synced(mount.process.pid);
        Some(())
    }

    async fn read(&self, mount: &Mount, file: &mut File) -> Option<()> {
        let (handle, size) = (self.open(mount, file).await?, self.size_max());
        let read =
            move |fs: Arc<Fs>| async move { Ok(Content(fs.read(handle, 0, size).await?.concat())) };
        let Content(bytes) = self.call(mount, "read", file, read).await?;
        self.judge(mount, file, &bytes);
        Some(())
    }

    /// Reads the file on every other mount that answers from its cache, as a mount that is cut off
    /// does. Waits for no mount.
    async fn read_caches(&self, except: &Mount, file: &mut File) {
        let (mut others, size) = (file.handles.clone(), self.size_max());
        others.remove(&except.process.pid);
        for (mount, handle) in others.into_values() {
            let read = mount.call(move |fs| async move { fs.try_read(handle, 0, size)?.ok() });
            if let Ok(Some(Some(parts))) = timeout(Duration::from_millis(1), read).await {
                self.history.add(&mount, "read from the cache");
                self.judge(&mount, file, &parts.concat());
            }
        }
    }

    fn judge(&self, mount: &Mount, file: &mut File, bytes: &[u8]) {
        let mut model = std::mem::take(&mut file.model);
        let is_intact = |writer, session| self.is_intact(file, writer, session);
        if let Err(why) = model.read(mount.process.pid, bytes, is_intact) {
            self.fail(Checker::Content, &why);
        }
        file.model = model;
    }

    /// Returns the file's handle on that mount, which stays open until [`Self::close`].
    async fn open(&self, mount: &Mount, file: &mut File) -> Option<Handle> {
        if let Some((_, handle)) = file.handles.get(&mount.process.pid) {
            return Some(*handle);
        }
        let ino = file.ino;
        let handle = self
            .call(mount, "open", file, move |fs| async move { fs.open(ino, READ_WRITE).await })
            .await?;
        file.handles.insert(mount.process.pid, (mount.clone(), handle));
        Some(handle)
    }

    async fn close(&self, file: File) {
        for (mount, handle) in file.handles.into_values() {
            self.history.add(&mount, "close");
            mount.call(move |fs| async move { fs.release(handle).await }).await;
        }
    }

    /// Makes a call. Returns `None` if the mount dies, or fails the call as the manual allows.
    async fn call<T, F>(
        &self,
        mount: &Mount,
        what: &str,
        file: &mut File,
        call: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) -> Option<T>
    where
        T: Debug + Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        self.history.add(mount, what);
        let (since, answer) = (Instant::now(), mount.call(call).await);
        let said =
            answer.as_ref().map_or("the mount died".to_owned(), |answer| format!("{answer:?}"));
        self.history.add(mount, &format!("    {said}"));
        match answer {
            Some(Ok(answer)) => return Some(answer),
            // docs/mounting.md, "Network outages": a mount reports lost changes with EIO.
            Some(Err(Errno::Io)) if !self.cluster.has_session(mount.first_session) => {}
            Some(Err(errno)) if is_unreadable(errno, since) => {}
            Some(Err(errno)) => self.fail(Checker::Errors, &format!("{what} failed: {errno}")),
            None => {}
        }
        file.model.failed(mount.process.pid);
        None
    }

    /// Returns true if the mount that has opened the file is alive, and the session still exists.
    fn is_intact(&self, file: &File, writer: Writer, session: SessionId) -> bool {
        !file.handles[&writer].0.process.is_dead() && self.cluster.has_session(session)
    }

    /// One byte more than the file can have.
    fn size_max(&self) -> u32 {
        self.plan.sectors as u32 * SECTOR as u32 + 1
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("f{}", self.names)
    }

    fn fail(&self, checker: Checker, what: &str) -> ! {
        checker
            .fail(format_args!("{what}\nThe program's last calls:\n{}", self.history.last_lines()))
    }
}

/// docs/reliability.md, "Not guaranteed": a read fails after 30 s without enough shards. A write of
/// part of a block has to read too.
fn is_unreadable(errno: Errno, since: Instant) -> bool {
    errno == Errno::Io && since.elapsed() >= Duration::from_secs(30)
}

/// The result of a read, which the history shows by its length.
struct Content(Vec<u8>);

impl Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} sectors", self.0.len() / SECTOR)
    }
}
