//! A program that fills new directories in bursts, as `tar` does, and checks them later.
//!
//! A burst is quick, so most of its changes are still unsaved when it ends. Another mount may then
//! take one of its names, or move the directory out of the writer's subtree. [`burst`] makes the
//! changes, and [`verify`] judges what is left of them.

mod burst;
mod verify;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::burst::{Burst, Folder};
use super::{ROOT, new_inode};
use crate::choices::pick;
use crate::cluster::Mount;
use crate::history::History;
use crate::models::directory::{Change, Directory, Number};
use crate::mount_setup::MAPPED;
use crate::setup::{Encryption, VolumeSetup};
use okapifs_client::Fs;
use okapifs_client::fs::{Caller, NewInode};
use okapifs_protocol::types::{Errno, FileKind, Ino};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::mutations::RenameMode;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const CHANGES_MAX: u64 = 10;
/// After this time, the program's own directory is no longer delegated. So no burst's directory is
/// ever unsaved.
const DELEGATION_TIME: Duration = Duration::from_secs(2);
/// The kind of the inodes with which other mounts take names. No burst creates one.
const INTRUDER: FileKind = FileKind::Fifo;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Burst,
    /// A burst that also has changes which cannot be deferred.
    MixedBurst,
    /// A burst, after which another mount tries to create one of its names.
    Intrude,
    /// A burst, after which another mount moves the directory out of all subtrees.
    MoveOut,
    /// A burst in a directory that has become a volume while all mounts were listing it.
    NewVolume,
    NewKey,
    Verify,
}

pub(super) const ALWAYS: &[Step] = &[Step::Burst, Step::Verify, Step::Verify];
pub(super) const OPTIONAL: &[Step] = &[
    Step::MixedBurst,
    Step::MixedBurst,
    Step::Intrude,
    Step::Intrude,
    Step::MoveOut,
    Step::NewVolume,
    Step::NewKey,
];

pub(crate) struct Unpack<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    steps: &'a [Step],
    top: Folder,
    volume: Option<VolumeSetup>,
    last_number: Cell<Number>,
    /// The bursts that have ended.
    bursts: RefCell<Vec<Burst>>,
}

impl<'a> Unpack<'a> {
    pub(super) async fn new(
        history: History<'a>,
        random: SeededRandom,
        ino: Ino,
        volume: Option<VolumeSetup>,
        steps: &'a [Step],
    ) -> Self {
        sleep(DELEGATION_TIME).await;
        let is_secret = volume.is_some_and(|volume| volume.encryption == Encryption::Names);
        let (last_number, bursts) = Default::default();
        Self { history, random, steps, top: Folder { ino, is_secret }, volume, last_number, bursts }
    }

    pub(super) async fn step(&self, mount: &Mount) {
        let only_reads = self.history.cluster.only_reads(mount);
        match if only_reads { Step::Verify } else { pick(&self.random, self.steps) } {
            Step::Verify => {
                let count = self.bursts.borrow().len();
                let age = self.random.below(pick(&self.random, &[1, 4, count as u64 + 1]));
                if let Some(at) = count.checked_sub(1 + age as usize) {
                    self.verify(mount, at).await;
                }
            }
            Step::NewKey => self.new_key().await,
            step => _ = self.unpack(mount, step).await,
        }
    }

    /// Each burst is checked on its own mount, and on the first, which sees all directories.
    pub(super) async fn finish(&self, mount: &Mount) {
        self.history.sync(mount, None, &[]).await;
        let is_first = mount.process.pid == self.history.cluster.mount(1).process.pid;
        let mut due = Vec::new();
        for (at, burst) in self.bursts.borrow_mut().iter_mut().enumerate() {
            let is_own = burst.owner.pid == mount.process.pid;
            burst.is_settled |= is_own || burst.writer.process.is_dead();
            due.extend((burst.is_settled && (is_own || is_first)).then_some(at));
        }
        join_all(due.into_iter().map(|at| self.verify(mount, at))).await;
    }

    async fn unpack(&self, mount: &Mount, step: Step) -> Option<()> {
        let (top, name) = (self.top, self.next_number());
        let uid = pick(&self.random, &[ROOT.uid, MAPPED.local]);
        let mkdir = move |fs: Arc<Fs>| async move {
            let new = NewInode { mode: Directory::NEW.mode, ..new_inode(FileKind::Directory) };
            Ok(fs.make(Caller { uid, ..ROOT }, top.ino, &top.text(name), new).await?.ino)
        };
        let (span, made) = self.history.call(mount, format!("mkdir {name}"), &[], mkdir).await;
        let mut burst = Burst::new(Folder { ino: made?.ok()?, ..top }, mount, span.by, uid);
        match step {
            // A new volume waits for all mounts, so the bounds for calls would not hold.
            Step::NewVolume if !top.is_secret && self.history.bound.is_none() => {
                self.fill_new_volume(burst).await;
            }
            Step::MoveOut if self.volume.is_none() => {
                burst.may_be_outside = true;
                self.fill(burst, false).await;
                self.move_out(&self.other_mount(mount, |it| !it.setup.has_subtree)?, name).await;
            }
            Step::Intrude => {
                let folder = burst.folder;
                let name = self.any_name(&self.fill(burst, false).await)?;
                self.intrude(&self.other_mount(mount, |_| true)?, folder, name).await;
            }
            _ => drop(self.fill(burst, step == Step::MixedBurst).await),
        }
        Some(())
    }

    /// Makes changes until one fails, and returns the last state.
    async fn fill(&self, mut burst: Burst, is_mixed: bool) -> Directory {
        for _ in 0..=self.random.below(CHANGES_MAX) {
            let change = self.draw(burst.last(), is_mixed);
            if !burst.change(&self.history, change).await {
                break;
            }
            // A pause divides the deferred operations into several requests.
            if self.random.below(8) == 0 {
                sleep(Duration::from_millis(self.random.below(40))).await;
            }
        }
        let last = burst.last().clone();
        self.bursts.borrow_mut().push(burst);
        last
    }

    fn draw(&self, state: &Directory, is_mixed: bool) -> Change {
        let new = self.next_number();
        let chmod = Change::Chmod(0o700 + self.random.below(0o100) as u16);
        let mut choices = vec![Change::Write(new), Change::Write(new), Change::Symlink(new), chmod];
        if let Some((from, other)) = self.any_name(state).zip(self.any_name(state)) {
            let rename = |to, mode| Change::Rename { from, to, mode };
            choices.push(rename(new, RenameMode::NoReplace));
            if is_mixed {
                let label = Change::Label(state.label.xor(Some(new)));
                let (link, remove) = (Change::Link { from, to: new }, Change::Remove(from));
                choices.extend([label, link, remove, remove, Change::Publish(new)]);
            }
            if is_mixed && from != other {
                let modes = [RenameMode::Replace, RenameMode::Replace, RenameMode::Exchange];
                choices.extend(modes.map(|mode| rename(other, mode)));
            }
        }
        pick(&self.random, &choices)
    }

    async fn fill_new_volume(&self, mut burst: Burst) {
        let (cluster, volume) = (self.history.cluster, VolumeSetup::new(&self.random));
        burst.folder.is_secret = volume.encryption == Encryption::Names;
        let (folder, mounts) = (burst.folder, cluster.mounts());
        let create = async {
            let created = volume.create(cluster, folder.ino).await.is_ok();
            self.history.note(format_args!("{} becomes {volume:?}: {created}", folder.ino));
            if created {
                self.fill(burst, false).await;
            }
        };
        join(join_all(mounts.iter().map(|mount| self.list(mount, folder))), create).await;
    }

    async fn new_key(&self) {
        let is_encrypted = self.volume.is_some_and(|it| it.encryption != Encryption::Inherited);
        // Each new key makes the janitor rewrite the whole volume.
        if is_encrypted && self.history.bound.is_none() && self.random.below(4) == 0 {
            let request = Request::NewKey { directory: self.top.ino };
            let is_done = self.history.cluster.admin.have_done(&request).await.is_ok();
            self.history.note(format_args!("the volume gets a new key: {is_done}"));
        }
    }

    async fn move_out(&self, mount: &Mount, name: Number) {
        let (top, to) = (self.top, format!("{name}-from-{}", self.top.ino));
        let rename = move |fs: Arc<Fs>| async move {
            fs.rename(top.ino, &top.text(name), Ino::ROOT, to.as_bytes(), RenameMode::NoReplace)
                .await
        };
        self.history.call(mount, format!("move {name} out"), &[], rename).await;
    }

    async fn intrude(&self, mount: &Mount, folder: Folder, name: Number) {
        let make = move |fs: Arc<Fs>| async move {
            fs.make(ROOT, folder.ino, &folder.text(name), new_inode(INTRUDER)).await.map(drop)
        };
        let what = format!("take the name {name} in {}", folder.ino);
        self.history.call(mount, what, &[Errno::Exists], make).await;
    }

    fn other_mount(&self, than: &Mount, is_fit: impl Fn(&Mount) -> bool) -> Option<Mount> {
        let mut mounts = self.history.cluster.writers();
        mounts.retain(|mount| mount.process.pid != than.process.pid && is_fit(mount));
        (!mounts.is_empty()).then(|| pick(&self.random, &mounts))
    }

    fn any_name(&self, state: &Directory) -> Option<Number> {
        let names = Vec::from_iter(state.entries.keys().copied());
        (!names.is_empty()).then(|| pick(&self.random, &names))
    }

    fn next_number(&self) -> Number {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }
}
