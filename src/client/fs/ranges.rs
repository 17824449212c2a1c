//! Operations on ranges of a file: truncate, allocate, punch, seek and clone.
//!
//! They change or query whole ranges at the monitors. Each waits for the file's commits in flight,
//! so that a late commit cannot undo it.

use std::ops::Range;
use std::sync::Arc;

use super::prepare::{Preparation, prepare};
use super::{Allocate, Fs, Handle, Seek};
use crate::content::layers::Source;
use crate::content::{BLOCK64, block_start};
use crate::file::{File, FileState};
use crate::journal::requests::{Receipt, Step, without_receipts};
use crate::losses::Effect;
use crate::session::allowances::Owners;
use crate::session::change_error::ChangeError;
use crate::session::unpack;
use okapifs_protocol::types::limits::FILE_BYTES_MAX;
use okapifs_protocol::types::{Attr, Errno, Ino, SessionId, Timestamp, VolumeId};
use okapifs_protocol::wire::mutations::{CloneRange, Op, Reply};
use okapifs_protocol::wire::quotas::Amount;

/// The number of file bytes in which `lseek` first searches the map for data or a hole. The window
/// then grows.
const SEEK_WINDOW: u64 = 256 << 10;
/// Copying this much through the write buffer is quicker than one wait for the monitors.
const COPIED_BYTES_MAX: u64 = 64 << 10;

impl Fs {
    /// Reserves, punches or zeroes a range.
    pub async fn fallocate(
        &self,
        handle: Handle,
        offset: u64,
        length: u64,
        what: Allocate,
    ) -> Result<(), Errno> {
        self.fallocate_after(None, handle, offset, length, what).await
    }

    /// Like [`Self::fallocate`], but runs `first` under the same grant.
    pub async fn fallocate_after(
        &self,
        first: Preparation<'_>,
        handle: Handle,
        offset: u64,
        length: u64,
        what: Allocate,
    ) -> Result<(), Errno> {
        self.must_be_writable()?;
        let end = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX);
        let range = offset..end.ok_or(Errno::FileTooBig)?;
        let attempt = |session| self.allocate(first, session, handle, range.clone(), what);
        let (file, ino) = self.file_of(handle)?;
        let _writing = self.locks.begin_write(ino);
        self.before_change(&file).await?;
        match what {
            Allocate::Reserve { .. } => self.session.change(Effect::Adds(&[]), attempt).await,
            Allocate::Punch | Allocate::Zero { .. } => {
                self.session.change(Effect::Destroys(&[(ino, b"")]), attempt).await
            }
        }
    }

    async fn allocate(
        &self,
        first: Preparation<'_>,
        session: SessionId,
        handle: Handle,
        range: Range<u64>,
        what: Allocate,
    ) -> Result<(), ChangeError> {
        let (file, _) = &self.file_of(handle)?;
        let is_done = |step| self.session.journal.receipt(step).is_some();
        if is_done(Step::Size) {
            return Ok(());
        }
        let _order = file.order.lock().await;
        self.save_dirty_attrs(file).await?;
        let _held = self.grants.hold(session, file).await?;
        prepare(first).await?;
        if !matches!(what, Allocate::Punch) {
            self.check_room(file, &range).await?;
        }
        // If the call only appends zeros, setting the size does all the work.
        let appends = !what.keeps_size() && range.start >= file.state().granted_size()?;
        let clears = matches!(what, Allocate::Punch | Allocate::Zero { .. }) && !appends;
        if clears && !is_done(Step::Content) {
            self.punch(session, file, range.clone()).await?;
        }
        if !what.keeps_size() && range.end > file.state().granted_size()? {
            self.set_size(session, file, range.end, Some(self.session.now())).await?;
        }
        Ok(())
    }

    /// Fails if the servers or a quota lack the space for a range. Nothing is reserved, so other writers may
    /// still use up the space.
    async fn check_room(&self, file: &Arc<File>, range: &Range<u64>) -> Result<(), Errno> {
        let attr = self.granted_attr(file).await;
        let (size, stored) = attr.as_ref().map_or((0, 0), |attr| (attr.size, attr.stored));
        let behind = range.end - size.clamp(range.start, range.end);
        // Within the current size, up to `stored` bytes may be allocated already.
        let before = (range.end - range.start - behind).saturating_sub(stored);
        if let Some(attr) = attr {
            self.check_allowance(Owners::of(&attr), Amount::of_bytes(behind + before)).await?;
        }
        let room = self.space(file.ino).await?.free_bytes;
        if behind + before > room { Err(Errno::NoSpace) } else { Ok(()) }
    }

    /// Finds the next data or the next hole.
    pub async fn lseek(&self, handle: Handle, offset: u64, whence: Seek) -> Result<u64, Errno> {
        let (file, _) = self.file_of(handle)?;
        file.when_merged().await;
        self.map_ahead(file.ino).await;
        let mut at = offset;
        let mut window = SEEK_WINDOW;
        loop {
            let view = self.reader.view_start(&file, at..at.saturating_add(window)).await?;
            // A file may be one hole of many tebibytes.
            window = window.saturating_mul(2);
            if offset >= view.size {
                return Err(Errno::NoSuchOffset);
            }
            for segment in &view.segments {
                let is_hole = matches!(segment.source, Source::Zeros);
                if is_hole == (whence == Seek::Hole) {
                    return Ok(segment.range.start);
                }
                at = segment.range.end;
            }
            if at >= view.size {
                // Every file has an implicit hole at its end.
                return match whence {
                    Seek::Hole => Ok(view.size),
                    Seek::Data => Err(Errno::NoSuchOffset),
                };
            }
        }
    }

    /// Returns true if a range should share its data, instead of being read and written. Restoring a
    /// snapshot's data and replacing a file's content must need no space, so those always share.
    pub fn is_worth_sharing(&self, from: Ino, to: Ino, length: u64) -> bool {
        let is_new = |file: Arc<File>| {
            let state = file.state();
            state.granted_size() == Ok(0) && !state.emptied
        };
        from.is_past() || length > COPIED_BYTES_MAX || !self.files.find(to).is_some_and(is_new)
    }

    /// Copies a range by sharing extents, and returns the number of bytes copied.
    ///
    /// # Errors
    ///
    /// Returns [`Errno::NotSupported`] if the range is not whole blocks. The caller then copies the
    /// bytes itself.
    pub async fn copy_range(
        &self,
        from: Handle,
        from_offset: u64,
        to: Handle,
        to_offset: u64,
        length: u64,
    ) -> Result<u64, Errno> {
        self.copy_range_after(None, (from, from_offset), (to, to_offset), length).await
    }

    /// Like [`Self::copy_range`], but runs `step` under the same grant of the target.
    pub async fn copy_range_after(
        &self,
        step: Preparation<'_>,
        (from, from_offset): (Handle, u64),
        (to, to_offset): (Handle, u64),
        length: u64,
    ) -> Result<u64, Errno> {
        self.must_be_writable()?;
        let attempt = |session| async move {
            if let Some(Receipt::Number(length)) = self.session.journal.receipt(Step::Content) {
                return Ok(length);
            }
            let ((from, from_ino), (to, to_ino)) = (self.file_of(from)?, self.file_of(to)?);
            let mtime = Timestamp::default();
            let range =
                CloneRange { from: from_ino, from_offset, to: to_ino, to_offset, length, mtime };
            match from_ino.is_past() {
                true => self.copy_from_past(step, session, &to, range).await,
                false => self.copy_between(step, session, &from, &to, range).await,
            }
        };
        let (source, (target, ino)) = (self.files.handle(from)?, self.file_of(to)?);
        let _writing = self.locks.begin_write(ino);
        source.file.when_merged().await;
        self.before_change(&target).await?;
        let copied = self.session.change(Effect::Adds(&[]), attempt).await?;
        self.accesses.note(&source);
        Ok(copied)
    }

    async fn copy_between(
        &self,
        step: Preparation<'_>,
        session: SessionId,
        from: &Arc<File>,
        to: &Arc<File>,
        range: CloneRange,
    ) -> Result<u64, ChangeError> {
        let (first, second) = if range.from <= range.to { (from, to) } else { (to, from) };
        let _first_order = first.order.lock().await;
        let is_one = range.from == range.to;
        let _second_order = if is_one { None } else { Some(second.order.lock().await) };
        let is_unheld = from.state().grant.is_unheld();
        if is_unheld && !is_one {
            let attr = self.attr(range.from).await?;
            let Attr { dv, size, volume, .. } = attr;
            from.change().learn_attr(attr);
            let op = |range| Op::CloneVersion { dv, range };
            match self.copy_unheld(step, session, (volume, size), to, range, op).await {
                Err(ChangeError::Failed(Errno::Busy)) => {}
                copied => return copied,
            }
        }
        // Acquire each grant on its own first. A holder may be slow to release one, and other
        // mounts must not wait for the other file meanwhile.
        drop(self.grants.hold(session, first).await?);
        drop(self.grants.hold(session, second).await?);
        let _first_held = self.grants.hold(session, first).await?;
        // Never hold one file twice: a recall in between would block the second use while it waits
        // for the first.
        let _second_held =
            if is_one { None } else { Some(self.grants.hold(session, second).await?) };
        // Lock the states one at a time, because both may be the same file.
        let volume = from.state().volume();
        if to.state().volume() != volume {
            return Err(Errno::CrossVolume.into());
        }
        let from_size = from.state().granted_size()?;
        let to_size = to.state().granted_size()?;
        let range = clonable(range, from_size, to_size)?;
        if range.length > 0 {
            self.flush_or_fail(from).await?;
        }
        self.share(step, session, to, range, Op::Clone).await
    }

    /// Like [`Self::copy_between`], for a source file in a snapshot.
    async fn copy_from_past(
        &self,
        step: Preparation<'_>,
        session: SessionId,
        to: &Arc<File>,
        range: CloneRange,
    ) -> Result<u64, ChangeError> {
        let past = &self.session.past;
        let (attr, origin) = (past.attr(range.from), past.origin(range.from));
        let (from_size, (snapshot, from)) =
            attr.map(|attr| attr.size).zip(origin).ok_or(Errno::Stale)?;
        let _order = to.order.lock().await;
        let op = |range| Op::CloneAsOf { snapshot, range };
        let source = (snapshot.volume, from_size);
        self.copy_unheld(step, session, source, to, CloneRange { from, ..range }, op).await
    }

    /// Clones from a source whose grant is not needed. The caller holds the target's `order` lock.
    async fn copy_unheld(
        &self,
        step: Preparation<'_>,
        session: SessionId,
        (from_volume, from_size): (VolumeId, u64),
        to: &Arc<File>,
        range: CloneRange,
        op: impl Fn(CloneRange) -> Op,
    ) -> Result<u64, ChangeError> {
        let _held = self.grants.hold(session, to).await?;
        if to.state().volume() != from_volume {
            return Err(Errno::CrossVolume.into());
        }
        let to_size = to.state().granted_size()?;
        self.share(step, session, to, clonable(range, from_size, to_size)?, op).await
    }

    /// Makes the monitors share the extents of a range, and returns the number of bytes shared. The
    /// caller holds the file's `order` lock and grant.
    async fn share(
        &self,
        step: Preparation<'_>,
        session: SessionId,
        to: &Arc<File>,
        mut range: CloneRange,
        op: impl Fn(CloneRange) -> Op,
    ) -> Result<u64, ChangeError> {
        if range.length == 0 {
            return Ok(0);
        }
        prepare(step).await?;
        self.flush_or_fail(to).await?;
        let owners = to.state().owners().ok_or(ChangeError::TryAgain)?;
        // The monitors decide, because the range may have holes. Near the limit, this call saves the
        // owners' other files first, so that the monitors count them.
        self.has_allowance(owners, Amount::of_bytes(range.length)).await;
        range.mtime = self.session.now();
        let cloned = |state: &mut FileState, attr: Attr| {
            state.set_size(attr.size);
            state.set_mtime(None);
            state.map.advance(attr.dv);
            state.map.forget();
            state.rebase(attr);
        };
        loop {
            match self.content_op(session, to, op(range), cloned).await {
                // Too many extents for one command, so try a shorter range. The caller asks for the
                // rest.
                Err(ChangeError::Failed(Errno::TooBig)) if range.length > BLOCK64 => {
                    range.length = block_start(range.length / 2).max(BLOCK64);
                }
                Err(ChangeError::Failed(Errno::OverQuota)) => {
                    return Err(self.refuse(owners, Amount::of_bytes(range.length)).into());
                }
                answer => {
                    answer?;
                    self.charge(owners, Amount::of_bytes(range.length));
                    return Ok(range.length);
                }
            }
        }
    }

    pub(super) async fn truncate(
        &self,
        first: Preparation<'_>,
        ino: Ino,
        size: u64,
        mtime: Option<Timestamp>,
    ) -> Result<Attr, Errno> {
        if size > FILE_BYTES_MAX {
            return Err(Errno::FileTooBig);
        }
        let file = &self.files.get(ino);
        let attempt = |session| async move {
            if let Some(attr) = self.changed_earlier(Step::Size).await {
                return Ok((attr, session));
            }
            self.may_change_journal(self.locks.wal.database_of(ino)).await?;
            let _order = file.order.lock().await;
            self.save_dirty_attrs(file).await?;
            if let Some(attr) = self.grants.acquire_and_truncate(session, file, size, mtime).await {
                return Ok((attr?, session));
            }
            let attr = self
                .while_held(first, session, file, self.set_size(session, file, size, mtime))
                .await;
            Ok((attr?, session))
        };
        let _writing = self.locks.begin_write(ino);
        self.before_change(file).await?;
        self.check_growth(ino, size).await?;
        self.note_resize(file, size).await;
        let (attr, session) = self.session.change(Effect::Destroys(&[(ino, b"")]), attempt).await?;
        Ok(self.attr_after_change(attr, session).await)
    }

    /// Refuses to extend a file whose volume, owner or group has reached its quota. A mapping could
    /// fill the new hole, and no quota refuses that.
    async fn check_growth(&self, ino: Ino, size: u64) -> Result<(), Errno> {
        let map = self.session.placement();
        let has_quotas = map.volumes.iter().any(|volume| volume.is_limited);
        if size == 0 || !has_quotas && !self.has_owner_quotas().await {
            return Ok(());
        }
        let attr = self.attr(ino).await?;
        if attr.size >= size {
            return Ok(());
        }
        let is_limited = map.volume(attr.volume).is_some_and(|it| it.is_limited);
        if is_limited && self.space(ino).await?.free_bytes == 0 {
            return Err(Errno::OverQuota);
        }
        self.check_allowance(Owners::of(&attr), Amount::of_bytes(BLOCK64)).await
    }

    /// Prepares a mappable file for a truncation. The kernel will write the page of the cut block
    /// back, so that block is kept.
    async fn note_resize(&self, file: &Arc<File>, size: u64) {
        let is_needed = file.change().pages.as_mut().is_some_and(|pages| {
            pages.is_resized = true;
            !pages.is_exact()
        });
        if is_needed
            && !size.is_multiple_of(BLOCK64)
            && let Ok(content) = self.read_block(file, block_start(size)).await
            && let Some(pages) = &mut file.change().pages
        {
            pages.keep(content);
        }
    }

    /// Sets the size. The caller holds the file's `order` lock and grant.
    async fn set_size(
        &self,
        session: SessionId,
        file: &Arc<File>,
        size: u64,
        mtime: Option<Timestamp>,
    ) -> Result<Attr, ChangeError> {
        let before = file.state().granted_size()?;
        let blocks = block_start(size)..before.next_multiple_of(BLOCK64);
        let _cutting =
            (size < before).then(|| self.begin_cut(session, file, blocks)).transpose()?;
        self.settle(file).await;
        let truncated = |state: &mut FileState, attr: Attr| {
            self.flusher.end_cut(file, state);
            let weight = state.buffer.weight();
            state.truncate(size);
            if size == 0 {
                self.session.losses().discarded(file.ino);
            }
            self.flusher.note(file, state, weight);
            state.emptied |= size == 0 && before > 0;
            state.map.advance(attr.dv);
            if mtime.is_some() {
                state.set_mtime(None);
            }
            state.rebase(attr);
        };
        let op = Op::Truncate { ino: file.ino, size, mtime };
        self.content_op(session, file, op, truncated).await
    }

    /// Punches a hole. The caller holds the file's `order` lock and grant.
    async fn punch(
        &self,
        session: SessionId,
        file: &Arc<File>,
        range: Range<u64>,
    ) -> Result<(), ChangeError> {
        let size = file.state().granted_size()?;
        let end = range.end.min(size);
        if range.start >= end {
            // An evicted mount may have unsaved data in this range. A new data version stops that
            // mount from replaying the data.
            return self.touch(session, file).await;
        }
        let first = range.start.next_multiple_of(BLOCK64);
        // The last block of the file counts as a whole block, however short it is.
        let last = if end == size { end.next_multiple_of(BLOCK64) } else { block_start(end) };
        if first >= last {
            return self.write_zeros(session, file, range.start..end).await;
        }
        // A resent request clears the edges again, because another write may have come in between.
        for edge in [range.start..first, last..end] {
            without_receipts(self.write_zeros(session, file, edge)).await?;
        }
        let _cutting = self.begin_cut(session, file, first..last)?;
        self.settle(file).await;
        // The withheld data may have extended the file, in which case the monitors lack the new
        // size.
        let size = {
            let state = file.state();
            let size = state.size();
            state.base.as_ref().is_none_or(|base| base.size < size).then_some(size)
        };
        if let Some(size) = size {
            let op = Op::Truncate { ino: file.ino, size, mtime: None };
            let resized = |state: &mut FileState, attr: Attr| state.map.advance(attr.dv);
            self.content_op(session, file, op, resized).await?;
        }
        self.punch_blocks(session, file, first..last).await
    }

    /// Gives a file a new data version, mtime and ctime, by punching one block beyond its end. The
    /// caller holds the file's `order` lock and grant.
    pub(super) async fn touch(
        &self,
        session: SessionId,
        file: &Arc<File>,
    ) -> Result<(), ChangeError> {
        let first = file.state().granted_size()?.next_multiple_of(BLOCK64);
        self.settle(file).await;
        self.punch_blocks(session, file, first..first + BLOCK64).await
    }

    /// Makes the monitors remove whole blocks from a file that has no commits in flight.
    async fn punch_blocks(
        &self,
        session: SessionId,
        file: &Arc<File>,
        blocks: Range<u64>,
    ) -> Result<(), ChangeError> {
        let mtime = self.session.now();
        let punched = |state: &mut FileState, attr: Attr| {
            self.flusher.end_cut(file, state);
            let weight = state.buffer.weight();
            state.buffer.punch(&blocks);
            self.flusher.note(file, state, weight);
            state.pages.iter_mut().for_each(|pages| pages.punch(&blocks));
            state.map.punch(&blocks);
            state.map.advance(attr.dv);
            state.set_mtime(Some(mtime));
            state.rebase(attr);
        };
        let (offset, length) = (blocks.start, blocks.end - blocks.start);
        let op = Op::Punch { ino: file.ino, offset, length, mtime };
        self.content_op(session, file, op, punched).await.map(drop)
    }

    /// Waits until every command about the file was answered.
    async fn settle(&self, file: &Arc<File>) {
        if !file.state().frozen.is_empty() {
            self.flusher.start_flush(file);
            file.when_settled().await;
        }
    }

    /// Sends a command, other than a commit, that changes the content of a file. `applied` updates
    /// the file's state, unless the grant has ended: other mounts may have changed the file by
    /// then.
    async fn content_op(
        &self,
        session: SessionId,
        file: &File,
        op: Op,
        applied: impl FnOnce(&mut FileState, Attr),
    ) -> Result<Attr, ChangeError> {
        let _changing = file.begin_command();
        let discarded = op.discarded_range();
        let reply = unpack!(Reply::Inode, self.session.mutate(session, op).await);
        let mut state = file.change();
        // A long cut can fail after its first steps.
        let attr = reply.inspect_err(|_| state.evict_map())?;
        if let Some(replay) = state.grant.replay_mut() {
            // The monitors applied this before the session ended, so the new version is our own.
            replay.committed(attr.dv);
            if let Some(range) = discarded {
                replay.cut(&range);
                replay.size = replay.ranges().last().map_or(0, |last| last.end);
                replay.mtime.take_if(|written| *written < attr.mtime);
            }
        } else if state.is_granted_in(session) {
            let newest = state.base_after(&attr).unwrap_or(&attr).clone();
            applied(&mut state, newest);
        }
        Ok(attr)
    }

    fn begin_cut<'a>(
        &'a self,
        session: SessionId,
        file: &'a Arc<File>,
        blocks: Range<u64>,
    ) -> Result<Cutting<'a>, ChangeError> {
        let mut state = file.change();
        if !state.is_granted_in(session) {
            return Err(ChangeError::TryAgain);
        }
        self.flusher.begin_cut(file, &mut state, blocks.clone());
        Ok(Cutting { fs: self, file, blocks })
    }
}

/// Ends a [`Cut`](crate::write::core::cut::Cut) however its call ends.
struct Cutting<'a> {
    fs: &'a Fs,
    file: &'a Arc<File>,
    blocks: Range<u64>,
}

impl Drop for Cutting<'_> {
    fn drop(&mut self) {
        let mut state = self.file.change();
        self.fs.flusher.end_cut(self.file, &mut state);
        self.fs.journal().drop_saved(self.file.ino, &state, [self.blocks.clone()]);
    }
}

/// Clamps a range to the size of the source. Its offsets must be block-aligned, and so must its
/// end, unless both files end there.
fn clonable(mut range: CloneRange, from_size: u64, to_size: u64) -> Result<CloneRange, Errno> {
    let CloneRange { from_offset, to_offset, .. } = range;
    range.length = range.length.min(from_size.saturating_sub(from_offset));
    let end = to_offset.checked_add(range.length).filter(|end| *end <= FILE_BYTES_MAX);
    let end = end.ok_or(Errno::FileTooBig)?;
    let is_whole = range.length.is_multiple_of(BLOCK64);
    let both_end = from_offset + range.length == from_size && end >= to_size;
    let is_aligned = from_offset.is_multiple_of(BLOCK64) && to_offset.is_multiple_of(BLOCK64);
    let is_clonable = range.length == 0 || is_aligned && (is_whole || both_end);
    is_clonable.then_some(range).ok_or(Errno::NotSupported)
}
