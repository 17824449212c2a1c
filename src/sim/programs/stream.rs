//! A program that copies into a new file, while another mount watches it.
//!
//! 1. While the writer has its session, a `stat`, a lookup and a listing count every finished write.
//! 2. A reader gets only the written bytes, and at least as many as a `stat` has counted. The file
//!    may be shorter if the writer has lost its session.
//! 3. An fsync on any mount saves every finished write. So does a directory's fsync on the writer's
//!    mount, once the file is closed, unless that mount has `fsync_dir=names`.

use std::cell::Cell;
use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use tokio::time::sleep;

use super::{Content, READ_WRITE, ROOT, content, read_path, stored};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::history::{Fate, History, Owner, Span};
use okapifs_client::Fs;
use okapifs_client::fs::{Handle, OpenMode, Place};
use okapifs_protocol::types::{Errno, Ino};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const CHUNK_BYTES: usize = 96 << 10;
const CHUNKS_MAX: usize = 8;

pub(crate) struct Stream<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    dir: Ino,
    last_number: Cell<u64>,
}

struct Copy {
    number: u64,
    ino: Ino,
    owner: Owner,
    /// The bytes of the writes that have returned. One more may be in progress, or may have failed.
    written: Cell<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Look {
    Stat,
    Lookup,
    List,
    Read,
    Fsync,
}

impl<'a> Stream<'a> {
    pub(super) fn new(history: History<'a>, random: SeededRandom, dir: Ino) -> Self {
        Self { history, random, dir, last_number: Cell::new(0) }
    }

    pub(super) async fn round(&self, mount: &Mount) -> Option<()> {
        let (dir, number) = (self.dir, self.last_number.replace(self.last_number.get() + 1) + 1);
        let name = move || number.to_string().into_bytes();
        let create = move |fs: Arc<Fs>| async move {
            let (attr, handle) = fs.create(ROOT, dir, &name(), 0o644, READ_WRITE).await?;
            Ok((attr.ino, handle))
        };
        let (span, (ino, handle)) = self.call(mount, format!("create {number}"), create).await?;
        let copy = &Copy { number, ino, owner: span.first, written: Cell::new(0) };
        let watcher = pick(&self.random, &self.history.cluster.mounts());
        let (is_whole, ()) =
            join(self.write(mount, handle, copy), self.watch(&watcher, copy)).await;
        let close = move |fs: Arc<Fs>| async move { fs.flush(handle, false).await };
        let saves_data = is_whole.is_some() && !mount.setup.options().view.fsyncs_only_names;
        if saves_data
            && self.call(mount, "close", close).await.is_some()
            && self.history.sync(mount, Some(dir), &[]).await.1.is_some()
        {
            self.check_size(copy, copy.written.get(), self.saved(copy));
        }
        mount.thread().release(handle).await;
        let unlink = move |fs: Arc<Fs>| async move { fs.unlink(dir, &name()).await };
        self.history.call(mount, format!("remove {number}"), &[Errno::NotFound], unlink).await;
        Some(())
    }

    pub(super) async fn finish(&self, mount: &Mount) {
        self.history.sync(mount, None, &[]).await;
    }

    async fn write(&self, mount: &Mount, handle: Handle, copy: &Copy) -> Option<()> {
        for start in (0..CHUNKS_MAX).map(|chunk| chunk * CHUNK_BYTES) {
            let data = content(copy.number, start..start + CHUNK_BYTES);
            let write = move |fs: Arc<Fs>| async move {
                fs.write(handle, Place::At(start as u64), data, false).await.map(drop)
            };
            self.call(mount, format!("write to {} at {start}", copy.number), write).await?;
            copy.written.set(start + CHUNK_BYTES);
            self.pause().await;
        }
        Some(())
    }

    async fn watch(&self, mount: &Mount, copy: &Copy) {
        use Look::*;
        for _ in 0..6 {
            self.pause().await;
            let look = pick(&self.random, &[Stat, Stat, Lookup, Lookup, List, List, Read, Fsync]);
            let before = copy.written.get();
            if let Some(size) = self.look(mount, copy, look).await {
                self.check_size(copy, before, size);
            }
        }
    }

    /// Returns the size that the call shows. A missing file is empty.
    async fn look(&self, mount: &Mount, copy: &Copy, look: Look) -> Option<usize> {
        let (dir, ino, name) = (self.dir, copy.ino, copy.number.to_string());
        let call = move |fs: Arc<Fs>| async move {
            let size = match look {
                Look::Read => {
                    let Content(read) = read_path(fs, dir, vec![name]).await?;
                    return Ok((read.len(), Content(read)));
                }
                Look::Lookup => fs.lookup(dir, name.as_bytes()).await?.size,
                Look::Stat => fs.stat(fs.lookup(dir, name.as_bytes()).await?.ino).await?.size,
                Look::List => {
                    let entries = fs.readdir(dir, 0, 1024, true).await?.entries;
                    let entry = entries.into_iter().find(|entry| entry.ino == ino);
                    entry.and_then(|entry| entry.attr).ok_or(Errno::NotFound)?.size
                }
                Look::Fsync => {
                    let ino = fs.lookup(dir, name.as_bytes()).await?.ino;
                    let handle = fs.open(ino, OpenMode { write: false, ..READ_WRITE }).await?;
                    let synced = fs.fsync(handle).await;
                    fs.release(handle).await;
                    synced.map(|()| 0)?
                }
            };
            Ok((size as usize, Content(Vec::new())))
        };
        let (what, gone) = (format!("{look:?} {}", copy.number), [Errno::NotFound, Errno::Stale]);
        let (span, answer) = self.history.call(mount, what, &gone, call).await;
        let Ok((size, Content(read))) = answer? else { return Some(0) };
        if read != content(copy.number, 0..read.len()) {
            self.history.fail(Checker::Content, span.ended, "a copy has bytes that nobody wrote");
        }
        Some(if matches!(look, Look::Fsync) { self.saved(copy) } else { size })
    }

    fn saved(&self, copy: &Copy) -> usize {
        stored(self.history.cluster, copy.ino).map_or(0, |attr| attr.size as usize)
    }

    fn check_size(&self, copy: &Copy, written: usize, size: usize) {
        let now = self.history.note(format_args!("{} has {size} bytes", copy.number));
        let lowest = if self.history.fate(copy.owner, now) == Fate::Intact { written } else { 0 };
        if !(lowest..=copy.written.get() + CHUNK_BYTES).contains(&size) {
            self.history.fail(Checker::Content, now, format_args!("{written} bytes were written"));
        }
    }

    async fn pause(&self) {
        sleep(Duration::from_millis(self.random.below(pick(&self.random, &[2, 20])))).await;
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
}
