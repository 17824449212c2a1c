//! The program that fills small disks. It writes on the first mount, and reads on the second.
//!
//! A mount's buffers are not scaled, so the program syncs after each scaled stripe.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::truth;
use crate::checker::Checker;
use crate::choices::pick;
use crate::cluster::Cluster;
use crate::programs::{READ_WRITE, ROOT, content, read_path};
use okapifs_client::Fs;
use okapifs_client::fs::Place;
use okapifs_protocol::types::limits::{BLOCK, SNAPDIR, STRIPE_BYTES_MAX};
use okapifs_protocol::types::space::severe_bytes;
use okapifs_protocol::types::{Errno, Ino, scale};
use okapifs_runtime::sim::SeededRandom;

const WRITE_BYTES: usize = 32 << 10;
/// Longer than a reboot and a wait for space together.
const PATIENCE: Duration = Duration::from_secs(300);

/// A write or a sync has failed with ENOSPC.
#[derive(Debug)]
pub(super) struct Full;

pub(super) struct Files<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) random: SeededRandom,
    /// The choices for the number of files that share a stripe.
    per_stripe: &'a [u64],
    /// The length of each synced file, by the number that is its name.
    lengths: RefCell<BTreeMap<u64, usize>>,
    next: Cell<u64>,
}

impl<'a> Files<'a> {
    pub(super) fn new(cluster: &'a Cluster, seed: u64, per_stripe: &'a [u64]) -> Self {
        let random = SeededRandom::new(seed);
        Self { cluster, random, per_stripe, lengths: RefCell::default(), next: Cell::new(1) }
    }

    pub(super) fn lengths(&self) -> BTreeMap<u64, usize> {
        self.lengths.borrow().clone()
    }

    /// Writes until `is_enough`, or until the cluster is full.
    pub(super) async fn fill(&self, is_enough: impl Fn() -> bool) {
        while !is_enough() && self.store_stripe().await.is_ok() {}
        log::warn!("FILLED until {} bytes are free", truth::free_bytes(self.cluster));
    }

    /// Stores new files that fill one stripe, and returns their numbers.
    pub(super) async fn store_stripe(&self) -> Result<Vec<u64>, Full> {
        // The servers report only once a second, and their reserves hold few stripes.
        let is_short = truth::free_bytes(self.cluster) < severe_bytes();
        sleep(Duration::from_millis(if is_short { 1000 } else { 200 })).await;

        let count = pick(&self.random, self.per_stripe);
        let bytes = scale::bytes(STRIPE_BYTES_MAX.into()) / count;
        let bytes = bytes as usize - pick(&self.random, &[0, 1000]);
        let first = self.next.replace(self.next.get() + count);
        let store = move |fs: Arc<Fs>| async move {
            let mut written = BTreeMap::new();
            for number in first..first + count {
                let length = create(&fs, number, bytes).await?;
                written.insert(number, length);
                if length < bytes {
                    break;
                }
            }
            Ok((written, fits(fs.sync_all().await)?))
        };
        let (written, is_synced) = self.call(1, "writing", store).await;
        self.lengths.borrow_mut().extend(&written);
        let is_complete = written.values().all(|length| *length == bytes);
        let numbers = Vec::from_iter(written.into_keys());
        if !is_synced {
            self.remove(numbers).await;
            return Err(Full);
        }
        is_complete.then_some(numbers).ok_or(Full)
    }

    /// Writes a file's first block again, if there is space for it.
    pub(super) async fn rewrite(&self, number: u64) {
        let rewrite = move |fs: Arc<Fs>| async move {
            let ino = fs.lookup(Ino::ROOT, number.to_string().as_bytes()).await?.ino;
            let file = fs.open(ino, READ_WRITE).await?;
            let block = content(number, 0..BLOCK as usize);
            let written = fs.write(file, Place::At(0), block, true).await;
            fs.release(file).await;
            fits(written)
        };
        self.call(1, "overwriting", rewrite).await;
    }

    pub(super) async fn remove(&self, numbers: Vec<u64>) {
        self.lengths.borrow_mut().retain(|number, _| !numbers.contains(number));
        let remove = move |fs: Arc<Fs>| async move {
            for number in numbers {
                fs.unlink(Ino::ROOT, number.to_string().as_bytes()).await?;
            }
            fs.sync_all().await
        };
        self.call(1, "deleting", remove).await;
    }

    /// Checks that each file has its accepted writes, and nothing of a refused one.
    pub(super) async fn verify(&self) {
        for file in self.lengths() {
            if let Err(errno) = self.read(None, file).await {
                Checker::Content.fail(format_args!("file {} cannot be read: {errno}", file.0));
            }
        }
    }

    /// Reads a file or its version in a snapshot, and checks its bytes.
    pub(super) async fn read(
        &self,
        snapshot: Option<&str>,
        (number, length): (u64, usize),
    ) -> Result<(), Errno> {
        let dirs = snapshot.into_iter().flat_map(|name| [SNAPDIR, name]).map(str::to_owned);
        let path = Vec::from_iter(dirs.chain([number.to_string()]));
        let read = move |fs| async move { Ok(read_path(fs, Ino::ROOT, path).await) };
        if self.call(2, "reading", read).await?.0 != content(number, 0..length) {
            Checker::Content.fail(format_args!("file {number} has wrong bytes"));
        }
        Ok(())
    }

    async fn call<T: Send + 'static, F: Future<Output = Result<T, Errno>> + Send>(
        &self,
        mount: u16,
        what: &str,
        calls: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) -> T {
        let Ok(answer) = timeout(PATIENCE, self.cluster.mount(mount).call(calls)).await else {
            Checker::Liveness.fail(format_args!("{what} still waits after {PATIENCE:?}"));
        };
        answer
            .expect("no fault kills a mount")
            .unwrap_or_else(|errno| Checker::Errors.fail(format_args!("{what} fails: {errno}")))
    }
}

/// Creates a file, and returns how many of its bytes were accepted.
async fn create(fs: &Arc<Fs>, number: u64, bytes: usize) -> Result<usize, Errno> {
    let name = number.to_string();
    let (_, file) = fs.create(ROOT, Ino::ROOT, name.as_bytes(), 0o644, READ_WRITE).await?;
    let mut length = 0;
    while length < bytes {
        let end = bytes.min(length + WRITE_BYTES);
        let data = content(number, length..end);
        if !fits(fs.write(file, Place::At(length as u64), data, false).await)? {
            break;
        }
        length = end;
    }
    fs.release(file).await;
    Ok(length)
}

/// Returns false for ENOSPC.
fn fits<T>(outcome: Result<T, Errno>) -> Result<bool, Errno> {
    match outcome {
        Err(Errno::NoSpace) => Ok(false),
        other => other.map(|_| true),
    }
}
