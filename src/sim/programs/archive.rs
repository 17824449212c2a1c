//! A program that writes many files once, clones and removes some, and reads them back later.
//!
//! No file is written twice, so the rules are short. A synced file is never lost. Data that a mount
//! has accepted is in its file or parked, unless that mount's process has died
//! (docs/reference/mount-failures.md). A file in use outlives its name, unless its mount loses the
//! session. A replaced file has either its old content or its new content, and the new one if the
//! rename has succeeded.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::join;
use tokio::time::sleep;

use super::{Content, READ_WRITE, ROOT, TRANSFER_MAX, content, must_be_parked, read_path, stored};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::crash::Thread;
use crate::history::{Fate, History, Span};
use okapifs_client::Fs;
use okapifs_client::fs::{Place, SetAttr};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::mutations::RenameMode;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const SIZES: [u64; 4] = [100, 10_000, 100_000, 400_000];
/// A removed file stays open for up to this long, so that a fault can meet an orphan.
const ORPHAN_MS: u64 = 3000;
/// After this time, written data is on the servers, and its commit still waits for a batch.
const BEFORE_COMMIT: Duration = Duration::from_secs(1);
/// Storing and committing a small file usually takes less time than this.
const COMMIT_MS: u64 = 30;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Store,
    StoreAndSync,
    Verify,
    /// Makes a new file that shares the data of a saved one, and syncs it.
    Clone,
    Remove,
    /// Removes a file while it is open, and reads it a while later.
    Orphan,
    /// Like `Orphan`, for a file that is bind-mounted instead of open.
    Bind,
    /// Writes a temporary file, and renames it over a saved one without an fsync, as rsync does.
    Replace,
    /// Stores a file, and changes its mode while another thread syncs it.
    Install,
}

const READS: &[Step] = &[Step::Verify, Step::Orphan, Step::Bind];
pub(super) const ALWAYS: &[Step] = &[Step::Store, Step::Store, Step::Verify];
pub(super) const OPTIONAL: &[Step] = &[
    Step::StoreAndSync,
    Step::Clone,
    Step::Remove,
    Step::Orphan,
    Step::Bind,
    Step::Replace,
    Step::Install,
];

pub(crate) struct Archive<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    steps: &'a [Step],
    dir: Ino,
    /// The errors that a full volume may cause.
    full: &'static [Errno],
    last_number: Cell<u64>,
    /// The files whose writes have succeeded, by their numbers, which are also their names.
    files: RefCell<BTreeMap<u64, Stored>>,
    /// The contents that each replaced file may have. No further step uses these files.
    replaced: RefCell<BTreeMap<u64, Vec<Bytes>>>,
}

#[derive(Clone)]
struct Stored {
    ino: Ino,
    /// The number of the file whose content it has, which differs from its own for a clone.
    origin: u64,
    bytes: usize,
    /// The mount that has written it, until it is known to be saved.
    unsaved_on: Option<Mount>,
}

impl Stored {
    fn content(&self) -> Bytes {
        content(self.origin, 0..self.bytes)
    }
}

impl<'a> Archive<'a> {
    pub(super) fn new(
        history: History<'a>,
        random: SeededRandom,
        dir: Ino,
        has_quota: bool,
        steps: &'a [Step],
    ) -> Self {
        let full: &[Errno] = if has_quota { &[Errno::OverQuota] } else { &[] };
        Self {
            history,
            random,
            steps,
            dir,
            full,
            last_number: Cell::new(0),
            files: RefCell::default(),
            replaced: RefCell::default(),
        }
    }

    pub(super) async fn step(&self, mount: &Mount) {
        let saved = Vec::from_iter(
            self.files
                .borrow()
                .iter()
                .filter(|(_, file)| file.unsaved_on.is_none())
                .map(|(number, _)| *number),
        );
        let all = Vec::from_iter(self.files.borrow().keys().copied());
        let steps = if self.history.cluster.only_reads(mount) { READS } else { self.steps };
        match pick(&self.random, steps) {
            Step::Store => self.store(mount, false).await,
            Step::StoreAndSync => self.store(mount, true).await,
            Step::Install => self.install(mount).await,
            Step::Verify if !all.is_empty() => {
                _ = self.verify(mount, pick(&self.random, &all)).await;
            }
            Step::Clone if !saved.is_empty() => self.copy(mount, pick(&self.random, &saved)).await,
            Step::Remove if !saved.is_empty() => {
                let number = pick(&self.random, &saved);
                self.remove(mount, number, self.take(number).ino).await;
            }
            Step::Orphan if !saved.is_empty() => {
                self.orphan(mount, pick(&self.random, &saved)).await;
            }
            Step::Bind if !saved.is_empty() => self.bind(mount, pick(&self.random, &saved)).await,
            Step::Replace if !saved.is_empty() => {
                self.replace(mount, pick(&self.random, &saved)).await;
            }
            Step::Verify
            | Step::Clone
            | Step::Remove
            | Step::Orphan
            | Step::Bind
            | Step::Replace => {}
        }
    }

    pub(super) async fn finish(&self, mount: &Mount) {
        self.history.sync(mount, None, self.full).await;
        let files = self.files.borrow().clone();
        for (number, file) in files {
            match &file.unsaved_on {
                Some(writer) if writer.process.pid != mount.process.pid => {}
                Some(_) if self.verify(mount, number).await == Some(false) => {
                    let read = self.read(mount, number).await.1.and_then(Result::ok);
                    let found = read.map_or(Vec::new(), |Content(bytes)| bytes);
                    must_be_parked(&self.history, file.ino, &file.content(), found);
                    self.files.borrow_mut().remove(&number);
                }
                _ => _ = self.verify(mount, number).await,
            }
        }
        let replaced = self.replaced.borrow().clone();
        for (number, contents) in replaced {
            if let (span, Some(read)) = self.read(mount, number).await
                && !read.is_ok_and(|Content(bytes)| contents.contains(&bytes.into()))
            {
                let why = format_args!("the replaced file {number} has the wrong content");
                self.history.fail(Checker::Content, span.ended, why);
            }
        }
    }

    async fn store(&self, mount: &Mount, syncs: bool) {
        let (dir, number) = (self.dir, self.next_number());
        let bytes = 8 + self.random.below(pick(&self.random, &SIZES)) as usize;
        let data = content(number, 0..bytes);
        let store = async |thread: &Thread<'_>| {
            let (ino, handle) = thread.create(ROOT, dir, number.to_string()).await?;
            let written = thread.write(handle, Place::At(0), data, syncs).await;
            thread.release(handle).await;
            written.map(|_| ino)
        };
        let what =
            format!("store {bytes} bytes as {number}{}", if syncs { ", with O_SYNC" } else { "" });
        if let Some(Ok(ino)) = self.history.calls(mount, what, self.full, store).await.1 {
            let unsaved_on = (!syncs).then(|| mount.clone());
            self.files
                .borrow_mut()
                .insert(number, Stored { ino, origin: number, bytes, unsaved_on });
        }
    }

    async fn install(&self, mount: &Mount) {
        let (number, bytes) = (self.next_number(), SIZES[0] as usize);
        let delay = Duration::from_millis(self.random.below(COMMIT_MS));
        let is_setuid = self.random.below(3) == 0;
        let mode = if is_setuid { 0o4755 } else { 0o755 };
        let is_saved = |ino| stored(self.history.cluster, ino).is_some_and(|it| it.mode == mode);
        let install = async |thread: &Thread<'_>| {
            let (ino, handle) = thread.create(ROOT, self.dir, number.to_string()).await?;
            let fsync = move |fs: Arc<Fs>| async move { fs.fsync(handle).await };
            let chmod = |mode| {
                let changes = SetAttr { mode: Some(mode), ..SetAttr::default() };
                thread.request(move |fs| async move { fs.setattr(ino, changes).await })
            };
            let late_chmod = async {
                sleep(delay).await;
                // Setuid is never deferred.
                chmod(mode).await.map(|_| !is_setuid || is_saved(ino))
            };
            let installed = async {
                thread.write(handle, Place::At(0), content(number, 0..bytes), false).await?;
                chmod(0o600).await?;
                let (synced, changed) = join!(thread.request(fsync), late_chmod);
                let is_in_time = synced.and(changed)?;
                thread.request(fsync).await.map(|()| (ino, is_in_time && is_saved(ino)))
            };
            let installed = installed.await;
            thread.release(handle).await;
            installed
        };
        let what = format!("install {number} with the mode {mode:o}");
        let (span, installed) = self.history.calls(mount, what, self.full, install).await;
        let Some(Ok((ino, has_mode))) = installed else { return };
        if !has_mode {
            self.history.fail(Checker::Names, span.ended, "the file's mode was not saved in time");
        }
        let file = Stored { ino, origin: number, bytes, unsaved_on: None };
        self.files.borrow_mut().insert(number, file);
    }

    async fn replace(&self, mount: &Mount, number: u64) {
        let old = self.take(number);
        let (dir, temporary) = (self.dir, self.next_number());
        let new = content(temporary, 0..8 + self.random.below(pick(&self.random, &SIZES)) as usize);
        let (data, from, to) = (new.clone(), temporary.to_string(), number.to_string());
        // A pause after the first block divides the file into two commits.
        let may_pause = self.history.bound.is_none() && new.len() > BLOCK as usize;
        let head = if may_pause { pick(&self.random, &[0, BLOCK as usize]) } else { 0 };
        let replace = async |thread: &Thread<'_>| {
            let (ino, handle) = thread.create(ROOT, dir, from.clone()).await?;
            let written = async {
                if head > 0 {
                    thread.write(handle, Place::At(0), data.slice(..head), false).await?;
                    sleep(BEFORE_COMMIT).await;
                }
                thread.write(handle, Place::At(head as u64), data.slice(head..), false).await
            };
            let written = written.await;
            let closed =
                thread.request(move |fs| async move { fs.flush(handle, false).await }).await;
            thread.release(handle).await;
            written.and(closed)?;
            let rename = move |fs: Arc<Fs>| async move {
                fs.rename(dir, from.as_bytes(), dir, to.as_bytes(), RenameMode::Replace).await
            };
            join!(thread.request(rename), self.watch_replacement(old.ino, ino, data.len())).0
        };
        let what = format!("replace {number} with {} bytes, written as {temporary}", new.len());
        let contents = match self.history.calls(mount, what, self.full, replace).await.1 {
            Some(Ok(())) => vec![new],
            Some(Err(_)) => vec![old.content()],
            None => vec![old.content(), new],
        };
        self.replaced.borrow_mut().insert(number, contents);
    }

    /// Checks for a moment that the old file keeps its name until the new one has all its bytes.
    async fn watch_replacement(&self, old: Ino, new: Ino, bytes: usize) {
        for _ in 0..COMMIT_MS {
            let [old, new] = [old, new].map(|ino| stored(self.history.cluster, ino));
            if old.is_none_or(|old| old.nlink == 0) && new.is_some_and(|it| it.size < bytes as u64)
            {
                let why = "a rename has overtaken a part of its file";
                self.history.fail(Checker::Content, self.history.now(), why);
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn copy(&self, mount: &Mount, of: u64) {
        let (dir, number, source) =
            (self.dir, self.next_number(), self.files.borrow()[&of].clone());
        let (ino, length) = (source.ino, source.bytes as u64);
        let clone = async |thread: &Thread<'_>| {
            let from =
                thread.request(move |fs| async move { fs.open(ino, READ_WRITE).await }).await?;
            let cloned = async {
                let (ino, to) = thread.create(ROOT, dir, number.to_string()).await?;
                let clone = move |fs: Arc<Fs>| async move {
                    fs.copy_range(from, 0, to, 0, length).await.and(fs.fsync(to).await)
                };
                let cloned = thread.request(clone).await;
                thread.release(to).await;
                cloned.map(|()| ino)
            };
            let cloned = cloned.await;
            thread.release(from).await;
            cloned
        };
        // Another step may remove the source meanwhile.
        let expected = [self.full, &[Errno::Stale, Errno::NotFound]].concat();
        let what = format!("clone {of} as {number}");
        if let Some(Ok(ino)) = self.history.calls(mount, what, &expected, clone).await.1 {
            self.files.borrow_mut().insert(number, Stored { ino, ..source });
        }
    }

    fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    async fn read(&self, mount: &Mount, number: u64) -> (Span, Option<Result<Content, Errno>>) {
        let dir = self.dir;
        let read = move |fs| read_path(fs, dir, vec![number.to_string()]);
        self.history
            .call(mount, format!("read {number}"), &[Errno::NotFound, Errno::Stale], read)
            .await
    }

    /// Reads a file, and returns whether it is whole. A saved file must be.
    async fn verify(&self, mount: &Mount, number: u64) -> Option<bool> {
        let file = self.files.borrow().get(&number)?.clone();
        let (span, answer) = self.read(mount, number).await;
        let is_whole = answer?.is_ok_and(|Content(bytes)| bytes == file.content());
        let mut files = self.files.borrow_mut();
        // Another step may have removed it meanwhile.
        let unsaved_on = &mut files.get_mut(&number)?.unsaved_on;
        let may_be_lost = |writer: &Mount| {
            writer.process.is_dead() || !self.history.cluster.has_session(writer.first_session)
        };
        if !is_whole && !file.unsaved_on.as_ref().is_some_and(may_be_lost) {
            self.history.fail(
                Checker::Content,
                span.ended,
                format_args!("the file {number} is not as it was written"),
            );
        }
        unsaved_on.take_if(|writer| is_whole && writer.process.pid != mount.process.pid);
        Some(is_whole)
    }

    /// Keeps all further steps away from a file.
    fn take(&self, number: u64) -> Stored {
        self.files.borrow_mut().remove(&number).expect("the step has just picked it")
    }

    async fn remove(&self, mount: &Mount, number: u64, ino: Ino) {
        let (dir, is_referred) = (self.dir, mount.kernel().refers_to(ino));
        let unlink = move |fs: Arc<Fs>| async move {
            if is_referred {
                fs.keep(ino).await?;
            }
            fs.unlink(dir, number.to_string().as_bytes()).await
        };
        let unlink = async |thread: &Thread<'_>| thread.request(unlink).await;
        self.history.change(mount, format!("remove {number}"), &[], unlink).await;
    }

    async fn orphan(&self, mount: &Mount, number: u64) {
        let file @ Stored { ino, .. } = self.take(number);
        let is_leased = self.random.below(2) == 0;
        let open = move |fs: Arc<Fs>| async move {
            if is_leased {
                // The monitors do not learn of an open under a lease.
                fs.getattr(ino).await?;
            }
            fs.open(ino, READ_WRITE).await
        };
        let (opened, Some(Ok(handle))) =
            self.history.call(mount, format!("open {number}"), &[], open).await
        else {
            return;
        };
        let read = move |fs: Arc<Fs>| async move {
            fs.read(handle, 0, TRANSFER_MAX as u32).await.map(|parts| Content(parts.concat()))
        };
        self.outlive_name(mount, opened, (number, file), read).await;
        mount.thread().release(handle).await;
    }

    async fn bind(&self, mount: &Mount, number: u64) {
        let (dir, file @ Stored { ino, .. }) = (self.dir, self.take(number));
        let lookup = move |fs: Arc<Fs>| async move {
            let attr = fs.lookup(dir, number.to_string().as_bytes()).await?;
            let exists = !fs.needs_pin(&attr) || fs.pin_for_use(ino).await;
            exists.then_some(()).ok_or(Errno::NotFound)
        };
        let bind = async {
            if let (bound, Some(_)) =
                self.history.call(mount, format!("bind {number}"), &[], lookup).await
            {
                let read = move |fs| read_path(fs, ino, Vec::new());
                self.outlive_name(mount, bound, (number, file), read).await;
            }
        };
        mount.referring_to(ino, bind).await;
    }

    /// Removes a file that `mount` has used since the call `opened`, and then reads it there.
    async fn outlive_name<F: Future<Output = Result<Content, Errno>> + Send>(
        &self,
        mount: &Mount,
        opened: Span,
        (number, file): (u64, Stored),
        read: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) {
        sleep(Duration::from_millis(self.random.below(pick(&self.random, &[1, ORPHAN_MS])))).await;
        let mounts = self.history.cluster.writers();
        let remover = if mounts.is_empty() { mount.clone() } else { pick(&self.random, &mounts) };
        self.remove(&remover, number, file.ino).await;
        sleep(Duration::from_millis(self.random.below(ORPHAN_MS))).await;
        let (span, answer) = self
            .history
            .call(mount, format!("read the removed {number}"), &[Errno::Stale], read)
            .await;
        match answer {
            Some(Ok(Content(read))) if read == file.content() => {}
            Some(Err(_)) if self.history.fate(opened.first, span.ended) != Fate::Intact => {}
            Some(_) => self.history.fail(
                Checker::Content,
                span.ended,
                "a file in use has not outlived its name",
            ),
            None => {}
        }
    }
}
