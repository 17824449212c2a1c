//! Makes a program's calls, and records when each began and ended, and what it returned.
//!
//! This module judges what is the same for all calls: whether an error has an excuse, and whether
//! the call took too long. The [models](super::models) judge the answers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::checker::Checker;
use super::cluster::{Cluster, Mount};
use super::crash::Thread;
use okapifs_client::Fs;
use okapifs_protocol::types::{Errno, Ino, SessionId};
use okapifs_runtime::sim::marks::{DATA_PARKED, NAME_LOST, PAGE_PARKED, RECONNECTS};
use okapifs_runtime::sim::run::now;
use okapifs_runtime::sim::world;

/// How many lines of the history a failure shows.
const LINES_SHOWN: usize = 40;
/// The request of a mount that has died can still be applied until its session has ended.
const IN_FLIGHT_AFTER_DEATH: Duration = Duration::from_secs(20);
/// docs/reference/guarantees.md, "Waits": a read fails after this long without enough shards. A
/// write of part of a block has to read too.
const UNREADABLE_AFTER: Duration = Duration::from_secs(30);
/// A call may have been under way for this long when a fault strikes, because of a latency spike.
/// The promised bounds count from the fault.
const UNDER_WAY: Duration = Duration::from_millis(250);

/// The number of a line in the history. Ticks order all beginnings and ends of calls.
pub(super) type Tick = usize;

/// One session of a mount's process. Unsaved changes last as long as their owner does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Owner {
    pub(super) pid: i32,
    pub(super) session: SessionId,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    Intact,
    /// The session has ended, and the process may replay its changes.
    Evicted,
    Dead,
}

/// When a call ran, and for whom.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) began: Tick,
    pub(super) ended: Tick,
    /// The owner when the call began, and when it ended.
    pub(super) first: Owner,
    pub(super) by: Owner,
    /// The mount had recorded a loss when the call ended.
    pub(super) follows_loss: bool,
}

impl Span {
    pub(super) fn overlaps(self, other: Self) -> bool {
        self.began < other.ended && other.began < self.ended
    }
}

type Changes = Vec<(Tick, Fate)>;

pub(super) struct History<'a> {
    pub(super) cluster: &'a Cluster,
    /// How long a call may take, if the faults are ones for which the manual gives a bound.
    pub(super) bound: Option<Duration>,
    lines: RefCell<Vec<String>>,
    calls: Cell<u32>,
    /// Every owner so far, with the ticks at which its fate has changed.
    owners: RefCell<BTreeMap<Owner, (Mount, Changes)>>,
}

impl<'a> History<'a> {
    pub(super) fn new(cluster: &'a Cluster, bound: Option<Duration>) -> Self {
        let (lines, calls, owners) = Default::default();
        Self { cluster, bound, lines, calls, owners }
    }

    /// Makes a call. Its answer is `None` if the outcome is unknown: the mount has died, or the
    /// call has failed as the manual allows. Any other error must be among `expected`.
    pub(super) async fn call<T, F>(
        &self,
        mount: &Mount,
        what: impl Display,
        expected: &[Errno],
        call: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) -> (Span, Option<Result<T, Errno>>)
    where
        T: Debug + Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        self.calls(mount, what, expected, async |thread| thread.request(call).await).await
    }

    /// Like [`Self::call`], for a step that consists of several requests.
    pub(super) async fn calls<T: Debug>(
        &self,
        mount: &Mount,
        what: impl Display,
        expected: &[Errno],
        requests: impl AsyncFnOnce(&Thread<'_>) -> Result<T, Errno>,
    ) -> (Span, Option<Result<T, Errno>>) {
        let name = format!(
            "{} call {}",
            mount.process.machine.name,
            self.calls.replace(self.calls.get() + 1)
        );
        let (first, since) = (self.owner(mount, mount.session()), Instant::now());
        let began = self.note(format_args!("{name}: {what}"));
        let is_sent = !mount.process.is_dead();
        let thread = mount.thread();
        let answer = requests(&thread).await;
        let Some(session) = thread.session.get() else {
            if is_sent {
                sleep(IN_FLIGHT_AFTER_DEATH).await;
            }
            let ended = self.note(format_args!("{name} has died with its mount"));
            return (Span { began, ended, first, by: first, follows_loss: false }, None);
        };

        let by = self.owner(mount, session);
        let ended = self.note(format_args!("{name} returns {answer:?}"));
        // The reader is the mount that fails.
        let bound = self.bound.filter(|_| !self.cluster.only_reads(mount));
        let fault = *self.cluster.last_fault.lock();
        let delayed = fault.filter(|at| (since..since + UNDER_WAY).contains(at)).unwrap_or(since);
        if let Some(bound) = bound.filter(|bound| delayed.elapsed() > *bound) {
            self.fail(
                Checker::Latency,
                ended,
                format_args!("{name} took {:?}, more than {bound:?}", since.elapsed()),
            );
        }
        let follows_loss = mount.has_recorded_loss();
        let has_parked = || world::get().marks.count(DATA_PARKED, &mount.process.machine.name) > 0;
        if self.cluster.shape.avoids_conflicts && (follows_loss || has_parked()) {
            self.fail(Checker::Errors, ended, "a mount has lost something without a conflict");
        }
        let host = self.cluster.host(&mount.process.machine.name);
        let answer = match answer {
            // docs/reference/mount-failures.md, "Network outages": a mount reports lost changes
            // with these errors.
            Err(Errno::Io | Errno::ReadOnly)
                if follows_loss && !self.cluster.has_session(mount.first_session) =>
            {
                None
            }
            Err(Errno::Io) if since.elapsed() >= UNREADABLE_AFTER || thread.may_fail.get() => None,
            Err(Errno::ReadOnly) if host.state.lock().may_be_read_only => None,
            Err(errno) if !expected.contains(&errno) => {
                self.fail(Checker::Errors, ended, format_args!("{name} has failed: {errno}"))
            }
            answer => Some(answer),
        };
        (Span { began, ended, first, by, follows_loss }, answer)
    }

    /// Like [`Self::calls`], for a change of names. It must fail if it has waited for a reconnect
    /// that lost anything, because it could depend on that (docs/reference/mount-failures.md,
    /// "Network outages").
    pub(super) async fn change<T: Debug>(
        &self,
        mount: &Mount,
        what: impl Display,
        expected: &[Errno],
        requests: impl AsyncFnOnce(&Thread<'_>) -> Result<T, Errno>,
    ) -> (Span, Option<Result<T, Errno>>) {
        let count = |mark| world::get().marks.count(mark, &mount.process.machine.name);
        let counts = || (count(RECONNECTS), count(DATA_PARKED) + count(NAME_LOST));
        let (reconnects, losses) = counts();
        let (span, answer) = self.calls(mount, what, expected, requests).await;
        // In a session that was still open, the change may have been applied before the loss.
        let has_waited = self.fate(span.first, span.began) == Fate::Evicted;
        if has_waited
            && matches!(answer, Some(Ok(_)))
            && counts().0 == reconnects + 1
            && counts().1 > losses
        {
            self.fail(Checker::Errors, span.ended, "a change has succeeded after a loss");
        }
        (span, answer)
    }

    /// Syncs the whole mount, as `okapifs sync` does, or through an fsync of the directory `dir`.
    /// Either reports a mapped page of another program that is parked while it waits.
    pub(super) async fn sync(
        &self,
        mount: &Mount,
        dir: Option<Ino>,
        expected: &[Errno],
    ) -> (Span, Option<Result<(), Errno>>) {
        let machine = &mount.process.machine.name;
        let parked = || world::get().marks.count(PAGE_PARKED, machine);
        let sync = move |fs: Arc<Fs>| async move {
            match dir {
                Some(dir) => fs.sync_directory(dir).await,
                None => fs.sync_all().await,
            }
        };
        let request = async |thread: &Thread<'_>| {
            let (before, synced) = (parked(), thread.request(sync).await);
            thread.may_fail.set(thread.may_fail.get() || parked() > before);
            synced
        };
        let what = dir.map_or("sync".to_owned(), |dir| format!("fsync the directory {dir}"));
        self.calls(mount, what, expected, request).await
    }

    /// Adds a line, and looks for owners that are gone.
    pub(super) fn note(&self, text: impl Display) -> Tick {
        let (text, mut lines) = (text.to_string(), self.lines.borrow_mut());
        log::info!("{text}");
        world::get().record(&text);
        for (owner, (mount, changes)) in self.owners.borrow_mut().iter_mut() {
            let (fate, lost) = match changes.last() {
                Some((_, Fate::Dead)) => continue,
                _ if mount.process.is_dead() => (Fate::Dead, "process"),
                None if !self.cluster.has_session(owner.session) => (Fate::Evicted, "session"),
                _ => continue,
            };
            changes.push((lines.len(), fate));
            lines.push(format!("{:>9} {} has lost its {lost}", now(), mount.process.machine.name));
        }
        lines.push(format!("{:>9} {text}", now()));
        lines.len() - 1
    }

    /// The span of an administrator's request, which belongs to no mount.
    pub(super) fn span_without_mount(&self, began: Tick, ended: Tick) -> Span {
        let by = Owner { pid: 0, session: SessionId(0) };
        Span { began, ended, first: by, by, follows_loss: false }
    }

    pub(super) fn fate(&self, owner: Owner, at: Tick) -> Fate {
        let changes = &self.owners.borrow()[&owner].1;
        changes.iter().rfind(|(tick, _)| *tick <= at).map_or(Fate::Intact, |(_, fate)| *fate)
    }

    /// Returns true once any owner is gone.
    pub(super) fn has_losses(&self) -> bool {
        self.owners.borrow().values().any(|(_, changes)| !changes.is_empty())
    }

    pub(super) fn now(&self) -> Tick {
        self.lines.borrow().len().saturating_sub(1)
    }

    /// Ends the run, and shows the calls up to that tick.
    pub(super) fn fail(&self, checker: Checker, at: Tick, what: impl Display) -> ! {
        let lines = self.lines.borrow()[at.saturating_sub(LINES_SHOWN)..=at].join("\n");
        checker.fail(format_args!("{what}\nThe program's last calls:\n{lines}"))
    }

    fn owner(&self, mount: &Mount, session: SessionId) -> Owner {
        let owner = Owner { pid: mount.process.pid, session };
        self.owners.borrow_mut().entry(owner).or_insert_with(|| (mount.clone(), Vec::new()));
        owner
    }
}
