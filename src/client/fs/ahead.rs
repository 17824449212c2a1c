//! Metadata and directories that are asked for before they are needed, for programs that go through many small files. None of it takes
//! anything from a mount that is writing it.

use parking_lot::Mutex;

use super::Fs;
use crate::client::core::misses::Misses;
use crate::client::core::walk::Walk;
use crate::client::read::core::neighbours::{Neighbours, SMALL_FILE_MAX};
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
}

impl Fs {
    /// A program was given a part of a directory.
    pub(super) fn listed(&self, dir: Ino, after: u64, entries: &[DirEntry]) {
        let found = entries.iter().filter(|entry| entry.kind == FileKind::Directory);
        self.ahead.walk.lock().listed(dir, after, found.map(|entry| entry.ino));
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
        if ino.is_past()
            || !self.lacks_small_map(ino)
            || !self.ahead.ranges.lock().are_wanted(first)
        {
            return;
        }
        let lacking =
            (first..first + INODE_RANGE).map(Ino).filter(|ino| self.lacks_small_map(*ino));
        let query = |ino| Query::Map { ino, offset: 0, length: SMALL_FILE_MAX, known: None };
        for answer in self.session.query_all(lacking.map(query).collect()).await {
            if let Ok(Answer::Map(told)) = answer {
                let file = self.files.get(told.attr.ino);
                let mut state = file.state.lock();
                state.used = self.session.monotonic();
                state.learn_map(told);
            }
        }
    }

    /// Only of files under a lease: nobody else holds those.
    fn lacks_small_map(&self, ino: Ino) -> bool {
        let Some(attr) = self.session.cached_attr(ino) else { return false };
        attr.kind == FileKind::Regular
            && (1..=SMALL_FILE_MAX).contains(&attr.size)
            && self
                .files
                .find(ino)
                .is_none_or(|file| file.state.lock().map.first_unknown(&(0..attr.size)).is_some())
    }
}
