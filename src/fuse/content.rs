//! Handlers for the FUSE requests that create, read and write a file.

use std::io::IoSlice;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use fuser::{
    FileHandle, INodeNo, OpenFlags, ReplyCreate, ReplyData, ReplyWrite, Request, WriteFlags,
};

use super::adapter::Adapter;
use super::answer::{answer, at_once, contained};
use super::attempts::Attempts;
use super::fences;
use super::metrics::{self, Kind, Wait};
use super::mount_state::Shared;
use super::privileges::Author;
use super::racing_create::Opener;
use super::reader::Reader;
use super::reply::{Answer, Reply};
use super::translate;
use super::writes::Write;
use okapifs_client::fs::{Caller, Handle, Place, Route};
use okapifs_protocol::types::Errno;
use okapifs_protocol::wire::activity::Load;

pub(super) fn create(
    on: &Adapter,
    by: &Request,
    caller: Caller,
    (dir, name): (INodeNo, &[u8]),
    (mode, flags): (u16, i32),
    reply: ReplyCreate,
) {
    let (dir, name) = (on.ino(dir), name.to_vec());
    let open = translate::open_mode(flags);
    let (exclusive, thread) = (flags & libc::O_EXCL != 0, by.pid());
    let truncator = (flags & libc::O_TRUNC != 0).then(|| Author::by_user(by));
    let opener = Opener { uid: caller.uid, reader: Reader::of(by), mode: open, truncator };
    let changed = vec![(dir, Some(name.clone()))];
    on.change(Kind::Change, by, reply, changed, move |my, reply| async move {
        let named = Some((dir, name.as_slice()));
        let mut attempts = Attempts::begin();
        loop {
            match my.fs.create(caller, dir, &name, mode, open).await {
                Ok((attr, handle)) => {
                    if exclusive {
                        my.fs.created_exclusively(attr.ino, || fences::group_of(thread));
                        if let Err(errno) = my.guard_pid_file((dir, &name), attr.ino, thread).await
                        {
                            my.fs.release(handle).await;
                            return reply.error(errno);
                        }
                    }
                    return my.created(named, &attr, (handle, open), reply).await;
                }
                Err(Errno::Exists) if !exclusive => {}
                Err(errno) => return reply.error(errno),
            }
            match opener.open_existing(&my, (dir, &name)).await {
                Ok(Some((attr, handle))) => {
                    return my.send_created(named, &attr, (handle, open), reply).await;
                }
                Ok(None) if attempts.gives_up() => return reply.error(Errno::Stale),
                Ok(None) => {}
                Err(errno) => return reply.error(errno),
            }
        }
    });
}

pub(super) fn read(
    on: &Adapter,
    by: &Request,
    node: INodeNo,
    (FileHandle(handle), offset, size): (FileHandle, u64, u32),
    into_cache: bool,
    reply: ReplyData,
) {
    let (ino, handle, caller) = (on.ino(node), Handle(handle), (by.pid(), by.uid()));
    // The kernel treats a short read as the end of the file.
    let send = move |my: &Shared, parts: &[Bytes], reply: ReplyData| {
        let read = parts.iter().map(|part| part.len() as u64).sum::<u64>();
        metrics::READ.add(read);
        let load = Load { read_bytes: read, transfers: 1, ..Load::default() };
        my.fs.activity.count(caller, ino, Some(handle), load);
        if read < u64::from(size) {
            my.known.may_be_shorter(node, offset + read);
        }
        reply.data_vectored(&parts.iter().map(|part| IoSlice::new(part)).collect::<Vec<_>>());
    };
    let wait = Wait::begin(Kind::Read.on(ino));
    let until_it_is_answered = on.mine.fs.begin_read(handle);
    let try_read = || match into_cache {
        _ if !on.may_skip_queue(by) => None,
        true => on.mine.fs.try_read_pages(handle, offset, size),
        false => on.mine.fs.try_read(handle, offset, size),
    };
    match at_once(&on.runtime, try_read) {
        Some(Ok(parts)) => {
            send(&on.mine, &parts, reply);
            return wait.end();
        }
        Some(Err(errno)) => {
            wait.fails(errno);
            return reply.refuse(errno);
        }
        None => {}
    }
    on.begin(Kind::Read.on(ino), by, reply, move |my, reply| async move {
        let _reading = until_it_is_answered;
        let read = match into_cache {
            true => my.fs.read_pages(handle, offset, size).await,
            false => my.fs.read(handle, offset, size).await,
        };
        answer!(reply, read, |parts| {
            reply.send(|reply| send(&my, &parts, reply));
        });
    });
}

pub(super) fn write(
    on: &Adapter,
    by: &Request,
    node: INodeNo,
    (FileHandle(handle), offset, data): (FileHandle, u64, &[u8]),
    (how, OpenFlags(flags)): (WriteFlags, OpenFlags),
    reply: ReplyWrite,
) {
    let ino = on.ino(node);
    let route = match how {
        _ if how.contains(WriteFlags::FUSE_WRITE_CACHE) => Route::WriteBack,
        // Only writes that bypass the page cache carry a lock owner.
        _ if how.contains(WriteFlags::FUSE_WRITE_LOCKOWNER) => Route::Direct,
        _ => Route::Cached,
    };
    let is_direct = route == Route::Direct;
    // Use this request's flags, because a program may set or clear O_APPEND while the file is open.
    // Mapped pages are written at their own offset, whichever handle the kernel uses.
    let place = match route {
        Route::WriteBack => Place::At(offset),
        _ => on.mine.place((node, ino), offset, flags & libc::O_APPEND != 0),
    };
    if is_direct {
        on.mine.open_files.lock().writes_directly(ino, by.pid());
    }
    let write = Write {
        node,
        ino,
        handle: Handle(handle),
        offset,
        length: u32::try_from(data.len()).expect("a request is at most a mebibyte"),
        route,
        thread: by.pid(),
        by: Author::of(by, how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)),
        place,
        sync: flags & libc::O_DSYNC != 0,
    };
    // The kernel follows a synchronous write through the page cache with an fsync.
    let (written_bytes, syncs) = (write.length.into(), u64::from(write.sync && is_direct));
    let load = Load { written_bytes, transfers: 1, syncs, ..Load::default() };
    on.mine.fs.activity.count((by.pid(), by.uid()), write.ino, Some(write.handle), load);
    let caller = if route == Route::WriteBack { 0 } else { by.pid() };
    if on.may_skip_queue(by) && !write.may_be_later_piece() && on.mine.is_trusted(caller) {
        let (wait, call) = (Wait::begin(Kind::Write.on(write.ino)), on.arrive(by));
        let written = call.run_at_once(|| on.mine.try_write(&on.runtime, write, data));
        if let Some(result) = written.filter(|result| result.is_ok() || !is_direct) {
            let reply = Reply::new(by, call, reply, &on.mine.watch, &on.mine.retries, wait);
            return contained(|| on.mine.written(write, result, reply));
        }
    }
    let (data, piece) = (Bytes::copy_from_slice(data), on.mine.begin_piece(&write));
    let range = offset..offset + written_bytes;
    let page = locked_page(range.clone(), page_bytes());
    let cached = (route == Route::Cached).then(|| on.mine.fs.begin_cached_write(ino, range, page));
    let work = move |my: Arc<Shared>, reply| async move {
        let result = my.write(write, data).await;
        // A notification could wait for the page that a cached write has locked.
        let has_stale_size = result != Ok(offset) && route != Route::WriteBack;
        if has_stale_size && is_direct {
            my.tell_current_end(ino).await;
        }
        my.written(write, result, reply);
        drop((piece, cached));
        if has_stale_size && !is_direct {
            my.tell_current_end(ino).await;
        }
    };
    on.change(Kind::Write, by, reply, vec![(ino, None)], |my, reply| {
        reply.question().is_write_back.store(route == Route::WriteBack, SeqCst);
        work(my, reply)
    });
}

/// Returns the page that the kernel may keep locked during a write through the page cache. That is
/// the request's last page, if the request covers only a part of it.
fn locked_page(written: Range<u64>, page_bytes: u64) -> Option<Range<u64>> {
    let end = written.end.next_multiple_of(page_bytes);
    let start = end.checked_sub(page_bytes)?;
    (start < written.start || written.end < end).then_some(start..end)
}

fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_partly_written_last_page_stays_locked() {
        let pages = [0..25, 25..30, 22..23, 10..30].map(|written| locked_page(written, 10));
        assert_eq!(pages, [Some(20..30), Some(20..30), Some(20..30), None]);
    }
}
