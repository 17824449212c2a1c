//! Keeps track of all files that programs may have mapped for writing.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Files;
use crate::file::File;
use crate::leases::{Leases, Stale};
use okapifs_runtime::sometimes;

/// Whether the mount is about to park its journal, and needs the kernel's pages in it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Parking {
    #[default]
    No,
    /// It parks a copy for sync(2), and goes on.
    Copy,
    /// It ends, so its patches may exceed the memory budget.
    Final,
}

/// Ends its kind of parking when it is dropped.
pub(crate) struct ParkingGuard<'a>(&'a Files, Parking);

impl Drop for ParkingGuard<'_> {
    fn drop(&mut self) {
        self.0.parking.send_modify(|it| *it = if *it == self.1 { Parking::No } else { *it });
    }
}

impl Files {
    pub(crate) fn begin_parking(&self, kind: Parking) -> ParkingGuard<'_> {
        self.parking.send_modify(|it| *it = kind.max(*it));
        ParkingGuard(self, kind)
    }

    pub(crate) async fn when_parking(&self, at_least: Parking) {
        drop(self.parking.subscribe().wait_for(|parking| *parking >= at_least).await);
    }

    /// Runs a step of a write-back. Returns `None` instead of waiting while the mount is parking.
    pub(crate) async fn unless_parking<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = step => return Some(done),
            () = self.when_parking(Parking::Copy) => {}
        }
        sometimes!("a page is taken without the cluster");
        None
    }

    /// Waits until the files that have patches now have none.
    pub(crate) async fn when_merged(&self) {
        for file in self.patched() {
            file.when_merged().await;
        }
    }

    /// Returns the number of blocks that wait to be merged.
    pub(crate) fn patch_count(&self) -> usize {
        let count = |file: &Arc<File>| Some(file.state().pages.as_ref()?.patches().len());
        self.patched().iter().filter_map(count).sum()
    }

    pub(crate) fn patched(&self) -> Vec<Arc<File>> {
        self.merging.lock().values().cloned().collect()
    }

    /// Drops old content that pages were based on. Also drops the older checksums of pages, if more
    /// than `limit` groups of them are recent.
    pub(super) fn age_pages(&self, leases: &Leases, limit: usize) {
        let open = self.all_open();
        let mappable = open.iter().filter(|open| open.mode.is_mappable());
        let files = BTreeMap::from_iter(mappable.map(|open| (open.file.ino, &open.file)));
        for file in files.values() {
            file.change().pages.iter_mut().for_each(|pages| pages.history.age());
        }
        let recent = |file: &&Arc<File>| Some(file.state().pages.as_ref()?.recent_groups());
        if files.values().filter_map(recent).sum::<usize>() <= limit {
            return;
        }
        let must_drop = |file: &&Arc<File>| file.change().pages.as_mut().is_some_and(|it| it.age());
        let stale = files.into_values().filter(must_drop).map(|file| Stale::all_pages(file.ino));
        drop(leases.forget_changed(stale.collect()));
    }
}
