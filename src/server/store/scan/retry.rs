//! Tries again to read the parts of the disk that failed earlier, because the error may have
//! passed.
//!
//! A retry never repeats a step of the scan, which would delete indexed shards as duplicates. It
//! only removes damage marks and adds missing index entries. Puts and deletions run meanwhile, so
//! it reads each head under the shard's lock.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;

use super::{entry, id_of, large, packed};
use crate::store::deletion::Stray;
use crate::store::index::{Condition, Entry, Place, Record};
use crate::store::packs::{self, PACKS};
use crate::store::segment::{self, ImageState};
use crate::store::{Store, files};
use okapifs_protocol::wire::shards::{ShardId, Verdict};
use okapifs_runtime::disk::{Access, DiskFile, is_read_only};

/// Work that a disk error has interrupted. A listing sorts before the work that it adds.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::store) enum Retry {
    /// Lists the pack segments.
    Packs,
    Segment(u32),
    /// Lists a directory of large shards, or the quarantine.
    Directory(String),
    /// Reads the head of a large shard, which may be in quarantine.
    File(ShardId),
    /// Verifies a shard that is marked as damaged.
    Mark(ShardId),
    /// Marks the image of a failed append as dead.
    Undo(Record),
}

/// The waiting retries, which are attempted in rounds.
#[derive(Default)]
pub(in crate::store) struct Retries {
    waiting: BTreeSet<Retry>,
    /// The latest attempt of the present round.
    cursor: Option<Retry>,
    has_news: bool,
}

impl Store {
    pub(in crate::store) fn retry_later(&self, retry: Retry) {
        self.activity.lock().errors += 1;
        let mut retries = self.retries.lock();
        retries.has_news |= retries.waiting.insert(retry);
    }

    /// Returns true if a read error may hide shards that are not in the index.
    pub(in crate::store) fn has_unread_parts(&self) -> bool {
        let retries = self.retries.lock();
        let mut first = retries.waiting.first().into_iter().chain(&retries.cursor);
        first.any(|retry| !matches!(retry, Retry::Mark(_) | Retry::Undo(_)))
    }

    /// Returns true if a retry was added or has succeeded since the last call.
    pub(crate) fn take_retry_news(&self) -> bool {
        std::mem::take(&mut self.retries.lock().has_news)
    }

    /// Attempts the next retry of a round. Returns false at the end of the round. The scan must
    /// have ended, and only one thread may call this.
    pub(crate) fn retry_next(&self) -> bool {
        let retry = {
            let mut retries = self.retries.lock();
            let after = retries.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
            retries.cursor = retries.waiting.range((after, Bound::Unbounded)).next().cloned();
            let Some(retry) = retries.cursor.clone() else { return false };
            // Remove it first, because another thread may need it again during the attempt.
            retries.waiting.remove(&retry);
            retry
        };
        let is_done = self.attempt(&retry).unwrap_or_else(|error| {
            log::debug!("{retry:?} has failed again: {error}");
            error.kind() == io::ErrorKind::NotFound
        });
        let mut retries = self.retries.lock();
        retries.has_news |= is_done;
        retries.waiting.extend((!is_done).then_some(retry));
        true
    }

    /// Returns true if nothing is left to do.
    fn attempt(&self, retry: &Retry) -> io::Result<bool> {
        match retry {
            Retry::Packs => {
                let mut numbers = packed::numbers(&self.disk.list(PACKS)?);
                numbers.retain(|number| !self.packs.has_tally(*number));
                self.retries.lock().waiting.extend(numbers.into_iter().map(Retry::Segment));
                Ok(true)
            }
            Retry::Segment(number) => self.rescan_segment(*number),
            Retry::Directory(dir) => {
                let items = self.disk.list(dir)?;
                let ids = items.iter().filter_map(|item| files::parse_name(&item.name));
                self.retries.lock().waiting.extend(ids.map(Retry::File));
                Ok(true)
            }
            Retry::File(id) => self.rescan_file(*id).map(|()| true),
            Retry::Mark(id) => {
                Ok(matches!(self.verify(*id, false), Verdict::Present { .. } | Verdict::Missing))
            }
            Retry::Undo(record) => Ok(!self.packs.mark_dead(vec![*record]).is_empty()),
        }
    }

    fn rescan_segment(&self, number: u32) -> io::Result<bool> {
        let file = self.disk.open(&packs::path(number), Access::Cached)?;
        // Only durable images may be reported.
        file.forget_pages(0)?;
        let contents = segment::scan(&*file, false)?;
        for image in contents.images.iter().filter(|image| !image.may_be_embedded) {
            let record = image.record(number);
            self.packs.confirm(record);
            if matches!(image.state, ImageState::Whole(_))
                && image.header.ident.cluster == self.cluster
            {
                self.rescan_record(&*file, id_of(&image.header), record)?;
            }
        }
        Ok(!contents.is_partly_unread)
    }

    fn rescan_record(&self, file: &dyn DiskFile, id: ShardId, record: Record) -> io::Result<()> {
        let _guard = self.shard_locks.take(vec![id]);
        let known = self.index.read().get_any(id);
        match known {
            Some(known) if known.place == Place::Pack(record) => {}
            Some(_) => self.add_stray(id, Stray::Pack(record)),
            // The shard may have been deleted since the segment was read.
            None => {
                let head = files::read_head(file, record.offset.into())?;
                if let Some(head) = head.ok().filter(|head| !head.header.dead) {
                    self.add_regained(id, entry(&head.header, Place::Pack(record)));
                }
            }
        }
        Ok(())
    }

    fn rescan_file(&self, id: ShardId) -> io::Result<()> {
        let _guard = self.shard_locks.take(vec![id]);
        let known = self.index.read().get_any(id);
        match known {
            None => large::take_back(self, id)?,
            Some(_) => self.add_stray(id, Stray::Quarantine),
        }
        let examined = large::open_by_name(self, id)?;
        match self.files.sync_name(id) {
            Err(error) if is_read_only(&error) => {}
            synced => synced?,
        }
        match (known, examined) {
            (None, Ok(entry)) => self.add_regained(id, entry),
            (Some(known), _) if known.is_file() => {}
            _ => self.add_stray(id, Stray::File),
        }
        Ok(())
    }

    fn add_regained(&self, id: ShardId, entry: Entry) {
        self.index.write().insert(id, entry);
        self.note_regained(id);
    }

    /// Removes the damage mark of a shard that has proved intact.
    pub(in crate::store) fn unmark(&self, id: ShardId, seen: Entry) {
        let before = self.index.write().mark(id, seen, Condition::Whole);
        if before == Some(Condition::Damaged) {
            self.note_regained(id);
        }
    }

    fn note_regained(&self, id: ShardId) {
        log::info!("shard {} of stripe {} is readable again", id.index, id.stripe);
        self.regained.lock().push(id);
    }

    /// Returns the shards that have become readable again, once [`Self::take_lost`] has returned
    /// their loss. In the other order, the monitors would keep counting them as lost.
    pub(crate) fn take_regained(&self) -> Vec<ShardId> {
        let lost = self.lost.lock();
        if lost.is_empty() { std::mem::take(&mut self.regained.lock()) } else { Vec::new() }
    }
}
