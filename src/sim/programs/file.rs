//! A program that writes, reads, locks and snapshots one file from all mounts.
//!
//! The file is divided into cells at random offsets, and every write covers whole cells. Each cell,
//! the size and the mode are judged separately, each as a [`Register`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{Content, READ_WRITE, ROOT, TRANSFER_MAX, content, prepared, read_path, resolve};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::crash::Thread;
use crate::history::{Fate, History, Span};
use crate::models::register::{Call, Register};
use crate::models::unexplained;
use okapifs_client::Fs;
use okapifs_client::fs::{Allocate, Handle, Lock, Place, SetAttr};
use okapifs_protocol::types::gates::{READ, User};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{Errno, Ino, LockKind, LockMode, LockOwner, LockRange, SessionId};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::mirrors::{self, TEMPORARY};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const CELLS: usize = 12;
/// The size and the mode follow the cells in the list of registers.
const SIZE: usize = CELLS;
const MODE: usize = CELLS + 1;
const SNAPSHOTS_MAX: usize = 3;
/// docs/reference/history.md keeps a temporary snapshot for about ten minutes. Clocks may be a
/// little ahead.
const TEMPORARY_LIFETIME: Duration = Duration::from_secs(9 * 60);
const NAME: &str = "file";
const WRITER: &str = "mount-1";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Write,
    Read,
    Stat,
    Truncate,
    PunchHole,
    /// Writes, cuts the new data off at once, and reads during that cut.
    WriteAndCut,
    Chmod,
    Fsync,
    /// Releases the file's lock if this mount has it. Otherwise tries to take it, and reads.
    Lock,
    /// Creates, reads or deletes a snapshot.
    Snapshot,
    /// Asks whether another user may open the file in a snapshot, which its present mode decides.
    OpenOld,
}

const READS: &[Step] = &[Step::Read, Step::Stat];
pub(super) const ALWAYS: &[Step] = &[Step::Write, Step::Write, Step::Read, Step::Stat];
pub(super) const OPTIONAL: &[Step] = &[
    Step::Truncate,
    Step::PunchHole,
    Step::Chmod,
    Step::Fsync,
    Step::Lock,
    Step::Snapshot,
    Step::WriteAndCut,
    Step::OpenOld,
];

pub(crate) struct File<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    steps: &'a [Step],
    has_one_writer: bool,
    volume: Ino,
    dir: Ino,
    ino: Ino,
    /// Where each cell begins, and where the last ends.
    bounds: Vec<usize>,
    /// The cells of each write. Write 0 is the hole that the file begins with.
    writes: RefCell<Vec<Range<usize>>>,
    /// Numbers the modes and the snapshots.
    counter: Cell<u16>,
    /// The handle of each mount's process, and whether it was last asked to lock.
    handles: RefCell<BTreeMap<i32, (Handle, bool)>>,
    /// The session in which each process first asked for the lock through a handle.
    lockers: RefCell<BTreeMap<(i32, u64), SessionId>>,
    has_closed: Cell<bool>,
    /// The lock calls whose sessions have ended. They may have had the lock without knowing.
    interrupted_locks: RefCell<Vec<Span>>,
    snapshots: RefCell<BTreeMap<String, Snapshot>>,
    calls: RefCell<[Vec<(Span, Call)>; CELLS + 2]>,
}

struct Snapshot {
    created: Span,
    /// When a temporary snapshot may disappear.
    expiry: Option<Instant>,
    is_complete: bool,
    first_read: Option<Vec<u8>>,
    /// The file's inode and mode in this snapshot, for each process that has looked it up.
    inodes: BTreeMap<i32, (Ino, u64)>,
}

impl<'a> File<'a> {
    pub(super) async fn new(
        history: History<'a>,
        random: SeededRandom,
        [volume, dir]: [Ino; 2],
        bytes: usize,
        has_one_writer: bool,
        steps: &'a [Step],
    ) -> Self {
        let mut bounds = BTreeSet::from([0, bytes]);
        while bounds.len() <= CELLS {
            // The shortest piece of a cell must still identify its write.
            let unit = pick(&random, &[8, BLOCK as usize]);
            bounds.insert(random.below(bytes as u64) as usize / unit * unit);
        }
        let create = move |fs: Arc<Fs>| async move {
            let (attr, handle) = fs.create(ROOT, dir, NAME.as_bytes(), 0, READ_WRITE).await?;
            fs.release(handle).await;
            fs.sync_all().await.map(|()| attr.ino)
        };
        let ino =
            prepared(history.call(&history.cluster.mounts()[0], "create", &[], create).await.1);
        let (bounds, writes) =
            (Vec::from_iter(bounds), RefCell::new(Vec::from([const { 0..CELLS }])));
        let (counter, handles, lockers, has_closed, interrupted_locks, snapshots, calls) =
            Default::default();
        Self {
            history,
            random,
            steps,
            has_one_writer,
            volume,
            dir,
            ino,
            bounds,
            writes,
            counter,
            handles,
            lockers,
            has_closed,
            interrupted_locks,
            snapshots,
            calls,
        }
    }

    pub(super) async fn step(&self, mount: &Mount) {
        let Some(handle) = self.open(mount).await else { return };
        let first = self.random.below(CELLS as u64) as usize;
        let count = 1 + self.random.below(pick(&self.random, &[1, CELLS - first]) as u64) as usize;
        let (cluster, is_other) = (self.history.cluster, mount.process.machine.name != WRITER);
        let is_reader = self.has_one_writer && is_other;
        let only_reads = cluster.only_reads(mount) || cluster.shape.avoids_conflicts && is_other;
        let steps = if only_reads { READS } else { self.steps };
        match pick(&self.random, steps) {
            Step::Write | Step::Truncate | Step::PunchHole | Step::WriteAndCut if is_reader => {
                // A reader locks only briefly, or the writer would rarely get its turn.
                for _ in 0..2 * usize::from(self.lacks_lock(mount, handle)) {
                    self.lock(mount, handle).await;
                }
            }
            Step::Write if self.has_one_writer && self.lacks_lock(mount, handle) => {
                self.lock(mount, handle).await;
            }
            Step::Write => self.write(mount, handle, first..first + count).await,
            Step::Read => self.read(mount, handle).await,
            Step::Stat => self.stat(mount, handle).await,
            Step::Truncate => self.truncate(mount, handle, first).await,
            Step::PunchHole => self.punch(mount, handle, first..first + count).await,
            Step::WriteAndCut => self.write_and_cut(mount, handle, first..CELLS).await,
            Step::OpenOld => self.open_old(mount).await,
            Step::Chmod => self.chmod(mount, handle).await,
            Step::Fsync => self.fsync(mount, handle).await,
            Step::Lock if is_reader && self.lacks_lock(mount, handle) => {}
            Step::Lock => self.lock(mount, handle).await,
            Step::Snapshot => self.snapshot(mount).await,
        }
    }

    pub(super) async fn finish(&self, mount: &Mount) {
        // The first fsync may report a loss, and the program then opens the file again.
        for _ in 0..2 {
            let Some(handle) = self.open(mount).await else { continue };
            self.fsync(mount, handle).await;
        }
        let Some(handle) = self.open(mount).await else { return };
        self.read(mount, handle).await;
        self.stat(mount, handle).await;
        self.close(mount, handle).await;
        let names = Vec::from_iter(self.snapshots.borrow().keys().cloned());
        for name in names {
            self.read_snapshot(mount, name).await;
        }
    }

    pub(super) fn judge(&self) {
        let fates = |owner, at| self.history.fate(owner, at);
        let calls = self.calls.borrow();
        let is_excused = |(span, call): &(Span, Call)| {
            matches!(call, Call::Lock { is_granted: false, .. })
                && self.interrupted_locks.borrow().iter().any(|lock| lock.overlaps(*span))
        };
        let wrong = |(register, calls): (usize, &Vec<(Span, Call)>)| {
            let judged = calls.iter().filter(|call| !is_torn(call, calls) && !is_excused(call));
            let calls = Vec::from_iter(judged.map(|call| with_pending_changes(call, calls)));
            let (span, call) = unexplained(Register::new(0), &calls, &fates)?;
            Some((span.ended, register, call.clone()))
        };
        let first = calls.iter().enumerate().filter_map(wrong).min_by_key(|(at, ..)| *at);
        let Some((at, register, call)) = first else { return };
        let checker = match call {
            Call::Lock { .. } => Checker::Locks,
            Call::Snapshot { .. } | Call::Gates { .. } => Checker::Snapshots,
            _ => Checker::Content,
        };
        let what = match register {
            SIZE => "the size".to_owned(),
            MODE => "the mode".to_owned(),
            cell => format!("the write in bytes {:?}", self.bytes(&(cell..cell + 1))),
        };
        self.history.fail(
            checker,
            at,
            format_args!("no order of the calls explains the last one: {call:?} of {what}"),
        );
    }

    async fn write(&self, mount: &Mount, handle: Handle, cells: Range<usize>) {
        let (number, range) = (self.writes.borrow().len() as u64, self.bytes(&cells));
        self.writes.borrow_mut().push(cells.clone());
        let (place, bytes) = (Place::At(range.start as u64), content(number, range.clone()));
        let what = format!("write {number} to bytes {range:?}");
        let write =
            move |fs: Arc<Fs>| async move { fs.write(handle, place, bytes, false).await.map(drop) };
        self.change(mount, handle, what, write, |register| match register {
            SIZE => Some(Call::Extend(range.end as u64)),
            cell => cells.contains(&cell).then_some(Call::Write(number)),
        })
        .await;
    }

    async fn truncate(&self, mount: &Mount, handle: Handle, cells: usize) {
        let size = self.bounds[cells] as u64;
        let truncate = self.setattr(SetAttr { size: Some(size), ..SetAttr::default() });
        self.change(mount, handle, format!("truncate to {size}"), truncate, |register| {
            match register {
                SIZE => Some(Call::Write(size)),
                cell => (cells..CELLS).contains(&cell).then_some(Call::Write(0)),
            }
        })
        .await;
    }

    async fn punch(&self, mount: &Mount, handle: Handle, cells: Range<usize>) {
        let range = self.bytes(&cells);
        let (offset, length) = (range.start as u64, range.len() as u64);
        let punch = move |fs: Arc<Fs>| async move {
            fs.fallocate(handle, offset, length, Allocate::Punch).await
        };
        self.change(mount, handle, format!("punch a hole in bytes {range:?}"), punch, |cell| {
            cells.contains(&cell).then_some(Call::Write(0))
        })
        .await;
    }

    async fn write_and_cut(&self, mount: &Mount, handle: Handle, cells: Range<usize>) {
        self.write(mount, handle, cells.clone()).await;
        let cut = async {
            match self.random.below(2) {
                0 => self.truncate(mount, handle, cells.start).await,
                _ => self.punch(mount, handle, cells).await,
            }
        };
        let read = async {
            sleep(Duration::from_millis(self.random.below(10))).await;
            self.read(mount, handle).await;
        };
        join(cut, read).await;
    }

    async fn chmod(&self, mount: &Mount, handle: Handle) {
        let mode = self.next_number() % 0o1000;
        let chmod = self.setattr(SetAttr { mode: Some(mode), ..SetAttr::default() });
        self.change(mount, handle, format!("set the mode to {mode}"), chmod, |register| {
            (register == MODE).then_some(Call::Write(mode.into()))
        })
        .await;
    }

    fn setattr(
        &self,
        changes: SetAttr,
    ) -> impl FnOnce(Arc<Fs>) -> futures::future::BoxFuture<'static, Result<(), Errno>> + Clone + use<>
    {
        let ino = self.ino;
        move |fs| Box::pin(async move { fs.setattr(ino, changes).await.map(drop) })
    }

    /// Makes a change. `effect` says what it means to a register.
    async fn change<F: Future<Output = Result<(), Errno>> + Send>(
        &self,
        mount: &Mount,
        handle: Handle,
        what: String,
        change: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
        effect: impl Fn(usize) -> Option<Call>,
    ) {
        let (kernel, ino) = (mount.kernel(), self.ino);
        let change = move |fs| async move { kernel.changing(&[ino], change(fs)).await };
        let (span, done) = self
            .call(mount, handle, what, change, |register, done| done.and(effect(register)))
            .await;
        let attempted = |register| match effect(register).filter(|_| done.is_none())? {
            Call::Extend(to) => Some(0..=to),
            Call::Write(value) => Some(value..=value),
            _ => None,
        };
        self.record(Span { ended: span.began, ..span }, |register| {
            attempted(register).map(Call::Attempt)
        });
        self.record(Span { began: span.ended, ..span }, |register| {
            attempted(register).map(Call::Abandon)
        });
    }

    async fn read(&self, mount: &Mount, handle: Handle) {
        let read = move |fs: Arc<Fs>| async move {
            let cached = fs.try_read(handle, 0, TRANSFER_MAX as u32);
            let parts = match cached {
                Some(parts) => parts?,
                None => fs.read(handle, 0, TRANSFER_MAX as u32).await?,
            };
            Ok(Content(parts.concat()))
        };
        let effect =
            |register, read: Option<&Content>| self.values(register, &read?.0).map(Call::Read);
        let (span, read) = self.call(mount, handle, "read", read, effect).await;
        if read.is_some() && span.first == span.by && span.by.session != mount.first_session {
            self.record(Span { began: span.ended, ..span }, |_| Some(Call::Survives(handle)));
        }
    }

    async fn stat(&self, mount: &Mount, handle: Handle) {
        let (kernel, ino) = (mount.kernel(), self.ino);
        let stat = move |fs: Arc<Fs>| async move {
            kernel.getattr(&fs, ino).await.map(|attr| (attr.size, attr.mode))
        };
        self.call(
            mount,
            handle,
            "get the size and the mode",
            stat,
            |register, stat| match register {
                SIZE => Some(Call::Read([stat?.0].into())),
                MODE => Some(Call::Read([stat?.1.into()].into())),
                _ => None,
            },
        )
        .await;
    }

    async fn fsync(&self, mount: &Mount, handle: Handle) {
        let fsync = move |fs: Arc<Fs>| async move { fs.fsync(handle).await };
        self.call(mount, handle, "fsync", fsync, |_, done| done.map(|()| Call::Sync)).await;
    }

    /// Returns true if the program uses the lock, and this mount does not have it.
    fn lacks_lock(&self, mount: &Mount, handle: Handle) -> bool {
        let has_lock = self.handles.borrow().get(&mount.process.pid) == Some(&(handle, true));
        !has_lock && self.steps.contains(&Step::Lock)
    }

    async fn lock(&self, mount: &Mount, handle: Handle) {
        let (pid, locks) = (mount.process.pid, self.lacks_lock(mount, handle));
        self.lockers.borrow_mut().entry((pid, handle.0)).or_insert(mount.session());
        let (owner, mode) = (LockOwner(handle.0), locks.then_some(LockMode::Exclusive));
        let lock = Lock { kind: LockKind::Flock, owner, pid: 1, range: LockRange::WHOLE, mode };
        let set = move |fs: Arc<Fs>| async move {
            match fs.set_lock(handle, lock, false).await.map(|granted| granted.keep()) {
                Err(Errno::WouldBlock) => Ok(false),
                set => set.map(|()| true),
            }
        };
        let effect = |_, is_set: Option<&bool>| match is_set {
            // A replay borrows locks, and a close releases its lock only a moment later.
            Some(false) if self.history.has_losses() || self.has_closed.get() => None,
            Some(&is_granted) if locks => Some(Call::Lock { handle, is_granted }),
            Some(_) => Some(Call::Unlock(handle)),
            None => Some(Call::MayBeLocked(handle)),
        };
        let (span, is_set) =
            self.call(mount, handle, if locks { "lock" } else { "unlock" }, set, effect).await;
        if locks && self.history.fate(span.first, span.ended) != Fate::Intact {
            self.interrupted_locks.borrow_mut().push(span);
        }
        let has_lock = locks && is_set == Some(true);
        self.handles
            .borrow_mut()
            .entry(pid)
            .and_modify(|open| open.1 = has_lock && open.0 == handle);
        if has_lock {
            self.read(mount, handle).await;
        }
    }

    /// A snapshot that cannot be created or deleted now is left to the cleanup at the end.
    async fn snapshot(&self, mount: &Mount) {
        let (admin, directory) = (&self.history.cluster.admin, self.volume);
        let names = Vec::from_iter(self.snapshots.borrow().keys().cloned());
        if names.len() < SNAPSHOTS_MAX {
            let mut name = format!("s{}-in-{}", self.next_number(), self.dir);
            let mut request = Request::CreateSnapshot { directory, name: name.clone() };
            // The snapshots of `diff` and `mirror` make the same promises.
            if self.random.below(3) == 0 {
                name.insert(0, TEMPORARY);
                request =
                    Request::Mirror(mirrors::Request::Snapshot { directory, name: name.clone() });
            }
            let expiry = name.starts_with(TEMPORARY).then(|| Instant::now() + TEMPORARY_LIFETIME);
            let began = self.history.note(format_args!("create the snapshot {name}"));
            let created = admin.change(request).await.map_err(|error| error.to_string());
            let ended = self.history.note(format_args!("the snapshot {name}: {created:?}"));
            let Ok(created) = created else { return };
            let is_complete = !matches!(created, Response::SnapshotCreated { absent_mounts } if !absent_mounts.is_empty());
            let created = self.history.span_without_mount(began, ended);
            self.snapshots.borrow_mut().insert(
                name,
                Snapshot {
                    created,
                    expiry,
                    is_complete,
                    first_read: None,
                    inodes: BTreeMap::new(),
                },
            );
        } else if self.random.below(4) > 0 {
            self.read_snapshot(mount, pick(&self.random, &names)).await;
        } else {
            let name = pick(&self.random, &names);
            self.snapshots.borrow_mut().remove(&name);
            let deleted =
                admin.have_done(&Request::DeleteSnapshot { directory, name: name.clone() }).await;
            self.history.note(format_args!("the snapshot {name} is deleted: {}", deleted.is_ok()));
        }
    }

    async fn read_snapshot(&self, mount: &Mount, name: String) {
        let (dir, path) = (self.dir, path_in_snapshot(mount, &name));
        let (what, deleted) = (format!("read {}", path.join("/")), [Errno::NotFound, Errno::Stale]);
        let (span, read) =
            self.history.call(mount, what, &deleted, move |fs| read_path(fs, dir, path)).await;
        let mut snapshots = self.snapshots.borrow_mut();
        let (Some(snapshot), Some(read)) = (snapshots.get_mut(&name), read) else { return };
        match (read, &snapshot.first_read) {
            (Ok(Content(bytes)), None) => {
                let is_complete = snapshot.is_complete;
                self.record(snapshot.created, |register| {
                    self.values(register, &bytes)
                        .map(|values| Call::Snapshot { values, is_complete })
                });
                snapshot.first_read = Some(bytes);
            }
            (Ok(Content(bytes)), Some(first)) if bytes == *first => {}
            (Err(Errno::NotFound | Errno::Stale), _)
                if snapshot.expiry.is_some_and(|expiry| Instant::now() >= expiry) => {}
            _ => self.history.fail(
                Checker::Snapshots,
                span.ended,
                format_args!("the snapshot {name} has changed"),
            ),
        }
    }

    async fn open_old(&self, mount: &Mount) {
        let (pid, deleted) = (mount.process.pid, [Errno::NotFound, Errno::Stale]);
        let known = |(name, it): (&String, &Snapshot)| (name.clone(), it.inodes.get(&pid).copied());
        let snapshot = self.snapshots.borrow().last_key_value().map(known);
        match snapshot {
            None => self.snapshot(mount).await,
            Some((name, None)) => {
                let (dir, path) = (self.dir, path_in_snapshot(mount, &name));
                let what = format!("look up {}", path.join("/"));
                let lookup = move |fs: Arc<Fs>| async move {
                    let attr = fs.getattr(resolve(&fs, dir, path).await?).await?;
                    Ok((attr.ino, u64::from(attr.mode)))
                };
                if let Some(Ok(old)) = self.history.call(mount, what, &deleted, lookup).await.1
                    && let Some(snapshot) = self.snapshots.borrow_mut().get_mut(&name)
                {
                    snapshot.inodes.insert(pid, old);
                }
            }
            Some((name, Some((ino, old_mode)))) => {
                let admits = move |fs: Arc<Fs>| async move {
                    let user = User { uid: 1000, groups: Some(Vec::new()) };
                    Ok(fs.gates(ino).await?.iter().any(|gates| gates.admit(&user, READ)))
                };
                let what = format!("ask whether another user may read {name}");
                if let (span, Some(Ok(admit))) =
                    self.history.call(mount, what, &deleted, admits).await
                {
                    self.record(span, |register| {
                        (register == MODE).then_some(Call::Gates { old_mode, admit })
                    });
                }
            }
        }
    }

    /// Returns what a read of the whole file says about a register. [`u64::MAX`] is garbage.
    fn values(&self, register: usize, file: &[u8]) -> Option<BTreeSet<u64>> {
        let cell = match register {
            SIZE => return Some([file.len() as u64].into()),
            MODE => return None,
            cell => cell,
        };
        let writes = self.writes.borrow();
        let writer = |range: Range<usize>| {
            let mut candidates =
                (0..writes.len()).rev().filter(|write| writes[*write].contains(&cell));
            candidates
                .find(|write| file[range.clone()] == content(*write as u64, range.clone()))
                .map(|write| write as u64)
        };
        let Range { start, end } = self.bytes(&(cell..cell + 1));
        let present = start..end.min(file.len());
        let mut values = BTreeSet::from_iter((file.len() < end).then_some(0));
        if let Some(whole) = (!present.is_empty()).then(|| writer(present.clone())) {
            let block = BLOCK as usize;
            let blocks = (start / block..present.end.div_ceil(block))
                .map(|at| start.max(at * block)..present.end.min((at + 1) * block));
            match whole {
                Some(write) => values.extend([write]),
                None => values.extend(blocks.map(|block| writer(block).unwrap_or(u64::MAX))),
            }
        }
        Some(values)
    }

    /// Returns the file's handle on that mount, which stays open until a call on it fails.
    async fn open(&self, mount: &Mount) -> Option<Handle> {
        let (pid, ino) = (mount.process.pid, self.ino);
        if let Some((handle, _)) = self.handles.borrow().get(&pid) {
            return Some(*handle);
        }
        let open = move |fs: Arc<Fs>| async move { fs.open(ino, READ_WRITE).await };
        let handle = self.history.call(mount, "open", &[], open).await.1?.ok()?;
        let first = self.handles.borrow_mut().entry(pid).or_insert((handle, false)).0;
        if first != handle {
            mount.thread().release(handle).await;
        }
        Some(first)
    }

    async fn close(&self, mount: &Mount, handle: Handle) {
        let pid = mount.process.pid;
        if self.handles.borrow().get(&pid).is_none_or(|open| open.0 != handle) {
            return;
        }
        self.handles.borrow_mut().remove(&pid);
        self.has_closed.set(true);
        let close = move |fs: Arc<Fs>| async move {
            fs.release(handle).await;
            Ok(())
        };
        let (span, _) = self.history.call(mount, "close", &[], close).await;
        self.record(span, |_| Some(Call::MayBeLocked(handle)));
    }

    /// Makes a call, and records its `effect` on each register. After a failure it closes the file,
    /// because a handle that has lost a lock stays unusable.
    async fn call<T, F>(
        &self,
        mount: &Mount,
        handle: Handle,
        what: impl std::fmt::Display,
        call: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
        effect: impl Fn(usize, Option<&T>) -> Option<Call>,
    ) -> (Span, Option<T>)
    where
        T: Debug + Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        let call = async |thread: &Thread<'_>| {
            let answer = thread.request(call).await;
            let locked_in = self.lockers.borrow().get(&(mount.process.pid, handle.0)).copied();
            if locked_in.is_some_and(|session| self.history.cluster.may_have_lost_locks(session)) {
                thread.may_fail.set(true);
            }
            answer
        };
        // Another step may close the handle meanwhile.
        let (span, answer) = self.history.calls(mount, what, &[Errno::BadHandle], call).await;
        let answer = answer.and_then(Result::ok);
        self.record(span, |register| {
            effect(register, answer.as_ref()).or(answer.is_none().then_some(Call::Failed))
        });
        if answer.is_none() {
            self.close(mount, handle).await;
        }
        (span, answer)
    }

    fn record(&self, span: Span, effect: impl Fn(usize) -> Option<Call>) {
        for (register, calls) in self.calls.borrow_mut().iter_mut().enumerate() {
            calls.extend(effect(register).map(|call| (span, call)));
        }
    }

    fn bytes(&self, cells: &Range<usize>) -> Range<usize> {
        self.bounds[cells.start]..self.bounds[cells.end]
    }

    fn next_number(&self) -> u16 {
        self.counter.set(self.counter.get() + 1);
        self.counter.get()
    }
}

fn path_in_snapshot(mount: &Mount, snapshot: &str) -> Vec<String> {
    [mount.setup.snapdir(), snapshot, NAME].map(str::to_owned).into()
}

/// A snapshot may show a change whose call has not returned yet, and which its own mount therefore
/// does not show yet. Such a snapshot counts as lasting until that call returns.
fn with_pending_changes((span, call): &(Span, Call), calls: &[(Span, Call)]) -> (Span, Call) {
    let Call::Snapshot { values, .. } = call else { return (*span, call.clone()) };
    let is_shown = |(other, call): &&(Span, Call)| {
        matches!(call, Call::Write(value) if values.contains(value)) && other.overlaps(*span)
    };
    let ends = calls.iter().filter(is_shown).map(|(change, _)| change.ended);
    (Span { ended: ends.fold(span.ended, Ord::max), ..*span }, call.clone())
}

/// A read may see a part of a change that is in progress, because only single blocks are atomic.
fn is_torn((span, call): &(Span, Call), calls: &[(Span, Call)]) -> bool {
    let (Call::Read(values) | Call::Snapshot { values, .. }) = call else { return false };
    let overlaps = |(other, call): &(Span, Call)| {
        matches!(call, Call::Write(value) if values.contains(value)) && other.overlaps(*span)
    };
    values.len() > 1 && !values.contains(&u64::MAX) && calls.iter().any(overlaps)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::span;

    #[test]
    fn a_snapshot_may_be_ahead_of_a_mount_only_while_the_change_is_in_progress() {
        let is_explained = |change_ends| {
            let calls = [
                (span(2, 1, 0, 3), Call::Snapshot { values: [5].into(), is_complete: true }),
                (span(1, 1, 1, change_ends), Call::Write(5)),
                (span(1, 1, 5, 6), Call::Read([0].into())),
            ];
            let judged = calls.each_ref().map(|call| with_pending_changes(call, &calls));
            unexplained(Register::new(0), &judged, &|_, _| Fate::Intact).is_none()
        };
        assert!(is_explained(7) && !is_explained(4));
    }
}
