//! A stand-in for the kernel's caches of names and attributes.
//!
//! It keeps every answer for as long as the client allows, until the client invalidates it. So a
//! missing invalidation, or a timeout beyond the lease, shows as a stale answer. It also knows
//! the closed files that programs still use, and reports them as the FUSE adapter does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use okapifs_client::{Fs, Kernel, Stale};
use okapifs_protocol::types::{Attr, Errno, Ino};

/// An inode's attributes, or a name in a directory.
type Key = (Ino, Option<Vec<u8>>);

#[derive(Default)]
pub(super) struct SimKernel(Mutex<Caches>);

#[derive(Default)]
struct Caches {
    /// The answers with their expiry. `None` is a negative entry.
    answers: BTreeMap<Key, (Option<Attr>, Instant)>,
    /// The inodes that this mount is changing, once for each call.
    changing: Vec<Ino>,
    /// The files to which a bind mount or a call in progress refers.
    referred: BTreeSet<Ino>,
    client: Weak<Fs>,
    eviction: watch::Sender<Eviction>,
    progress: u64,
}

/// How the kernel responds when the client asks it to evict all files.
#[derive(Clone, Copy, PartialEq, Default)]
pub(super) enum Eviction {
    #[default]
    Instant,
    /// It makes progress, but does not finish.
    Slow,
    Stuck,
}

/// Ends a change, also when its daemon dies.
struct Changing<'a>(&'a SimKernel, &'a [Ino]);

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        let changing = &mut self.0.0.lock().changing;
        for ino in self.1 {
            changing
                .swap_remove(changing.iter().position(|other| other == ino).expect("it was added"));
        }
    }
}

impl SimKernel {
    pub(super) fn of(fs: &Arc<Fs>) -> Arc<Self> {
        let kernel = Arc::new(Self::default());
        kernel.attach(fs);
        kernel
    }

    pub(super) fn attach(self: &Arc<Self>, fs: &Arc<Fs>) {
        self.0.lock().client = Arc::downgrade(fs);
        fs.kernel_is(self.clone());
    }

    pub(super) fn set_eviction(&self, eviction: Eviction) {
        self.0.lock().eviction.send_replace(eviction);
    }

    pub(super) fn set_referred(&self, ino: Ino, is_referred: bool) {
        let referred = &mut self.0.lock().referred;
        match is_referred {
            true => referred.insert(ino),
            false => referred.remove(&ino),
        };
    }

    pub(super) fn refers_to(&self, ino: Ino) -> bool {
        self.0.lock().referred.contains(&ino)
    }

    pub(super) async fn lookup(
        &self,
        fs: &Fs,
        dir: Ino,
        name: &[u8],
    ) -> Result<Option<Attr>, Errno> {
        let key = (dir, Some(name.to_vec()));
        if let Some(cached) = self.cached(&key) {
            return Ok(cached);
        }
        let found = match fs.lookup(dir, name).await {
            Err(Errno::NotFound) => None,
            found => Some(found?),
        };
        self.keep(key, found.clone(), fs.tell_name(dir, name, found.as_ref().map(|attr| attr.ino)));
        Ok(found)
    }

    pub(super) async fn getattr(&self, fs: &Fs, ino: Ino) -> Result<Attr, Errno> {
        if let Some(Some(cached)) = self.cached(&(ino, None)) {
            return Ok(cached);
        }
        let attr = fs.getattr(ino).await?;
        self.keep((ino, None), Some(attr.clone()), fs.tell_attr(&attr));
        Ok(attr)
    }

    /// Runs a change of these inodes. A kernel knows of its own changes, so it is not told.
    pub(super) async fn changing<T>(&self, inos: &[Ino], change: impl Future<Output = T>) -> T {
        self.0.lock().changing.extend(inos);
        self.0.lock().answers.retain(|(ino, _), _| !inos.contains(ino));
        let _changing = Changing(self, inos);
        change.await
    }

    fn cached(&self, key: &Key) -> Option<Option<Attr>> {
        let (answer, expiry) = self.0.lock().answers.get(key)?.clone();
        (Instant::now() < expiry).then_some(answer)
    }

    fn keep(&self, key: Key, answer: Option<Attr>, time: Duration) {
        let mut caches = self.0.lock();
        if !caches.changing.contains(&key.0) {
            caches.answers.insert(key, (answer, Instant::now() + time));
        }
    }
}

impl Kernel for SimKernel {
    fn forget(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()> {
        for Stale { ino, names, .. } in stale {
            for name in names.into_iter().map(Some).chain([None]) {
                self.0.lock().answers.remove(&(ino, name));
            }
        }
        async {}.boxed()
    }

    fn hear_out(&self) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn forget_entirely(&self, closed: Vec<Ino>) -> BoxFuture<'static, ()> {
        closed.into_iter().for_each(|ino| self.closes(ino));
        async {}.boxed()
    }

    fn closes(&self, ino: Ino) {
        let client = self.0.lock().client.upgrade();
        client.filter(|_| self.refers_to(ino)).inspect(|fs| fs.refers(ino));
    }

    fn evict_files(&self) -> BoxFuture<'static, Vec<Ino>> {
        let caches = self.0.lock();
        let (referred, mut eviction) = (caches.referred.clone(), caches.eviction.subscribe());
        async move {
            eviction.wait_for(|it| *it == Eviction::Instant).await.expect("the client owns it");
            referred.into_iter().collect()
        }
        .boxed()
    }

    fn progress(&self) -> u64 {
        let caches = &mut *self.0.lock();
        caches.progress += u64::from(*caches.eviction.borrow() == Eviction::Slow);
        caches.progress
    }

    fn may_lose(&self, _: Vec<Attr>) {}
}
