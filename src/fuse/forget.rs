//! Invalidates the kernel's caches when the monitors recall a shared lease (K2, K3, K5).
//!
//! There are three caches, and each can be delayed in a different way:
//!
//! * **Attributes.** Invalidating them takes no lock that a request could hold. But a reply is
//!   applied by the program's thread, which may be waiting for a CPU, and its timeout starts only
//!   then. If the inode is new to the kernel, there is nothing to invalidate yet, so the recall
//!   waits up to [`INSTANTIATION_TIMEOUT`] for it. Older kernels also apply a late reply to
//!   `setattr`, so attributes that were sent very recently are invalidated again a moment later.
//! * **Pages** of files that are open on this mount. The kernel waits for each page's lock, which a
//!   reader holds until its read is answered. Reads in flight do not wait for the client that wants
//!   the lease. But a read takes a long time if no server delivers the stripe, and a dirty mapped
//!   page cannot be written back until another mount gives up the file. So after
//!   [`PAGE_INVALIDATION_TIMEOUT`] the remaining pages are left to be dropped in the background.
//!   (`read` checks the attributes first and drops stale pages, but access through a mapping does
//!   not.)
//! * **Names.** The kernel takes the directory's lock. A program that is removing a name in the
//!   directory holds that lock until it gets its reply, and the reply may depend on another host
//!   that is waiting for this one in the same way. The kernel caches names for at most a second, so
//!   a recall never needs to wait longer than that.
//!
//! All invalidations run on threads for blocking calls, never on a FUSE thread or a thread that
//! runs tasks.

use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use fuser::INodeNo;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle as Runtime;
use tokio::time::timeout;

use super::invalidate::clamp;
use super::metrics;
use super::mount_state::Shared;
use super::workarounds::listening::Listening;
use okapifs_client::{Kernel, PAGE_INVALIDATION_TIMEOUT, Stale};
use okapifs_protocol::types::{Attr, Ino};
use okapifs_runtime::task;

/// How long a recall waits for the kernel to create an inode from a reply.
const INSTANTIATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The time within which a program's thread usually applies a reply.
const TAKEN_UP: Duration = Duration::from_millis(5);
/// Attributes whose remaining cache time exceeds this were sent a moment ago.
const JUST_TOLD: Duration = Duration::from_secs(1).saturating_sub(TAKEN_UP);
/// How often [`release_unused`] runs.
const RELEASE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause of [`release_unused`] before each full notification. An overlay can keep millions of
/// files in use, and checking them all in every interval would occupy a CPU.
const RELEASE_PAUSE: Duration = Duration::from_millis(200);
/// The maximum number of inodes in one prune notification.
const PRUNED_MAX: usize = 4096;

/// Invalidates the kernel's caches on behalf of the client.
pub(super) struct Caches {
    listening: Arc<Listening>,
    /// Weak, because `Shared` owns the filesystem and the filesystem owns this value.
    mine: Weak<Shared>,
    runtime: Runtime,
}

impl Caches {
    /// Creates the invalidator for a connection.
    pub(super) fn new(listening: Listening, mine: &Arc<Shared>, runtime: Runtime) -> Self {
        Self { listening: Arc::new(listening), mine: Arc::downgrade(mine), runtime }
    }
}

impl Kernel for Caches {
    fn forget(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()> {
        let Some(mine) = self.mine.upgrade() else {
            return std::future::ready(()).boxed();
        };
        let begun = Instant::now();
        let stale = Arc::new(stale);
        let names_for = stale.iter().map(|stale| stale.names_for).max().unwrap_or_default();
        let any_attrs = stale.iter().any(|stale| has_attr(&mine, stale));
        let attrs = self.begin(&mine, &stale, any_attrs, forget_attrs);
        let names = self.begin(&mine, &stale, !names_for.is_zero(), move |mine, stale| {
            forget_names(mine, stale, begun);
        });
        let any_pages = stale.iter().any(|stale| !stale.pages.is_empty());
        let pages = self.begin(&mine, &stale, any_pages, forget_pages);
        async move {
            // Invalidations that miss these timeouts need not be waited for.
            timeout(PAGE_INVALIDATION_TIMEOUT, pages).await.ok();
            attrs.await;
            timeout(names_for.saturating_sub(begun.elapsed()), names).await.ok();
        }
        .boxed()
    }

    fn hear_out(&self) -> BoxFuture<'static, ()> {
        let listening = Arc::clone(&self.listening);
        let heard = task::blocking_on(&self.runtime, move || listening.hear_out());
        async move {
            if let Err(error) = heard.await.map_err(io::Error::other).and_then(|heard| heard) {
                log::warn!("messages from the kernel may be handled late: {error}");
            }
        }
        .boxed()
    }

    fn write_back(&self, pids: Vec<u32>) -> BoxFuture<'static, ()> {
        match self.mine.upgrade() {
            Some(mine) => async move { mine.take_from_processes(pids).await }.boxed(),
            None => std::future::ready(()).boxed(),
        }
    }

    fn interrupt_calls(&self) {
        if let Some(mine) = self.mine.upgrade() {
            mine.watch.requests().iter().for_each(|request| request.abandon());
        }
    }

    fn note_loss(&self) {
        if let Some(mine) = self.mine.upgrade() {
            // A program's write-back may come only when its mapping has gone.
            task::spawn(async move { drop(mine.tainted().await) });
        }
    }

    fn forget_entirely(&self, closed: Vec<Ino>) -> BoxFuture<'static, ()> {
        let Some(mine) = self.mine.upgrade() else {
            return std::future::ready(()).boxed();
        };
        forget_entirely(mine, closed).boxed()
    }

    fn evict_files(&self) -> BoxFuture<'static, Vec<Ino>> {
        match self.mine.upgrade() {
            Some(mine) => evict_files(mine).boxed(),
            None => std::future::ready(Vec::new()).boxed(),
        }
    }

    fn progress(&self) -> u64 {
        self.mine.upgrade().map_or(0, |mine| mine.invalidation_steps.load(Ordering::Relaxed))
    }

    fn closes(&self, ino: Ino) {
        if let Some(mine) = self.mine.upgrade() {
            mine.fs.refers(ino);
            mine.release_unless_known(ino);
        }
    }

    fn may_lose(&self, others: Vec<Attr>) {
        let Some(mine) = self.mine.upgrade() else { return };
        for attr in others {
            let (ino, node) = (attr.ino, mine.nodes.node(attr.ino));
            if mine.known.knows(node) {
                mine.fs.may_lose(attr);
            }
            // The kernel may have just forgotten the inode, and will not report that again.
            mine.release_unless_known(ino);
        }
    }
}

/// Prunes all regular files, and returns those that remain. Unlike [`forget_entirely`], this
/// creates no state for each file.
async fn evict_files(mine: Arc<Shared>) -> Vec<Ino> {
    let known = || {
        Vec::from_iter(
            mine.known
                .files()
                .into_iter()
                .map(|node| mine.nodes.ino(node))
                .filter(|ino| !ino.is_past()),
        )
    };
    let all = known();
    let Some(last) = all.last().map(|ino| mine.nodes.node(*ino)) else { return all };
    for files in all.chunks(PRUNED_MAX) {
        match prune(&mine, files).await {
            Ok(true) => count_step(&mine),
            // An older kernel cannot tell which files it uses: see docs/reference/fuse.md.
            Ok(false) => return Vec::new(),
            Err(error) => log::debug!("the kernel's cache was not pruned: {error}"),
        }
    }
    // The kernel reports the files in order. If it keeps the last one, its reports just stop.
    loop {
        let before = mine.known.count();
        if !mine.known.refers_to(last, 0).await || mine.known.count() >= before {
            return known();
        }
        count_step(&mine);
    }
}

/// Makes the kernel forget these files, unless something other than a cached name refers to them.
async fn forget_entirely(mine: Arc<Shared>, closed: Vec<Ino>) {
    let knows = |ino: &Ino| mine.known.knows_file(mine.nodes.node(*ino));
    let known: Vec<Ino> = closed.into_iter().filter(knows).collect();
    let mut pruned = Vec::new();
    for files in known.chunks(PRUNED_MAX) {
        files.iter().for_each(|ino| mine.fs.refers(*ino));
        // The kernel will not report again an inode that it forgot before the call to `refers`.
        files.iter().for_each(|ino| mine.release_unless_known(*ino));
        match prune(&mine, files).await {
            Ok(true) => pruned.extend(files.iter().map(|ino| mine.nodes.node(*ino))),
            // Before Linux 6.18 the names would have to be invalidated instead, which unmounts
            // anything that is mounted on them.
            Ok(false) => files.iter().for_each(|ino| mine.fs.forget(*ino)),
            Err(error) => log::debug!("the kernel's cache was not pruned: {error}"),
        }
        count_step(&mine);
    }
    mine.known.wait_until_forgotten(pruned.into_iter()).await;
}

/// Advances [`Kernel::progress`].
fn count_step(mine: &Shared) {
    mine.invalidation_steps.fetch_add(1, Ordering::Relaxed);
}

/// Makes the kernel drop its least recently used inodes whenever there are more than the memory
/// budget allows, until the mount ends.
///
/// The kernel keeps those that are open, watched or mounted on. A kernel before Linux 6.18 keeps
/// all. Invalidating their names would work there too, but it would unmount anything that is
/// mounted on them.
pub(super) async fn limit_inodes(mine: Weak<Shared>) {
    let Some(crowded) = mine.upgrade().map(|mine| Arc::clone(&mine.known.crowded)) else { return };
    loop {
        timeout(RELEASE_INTERVAL, crowded.notified()).await.ok();
        let Some(mine) = mine.upgrade() else { return };
        let pruning = task::blocking(move || {
            mine.fs.forget_old_snapshot_inodes(|ino| mine.known.knows(mine.nodes.node(ino)));
            metrics::KERNEL_INODES.store(mine.known.count(), Ordering::Relaxed);
            let surplus = mine.known.take_surplus();
            surplus.chunks(PRUNED_MAX).try_for_each(|nodes| mine.notifier.prune(nodes).map(drop))
        });
        if let Err(error) = pruning.await.map_err(io::Error::other).flatten() {
            log::debug!("the kernel's cache was not pruned: {error}");
        }
    }
}

/// Releases pins and snapshot inode numbers that the kernel no longer needs, until the mount ends.
///
/// A file is pinned if the kernel was using it when its lease ended. The kernel does not report the
/// end of that use: it keeps the name cached, even after another mount has removed the file.
/// Without pruning, the file's space would stay allocated until this machine runs short of memory.
pub(super) async fn release_unused(weak: Weak<Shared>) {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        let Some(mine) = weak.upgrade() else { return };
        mine.nodes.shrink(|node| mine.known.knows(node));
        let referred = mine.fs.referred();
        drop(mine);
        for files in referred.chunks(PRUNED_MAX) {
            if files.len() == PRUNED_MAX {
                tokio::time::sleep(RELEASE_PAUSE).await;
            }
            let Some(mine) = weak.upgrade() else { return };
            match prune(&mine, files).await {
                Ok(true) => {}
                // On this older kernel, keep only the files that this mount has removed: see
                // docs/reference/fuse.md.
                Ok(false) => {
                    let others = files.iter().filter(|ino| !mine.fs.was_removed_here(**ino));
                    others.for_each(|ino| mine.fs.forget(*ino));
                }
                Err(error) => log::debug!("the kernel's cache was not pruned: {error}"),
            }
            files.iter().for_each(|ino| mine.release_unless_known(*ino));
        }
    }
}

/// Makes the kernel drop the unused names of these files. Returns false if the kernel is too old to
/// support that.
async fn prune(mine: &Shared, files: &[Ino]) -> io::Result<bool> {
    let nodes: Vec<INodeNo> = files.iter().map(|ino| mine.nodes.node(*ino)).collect();
    let notifier = Arc::clone(&mine.notifier);
    task::blocking(move || notifier.prune(&nodes)).await.map_err(io::Error::other)?
}

impl Caches {
    /// Starts `work` on a thread for blocking calls, unless `is_any` is false.
    fn begin(
        &self,
        mine: &Arc<Shared>,
        stale: &Arc<Vec<Stale>>,
        is_any: bool,
        work: impl FnOnce(&Shared, &[Stale]) + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        if !is_any {
            return std::future::ready(()).boxed();
        }
        let (mine, stale) = (Arc::clone(mine), Arc::clone(stale));
        let working = task::blocking_on(&self.runtime, move || work(&mine, &stale));
        async move {
            if let Err(error) = working.await {
                log::error!("the kernel may use stale cached entries for a second: {error}");
            }
        }
        .boxed()
    }
}

/// Attributes can outlast their expected expiry. Dropping pages invalidates them too.
fn has_attr(mine: &Shared, stale: &Stale) -> bool {
    let is_known = || stale.ino == mine.fs.root() || mine.known.knows(mine.nodes.node(stale.ino));
    !stale.attr_for.is_zero() || stale.pages.is_empty() && is_known()
}

fn forget_attrs(mine: &Shared, stale: &[Stale]) {
    drop(mine.listing.write());
    // Returns true if the kernel lacks an inode that it has been sent.
    let misses = |ino: Ino| {
        let node = mine.nodes.node(ino);
        let found = mine.notifier.inval_attributes(node);
        let is_missing = matches!(found, Ok(false));
        check(mine, found.map(drop), ino);
        is_missing && mine.known.surely_knows(node)
    };
    let mut unsure = Vec::from_iter(stale.iter().filter(|stale| has_attr(mine, stale)));
    unsure.retain(|it| {
        count_step(mine);
        misses(it.ino) || it.attr_for > JUST_TOLD
    });
    let begun = Instant::now();
    while !unsure.is_empty() {
        thread::sleep(TAKEN_UP);
        unsure.retain(|stale| misses(stale.ino));
        let Some(Stale { ino, .. }) = unsure.first().filter(|_| is_mounted(mine)) else { return };
        if begun.elapsed() >= INSTANTIATION_TIMEOUT {
            log::warn!(
                "inode {ino} may show old attributes for a second, because a program is stalled in the kernel: check this machine's load"
            );
            return;
        }
    }
}

fn forget_pages(mine: &Shared, stale: &[Stale]) {
    let with_pages = stale.iter().filter(|stale| !stale.pages.is_empty());
    let inos: Vec<Ino> = with_pages.map(|stale| stale.ino).collect();
    mine.open_files.lock().drops(&inos, Instant::now());
    for file in stale {
        let node = mine.nodes.node(file.ino);
        for Range { start, end } in &file.pages {
            // A length of 0 means up to the end.
            let length = if *end == u64::MAX { 0 } else { end - start };
            check(mine, mine.notifier.inval_inode(node, clamp(*start), clamp(length)), file.ino);
        }
    }
    mine.open_files.lock().dropped(&inos);
}

fn forget_names(mine: &Shared, stale: &[Stale], begun: Instant) {
    for dir in stale {
        let node = mine.nodes.node(dir.ino);
        for name in &dir.names {
            if begun.elapsed() >= dir.names_for {
                break;
            }
            check(mine, mine.notifier.inval_entry(node, name), dir.ino);
        }
    }
}

pub(super) fn is_mounted(mine: &Shared) -> bool {
    matches!(mine.notifier.inval_attributes(INodeNo::ROOT), Ok(true))
}

/// After an unmount, notifications fail with an error that depends on the kernel's version.
fn check(mine: &Shared, told: io::Result<()>, ino: Ino) {
    if let Err(error) = told
        && is_mounted(mine)
    {
        log::warn!("the kernel's cache of inode {ino} may be stale: {error}");
    }
}
