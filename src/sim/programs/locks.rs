//! A program whose processes take, test and wait for the locks on two files.
//!
//! A conflict prevents lock delegations for a minute, so each round has new files. Each process
//! begins with the calls that earn a delegation. The [model](crate::models::locks) judges the
//! answers. In addition, a process must learn of a lost lock, no lock may outlive its process, and
//! a lock call must save the names that were created before it.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{READ_WRITE, ROOT, new_inode, stored};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::crash::Thread;
use crate::history::{Fate, History, Span};
use crate::models::locks::Strength::{self, Exclusive, Shared, Unlocked};
use crate::models::locks::{BYTES, Held, NOTHING, Probe, Timeline, violation};
use okapifs_client::fs::{Handle, Lock};
use okapifs_client::{Fs, WalFile};
use okapifs_monitor::namespace::locks;
use okapifs_protocol::types::{
    Errno, FileKind, Ino, LockKind, LockMode, LockOwner, LockRange, SessionId,
};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const PER_FILE: usize = BYTES / 2;
/// The offset of the first byte that is locked in each file. The WAL guard covers it.
const USERS_BYTE: usize = 128;
const CALLS_MAX: u64 = 8;
/// The longest pauses between calls. A delegation is returned after a second.
const PAUSES_MS: [u64; 8] = [1, 1, 1, 20, 20, 20, 300, 1500];
/// A close that takes this long may return before its locks are released.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(400);
/// Long enough after the last fault for a dead mount's session to end, and for others to reconnect.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(50);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Style {
    Flock,
    /// Both the locks of processes and open file description (OFD) locks.
    Ranges,
    /// Single bytes of the first file, which is the index of a SQLite database in WAL mode.
    Wal,
}

pub(crate) struct Locks<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    dir: Ino,
    /// Numbers the names and the processes.
    last_number: Cell<u64>,
    /// The files of all rounds.
    files: RefCell<Vec<Ino>>,
}

/// A process that has both files open. It stops after a failure.
struct Locker<'a> {
    program: &'a Locks<'a>,
    mount: &'a Mount,
    style: Style,
    id: LockOwner,
    files: [Ino; 2],
    handles: Vec<Handle>,
    timeline: Timeline,
}

impl<'a> Locks<'a> {
    pub(super) fn new(history: History<'a>, random: SeededRandom, dir: Ino) -> Self {
        Self { history, random, dir, last_number: Cell::new(0), files: RefCell::default() }
    }

    pub(super) async fn round(&self, mount: &Mount) -> Option<()> {
        let (random, cluster) = (&self.random, self.history.cluster);
        let mounts = [cluster.writers(), vec![mount.clone()]].concat();
        let style = pick(random, &[Style::Flock, Style::Ranges, Style::Ranges, Style::Wal]);
        let new_file = || self.make(mount, self.dir, FileKind::Regular);
        let files = [new_file().await?.1, new_file().await?.1];
        self.files.borrow_mut().extend(files);
        let processes = (0..pick(random, &[2, 2, 3])).map(async |number| {
            self.pause().await;
            let stays = number == 0 || cluster.shape.avoids_conflicts;
            let mount = if stays { mount.clone() } else { pick(random, &mounts) };
            self.process(&mount, style, files).await
        });
        let timelines = Vec::from_iter(join_all(processes).await.into_iter().flatten());
        // The guard lets a read-only client in, because it cannot overwrite a commit.
        let may_be_read_only = cluster.hosts.iter().any(|it| it.state.lock().may_be_read_only);
        let guarded = (style == Style::Wal && !may_be_read_only).then_some(0);
        let (at, why) = violation(&timelines, guarded, &|owner, at| self.history.fate(owner, at))?;
        self.history.fail(Checker::Locks, at, why)
    }

    /// Checks that all locks are released. All processes have exited.
    pub(super) async fn finish(&self) {
        let since = Instant::now();
        for ino in self.files.take() {
            while !self.holders(ino).is_empty() {
                if since.elapsed() > RELEASE_TIMEOUT {
                    let why = format_args!("a lock on inode {ino} has outlived its process");
                    self.history.fail(Checker::Locks, self.history.now(), why);
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
    }

    /// Returns the sessions for which the monitors have a lock on the file, or its delegation.
    fn holders(&self, ino: Ino) -> Vec<SessionId> {
        self.history.cluster.newest(|state| {
            let table = locks::of(state, ino).expect("it is in memory");
            let delegate = locks::delegate_of(state, ino).expect("it is in memory");
            table.requests(ino).map(|(session, _)| session).chain(delegate).collect()
        })
    }

    async fn process(&self, mount: &Mount, style: Style, files: [Ino; 2]) -> Option<Timeline> {
        let (id, dir, mut handles) = (LockOwner(self.next_number()), self.dir, Vec::new());
        let open = async |thread: &Thread<'_>| {
            for ino in files {
                let open = move |fs: Arc<Fs>| async move {
                    // Some processes get their files by handle. `make` names each with a number.
                    if id.0.is_multiple_of(4)
                        && let Some((found_in, name)) = fs.first_name(ino).await?
                    {
                        assert!(found_in == dir && name.iter().all(u8::is_ascii_digit), "{name:?}");
                    }
                    fs.locks.wal.mark(ino, (style == Style::Wal).then_some(WalFile::Index));
                    fs.open(ino, READ_WRITE).await
                };
                handles.push(thread.request(open).await?);
            }
            Ok(())
        };
        let what = format!("process {} opens {files:?} for {style:?}", id.0);
        let (span, opened) = self.history.calls(mount, what, &[], open).await;
        let timeline = Timeline::new(span.by);
        let mut locker = Locker { program: self, mount, style, id, files, handles, timeline };
        if opened.is_some() {
            locker.run().await;
        }
        locker.close().await;
        opened.map(|_| locker.timeline)
    }

    async fn make(&self, mount: &Mount, dir: Ino, kind: FileKind) -> Option<(Span, Ino)> {
        let name = self.next_number().to_string();
        let what = format!("create {name} in {dir}");
        let make = move |fs: Arc<Fs>| async move {
            Ok(fs.make(ROOT, dir, name.as_bytes(), new_inode(kind)).await?.ino)
        };
        let (span, made) = self.history.call(mount, what, &[], make).await;
        let ino = made?.ok()?;
        if dir == self.dir && stored(self.history.cluster, ino).is_none() {
            let why = "a creation in an existing directory was deferred";
            self.history.fail(Checker::Names, span.ended, why);
        }
        Some((span, ino))
    }

    async fn pause(&self) {
        sleep(Duration::from_millis(self.random.below(pick(&self.random, &PAUSES_MS)))).await;
    }

    fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }
}

impl Locker<'_> {
    async fn run(&mut self) -> Option<()> {
        let random = &self.program.random;
        let usual = pick(random, &[0, 1]);
        let first = self.draw_bytes(usual);
        for strength in [Exclusive, Unlocked, Exclusive] {
            self.set(first.clone(), strength).await?;
        }
        for _ in 0..=random.below(CALLS_MAX) {
            self.program.pause().await;
            let bytes = self.draw_bytes(pick(random, &[usual, usual, 1 - usual]));
            let strength = pick(random, &[Unlocked, Shared, Shared, Exclusive, Exclusive]);
            match random.below(8) {
                0 => self.create_and_set(bytes, strength).await?,
                1 | 2 if self.style != Style::Flock => {
                    self.test(bytes, strength.max(Shared)).await?;
                }
                _ => self.set(bytes, strength).await?,
            }
        }
        Some(())
    }

    fn draw_bytes(&self, file: usize) -> Range<usize> {
        let below = |end: usize| self.program.random.below(end as u64) as usize;
        let (start, one, other) = (file * PER_FILE, below(PER_FILE), below(PER_FILE));
        match self.style {
            Style::Flock => start..start + PER_FILE,
            Style::Ranges => start + one.min(other)..start + one.max(other) + 1,
            Style::Wal => one % 2..one % 2 + 1,
        }
    }

    /// Creates a name that the mount can defer, and then changes a lock.
    async fn create_and_set(&mut self, bytes: Range<usize>, strength: Strength) -> Option<()> {
        let (program @ Locks { history, .. }, before) = (self.program, self.timeline.most());
        let (_, dir) = program.make(self.mount, program.dir, FileKind::Directory).await?;
        let (span, marker) = program.make(self.mount, dir, FileKind::Fifo).await?;
        self.set(bytes, strength).await?;
        let is_due = self.timeline.most() != before && span.first == self.timeline.owner;
        if is_due && stored(history.cluster, marker).is_none() {
            history.fail(
                Checker::Locks,
                history.now(),
                "a lock call has overtaken a deferred name",
            );
        }
        Some(())
    }

    async fn set(&mut self, bytes: Range<usize>, strength: Strength) -> Option<()> {
        let before = self.timeline.most();
        let with = |change: &dyn Fn(Strength) -> Strength| -> Held {
            std::array::from_fn(
                |at| if bytes.contains(&at) { change(before[at]) } else { before[at] },
            )
        };
        // A flock is released before it is converted.
        let is_flock = self.style == Style::Flock;
        let if_refused = if is_flock { with(&|_| Unlocked) } else { before };
        let least = if is_flock { if_refused } else { with(&|old| old.min(strength)) };
        let most = with(&|old| old.max(strength));
        // No bound holds for a wait, and only the deadlocks of fcntl(2) are detected.
        let may_wait = self.program.history.bound.is_none()
            && (self.style == Style::Ranges || is_flock && least == NOTHING);
        let waits = may_wait && self.program.random.below(3) == 0;
        let (handle, lock) = self.request(&bytes, strength);
        let set = move |fs: Arc<Fs>| async move {
            let refusal = if waits { Errno::Deadlock } else { Errno::WouldBlock };
            match fs.set_lock(handle, lock, waits).await.map(|granted| granted.keep()) {
                Err(errno) if errno == refusal => Ok(false),
                set => set.map(|()| true),
            }
        };
        let what = format!("{} {strength:?}", if waits { "waits for" } else { "sets" });
        let (span, is_set) = self.call(what, &bytes, most, set).await;
        self.timeline.holds(span.began, least, most);
        let (is_set, history, owner) = (is_set?, &self.program.history, self.timeline.owner);
        let has_locked = is_set && strength != Unlocked;
        if has_locked && history.fate(span.by, span.began) == Fate::Evicted {
            history.fail(Checker::Locks, span.ended, "an evicted mount has granted a lock");
        }
        let after = if is_set { with(&|_| strength) } else { if_refused };
        self.timeline.holds(span.ended, after, after);
        if !is_set {
            self.record(Probe { span, bytes: bytes.clone(), strength, is_taken: true });
        }
        if span.by != owner && (has_locked || is_set && has_lock_in_file(least, &bytes)) {
            self.must_hold(bytes.start / PER_FILE, span);
        }
        self.follow_session(span).await
    }

    async fn test(&mut self, bytes: Range<usize>, strength: Strength) -> Option<()> {
        let (handle, lock) = self.request(&bytes, strength);
        let test = move |fs: Arc<Fs>| async move { Ok(fs.get_lock(handle, lock).await?.is_some()) };
        let what = format!("looks for a conflict with {strength:?}");
        let (span, is_taken) = self.call(what, &bytes, self.timeline.most(), test).await;
        self.record(Probe { span, bytes, strength, is_taken: is_taken? });
        self.follow_session(span).await
    }

    /// If this call has ended in a new session, reads both files to learn whether the locks are
    /// kept. Returns `None` if they are not.
    async fn follow_session(&mut self, mut span: Span) -> Option<()> {
        let history = &self.program.history;
        while span.by != self.timeline.owner {
            let may_fail = history.cluster.may_have_lost_locks(self.timeline.owner.session);
            let read = async |thread: &Thread<'_>| {
                thread.may_fail.set(may_fail);
                for &handle in &self.handles {
                    thread.request(move |fs| async move { fs.read(handle, 0, 1).await }).await?;
                }
                Ok(())
            };
            let what = format!("process {} reads its files", self.id.0);
            let answer;
            (span, answer) = history.calls(self.mount, what, &[], read).await;
            answer?.ok()?;
            if span.first == span.by {
                self.timeline.survives(span.ended, span.by);
                for byte in (0..BYTES).filter(|byte| self.timeline.most()[*byte] != Unlocked) {
                    self.must_hold(byte / PER_FILE, span);
                }
            }
        }
        Some(())
    }

    /// Checks that the session in which a call has just succeeded has a lock on this file.
    fn must_hold(&self, file: usize, Span { by, ended, .. }: Span) {
        let (history, holders) = (&self.program.history, self.program.holders(self.files[file]));
        if history.cluster.has_session(by.session) && !holders.contains(&by.session) {
            history.fail(Checker::Locks, ended, "a lock has vanished without an error");
        }
    }

    fn record(&mut self, probe: Probe) {
        // The WAL guard also refuses locks that are free.
        if !(probe.is_taken && self.style == Style::Wal && probe.bytes.start == 0) {
            self.timeline.probes.push(probe);
        }
    }

    fn request(&self, bytes: &Range<usize>, strength: Strength) -> (Handle, Lock) {
        let [start, end] =
            [bytes.start, bytes.end - 1].map(|at| (USERS_BYTE + at % PER_FILE) as u64);
        let (kind, range) = match self.style {
            Style::Flock => (LockKind::Flock, LockRange::WHOLE),
            Style::Ranges | Style::Wal => (LockKind::Posix, LockRange { start, end }),
        };
        let mode = match strength {
            Unlocked => None,
            Shared => Some(LockMode::Shared),
            Exclusive => Some(LockMode::Exclusive),
        };
        (self.handles[bytes.start / PER_FILE], Lock { kind, owner: self.id, pid: 1, range, mode })
    }

    /// Makes a call during which the process holds at `most` these locks.
    async fn call<F: Future<Output = Result<bool, Errno>> + Send>(
        &self,
        what: String,
        bytes: &Range<usize>,
        most: Held,
        call: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) -> (Span, Option<bool>) {
        let (history, session) = (&self.program.history, self.timeline.owner.session);
        let call = async |thread: &Thread<'_>| {
            let answer = thread.request(call).await;
            if has_lock_in_file(most, bytes) && history.cluster.may_have_lost_locks(session) {
                thread.may_fail.set(true);
            }
            answer
        };
        let what = format!("process {} {what} on {bytes:?}", self.id.0);
        let (span, answer) = history.calls(self.mount, what, &[], call).await;
        (span, answer.and_then(Result::ok))
    }

    async fn close(&mut self) {
        let (history, id, since) = (&self.program.history, self.id, Instant::now());
        // The kernel names the owner only for the locks of a process.
        let names_owner = self.style != Style::Flock && self.program.random.below(2) == 0;
        let exits = history.note(format_args!("process {} exits", id.0));
        self.timeline.holds(exits, NOTHING, self.timeline.most());
        for (ino, &handle) in self.files.into_iter().zip(&self.handles) {
            let close = move |fs: Arc<Fs>| async move {
                if names_owner {
                    fs.drop_locks(ino, id).await;
                }
                fs.release(handle).await;
                Ok(())
            };
            // Repeated crashes can fail a close, and other processes may be waiting for it.
            while self.mount.thread().request(close).await.is_err() && !self.mount.process.is_dead()
            {
            }
        }
        let exited = history.note(format_args!("process {} has exited", id.0));
        if since.elapsed() < UNLOCK_TIMEOUT {
            self.timeline.holds(exited, NOTHING, NOTHING);
        }
    }
}

/// Returns true if any byte is locked in the file that contains `bytes`.
fn has_lock_in_file(held: Held, bytes: &Range<usize>) -> bool {
    held[bytes.start / PER_FILE * PER_FILE..][..PER_FILE] != [Unlocked; PER_FILE]
}
