//! The mounts' machines compete for an exclusive claim, while a controller recalls, snapshots and
//! clones it.
//!
//! Each holder owns the files that it creates, and changes no others. Only the fence can therefore
//! keep it from replaying them. They must not change once a later holder has started.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::checker::Checker;
use super::choices::pick;
use super::cluster::{Cluster, Host};
use super::observer::Tree;
use okapifs_client::fs::{Caller, NewInode, OpenMode, Place};
use okapifs_client::{Config, Fs, MemoryBudget, View};
use okapifs_config::find;
use okapifs_protocol::types::{Errno, FileKind, Ino, Timestamp};
use okapifs_protocol::wire::claims::{
    Change, Hold, MOUNTS_DIR, NewVolume, Request, Response, Volume,
};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::process::Process;
use okapifs_runtime::sim::world;
use okapifs_tools::admin::payload;

const CLAIM: &str = "default/claim";
pub(super) const WRITE: OpenMode =
    OpenMode { read: false, write: true, append: false, sync: false, no_atime: false };
/// How long the holders may take to end once all faults are healed.
const END_TIMEOUT: Duration = Duration::from_secs(180);
/// These limit a node's mounts and each mount's calls, so that a long fault is cheap to simulate.
const TURNS_MAX: u32 = 6;
const CALLS_MAX: u64 = 60;

/// The size and the time of each of a holder's files.
type Files = BTreeMap<Ino, (u64, Timestamp)>;

pub(super) struct Claim<'a> {
    cluster: &'a Cluster,
    directory: Ino,
    clone: Ino,
    /// The files of each former holder, as they were when a later one had started.
    fenced: RefCell<BTreeMap<u64, Files>>,
    /// The size of each file at its last successful fsync.
    synced: Arc<Mutex<BTreeMap<Ino, u64>>>,
    is_over: Cell<bool>,
}

impl<'a> Claim<'a> {
    /// Creates the directories, before any fault.
    pub(super) async fn prepare(cluster: &'a Cluster) -> Self {
        let mount = cluster.mount(1);
        let made = mount.call(async |fs| {
            let home = mkdir(&fs, 0, Ino::ROOT, "containers").await?;
            let both = (mkdir(&fs, 0, home, "claim").await?, mkdir(&fs, 0, home, "clone").await?);
            fs.sync_all().await.map(|()| both)
        });
        let (directory, clone) = made.await.expect("it is mounted").expect("there is no fault");
        let (fenced, synced, is_over) = Default::default();
        Self { cluster, directory, clone, fenced, synced, is_over }
    }

    pub(super) async fn contest_during<T>(&self, faults: impl Future<Output = T>) -> T {
        let nodes = join_all(self.cluster.of_role("mount").map(|host| self.run_node(host)));
        let mut contest = Box::pin(join(self.control(), nodes));
        let done = tokio::select! {
            done = faults => done,
            _ = &mut contest => unreachable!("it runs until it is over"),
        };
        self.is_over.set(true);
        if timeout(END_TIMEOUT, contest).await.is_err() {
            Checker::Liveness.fail("a holder of the claim does not end");
        }
        self.check();
        done
    }

    pub(super) async fn provision(&self) {
        let new =
            NewVolume { claim: CLAIM.to_owned(), is_single_node: true, ..NewVolume::default() };
        self.change(self.directory, Change::Create(Box::new(new))).await;
        self.change(self.directory, Change::Bind(CLAIM.to_owned())).await;
    }

    pub(super) async fn recall(&self, generation: u64) {
        self.change(self.directory, Change::SetRecallable { generation, is_recallable: true })
            .await;
        self.change(self.directory, Change::Recall { generation }).await;
    }

    /// Mounts the claim in a process of this host. Returns `None` if it gets no hold, or dies.
    pub(super) async fn mount(
        &self,
        host: &Host,
        process: &Arc<Process>,
        generation: u64,
    ) -> Option<Mounted> {
        let (nonce, node) = (world::get().disks.u64(), host.machine.name.clone());
        let hold = Hold { directory: self.directory, generation, nonce, node };
        let view = View { hold: Some(hold), ..View::default() };
        let admin = find::configured(&self.cluster.dir.client()).expect("the run has written it");
        let config = Config {
            subdir: b"containers/claim".into(),
            credentials: admin.credentials,
            config_dir: admin.config_dir,
            ..host.client_config(&format!("{MOUNTS_DIR}/claim/mount")).expect("it is configured")
        };
        host.state.lock().processes.push(Arc::clone(process));
        let (connected, fs) = tokio::sync::oneshot::channel();
        process.spawn(async move {
            let outcome = Fs::connect_with(config, &view, MemoryBudget::MIN).await;
            let outcome = outcome.inspect_err(|error| log::info!("no hold: {error}")).ok();
            drop(connected.send(outcome.as_ref().map(Arc::downgrade)));
            std::future::pending::<()>().await;
        });
        let fs = fs.await.ok()??;
        for older in 1..generation {
            self.fenced.borrow_mut().entry(older).or_insert_with(|| self.files_of(older));
        }
        Some(Mounted { process: Arc::clone(process), fs })
    }

    pub(super) fn check(&self) {
        for (generation, before) in &*self.fenced.borrow() {
            let now = self.files_of(*generation);
            if now != *before {
                Checker::Holds
                    .fail(format_args!("holder {generation} has changed {before:?} to {now:?}"));
            }
        }
        let attrs = self.cluster.newest(|state| Tree::read(state, self.directory)).attrs;
        for (ino, size) in &*self.synced.lock() {
            if attrs.get(ino).is_none_or(|attr| attr.size < *size) {
                Checker::Holds
                    .fail(format_args!("inode {ino} has lost some of {size} synced bytes"));
            }
        }
    }

    /// Also asks for the hold while it is taken, as a driver with an outdated listing would.
    async fn run_node(&self, host: &Host) {
        let (random, mut turns) = (&world::get().disks, 0);
        while !self.is_over.get() {
            sleep(Duration::from_millis(500 + random.below(2000))).await;
            if turns == TURNS_MAX {
                continue;
            }
            let Ok(volume) = self.volume().await else { continue };
            if !host.is_running() || volume.holder.is_some() && random.below(8) > 0 {
                continue;
            }
            let (process, generation) = (Process::uncounted(&host.machine), volume.generation + 1);
            if let Some(mounted) = self.mount(host, &process, generation).await {
                let synced = Arc::clone(&self.synced);
                let used = mounted.call(async move |fs| {
                    (write(&fs, generation as u32, &synced).await, fs.shutdown().await)
                });
                let outcome = used.await;
                log::info!("holder {generation} has ended: {outcome:?}");
            }
            process.kill();
            turns += 1;
        }
    }

    async fn control(&self) {
        let (random, directory) = (&world::get().disks, self.directory);
        self.provision().await;
        sleep(Duration::from_millis(random.below(8000))).await;
        let name = "k8s-1".to_owned();
        self.change(directory, Change::CreateSnapshot(name.clone())).await;
        self.ask(Request::Snapshot { directory, name: name.clone() }).await;
        let source = Some((directory, pick(random, &[None, Some(name.clone())])));
        self.change(
            self.clone,
            Change::Create(Box::new(NewVolume { source, ..NewVolume::default() })),
        )
        .await;
        self.ask(Request::Names).await;
        sleep(Duration::from_millis(random.below(8000))).await;
        if let Ok(volume) = self.volume().await {
            self.recall(volume.generation).await;
        }
        let end = pick(random, &[Change::Discard, Change::Filled { generation: 0 }]);
        self.change(self.clone, end).await;
        self.change(directory, Change::DeleteSnapshot(name)).await;
        if self.volume().await.is_ok_and(|volume| volume.has_snapshots) {
            Checker::Leaks.fail("a snapshot of the claim is left");
        }
    }

    async fn volume(&self) -> anyhow::Result<Volume> {
        let listed = self.cluster.admin.claims(Request::List { name: Some("claim".to_owned()) });
        payload!(listed.await?, Response::Volumes)?.pop().context("the claim has no volume")
    }

    async fn change(&self, directory: Ino, change: Change) {
        self.ask(Request::Change { directory, change }).await;
    }

    /// Repeats a request until it succeeds. A fault can last for days.
    async fn ask(&self, request: Request) {
        while let Err(error) = self.cluster.admin.claims(request.clone()).await {
            log::info!("{request:?} is repeated: {error:#}");
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn files_of(&self, generation: u64) -> Files {
        let attrs = self.cluster.newest(|state| Tree::read(state, self.directory)).attrs;
        let own = attrs.into_values().filter(|attr| u64::from(attr.uid) == generation);
        own.map(|attr| (attr.ino, (attr.size, attr.mtime))).collect()
    }
}

/// A holder's mount. Only its process owns the client, whose destructors must run there.
pub(super) struct Mounted {
    pub(super) process: Arc<Process>,
    pub(super) fs: Weak<Fs>,
}

impl Mounted {
    /// Returns `None` if the process dies first.
    pub(super) async fn call<T: Send + 'static, F: Future<Output = T> + Send>(
        &self,
        call: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) -> Option<T> {
        let (fs, (answer, answered)) = (self.fs.clone(), tokio::sync::oneshot::channel());
        self.process.spawn(async move { answer.send(call(fs.upgrade()?).await).ok() });
        answered.await.ok()
    }
}

/// Creates and extends files, and rarely syncs one. Like a careless program, it ignores errors.
async fn write(fs: &Arc<Fs>, uid: u32, synced: &Mutex<BTreeMap<Ino, u64>>) -> Result<(), Errno> {
    let below = |limit: u64| world::get().disks.below(limit);
    let dir = mkdir(fs, uid, fs.root(), &uid.to_string()).await?;
    let (caller, mut open) = (Caller { uid, gid: 0, umask: 0 }, None);
    for call in 0..below(CALLS_MAX) {
        if call % 4 == 0 {
            open = fs
                .create(caller, dir, call.to_string().as_bytes(), 0o644, WRITE)
                .await
                .ok()
                .or(open);
        }
        if let Some((attr, handle)) = &open
            && fs.write(*handle, Place::At(call), Bytes::from_static(b"x"), false).await.is_ok()
            && below(8) == 0
            && fs.fsync(*handle).await.is_ok()
        {
            synced.lock().insert(attr.ino, call + 1);
        }
        sleep(Duration::from_millis(below(800))).await;
    }
    Ok(())
}

pub(super) async fn mkdir(fs: &Arc<Fs>, uid: u32, parent: Ino, name: &str) -> Result<Ino, Errno> {
    let new = NewInode { kind: FileKind::Directory, mode: 0o755, rdev: 0, target: Vec::new() };
    Ok(fs.make(Caller { uid, gid: 0, umask: 0 }, parent, name.as_bytes(), new).await?.ino)
}
