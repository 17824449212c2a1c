//! One file as this client has it: what it holds of it, and what is on its way.
//!
//! What is held is its [`Grant`], drawn there.
//!
//! The lock is held for moments only, never while waiting. Waiting is [`File::when`].

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::core::block_start;
use super::core::contact::Lease;
use super::core::extent_map::FileMap;
use super::core::grant::{Grant, Privileges};
use super::core::layers::{Layers, Source};
use super::core::{BLOCK64, shared};
use super::session::Session;
use super::write::core::buffer::WriteBuffer;
use super::write::core::commit_queue::FreezeSeq;
use crate::types::{Attr, DataVersion, Errno, Ino, SessionId, StripePiece, Timestamp, VolumeId};
use crate::wire::mutations::HeldAttrs;
use crate::wire::queries::MapSlice;

#[derive(Debug)]
pub(crate) struct File {
    pub(crate) ino: Ino,
    /// Everything that changes.
    pub(crate) state: Mutex<FileState>,
    /// Told whenever something changed that somebody may wait for.
    pub(crate) changed: Notify,
    /// Held by whoever changes the content: changes are made one after another, each seeing the one before.
    /// Flushing, committing and releasing need it not.
    pub(crate) order: tokio::sync::Mutex<()>,
    /// The last check of `dv`, by its number; see [`read::reader`](super::read::reader).
    pub(crate) checked: tokio::sync::Mutex<u64>,
    pub(crate) next_check: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct FileState {
    pub(crate) grant: Grant,
    /// The session that the grant was last given to: what is dirty or frozen belongs to it.
    pub(crate) session: SessionId,
    /// Operations under way that rely on the grant of that session.
    pub(crate) users: u32,
    /// Attributes as the monitors last told them, and as our commits have changed them since.
    pub(crate) base: Option<Attr>,
    /// When it was last read, until the monitors have taken note of it.
    pub(crate) accessed: Option<Timestamp>,
    /// All that it had was cut off, and what came instead is not on its way yet.
    pub(crate) emptied: bool,
    pub(crate) map: FileMap,
    pub(crate) buffer: WriteBuffer,
    /// What is frozen and not committed, oldest first.
    pub(crate) frozen: Vec<FrozenPart>,
    /// Commands under way that change a range of it, beside commits.
    pub(crate) changing: u32,
    /// Whether the flusher has it in its list of dirty files.
    pub(crate) listed: bool,
    pub(crate) handles: u32,
    /// No handle is open, maybe, and yet the kernel refers to it by more than a name: it is mounted somewhere by itself, say.
    pub(crate) is_referred: bool,
    /// Those of the handles that read: the kernel keeps pages of what they were told.
    pub(crate) readers: u32,
    /// The monitors have noted a shared lease beside the grant: they recall it before anybody else changes what the kernel
    /// has cached.
    pub(crate) leased: bool,
    /// Generation of the pin that the monitors have, if any.
    pub(crate) pin: Option<u64>,
    /// Whether the monitors have said that they have it.
    pub(crate) is_pinned: bool,
    /// Generation of a pin that was asked for and not yet answered: a new leader has to know it too, for the
    /// answer may be that of the leader before.
    pub(crate) pinning: Option<u64>,
    /// Whether its shared lease is being recalled, and how often it was.
    pub(crate) invalidation: PageInvalidation,
    pub(crate) recalls: u64,
    /// Its last name is gone: nothing has to be committed once it is closed.
    pub(crate) gone: bool,
    /// The latest error of a write; each handle reports it once.
    pub(crate) failure: Option<Failure>,
    pub(crate) failures: u64,
    /// How many there were when somebody last asked for all files.
    failures_told: u64,
    /// How often a replay has lost data, attributes or the name of this file.
    pub(crate) replay_losses: u64,
    /// When its data was last replayed, and the value of `replay_losses` then.
    pub(crate) replayed: Option<(Duration, u64)>,
    pub(crate) used: Duration,
}

/// The shared lease of a file that is open here was recalled (K3). What is read ends up in the page cache, and when the
/// lease is returned there must be no pages, nor may any come.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum PageInvalidation {
    #[default]
    No,
    /// The kernel drops all pages. It waits for those that are being read, so reads go on, as of before the change
    /// that waits for us, and leave a note of where they bring in pages.
    Draining(Range<u64>),
    /// The kernel drops those pages. Reads wait until the lease is given back, and then ask for it again. Meanwhile they keep their
    /// pages locked, for which whoever drops them would wait: but of what is read the kernel has nothing, so they are noted here and
    /// left out.
    Holding(Vec<Range<u64>>),
}

/// Bytes of a file in one frozen stripe.
#[derive(Debug)]
pub(crate) struct FrozenPart {
    pub(crate) seq: FreezeSeq,
    /// When the oldest of them were written, by the client's own clock.
    pub(crate) born: Duration,
    /// By file offset, disjoint.
    pub(crate) pieces: Vec<(u64, Bytes)>,
    /// When they were written; `None` once a program has set the mtime since.
    pub(crate) mtime: Option<Timestamp>,
    pub(crate) sent: bool,
}

/// A write that was lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failure {
    pub(crate) errno: Errno,
    pub(crate) reported: bool,
    /// The latest version of the content that lacks what was lost: ours. One that somebody else has written is whole.
    pub(crate) dv: DataVersion,
}

impl File {
    pub(crate) fn new(ino: Ino) -> Arc<Self> {
        Arc::new(Self {
            ino,
            state: Mutex::default(),
            changed: Notify::new(),
            order: tokio::sync::Mutex::default(),
            checked: tokio::sync::Mutex::default(),
            next_check: AtomicU64::new(1),
        })
    }

    /// Waits until `ready` gives something; it is asked now and after every change.
    pub(crate) async fn when<T>(&self, mut ready: impl FnMut(&mut FileState) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(value) = ready(&mut self.state.lock()) {
                return value;
            }
            changed.await;
        }
    }

    /// Answers from the state of a file whose grant this mount holds, or returns `None` if it does
    /// not. The lease and the grant are checked together with the answer, after any wait.
    pub(crate) async fn if_held<T>(
        &self,
        session: &Session,
        answer: impl Fn(&FileState, &Lease) -> T,
    ) -> Option<T> {
        loop {
            let look = |state: &FileState| session.lease().map(|lease| answer(state, &lease));
            let held = self.when(|state| {
                state.grant.is_settled().then(|| state.grant.is_held().then(|| look(state)))
            });
            if let Some(answer) = held.await? {
                return Some(answer);
            }
            session.wait_for_lease().await;
        }
    }

    /// Waits until everything that was written up to `moment` is committed or lost.
    pub(crate) async fn when_flushed(&self, moment: Duration) {
        self.when(|state| state.is_flushed(moment).then_some(())).await;
    }

    /// Waits until nothing of it is frozen: every command about it was answered.
    pub(crate) async fn when_settled(&self) {
        self.when(|state| (state.frozen.is_empty() && state.changing == 0).then_some(())).await;
    }

    /// A command that changes a range of it is under way as long as the result lives.
    pub(crate) fn change(&self) -> Changing<'_> {
        self.state.lock().changing += 1;
        Changing(self)
    }
}

pub(crate) struct Changing<'a>(&'a File);

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.state.lock().changing -= 1;
        self.0.changed.notify_waiters();
    }
}

impl FileState {
    /// The volume it lies in. (The root's, as long as nothing is known of it: then nothing is dirty either.)
    pub(crate) fn volume(&self) -> VolumeId {
        self.base.as_ref().map_or(VolumeId::ROOT, |attr| attr.volume)
    }

    /// A read into the kernel's cache begins; `None`: later.
    pub(crate) fn begin_caching(&mut self, range: &Range<u64>) -> Option<()> {
        match &mut self.invalidation {
            PageInvalidation::No => Some(()),
            PageInvalidation::Draining(read) if read.is_empty() => {
                *read = range.clone();
                Some(())
            }
            PageInvalidation::Draining(read) => {
                *read = read.start.min(range.start)..read.end.max(range.end);
                Some(())
            }
            PageInvalidation::Holding(waiting) => {
                if !waiting.contains(range) {
                    waiting.push(range.clone());
                }
                None
            }
        }
    }

    /// The number of the recall of the shared lease that is under way. As long as it is the same one, the file is what the
    /// monitors say: whoever wants to change it waits for us.
    pub(crate) fn recall(&self) -> Option<u64> {
        (self.invalidation != PageInvalidation::No).then_some(self.recalls)
    }

    /// What is left of these pages to be dropped, if a read waits that has some of them locked.
    pub(crate) fn without_waiting(&self, pages: &Range<u64>) -> Option<Vec<Range<u64>>> {
        let PageInvalidation::Holding(waiting) = &self.invalidation else { return None };
        let is_among = |read: &Range<u64>| read.start < pages.end && pages.start < read.end;
        let mut waiting = waiting.iter().filter(|read| is_among(read)).peekable();
        waiting.peek()?;
        let mut left = vec![pages.clone()];
        for read in waiting {
            let beside = |part: Range<u64>| {
                [part.start..part.end.min(read.start), part.start.max(read.end)..part.end]
            };
            left = left.into_iter().flat_map(beside).filter(|part| !part.is_empty()).collect();
        }
        Some(left)
    }

    /// Whether somebody here reads it, or may, also when it has no name any more.
    pub(crate) fn is_used(&self) -> bool {
        self.handles > 0 || self.is_referred
    }

    /// The pin that the monitors need not keep any more, if nobody uses the file.
    pub(crate) fn take_pin(&mut self) -> Option<u64> {
        if self.is_used() {
            return None;
        }
        self.is_pinned = false;
        self.pin.take()
    }

    /// Whether it is open and the monitors may not know: it was opened under a shared lease.
    pub(crate) fn is_open_unpinned(&self) -> bool {
        self.is_used() && !self.is_pinned
    }

    /// Whether something dirty is there instead of all that it had before. Says so once.
    pub(crate) fn is_rewritten(&mut self) -> bool {
        !self.buffer.is_empty() && std::mem::take(&mut self.emptied)
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.buffer.is_empty() && self.frozen.is_empty() && self.grant.replay().is_none()
    }

    /// [`Self::is_clean`], of what was written up to `moment`.
    pub(crate) fn is_flushed(&self, moment: Duration) -> bool {
        self.grant.replay().is_none()
            && self.frozen.iter().all(|part| part.born > moment)
            && self.buffer.oldest().is_none_or(|oldest| oldest > moment)
    }

    /// When the oldest byte that is not committed was written.
    pub(crate) fn oldest_unsaved(&self) -> Option<Duration> {
        let frozen = self.frozen.iter().map(|part| part.born);
        frozen
            .chain(self.buffer.oldest())
            .chain(self.grant.replay().map(|replay| replay.born))
            .min()
    }

    /// Whether a frozen part may contain bytes that were replayed.
    pub(crate) fn is_replayed(&self, part: &FrozenPart) -> bool {
        self.replayed.is_some_and(|(at, _)| part.born <= at)
    }

    /// Whether the cluster has refused data of the last replay.
    pub(crate) fn has_lost_replay(&self) -> bool {
        self.replayed.is_some_and(|(_, losses)| losses < self.replay_losses)
    }

    /// Whether the file is held under the grant of that session.
    pub(crate) fn is_held_in(&self, session: SessionId) -> bool {
        self.grant.is_held() && self.session == session
    }

    /// Whether the file may be used under the grant right now.
    pub(crate) fn may_use(&self) -> bool {
        self.grant.is_held() && !self.grant.is_recalled()
    }

    /// The size, dirty data included. Of a file that is not held: as the monitors last told it, and all that is frozen.
    pub(crate) fn size(&self) -> u64 {
        let unheld = || {
            let frozen = self.frozen.iter().flat_map(FrozenPart::ranges).map(|range| range.end);
            self.base.iter().map(|base| base.size).chain(frozen).max().unwrap_or_default()
        };
        self.held_size().unwrap_or_else(|_| unheld())
    }

    /// The size, dirty data included; [`Errno::Stale`] when the grant was lost meanwhile.
    pub(crate) fn held_size(&self) -> Result<u64, Errno> {
        self.grant.holding().map(|holding| holding.size).ok_or(Errno::Stale)
    }

    pub(crate) fn set_size(&mut self, size: u64) {
        if let Some(holding) = self.grant.holding_mut() {
            holding.size = size;
        }
    }

    /// When a program last wrote under the grant, unless the mtime was set since.
    pub(crate) fn mtime(&self) -> Option<Timestamp> {
        self.grant.holding()?.mtime
    }

    pub(crate) fn set_mtime(&mut self, mtime: Option<Timestamp>) {
        if let Some(holding) = self.grant.holding_mut() {
            holding.mtime = mtime;
        }
    }

    /// A program sets the mtime, which is later than every write before: those are committed without their own.
    pub(crate) fn forget_write_times(&mut self) {
        self.set_mtime(None);
        self.frozen.iter_mut().for_each(|part| part.mtime = None);
    }

    /// Whether a commit of it was sent and not yet answered.
    pub(crate) fn is_committing(&self) -> bool {
        self.frozen.iter().any(|part| part.sent)
    }

    /// What the monitors are to be told of attributes that were set here.
    pub(crate) fn dirty_attrs(&self) -> Option<HeldAttrs> {
        let mut set = *self.grant.holding()?.attrs.as_deref()?;
        // A write has come after it, and its commit may be the quicker one.
        set.changes.mtime = set.changes.mtime.filter(|_| self.mtime().is_none());
        Some(set)
    }

    /// The monitors have taken them.
    pub(crate) fn attrs_saved(&mut self, set: &HeldAttrs) {
        let dirty = self.grant.holding_mut().and_then(|holding| holding.attrs.take());
        if let (Some(_), Some(base)) = (dirty, &mut self.base) {
            set.apply_to(base);
        }
    }

    /// [`Self::base`], with what was set here.
    pub(crate) fn base_as_set(&self) -> Option<Attr> {
        let mut attr = self.base.clone()?;
        if let Some(set) = self.dirty_attrs() {
            set.apply_to(&mut attr);
        }
        Some(attr)
    }

    pub(crate) fn privileges(&self) -> Privileges {
        self.grant.holding().map_or(Privileges::Unknown, |holding| holding.privileges)
    }

    pub(crate) fn set_privileges(&mut self, privileges: Privileges) {
        if let Some(holding) = self.grant.holding_mut() {
            holding.privileges = privileges;
        }
    }

    /// The monitors have noted a shared lease, unless it is being recalled. Returns which.
    pub(crate) fn is_leased_now(&mut self) -> bool {
        self.leased = self.invalidation == PageInvalidation::No;
        self.leased
    }

    /// Whether the kernel may keep pages of it that no shared lease covers.
    pub(crate) fn may_have_pages(&self) -> bool {
        self.grant.holding().is_some() || self.leased || self.invalidation != PageInvalidation::No
    }

    pub(crate) fn may_release(&self) -> bool {
        self.users == 0 && self.is_clean() && self.may_let_go()
    }

    /// Whether the file is held and nobody here needs that any more, or somebody else wants it and will have to ask for
    /// the pages that were read under it.
    pub(crate) fn may_let_go(&self) -> bool {
        let is_recalled = self.grant.is_recalled() && (self.readers == 0 || self.leased);
        self.grant.is_held() && (self.handles == 0 || is_recalled)
    }

    pub(crate) fn granted(&mut self, attr: Attr, session: SessionId) {
        self.grant.granted(attr.size);
        self.leased = false;
        if self.session != session {
            // Operations of an earlier session may still be waiting, but they can no longer use the file.
            (self.session, self.users) = (session, 0);
        }
        self.map.at_version(attr.dv);
        // Behind the end there is nothing, whether anybody has told so or not.
        self.map.punch(&(attr.size.next_multiple_of(BLOCK64)..u64::MAX));
        self.rebase(attr);
    }

    /// A map that nobody has waited for. It is not used without another check: it only saves being told again.
    pub(crate) fn learn_map(&mut self, told: MapSlice) {
        if matches!(self.grant, Grant::None) && told.attr.dv >= self.map.dv() {
            self.map.at_version(told.attr.dv);
            self.rebase(told.attr);
            if told.extents.is_some_and(|extents| !self.map.install(extents)) {
                self.map.forget();
            }
        }
    }

    /// Nothing is known of it any more, not even how old what was known is.
    pub(crate) fn forget(&mut self) {
        (self.map, self.base) = (FileMap::default(), None);
    }

    /// The monitors told attributes that include everything of ours that was committed.
    pub(crate) fn rebase(&mut self, mut attr: Attr) {
        // The answer to a later change may have come before this one.
        attr.dv = attr.dv.max(self.map.dv());
        self.base = Some(attr);
        if let Some(holding) = self.grant.holding_mut() {
            holding.grown = 0;
        }
    }

    /// Under the grant: attributes with what we know better than the monitors.
    pub(crate) fn overlay(&self, _: &Lease) -> Option<Attr> {
        let mut attr = self.base_as_set()?;
        attr.size = self.size();
        let dirty = self.buffer.weight().bytes;
        let frozen: u64 =
            self.frozen.iter().flat_map(FrozenPart::ranges).map(|r| r.end - r.start).sum();
        let grown = self.grant.holding().map_or(0, |holding| holding.grown);
        let stored = attr.stored + grown + dirty + frozen;
        attr.stored = stored.min(attr.size.next_multiple_of(BLOCK64));
        if let Some(mtime) = self.mtime() {
            attr.mtime = mtime;
            attr.ctime = attr.ctime.max(mtime);
        }
        attr.atime = self.accessed.map_or(attr.atime, |read| attr.atime.max(read));
        if !self.is_clean() {
            attr.md5 = None;
        }
        Some(attr)
    }

    pub(crate) fn fail(&mut self, errno: Errno) {
        self.failures += 1;
        self.failure = Some(Failure { errno, reported: false, dv: self.map.dv() });
    }

    /// The last failure, if no handle has reported it: nobody knows that the content is not what was written.
    pub(crate) fn unreported(&self) -> Option<Failure> {
        self.failure.filter(|failure| !failure.reported)
    }

    /// Whether there is a failure that nobody was told of, neither by a handle nor here.
    pub(crate) fn has_untold_failure(&mut self) -> bool {
        let told = std::mem::replace(&mut self.failures_told, self.failures);
        told < self.failures && self.unreported().is_some()
    }

    /// Fails if there have been more failures than a handle has `seen`. That counts as a report.
    pub(crate) fn report_failure(&mut self, seen: u64) -> Result<(), Errno> {
        match &mut self.failure {
            Some(failure) if seen < self.failures => {
                failure.reported = true;
                Err(failure.errno)
            }
            _ => Ok(()),
        }
    }

    /// Which failures a new handle has seen: all, unless nobody has reported the last one.
    pub(crate) fn seen_by_new_handle(&self) -> u64 {
        self.failures - u64::from(self.unreported().is_some())
    }

    /// Lays everything over one another that `range` reads as. Under the grant; the map must know the range
    /// where nothing else covers it: `Err` is the first byte where it does not.
    pub(crate) fn compose(&self, range: Range<u64>) -> Result<Layers, u64> {
        let mut layers = Layers::new(range);
        self.buffer.lay(&mut layers);
        for part in self.frozen.iter().rev() {
            part.lay(&mut layers);
        }
        if let Some(unknown) = layers.gaps().iter().find_map(|gap| self.map.first_unknown(gap)) {
            return Err(unknown);
        }
        self.map.lay(&mut layers);
        Ok(layers)
    }

    /// Cuts everything local to `size`, but for what is frozen: readers do not see it.
    pub(crate) fn truncate(&mut self, size: u64) {
        self.buffer.truncate(size);
        self.map.punch(&(size..u64::MAX));
        self.set_size(size);
        if size == 0 {
            // What was lost is not wanted any more.
            self.failure = None;
        }
    }
}

impl FrozenPart {
    /// Lays the frozen bytes under what was laid before. A piece that ends within a block covers the rest of
    /// that block with zeros: it did when it was frozen.
    fn lay(&self, layers: &mut Layers) {
        let range = layers.range();
        let first = self.pieces.partition_point(|(start, _)| *start < block_start(range.start));
        for (start, bytes) in &self.pieces[first.saturating_sub(1)..] {
            if *start >= range.end {
                break;
            }
            layers.add(*start..start + bytes.len() as u64, |part| {
                let at = |offset: u64| usize::try_from(offset - start).expect("within a piece");
                Source::Bytes(bytes.slice(at(part.start)..at(part.end)))
            });
        }
    }

    /// Only these pieces are to be committed after all: what else it had lies under newer data.
    pub(crate) fn keep(&mut self, left: &[StripePiece]) {
        let all = std::mem::take(&mut self.pieces);
        for piece in left {
            let kept = piece.file_offset..piece.file_offset + u64::from(piece.length);
            for (start, bytes) in &all {
                let part = shared(&kept, &(*start..start + bytes.len() as u64));
                let at = |offset: u64| usize::try_from(offset - start).expect("within a piece");
                if !part.is_empty() {
                    self.pieces.push((part.start, bytes.slice(at(part.start)..at(part.end))));
                }
            }
        }
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.pieces.iter().map(|(start, bytes)| *start..start + bytes.len() as u64)
    }
}
