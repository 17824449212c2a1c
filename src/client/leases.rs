//! Shared leases: the metadata that they cover is cached here and in the kernel.
//!
//! What may be cached is decided in [`core::metadata_cache`](super::core::metadata_cache); here it meets those who ask,
//! and the kernel. How leases are given back is in [`recalls`](super::recalls).
//!
//! Leases are worth nothing to another leader, and all are given up before the session is attached to one: so a new
//! leader need not be told of them, and how long a failover takes does not depend on how many files anybody has looked
//! at. The price is that they are asked for again. They are suspended, and not lost, while the monitors cannot be
//! reached: every lookup in the cache needs a [`Lease`].

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::core::contact::Lease;
use super::core::metadata_cache::{
    ChangeEffects, FillToken, Invalidation, KERNEL_TIMEOUT, MetadataCache,
};
use super::vital;
use crate::types::{Attr, Errno, Ino, LeaseStamp};
use crate::wire::leases::{Aftermath, Leased};
use crate::wire::mutations::{Op, Reply};
use crate::wire::queries::{Answer, Query, Space};

/// How long the kernel is waited for that drops pages: a read that has one locked may wait for servers.
pub const PAGE_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The kernel, as far as it is told or asked something.
pub trait Kernel: Send + Sync {
    /// Has the kernel forget that, whether it is waited for or not. Resolves when it has, or when all of it has expired by
    /// itself; pages are waited for as long as [`PAGE_INVALIDATION_TIMEOUT`].
    fn forget(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()>;

    /// Resolves when all that it had said by now has begun to be done. (When a file is closed it sends word, and goes on.)
    fn hear_out(&self) -> BoxFuture<'static, ()>;

    /// Has the kernel forget closed files entirely that it only remembers. [`Fs::refers`](super::Fs::refers) is told of the others.
    fn forget_entirely(&self, closed: Vec<Ino>) -> BoxFuture<'static, ()>;

    /// Somebody else may be about to remove these, which are no files. [`Fs::may_lose`](super::Fs::may_lose) is told of those that
    /// the kernel knows.
    fn may_lose(&self, others: Vec<Attr>);
}

/// What the kernel may cache of an inode and has to invalidate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stale {
    /// The inode.
    pub ino: Ino,
    /// When the attributes expire by themselves, counted from now.
    pub attr_for: Duration,
    /// When the last of the names expires.
    pub names_for: Duration,
    /// The names.
    pub names: Vec<Vec<u8>>,
    /// Its pages that have to go, by their bytes.
    pub pages: Vec<Range<u64>>,
}

#[derive(Default)]
pub(crate) struct Leases {
    pub(super) cache: Mutex<MetadataCache>,
    pub(super) kernel: OnceLock<Arc<dyn Kernel>>,
    pub(super) returns: Mutex<Returns>,
    pub(super) returned: Notify,
    /// Held while returns are on their way.
    pub(super) sending: tokio::sync::Mutex<()>,
    pub(super) recalls: AtomicU64,
    /// How full the root volume is, unless we have changed something since it was told.
    space: Mutex<Option<Space>>,
}

/// What is to be given back next.
#[derive(Default)]
pub(super) struct Returns {
    pub(super) leases: Vec<(Ino, LeaseStamp)>,
    pub(super) pins: Vec<(Ino, u64)>,
}

/// A call to the monitors is under way.
pub(crate) struct Asking<'a> {
    leases: &'a Leases,
    token: FillToken,
    is_answered: bool,
}

impl Leases {
    /// From now on it is told what it has to forget.
    pub(crate) fn kernel_is(&self, kernel: Arc<dyn Kernel>) {
        assert!(self.kernel.set(kernel).is_ok(), "a filesystem is mounted once");
    }

    /// The monitors are about to be asked something.
    pub(crate) fn ask(&self) -> Asking<'_> {
        Asking { leases: self, token: self.cache.lock().begin_fill(), is_answered: false }
    }

    /// The answer to a question, if it is known.
    pub(crate) fn answer(&self, query: &Query, _: &Lease) -> Option<Result<Answer, Errno>> {
        self.cache.lock().get(query)
    }

    pub(crate) fn knows(&self, ino: Ino) -> bool {
        self.cache.lock().contains(ino)
    }

    pub(crate) fn attr(&self, ino: Ino, _: &Lease) -> Option<Attr> {
        self.cache.lock().attr(ino).cloned()
    }

    /// How full the root volume was when our session was renewed last, if nothing of ours has changed that.
    pub(crate) fn space(&self, _: &Lease) -> Option<Space> {
        *self.space.lock()
    }

    pub(crate) fn forget_space(&self) {
        *self.space.lock() = None;
    }

    pub(crate) fn set_space(&self, space: Space) {
        *self.space.lock() = Some(space);
    }

    /// The kernel is told these attributes: for how long it may cache them.
    pub(crate) fn tell_attr(&self, attr: &Attr, now: Duration, lease_end: Duration) -> Duration {
        self.cache.lock().attr_timeout(attr, now, lease_end)
    }

    /// The kernel is told where a name leads: for how long it may cache that.
    pub(crate) fn tell_name(
        &self,
        name: (Ino, &[u8]),
        ino: Option<Ino>,
        now: Duration,
        lease_end: Duration,
    ) -> Duration {
        self.cache.lock().entry_timeout(name, ino, now, lease_end)
    }

    /// Whether the kernel need not be told again that a name in `dir` leads to `ino`.
    pub(crate) fn is_told(&self, dir: Ino, ino: Ino, now: Duration) -> bool {
        self.cache.lock().is_fresh_in_kernel(dir, ino, now)
    }

    /// How many inodes are cached, and how many were recalled so far.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let cached = self.cache.lock().count() as u64;
        (cached, self.recalls.load(Ordering::Relaxed))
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

    pub(crate) async fn hear_kernel_out(&self) {
        if let Some(kernel) = self.kernel.get() {
            kernel.hear_out().await;
        }
    }

    /// Has the kernel forget what a change of ours has made stale that it takes for failed.
    pub(crate) fn forget_changed(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()> {
        self.forget_in_kernel(Vec::new(), stale, Duration::ZERO)
    }

    /// Has the kernel forget that, and these pages.
    pub(super) fn forget_in_kernel(
        &self,
        invalid: Vec<Invalidation>,
        pages: Vec<Stale>,
        now: Duration,
    ) -> BoxFuture<'static, ()> {
        let cache = invalid.into_iter().map(|invalid| Stale::cache(invalid, now));
        let stale: Vec<Stale> = cache.chain(pages).collect();
        match self.kernel.get().filter(|_| !stale.is_empty()) {
            Some(kernel) => kernel.forget(stale),
            None => std::future::ready(()).boxed(),
        }
    }
}

impl Stale {
    /// An inode and so many names in it, after a change of which the kernel knows nothing.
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
            vital::spawn(leases.forget_in_kernel(invalid, Vec::new(), now));
        }
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.leases.cache.lock().end_fill(&self.token);
        }
    }
}
