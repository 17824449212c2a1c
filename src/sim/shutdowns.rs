//! Mounts that end with unsaved changes and park their journals, and later mounts that replay them.
//! Another mount may change the same files in between.
//!
//! Once a journal is parked, each change that its mount had accepted must end up in the cluster,
//! with its mode. After a conflict or the death of a replaying mount, its data may be parked
//! instead. A replay never overwrites the other mount's change.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::checker::Checker;
use super::claims::{Mounted, WRITE, mkdir};
use super::cluster::{Cluster, Host};
use super::programs::{READ_WRITE, resolve};
use okapifs_client::fs::{Caller, Handle, OpenMode, Place};
use okapifs_client::parked::{self, entry::Entry};
use okapifs_client::{Config, Fs, Kernel, MemoryBudget, Stale, View};
use okapifs_config::find;
use okapifs_protocol::crypto::volume::parking::ParkingKey;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{Attr, Errno, Ino};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::process::Process;
use okapifs_runtime::sim::world;
use okapifs_runtime::task;

const HOME: &str = "shutdowns";
const EDITED: &str = "edited";
const THEIRS: &[u8] = b"another mount's text";
const TURNS_MAX: u32 = 3;
/// How long the mounts may take to end once all faults are healed.
const END_TIMEOUT: Duration = Duration::from_secs(300);
const CALLER: Caller = Caller { uid: 0, gid: 0, umask: 0 };

/// A file whose calls have all succeeded.
#[derive(Clone, Debug)]
struct Accepted {
    path: Vec<String>,
    ino: Ino,
    mode: u16,
    content: Vec<u8>,
}

/// The changes of one mount that has parked its journal.
struct Turn {
    host: String,
    files: Vec<Accepted>,
    /// The file that another mount has tried to write, and whether it has succeeded.
    conflict: Option<(Vec<String>, bool)>,
}

pub(super) struct Shutdowns<'a> {
    cluster: &'a Cluster,
    turns: RefCell<Vec<Turn>>,
    /// The machines on which a mount has died by a fault.
    struck: RefCell<Vec<String>>,
    is_over: Cell<bool>,
}

fn draw(end: u64) -> u64 {
    world::get().disks.below(end)
}

impl Cluster {
    /// Lays all parked bytes of a file over `content`.
    pub(super) fn with_parked(&self, ino: Ino, mut content: Vec<u8>) -> Vec<u8> {
        let key = |entry: &Entry| {
            let wrap = entry.header.as_ref()?.wraps.first()?;
            ParkingKey::from_wrap(wrap, &self.master_key.lock().as_ref()?.of_contents(wrap.with))
        };
        let entries = Entry::all(&parked::dir(&self.dir.run())).expect("the spool is readable");
        let files = entries.iter().flat_map(|it| it.files(key(it).as_ref()).expect("it is intact"));
        for (offset, bytes) in files.filter(|file| file.ino == ino).flat_map(|file| file.pieces) {
            let range = offset as usize..offset as usize + bytes.len();
            content.resize(content.len().max(range.end), 0);
            content[range].copy_from_slice(&bytes);
        }
        content
    }
}

impl<'a> Shutdowns<'a> {
    /// Creates the directory, before any fault.
    pub(super) async fn prepare(cluster: &'a Cluster) -> Self {
        let made = cluster
            .mount(1)
            .call(async |fs| {
                mkdir(&fs, 0, Ino::ROOT, HOME).await?;
                fs.sync_all().await
            })
            .await;
        made.expect("it is mounted").expect("there is no fault");
        let (turns, struck, is_over) = Default::default();
        Self { cluster, turns, struck, is_over }
    }

    pub(super) async fn during<T>(&self, faults: impl Future<Output = T>) -> T {
        let faults = async {
            let done = faults.await;
            self.is_over.set(true);
            done
        };
        let mut nodes =
            Box::pin(join_all(self.cluster.of_role("mount").map(|it| self.run_node(it))));
        let mut faults = Box::pin(faults);
        let done = tokio::select! {
            done = &mut faults => done,
            _ = &mut nodes => return faults.await,
        };
        if timeout(END_TIMEOUT, nodes).await.is_err() {
            Checker::Liveness.fail("a mount that parks or replays a journal does not end");
        }
        done
    }

    async fn run_node(&self, host: &Host) {
        for number in 0..TURNS_MAX {
            sleep(Duration::from_millis(draw(4000))).await;
            if self.is_over.get() {
                return;
            }
            let Some(mounted) = self.mount(host, "/laptop").await else { continue };
            let dir = format!("{}-{number}", host.machine.name);
            let files = self.work_and_park(&mounted, dir).await;
            mounted.process.kill();
            let Some(files) = files else {
                self.struck.borrow_mut().push(host.machine.name.clone());
                continue;
            };
            let conflict = self.interfere(host, &files).await;
            self.turns.borrow_mut().push(Turn { host: host.machine.name.clone(), files, conflict });
        }
    }

    /// Returns `None` if a fault kills the mount before its journal is parked.
    async fn work_and_park(&self, mounted: &Mounted, dir: String) -> Option<Vec<Accepted>> {
        let accepted = Arc::<Mutex<Vec<Accepted>>>::default();
        let (noted, ending, run_dir) = (Arc::clone(&accepted), draw(3), self.cluster.dir.run());
        let parking = mounted.call(async move |fs| {
            let mut mapped = None;
            let working = async {
                let top = mkdir(&fs, 0, fs.root(), &dir).await?;
                // A daemon that is killed cannot take the kernel's pages.
                if ending != 2 && draw(2) == 0 {
                    mapped = Some(map(&fs, &dir).await?);
                }
                work(&fs, (top, dir), &noted).await
            };
            if let Err(errno) = working.await {
                log::info!("a mount that will park its journal got {errno}");
            }
            // The longer this takes, the more is in flight or saved.
            sleep(Duration::from_millis(draw(1 + draw(2000)))).await;
            fs.session.mute();
            if let Some((handle, file)) = mapped {
                let (client, page) = (Arc::clone(&fs), file.content.clone().into());
                let sent = task::spawn(async move { client.write_back(handle, 0, page).await });
                fs.kernel_is(Arc::new(DirtyKernel(sent.map(drop).boxed().shared())));
                noted.lock().push(file);
            }
            match ending {
                0 => drop(fs.shutdown().await),
                // sync(2), and then a power cut.
                1 => fs.save_or_park().await.expect("the spool is writable"),
                // The keeper parks the journal of a daemon that was killed.
                _ => parked::park(fs.journal(), &run_dir),
            }
        });
        parking.await.map(|()| accepted.lock().clone())
    }

    /// May write one of the files from another mount, whose subtree differs.
    async fn interfere(&self, host: &Host, files: &[Accepted]) -> Option<(Vec<String>, bool)> {
        let path = files.get(draw(3 * files.len() as u64 + 1) as usize)?.path.clone();
        let other = self.connect(host, ("/other", "")).await?;
        let names = [vec![HOME.to_owned()], path.clone()].concat();
        let written = other.call(async move |fs| {
            let written = write(&fs, &names, 0o644, THEIRS).await.and(fs.sync_all().await);
            fs.shutdown().await.is_none() && written.is_ok()
        });
        let is_written = written.await == Some(true);
        other.process.kill();
        Some((path, is_written))
    }

    /// Mounts, and replays a parked journal if there is one.
    async fn mount(&self, host: &Host, mountpoint: &str) -> Option<Mounted> {
        let mounted = self.connect(host, (mountpoint, HOME)).await?;
        let replayed = mounted.call(async |fs| fs.replay_parked().await).await;
        if replayed.is_none() {
            self.struck.borrow_mut().push(host.machine.name.clone());
        }
        replayed.map(|()| mounted)
    }

    async fn connect(&self, host: &Host, (mountpoint, subdir): (&str, &str)) -> Option<Mounted> {
        let admin = find::configured(&self.cluster.dir.client()).expect("the run has written it");
        let config = Config {
            subdir: subdir.into(),
            credentials: admin.credentials,
            config_dir: admin.config_dir,
            read_only: false,
            sync_on_close: false,
            ..host.is_running().then(|| host.client_config(mountpoint))?.expect("it is configured")
        };
        let (process, (connected, fs)) =
            (Process::uncounted(&host.machine), tokio::sync::oneshot::channel());
        host.state.lock().processes.push(Arc::clone(&process));
        process.spawn(async move {
            let outcome = Fs::connect_with(config, &View::default(), MemoryBudget::MIN).await;
            let outcome = outcome.inspect_err(|error| log::info!("no mount: {error}")).ok();
            drop(connected.send(outcome.as_ref().map(Arc::downgrade)));
            std::future::pending::<()>().await;
        });
        let fs = fs.await.ok().flatten();
        if fs.is_none() {
            process.kill();
        }
        Some(Mounted { process, fs: fs? })
    }

    /// Replays the remaining journals, and checks the promises. All faults are healed.
    pub(super) async fn check(&self) {
        for host in self.cluster.of_role("mount").filter(|host| host.is_running()) {
            for round in 0..TURNS_MAX {
                let mounted = self.mount(host, "/laptop").await.expect("there is no fault");
                if round + 1 == TURNS_MAX {
                    let turns = self
                        .turns
                        .borrow_mut()
                        .extract_if(.., |it| it.host == host.machine.name)
                        .collect::<Vec<_>>();
                    for turn in turns {
                        self.check_turn(&mounted, turn).await;
                    }
                }
                mounted.call(async |fs| fs.shutdown().await).await;
                mounted.process.kill();
            }
        }
    }

    async fn check_turn(&self, mounted: &Mounted, Turn { host, files, conflict }: Turn) {
        let may_be_parked = conflict.is_some() || self.struck.borrow().contains(&host);
        for Accepted { path, ino, mode, content } in files {
            let names = path.clone();
            let read = mounted.call(async move |fs| read(&fs, names).await).await.expect("it runs");
            let is_contested = conflict.as_ref().is_some_and(|(theirs, _)| *theirs == path);
            let is_right = match read {
                // Their write may have come after the parked bytes had been saved.
                _ if is_contested
                    && conflict.as_ref().is_some_and(|(_, is_written)| *is_written) =>
                {
                    read.as_ref().is_ok_and(|(_, found)| found.starts_with(THEIRS))
                }
                Ok((found_mode, ref found)) if *found == content => found_mode == mode,
                _ if is_contested => true,
                _ => {
                    let stored = read.clone().map_or(Vec::new(), |(_, found)| found);
                    may_be_parked && self.cluster.with_parked(ino, stored) == content
                }
            };
            if !is_right {
                let found = read.map(|(mode, found)| (mode, found.len()));
                Checker::Content.fail(format_args!(
                    "{path:?} (inode {ino}) was parked with mode {mode} and {} bytes, and is now {found:?}; conflict: {conflict:?}",
                    content.len()
                ));
            }
        }
    }
}

/// Maps a saved file, often without its grant. Returns it as the program will have changed it.
async fn map(fs: &Arc<Fs>, dir: &str) -> Result<(Handle, Accepted), Errno> {
    let path = vec![dir.to_owned(), "mapped".to_owned()];
    let ino = write(fs, &path, 0o644, b"OLD").await?;
    fs.sync_all().await?;
    if draw(4) > 0 {
        fs.suspend().await;
    }
    let handle = fs.open(ino, READ_WRITE).await?;
    fs.read_pages(handle, 0, BLOCK).await?;
    Ok((handle, Accepted { path, ino, mode: 0o644, content: b"NEW".to_vec() }))
}

/// A kernel that is writing back one page.
struct DirtyKernel(Shared<BoxFuture<'static, ()>>);

impl Kernel for DirtyKernel {
    fn write_back(&self, _: Vec<u32>) -> BoxFuture<'static, ()> {
        self.0.clone().boxed()
    }

    fn forget(&self, _: Vec<Stale>) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn hear_out(&self) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn forget_entirely(&self, _: Vec<Ino>) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn may_lose(&self, _: Vec<Attr>) {}
}

/// Edits a saved file, and unpacks a small tree beside it.
async fn work(
    fs: &Arc<Fs>,
    (top, dir): (Ino, String),
    accepted: &Mutex<Vec<Accepted>>,
) -> Result<(), Errno> {
    let edited = vec![dir.clone(), EDITED.to_owned()];
    write(fs, &edited, 0o644, b"old").await.and(fs.sync_all().await)?;
    mkdir(fs, 0, top, "tree").await?;
    let new = (0..draw(6)).map(|number| vec![dir.clone(), "tree".to_owned(), number.to_string()]);
    for (path, mode) in
        Vec::from_iter(new.map(|path| (path, 0o600 + draw(0o100) as u16)).chain([(edited, 0o644)]))
    {
        let size = [5, 4096, 70_000][draw(3) as usize];
        let content = path.join("/").bytes().cycle().take(size).collect::<Vec<u8>>();
        let ino = write(fs, &path, mode, &content).await?;
        accepted.lock().push(Accepted { path, ino, mode, content });
    }
    Ok(())
}

/// Creates or overwrites a file, and closes it.
async fn write(fs: &Arc<Fs>, path: &[String], mode: u16, content: &[u8]) -> Result<Ino, Errno> {
    let (name, dirs) = path.split_last().expect("a path has a name");
    let dir = resolve(fs, fs.root(), dirs.to_vec()).await?;
    let (ino, handle) = match fs.lookup(dir, name.as_bytes()).await {
        Ok(attr) => (attr.ino, fs.open(attr.ino, WRITE).await?),
        Err(_) => fs
            .create(CALLER, dir, name.as_bytes(), mode, WRITE)
            .await
            .map(|(attr, it)| (attr.ino, it))?,
    };
    let written = fs.write(handle, Place::At(0), Bytes::copy_from_slice(content), false).await;
    let closed = fs.flush(handle, false).await;
    fs.release(handle).await;
    written.and(closed).map(|()| ino)
}

async fn read(fs: &Arc<Fs>, path: Vec<String>) -> Result<(u16, Vec<u8>), Errno> {
    let attr = fs.getattr(resolve(fs, fs.root(), path).await?).await?;
    let handle = fs.open(attr.ino, OpenMode { read: true, ..OpenMode::default() }).await?;
    let content = fs.read(handle, 0, 1 << 20).await;
    fs.release(handle).await;
    Ok((attr.mode, content?.concat()))
}

#[test]
fn parked_journals_are_replayed_by_later_mounts() {
    okapifs_runtime::sim::run::simulate_seeds(0..4, async || {
        let shape =
            super::cluster::Shape { is_encrypted: draw(2) == 0, ..super::cluster::Shape::SMALL };
        let cluster = super::run::start(shape).await;
        let shutdowns = Shutdowns::prepare(&cluster).await;
        shutdowns.during(sleep(Duration::from_secs(120))).await;
        assert_eq!(shutdowns.turns.borrow().len(), 2 * TURNS_MAX as usize);
        shutdowns.check().await;
        let left = Entry::all(&parked::dir(&cluster.dir.run())).unwrap();
        assert!(!left.iter().any(Entry::awaits_replay), "{left:?}");
    });
}
