//! Shared leases, which let the client and the kernel cache metadata.
//!
//! [`metadata_cache`](crate::metadata_cache) decides what may be cached. This module
//! connects that cache to its callers and to the kernel. [`recalls`](super::recalls) returns
//! leases.
//!
//! A lease is valid only with the leader that issued it, and the client drops all leases before it
//! attaches its session to a new one. The new leader therefore need not learn of them. The cost is
//! that the kernel evicts its unused files, and that the metadata must be fetched again.
//!
//! While the monitors are unreachable, leases are suspended rather than lost: every cache lookup
//! needs a [`SharedTerm`].

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Notify, watch};

use super::mutex::{Mutex, rank};
use crate::metadata_cache::unanswered::{Subject, Unanswered};
use crate::metadata_cache::{ChangeEffects, FillToken, Invalidation, MetadataCache};
use crate::session::contact::{GrantTerm, SharedTerm};
use okapifs_protocol::types::timing::KERNEL_TIMEOUT;
use okapifs_protocol::types::{Attr, Errno, Ino, LeaseStamp};
use okapifs_protocol::wire::leases::{Aftermath, Leased};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_protocol::wire::queries::{Answer, Query, Space};
use okapifs_runtime::task;

/// How long to wait for the kernel to drop pages. A read that has a page locked may be waiting for
/// servers.
pub const PAGE_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The client's interface to the kernel's caches.
pub trait Kernel: Send + Sync {
    /// Invalidates these entries in the kernel, whether or not the future is awaited. Resolves when
    /// they are invalidated or have all expired. Waits at most [`PAGE_INVALIDATION_TIMEOUT`] for
    /// pages.
    fn forget(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()>;

    /// Resolves when the handling of every request that the kernel has sent so far has begun. The
    /// kernel reports a closed file asynchronously.
    fn hear_out(&self) -> BoxFuture<'static, ()>;

    /// Resolves when the kernel has sent the changes that these processes or threads have made
    /// through shared mappings. ID 0 stands for an unknown process.
    fn write_back(&self, _pids: Vec<u32>) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }

    /// Fails all calls that are waiting, except write-backs, because the mount is about to end.
    fn interrupt_calls(&self) {}

    /// Reports that programs may have lost locks.
    fn note_loss(&self) {}

    /// Makes the kernel evict those of these closed files that it merely caches. The others are
    /// reported to [`Fs::refers`](super::Fs::refers).
    fn forget_entirely(&self, closed: Vec<Ino>) -> BoxFuture<'static, ()>;

    /// Makes the kernel evict all regular files that it merely caches. Returns those that it may
    /// still know.
    fn evict_files(&self) -> BoxFuture<'static, Vec<Ino>> {
        std::future::ready(Vec::new()).boxed()
    }

    /// Returns a counter that keeps rising while invalidations and evictions make progress.
    fn progress(&self) -> u64 {
        0
    }

    /// Reports a file that is being closed to [`Fs::refers`](super::Fs::refers), if the kernel may
    /// go on using it without a handle.
    fn closes(&self, _ino: Ino) {}

    /// Warns that another mount may be about to remove these inodes, which are not regular files.
    /// Those that the kernel knows are reported to [`Fs::may_lose`](super::Fs::may_lose).
    fn may_lose(&self, others: Vec<Attr>);
}

/// The parts of an inode that the kernel may have cached and must invalidate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stale {
    /// The inode.
    pub ino: Ino,
    /// The time until the cached attributes expire.
    pub attr_for: Duration,
    /// The time until the last cached name expires.
    pub names_for: Duration,
    /// The names to invalidate.
    pub names: Vec<Vec<u8>>,
    /// The byte ranges whose pages must be dropped.
    pub pages: Vec<Range<u64>>,
}

#[derive(Default)]
pub struct Leases {
    pub(super) cache: Mutex<MetadataCache, { rank::METADATA_CACHE }>,
    unanswered: Mutex<Unanswered>,
    pub(super) kernel: OnceLock<Arc<dyn Kernel>>,
    /// Each invalidation in the kernel holds a receiver until it has finished.
    pub(super) invalidations: watch::Sender<()>,
    /// Has a receiver while the whole cache is being cleared.
    pub(super) clearings: watch::Sender<()>,
    pub(super) returns: Mutex<Returns>,
    pub(super) returned: Notify,
    /// Held while returned leases are being sent.
    pub(super) sending: tokio::sync::Mutex<()>,
    pub(super) recalls: AtomicU64,
    /// The latest recalls with their times, oldest first.
    pub(super) recent: Mutex<VecDeque<(Duration, Ino)>>,
    /// How often a recall has stopped waiting for the kernel to drop pages.
    pub(super) page_timeouts: AtomicU64,
    /// The files in which a recall has skipped a page that the kernel may not have dropped yet.
    pub(super) skipped: watch::Sender<Vec<Ino>>,
    /// The kernel may cache no names or attributes, because another process is about to serve it.
    pub(super) is_leaving: AtomicBool,
    /// The root volume's space usage, or `None` if this mount has changed something since it was
    /// reported.
    space: Mutex<Option<Space>>,
}

/// The leases to return, and the pins to report, in the next message.
#[derive(Default)]
pub(super) struct Returns {
    pub(super) leases: Vec<(Ino, LeaseStamp)>,
    pub(super) pins: Vec<(Ino, u64)>,
}

/// A guard for a request to the monitors whose reply may fill the cache.
pub(crate) struct Asking<'a> {
    leases: &'a Leases,
    token: FillToken,
    is_answered: bool,
    changes: Vec<Subject>,
}

impl Leases {
    /// Begins a cache fill. Call this before sending a request to the monitors.
    pub(crate) fn ask(&self) -> Asking<'_> {
        self.ask_to_change(&[])
    }

    /// Like [`Self::ask`]. Until the reply, the cache does not answer for the subjects of `ops`.
    pub(crate) fn ask_to_change(&self, ops: &[Op]) -> Asking<'_> {
        let changes = self.unanswered.lock().begin(ops);
        Asking { leases: self, token: self.cache.lock().begin_fill(), is_answered: false, changes }
    }

    /// Returns the cached reply to a query, if there is one.
    pub(crate) fn answer(&self, query: &Query, _: &SharedTerm) -> Option<Result<Answer, Errno>> {
        self.cache.lock().get(query).filter(|answer| !self.unanswered.lock().affects(query, answer))
    }

    /// Returns true if the cache has a reply to this query, which may be out of date.
    pub(crate) fn knows(&self, query: &Query) -> bool {
        self.cache.lock().get(query).is_some()
    }

    pub(crate) fn attr(&self, ino: Ino, _: &SharedTerm) -> Option<Attr> {
        self.cache.lock().attr(ino).cloned()
    }

    pub(crate) fn named(&self, parent: Ino, name: &[u8], _: &SharedTerm) -> Option<Ino> {
        self.cache
            .lock()
            .named(parent, name)
            .filter(|_| !self.unanswered.lock().contains(parent, Some(name)))
    }

    /// Returns the root volume's space usage as of the last renewal, unless this mount has changed
    /// it.
    pub(crate) fn space(&self, _: &GrantTerm) -> Option<Space> {
        *self.space.lock()
    }

    pub(crate) fn forget_space(&self) {
        *self.space.lock() = None;
    }

    pub(crate) fn set_space(&self, space: Space) {
        *self.space.lock() = Some(space);
    }

    pub(super) fn give_back(
        &self,
        leases: impl IntoIterator<Item = (Ino, LeaseStamp)>,
        pins: Vec<(Ino, u64)>,
    ) {
        let mut returns = self.returns.lock();
        returns.leases.extend(leases);
        returns.pins.extend(pins);
        if !returns.leases.is_empty() {
            self.returned.notify_one();
        }
    }

    /// See [`Kernel::progress`].
    pub(crate) fn kernel_progress(&self) -> u64 {
        self.kernel.get().map_or(0, |kernel| kernel.progress())
    }

    pub async fn hear_kernel_out(&self) {
        if let Some(kernel) = self.kernel.get() {
            kernel.hear_out().await;
        }
    }

    /// Invalidates entries in the kernel after a change by this mount that the kernel believes has
    /// failed.
    pub(crate) fn forget_changed(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()> {
        self.forget_in_kernel(Vec::new(), stale, Duration::ZERO)
    }

    /// Invalidates this metadata and these pages in the kernel, even if the future is dropped.
    pub(super) fn forget_in_kernel(
        &self,
        invalid: Vec<Invalidation>,
        pages: Vec<Stale>,
        now: Duration,
    ) -> BoxFuture<'static, ()> {
        let cache = invalid.into_iter().map(|invalid| Stale::cache(invalid, now));
        let stale: Vec<Stale> = cache.chain(pages).collect();
        let Some(kernel) = self.kernel.get().filter(|_| !stale.is_empty()) else {
            return std::future::ready(()).boxed();
        };
        let running = self.invalidations.subscribe();
        // A panic in that task ends the process.
        task::spawn(kernel.forget(stale).map(move |()| drop(running))).map(drop).boxed()
    }
}

impl Stale {
    /// Describes an inode and some of its entries as stale, after a change that the kernel has not
    /// seen.
    pub(crate) fn changed(ino: Ino, names: Vec<Vec<u8>>) -> Self {
        let names_for = if names.is_empty() { Duration::ZERO } else { KERNEL_TIMEOUT };
        Self { ino, attr_for: KERNEL_TIMEOUT, names_for, names, pages: Vec::new() }
    }

    pub(super) fn all_pages(ino: Ino) -> Self {
        Self::pages(ino, std::iter::once(0..u64::MAX).collect())
    }

    pub(super) fn pages(ino: Ino, pages: Vec<Range<u64>>) -> Self {
        let (attr_for, names_for) = (Duration::ZERO, Duration::ZERO);
        Self { ino, attr_for, names_for, names: Vec::new(), pages }
    }

    fn cache(invalid: Invalidation, now: Duration) -> Self {
        let names_for = invalid.names_until.saturating_sub(now);
        Self {
            ino: invalid.ino,
            attr_for: invalid.attr_until.saturating_sub(now),
            names_for,
            names: if names_for.is_zero() { Vec::new() } else { invalid.names },
            pages: Vec::new(),
        }
    }
}

impl Asking<'_> {
    pub(crate) fn answered(
        mut self,
        queries: &[Query],
        answers: &[Result<Answer, Errno>],
        told: (&Leased, &[Ino]),
    ) {
        self.is_answered = true;
        let unused_leases = self.leases.cache.lock().fill(&self.token, queries, answers, told);
        self.leases.give_back(unused_leases, Vec::new());
    }

    pub(crate) fn changed(
        mut self,
        ops: &[Op],
        replies: &[Result<Reply, Errno>],
        after: (&Aftermath, &[Ino]),
        now: Duration,
    ) {
        self.is_answered = true;
        let leases = self.leases;
        if ops.iter().any(|op| !matches!(op, Op::Accessed { .. })) {
            leases.forget_space();
        }
        let changes = ops.iter().zip(replies);
        let ChangeEffects { invalid, unused_leases } =
            leases.cache.lock().apply_changes(&self.token, changes, after, now);
        leases.give_back(unused_leases, Vec::new());
        if !invalid.is_empty() {
            drop(leases.forget_in_kernel(invalid, Vec::new(), now));
        }
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.leases.cache.lock().end_fill(&self.token);
        }
        self.leases.unanswered.lock().end(&self.changes);
    }
}
