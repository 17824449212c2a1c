//! Counts the round trips that common programs wait for, and the Raft entries that they cause.
//!
//! Each story makes the calls that the kernel sends for the real program. Counts are per commit or
//! per file, and include round trips to servers.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::harness::{Client, READ_WRITE, calm_down, content};
use super::locks::posix;
use super::tap::Stage;
use crate::cluster::Shape;
use crate::mount_setup::MountSetup;
use crate::programs::{ROOT, new_inode, set_default_acl};
use crate::run::scenario;
use crate::setup;
use okapifs_client::WalFile;
use okapifs_client::fs::{Handle, Lock, OpenMode, Requester, SetAttr};
use okapifs_protocol::types::LockMode::{self, Exclusive, Shared};
use okapifs_protocol::types::acl::{ACCESS_ACL, Acl};
use okapifs_protocol::types::{Errno, FileKind, Ino, LockRange, Timestamp};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::{RenameMode, XattrMode};

const TOLERANCE: f64 = 0.2;
const COMMITS: usize = 40;
const FILES: usize = 25;
/// The first 16 changes of `chmod -R` are synchronous, so it needs a larger tree than the others.
const MANY_DIRS: usize = 20;
const FEW_DIRS: usize = 3;
/// After this time, a mount has returned its grants and delegations.
const IDLE: Duration = Duration::from_secs(2);
const WRITE_ONLY: OpenMode = OpenMode { read: false, ..READ_WRITE };
const NO_CHANGE: SetAttr =
    SetAttr { mode: None, uid: None, gid: None, size: None, atime: None, mtime: None };
const CHMOD: SetAttr = SetAttr { mode: Some(0o640), ..NO_CHANGE };
const CHOWN: SetAttr = SetAttr { uid: Some(0), gid: Some(0), ..NO_CHANGE };
const TOUCH: SetAttr = SetAttr { mtime: Some(Timestamp { seconds: 1, nanos: 0 }), ..NO_CHANGE };

stories! { databases_need_few_round_trips:
    write_and_fsync,
    pgbench,
    sqlite_in_wal_mode,
    sqlite_with_a_journal,
}

stories! { work_in_existing_trees_needs_few_round_trips:
    chmod_and_rm,
    rm_after_a_scan,
    rm_of_empty_directories,
    overwrite,
    rsync,
    add_files,
    cp_within_a_volume,
    backup_of_a_snapshot,
}

#[test]
fn untar_needs_no_round_trips_on_any_client() {
    scenario(Shape { mounts: 3, ..Shape::SMALL }, async |cluster| {
        let subtree = MountSetup { has_subtree: true, ..MountSetup::default() };
        let mapped = MountSetup { maps_ids: true, squashes_root: true, ..MountSetup::default() };
        let home = setup::apply(cluster, &[MountSetup::default(), subtree, mapped]).await.unwrap();
        calm_down(cluster).await;
        for (host, case) in [("mount-2", "subtree"), ("mount-3", "ID map")] {
            let story = async |client: &Client<'_>| untar(client, home, case).await;
            Client::with_policy_of(cluster, host, case, story).await;
        }
        Client::with(cluster, "plain", async |client| {
            untar(client, client.volume_with_file_quota(100_000).await, "file quota").await;
            set_default_acl(&client.fs, home).await.unwrap();
            untar(client, home, "ACL").await;
        })
        .await;
    });
}

/// Makes a program's calls, and adds up the round trips that they wait for.
struct Meter<'a> {
    client: &'a Client<'a>,
    round_trips: Cell<usize>,
}

impl<'a> Meter<'a> {
    fn new(client: &'a Client<'a>) -> Self {
        Self { client, round_trips: Cell::new(0) }
    }

    /// Fails if `work` needs more round trips or Raft entries for each of its `count` items.
    async fn require(&self, what: &str, count: usize, limits: [f64; 2], work: impl Future) {
        let entries =
            async || self.client.cluster.admin.status().await.unwrap().monitors[0].applied;
        let before = entries().await;
        self.round_trips.set(0);
        Requester { thread: 7, ..Requester::default() }.run(Box::pin(work)).await;
        self.client.fs.sync_all().await.unwrap();
        let totals = [self.round_trips.get(), (entries().await - before) as usize];
        let costs = totals.map(|total| total as f64 / count as f64);
        println!("{what}: {costs:.2?} round trips and Raft entries");
        let is_cheap = costs.iter().zip(limits).all(|(cost, limit)| *cost <= limit + TOLERANCE);
        assert!(is_cheap, "{what} may need only {limits:?}");
    }

    async fn require_per_commit(&self, what: &str, limits: [f64; 2], commit: impl AsyncFn(u64)) {
        // The first commits get the grants and the lock delegations.
        commit(0).await;
        commit(1).await;
        let commits = async {
            for number in 0..COMMITS {
                commit(2 + number as u64).await;
            }
        };
        self.require(what, COMMITS, limits, commits).await;
    }

    /// Runs `work` for each directory and name in an existing tree.
    async fn require_per_file(&self, what: &str, limits: [f64; 2], work: impl AsyncFn(Ino, &str)) {
        let top = self.existing_tree(FEW_DIRS).await;
        let walk = async {
            for (_, dir) in self.list(top).await {
                for (name, _) in self.list(dir).await {
                    work(dir, &name).await;
                }
            }
        };
        self.require(what, FEW_DIRS * FILES, limits, walk).await;
    }

    async fn existing_tree(&self, dirs: usize) -> Ino {
        let top = self.client.make_directory().await;
        self.extract(top, dirs).await;
        self.client.fs.sync_all().await.unwrap();
        sleep(IDLE).await;
        top
    }

    async fn extract(&self, top: Ino, dirs: usize) {
        for dir in 0..dirs {
            let dir = self.mkdir(top, &dir.to_string()).await;
            for file in 0..FILES {
                let (ino, handle) = self.create(dir, &file.to_string(), WRITE_ONLY).await;
                self.write(handle, 0, 400).await;
                self.set(ino, &[TOUCH, CHOWN, CHMOD]).await;
                self.close(handle).await;
            }
            self.set(dir, &[TOUCH, CHOWN, CHMOD]).await;
        }
    }

    async fn call<T>(&self, call: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let answer = Box::pin(call).await;
        self.round_trips.set(self.round_trips.get() + self.client.tap.round_trips_since(began));
        answer
    }

    /// The kernel checks the directory's permissions first.
    async fn lookup(&self, dir: Ino, name: &str) -> Result<Ino, Errno> {
        self.stat(dir).await;
        self.call(self.client.fs.lookup(dir, name.as_bytes())).await.map(|attr| attr.ino)
    }

    async fn stat(&self, ino: Ino) {
        self.call(self.client.fs.getattr(ino)).await.unwrap();
    }

    async fn list(&self, dir: Ino) -> Vec<(String, Ino)> {
        let entries = self.call(self.client.fs.readdir(dir, 0, 1000, true)).await.unwrap().entries;
        entries.into_iter().map(|it| (String::from_utf8(it.name).unwrap(), it.ino)).collect()
    }

    async fn mkdir(&self, dir: Ino, name: &str) -> Ino {
        assert_eq!(self.lookup(dir, name).await, Err(Errno::NotFound));
        let new = new_inode(FileKind::Directory);
        self.call(self.client.fs.make(ROOT, dir, name.as_bytes(), new)).await.unwrap().ino
    }

    async fn create(&self, dir: Ino, name: &str, mode: OpenMode) -> (Ino, Handle) {
        assert_eq!(self.lookup(dir, name).await, Err(Errno::NotFound));
        let created =
            self.call(self.client.fs.create(ROOT, dir, name.as_bytes(), 0o600, mode)).await;
        created.map(|(attr, handle)| (attr.ino, handle)).unwrap()
    }

    async fn unlink(&self, dir: Ino, name: &str) {
        let (fs, ino) = (&self.client.fs, self.lookup(dir, name).await.unwrap());
        if self.call(fs.remove_deferred(dir, name.as_bytes(), false)).await.is_none() {
            self.call(fs.unlink(dir, name.as_bytes())).await.unwrap();
        }
        fs.forget(ino);
    }

    /// Removes the subdirectories of `top`, and their files.
    async fn empty(&self, top: Ino) {
        for (name, dir) in self.list(top).await {
            for (name, _) in self.list(dir).await {
                self.unlink(dir, &name).await;
            }
            self.call(self.client.fs.rmdir(top, name.as_bytes())).await.unwrap();
        }
    }

    async fn set(&self, ino: Ino, calls: &[SetAttr]) {
        for changes in calls {
            self.call(self.client.fs.setattr(ino, *changes)).await.unwrap();
        }
    }

    async fn write(&self, handle: Handle, offset: u64, length: usize) {
        self.call(self.client.write(handle, offset, &content(length))).await;
    }

    async fn fdatasync(&self, handle: Handle) {
        self.call(self.client.fs.fdatasync(handle)).await.unwrap();
    }

    async fn lock(&self, handle: Handle, calls: &[(u64, u64, Option<LockMode>)]) {
        for &(start, end, mode) in calls {
            let lock = Lock { range: LockRange { start, end }, mode, ..posix(1, Shared) };
            self.call(self.client.try_lock(handle, lock)).await.unwrap();
        }
    }

    async fn close(&self, handle: Handle) {
        self.call(self.client.fs.flush(handle, false)).await.unwrap();
        self.call(self.client.fs.release(handle)).await;
    }
}

async fn write_and_fsync(client: &Client<'_>) {
    let (meter, (_, file)) = (Meter::new(client), client.synced(&content(64 << 12)).await);
    let commit = async |number| {
        meter.write(file, number * 7 % 64 * 4096, 4096).await;
        meter.call(client.fs.fsync(file)).await.unwrap();
    };
    meter.require_per_commit("write and fsync", [2.0, 1.0], commit).await;
}

/// Each commit writes the last page of a preallocated log again.
async fn pgbench(client: &Client<'_>) {
    let (meter, (_, log)) = (Meter::new(client), client.synced(&content(8 << 13)).await);
    let commit = async |number| {
        meter.write(log, number / 16 * 8192, 8192).await;
        meter.fdatasync(log).await;
    };
    meter.require_per_commit("pgbench", [2.0, 1.0], commit).await;
}

async fn sqlite_in_wal_mode(client: &Client<'_>) {
    let (meter, (ino, index)) = (Meter::new(client), client.create().await);
    let (log_ino, log) = client.synced(&content(32)).await;
    client.fs.locks.wal.mark(ino, Some(WalFile::Index));
    meter.lock(index, &[(128, 128, Some(Exclusive)), (128, 128, Some(Shared))]).await;
    let commit = async |number: u64| {
        meter.lock(index, &[(124, 124, Some(Exclusive)), (124, 124, None)]).await;
        meter.lock(index, &[(124, 124, Some(Shared)), (120, 120, Some(Exclusive))]).await;
        let frame = 32 + number * (24 + 4096);
        meter.write(log, frame, 24).await;
        meter.write(log, frame + 24, 4096).await;
        meter.fdatasync(log).await;
        meter.stat(log_ino).await;
        meter.lock(index, &[(120, 120, None), (124, 124, None)]).await;
    };
    meter.require_per_commit("SQLite in WAL mode", [2.0, 1.0], commit).await;
}

async fn sqlite_with_a_journal(client: &Client<'_>) {
    const PENDING: u64 = 1 << 30;
    let (meter, dir) = (Meter::new(client), client.other().make_directory().await);
    let (ino, database) = meter.create(dir, "db", READ_WRITE).await;
    let pending = |mode| (PENDING, PENDING, mode);
    let readers = |mode| (PENDING + 2, PENDING + 511, Some(mode));
    let commit = async |_| {
        meter.lock(database, &[pending(Some(Shared)), readers(Shared), pending(None)]).await;
        for name in ["db-journal", "db-wal"] {
            assert_eq!(meter.lookup(dir, name).await, Err(Errno::NotFound));
        }
        meter.stat(ino).await;
        meter.call(client.read(database, 0, 4096)).await;
        meter.lock(database, &[(PENDING + 1, PENDING + 1, Some(Exclusive))]).await;
        let (journal_ino, journal) = meter.create(dir, "db-journal", READ_WRITE).await;
        meter.set(journal_ino, &[CHOWN]).await;
        for (offset, length) in [(0, 512), (512, 4104), (4616, 4104)] {
            meter.write(journal, offset, length).await;
        }
        meter.lock(database, &[pending(Some(Exclusive)), readers(Exclusive)]).await;
        meter.fdatasync(journal).await;
        meter.call(client.fs.sync_directory(dir)).await.unwrap();
        meter.write(journal, 0, 12).await;
        meter.fdatasync(journal).await;
        meter.write(database, 0, 4096).await;
        meter.write(database, 4096, 4096).await;
        meter.fdatasync(database).await;
        meter.close(journal).await;
        meter.unlink(dir, "db-journal").await;
        let unlocks = [readers(Shared), (PENDING, PENDING + 1, None), (0, LockRange::LAST, None)];
        meter.lock(database, &unlocks).await;
    };
    // The mount unpins each removed journal in the background, which costs one more entry.
    let _unpins = client.tap.hold(Stage::Request, |call| matches!(call, Request::Unpin { .. }));
    meter.require_per_commit("SQLite with a journal", [8.0, 5.0], commit).await;
}

async fn chmod_and_rm(client: &Client<'_>) {
    let meter = Meter::new(client);
    let (top, private) =
        (meter.existing_tree(MANY_DIRS).await, SetAttr { mode: Some(0o700), ..NO_CHANGE });
    let chmod = async {
        for (_, dir) in meter.list(top).await {
            meter.set(dir, &[private]).await;
            for (name, _) in meter.list(dir).await {
                meter.set(meter.lookup(dir, &name).await.unwrap(), &[private]).await;
            }
        }
    };
    meter.require("chmod -R", MANY_DIRS * FILES, [0.1, 0.1], chmod).await;
    sleep(IDLE).await;
    meter.require("rm -r", MANY_DIRS * FILES, [0.0, 0.0], meter.empty(top)).await;
}

/// Another mount has listed the tree once, as a media server does.
async fn rm_after_a_scan(client: &Client<'_>) {
    let (meter, other) = (Meter::new(client), client.other());
    let (top, scanner) = (meter.existing_tree(MANY_DIRS).await, Meter::new(&other));
    for (_, dir) in scanner.list(top).await {
        scanner.list(dir).await;
    }
    sleep(Duration::from_secs(11)).await;
    meter.require("rm -r after a scan", MANY_DIRS * FILES, [0.0, 0.0], meter.empty(top)).await;
    assert_eq!(scanner.list(top).await, []);
}

async fn rm_of_empty_directories(client: &Client<'_>) {
    const DIRS: usize = 300;
    let (meter, top) = (Meter::new(client), client.make_directory().await);
    for dir in 0..DIRS {
        meter.mkdir(top, &dir.to_string()).await;
    }
    client.fs.sync_all().await.unwrap();
    sleep(IDLE).await;
    // Each directory is listed, which is one round trip.
    meter.require("rm -r of empty directories", DIRS, [1.0, 0.1], meter.empty(top)).await;
}

async fn overwrite(client: &Client<'_>) {
    let meter = Meter::new(client);
    let overwrite = async |dir, name: &str| {
        let ino = meter.lookup(dir, name).await.unwrap();
        let handle = meter.call(client.fs.open(ino, WRITE_ONLY)).await.unwrap();
        meter.set(ino, &[SetAttr { size: Some(0), ..NO_CHANGE }]).await;
        assert!(client.fs.is_worth_sharing(ino, ino, 300), "`cp` over a file would need space");
        meter.write(handle, 0, 300).await;
        meter.close(handle).await;
    };
    meter.require_per_file("overwrite", [1.0, 2.0], overwrite).await;
}

async fn rsync(client: &Client<'_>) {
    let meter = Meter::new(client);
    let replace = async |dir, name: &str| {
        let (old, temporary) = (meter.lookup(dir, name).await.unwrap(), format!(".{name}"));
        let (ino, handle) = meter.create(dir, &temporary, READ_WRITE).await;
        meter.set(ino, &[SetAttr { mode: Some(0o600), ..NO_CHANGE }]).await;
        meter.write(handle, 0, 500).await;
        meter.close(handle).await;
        meter.stat(ino).await;
        meter.set(ino, &[TOUCH, CHMOD]).await;
        let [from, to] = [temporary.as_bytes(), name.as_bytes()];
        meter.call(client.fs.rename(dir, from, dir, to, RenameMode::Replace)).await.unwrap();
        client.fs.forget(old);
    };
    meter.require_per_file("rsync", [3.0, 2.0], replace).await;
}

async fn add_files(client: &Client<'_>) {
    let meter = Meter::new(client);
    let add = async |dir, name: &str| {
        let (_, handle) = meter.create(dir, &format!("new-{name}"), WRITE_ONLY).await;
        meter.write(handle, 0, 400).await;
        meter.close(handle).await;
    };
    meter.require_per_file("add files", [1.0, 1.0], add).await;
}

async fn cp_within_a_volume(client: &Client<'_>) {
    let (meter, fs, acl) = (Meter::new(client), &client.fs, Acl::of_mode(0o640).to_bytes());
    let top = meter.existing_tree(FEW_DIRS).await;
    let cp = async {
        let copy = meter.mkdir(Ino::ROOT, "copy").await;
        for (name, dir) in meter.list(top).await {
            let new_dir = meter.mkdir(copy, &name).await;
            for (name, source) in meter.list(dir).await {
                let from = meter
                    .call(fs.open(source, OpenMode { write: false, ..READ_WRITE }))
                    .await
                    .unwrap();
                let (ino, to) = meter.create(new_dir, &name, WRITE_ONLY).await;
                assert!(!fs.is_worth_sharing(source, ino, 400));
                meter.call(client.read(from, 0, 4096)).await;
                meter.write(to, 0, 400).await;
                assert!(fs.is_worth_sharing(source, ino, 400), "a replacement would need space");
                meter.set(ino, &[TOUCH]).await;
                meter.call(fs.listxattr(source)).await.unwrap();
                meter
                    .call(fs.setxattr(ino, ACCESS_ACL, &acl, XattrMode::Set, false))
                    .await
                    .unwrap();
                meter.close(to).await;
                meter.close(from).await;
            }
            meter.set(new_dir, &[TOUCH, CHMOD]).await;
        }
    };
    meter.require("cp -a", FEW_DIRS * FILES, [0.0, 0.0], cp).await;
}

async fn backup_of_a_snapshot(client: &Client<'_>) {
    let meter = Meter::new(client);
    let top = meter.existing_tree(MANY_DIRS).await;
    let name = "nightly".to_owned();
    client.administer(admin::Request::CreateSnapshot { directory: Ino::ROOT, name }).await;
    let backup = async {
        let snapshots = meter.lookup(top, ".snapshot").await.unwrap();
        for (_, dir) in meter.list(meter.lookup(snapshots, "nightly").await.unwrap()).await {
            for (_, ino) in meter.list(dir).await {
                let open = client.fs.open(ino, OpenMode { write: false, ..READ_WRITE });
                let handle = meter.call(open).await.unwrap();
                assert_eq!(meter.call(client.read(handle, 0, 4096)).await.len(), 400);
                meter.close(handle).await;
            }
        }
    };
    meter.require("a backup of a snapshot", MANY_DIRS * FILES, [0.1, 0.0], backup).await;
}

async fn untar(client: &Client<'_>, dir: Ino, case: &str) {
    let meter = Meter::new(client);
    let untar = async { meter.extract(meter.mkdir(dir, case).await, FEW_DIRS).await };
    meter.require(&format!("untar ({case})"), FEW_DIRS * FILES, [0.0, 0.0], untar).await;
}
