//! A program that changes modes in an existing directory, as `chmod -R` does, while it is watched.
//!
//! A burst goes round a few files, and each call removes one more permission bit. So the modes tell
//! which calls have taken effect, and a replay cannot apply a part of one.
//!
//! 1. The monitors store the attributes that a mount has predicted, and a file quota holds.
//! 2. While the writer has its session, modes, ACLs and new snapshots show every finished call.
//! 3. The monitors always have a prefix of the calls. They get all of them, unless the writer dies
//!    or records a loss.
//! 4. A call that may not be deferred is saved when it returns.
//! 5. No chown leaves setuid on a file, even if another mount sets the bit at the same moment.

use std::cell::{Cell, RefCell};
use std::fmt::{Debug, Display};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use futures::{FutureExt, TryFutureExt};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{ROOT, new_inode, prepared, resolve, set_default_acl, stored};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::history::{Fate, History, Owner, Span};
use crate::mount_setup::MAPPED;
use crate::setup::VolumeSetup;
use okapifs_client::Fs;
use okapifs_client::fs::{Caller, NewInode, Prepare, Requester, SetAttr};
use okapifs_client::journal::requests::without_receipts;
use okapifs_monitor::namespace::{grants, query};
use okapifs_protocol::types::acl::{ACCESS_ACL, Acl};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino, VolumeId};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::mutations::RenameMode;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const FILES: usize = 4;
const FIRST_MODE: u16 = 0o777;
const SETUID: u16 = 0o4755;
/// docs/reference/coherence.md: a thread's first changes are synchronous.
const SYNCHRONOUS_CALLS: usize = 16;
/// The delegation of a new directory has usually been returned after this time.
const DELEGATION_TIME: Duration = Duration::from_millis(1600);
/// An observer does not wait longer for a burst, so that it also meets writers that are cut off.
const PATIENCE: Duration = Duration::from_secs(1);
/// Mounts reserve inodes at first, and the program then reaches the limit.
pub(super) const TIGHT_QUOTA: u64 = 80;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// A burst during which a mount reads modes and ACLs.
    Observe,
    /// Like `Observe`, but that mount first removes a second name of one file.
    Unlink,
    /// A burst during which a snapshot is created.
    Snapshot,
    /// A burst after which the files are removed.
    Remove,
    /// Two mounts with deferred operations change each other's delegated directories.
    Cross,
    /// A chmod of a new file, whose delegated directory has left the mount's subtree.
    Outside,
    /// A chown, while a mount sets setuid together with the previous owner.
    Chown,
}

pub(super) const ALWAYS: &[Step] = &[Step::Observe, Step::Cross, Step::Outside, Step::Chown];
pub(super) const OPTIONAL: &[Step] = &[Step::Unlink, Step::Snapshot, Step::Remove];

pub(crate) struct Chmod<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    steps: &'a [Step],
    top: Ino,
    volume: Option<VolumeSetup>,
    has_acl: bool,
    last_number: Cell<u64>,
    /// The bursts that have ended, and whose files still exist.
    bursts: RefCell<Vec<Rc<Burst>>>,
}

struct Burst {
    writer: Mount,
    owner: Owner,
    dir: Ino,
    files: Vec<Ino>,
    /// The number of calls that have succeeded. One more may be in progress, or may have failed.
    done: watch::Sender<usize>,
    /// The last call has succeeded after a replay that lost something.
    may_have_gap: Cell<bool>,
}

impl<'a> Chmod<'a> {
    pub(super) async fn new(
        history: History<'a>,
        random: SeededRandom,
        top: Ino,
        volume: Option<VolumeSetup>,
        has_acl: bool,
        steps: &'a [Step],
    ) -> Self {
        if has_acl {
            let set = move |fs: Arc<Fs>| async move { set_default_acl(&fs, top).await };
            prepared(
                history.call(&history.cluster.mount(1), "set a default ACL", &[], set).await.1,
            );
        }
        let (last_number, bursts) = Default::default();
        Self { history, random, steps, top, volume, has_acl, last_number, bursts }
    }

    pub(super) async fn round(&self, mount: &Mount) -> Option<()> {
        let step = pick(&self.random, self.steps);
        let other =
            pick(&self.random, &[self.history.cluster.mounts(), vec![mount.clone()]].concat());
        let may_change = !self.history.cluster.only_reads(&other);
        if step == Step::Cross {
            return self.cross([mount, may_change.then_some(&other)?]).await;
        }
        if step == Step::Chown {
            return self.race_with_setuid(mount, may_change.then_some(&other)?).await;
        }
        // Only the root volume reaches beyond the subtrees. Elsewhere this step is an `Observe`.
        if step == Step::Outside && mount.setup.has_subtree && self.volume.is_none() {
            let may_move = may_change && !other.setup.has_subtree;
            return self.change_outside(mount, may_move.then_some(&other)?).await;
        }
        let burst = Rc::new(self.create_files(mount).await?);
        let (top, ino, has_link) = (self.top, burst.files[0], step == Step::Unlink && may_change);
        let link_name = move || format!("link-{ino}").into_bytes();
        if has_link {
            let link =
                move |fs: Arc<Fs>| async move { fs.link(ino, top, &link_name()).await.map(drop) };
            self.call(mount, format!("link {ino}"), link).await?;
        }
        sleep(DELEGATION_TIME).await;
        let calls = SYNCHRONOUS_CALLS + 4 + self.random.below(16) as usize;
        let watch = async {
            let due = calls - self.random.below((calls - SYNCHRONOUS_CALLS) as u64) as usize;
            // The observer starts whether or not the burst gets that far.
            timeout(PATIENCE, burst.done.subscribe().wait_for(|done| *done >= due)).await.ok();
            if has_link {
                let unlink = move |fs: Arc<Fs>| async move { fs.unlink(top, &link_name()).await };
                self.call(&other, format!("remove the link to {ino}"), unlink).await?;
            }
            match step {
                Step::Snapshot => self.snapshot(&other, &burst).await,
                Step::Remove => None,
                _ => self.observe(&other, &burst).await,
            }
        };
        let (is_complete, _) = join(self.run(&burst, calls), watch).await;
        self.check_prefix(&burst, 0);
        if step == Step::Remove && is_complete.is_some() {
            return self.remove(&burst).await;
        }
        self.bursts.borrow_mut().push(burst);
        Some(())
    }

    pub(super) async fn finish(&self, mount: &Mount) {
        let (Span { by, follows_loss, .. }, synced) = self.history.sync(mount, None, &[]).await;
        for burst in self.bursts.borrow().iter() {
            let is_saved = synced.is_some()
                && (by == burst.owner || by.pid == burst.owner.pid && !follows_loss);
            self.check_prefix(burst, if is_saved { *burst.done.borrow() } else { 0 });
        }
        self.check_quota();
    }

    /// Creates a directory with files, and compares the answers with the stored attributes.
    async fn create_files(&self, mount: &Mount) -> Option<Burst> {
        let (Span { by: owner, .. }, Attr { ino: dir, .. }) = self.make_directory(mount).await?;
        let mut predicted = Vec::new();
        for file in 0..FILES {
            let made = self.make(mount, dir, file.to_string(), FileKind::Regular).await;
            predicted.push(made.filter(|(span, _)| span.by == owner)?.1);
        }
        let (ino, uid) = (predicted[0].ino, Some(self.any_id()));
        let chown = move |fs: Arc<Fs>| async move {
            fs.setattr(ino, SetAttr { uid, ..SetAttr::default() }).await
        };
        // The file may have been lost with its session.
        let what = format!("give {ino} to {uid:?}");
        predicted[0] = self.history.call(mount, what, &[Errno::Stale], chown).await.1?.ok()?;
        let (Span { by, follows_loss, .. }, synced) = self.history.sync(mount, None, &[]).await;
        synced?.ok().filter(|()| by == owner || !follows_loss)?;
        self.check_quota();
        for attr in &predicted {
            let shown = stored(self.history.cluster, attr.ino).map(|stored| {
                let [uid, gid] =
                    [stored.uid, stored.gid].map(|id| mount.setup.policy().to_local(id));
                Attr { uid, gid, birth: attr.birth, ..stored }
            });
            if shown.as_ref() != Some(attr) {
                self.fail(Checker::Names, format_args!("{attr:?} is stored as {shown:?}"));
            }
        }
        let (files, done) =
            (predicted.iter().map(|attr| attr.ino).collect(), watch::Sender::new(0));
        Some(Burst { writer: mount.clone(), owner, dir, files, done, may_have_gap: false.into() })
    }

    /// Makes the calls of a burst, until one fails or the session ends.
    async fn run(&self, burst: &Burst, calls: usize) -> Option<()> {
        let (dir, mount) = (burst.dir, &burst.writer);
        let holder = self.history.cluster.newest(|state| grants::holder(state, dir));
        let is_new = holder.expect("it is in memory").is_some();
        let is_nfs_server = self.random.below(16) == 0;
        let requester = Requester { thread: dir.0 as u32, is_nfs_server, ..Requester::default() };
        for call in 0..calls {
            let (file, kernel) = (call % FILES, mount.kernel());
            let (ino, mode) = (burst.files[file], mode_after(call + 1, file));
            let chmod = move |fs: Arc<Fs>| async move {
                fs.getattr(dir).await?;
                fs.lookup(dir, file.to_string().as_bytes()).await?;
                let chmod = fs.setattr(ino, SetAttr { mode: Some(mode), ..SetAttr::default() });
                kernel.changing(&[ino], requester.run(chmod)).await.map(drop)
            };
            let (span, ()) =
                self.call(mount, format!("set the mode of {ino} to {mode}"), chmod).await?;
            burst.done.send_replace(call + 1);
            if span.by != burst.owner {
                burst.may_have_gap.set(span.follows_loss);
                return None;
            }
            if is_nfs_server || mount.setup.syncs_names() || call < SYNCHRONOUS_CALLS && !is_new {
                self.check_prefix(burst, call + 1);
            }
            if call > SYNCHRONOUS_CALLS {
                sleep(Duration::from_millis(self.random.below(6))).await;
            }
        }
        (!is_new).then_some(())
    }

    async fn observe(&self, mount: &Mount, burst: &Burst) -> Option<()> {
        for file in [0, 0, self.random.below(FILES as u64) as usize] {
            let (ino, kernel) = (burst.files[file], mount.kernel());
            let reads_acl = self.has_acl && self.random.below(2) == 0;
            let read = move |fs: Arc<Fs>| async move {
                if reads_acl {
                    let acl = Acl::parse(&fs.getxattr(ino, ACCESS_ACL).await?);
                    return acl.map(|acl| acl.mode()).ok_or(Errno::Invalid);
                }
                kernel.getattr(&fs, ino).await.map(|attr| attr.mode)
            };
            let what = format!("get the {} of {ino}", if reads_acl { "ACL" } else { "mode" });
            let before = *burst.done.borrow();
            let (_, mode) = self.call(mount, what, read).await?;
            self.check_mode(Checker::Content, burst, before, file, mode);
            sleep(Duration::from_millis(self.random.below(20))).await;
        }
        Some(())
    }

    /// A snapshot that cannot be deleted now is left to the cleanup at the end.
    async fn snapshot(&self, mount: &Mount, burst: &Burst) -> Option<()> {
        let (admin, dir, before) = (&self.history.cluster.admin, burst.dir, *burst.done.borrow());
        let (directory, name) = (self.volume.map_or(Ino::ROOT, |_| self.top), format!("of-{dir}"));
        self.history.note(format_args!("create the snapshot {name}"));
        let created = admin.change(Request::CreateSnapshot { directory, name: name.clone() }).await;
        let is_partial = match created.ok()? {
            Response::SnapshotCreated { absent_mounts } => !absent_mounts.is_empty(),
            _ => false,
        };
        let file = before.saturating_sub(1) % FILES;
        let path = vec![mount.setup.snapdir().to_owned(), name.clone(), file.to_string()];
        let what = format!("get the mode of {}", path.join("/"));
        let stat = move |fs: Arc<Fs>| async move {
            Ok(fs.getattr(resolve(&fs, dir, path).await?).await?.mode)
        };
        let (_, mode) = self.call(mount, what, stat).await?;
        self.check_mode(Checker::Snapshots, burst, if is_partial { 0 } else { before }, file, mode);
        admin.have_done(&Request::DeleteSnapshot { directory, name }).await.ok()
    }

    /// A delegation for attributes does not cover removals. They need a run of their own, which
    /// neither a restricted client nor a volume with a file quota allows.
    async fn remove(&self, burst: &Burst) -> Option<()> {
        let (dir, mount) = (burst.dir, &burst.writer);
        let is_restricted = mount.setup.is_restricted() || self.quota().is_some();
        for file in 0..FILES {
            let unlink = move |fs: Arc<Fs>| async move {
                let name = file.to_string().into_bytes();
                let Some(ino) = fs.remove_deferred(dir, &name, false).await else {
                    return fs.unlink(dir, &name).await;
                };
                fs.forget(ino);
                Ok(())
            };
            self.call(mount, format!("remove {file} in {dir}"), unlink).await?;
            let left = stored(self.history.cluster, dir).map(|attr| attr.size as usize);
            if is_restricted && left != Some(FILES - 1 - file) {
                self.fail(Checker::Names, "a removal in an existing directory was deferred");
            }
        }
        Some(())
    }

    /// Each mount needs a delegation that the other returns only after its own deferred operations.
    async fn cross(&self, mounts: [&Mount; 2]) -> Option<()> {
        let (one, other) =
            join(self.make_directory(mounts[0]), self.make_directory(mounts[1])).await;
        let (dirs, renames) = ([one?.1.ino, other?.1.ino], self.random.below(3) == 0);
        let sides = [0, 1].map(async |side: usize| {
            let (own, theirs) = (dirs[side], dirs[1 - side]);
            self.make(mounts[side], own, "own".to_owned(), FileKind::Fifo).await?;
            let change = move |fs: Arc<Fs>| async move {
                let chmod = SetAttr { mode: Some(0o700), ..SetAttr::default() };
                match renames {
                    true => fs.rename(own, b"own", theirs, b"moved", RenameMode::Replace).await,
                    false => fs.setattr(theirs, chmod).await.map(drop),
                }
            };
            let what = format!("{} {theirs}", if renames { "rename into" } else { "chmod" });
            self.call(mounts[side], what, change).await.map(drop)
        });
        join_all(sides).await.into_iter().collect()
    }

    async fn change_outside(&self, mount: &Mount, mover: &Mount) -> Option<()> {
        let (top, number) = (self.top, self.last_number.replace(self.last_number.get() + 1));
        let outer = self.make(mover, top, number.to_string(), FileKind::Directory).await?.1.ino;
        let inner = self.make(mount, outer, "inner".to_owned(), FileKind::Directory).await?.1.ino;
        let rename = move |fs: Arc<Fs>| async move {
            let (from, to) = (number.to_string(), format!("{number}-from-{top}"));
            fs.rename(top, from.as_bytes(), Ino::ROOT, to.as_bytes(), RenameMode::NoReplace).await
        };
        self.call(mover, format!("move {outer} out"), rename).await?;
        let make = move |fs: Arc<Fs>| async move {
            fs.make(ROOT, inner, b"file", new_inode(FileKind::Regular)).await.map(|attr| attr.ino)
        };
        // A replay cannot create the file outside the subtree, so it may be missing.
        let refusals = &[Errno::AccessDenied, Errno::Stale];
        let what = format!("create a file in {inner}");
        let ino = self.history.call(mount, what, refusals, make).await.1?.ok()?;
        let chmod = move |fs: Arc<Fs>| async move {
            fs.setattr(ino, SetAttr { mode: Some(SETUID), ..SetAttr::default() }).await.map(drop)
        };
        self.history.call(mount, format!("give setuid to {ino}"), refusals, chmod).await.1?.ok()?;
        self.fail(Checker::Names, "a mount has changed a file outside its subtree")
    }

    /// Whichever call comes last, the file cannot have both setuid and the new owner.
    async fn race_with_setuid(&self, mount: &Mount, rival: &Mount) -> Option<()> {
        const NEW_OWNER: u32 = MAPPED.local;
        let name = self.last_number.replace(self.last_number.get() + 1).to_string();
        let ino = self.make(mount, self.top, name, FileKind::Regular).await?.1.ino;
        let setuid = move |fs: Arc<Fs>| async move {
            let changes = SetAttr { mode: Some(SETUID), uid: Some(ROOT.uid), ..SetAttr::default() };
            fs.setattr(ino, changes).await.map(drop)
        };
        let chown = move |fs: Arc<Fs>| async move {
            let changes = SetAttr { uid: Some(NEW_OWNER), ..SetAttr::default() };
            fs.setattr_after(Some(&ClearSetuid(&fs, ino)), ino, changes).await.map(drop)
        };
        // The file may have been lost with its session.
        let late_chown = async {
            sleep(Duration::from_millis(self.random.below(10))).await;
            self.history.call(mount, format!("give {ino} away"), &[Errno::Stale], chown).await
        };
        let what = format!("give setuid to {ino}");
        // A mount's own kernel would not send both calls at once.
        if rival.session() == mount.session() {
            self.history.call(rival, what, &[Errno::Stale], setuid).await.1?.ok()?;
            late_chown.await.1?.ok()?;
        } else {
            join(self.history.call(rival, what, &[Errno::Stale], setuid), late_chown).await;
        }
        let Attr { mode, uid, .. } = stored(self.history.cluster, ino)?;
        if mode == SETUID && mount.setup.policy().to_local(uid) == NEW_OWNER {
            self.fail(Checker::Names, format_args!("{ino} has kept setuid through a chown"));
        }
        Some(())
    }

    async fn make_directory(&self, mount: &Mount) -> Option<(Span, Attr)> {
        let number = self.last_number.replace(self.last_number.get() + 1);
        self.make(mount, self.top, number.to_string(), FileKind::Directory).await
    }

    async fn make(
        &self,
        mount: &Mount,
        dir: Ino,
        name: String,
        kind: FileKind,
    ) -> Option<(Span, Attr)> {
        // A default ACL takes the place of the umask.
        let umask = if self.has_acl { 0o027 } else { 0 };
        let caller = Caller { uid: self.any_id(), gid: self.any_id(), umask };
        let what = format!("create {name} in {dir} as {caller:?}");
        let make = move |fs: Arc<Fs>| async move {
            fs.make(caller, dir, name.as_bytes(), NewInode { mode: FIRST_MODE, ..new_inode(kind) })
                .await
        };
        let full: &[Errno] =
            if self.quota() == Some(TIGHT_QUOTA) { &[Errno::OverQuota] } else { &[] };
        let (span, made) = self.history.call(mount, what, full, make).await;
        Some((span, made?.ok()?))
    }

    /// Judges a mode that was read after `before` calls had succeeded.
    fn check_mode(&self, checker: Checker, burst: &Burst, before: usize, file: usize, mode: u16) {
        let is_intact = self.history.fate(burst.owner, self.history.now()) == Fate::Intact;
        let mut allowed = if is_intact { before } else { 0 }..=*burst.done.borrow() + 1;
        if !allowed.any(|calls| mode_after(calls, file) == mode) {
            self.fail(checker, format_args!("{} cannot have the mode {mode}", burst.files[file]));
        }
    }

    /// Checks that the monitors have a prefix of the burst, with at least `saved` calls.
    fn check_prefix(&self, burst: &Burst, saved: usize) {
        let mode_of = |ino: &Ino| stored(self.history.cluster, *ino).map(|attr| attr.mode);
        let (modes, done) = (Vec::from_iter(burst.files.iter().map(mode_of)), *burst.done.borrow());
        let fits = |calls| (0..FILES).all(|file| modes[file] == Some(mode_after(calls, file)));
        if !burst.may_have_gap.get() && !(saved..=done + 1).any(fits) {
            let files = &burst.files;
            let why = format_args!(
                "{files:?} have the modes {modes:?}, but {saved} of {done} calls must be saved, without a gap"
            );
            self.fail(Checker::Names, why);
        }
    }

    fn check_quota(&self) {
        let Some(quota) = self.quota() else { return };
        let usage =
            self.history.cluster.newest(|state| query::usage(state, VolumeId::of(self.top)));
        let inodes = usage.expect("it is in memory").inodes;
        if inodes > quota {
            self.fail(Checker::Names, format_args!("{inodes} files exceed the quota of {quota}"));
        }
    }

    fn quota(&self) -> Option<u64> {
        self.volume?.quota_files
    }

    fn any_id(&self) -> u32 {
        pick(&self.random, &[ROOT.uid, MAPPED.local, MAPPED.cluster, 1000])
    }

    async fn call<T, F>(
        &self,
        mount: &Mount,
        what: impl Display,
        call: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) -> Option<(Span, T)>
    where
        T: Debug + Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        let (span, answer) = self.history.call(mount, what, &[], call).await;
        Some((span, answer?.ok()?))
    }

    fn fail(&self, checker: Checker, what: impl Display) -> ! {
        self.history.fail(checker, self.history.now(), what)
    }
}

/// The step that the FUSE adapter runs before a chown.
struct ClearSetuid<'a>(&'a Fs, Ino);

impl Prepare for ClearSetuid<'_> {
    fn run(&self) -> BoxFuture<'_, Result<(), Errno>> {
        let (Self(fs, ino), mode) = (self, Some(FIRST_MODE));
        without_receipts(fs.setattr(*ino, SetAttr { mode, ..SetAttr::default() }))
            .map_ok(drop)
            .boxed()
    }
}

/// Returns the mode of a file after this many calls of a burst.
fn mode_after(calls: usize, file: usize) -> u16 {
    FIRST_MODE >> calls.saturating_sub(file).div_ceil(FILES)
}
