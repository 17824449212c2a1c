//! What is asked for before it is needed, for programs that go through many small files. Only what is under a lease is asked for: so it is
//! taken from no mount that is writing it, unless that has begun while the question was on its way.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Fs;
use crate::client::core::misses::Misses;
use crate::client::core::walk::Walk;
use crate::client::files::Files;
use crate::client::read::core::in_order::InOrder;
use crate::client::read::core::neighbours::{Neighbours, SMALL_FILE_MAX};
use crate::client::session::Session;
use crate::client::vital;
use crate::types::limits::INODE_RANGE;
use crate::types::{FileKind, Ino, SessionId};
use crate::wire::queries::{Answer, DirEntry, Query};

/// So many directories are held before anything is removed there.
const HELD_AHEAD_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Ahead {
    names: Mutex<Misses>,
    /// Files that were made together have their numbers from one range.
    ranges: Mutex<Neighbours<u64, 64>>,
    /// Locked before the steps.
    walk: Mutex<Walk>,
    in_order: Mutex<InOrder>,
}

impl Fs {
    /// A program was given a part of a directory.
    pub(super) fn listed(&self, dir: Ino, after: u64, entries: &[DirEntry], end: bool) {
        let found = entries.iter().filter(|entry| entry.kind == FileKind::Directory);
        self.ahead.walk.lock().listed(dir, after, found.map(|entry| entry.ino));
        self.ahead.in_order.lock().listed(dir, after, entries, end);
    }

    /// A directory is about to be asked for. Which others the caller is to ask for with it, for each would wait for the monitors' disks.
    pub(super) fn hold_ahead(&self, session: SessionId) -> Vec<Ino> {
        let (mut walk, now) = (self.ahead.walk.lock(), self.session.monotonic());
        let mut steps = self.session.steps().lock();
        walk.take(HELD_AHEAD_MAX, |parent, dir| {
            // Only under a lease: nobody else holds those.
            steps.is_in_removed_tree(parent)
                && (self.session.cached_attr(dir))
                    .is_some_and(|dir| steps.asks_ahead(&dir, session, now))
        })
    }

    /// A name in that directory was not cached.
    pub(super) async fn list_ahead(&self, dir: Ino) {
        let now = self.session.monotonic();
        // What others are changing would only be recalled.
        let is_kept = !dir.is_past() && !self.session.leases().cache.lock().is_contended(dir, now);
        if !is_kept || !self.session.lists_without_recalls() {
            return;
        }
        let Some(query) = self.ahead.names.lock().missed(dir, now) else { return };
        if let Ok(Answer::Entries { entries, end: false, .. }) = self.session.query(query).await
            && let Some(last) = entries.last()
        {
            self.ahead.names.lock().goes_on(dir, last.next);
        }
    }

    /// That file is about to be read: with its map come those of its neighbours, if they seem to be read, too.
    pub(super) async fn map_ahead(&self, ino: Ino) {
        let first = ino.0 - ino.0 % INODE_RANGE;
        if !ino.is_past()
            && lacks_small_map(&self.session, &self.files, ino)
            && self.ahead.ranges.lock().are_wanted(first)
        {
            fetch_maps(&self.session, &self.files, (first..first + INODE_RANGE).map(Ino)).await;
        }
    }

    /// That file is read at `offset`: those that follow it in the listing are fetched meanwhile, if they seem to be read next.
    pub(super) fn fetch_next_files(&self, ino: Ino, offset: u64) {
        let next = if offset == 0 { self.ahead.in_order.lock().read(ino) } else { Vec::new() };
        if next.is_empty() {
            return;
        }
        let (session, files, reader) =
            (Arc::clone(&self.session), Arc::clone(&self.files), Arc::clone(&self.reader));
        vital::spawn(async move {
            fetch_maps(&session, &files, next.iter().copied()).await;
            let known = next.into_iter().filter_map(|ino| files.find(ino));
            known.for_each(|file| reader.prefetch_small(&file));
        });
    }
}

/// The maps that are lacking of these files, in one request.
async fn fetch_maps(session: &Session, files: &Files, of: impl Iterator<Item = Ino>) {
    let lacking = of.filter(|ino| lacks_small_map(session, files, *ino));
    let query = |ino| Query::Map { ino, offset: 0, length: SMALL_FILE_MAX, known: None };
    let queries: Vec<Query> = lacking.map(query).collect();
    if queries.is_empty() {
        return;
    }
    for answer in session.query_all(queries).await {
        if let Ok(Answer::Map(told)) = answer {
            let file = files.get(told.attr.ino);
            let mut state = file.state.lock();
            state.used = session.monotonic();
            state.learn_map(told);
        }
    }
}

/// Only of files under a lease: nobody else holds those.
fn lacks_small_map(session: &Session, files: &Files, ino: Ino) -> bool {
    let Some(attr) = session.cached_attr(ino) else { return false };
    attr.kind == FileKind::Regular
        && (1..=SMALL_FILE_MAX).contains(&attr.size)
        && files
            .find(ino)
            .is_none_or(|file| file.state.lock().map.first_unknown(&(0..attr.size)).is_some())
}
