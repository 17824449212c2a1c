//! A program whose users fill their quotas with files, hard links, clones and open removed files.
//!
//! Its volume has fixed limits. In a nested volume the limits come and go, so that counts are in
//! progress during the faults.
//!
//! 1. The counters always equal a recount.
//! 2. Only a call that adds something fails for a quota. Accepted data is never refused.
//! 3. A user exceeds a limit by at most one remainder for each further mount that writes for them,
//!    and by the calls that run at the same time.

use std::cell::{Cell, RefCell};
use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::{READ_WRITE, ROOT, STEPS_PER_MOUNT_MAX, content, new_inode, prepared, stored};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::history::History;
use crate::setup::VolumeSetup;
use okapifs_client::Fs;
use okapifs_client::fs::{Caller, Handle, Place, SetAttr};
use okapifs_monitor::namespace::{check, query};
use okapifs_protocol::types::{Errno, FileKind, Ino, Levels, Limit};
use okapifs_protocol::wire::quotas::{Account, Amount, QuotaChange};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;
use okapifs_tools::admin::quotas;

/// This user writes only on the first machine, and the next one on all.
const SETTLED: u32 = 501;
const ROAMING: u32 = 502;
/// Root gives files to this user, who therefore has no bound.
const HEIR: u32 = 503;
const GROUP: u32 = 600;
const LIMIT: Amount = Amount { bytes: 320 << 10, files: 14 };
const CHUNK_BYTES: usize = 16 << 10;
const CHUNKS_MAX: u64 = 3;
/// Any call may meet a name that was removed, or lost with a session.
const GONE: [Errno; 2] = [Errno::NotFound, Errno::Stale];

pub(crate) struct Quota<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    fixed: Ino,
    changing: Ino,
    last_number: Cell<u64>,
    /// The names that may exist, oldest first.
    names: RefCell<Vec<(Ino, Vec<u8>)>>,
}

impl<'a> Quota<'a> {
    /// `fixed` is an empty volume.
    pub(super) async fn new(history: History<'a>, random: SeededRandom, fixed: Ino) -> Self {
        let (cluster, new) = (history.cluster, new_inode(FileKind::Directory));
        let make = move |fs: Arc<Fs>| async move {
            let dir = fs.make(ROOT, fixed, b"changing", new).await?;
            fs.sync_all().await.map(|()| dir.ino)
        };
        let mut changing = prepared(history.call(&cluster.mount(1), "mkdir", &[], make).await.1);
        // A volume with encrypted names cannot contain another one.
        if VolumeSetup::default().create(cluster, changing).await.is_err() {
            changing = fixed;
        }
        for account in
            [SETTLED, ROAMING, HEIR].map(Account::User).into_iter().chain([Account::Group(GROUP)])
        {
            let set = quotas::set(&cluster.admin, (fixed, account), change(Some(LIMIT)), |_| {});
            set.await.expect("nothing has failed yet");
        }
        let (last_number, names) = Default::default();
        Self { history, random, fixed, changing, last_number, names }
    }

    pub(super) async fn step(&self, mount: &Mount) {
        match self.random.below(10) {
            0 | 1 => self.administer(mount).await,
            2 => self.remove_some(mount).await,
            _ => _ = self.add_files(mount).await,
        }
        self.check();
    }

    pub(super) async fn finish(&self, mount: &Mount) {
        self.history.sync(mount, None, &GONE).await;
        self.check();
    }

    async fn administer(&self, mount: &Mount) {
        let (admin, dir) = (&self.history.cluster.admin, self.fixed);
        let own = move |fs: Arc<Fs>| async move {
            fs.own_quotas(dir, ROAMING, &[GROUP]).await.map(|rows| rows.len())
        };
        self.call(mount, "read the own quotas", &[], own).await;
        let limit = pick(&self.random, &[None, Some(LIMIT), Some(LIMIT)]);
        let commands = async {
            quotas::set(admin, (self.changing, Account::EachUser), change(limit), |_| {}).await?;
            quotas::list(admin, Levels::OURS.newest, dir).await.map(|rows| rows.len())
        };
        let done = timeout(Duration::from_secs(3), commands).await;
        self.history.note(format_args!("setting the default to {limit:?}: {done:?}"));
    }

    async fn remove_some(&self, mount: &Mount) {
        let count = self.names.borrow().len() / 2;
        let names = Vec::from_iter(self.names.borrow_mut().drain(..count));
        for (dir, name) in names {
            self.unlink(mount, dir, name).await;
        }
    }

    async fn unlink(&self, mount: &Mount, dir: Ino, name: Vec<u8>) {
        let what = format!("remove {}", name.escape_ascii());
        self.call(mount, what, &[], move |fs| async move { fs.unlink(dir, &name).await }).await;
    }

    async fn add_files(&self, mount: &Mount) -> Option<()> {
        let may_settle = mount.process.machine.name == "mount-1" && self.random.below(3) > 0;
        let user = Caller { uid: if may_settle { SETTLED } else { ROAMING }, gid: 0, umask: 0 };
        let mut dir = pick(&self.random, &[self.fixed, self.fixed, self.changing]);
        if self.random.below(2) == 0 {
            // Creations in a new directory are deferred.
            let (name, new) = (self.new_name(), new_inode(FileKind::Directory));
            let make =
                move |fs: Arc<Fs>| async move { Ok(fs.make(ROOT, dir, &name, new).await?.ino) };
            dir = self.call(mount, "mkdir", &[Errno::OverQuota], make).await?;
        }
        for _ in 0..=self.random.below(5) {
            let (file, name) = self.create(mount, user, dir).await?;
            self.fill(mount, user, (dir, name), file).await;
            mount.thread().release(file.1).await;
        }
        Some(())
    }

    async fn create(
        &self,
        mount: &Mount,
        user: Caller,
        dir: Ino,
    ) -> Option<((Ino, Handle), Vec<u8>)> {
        let name = self.new_name();
        self.names.borrow_mut().push((dir, name.clone()));
        let (what, own) = (format!("create {} as {}", name.escape_ascii(), user.uid), name.clone());
        let create = move |fs: Arc<Fs>| async move {
            let (attr, handle) = fs.create(user, dir, &own, 0o644, READ_WRITE).await?;
            Ok((attr.ino, handle))
        };
        let (history, expected) = (&self.history, [[Errno::OverQuota, Errno::Io], GONE].concat());
        let created = history.call(mount, what, &expected, create).await.1?;
        // docs/reference/mount-failures.md: the file was removed while its creator was away.
        let is_excused = !self.names.borrow().iter().any(|(_, other)| *other == name)
            && !history.cluster.has_session(mount.first_session);
        if created == Err(Errno::Io) && !is_excused {
            history.fail(Checker::Errors, history.now(), "a creation has failed with EIO");
        }
        Some((created.ok()?, name))
    }

    /// Writes to an open file, and then makes one more call on it.
    async fn fill(
        &self,
        mount: &Mount,
        user: Caller,
        (dir, name): (Ino, Vec<u8>),
        (ino, handle): (Ino, Handle),
    ) -> Option<()> {
        let (full, mut size) = (&[Errno::OverQuota], 0);
        if self.random.below(8) == 0 {
            self.unlink(mount, dir, name).await;
        }
        for _ in 0..self.random.below(CHUNKS_MAX + 1) {
            let write = write_at(handle, size);
            let Some(()) = self.call(mount, "append", full, write).await else { break };
            size += CHUNK_BYTES as u64;
        }
        match self.random.below(8) {
            0 => {
                let changes = SetAttr { uid: Some(HEIR), gid: Some(GROUP), ..SetAttr::default() };
                let chown =
                    move |fs: Arc<Fs>| async move { fs.setattr(ino, changes).await.map(drop) };
                self.call(mount, "chown", &[], chown).await
            }
            1 => {
                let changes = SetAttr { gid: Some(GROUP), ..SetAttr::default() };
                let chgrp = move |fs: Arc<Fs>| async move {
                    fs.setattr_as_user(None, ino, changes).await.map(drop)
                };
                self.call(mount, "chgrp", full, chgrp).await
            }
            2 => {
                let name = self.new_name();
                self.names.borrow_mut().push((dir, name.clone()));
                let link =
                    move |fs: Arc<Fs>| async move { fs.link(ino, dir, &name).await.map(drop) };
                self.call(mount, "link", &[], link).await
            }
            3 if size > 0 => {
                let ((_, copy), _) = self.create(mount, user, dir).await?;
                let clone =
                    move |fs: Arc<Fs>| async move { fs.copy_range(handle, 0, copy, 0, size).await };
                self.call(mount, "clone", full, clone).await;
                mount.thread().release(copy).await;
                Some(())
            }
            // After a loss, the range may be a hole.
            4 if size > 0 && !mount.has_recorded_loss() => {
                let expected: &[Errno] = if self.history.has_losses() { full } else { &[] };
                self.call(mount, "overwrite", expected, write_at(handle, 0)).await
            }
            5 => {
                self.call(mount, "fsync", &[], move |fs| async move { fs.fsync(handle).await })
                    .await?;
                let saved = stored(self.history.cluster, ino).filter(|attr| attr.nlink > 0)?;
                if saved.size < size {
                    self.history.fail(
                        Checker::Content,
                        self.history.now(),
                        "accepted data is not saved",
                    );
                }
                Some(())
            }
            _ => Some(()),
        }
    }

    fn check(&self) {
        let (history, cluster) = (&self.history, self.history.cluster);
        let checked = cluster.newest(|state| check::check(state, &[], u64::MAX)).unwrap();
        if !checked.problems.is_empty() {
            history.fail(Checker::State, history.now(), checked.problems.join("\n"));
        }
        let rows =
            cluster.newest(|state| query::quota_rows(state, (self.fixed, None), None)).unwrap();
        for row in rows.iter().filter(|row| row.volume.directory() == self.fixed) {
            let mounts = match row.account {
                Account::User(SETTLED) => 1,
                Account::User(ROAMING) => u64::from(cluster.shape.mounts),
                _ => continue,
            };
            // The replay of a lost session adds changes that its mount has stopped counting.
            let remainders = mounts * if history.has_losses() { 2 } else { 1 };
            let others = STEPS_PER_MOUNT_MAX as u64 - 1;
            let bytes = remainders * (LIMIT.bytes + others * CHUNKS_MAX * CHUNK_BYTES as u64);
            let bound = Amount { bytes, files: remainders * (LIMIT.files + others) };
            if !row.used.is_some_and(|used| used.fits_in(bound)) {
                history.fail(
                    Checker::Space,
                    history.now(),
                    format_args!("{row:?} exceeds {bound:?}"),
                );
            }
        }
    }

    fn new_name(&self) -> Vec<u8> {
        self.last_number.update(|number| number + 1);
        self.last_number.get().to_string().into_bytes()
    }

    async fn call<T, F>(
        &self,
        mount: &Mount,
        what: impl Display,
        expected: &[Errno],
        call: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) -> Option<T>
    where
        T: Debug + Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        self.history.call(mount, what, &[expected, &GONE].concat(), call).await.1?.ok()
    }
}

type Write = futures::future::BoxFuture<'static, Result<(), Errno>>;

fn write_at(handle: Handle, at: u64) -> impl FnOnce(Arc<Fs>) -> Write + Clone + Send {
    move |fs| {
        let data = content(1, 0..CHUNK_BYTES);
        Box::pin(async move { fs.write(handle, Place::At(at), data, false).await.map(drop) })
    }
}

fn change(limit: Option<Amount>) -> QuotaChange {
    let [bytes, files] = [limit.map(|it| it.bytes), limit.map(|it| it.files)];
    QuotaChange { bytes: Some(bytes.map(Limit::AtMost)), files: Some(files.map(Limit::AtMost)) }
}
