//! A client that a story controls, and the story's view of the monitors and the servers' disks.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::tap::{Filter, Stage, Tap, is_commit, ops};
use crate::cluster::{Cluster, Host};
use crate::faults::{Fault, Kind};
use crate::journal;
use crate::programs::{new_inode, stored};
use okapifs_client::fs::{Caller, Fs, Handle, NewInode, OpenMode, Place, Route, SetAttr};
use okapifs_client::net::link::Shards;
use okapifs_client::net::servers::ServerLinks;
use okapifs_client::net::tickets::Tickets;
use okapifs_client::{Kernel, MemoryBudget, Stale, View};
use okapifs_monitor::namespace::{grants, query};
use okapifs_protocol::codec::shard::{HEADER_BYTES, Header};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{
    Attr, Errno, FileKind, Ino, Limit, ServerId, ShardPlace, StripeRecord, VolumeChanges,
};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::{Extents, MapSlice};
use okapifs_runtime::disk::{Access, Disk};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::disk::SimDisk;
use okapifs_runtime::sim::process::{Machine, Process};
use okapifs_runtime::sim::run::HOME;
use okapifs_runtime::sim::{SeededRandom, world};

pub(super) const READ_WRITE: OpenMode =
    OpenMode { read: true, write: true, append: false, sync: false, no_atime: true };
pub(super) const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0o022 };

pub(super) struct Client<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) fs: Arc<Fs>,
    pub(super) tap: Arc<Tap>,
    /// The name of its machine.
    node: &'static str,
    pub(super) has_handed_over: AtomicBool,
}

/// Turns off the events that would disturb a story: latency spikes make stripes narrow, the janitor
/// rewrites them, and automatic snapshots recall grants.
pub(super) async fn calm_down(cluster: &Cluster) {
    world::get().is_calm.store(true, Ordering::Relaxed);
    cluster.host("monitor-1").state.lock().processes.last().expect("the janitor").kill();
    let request = admin::Request::SetHistory { directory: Ino::ROOT, days: 0 };
    cluster.admin.have_done(&request).await.unwrap();
    // The cluster's mount may have started before the servers.
    cluster.mount(1).call(|fs| async move { fs.session.renew().await }).await;
}

impl<'a> Client<'a> {
    /// Mounts a client on a new machine, runs `story`, and removes the client.
    pub(super) async fn with(
        cluster: &'a Cluster,
        node: &'static str,
        story: impl AsyncFnOnce(&Self),
    ) {
        Self::with_policy_of(cluster, "monitor-1", node, story).await;
    }

    /// Like [`Self::with`], with the certificate and the options that `host` uses.
    pub(super) async fn with_policy_of(
        cluster: &'a Cluster,
        host: &str,
        node: &'static str,
        story: impl AsyncFnOnce(&Self),
    ) {
        let (process, tap) = (Process::new(&Machine::new(node, HOME)), Arc::new(Tap::default()));
        let config = cluster.host(host).client_config("/mnt").unwrap();
        let setup = cluster.host(host).state.lock().setup.clone();
        let view = setup.unwrap_or_default().options().view;
        let fs = process
            .run(Fs::connect_through(config, &view, MemoryBudget::default(), |link| tap.wrap(link)))
            .await;
        let client = Self { cluster, fs: fs.unwrap(), tap, node, has_handed_over: false.into() };
        story(&client).await;
        journal::audit(&client.fs);
        // A client that has handed its session over is muted for good.
        if !client.has_handed_over.load(Ordering::Relaxed) {
            client.evict().await;
        }
        client.tap.is_paused.send_replace(true);
        process.kill();
    }

    /// Returns a second client on this client's machine. It lives until the run ends.
    pub(super) async fn successor(&self) -> Self {
        let (process, tap) =
            (Process::new(&Machine::new(self.node, HOME)), Arc::new(Tap::default()));
        let (config, view) =
            (self.cluster.hosts[0].client_config("/mnt").unwrap(), View::default());
        let fs = process
            .run(Fs::connect_through(config, &view, MemoryBudget::default(), |link| tap.wrap(link)))
            .await;
        Self {
            cluster: self.cluster,
            fs: fs.unwrap(),
            tap,
            node: self.node,
            has_handed_over: false.into(),
        }
    }

    /// Returns the cluster's own mount, which has no tap.
    pub(super) fn other(&self) -> Self {
        let fs = self.cluster.mount(1).fs().expect("it is mounted");
        Self {
            cluster: self.cluster,
            fs,
            tap: Arc::default(),
            node: "mount-1",
            has_handed_over: false.into(),
        }
    }
}

/// The calls of programs.
impl Client<'_> {
    pub(super) async fn create_in(&self, dir: Ino, name: &str) -> (Ino, Handle) {
        let created = self.fs.create(ROOT, dir, name.as_bytes(), 0o644, READ_WRITE).await;
        created.map(|(attr, handle)| (attr.ino, handle)).unwrap()
    }

    pub(super) async fn create(&self) -> (Ino, Handle) {
        self.create_in(Ino::ROOT, &new_name()).await
    }

    pub(super) async fn open(&self, ino: Ino) -> Handle {
        self.fs.open(ino, READ_WRITE).await.unwrap()
    }

    pub(super) async fn write(&self, handle: Handle, offset: u64, data: &[u8]) {
        for (offset, part) in (offset..).step_by(1 << 20).zip(data.chunks(1 << 20)) {
            if self.fs.try_write((handle, Route::Direct), Place::At(offset), part).is_none() {
                let part = Bytes::copy_from_slice(part);
                self.fs.write(handle, Place::At(offset), part, false).await.unwrap();
            }
        }
    }

    pub(super) async fn read(&self, handle: Handle, offset: u64, size: u32) -> Vec<u8> {
        let parts = match self.fs.try_read(handle, offset, size) {
            Some(parts) => parts,
            None => self.fs.read(handle, offset, size).await,
        };
        parts.unwrap().concat()
    }

    pub(super) async fn truncate(&self, ino: Ino, size: u64) -> Result<u64, Errno> {
        let changes = SetAttr { size: Some(size), ..SetAttr::default() };
        self.fs.setattr(ino, changes).await.map(|attr| attr.size)
    }

    /// Closes a file, and waits until its grant is released.
    pub(super) async fn close(&self, ino: Ino, handle: Handle) {
        self.fs.release(handle).await;
        self.fs.sync_all().await.unwrap();
        until(|| !self.is_held(ino)).await;
    }

    /// Creates a file with durable content, and leaves it open.
    pub(super) async fn synced(&self, content: &[u8]) -> (Ino, Handle) {
        let (ino, handle) = self.create().await;
        self.write(handle, 0, content).await;
        self.fs.fsync(handle).await.unwrap();
        (ino, handle)
    }

    pub(super) async fn closed(&self, content: &[u8]) -> Ino {
        let (ino, handle) = self.create().await;
        self.write(handle, 0, content).await;
        self.close(ino, handle).await;
        ino
    }

    /// Writes and closes many files at the same moment, and syncs them.
    pub(super) async fn closed_together(&self, contents: &[Vec<u8>]) -> Vec<Ino> {
        let files = join_all(contents.iter().map(|_| self.create())).await;
        for ((_, handle), content) in files.iter().zip(contents) {
            self.write(*handle, 0, content).await;
            self.fs.release(*handle).await;
        }
        self.fs.sync_all().await.unwrap();
        files.into_iter().map(|(ino, _)| ino).collect()
    }

    pub(super) async fn check(&self, ino: Ino, content: &[u8]) {
        let handle = self.fs.open(ino, OpenMode { write: false, ..READ_WRITE }).await.unwrap();
        for (at, part) in (0..).step_by(300_000).zip(content.chunks(300_000)) {
            assert!(self.read(handle, at, 300_000).await == part, "inode {ino} differs after {at}");
        }
        self.fs.release(handle).await;
    }

    pub(super) async fn set_mode(&self, ino: Ino, mode: u16) -> Result<(), Errno> {
        self.fs.setattr(ino, SetAttr { mode: Some(mode), ..SetAttr::default() }).await.map(drop)
    }

    /// Creates an empty file, and checks that the monitors do not have it yet.
    pub(super) async fn make_deferred(&self, dir: Ino, name: &str) -> Ino {
        let made = self.fs.make(ROOT, dir, name.as_bytes(), new_inode(FileKind::Regular));
        let ino = soon(made).await.unwrap().ino;
        assert_eq!(self.stored(ino), None, "the creation is not deferred");
        ino
    }

    pub(super) async fn make_directory(&self) -> Ino {
        let new = NewInode { kind: FileKind::Directory, mode: 0o755, rdev: 0, target: Vec::new() };
        self.fs.make(ROOT, Ino::ROOT, new_name().as_bytes(), new).await.unwrap().ino
    }
}

/// The rest of the cluster.
impl Client<'_> {
    pub(super) async fn administer(&self, request: admin::Request) {
        self.cluster.admin.change(request).await.unwrap();
    }

    pub(super) async fn volume(&self, changes: VolumeChanges) -> Ino {
        let directory = self.other().make_directory().await;
        self.administer(admin::Request::CreateVolume { directory, changes }).await;
        directory
    }

    pub(super) async fn volume_with_quota(&self, bytes: u64) -> Ino {
        let bytes_max = Some(Limit::AtMost(bytes));
        self.volume(VolumeChanges { bytes_max, ..VolumeChanges::default() }).await
    }

    pub(super) async fn volume_with_file_quota(&self, files: u64) -> Ino {
        let files_max = Some(Limit::AtMost(files));
        self.volume(VolumeChanges { files_max, ..VolumeChanges::default() }).await
    }

    /// Makes the other mount store this many bytes in a directory.
    pub(super) async fn use_up_quota(&self, dir: Ino, bytes: usize) {
        let other = self.other();
        let (ino, handle) = other.create_in(dir, "filler").await;
        other.write(handle, 0, &content(bytes)).await;
        other.close(ino, handle).await;
    }

    fn map(&self, ino: Ino) -> MapSlice {
        self.cluster.newest(|state| query::map_of(state, ino, 0)).unwrap().expect("it exists")
    }

    /// Returns the attributes that the monitors have.
    pub(super) fn saved(&self, ino: Ino) -> Attr {
        self.map(ino).attr
    }

    /// Like [`Self::saved`], for an inode of any kind that may not exist.
    pub(super) fn stored(&self, ino: Ino) -> Option<Attr> {
        stored(self.cluster, ino)
    }

    pub(super) fn extents(&self, ino: Ino) -> Extents {
        self.map(ino).extents.expect("no version was named")
    }

    pub(super) fn stripes(&self, ino: Ino) -> Vec<StripeRecord> {
        self.extents(ino).stripes
    }

    /// Returns the numbers of data and parity shards of a file's stripes.
    pub(super) fn widths(&self, ino: Ino) -> Vec<(u8, u8)> {
        self.stripes(ino).iter().map(|stripe| (stripe.width.data, stripe.width.parity)).collect()
    }

    pub(super) fn is_held(&self, ino: Ino) -> bool {
        self.cluster.newest(|state| grants::holder(state, ino)).unwrap().is_some()
    }

    /// Returns the data that the client has parked for a file.
    pub(super) fn parked(&self, ino: Ino) -> Vec<u8> {
        self.cluster.with_parked(ino, Vec::new())
    }

    /// Ends the client's session. The client learns of that with its next request.
    pub(super) async fn evict(&self) {
        self.evict_and(async {}).await;
    }

    /// Ends the client's session, and delays its requests until `meanwhile` is done.
    pub(super) async fn evict_and(&self, meanwhile: impl Future) {
        self.tap.is_paused.send_replace(true);
        let request = Request::EvictDead { session: self.fs.session_id(), node: self.node.into() };
        assert_eq!(self.tap.link().call(&request).await, Response::Done);
        meanwhile.await;
        self.tap.is_paused.send_replace(false);
    }

    /// Ends the session when the next matching call reaches this stage, and loses that message.
    pub(super) async fn evict_at(&self, stage: Stage, filter: Filter) {
        let held = self.tap.hold(stage, filter).await;
        self.evict().await;
        held.lose();
    }

    /// Makes the monitors refuse this many commits, by restarting a server that has a shard.
    pub(super) async fn refuse_commits(&self, count: usize) {
        for _ in 0..count {
            let held = self.tap.hold(Stage::Request, is_commit).await;
            let server = ops(&held.request).find_map(|op| match op {
                Op::Commit(commit) => Some(commit.stripe.shards[0].server),
                _ => None,
            });
            self.restart(server.expect("it is a commit")).await;
        }
    }

    /// Restarts a server, and waits until the client knows its new epoch.
    pub(super) async fn restart(&self, server: ServerId) {
        let record = || self.cluster.newest(|state| query::server(state, server)).unwrap().unwrap();
        let (before, kill) = (record().epoch, &[&self.host(server).machine.name[..]]);
        Fault::new(Kind::Kill, kill).during(self.cluster, sleep(Duration::from_millis(1))).await;
        until(|| record().epoch > before).await;
        self.fs.session.renew().await;
    }

    pub(super) fn host(&self, server: ServerId) -> &Host {
        let placement = self.fs.session.placement();
        let entry = placement.servers.iter().find(|entry| entry.id == server).unwrap();
        self.cluster.hosts.iter().find(|host| host.address() == entry.address).unwrap()
    }

    pub(super) fn disk(&self, server: &str) -> SimDisk {
        self.cluster.host(server).machine.disk(&self.cluster.dir.of(server))
    }

    /// Returns the file, the offset and the header of a server's shard of a stripe, if it has one.
    pub(super) fn find_shard(
        &self,
        server: &str,
        stripe: &StripeRecord,
    ) -> Option<(String, u64, Header)> {
        let disk = self.disk(server);
        for path in disk.files() {
            let file = disk.open(&path, Access::Cached).unwrap();
            for offset in (0..file.length().unwrap()).step_by(BLOCK as usize) {
                if let Ok(header) =
                    Header::parse(&file.read(offset, HEADER_BYTES).unwrap_or_default())
                    && header.ident.stripe == stripe.id
                    && !header.dead
                {
                    return Some((path, offset, header));
                }
            }
        }
        None
    }

    /// Flips the bits of `pattern` at the start of these blocks, in a server's shard of a stripe.
    pub(super) fn flip(
        &self,
        server: &str,
        stripe: &StripeRecord,
        blocks: Range<u32>,
        pattern: u64,
    ) {
        let Some((path, offset, header)) = self.find_shard(server, stripe) else {
            let name = |place: &ShardPlace| &self.host(place.server).machine.name;
            assert!(stripe.shards.iter().all(|place| name(place) != server), "a shard is missing");
            return;
        };
        let disk = self.disk(server);
        for block in blocks.start..blocks.end.min(header.blocks()) {
            let start = offset as usize + (header.head_bytes() + block * BLOCK) as usize;
            for bit in (0..u64::BITS).filter(|bit| pattern >> bit & 1 == 1) {
                disk.flip(&path, start + bit as usize / 8, bit % 8);
            }
        }
    }

    /// Returns new links to the servers, which show these tickets.
    pub(super) fn server_links(&self, tickets: &Arc<Tickets>) -> Arc<dyn Shards> {
        let credentials = self.cluster.hosts[0].client_config("").unwrap().credentials;
        let links = ServerLinks::new(credentials, self.tap.clone(), Arc::clone(tickets));
        links.update(&self.fs.session.placement());
        Arc::new(links)
    }

    /// Gives the client a kernel whose invalidations wait for the story, until it drops the result.
    pub(super) fn busy_kernel(&self) -> mpsc::UnboundedReceiver<Invalidation> {
        let (invalidations, received) = mpsc::unbounded_channel();
        self.fs.kernel_is(Arc::new(BusyKernel(invalidations)));
        received
    }
}

/// A request to drop pages, which is done when this is dropped.
pub(super) struct Invalidation {
    pub(super) pages: Vec<Range<u64>>,
    _done: oneshot::Sender<()>,
}

struct BusyKernel(mpsc::UnboundedSender<Invalidation>);

impl Kernel for BusyKernel {
    fn forget(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()> {
        let (_done, done) = oneshot::channel();
        let pages = Vec::from_iter(stale.into_iter().flat_map(|stale| stale.pages));
        if !pages.is_empty() {
            drop(self.0.send(Invalidation { pages, _done }));
        }
        done.map(drop).boxed()
    }

    fn hear_out(&self) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn forget_entirely(&self, _: Vec<Ino>) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn may_lose(&self, _: Vec<Attr>) {}
}

fn new_name() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    COUNT.fetch_add(1, Ordering::Relaxed).to_string()
}

/// Returns random bytes. Their period is a prime, so that no two blocks are alike.
pub(super) fn content(length: usize) -> Vec<u8> {
    let mut period = vec![0; length.min(8191)];
    SeededRandom::new(1).fill(&mut period);
    let mut bytes = period.repeat(length / 8191 + 1);
    bytes.truncate(length);
    bytes
}

/// Fails unless `work` ends within ten seconds.
pub(super) async fn soon<T>(work: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(10), work).await.expect("it takes less than ten seconds")
}

/// Fails if `work` ends within half a second.
pub(super) async fn waits(work: impl Future) {
    assert!(timeout(Duration::from_millis(500), work).await.is_err(), "it does not wait");
}

pub(super) async fn until(condition: impl Fn() -> bool) {
    soon(async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}
