//! Truncating, allocating, punching, seeking, cloning.
//!
//! These change or ask for whole ranges of a file at the monitors. Each waits for all commits of the file that
//! are on their way, so that none arrives after it and undoes it.

use std::ops::Range;
use std::sync::Arc;

use super::{Allocate, Fs, Handle, Seek};
use crate::client::core::layers::Source;
use crate::client::core::{BLOCK64, block_start};
use crate::client::file::{File, FileState};
use crate::types::limits::FILE_BYTES_MAX;
use crate::types::{Attr, Errno, Ino, Timestamp};
use crate::wire::mutations::{CloneRange, Op, Reply};

/// How much of a map is looked at first for data or a hole, in bytes of the file; then ever more.
const SEEK_WINDOW: u64 = 256 << 10;

impl Fs {
    /// Reserve, punch or zero a range.
    pub async fn fallocate(
        &self,
        handle: Handle,
        offset: u64,
        length: u64,
        what: Allocate,
    ) -> Result<(), Errno> {
        self.must_be_writable()?;
        let (file, _) = self.file_of(handle)?;
        let end = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX);
        let range = offset..end.ok_or(Errno::FileTooBig)?;
        let _order = file.order.lock().await;
        self.save_held(&file).await?;
        loop {
            let session = self.session.id();
            let done = self.allocate(&file, range.clone(), what).await;
            if !self.is_undone(session, &done) {
                return done;
            }
        }
    }

    async fn allocate(
        &self,
        file: &Arc<File>,
        range: Range<u64>,
        what: Allocate,
    ) -> Result<(), Errno> {
        let _held = self.grants.hold(file).await?;
        if !matches!(what, Allocate::Punch) {
            self.check_room(file, &range).await?;
        }
        if matches!(what, Allocate::Punch | Allocate::Zero { .. }) {
            self.punch(file, range.clone()).await?;
        }
        let grow = match what {
            Allocate::Reserve { keep_size } | Allocate::Zero { keep_size } => !keep_size,
            Allocate::Punch => false,
        };
        if grow && range.end > file.state.lock().held_size()? {
            self.set_size(file, range.end, Some(self.session.now())).await?;
        }
        Ok(())
    }

    /// Refuses what the servers have no room for. Nothing is set aside: until it is written, others may take it.
    async fn check_room(&self, file: &Arc<File>, range: &Range<u64>) -> Result<(), Errno> {
        let attr = file.state.lock().overlay();
        let (size, stored) = attr.map_or((0, 0), |attr| (attr.size, attr.stored));
        let behind = range.end - size.clamp(range.start, range.end);
        // Of what lies before the end, so much may be there already.
        let before = (range.end - range.start - behind).saturating_sub(stored);
        let room = self.space(file.ino).await?.free_bytes;
        if behind + before > room { Err(Errno::NoSpace) } else { Ok(()) }
    }

    /// Find data or a hole.
    pub async fn lseek(&self, handle: Handle, offset: u64, whence: Seek) -> Result<u64, Errno> {
        let (file, _) = self.file_of(handle)?;
        let mut at = offset;
        let mut window = SEEK_WINDOW;
        loop {
            let view = self.reader.view(&file, at..at.saturating_add(window)).await?;
            // A file may be one hole of many tebibytes.
            window *= 2;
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
                // Behind the end of every file is a hole.
                return match whence {
                    Seek::Hole => Ok(view.size),
                    Seek::Data => Err(Errno::NoSuchOffset),
                };
            }
        }
    }

    /// Copy a range, sharing extents; how many bytes were copied.
    ///
    /// # Errors
    ///
    /// [`Errno::NotSupported`] when the range is not whole blocks: the caller copies bytes then.
    pub async fn copy_range(
        &self,
        from: Handle,
        from_offset: u64,
        to: Handle,
        to_offset: u64,
        length: u64,
    ) -> Result<u64, Errno> {
        self.must_be_writable()?;
        let ((from, from_ino), (to, to_ino)) = (self.file_of(from)?, self.file_of(to)?);
        let mtime = Timestamp::default();
        let range =
            CloneRange { from: from_ino, from_offset, to: to_ino, to_offset, length, mtime };
        loop {
            let session = self.session.id();
            let copied = match from_ino.is_past() {
                true => self.copy_from_past(&to, range).await,
                false => self.copy_between(&from, &to, range).await,
            };
            if !self.is_undone(session, &copied) {
                return copied;
            }
        }
    }

    async fn copy_between(
        &self,
        from: &Arc<File>,
        to: &Arc<File>,
        range: CloneRange,
    ) -> Result<u64, Errno> {
        let (first, second) = if range.from <= range.to { (from, to) } else { (to, from) };
        let _first_order = first.order.lock().await;
        let is_one = range.from == range.to;
        let _second_order = if is_one { None } else { Some(second.order.lock().await) };
        // Whoever holds one of them may take long to give it up, and nobody is to wait for the other meanwhile.
        drop(self.grants.hold(first).await?);
        drop(self.grants.hold(second).await?);
        let _first_held = self.grants.hold(first).await?;
        // Not twice of one file: a recall that comes in between lets nobody in and waits until the first ends.
        let _second_held = if is_one { None } else { Some(self.grants.hold(second).await?) };
        // One after the other: it may be one file, with one lock.
        let volume = from.state.lock().volume();
        if to.state.lock().volume() != volume {
            return Err(Errno::CrossVolume);
        }
        let from_size = from.state.lock().held_size()?;
        let to_size = to.state.lock().held_size()?;
        let range = clonable(range, from_size, to_size)?;
        if range.length > 0 {
            self.flush_or_fail(from).await?;
        }
        self.share(to, range, Op::Clone).await
    }

    /// The same from a file that a snapshot shows.
    async fn copy_from_past(&self, to: &Arc<File>, range: CloneRange) -> Result<u64, Errno> {
        let past = self.session.past();
        let (attr, origin) = (past.attr(range.from), past.origin(range.from));
        let (from_size, (snapshot, from)) =
            attr.map(|attr| attr.size).zip(origin).ok_or(Errno::Stale)?;
        let _order = to.order.lock().await;
        let _held = self.grants.hold(to).await?;
        if to.state.lock().volume() != snapshot.volume {
            return Err(Errno::CrossVolume);
        }
        let to_size = to.state.lock().held_size()?;
        let range = CloneRange { from, ..clonable(range, from_size, to_size)? };
        self.share(to, range, |range| Op::CloneAsOf { snapshot, range }).await
    }

    /// Has the monitors share what lies in a range; how many bytes that was. The caller holds the file's order and grant.
    async fn share(
        &self,
        to: &Arc<File>,
        mut range: CloneRange,
        op: impl Fn(CloneRange) -> Op,
    ) -> Result<u64, Errno> {
        if range.length == 0 {
            return Ok(0);
        }
        self.flush_or_fail(to).await?;
        range.mtime = self.session.now();
        let attr = loop {
            match self.content_op(to, op(range)).await {
                // Too many extents for one command: a shorter part. The caller asks for the rest.
                Err(Errno::TooBig) if range.length > BLOCK64 => {
                    range.length = block_start(range.length / 2).max(BLOCK64);
                }
                answer => break answer?,
            }
        };
        let mut state = to.state.lock();
        state.set_size(attr.size);
        state.set_mtime(None);
        state.map.at_version(attr.dv);
        state.map.forget();
        state.rebase(attr);
        Ok(range.length)
    }

    pub(super) async fn truncate(
        &self,
        ino: Ino,
        size: u64,
        mtime: Option<Timestamp>,
    ) -> Result<Attr, Errno> {
        if size > FILE_BYTES_MAX {
            return Err(Errno::FileTooBig);
        }
        let file = self.files.get(ino);
        let _order = file.order.lock().await;
        self.save_held(&file).await?;
        let attr = loop {
            let session = self.session.id();
            let held = self.grants.hold(&file).await?;
            let attr = self.set_size(&file, size, mtime).await;
            drop(held);
            if !self.is_undone(session, &attr) {
                break attr;
            }
        };
        let state = file.state.lock();
        if state.handles == 0 && state.may_release() {
            // Truncated by name: nobody will close it.
            self.flusher.release_later(&file);
        }
        attr
    }

    /// Sets the size; the caller holds the file's order and grant.
    async fn set_size(
        &self,
        file: &Arc<File>,
        size: u64,
        mtime: Option<Timestamp>,
    ) -> Result<Attr, Errno> {
        let before = {
            let mut state = file.state.lock();
            let (before, size_before) = (state.buffer.weight(), state.size());
            // At once, for readers: what lay under what is dropped is older.
            if size < size_before {
                state.truncate(size);
            }
            self.flusher.note(file, &mut state, before);
            size_before
        };
        self.settle(file).await;
        let op = Op::Truncate { ino: file.ino, size, mtime };
        let attr = self.content_op(file, op).await.inspect_err(|errno| {
            let mut state = file.state.lock();
            let size = state.size().max(before);
            state.set_size(size);
            self.not_changed(&mut state, *errno);
        })?;
        let mut state = file.state.lock();
        state.truncate(size);
        state.emptied |= size == 0 && before > 0;
        state.map.advance(attr.dv);
        if mtime.is_some() {
            state.set_mtime(None);
        }
        state.rebase(attr);
        drop(state);
        file.changed.notify_waiters();
        file.state.lock().overlay().ok_or(Errno::Io)
    }

    /// Makes a hole; the caller holds the file's order and grant.
    async fn punch(&self, file: &Arc<File>, range: Range<u64>) -> Result<(), Errno> {
        let size = file.state.lock().held_size()?;
        let end = range.end.min(size);
        if range.start >= end {
            return Ok(());
        }
        let first = range.start.next_multiple_of(BLOCK64);
        // The last block of the file is whole, however short it is.
        let last = if end == size { end.next_multiple_of(BLOCK64) } else { block_start(end) };
        if first >= last {
            return self.write_zeros(file, range.start..end).await;
        }
        self.write_zeros(file, range.start..first).await?;
        if last < end {
            self.write_zeros(file, last..end).await?;
        }
        let session = {
            let mut state = file.state.lock();
            let before = state.buffer.weight();
            state.buffer.punch(&(first..last));
            // At once, for readers: what lay under what is dropped is older.
            state.map.punch(&(first..last));
            self.flusher.note(file, &mut state, before);
            state.session
        };
        self.settle(file).await;
        let not_done = |errno| self.not_changed(&mut file.state.lock(), errno);
        let is_same = {
            let state = file.state.lock();
            state.grant.is_held() && state.session == session
        };
        if !is_same {
            // What was on its way is written again, and would fill the hole.
            not_done(Errno::Stale);
            return Err(Errno::Stale);
        }
        // The end of the file may have been in what was just forgotten.
        let size = {
            let state = file.state.lock();
            let size = state.size();
            state.base.as_ref().is_none_or(|base| base.size < size).then_some(size)
        };
        if let Some(size) = size {
            let op = Op::Truncate { ino: file.ino, size, mtime: None };
            let sized = self.content_op(file, op).await;
            sized.inspect_err(|errno| not_done(*errno))?;
        }
        let mtime = self.session.now();
        let (offset, length) = (first, last - first);
        let punched = self.content_op(file, Op::Punch { ino: file.ino, offset, length, mtime });
        let attr = punched.await.inspect_err(|errno| not_done(*errno))?;
        let mut state = file.state.lock();
        state.map.punch(&(first..last));
        state.map.advance(attr.dv);
        state.set_mtime(Some(mtime));
        state.rebase(attr);
        Ok(())
    }

    /// Waits until every command about the file was answered.
    async fn settle(&self, file: &Arc<File>) {
        if !file.state.lock().frozen.is_empty() {
            self.flusher.start_flush(file);
            file.when_settled().await;
        }
    }

    /// A command that changes the content of a file beside commits.
    async fn content_op(&self, file: &File, op: Op) -> Result<Attr, Errno> {
        let _changing = file.change();
        let Reply::Inode(attr) = self.session.mutate(op).await? else { return Err(Errno::Io) };
        if let Some(replay) = file.state.lock().grant.replay_mut() {
            // The session was lost meanwhile, and this was done before: nobody else has changed the file.
            replay.committed(attr.dv);
        }
        Ok(attr)
    }

    /// What readers were shown already was not done. Under another session it is tried again; else whoever syncs the file
    /// hears that what was dirty there is gone.
    fn not_changed(&self, state: &mut FileState, errno: Errno) {
        state.map.forget();
        if errno != Errno::Stale {
            self.flusher.fail(state, errno);
        }
    }
}

/// As much of a range as there is; its offsets have to be whole blocks, and its end, too, unless both files end there.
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
