//! A program that creates, renames, removes and looks up a few names from all mounts.
//!
//! Its directory has the files `a` to `c` and the subdirectories `x` and `y`, which have files too.
//! So few names collide often. A new subdirectory is delegated to its mount, whose changes in it
//! are then deferred. [`Names`] judges the answers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{READ_WRITE, ROOT, new_inode};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::crash::Thread;
use crate::history::{History, Span};
use crate::models::names::{Call, Change, Name, Names, TOP, Tag};
use crate::models::unexplained;
use okapifs_client::Fs;
use okapifs_client::fs::{Caller, Handle};
use okapifs_protocol::types::{Errno, FileKind, Ino};
use okapifs_protocol::wire::mutations::RenameMode;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const FILES: [char; 3] = ['a', 'b', 'c'];
const DIRS: [char; 2] = ['x', 'y'];
/// A mount syncs after this many changes, because each unsaved change multiplies the model's
/// states.
const UNSAVED_MAX: u32 = 8;
/// A removed directory gives either error.
const GONE: [Errno; 2] = [Errno::NotFound, Errno::Stale];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Create,
    Unlink,
    Lookup,
    List,
    /// Removes a subdirectory with its files, makes it again, and fills it quickly.
    Recreate,
    Rename,
    /// Renames a file, perhaps into another directory or over another file, and may leave a
    /// whiteout.
    Move,
    /// Renames a file and syncs it, as a worker takes a job. No Kubernetes claim is involved.
    Claim,
    SyncDirectory,
}

const READS: &[Step] = &[Step::Lookup, Step::List];
pub(super) const ALWAYS: &[Step] =
    &[Step::Create, Step::Create, Step::Unlink, Step::Lookup, Step::Recreate];
pub(super) const OPTIONAL: &[Step] =
    &[Step::List, Step::Rename, Step::Move, Step::Claim, Step::SyncDirectory];

pub(crate) struct Tree<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    steps: &'a [Step],
    top: Ino,
    last_tag: Cell<Tag>,
    whiteouts: RefCell<BTreeSet<Tag>>,
    /// The subdirectory that most steps work in.
    focus: Cell<char>,
    mounts: RefCell<BTreeMap<i32, Knowledge>>,
    calls: RefCell<Vec<(Span, Call)>>,
}

/// A kernel uses only the inodes that its own mount has told it of.
#[derive(Default)]
struct Knowledge {
    inodes: BTreeMap<Tag, Ino>,
    subdirectories: BTreeMap<char, Tag>,
    unsaved: u32,
}

impl<'a> Tree<'a> {
    pub(super) fn new(
        history: History<'a>,
        random: SeededRandom,
        top: Ino,
        steps: &'a [Step],
    ) -> Self {
        let (last_tag, whiteouts, mounts, calls) = Default::default();
        Self {
            history,
            random,
            steps,
            top,
            last_tag,
            whiteouts,
            focus: Cell::new(DIRS[0]),
            mounts,
            calls,
        }
    }

    pub(super) async fn step(&self, mount: &Mount) {
        let steps = if self.history.cluster.only_reads(mount) { READS } else { self.steps };
        let (dir, step) = (self.directory(mount).await, pick(&self.random, steps));
        self.step_in(mount, dir, step).await;
    }

    async fn step_in(&self, mount: &Mount, dir: Tag, step: Step) {
        let at = self.random.below(3) as usize;
        let (name, other) = ((dir, FILES[at]), FILES[(at + 1 + self.random.below(2) as usize) % 3]);
        let rename = Change::Rename { from: name, to: (dir, other), replaces: false, leaves: None };
        let is_due = self.knowledge(mount, |known| known.unsaved >= UNSAVED_MAX);
        match if is_due { Step::SyncDirectory } else { step } {
            Step::Create => _ = self.change(mount, Change::Make(name, self.new_tag())).await,
            Step::Unlink => _ = self.change(mount, Change::Remove(name)).await,
            Step::Lookup => _ = self.lookup(mount, name).await,
            Step::List => self.list(mount, dir).await,
            // The other steps need time to work in a new directory.
            Step::Recreate if self.random.below(3) > 0 => {}
            Step::Recreate => {
                let Some(dir) =
                    self.recreate(mount, DIRS[usize::from(self.focus.get() == DIRS[0])]).await
                else {
                    return;
                };
                // A mount defers only changes that follow one another quickly.
                for step in [Step::Create, Step::Create, Step::SyncDirectory, Step::Claim] {
                    Box::pin(self.step_in(mount, dir, step)).await;
                }
            }
            Step::Rename => _ = self.change(mount, rename).await,
            Step::Move => {
                let to = (self.directory(mount).await, other);
                let leaves = (self.random.below(3) == 0).then(|| self.new_tag());
                self.whiteouts.borrow_mut().extend(leaves);
                self.change(mount, Change::Rename { from: name, to, replaces: true, leaves }).await;
            }
            Step::Claim => {
                if self.change(mount, rename).await
                    && let Some(file) = self.lookup(mount, (dir, other)).await
                {
                    self.sync_file(mount, file).await;
                }
            }
            Step::SyncDirectory => self.sync_directory(mount, dir).await,
        }
    }

    pub(super) async fn finish(&self, mount: &Mount) {
        let mut dirs = vec![TOP];
        for name in DIRS {
            dirs.extend(self.lookup(mount, (TOP, name)).await);
        }
        for dir in dirs {
            self.sync_directory(mount, dir).await;
            for name in FILES {
                self.lookup(mount, (dir, name)).await;
            }
        }
    }

    pub(super) fn judge(&self) {
        let (calls, fates) = (self.calls.borrow(), |owner, at| self.history.fate(owner, at));
        if let Some((span, call)) = unexplained(Names::default(), &calls, &fates) {
            self.history.fail(
                Checker::Names,
                span.ended,
                format_args!("no order of the calls explains the last one: {call:?}"),
            );
        }
    }

    /// Picks a directory. The mount may not know yet that it was removed.
    async fn directory(&self, mount: &Mount) -> Tag {
        let name = match self.random.below(6) {
            0 => return TOP,
            1 => pick(&self.random, &DIRS),
            _ => self.focus.get(),
        };
        let known = self.knowledge(mount, |known| known.subdirectories.get(&name).copied());
        match known.filter(|_| self.random.below(8) > 0) {
            Some(dir) => dir,
            None => self.lookup(mount, (TOP, name)).await.unwrap_or(TOP),
        }
    }

    /// Returns the new directory.
    async fn recreate(&self, mount: &Mount, name: char) -> Option<Tag> {
        if let Some(dir) = self.lookup(mount, (TOP, name)).await {
            for file in FILES {
                self.change(mount, Change::Remove((dir, file))).await;
            }
            self.change(mount, Change::Remove((TOP, name))).await;
        }
        let dir = self.new_tag();
        self.change(mount, Change::Make((TOP, name), dir)).await.then_some(())?;
        let mut mounts = self.mounts.borrow_mut();
        for (_, known) in mounts.iter_mut().filter(|(pid, _)| **pid != mount.process.pid) {
            known.subdirectories.remove(&name);
        }
        self.focus.set(name);
        Some(dir)
    }

    /// Returns true if the change has succeeded.
    async fn change(&self, mount: &Mount, change: Change) -> bool {
        let (from, to) = match change {
            Change::Make(name, _) | Change::Remove(name) => (name, name),
            Change::Rename { from, to, .. } => (from, to),
        };
        let (kernel, dirs) = (mount.kernel(), [from.0, to.0].map(|dir| self.ino(mount, dir)));
        let call = move |fs: Arc<Fs>| async move {
            kernel.changing(&dirs, apply(&fs, change, dirs, [[from.1 as u8], [to.1 as u8]])).await
        };
        let call = async |thread: &Thread<'_>| {
            let session = mount.session();
            let made = thread.request(call).await;
            // Another mount can remove a new file whose pin has ended with its session.
            if matches!(change, Change::Make(..)) && !self.history.cluster.has_session(session) {
                thread.may_fail.set(true);
            }
            let made = made?;
            if let Some((_, Some(handle))) = made {
                thread.release(handle).await;
            }
            Ok(made.map(|(ino, _)| ino))
        };
        let expected = [Errno::NotFound, Errno::Stale, Errno::Exists, Errno::NotEmpty];
        let (span, answer) =
            self.history.change(mount, format!("{change:?}"), &expected, call).await;
        if let (Change::Make(name, tag), Some(Ok(Some(ino)))) = (change, answer) {
            self.learn(mount, name, tag, ino);
        }
        let answer = answer.map(|answer| {
            answer
                .map(drop)
                .map_err(|errno| if errno == Errno::Stale { Errno::NotFound } else { errno })
        });
        self.calls.borrow_mut().push((span, Call::Change(change, answer)));
        self.knowledge(mount, |known| {
            known.unsaved += u32::from(answer.is_none_or(|answer| answer.is_ok()));
        });
        answer == Some(Ok(()))
    }

    async fn lookup(&self, mount: &Mount, name: Name) -> Option<Tag> {
        let (kernel, dir) = (mount.kernel(), self.ino(mount, name.0));
        let lookup = move |fs: Arc<Fs>| async move {
            Ok(kernel.lookup(&fs, dir, &[name.1 as u8]).await?.map(|attr| (attr.uid, attr.ino)))
        };
        let (span, answer) =
            self.history.call(mount, format!("look up {name:?}"), &GONE, lookup).await;
        let found = answer.map(Result::unwrap_or_default);
        self.record(span, found.map(|found| Call::Lookup(name, found.map(|(tag, _)| tag))));
        let (tag, ino) = found??;
        self.learn(mount, name, tag, ino);
        Some(tag)
    }

    async fn list(&self, mount: &Mount, dir: Tag) {
        let (ino, with_attrs) = (self.ino(mount, dir), self.random.below(2) == 0);
        let list = move |fs: Arc<Fs>| async move {
            let entries = fs.readdir(ino, 0, 100, with_attrs).await?.entries;
            Ok(BTreeSet::from_iter(entries.iter().map(|entry| char::from(entry.name[0]))))
        };
        let (span, answer) = self.history.call(mount, format!("list {dir}"), &GONE, list).await;
        self.record(span, answer.map(|names| Call::List(dir, names.unwrap_or_default())));
    }

    async fn sync_directory(&self, mount: &Mount, dir: Tag) {
        let ino = self.ino(mount, dir);
        let covered = self.knowledge(mount, |known| known.unsaved);
        let (span, answer) = self.history.sync(mount, Some(ino), &[Errno::Io]).await;
        // It reports the writes that the cluster has refused meanwhile.
        let host = self.history.cluster.host(&mount.process.machine.name);
        if answer == Some(Err(Errno::Io)) && !host.state.lock().may_be_read_only {
            self.history.fail(Checker::Errors, span.ended, "the fsync of a directory has failed");
        }
        let answer = answer.and_then(Result::ok);
        self.knowledge(mount, |known| known.unsaved = known.unsaved.saturating_sub(covered));
        self.record(span, Some(answer.map_or(Call::Reported(dir), |()| Call::SyncDirectory(dir))));
    }

    async fn sync_file(&self, mount: &Mount, file: Tag) {
        if self.whiteouts.borrow().contains(&file) {
            return;
        }
        let ino = self.ino(mount, file);
        let sync = move |fs: Arc<Fs>| async move {
            let handle = fs.open(ino, READ_WRITE).await?;
            let synced = fs.fsync(handle).await;
            fs.release(handle).await;
            synced
        };
        let (span, answer) =
            self.history.call(mount, format!("fsync the file {file}"), &GONE, sync).await;
        let is_synced = answer == Some(Ok(()));
        self.record(
            span,
            Some(if is_synced { Call::SyncFile(file) } else { Call::Reported(file) }),
        );
    }

    fn record(&self, span: Span, call: Option<Call>) {
        self.calls.borrow_mut().extend(call.map(|call| (span, call)));
    }

    fn learn(&self, mount: &Mount, (_, name): Name, tag: Tag, ino: Ino) {
        self.knowledge(mount, |known| {
            known.inodes.insert(tag, ino);
            known.subdirectories.extend(DIRS.contains(&name).then_some((name, tag)));
        });
    }

    fn ino(&self, mount: &Mount, tag: Tag) -> Ino {
        if tag == TOP { self.top } else { self.knowledge(mount, |known| known.inodes[&tag]) }
    }

    fn knowledge<T>(&self, mount: &Mount, act: impl FnOnce(&mut Knowledge) -> T) -> T {
        act(self.mounts.borrow_mut().entry(mount.process.pid).or_default())
    }

    fn new_tag(&self) -> Tag {
        self.last_tag.set(self.last_tag.get() + 1);
        self.last_tag.get()
    }
}

/// Returns the inode that the change has made, and the handle of a new file.
async fn apply(
    fs: &Fs,
    change: Change,
    dirs: [Ino; 2],
    names: [[u8; 1]; 2],
) -> Result<Option<(Ino, Option<Handle>)>, Errno> {
    let (dir, name) = (dirs[0], &names[0]);
    let is_directory = DIRS.contains(&char::from(name[0]));
    match change {
        Change::Make(_, uid) if is_directory => Ok(Some((
            fs.make(Caller { uid, ..ROOT }, dir, name, new_inode(FileKind::Directory)).await?.ino,
            None,
        ))),
        Change::Make(_, uid) => {
            let (attr, handle) =
                fs.create(Caller { uid, ..ROOT }, dir, name, 0o644, READ_WRITE).await?;
            Ok(Some((attr.ino, Some(handle))))
        }
        Change::Remove(_) if is_directory => fs.rmdir(dir, name).await.map(|()| None),
        // The FUSE adapter tries a deferred removal first.
        Change::Remove(_) if fs.remove_deferred(dir, name, false).await.is_some() => Ok(None),
        Change::Remove(_) => fs.unlink(dir, name).await.map(|()| None),
        Change::Rename { replaces, leaves, .. } => {
            let mode = if replaces { RenameMode::Replace } else { RenameMode::NoReplace };
            let whiteout = leaves.map(|uid| Caller { uid, ..ROOT });
            fs.move_entries([(dir, name), (dirs[1], &names[1])], mode, whiteout).await.map(|_| None)
        }
    }
}
