//! Feeds the predictors for programs that scan many small files, and acts on them.
//!
//! Only inodes under a lease or in a snapshot are prefetched. A prefetch therefore never recalls a
//! grant from a writing mount, unless the writing began while the request was in flight.

use std::sync::Arc;

use super::in_order::InOrder;
use super::misses::Misses;
use super::neighbours::{Neighbours, SMALL_FILE_MAX};
use super::walk::Walk;
use crate::files::Files;
use crate::fs::Fs;
use crate::mutex::{Mutex, rank};
use crate::session::Session;
use crate::session::queries::Writers;
use okapifs_protocol::types::limits::INODE_RANGE;
use okapifs_protocol::types::{FileKind, Ino, SessionId};
use okapifs_protocol::wire::queries::{Answer, DirEntry, Query};
use okapifs_runtime::task;

/// The maximum number of directory delegations to request ahead of any removal in them.
const DELEGATIONS_AHEAD_MAX: usize = 32;

#[derive(Default)]
pub(crate) struct Ahead {
    names: Mutex<Misses>,
    /// Files that were created together have inode numbers from the same range.
    ranges: Mutex<Neighbours<u64, 64>>,
    /// Lock this before the list of deferred operations.
    walk: Mutex<Walk, { rank::WALK }>,
    in_order: Mutex<InOrder>,
}

impl Fs {
    /// Records that a program has listed part of a directory.
    pub(crate) fn listed(&self, dir: Ino, after: u64, entries: &[DirEntry], end: bool) {
        let found = entries.iter().filter(|entry| entry.kind == FileKind::Directory);
        self.ahead.walk.lock().listed(dir, after, found.map(|entry| entry.ino));
        self.ahead.in_order.lock().listed(dir, after, entries, end);
    }

    /// Returns further directories to add to a delegation request. A separate request for each
    /// would wait for the monitors' disks every time.
    pub(crate) fn delegations_ahead(&self, session: SessionId) -> Vec<Ino> {
        let (mut walk, now) = (self.ahead.walk.lock(), self.session.monotonic());
        let mut deferred = self.session.deferred.lock();
        walk.take(DELEGATIONS_AHEAD_MAX, |parent, dir| {
            // Only directories under a lease, because no other mount has those delegated.
            deferred.is_in_removed_tree(parent)
                && (self.session.cached_attr(dir))
                    .is_some_and(|dir| deferred.asks_ahead(&dir, session, now))
        })
    }

    /// Called after a lookup missed the cache. Prefetches the directory's entries if that seems
    /// useful.
    pub(crate) async fn list_ahead(&self, dir: Ino) {
        let now = self.session.monotonic();
        // Entries that other mounts are changing would only be recalled again.
        let is_kept = !dir.is_past() && !self.session.leases.cache.lock().is_contended(dir, now);
        if !is_kept {
            return;
        }
        let Some(query) = self.ahead.names.lock().missed(dir, now) else { return };
        if let Ok(Answer::Entries { entries, end: false, .. }) = self.session.query(query).await
            && let Some(last) = entries.last()
        {
            self.ahead.names.lock().goes_on(dir, last.next);
        }
    }

    /// Called before a read. Fetches the maps of the file and its neighbours together, if the
    /// neighbours seem to be read too.
    pub(crate) async fn map_ahead(&self, ino: Ino) {
        if !lacks_small_map(&self.session, &self.files, ino) {
            return;
        }
        let shown = self.session.past.shown(ino);
        let Ino(real) = shown.map_or(ino, |shown| shown.ino);
        let first = real - real % INODE_RANGE;
        if self.ahead.ranges.lock().are_wanted(first) {
            let known_as = |real| shown.map_or(Ino(real), |shown| shown.other(Ino(real)).number());
            fetch_maps(&self.session, &self.files, (first..first + INODE_RANGE).map(known_as))
                .await;
        }
    }

    /// Called for a read at `offset`. Prefetches the next files in the listing in the background,
    /// if the program seems to read in that order.
    pub(crate) fn fetch_next_files(&self, ino: Ino, offset: u64) {
        let next = if offset == 0 { self.ahead.in_order.lock().read(ino) } else { Vec::new() };
        if next.is_empty() {
            return;
        }
        let (session, files, reader) =
            (Arc::clone(&self.session), Arc::clone(&self.files), Arc::clone(&self.reader));
        task::spawn(async move {
            fetch_maps(&session, &files, next.iter().copied()).await;
            let known = next.into_iter().filter_map(|ino| files.find(ino));
            known.for_each(|file| reader.prefetch_small(&file));
        });
    }
}

/// Fetches the missing maps of these files in one request.
async fn fetch_maps(session: &Session, files: &Files, of: impl Iterator<Item = Ino>) {
    let lacking = of.filter(|ino| lacks_small_map(session, files, *ino));
    let query = |ino| Query::Map { ino, offset: 0, length: SMALL_FILE_MAX, known: None };
    let queries: Vec<Query> = lacking.map(query).collect();
    if queries.is_empty() {
        return;
    }
    for answer in session.query_all(Writers::Recall, queries).await {
        if let Ok(Answer::Map(told)) = answer {
            let file = files.get(told.attr.ino);
            let mut state = file.change();
            state.used = session.monotonic();
            state.learn_map(told);
        }
    }
}

/// Returns true for a small file whose map is not cached. Only files under a lease count, because
/// no other mount holds their grant.
fn lacks_small_map(session: &Session, files: &Files, ino: Ino) -> bool {
    let Some(attr) = session.cached_attr(ino) else { return false };
    attr.kind == FileKind::Regular
        && (1..=SMALL_FILE_MAX).contains(&attr.size)
        && files
            .find(ino)
            .is_none_or(|file| file.state().map.first_unknown(&(0..attr.size)).is_some())
}
