//! A program that fills the rows of one mapped file from all mounts, without locks.
//!
//! The mounts own the rows in turn, so they share every page. A step reads a page, raises its
//! mount's bytes to the next number, and writes the whole page back.
//!
//! 1. A synced byte never falls back to an earlier number.
//! 2. Nothing is parked before the first fault.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::{Content, READ_WRITE, ROOT, prepared};
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Mount;
use crate::history::History;
use okapifs_client::Fs;
use okapifs_client::fs::{Handle, SetAttr};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const PAGES: usize = 3;
/// The file's pages exceed this quota.
pub(super) const TIGHT_QUOTA: u64 = BLOCK as u64;

/// The numbers that one mount has written to one page.
#[derive(Clone, Copy, Default)]
struct Numbers {
    synced: u8,
    latest: u8,
}

pub(crate) struct Mapping<'a> {
    pub(super) history: History<'a>,
    random: SeededRandom,
    ino: Ino,
    row_bytes: usize,
    /// The names of the mounts' machines.
    owners: Vec<String>,
    numbers: RefCell<Vec<[Numbers; PAGES]>>,
    /// The owners that are in a step. A kernel has only one copy of each page.
    busy: RefCell<BTreeSet<usize>>,
}

impl<'a> Mapping<'a> {
    pub(super) async fn new(history: History<'a>, random: SeededRandom, dir: Ino) -> Self {
        let create = move |fs: Arc<Fs>| async move {
            let (attr, handle) = fs.create(ROOT, dir, b"array", 0o666, READ_WRITE).await?;
            let size = Some(PAGES as u64 * u64::from(BLOCK));
            fs.setattr(attr.ino, SetAttr { size, ..SetAttr::default() }).await?;
            fs.release(handle).await;
            fs.sync_all().await.map(|()| attr.ino)
        };
        let mounts = history.cluster.mounts();
        let ino = prepared(history.call(&mounts[0], "create", &[], create).await.1);
        let owners = Vec::from_iter(mounts.iter().map(|mount| mount.process.machine.name.clone()));
        let numbers = RefCell::new(vec![Default::default(); owners.len()]);
        let row_bytes = pick(&random, &[1, 100, 1000]);
        Self { history, random, ino, row_bytes, owners, numbers, busy: RefCell::default() }
    }

    pub(super) async fn step(&self, mount: &Mount) {
        let (cluster, page) = (self.history.cluster, self.random.below(PAGES as u64) as usize);
        self.with_handle(mount, async |owner, handle| {
            let content = self.read(mount, handle, page).await?;
            (!cluster.only_reads(mount)).then_some(())?;
            sleep(Duration::from_millis(self.random.below(200))).await;
            self.write_back(mount, handle, (owner, page), content).await
        })
        .await;
    }

    pub(super) async fn finish(&self, mount: &Mount) {
        for page in 0..PAGES {
            self.with_handle(mount, async |_, handle| self.read(mount, handle, page).await).await;
        }
    }

    /// Opens the file for `work`, unless the mount's machine is already using it.
    async fn with_handle<T>(
        &self,
        mount: &Mount,
        work: impl AsyncFnOnce(usize, Handle) -> Option<T>,
    ) -> Option<()> {
        let owner = self.owners.iter().position(|name| *name == mount.process.machine.name)?;
        self.busy.borrow_mut().insert(owner).then_some(())?;
        let ino = self.ino;
        let open = move |fs: Arc<Fs>| async move { fs.open(ino, READ_WRITE).await };
        if let Some(Ok(handle)) = self.history.call(mount, "open", &[], open).await.1 {
            work(owner, handle).await;
            mount.thread().release(handle).await;
        }
        self.busy.borrow_mut().remove(&owner).then_some(())
    }

    async fn read(&self, mount: &Mount, handle: Handle, page: usize) -> Option<Vec<u8>> {
        let read = move |fs: Arc<Fs>| async move {
            Ok(Content(fs.read_pages(handle, offset_of(page), BLOCK).await?.concat()))
        };
        let (before, what) = (self.numbers.borrow().clone(), format!("read page {page}"));
        let (span, read) = self.history.call(mount, what, &[], read).await;
        let Content(content) = read?.ok()?;
        for at in 0..BLOCK as usize {
            let owner = self.owner_of(page, at);
            let allowed = before[owner][page].synced..=self.numbers.borrow()[owner][page].latest;
            if !content.get(at).is_some_and(|byte| allowed.contains(byte)) {
                let why = format_args!("byte {at} is {:?}, not in {allowed:?}", content.get(at));
                self.history.fail(Checker::Content, span.ended, why);
            }
        }
        Some(content)
    }

    async fn write_back(
        &self,
        mount: &Mount,
        handle: Handle,
        (owner, page): (usize, usize),
        mut content: Vec<u8>,
    ) -> Option<()> {
        let number = self.numbers.borrow()[owner][page].latest.checked_add(1)?;
        self.numbers.borrow_mut()[owner][page].latest = number;
        for at in (0..content.len()).filter(|at| self.owner_of(page, *at) == owner) {
            content[at] = number;
        }
        let content = Bytes::from(content);
        let write_back = move |fs: Arc<Fs>| async move {
            fs.write_back(handle, offset_of(page), content).await;
            Ok(())
        };
        let what = format!("write back page {page} with {number}");
        self.history.call(mount, what, &[], write_back).await.1?.ok()?;
        let fsync = move |fs: Arc<Fs>| async move { fs.fsync(handle).await };
        // The simulated kernel keeps a dirty page through a recall, and a fault may remove its base.
        let (span, synced) = self.history.call(mount, "fsync", &[Errno::Io], fsync).await;
        if synced?.is_err() && self.history.cluster.last_fault.lock().is_none() {
            self.history.fail(Checker::Errors, span.ended, "a page was parked without a fault");
        }
        synced?.ok().map(|()| self.numbers.borrow_mut()[owner][page].synced = number)
    }

    fn owner_of(&self, page: usize, at: usize) -> usize {
        (offset_of(page) as usize + at) / self.row_bytes % self.owners.len()
    }
}

fn offset_of(page: usize) -> u64 {
    page as u64 * u64::from(BLOCK)
}
