//! The shared lease that covers the kernel's pages of an open file, and its recall (K3).
//!
//! ```text
//!          obtained           begin_recall             block_reads              end_recall
//!   None ───────────▶ Leased ─────────────▶ Draining ─────────────▶ Blocking ─────────────▶ None
//!    │ ◀── granted ───┘                        ▲
//!    └─────────────── begin_recall ────────────┘
//! ```
//!
//! *Leased* is recorded only for a lease that takes over from the exclusive grant. The metadata
//! cache knows all other leases, so a recall can also begin in *None*.
//!
//! Reads fill the page cache. When the lease is returned, no pages may be cached and none may still
//! arrive, so the pages are dropped in two [`Stage`]s.
//!
//! A write through the page cache can keep one page locked while it waits for the grant. The grant
//! may be waiting for this recall, or for a mount that is in the same state. Both stages therefore
//! skip that page.
//!
//! A read also waits while it would fill a page without the data of a waiting write or of a patch.
//! A waiting read keeps its pages locked, but they hold no data yet, so both stages skip them too.

use std::ops::Range;

use crate::content::shared;

#[derive(Debug, Default)]
pub(crate) struct PageLease {
    state: State,
    /// The number of recalls so far.
    recalls: u64,
    /// The pages that waiting writes may have locked.
    written: Vec<Range<u64>>,
    /// The bytes that the kernel has copied into its pages for writes that are waiting.
    copied: Vec<Range<u64>>,
    /// The pages of waiting reads.
    blocked: Vec<Range<u64>>,
}

/// The parts of a range in which waiting calls have locked some pages.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Unlocked {
    /// The ranges that no waiting call has locked.
    pub(crate) free: Vec<Range<u64>>,
    /// The pages of waiting writes. Such a page is not locked if it has valid data, so it must be
    /// dropped too, but without waiting.
    pub(crate) written: Vec<Range<u64>>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    None,
    /// The monitors recall the lease before another mount changes data that the kernel has cached.
    Leased,
    /// The flag says that the lease was [waived](PageLease::waive) during the recall.
    Recalled(Stage, bool),
}

#[derive(Debug)]
enum Stage {
    /// The kernel is dropping all pages. It waits for pages that are being read, so reads continue
    /// and record their range here. They return the content from before the change that caused the
    /// recall.
    Draining(Range<u64>),
    /// The kernel is dropping the recorded pages. New reads wait until the lease is returned, and
    /// then request it again.
    Blocking,
}

impl PageLease {
    /// Returns true if the kernel may keep its pages when the grant is released.
    pub(crate) fn covers_pages(&self) -> bool {
        matches!(self.state, State::Leased | State::Recalled(_, true))
    }

    /// Returns the number of the running recall, if any. While the number stays the same, the
    /// monitors' view of the file cannot change, because any writer is waiting for this mount.
    pub(crate) fn recall(&self) -> Option<u64> {
        matches!(self.state, State::Recalled(..)).then_some(self.recalls)
    }

    pub(crate) fn recalls(&self) -> u64 {
        self.recalls
    }

    /// Records that the monitors have given us a lease, unless it is being recalled. Returns true
    /// if the file is now leased.
    pub(crate) fn obtained(&mut self) -> bool {
        self.set(self.recall().is_none());
        self.covers_pages()
    }

    /// Records that the exclusive grant has replaced the lease.
    pub(crate) fn granted(&mut self) {
        self.set(false);
    }

    /// Records that no lease is needed, because the kernel drops its caches when the mount ends.
    pub(crate) fn waive(&mut self) {
        self.set(true);
    }

    fn set(&mut self, covers_pages: bool) {
        match &mut self.state {
            State::Recalled(_, is_waived) => *is_waived = covers_pages,
            state => *state = if covers_pages { State::Leased } else { State::None },
        }
    }

    pub(crate) fn begin_recall(&mut self) {
        self.recalls += 1;
        self.state = State::Recalled(Stage::Draining(0..0), false);
    }

    /// Starts the second stage. Returns the range that was read during the first, if any.
    pub(crate) fn block_reads(&mut self) -> Option<Range<u64>> {
        let State::Recalled(stage, _) = &mut self.state else { return None };
        let before = std::mem::replace(stage, Stage::Blocking);
        let Stage::Draining(read) = before else { return None };
        Some(read).filter(|read| !read.is_empty())
    }

    pub(crate) fn end_recall(&mut self) {
        self.state = if self.covers_pages() { State::Leased } else { State::None };
    }

    /// Registers a read into the page cache. Returns `None` if the read must wait.
    pub(crate) fn begin_caching(&mut self, range: &Range<u64>, has_patches: bool) -> Option<()> {
        self.blocked.retain(|other| other != range);
        let is_blocking = matches!(self.state, State::Recalled(Stage::Blocking, _));
        if is_blocking || has_patches || self.is_being_written(range) {
            self.blocked.push(range.clone());
            return None;
        }
        match &mut self.state {
            State::Recalled(Stage::Draining(read), _) if Range::is_empty(read) => {
                *read = range.clone();
            }
            State::Recalled(Stage::Draining(read), _) => {
                *read = read.start.min(range.start)..read.end.max(range.end);
            }
            _ => {}
        }
        Some(())
    }

    pub(crate) fn is_being_written(&self, range: &Range<u64>) -> bool {
        self.copied.iter().any(|copied| !shared(copied, range).is_empty())
    }

    /// Registers a write through the page cache, and the page that it may keep locked, until
    /// [`Self::end_write`].
    pub(crate) fn begin_write(&mut self, bytes: Range<u64>, page: Option<Range<u64>>) {
        self.copied.push(bytes);
        self.written.extend(page);
    }

    pub(crate) fn end_write(&mut self, bytes: &Range<u64>, page: Option<&Range<u64>>) {
        for (all, range) in [(&mut self.copied, Some(bytes)), (&mut self.written, page)] {
            if let Some(at) = all.iter().position(|other| Some(other) == range) {
                all.swap_remove(at);
            }
        }
    }

    /// Returns `None` unless waiting calls have locked some of these pages.
    pub(crate) fn without_waiting(&self, pages: &Range<u64>) -> Option<Unlocked> {
        let is_among = |locked: &&Range<u64>| locked.start < pages.end && pages.start < locked.end;
        let mut waiting = self.blocked.iter().chain(&self.written).filter(is_among).peekable();
        waiting.peek()?;
        let mut left = vec![pages.clone()];
        for locked in waiting {
            let beside = |part: Range<u64>| {
                [part.start..part.end.min(locked.start), part.start.max(locked.end)..part.end]
            };
            left = left.into_iter().flat_map(beside).filter(|part| !part.is_empty()).collect();
        }
        Some(Unlocked {
            free: left,
            written: self.written.iter().filter(is_among).cloned().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recall_records_reads_and_then_blocks_them() {
        let mut lease = PageLease::default();
        lease.begin_recall();
        assert!(!lease.obtained() && lease.begin_caching(&(2..8), false).is_some());
        assert_eq!(lease.block_reads(), Some(2..8));
        assert_eq!(lease.begin_caching(&(4..6), false), None);
        let unlocked = Unlocked { free: vec![2..4, 6..8], written: Vec::new() };
        assert_eq!(lease.without_waiting(&(2..8)), Some(unlocked));
        lease.end_recall();
        assert!(!lease.covers_pages() && lease.obtained());
    }

    #[test]
    fn both_stages_skip_the_page_of_a_write_that_began_before_the_recall() {
        let (mut lease, page) = (PageLease::default(), 4..6);
        lease.begin_write(4..5, Some(page.clone()));
        lease.begin_recall();
        for _stage in 0..2 {
            let unlocked = Unlocked { free: vec![0..4, 6..8], written: vec![page.clone()] };
            assert_eq!(lease.without_waiting(&(0..8)), Some(unlocked));
            assert_eq!(lease.without_waiting(&(6..8)), None);
            lease.block_reads();
        }
        assert_eq!(lease.begin_caching(&page, false), None);
        lease.end_write(&(4..5), Some(&page));
        lease.end_recall();
        assert_eq!(lease.begin_caching(&page, false), Some(()));
        assert_eq!(lease.without_waiting(&(0..8)), None);
    }
}
