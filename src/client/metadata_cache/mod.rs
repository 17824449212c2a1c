//! The metadata cache: attributes, names, listings, links and extended attributes under shared
//! leases.
//!
//! While a client has an inode's shared lease, no other client changes the inode, so a reply about
//! it stays valid until the monitors recall the lease. Repeated queries are answered from this
//! cache.
//!
//! Replies, recalls and this client's own changes can overtake one another on the network. A reply
//! may have been read before a change, yet arrive after that change's recall. Such a reply must not
//! be cached. Each call to the monitors therefore begins by taking a [`FillToken`]. Each recall,
//! and each reply to one of this client's changes, invalidates the inodes that it names. A reply
//! does not fill any inode that was invalidated after its token was taken. The caller still gets
//! the reply, because it was correct at some moment during the call.
//!
//! ```text
//!   us:        begin_fill ─ask stat f ─┐                  ┌─ recalled(f): invalidated ────────┐   ┌─ fill: f is left out
//!   monitors:                          └─ read, leased ─┐ │  another client wants to change f │   │
//!                                                       └─┼───────────────────────────────────┼───┘
//!                                           fence f ──────┘                returned: changed ◀┘
//! ```
//!
//! The reply to a change includes the resulting state of the inodes ([`Aftermath`]), so a program
//! that creates, renames and removes files causes no queries in between. If all names in a
//! directory are known, because it was listed to the end or was empty, any other name is known not
//! to exist.
//!
//! The kernel caches some of this metadata for at most a second ([`KERNEL_TIMEOUT`]). This cache
//! records the expiry times, so that a recall knows what to invalidate in the kernel. The kernel
//! caches no names from a directory in which several clients are working, because invalidating a
//! name may block on a program that is itself waiting for another client. Names in a directory that
//! other clients also know ([`leases`](okapifs_protocol::wire::leases)) stay in the kernel only briefly
//! ([`SHARED_DIR_TIMEOUT`]).
//!
//! Above [`WEIGHT_MAX`] or [`INODES_MAX`], which a small memory budget scales down, the least
//! recently used inodes are evicted.

mod deferred_ops;
pub(crate) mod footprint;
mod inode;
mod renames;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unanswered;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use self::footprint::{inodes_of, names_left, subject_of};
use self::inode::CachedInode;
use okapifs_protocol::types::timing::KERNEL_TIMEOUT;
use okapifs_protocol::types::{Attr, Errno, Ino, LeaseStamp};
use okapifs_protocol::wire::leases::{Aftermath, Leased, names_told_by, told_of};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_protocol::wire::queries::{Answer, Query};

/// The timeout for names in a directory that other clients also know. Repeated lookups of a name
/// are still cheap, and a change that waits for the name to expire is barely delayed.
const SHARED_DIR_TIMEOUT: Duration = Duration::from_millis(20);
/// The kernel measures time in clock ticks, so a name may expire up to two ticks late.
const TIMEOUT_ROUNDING: Duration = Duration::from_millis(20);
/// A directory counts as contended for this long after a recall.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on the total number of cached inodes, names and listing rows.
const WEIGHT_MAX: usize = 1_000_000;
/// The limit on cached inodes, each of which is a lease in the monitors' memory. It is slightly
/// below the capacity of a hash table with 2^18 slots.
pub(crate) const INODES_MAX: usize = 220_000;
/// Eviction frees 1/`EVICTED_PART` of the limit at once, because finding the oldest entries is
/// slow.
const EVICTED_PART: usize = 8;

/// The cached metadata of all inodes. See the module documentation.
#[derive(Default, Debug)]
pub struct MetadataCache {
    inodes: HashMap<Ino, CachedInode>,
    invalidations: InvalidationLog,
    /// Directories in which other clients work, and until when that is assumed.
    contended: HashMap<Ino, Duration>,
    /// Inodes whose leases were recalled but not yet returned, because the kernel may still cache
    /// their metadata. Until then, no other lease on these inodes may be returned, because that
    /// would also return the recalled lease. Each value is when the inode's names expire.
    being_returned: HashMap<Ino, Duration>,
    /// When the last name that [`Self::clear`] has dropped expires in the kernel.
    cleared_names_until: Duration,
    /// Directories with an unprotected entry in the kernel, and its expiry: see [`renames`].
    unprotected: HashMap<Ino, Duration>,
    /// A counter that increases with each use.
    uses: u64,
    weight: usize,
    /// Replaces [`INODES_MAX`].
    inodes_max: Option<usize>,
}

/// A token taken before a call to the monitors. The reply does not fill any inode that was
/// invalidated after the token was taken.
#[derive(PartialEq, Eq, Debug)]
#[must_use]
pub struct FillToken(u64);

/// An inode that has left the cache, with the metadata that the kernel may still cache for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Invalidation {
    /// The inode.
    pub ino: Ino,
    /// The stamp of the latest reply that carried its lease.
    pub heard: LeaseStamp,
    /// When its attributes expire in the kernel.
    pub attr_until: Duration,
    /// Names in this directory for which the kernel may have positive or negative entries.
    pub names: Vec<Vec<u8>>,
    /// When those entries expire.
    pub names_until: Duration,
}

/// The work outside the cache that this client's own changes require.
#[derive(Debug)]
pub(crate) struct ChangeEffects {
    /// Kernel entries that must be invalidated, because no lease covers them now.
    pub invalid: Vec<Invalidation>,
    /// Leases that cover no cached metadata and should be returned.
    pub unused_leases: Vec<(Ino, LeaseStamp)>,
}

/// The inodes that were recalled or changed while replies were in flight.
#[derive(Default, Debug)]
struct InvalidationLog {
    clock: u64,
    /// The number of unanswered calls, by the time at which they began.
    under_way: BTreeMap<u64, u32>,
    latest: HashMap<Ino, u64>,
    /// The number of entries in `latest` that the last pruning kept.
    needed: usize,
    everything: u64,
}

impl MetadataCache {
    /// Lowers the limit on inodes, and the limit on the weight in proportion.
    pub(crate) fn limit_to(&mut self, inodes: usize) {
        self.inodes_max = Some(inodes);
    }

    /// Starts a call to the monitors. [`Self::fill`] or [`Self::end_fill`] must follow.
    pub(crate) fn begin_fill(&mut self) -> FillToken {
        self.invalidations.begin_fill()
    }

    /// Ends a call that failed.
    pub(crate) fn end_fill(&mut self, token: &FillToken) {
        self.invalidations.end(token);
    }

    /// Caches the monitors' replies. Returns the leases that came with them but cover no cached
    /// metadata, which the caller should give back.
    pub fn fill(
        &mut self,
        token: &FillToken,
        queries: &[Query],
        answers: &[Result<Answer, Errno>],
        (leased, common): (&Leased, &[Ino]),
    ) -> Vec<(Ino, LeaseStamp)> {
        let mut unused_leases = Vec::new();
        for (query, answer) in queries.iter().zip(answers) {
            for ino in told_of(query, answer) {
                if leased.except.contains(&ino) {
                    continue;
                }
                if !self.invalidations.is_invalidated(ino, token) {
                    self.entry(ino).heard = leased.stamp;
                } else if self.has_nothing_of(ino) {
                    unused_leases.push((ino, leased.stamp));
                }
            }
            self.remember(token, query, answer, leased);
            for dir in names_told_by(query, answer) {
                if !leased.except.contains(&dir) && !self.invalidations.is_invalidated(dir, token) {
                    self.with(dir, |inode| inode.is_common = common.contains(&dir));
                }
            }
        }
        self.invalidations.end(token);
        // Replies that are still in flight may carry the same leases.
        unused_leases.iter().for_each(|(ino, _)| self.invalidations.invalidate(*ino));
        unused_leases
    }

    /// Returns the reply to a query, if it is cached.
    pub fn get(&mut self, query: &Query) -> Option<Result<Answer, Errno>> {
        match query {
            Query::Lookup { parent, name } => match self.used(*parent)?.name(name)? {
                Some(ino) => self.attr_in(*parent, ino).map(|attr| Ok(Answer::Attr(attr))),
                None => Some(Err(Errno::NotFound)),
            },
            Query::Attr { ino } => self.attr(*ino).cloned().map(|attr| Ok(Answer::Attr(attr))),
            Query::ReadLink { ino } => self.used(*ino)?.target().map(|to| Ok(Answer::Bytes(to))),
            Query::GetXattr { ino, name } => self.used(*ino)?.xattr(name),
            Query::ListXattr { ino } => {
                self.used(*ino)?.xattr_names().map(|names| Ok(Answer::Names(names)))
            }
            Query::ReadDir { dir, after, attrs, .. } => self.listing(*dir, *after, *attrs).map(Ok),
            Query::Map { .. }
            | Query::Open { .. }
            | Query::Lock { .. }
            | Query::Space { .. }
            | Query::Snapshots { .. }
            | Query::Freeing { .. }
            | Query::Gates { .. }
            | Query::Survey(_)
            | Query::Changes { .. }
            | Query::FirstName { .. }
            | Query::Encrypted
            | Query::Key { .. }
            | Query::AsOf { .. } => None,
        }
    }

    /// Returns an inode's attributes, if they are cached.
    pub fn attr(&mut self, ino: Ino) -> Option<&Attr> {
        self.used(ino)?.attr.as_ref()
    }

    /// Like [`Self::attr`], for an inode that has a cached name in `dir`.
    fn attr_in(&mut self, dir: Ino, ino: Ino) -> Option<Attr> {
        let inode = self.used(ino)?;
        inode.found_in(dir);
        inode.attr.clone()
    }

    /// Returns the inode with this name if it is under a lease, even if its attributes are not
    /// cached.
    pub(crate) fn named(&mut self, parent: Ino, name: &[u8]) -> Option<Ino> {
        self.used(parent)?.name(name)?.filter(|ino| self.contains(*ino))
    }

    /// Returns a part of a directory listing. Attributes that are not cached are omitted.
    fn listing(&mut self, dir: Ino, after: u64, attrs: bool) -> Option<Answer> {
        let (parent, mut entries, end) = self.used(dir)?.listing(after)?;
        if attrs {
            for entry in &mut entries {
                entry.attr = self.attr_in(dir, entry.ino);
            }
        }
        Some(Answer::Entries { parent, entries, end })
    }

    /// Applies the replies to this client's own changes. They arrive in one message, which includes
    /// the resulting state of the inodes.
    ///
    /// The resulting names are cached only if this client had the directory's lease before the
    /// token was taken, because then no other client can have changed them.
    pub(crate) fn apply_changes<'a>(
        &mut self,
        token: &FillToken,
        changes: impl Iterator<Item = (&'a Op, &'a Result<Reply, Errno>)> + Clone,
        (after, common): (&Aftermath, &[Ino]),
        now: Duration,
    ) -> ChangeEffects {
        let names: Vec<_> = changes.clone().flat_map(|(op, reply)| names_left(op, reply)).collect();
        // Changes to the same name within one message may have been applied in a different order.
        let once =
            |dir, name| names.iter().filter(|one| (one.0, one.1) == (dir, name)).count() == 1;
        let ours = names.iter().filter(|(dir, name, _)| once(*dir, *name));
        let ours: Vec<_> = ours.filter(|(dir, ..)| self.is_ours_since(token, *dir)).collect();
        let told = after.attrs.iter().filter(|attr| !after.leased.except.contains(&attr.ino));
        let (told, invalidated): (Vec<&Attr>, Vec<&Attr>) =
            told.partition(|attr| !self.invalidations.is_invalidated(attr.ino, token));
        let stamp = after.leased.stamp;
        told.iter().for_each(|attr| self.entry(attr.ino).heard = stamp);
        changes.clone().for_each(|(op, _)| self.deferred_saved(op, stamp));
        let unused_leases = invalidated.iter().filter(|attr| self.has_nothing_of(attr.ino));
        let unused_leases: Vec<_> = unused_leases.map(|attr| (attr.ino, stamp)).collect();
        let mut invalid = Vec::new();
        for (op, reply) in changes {
            self.changed(op, reply, now);
            if let (Op::Rename(rename), Ok(_)) = (op, reply) {
                invalid.extend(self.kernel_renamed(token, rename, now));
            }
        }
        for attr in told {
            self.with(attr.ino, |inode| {
                inode.learn_attr(attr);
                inode.is_common = common.contains(&attr.ino);
            });
        }
        for (dir, name, ino) in ours {
            self.with(*dir, |inode| inode.learn_name(name, *ino));
            ino.iter().for_each(|ino| self.with(*ino, |inode| inode.found_in(*dir)));
        }
        self.invalidations.end(token);
        // Replies that are still in flight may carry the same leases.
        unused_leases.iter().for_each(|(ino, _)| self.invalidations.invalidate(*ino));
        ChangeEffects { invalid, unused_leases }
    }

    /// Applies the reply to one of this client's changes.
    fn changed(&mut self, op: &Op, reply: &Result<Reply, Errno>, now: Duration) {
        let Ok(reply) = reply else { return };
        for (dir, name) in op.names() {
            self.changed_here(dir, |inode| inode.entry_changed(name, now));
        }
        for ino in inodes_of(op, reply) {
            self.changed_here(ino, |inode| {
                inode.attrs_changed();
                inode.home.take_if(|_| !op.names().is_empty());
            });
        }
        if let (Op::Accessed { ino, .. }, Reply::Inode(attr)) = (op, reply) {
            self.changed_here(*ino, |inode| inode.accessed(attr));
        }
    }

    /// Returns true if neither this cache nor the kernel has any metadata of the inode.
    fn has_nothing_of(&self, ino: Ino) -> bool {
        !self.inodes.contains_key(&ino) && !self.is_being_returned(ino)
    }

    /// Drops the inodes whose leases the monitors have recalled. [`Self::returned`] must follow.
    pub fn recalled(&mut self, inos: &[Ino], now: Duration) -> Vec<Invalidation> {
        self.contended.retain(|_, until| now < *until);
        let mut invalid = Vec::new();
        for ino in inos {
            self.invalidations.invalidate(*ino);
            self.contended.insert(*ino, now + CONTENTION_TIMEOUT);
            let names_until = self.inodes.get(ino).map(|inode| inode.names_until);
            self.being_returned.insert(*ino, names_until.unwrap_or_default());
            invalid.extend(self.forget(*ino));
        }
        invalid
    }

    /// Records that the recalled leases are about to be returned.
    pub fn returned(&mut self, inos: &[Ino]) {
        for ino in inos {
            self.being_returned.remove(ino);
        }
    }

    /// Returns true if the lease was recalled and has not been returned yet.
    pub(crate) fn is_being_returned(&self, ino: Ino) -> bool {
        self.being_returned.contains_key(&ino)
    }

    /// Returns all leased inodes and the stamp of the latest lease.
    pub(crate) fn all(&self) -> (Vec<Ino>, LeaseStamp) {
        let latest = self.inodes.values().map(|inode| inode.heard).max();
        (self.inodes.keys().copied().collect(), latest.unwrap_or_default())
    }

    /// Empties the cache, and prevents replies that are in flight from filling it.
    pub fn clear(&mut self) -> Vec<Invalidation> {
        self.invalidations.invalidate_all();
        self.weight = 0;
        let all = std::mem::take(&mut self.inodes);
        let expiries = all.values().map(|inode| inode.names_until);
        self.cleared_names_until = expiries.fold(self.cleared_names_until, Duration::max);
        all.into_iter().map(|(ino, inode)| inode.into_invalidation(ino)).collect()
    }

    /// Evicts the least recently used inodes, except those that are needed or that the kernel
    /// caches. The caller should return their leases.
    pub fn evict(&mut self, now: Duration, is_needed: impl Fn(Ino) -> bool) -> Vec<Invalidation> {
        let inodes_max = self.inodes_max.unwrap_or(INODES_MAX);
        let weight_max = (WEIGHT_MAX as u64 * inodes_max as u64 / INODES_MAX as u64) as usize;
        if self.weight <= weight_max && self.inodes.len() <= inodes_max {
            return Vec::new();
        }
        let idle = self.inodes.iter().filter(|(_, inode)| !inode.is_in_kernel(now));
        let mut oldest: Vec<(u64, Ino)> = idle.map(|(ino, inode)| (inode.used, *ino)).collect();
        oldest.sort_unstable();
        let mut given_up = Vec::new();
        for (_, ino) in oldest {
            let enough = |is: usize, most: usize| is <= most - most / EVICTED_PART;
            if enough(self.weight, weight_max) && enough(self.inodes.len(), inodes_max) {
                break;
            }
            if is_needed(ino) {
                continue;
            }
            self.invalidations.invalidate(ino);
            given_up.extend(self.forget(ino));
        }
        given_up
    }

    /// Records that the kernel is being given these attributes, and returns their `attr_valid`.
    pub(crate) fn attr_timeout(
        &mut self,
        attr: &Attr,
        now: Duration,
        lease_end: Duration,
    ) -> Duration {
        let until = lease_end.min(now + KERNEL_TIMEOUT);
        // A deferred operation that has overtaken a reply raises only the ctime.
        let is_current = |cached: &Attr| cached.birth == attr.birth && cached.ctime <= attr.ctime;
        match self.inodes.get_mut(&attr.ino) {
            Some(inode) if inode.attr.as_ref().is_some_and(is_current) => {
                inode.attr_until = inode.attr_until.max(until);
                until.saturating_sub(now)
            }
            _ => Duration::ZERO,
        }
    }

    /// Records that the kernel is being given an entry for this name (a negative one if `ino` is
    /// `None`), and returns its `entry_valid`.
    pub(crate) fn entry_timeout(
        &mut self,
        (dir, name): (Ino, &[u8]),
        ino: Option<Ino>,
        now: Duration,
        lease_end: Duration,
    ) -> Duration {
        if self.is_contended(dir, now) {
            return Duration::ZERO;
        }
        let (until, is_by_name) = match self.inodes.get_mut(&dir) {
            Some(inode) if inode.name(name) == Some(ino) => {
                let most = if inode.is_common { SHARED_DIR_TIMEOUT } else { KERNEL_TIMEOUT };
                let until = lease_end.min(now + most);
                inode.names_until = inode.names_until.max(until + TIMEOUT_ROUNDING);
                (until, inode.is_by_name(name))
            }
            _ => return Duration::ZERO,
        };
        if !is_by_name {
            // The name needs its own entry, so that it can be invalidated in the kernel later.
            self.with(dir, |inode| inode.learn_name(name, ino));
        }
        until.saturating_sub(now)
    }

    /// Returns true if `ino`'s entry in `dir` and its attributes are still fresh in the kernel.
    /// Expiry is tracked per directory, so the kernel may in fact have only other names.
    pub(crate) fn is_fresh_in_kernel(&self, dir: Ino, ino: Ino, now: Duration) -> bool {
        let until = |ino, of: fn(&CachedInode) -> Duration| self.inodes.get(&ino).map(of);
        let names = until(dir, |inode| inode.names_until);
        let attr = until(ino, |inode| inode.attr_until);
        names.min(attr).is_some_and(|until| until > now + KERNEL_TIMEOUT / 2)
    }

    /// Returns true if other clients have changed the directory recently.
    pub fn is_contended(&self, dir: Ino, now: Duration) -> bool {
        self.contended.get(&dir).is_some_and(|until| now < *until)
    }

    /// Returns true if the inode is in the cache.
    pub fn contains(&self, ino: Ino) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// Returns the number of cached inodes.
    pub fn count(&self) -> usize {
        self.inodes.len()
    }

    fn entry(&mut self, ino: Ino) -> &mut CachedInode {
        self.uses += 1;
        let Self { inodes, weight, uses, invalidations, .. } = self;
        let inode = inodes.entry(ino).or_insert_with(|| {
            *weight += 1;
            CachedInode::since(invalidations.tick())
        });
        inode.used = *uses;
        inode
    }

    fn used(&mut self, ino: Ino) -> Option<&mut CachedInode> {
        self.uses += 1;
        let inode = self.inodes.get_mut(&ino)?;
        inode.used = self.uses;
        Some(inode)
    }

    /// Returns true if this client had the lease when the token was taken, and the inode has not
    /// been invalidated since.
    fn is_ours_since(&self, token: &FillToken, ino: Ino) -> bool {
        self.is_leased_since(token, ino) && !self.invalidations.is_invalidated(ino, token)
    }

    /// Returns true if this client has had the lease ever since the token was taken.
    fn is_leased_since(&self, token: &FillToken, ino: Ino) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.since <= token.0)
    }

    fn forget(&mut self, ino: Ino) -> Option<Invalidation> {
        let inode = self.inodes.remove(&ino)?;
        self.weight -= 1 + inode.weight();
        Some(inode.into_invalidation(ino))
    }

    /// Applies a change that this client made. The lease is kept.
    fn changed_here(&mut self, ino: Ino, change: impl FnOnce(&mut CachedInode)) {
        self.invalidations.invalidate(ino);
        self.with(ino, change);
    }

    fn with(&mut self, ino: Ino, change: impl FnOnce(&mut CachedInode)) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            let before = inode.weight();
            change(inode);
            self.weight = self.weight + inode.weight() - before;
        }
    }

    /// Caches the parts of a reply that are covered by the leases that came with it.
    fn remember(
        &mut self,
        token: &FillToken,
        query: &Query,
        answer: &Result<Answer, Errno>,
        leased: &Leased,
    ) {
        if matches!(query, Query::AsOf { .. }) {
            // The reply uses the same inode numbers but describes a past state, and carries no
            // lease.
            return;
        }
        let is_leased = |invalidations: &InvalidationLog, ino: Ino| {
            !leased.except.contains(&ino) && !invalidations.is_invalidated(ino, token)
        };
        let attrs: Vec<&Attr> = match answer {
            Ok(Answer::Attr(attr)) => vec![attr],
            Ok(Answer::Map(slice)) => vec![&slice.attr],
            Ok(Answer::Entries { entries, .. }) => {
                entries.iter().filter_map(|entry| entry.attr.as_ref()).collect()
            }
            _ => Vec::new(),
        };
        for attr in attrs {
            if is_leased(&self.invalidations, attr.ino) {
                self.with(attr.ino, |inode| {
                    inode.learn_attr(attr);
                    subject_of(query).into_iter().for_each(|dir| inode.found_in(dir));
                });
            }
        }
        let Some(subject) = subject_of(query) else { return };
        if !is_leased(&self.invalidations, subject) {
            return;
        }
        self.with(subject, |inode| match (query, answer) {
            (Query::Lookup { name, .. }, Ok(Answer::Attr(attr))) => {
                inode.learn_name(name, Some(attr.ino));
            }
            (Query::Lookup { name, .. }, Err(Errno::NotFound)) => inode.learn_name(name, None),
            (Query::ReadLink { .. }, Ok(Answer::Bytes(target))) => inode.learn_target(target),
            (Query::GetXattr { name, .. }, Ok(Answer::Bytes(value))) => {
                inode.learn_xattr(name, Some(value));
            }
            (Query::GetXattr { name, .. }, Err(Errno::NoAttribute)) => {
                inode.learn_xattr(name, None);
            }
            (Query::ListXattr { .. }, Ok(Answer::Names(names))) => inode.learn_xattr_names(names),
            (Query::ReadDir { after, .. }, Ok(Answer::Entries { parent, entries, end })) => {
                inode.learn_listing(*after, *parent, entries, *end);
            }
            _ => {}
        });
    }
}

impl InvalidationLog {
    fn begin_fill(&mut self) -> FillToken {
        *self.under_way.entry(self.clock).or_default() += 1;
        FillToken(self.clock)
    }

    fn end(&mut self, token: &FillToken) {
        if let Some(count) = self.under_way.get_mut(&token.0) {
            *count -= 1;
            if *count == 0 {
                self.under_way.remove(&token.0);
            }
        }
        match self.under_way.first_key_value() {
            None => {
                self.latest.clear();
                self.needed = 0;
            }
            // Prune occasionally, so that one slow call does not slow down the others.
            Some((oldest, _)) if self.latest.len() > 2 * self.needed + 1024 => {
                self.latest.retain(|_, at| *at > *oldest);
                self.needed = self.latest.len();
            }
            Some(_) => {}
        }
    }

    /// Returns a time that is later than all existing tokens and no later than any future token.
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn invalidate(&mut self, ino: Ino) {
        self.clock += 1;
        if !self.under_way.is_empty() {
            self.latest.insert(ino, self.clock);
        }
    }

    fn invalidate_all(&mut self) {
        self.clock += 1;
        self.everything = self.clock;
    }

    fn is_invalidated(&self, ino: Ino, token: &FillToken) -> bool {
        self.everything > token.0 || self.latest.get(&ino).is_some_and(|at| *at > token.0)
    }
}
