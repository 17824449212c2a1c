//! The client's state for one file: its grant, its map, and its uncommitted data.
//!
//! [`Grant`], [`Pin`] and [`PageLease`] are independent state machines, each with a diagram.
//! [`change`] guards the state, [`pages`] keeps its own rows in the journal, and the other files of
//! this folder are pure.
//!
//! The state lock is held only briefly, and never across a wait. Use [`File::when`] to wait.

pub(crate) mod change;
pub(crate) mod dirty_attrs;
pub(crate) mod grant;
mod history;
pub(crate) mod page_lease;
pub(crate) mod pages;
pub(crate) mod patch;
pub(crate) mod pin;
pub(crate) mod tenure;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use super::mutex::{Invariants, Mutex, rank};
use super::rider::Rider;
use super::session::Session;
use super::write::core::buffer::WriteBuffer;
use super::write::core::commit_queue::FreezeSeq;
use super::write::core::cut::Cut;
use crate::content::extent_map::FileMap;
use crate::content::layers::{Layers, Source};
use crate::content::{BLOCK64, block_start, shared};
use crate::file::grant::{Grant, Privileges};
use crate::file::page_lease::PageLease;
use crate::file::pages::Pages;
use crate::file::pin::Pin;
use crate::file::tenure::Tenure;
use crate::journal::Journal;
use crate::losses::file::FileLosses;
use crate::session::allowances::Owners;
use crate::session::change_error::ChangeError;
use crate::session::contact::GrantTerm;
use okapifs_protocol::types::{
    Attr, DataVersion, Ino, SessionId, StripePiece, Timestamp, VolumeId,
};
use okapifs_protocol::wire::lost_attrs::LostAttrs;
use okapifs_protocol::wire::metadata::Growth;
use okapifs_protocol::wire::mutations::HeldAttrs;
use okapifs_protocol::wire::queries::MapSlice;
use okapifs_runtime::{is_small, knob};

#[derive(Debug)]
pub struct File {
    pub ino: Ino,
    state: Mutex<FileState, { rank::FILE_STATE }, StateInvariants>,
    /// Notified after every change of the state.
    changed: Notify,
    journal: Journal,
    /// Held while changing the content, so that changes run one at a time and each sees the
    /// previous one. Flushing, committing and releasing do not take it.
    pub(crate) order: tokio::sync::Mutex<()>,
    /// The number of the last check of `dv`; see [`read::reader`](super::read::reader).
    pub(crate) checked: tokio::sync::Mutex<u64>,
    pub(crate) next_check: AtomicU64,
}

#[derive(Debug, Default)]
pub struct FileState {
    pub grant: Grant,
    pub(crate) tenure: Tenure,
    /// The session that last received the grant. Dirty and frozen data belongs to that session.
    pub(crate) session: SessionId,
    /// The number of running operations that rely on that session's grant.
    pub users: u32,
    /// The attributes last received from the monitors, updated by our commits since then.
    pub(crate) base: Option<Attr>,
    /// The time of the last read, until the monitors have recorded it.
    pub(crate) accessed: Option<Timestamp>,
    /// The file was truncated to zero, and the flush of its new content has not started yet.
    pub(crate) emptied: bool,
    pub(crate) map: FileMap,
    pub buffer: WriteBuffer,
    /// When a program last wrote, or set attributes that wait for a commit.
    pub(crate) last_write: Duration,
    pub(crate) unclosed: Option<Unclosed>,
    /// The growing run was begun by a write that could not wait for the backlog.
    pub(crate) is_unthrottled: bool,
    /// Frozen data that is not yet committed, oldest first.
    pub frozen: Vec<FrozenPart>,
    /// A rename that waits for the file's last commit.
    pub(crate) rider: Option<Box<Rider>>,
    /// The number of commands in flight, other than commits, that change a range of the file.
    pub changing: u32,
    /// Whether the file is in the flusher's list of dirty files.
    pub(crate) listed: bool,
    pub(crate) handles: u32,
    /// The kernel refers to the file by more than a name, even if no handle is open: through a bind
    /// mount, for example.
    pub(crate) is_referred: bool,
    /// The number of handles open for reading. The kernel caches the pages read through them.
    pub(crate) readers: u32,
    pub(crate) lease: PageLease,
    /// Present while the file is open for reading and writing, or has patches.
    pub(crate) pages: Option<Box<Pages>>,
    pub(crate) pin: Pin,
    /// The file's last name was removed, so nothing needs to be committed once it is closed.
    pub(crate) gone: bool,
    /// How often this process has begun to give the file a name.
    pub(crate) links_begun: u64,
    pub losses: FileLosses,
    pub(crate) used: Duration,
}

/// The writes to a file since a program last closed one of its descriptors for writing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unclosed {
    /// When the first of them was made.
    pub(crate) since: Duration,
    pub(crate) bytes: u64,
}

/// A file is *streaming* once this much has been written to it without a close.
fn stream_bytes_min() -> u64 {
    knob(4 << 20, 128 << 10)
}

/// The bytes of a file that are in one frozen stripe.
#[derive(Debug)]
pub struct FrozenPart {
    pub(crate) seq: FreezeSeq,
    /// When the oldest byte was written, by the client's own clock.
    pub(crate) born: Duration,
    /// Disjoint pieces, sorted by file offset.
    pub(crate) pieces: Vec<(u64, Bytes)>,
    /// The mtime of the writes, or `None` if a program has set the mtime since.
    pub(crate) mtime: Option<Timestamp>,
    pub(crate) sent: bool,
}

impl File {
    pub(crate) fn new(ino: Ino, journal: &Journal) -> Arc<Self> {
        Arc::new(Self {
            ino,
            state: Mutex::default(),
            changed: Notify::new(),
            journal: journal.clone(),
            order: tokio::sync::Mutex::default(),
            checked: tokio::sync::Mutex::default(),
            next_check: AtomicU64::new(1),
        })
    }

    /// Wakes the tasks that wait for a read of the kernel to be answered.
    pub(crate) fn end_read(&self) {
        self.changed.notify_waiters();
    }

    /// Answers from the state of a file whose grant this mount holds, or returns `None` if it does
    /// not. The grant term and the grant are checked together with the answer, after any wait.
    pub(crate) async fn if_granted<T>(
        &self,
        session: &Session,
        answer: impl Fn(&FileState, &GrantTerm) -> T,
    ) -> Option<T> {
        loop {
            let look = |state: &FileState| session.grant_term().map(|term| answer(state, &term));
            let held = self.when(|state| {
                state.grant.is_settled().then(|| state.grant.is_held().then(|| look(state)))
            });
            if let Some(answer) = held.await? {
                return Some(answer);
            }
            session.wait_for_grant_term().await;
        }
    }

    /// Waits until everything that was written up to `moment` is committed or lost.
    pub(crate) async fn when_flushed(&self, moment: Duration) {
        self.when(|state| state.is_flushed(moment).then_some(())).await;
    }

    /// Waits until all written-back pages are buffered or parked.
    pub(crate) async fn when_merged(&self) {
        self.when(|state| (!state.has_patches()).then_some(())).await;
    }

    /// Waits until the file has no frozen data and every command about it has been answered.
    pub(crate) async fn when_settled(&self) {
        self.when(|state| (state.frozen.is_empty() && state.changing == 0).then_some(())).await;
    }

    /// Marks a command that changes a range of the file as in flight, until the guard is dropped.
    pub(crate) fn begin_command(&self) -> Changing<'_> {
        self.change().changing += 1;
        Changing(self)
    }
}

pub(crate) struct Changing<'a>(&'a File);

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.change().changing -= 1;
    }
}

/// The rules that span several fields of a [`FileState`].
#[derive(Debug, Default)]
struct StateInvariants;

impl Invariants<FileState> for StateInvariants {
    fn check(state: &FileState) {
        assert!(state.readers <= state.handles, "each reader is a handle");
        assert!(state.is_used() || state.pin.generation().is_none(), "a pin has leaked");
        state.losses.check();
    }
}

impl FileState {
    /// Returns the file's volume. If the attributes are unknown, this is the root volume; the file
    /// then has no dirty data.
    pub(crate) fn volume(&self) -> VolumeId {
        self.base.as_ref().map_or(VolumeId::ROOT, |attr| attr.volume)
    }

    /// Returns true if a local program has the file open or may still read it, even without a name.
    pub(crate) fn is_used(&self) -> bool {
        self.handles > 0 || self.is_referred
    }

    /// Returns true if the file is open but the monitors may not know, because it was opened under
    /// a shared lease.
    pub(crate) fn is_open_unpinned(&self) -> bool {
        self.is_used() && !self.pin.is_confirmed()
    }

    /// Returns true, once, if dirty data has replaced the file's whole content after a truncation.
    pub(crate) fn take_rewritten(&mut self) -> bool {
        !self.buffer.is_empty() && std::mem::take(&mut self.emptied)
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.buffer.is_empty()
            && self.frozen.is_empty()
            && self.grant.replay().is_none()
            && self.cut().and_then(Cut::oldest).is_none()
    }

    pub(crate) fn has_patches(&self) -> bool {
        self.pages.as_ref().is_some_and(|pages| !pages.patches().is_empty())
    }

    /// Returns true if a written-back page cannot overwrite bytes that it has not seen.
    pub(crate) fn takes_whole_pages(&self) -> bool {
        self.pages.as_ref().is_some_and(|pages| pages.is_exact() && pages.patches().is_empty())
    }

    /// Like [`Self::is_clean`], but considers only data written up to `moment`. A cut counts as
    /// unsaved until the monitors have answered it.
    pub fn is_flushed(&self, moment: Duration) -> bool {
        self.grant.replay().is_none()
            && self.cut().is_none()
            && self.frozen.iter().all(|part| part.born > moment)
            && self.buffer.oldest().is_none_or(|oldest| oldest > moment)
    }

    /// Returns true if the uncommitted data, with `more` bytes added, is so little that it should
    /// overtake the data of other files.
    pub(crate) fn has_little_unsaved(&self, more: u64) -> bool {
        let mut bytes = self.buffer.weight().bytes + more;
        is_small(bytes)
            && self.frozen.iter().flat_map(FrozenPart::ranges).all(|range| {
                bytes += range.end - range.start;
                is_small(bytes)
            })
    }

    /// Returns when the stream began, if a program is still streaming into the file.
    pub(crate) fn streaming_since(&self) -> Option<Duration> {
        let stream =
            self.unclosed.filter(|it| self.handles > 0 && it.bytes >= stream_bytes_min())?;
        (!self.has_little_unsaved(0)).then_some(stream.since)
    }

    /// Returns the time at which the oldest uncommitted byte was written.
    pub(crate) fn oldest_unsaved(&self) -> Option<Duration> {
        let frozen = self.frozen.iter().map(|part| part.born);
        frozen
            .chain(self.buffer.oldest())
            .chain(self.cut().and_then(Cut::oldest))
            .chain(self.grant.replay().map(|replay| replay.born))
            .min()
    }

    /// Returns true if the file has bytes in that frozen stripe.
    pub(crate) fn has_part(&self, seq: FreezeSeq) -> bool {
        self.frozen.iter().any(|part| part.seq == seq)
    }

    /// Whether the file is held under the grant of that session.
    pub(crate) fn is_granted_in(&self, session: SessionId) -> bool {
        self.grant.is_held() && self.session == session
    }

    /// Whether the file may be used under the grant right now.
    pub(crate) fn may_use(&self) -> bool {
        self.grant.is_held() && !self.grant.is_recalled()
    }

    /// Returns the size, including dirty data. Without the grant, this is the size last received
    /// from the monitors, extended by any frozen data.
    pub(crate) fn size(&self) -> u64 {
        let unheld = || {
            let frozen = self.frozen.iter().flat_map(FrozenPart::ranges).map(|range| range.end);
            self.base.iter().map(|base| base.size).chain(frozen).max().unwrap_or_default()
        };
        self.granted_size().unwrap_or_else(|_| unheld())
    }

    /// Returns the size, including dirty data, unless the grant has been lost.
    pub(crate) fn granted_size(&self) -> Result<u64, ChangeError> {
        self.grant.holding().map(|holding| holding.size).ok_or(ChangeError::TryAgain)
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

    /// Returns the ctime that programs see under the grant.
    pub(crate) fn ctime(&self) -> Timestamp {
        let saved = self.base.as_ref().map(|base| base.ctime);
        let set = self.grant.holding().and_then(|it| it.attrs.as_ref()).map(|set| set.ctime);
        saved.max(set).max(self.mtime()).unwrap_or_default()
    }

    /// Returns the time for a change that the monitors learn of later. They keep the later of two
    /// ctimes, so only a time after the last change gives the file a new one.
    pub(crate) fn next_change(&self, now: Timestamp) -> Timestamp {
        now.max(self.ctime().next())
    }

    pub(crate) fn set_mtime(&mut self, mtime: Option<Timestamp>) {
        if let Some(holding) = self.grant.holding_mut() {
            holding.mtime = mtime;
        }
    }

    /// Called when a program sets the mtime. That time supersedes all earlier writes, so they are
    /// committed without an mtime.
    pub(crate) fn forget_write_times(&mut self) {
        self.set_mtime(None);
        self.frozen.iter_mut().for_each(|part| part.mtime = None);
    }

    /// Returns true if a commit of the file is in flight.
    pub(crate) fn is_committing(&self) -> bool {
        self.frozen.iter().any(|part| part.sent)
    }

    /// Returns the locally set attributes that must still be sent to the monitors.
    pub(crate) fn dirty_attrs(&self) -> Option<HeldAttrs> {
        let mut set = *self.grant.holding()?.attrs.as_deref()?;
        // Omit the mtime if a write followed, because that write's commit may arrive first.
        set.changes.mtime = set.changes.mtime.filter(|_| self.mtime().is_none());
        Some(set)
    }

    /// Returns the locally set attributes in the form that a replay needs.
    pub(crate) fn lost_attrs(&self) -> Option<Box<LostAttrs>> {
        Some(Box::new(LostAttrs { set: self.dirty_attrs()?, base: self.base.clone()? }))
    }

    /// Returns the blocks of a range that are not dirty, frozen or being cut.
    pub(crate) fn saved_blocks(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let blocks =
            |range: Range<u64>| block_start(range.start)..range.end.next_multiple_of(BLOCK64);
        let mut layers = Layers::new(blocks(range));
        self.buffer.lay(&mut layers);
        self.frozen.iter().for_each(|part| part.lay(&mut layers));
        self.cut().inspect(|cut| layers.add(cut.blocks.clone(), |_| Source::Zeros));
        let whole = |gap: &Range<u64>| gap.start.next_multiple_of(BLOCK64)..block_start(gap.end);
        layers.gaps().iter().map(whole).filter(|gap| !gap.is_empty()).collect()
    }

    /// Records that the monitors have applied the locally set attributes.
    pub(crate) fn attrs_saved(&mut self, set: &HeldAttrs) {
        let dirty = self.grant.holding_mut().and_then(|holding| holding.attrs.take());
        if let (Some(_), Some(base)) = (dirty, &mut self.base) {
            set.apply_to(base);
        }
    }

    /// Returns [`Self::base`] with the locally set attributes applied.
    pub(crate) fn base_as_set(&self) -> Option<Attr> {
        let mut attr = self.base.clone()?;
        if let Some(set) = self.dirty_attrs() {
            set.apply_to(&mut attr);
        }
        Some(attr)
    }

    /// Returns the accounts that the file's data counts against, if its attributes are known.
    pub(crate) fn owners(&self) -> Option<Owners> {
        self.base_as_set().as_ref().map(Owners::of)
    }

    pub(crate) fn privileges(&self) -> Privileges {
        self.grant.holding().map_or(Privileges::Unknown, |holding| holding.privileges)
    }

    pub(crate) fn set_privileges(&mut self, privileges: Privileges) {
        if let Some(holding) = self.grant.holding_mut() {
            holding.privileges = privileges;
        }
    }

    /// Returns true if the kernel may have pages of the file even without a lease in the metadata
    /// cache.
    pub(crate) fn may_have_pages(&self) -> bool {
        self.grant.holding().is_some() || self.lease.covers_pages() || self.lease.recall().is_some()
    }

    pub(crate) fn may_release(&self) -> bool {
        self.users == 0 && self.is_clean() && self.may_let_go()
    }

    /// Returns true if the grant is held and either the file is closed, or the grant was recalled
    /// and any pages read under it are covered by a shared lease.
    pub(crate) fn may_let_go(&self) -> bool {
        let is_covered = self.readers == 0 || self.lease.covers_pages();
        self.grant.is_held() && (self.handles == 0 || self.grant.is_recalled() && is_covered)
    }

    pub(crate) fn granted(&mut self, attr: Attr, session: SessionId) {
        self.grant.granted(attr.size);
        self.lease.granted();
        if self.session != session {
            // Operations of an earlier session may still be waiting, but they can no longer use the
            // file.
            (self.session, self.users) = (session, 0);
        }
        self.at_version(attr.dv);
        // There is no data beyond the end of the file, even if that part of the map was never
        // fetched.
        self.map.punch(&(attr.size.next_multiple_of(BLOCK64)..u64::MAX));
        self.rebase(attr);
    }

    /// Stores attributes from the monitors, unless this mount may know newer ones. Returns true if
    /// it has stored them.
    pub(crate) fn learn_attr(&mut self, attr: Attr) -> bool {
        let is_current = matches!(self.grant, Grant::None) && attr.dv >= self.map.dv();
        if is_current {
            self.at_version(attr.dv);
            self.rebase(attr);
        }
        is_current
    }

    /// Stores a prefetched map. It is validated again before use, so it only saves a transfer.
    pub(crate) fn learn_map(&mut self, told: MapSlice) {
        if self.learn_attr(told.attr) && told.extents.is_some_and(|it| !self.map.install(it)) {
            self.map.forget();
        }
    }

    /// Switches to the monitors' version. If that differs, another mount has changed the file.
    pub(crate) fn at_version(&mut self, dv: DataVersion) {
        if let Some(pages) = &mut self.pages {
            pages.advance(self.map.dv());
            pages.learn(dv);
            if self.map.dv() != dv {
                pages.history.keep_map(std::mem::take(&mut self.map));
            }
        }
        self.map.at_version(dv);
    }

    /// Empties the map, although the file has not changed. Mapped pages may still need it for their
    /// base, if another mount changes the file before the map is fetched again.
    pub(crate) fn evict_map(&mut self) {
        let map = self.map.forget();
        if let Some(pages) = &mut self.pages {
            pages.history.keep_map(map);
        }
    }

    /// Forgets the map and the attributes, including their version.
    pub(crate) fn forget(&mut self) {
        let map = std::mem::take(&mut self.map);
        self.base = None;
        if let Some(pages) = &mut self.pages {
            pages.advance(map.dv());
            pages.history.keep_map(map);
        }
    }

    /// Returns the stored attributes if a later reply has overtaken this one.
    pub(crate) fn base_after(&self, reply: &Attr) -> Option<&Attr> {
        self.base.as_ref().filter(|base| base.birth > reply.birth)
    }

    /// Stores attributes from the monitors, which must include all of our commits.
    pub(crate) fn rebase(&mut self, mut attr: Attr) {
        // The reply to a later change may have overtaken this one.
        attr.dv = attr.dv.max(self.map.dv());
        self.base = Some(attr);
        if let Some(holding) = self.grant.holding_mut() {
            holding.grown = 0;
        }
    }

    /// Returns the attributes under the grant, including local changes that the monitors have not
    /// seen.
    pub(crate) fn overlay(&self, _: &GrantTerm) -> Option<Attr> {
        let mut attr = self.base_as_set()?;
        attr.size = self.size();
        let dirty = self.buffer.weight().bytes;
        let frozen: u64 =
            self.frozen.iter().flat_map(FrozenPart::ranges).map(|r| r.end - r.start).sum();
        let grown = self.grant.holding().map_or(0, |holding| holding.grown);
        let stored = attr.stored + grown + dirty + frozen;
        attr.stored = stored.min(attr.size.next_multiple_of(BLOCK64));
        (attr.mtime, attr.ctime) = (self.mtime().unwrap_or(attr.mtime), self.ctime());
        attr.atime = self.accessed.map_or(attr.atime, |read| attr.atime.max(read));
        if !self.is_clean() {
            attr.md5 = None;
        }
        Some(attr)
    }

    /// Returns the answer to a glimpse, if a stream is all that the monitors lack.
    pub(crate) fn growth(&self, term: &GrantTerm) -> Option<Growth> {
        self.streaming_since()?;
        let is_changing = self.grant.has_dirty_attrs() || self.changing > 0 || self.cut().is_some();
        self.overlay(term).filter(|_| self.grant.is_held() && !is_changing).as_ref().map(Growth::of)
    }

    fn cut(&self) -> Option<&Cut> {
        self.grant.holding()?.cut.as_ref()
    }

    /// Returns true if a truncation or a hole punch is discarding a part of the range.
    pub(crate) fn is_cutting(&self, range: &Range<u64>) -> bool {
        self.cut().is_some_and(|cut| !shared(&cut.blocks, range).is_empty())
    }

    /// Layers the buffer, the frozen data and the map for a read of `range`. Requires the grant.
    /// Fails with the offset of the first byte that has no local data and is unknown in the map,
    /// and also while a part of the range is being cut.
    pub(crate) fn compose(&self, range: Range<u64>) -> Result<Layers, u64> {
        if self.is_cutting(&range) {
            return Err(range.start);
        }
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

    /// Truncates the local state to `size`, once the monitors have done so.
    pub(crate) fn truncate(&mut self, size: u64) {
        self.buffer.truncate(size);
        self.map.punch(&(size..u64::MAX));
        self.set_size(size);
        if size == 0 {
            // An earlier loss no longer matters, because the content was discarded.
            self.losses.discard();
        }
    }
}

impl FrozenPart {
    /// Adds the frozen bytes beneath the existing layers. A piece that ends within a block covers
    /// the rest of that block with zeros, as it did when it was frozen.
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

    /// Keeps only these pieces for the commit, because newer data has overwritten the rest.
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

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "a pin has leaked"]
    fn the_invariants_are_checked_when_the_guard_drops() {
        File::new(Ino(1), &Journal::default()).change().pin.confirmed(1);
    }
}
