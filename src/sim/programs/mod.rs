//! The programs that use the cluster during the faults, and the loop that drives them.
//!
//! Each program works in its own directory, from all mounts. It may have several calls in progress,
//! and it goes on with other mounts while one of them blocks.

mod archive;
mod chmod;
mod file;
mod locks;
mod mapping;
mod quota;
mod stream;
mod tree;
mod unpack;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::checker::Checker;
use super::choices::{about_half, pick};
use super::cluster::{Cluster, Mount};
use super::history::History;
use super::setup::VolumeSetup;
use okapifs_client::Fs;
use okapifs_client::fs::{Caller, NewInode, OpenMode};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::acl::DEFAULT_ACL;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};
use okapifs_protocol::wire::mutations::XattrMode;
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;
use okapifs_runtime::sim::marks::{
    BUFFERED, CHMOD_BURST, DERIVE, LOCK_DELEGATION, MERGE, OWNER_QUOTA,
};

pub(super) const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };
pub(super) const READ_WRITE: OpenMode =
    OpenMode { read: true, write: true, append: false, sync: false, no_atime: false };
/// The largest read or write that the kernel sends.
const TRANSFER_MAX: usize = 1 << 20;
/// A step that takes this long is left behind, and no longer counts against the program's limit.
const PATIENCE: Duration = Duration::from_millis(500);
/// The search for an order takes exponential time in the number of calls in progress.
const STEPS_MAX: usize = 6;
const STEPS_PER_MOUNT_MAX: usize = 3;
/// During a long fault, programs slow down after this time.
const BUSY_TIME: Duration = Duration::from_secs(100);
const SLOW_PAUSE_MS: u64 = 20_000;

/// A program, as plain data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Spec {
    pub(super) seed: u64,
    pub(super) work: Work,
    /// Makes its directory a volume.
    pub(super) volume: Option<VolumeSetup>,
    /// How many steps it starts without waiting for their ends.
    pub(super) threads: usize,
    /// The longest pause between two steps.
    pub(super) pause_ms: u64,
    /// It changes to another mount before one step in this many.
    pub(super) moves_one_in: u64,
}

/// The kind of a program, and the steps that it picks from.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Work {
    /// With one writer, the other mounts only read, sync and lock. Its replays then succeed.
    File {
        bytes: usize,
        has_one_writer: bool,
        steps: Vec<file::Step>,
    },
    Tree {
        steps: Vec<tree::Step>,
    },
    Archive {
        steps: Vec<archive::Step>,
    },
    Unpack {
        steps: Vec<unpack::Step>,
    },
    Locks,
    Mapping,
    Quota,
    Stream,
    /// With `has_acl`, its files inherit an ACL.
    Chmod {
        has_acl: bool,
        steps: Vec<chmod::Step>,
    },
}

pub(super) enum Program<'a> {
    File(Box<file::File<'a>>),
    Tree(tree::Tree<'a>),
    Archive(archive::Archive<'a>),
    Unpack(unpack::Unpack<'a>),
    Locks(locks::Locks<'a>),
    Mapping(mapping::Mapping<'a>),
    Quota(quota::Quota<'a>),
    Stream(stream::Stream<'a>),
    Chmod(chmod::Chmod<'a>),
}

impl Spec {
    pub(super) fn new(random: &SeededRandom) -> Self {
        let work = match random.below(12) {
            0 | 1 => Work::File {
                bytes: pick(random, &[2000, 20_000, 20_000, 20_000, 60_000, 200_000, TRANSFER_MAX]),
                has_one_writer: random.below(3) == 0,
                steps: [&about_half(random, file::OPTIONAL), file::ALWAYS].concat(),
            },
            2 | 3 => {
                Work::Tree { steps: [&about_half(random, tree::OPTIONAL), tree::ALWAYS].concat() }
            }
            4 | 5 => Work::Unpack {
                steps: [&about_half(random, unpack::OPTIONAL), unpack::ALWAYS].concat(),
            },
            6 => Work::Locks,
            7 => Work::Chmod {
                has_acl: random.below(2) == 0,
                steps: [&about_half(random, chmod::OPTIONAL), chmod::ALWAYS].concat(),
            },
            8 => Work::Mapping,
            9 => Work::Stream,
            10 => Work::Quota,
            _ => Work::Archive {
                steps: [&about_half(random, archive::OPTIONAL), archive::ALWAYS].concat(),
            },
        };
        let mut volume = (random.below(3) == 0).then(|| VolumeSetup::new(random));
        let has_quota = matches!(work, Work::Archive { .. }) && random.below(3) > 0;
        if has_quota {
            volume.get_or_insert_default().quota_bytes = Some(pick(random, &[1 << 20, 2 << 20]));
        }
        if matches!(work, Work::Chmod { .. }) && random.below(3) == 0 {
            volume.get_or_insert_default().quota_files = Some(chmod::TIGHT_QUOTA);
        }
        if matches!(work, Work::Mapping) && random.below(3) == 0 {
            volume.get_or_insert_default().quota_bytes = Some(mapping::TIGHT_QUOTA);
        }
        if matches!(work, Work::Quota) {
            volume.get_or_insert_default();
        }
        let pause_ms = match work {
            // Each of their steps makes dozens of calls.
            Work::Locks | Work::Chmod { .. } | Work::Stream => 6000,
            Work::File { bytes: ..=20_000, .. } | Work::Tree { .. } | Work::Mapping => {
                pick(random, &[300, 1000])
            }
            Work::Archive { .. } if has_quota => 400,
            _ => pick(random, &[1000, 3000]),
        };
        let (threads, moves_one_in) = (pick(random, &[1, 2, 3]), pick(random, &[1, 3, 10, 30]));
        Self { seed: random.u64(), work, volume, threads, pause_ms, moves_one_in }
    }

    /// Returns the marks that other programs rarely or never reach.
    pub(super) fn marks(&self) -> Option<&'static [&'static str]> {
        match self.work {
            Work::Locks => Some(LOCK_DELEGATION),
            Work::Chmod { .. } => Some(CHMOD_BURST),
            Work::Mapping => Some(MERGE),
            Work::Quota => Some(OWNER_QUOTA),
            Work::Stream => Some(&[DERIVE[0], DERIVE[2], BUFFERED]),
            _ => None,
        }
    }

    pub(super) fn has_byte_quota(&self) -> bool {
        self.volume.is_some_and(|volume| volume.quota_bytes.is_some())
    }

    /// Before that level, users have no quotas, and a volume at its quota refuses mapped pages.
    pub(super) fn needs_newest_level(&self) -> bool {
        matches!(self.work, Work::Quota)
            || matches!(self.work, Work::Mapping) && self.has_byte_quota()
    }

    /// These programs are also the only ones that can avoid conflicts.
    pub(super) fn takes_locks(&self) -> bool {
        match &self.work {
            Work::File { steps, .. } => steps.contains(&file::Step::Lock),
            work => matches!(work, Work::Locks),
        }
    }

    /// Three small programs, each with all its steps.
    pub(super) fn usual() -> Vec<Self> {
        let works = [
            Work::File {
                bytes: 20_000,
                has_one_writer: false,
                steps: [file::OPTIONAL, file::ALWAYS].concat(),
            },
            Work::Tree { steps: [tree::OPTIONAL, tree::ALWAYS].concat() },
            Work::Archive { steps: [archive::OPTIONAL, archive::ALWAYS].concat() },
        ];
        let spec = |(work, seed)| Self {
            seed,
            work,
            volume: None,
            threads: 2,
            pause_ms: 1000,
            moves_one_in: 3,
        };
        works.into_iter().zip(1..).map(spec).collect()
    }

    /// Takes steps until `is_over`, and waits for those in progress.
    pub(super) async fn drive(&self, program: &Program<'_>, is_over: &Cell<bool>) {
        let (random, start) = (SeededRandom::new(!self.seed), Instant::now());
        let open: &RefCell<Vec<(i32, Instant)>> = &RefCell::default();
        let (mut steps, mut last) = (FuturesUnordered::new(), None::<Mount>);
        while !is_over.get() {
            let usual = if start.elapsed() < BUSY_TIME { self.pause_ms } else { SLOW_PAUSE_MS };
            let longest = pick(&random, &[10, usual]);
            let pause = sleep(Duration::from_millis(1 + random.below(longest)));
            tokio::pin!(pause);
            while tokio::select! { Some(()) = steps.next() => true, () = &mut pause => false } {}
            let Some(mount) = self.next_mount(program, &random, &open.borrow(), last.take()) else {
                continue;
            };
            let (step, mount) = ((mount.process.pid, Instant::now()), last.insert(mount).clone());
            open.borrow_mut().push(step);
            steps.push(async move {
                program.step(&mount).await;
                open.borrow_mut().retain(|other| *other != step);
            });
        }
        steps.count().await;
    }

    /// Chooses the mount for the next step. Returns `None` if the program has to wait.
    fn next_mount(
        &self,
        program: &Program<'_>,
        random: &SeededRandom,
        open: &[(i32, Instant)],
        last: Option<Mount>,
    ) -> Option<Mount> {
        let is_recent = |since: &Instant| since.elapsed() < PATIENCE;
        let mut mounts = program.history().cluster.mounts();
        // A mount that blocks gets further calls slowly, so that some of them begin late.
        mounts.retain(|mount| {
            let own = Vec::from_iter(open.iter().filter(|(pid, _)| *pid == mount.process.pid));
            let is_blocked = own.iter().any(|(_, since)| !is_recent(since));
            own.len() < STEPS_PER_MOUNT_MAX
                && (!is_blocked || random.below(10 * own.len().pow(2) as u64) == 0)
        });
        let is_busy = open.iter().filter(|(_, since)| is_recent(since)).count() >= self.threads;
        let is_last = |mount: &&Mount| {
            last.as_ref().is_some_and(|last| last.process.pid == mount.process.pid)
        };
        let stays = mounts.iter().find(is_last).filter(|_| random.below(self.moves_one_in) > 0);
        let is_free = !is_busy && open.len() < STEPS_MAX && !mounts.is_empty();
        is_free.then(|| stays.cloned().unwrap_or_else(|| pick(random, &mounts)))
    }
}

impl<'a> Program<'a> {
    /// Prepares the program's directory, durably. No fault has begun yet.
    pub(super) async fn new(spec: &'a Spec, home: Ino, history: History<'a>) -> Self {
        let (mount, random) = (history.cluster.mounts().remove(0), SeededRandom::new(spec.seed));
        let make = move |fs: Arc<Fs>| async move {
            let name =
                format!("program-{}", fs.readdir(home, 0, u32::MAX, false).await?.entries.len());
            let dir = fs.make(ROOT, home, name.as_bytes(), new_inode(FileKind::Directory)).await?;
            fs.sync_all().await.map(|()| dir.ino)
        };
        let dir = prepared(history.call(&mount, "mkdir", &[], make).await.1);
        if let Some(volume) = spec.volume {
            volume.create(history.cluster, dir).await.expect("nothing has failed yet");
        }
        if matches!(spec.work, Work::Locks | Work::Chmod { .. }) {
            // This recalls the delegation, so that the directory counts as an existing one.
            let stat = move |fs: Arc<Fs>| async move { fs.getattr(dir).await.map(drop) };
            prepared(history.call(&history.cluster.mount(2), "stat", &[], stat).await.1);
        }
        match &spec.work {
            Work::File { bytes, has_one_writer, steps } => {
                let volume = if spec.volume.is_some() { dir } else { Ino::ROOT };
                let file =
                    file::File::new(history, random, [volume, dir], *bytes, *has_one_writer, steps);
                Self::File(Box::new(file.await))
            }
            Work::Tree { steps } => Self::Tree(tree::Tree::new(history, random, dir, steps)),
            Work::Archive { steps } => {
                let has_quota = spec.has_byte_quota();
                Self::Archive(archive::Archive::new(history, random, dir, has_quota, steps))
            }
            Work::Unpack { steps } => {
                Self::Unpack(unpack::Unpack::new(history, random, dir, spec.volume, steps).await)
            }
            Work::Locks => Self::Locks(locks::Locks::new(history, random, dir)),
            Work::Stream => Self::Stream(stream::Stream::new(history, random, dir)),
            Work::Mapping => Self::Mapping(mapping::Mapping::new(history, random, dir).await),
            Work::Quota => Self::Quota(quota::Quota::new(history, random, dir).await),
            Work::Chmod { has_acl, steps } => {
                let chmod = chmod::Chmod::new(history, random, dir, spec.volume, *has_acl, steps);
                Self::Chmod(chmod.await)
            }
        }
    }

    pub(super) fn history(&self) -> &History<'a> {
        match self {
            Self::File(file) => &file.history,
            Self::Tree(tree) => &tree.history,
            Self::Archive(archive) => &archive.history,
            Self::Unpack(unpack) => &unpack.history,
            Self::Locks(locks) => &locks.history,
            Self::Mapping(mapping) => &mapping.history,
            Self::Quota(quota) => &quota.history,
            Self::Stream(stream) => &stream.history,
            Self::Chmod(chmod) => &chmod.history,
        }
    }

    async fn step(&self, mount: &Mount) {
        match self {
            Self::File(file) => file.step(mount).await,
            Self::Tree(tree) => tree.step(mount).await,
            Self::Archive(archive) => archive.step(mount).await,
            Self::Unpack(unpack) => unpack.step(mount).await,
            Self::Mapping(mapping) => mapping.step(mount).await,
            Self::Locks(_) | Self::Chmod(_) | Self::Stream(_) | Self::Quota(_)
                if self.history().cluster.only_reads(mount) => {}
            Self::Locks(locks) => _ = locks.round(mount).await,
            Self::Quota(quota) => quota.step(mount).await,
            Self::Stream(stream) => _ = stream.round(mount).await,
            Self::Chmod(chmod) => _ = chmod.round(mount).await,
        }
    }

    /// Syncs and reads everything on that mount, and closes its files there.
    pub(super) async fn finish(&self, mount: &Mount) {
        match self {
            Self::File(file) => file.finish(mount).await,
            Self::Tree(tree) => tree.finish(mount).await,
            Self::Archive(archive) => archive.finish(mount).await,
            Self::Unpack(unpack) => unpack.finish(mount).await,
            Self::Locks(locks) => locks.finish().await,
            Self::Mapping(mapping) => mapping.finish(mount).await,
            Self::Quota(quota) => quota.finish(mount).await,
            Self::Stream(stream) => stream.finish(mount).await,
            Self::Chmod(chmod) => chmod.finish(mount).await,
        }
    }

    /// Compares all answers with the program's model. No call is in progress.
    pub(super) fn judge(&self) {
        match self {
            Self::File(file) => file.judge(),
            Self::Tree(tree) => tree.judge(),
            // They judge each answer at once.
            Self::Archive(_)
            | Self::Unpack(_)
            | Self::Locks(_)
            | Self::Mapping(_)
            | Self::Quota(_)
            | Self::Stream(_)
            | Self::Chmod(_) => {}
        }
    }
}

pub(super) fn new_inode(kind: FileKind) -> NewInode {
    NewInode { kind, mode: 0o755, rdev: 0, target: Vec::new() }
}

/// Returns the attributes that the monitors have for an inode, without recalling anything.
pub(super) fn stored(cluster: &Cluster, ino: Ino) -> Option<Attr> {
    let answer = cluster.newest(|state| query::answer(state, &Query::Attr { ino }));
    let Ok(Answer::Attr(attr)) = answer.expect("it is in memory") else { return None };
    Some(attr)
}

/// Sets a default ACL that names a group and withholds no permission.
pub(super) async fn set_default_acl(fs: &Fs, dir: Ino) -> Result<(), Errno> {
    // The tags of the owner, the owning group, a named group, the mask and others.
    let entries = [0x01, 0x04, 0x08, 0x10, 0x20].map(|tag| [tag, 0, 7, 0, 100, 0, 0, 0]);
    let value = [&2_u32.to_le_bytes()[..], entries.as_flattened()].concat();
    fs.setxattr(dir, DEFAULT_ACL, &value, XattrMode::Set, false).await
}

/// Returns the answer of a call that was made before the first fault.
fn prepared<T>(answer: Option<Result<T, Errno>>) -> T {
    answer.and_then(Result::ok).expect("nothing has failed yet")
}

/// Returns the bytes that the write of this number puts at these offsets of a file. They differ for
/// each number and offset. Number 0 is a hole.
pub(super) fn content(write: u64, range: std::ops::Range<usize>) -> Bytes {
    thread_local! {
        static NOISE: Bytes = {
            let random = SeededRandom::new(0);
            Vec::from_iter((0..TRANSFER_MAX / 4).map(|_| random.u64().to_le_bytes())).into_flattened().into()
        };
    }
    let shift = write as usize * 67 % TRANSFER_MAX;
    match write {
        0 => vec![0; range.len()].into(),
        _ => NOISE.with(|noise| noise.slice(shift + range.start..shift + range.end)),
    }
}

/// Fails the run unless a mount has parked the parts of this content that the file lacks. The mount
/// parks each refused stripe separately.
fn must_be_parked(history: &History<'_>, ino: Ino, content: &[u8], found: Vec<u8>) {
    let mut found = history.cluster.with_parked(ino, found);
    found.resize(content.len(), 0);
    if found != content {
        let why = format_args!("the data of inode {ino} is neither in its file nor parked");
        history.fail(Checker::Content, history.now(), why);
    }
}

/// The result of a read, which the history shows by its length.
pub(super) struct Content(pub(super) Vec<u8>);

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Returns the inode at this path below `ino`.
pub(super) async fn resolve(fs: &Fs, mut ino: Ino, path: Vec<String>) -> Result<Ino, Errno> {
    for name in path {
        ino = fs.lookup(ino, name.as_bytes()).await?.ino;
    }
    Ok(ino)
}

/// Reads the whole file at this path below `ino`.
pub(super) async fn read_path(fs: Arc<Fs>, ino: Ino, path: Vec<String>) -> Result<Content, Errno> {
    let ino = resolve(&fs, ino, path).await?;
    let handle = fs.open(ino, OpenMode { write: false, ..READ_WRITE }).await?;
    let read = fs.read(handle, 0, TRANSFER_MAX as u32).await;
    fs.release(handle).await;
    read.map(|parts| Content(parts.concat()))
}
