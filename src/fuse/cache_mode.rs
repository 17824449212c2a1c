//! Decides for each open file whether it uses the kernel's page cache or direct I/O.
//!
//! Direct writes (FOPEN_DIRECT_IO) are more than twice as fast, because they arrive a mebibyte at a
//! time and are not copied into pages that are never read. But the kernel does not keep a file's
//! pages coherent with its direct writes. Hence these rules (K6):
//!
//! * A read-only handle is cached. Each `read` checks the attributes first (FUSE_AUTO_INVAL_DATA),
//!   so it sees the new mtime after a direct write through another handle.
//! * But it is direct if the file is likely to grow, and [`super::file_size`] cannot keep the kernel
//!   from showing zeros for the new data. That costs a request for each `read`.
//! * A write-only handle is direct, unless a cached *writer* is open. That writer's mapping may have
//!   dirty pages, which would conflict with the directly written data.
//! * An append handle is direct even then, because the kernel splits cached writes at pages, and
//!   another machine's line could land in between. Only a handle that must be mappable on a kernel
//!   before Linux 6.6 follows the rule above.
//! * A read-write handle is cached, unless a direct writer is open. Then it is direct too, for the
//!   same reason. It can still map the file (FUSE_DIRECT_IO_ALLOW_MMAP).
//! * If any handle may have a mapping, a direct write is answered only after its range has been
//!   invalidated. The kernel drops the pages *before* it sends the write, so a page that is faulted
//!   in meanwhile is stale, and access through a mapping never checks the attributes. (Making such
//!   readers direct would not help, because direct handles can be mapped too.)
//! * An open keeps the pages of an earlier open only if the file's version is unchanged. Any write
//!   that bypassed the pages has created a new version.

use bincode::{Decode, Encode};
use std::fmt;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Instant;

use okapifs_client::PAGE_INVALIDATION_TIMEOUT;
use okapifs_client::fs::{Handle, OpenMode};
use okapifs_client::journal::{Journal, tables};
use okapifs_protocol::types::Ino;

/// Whether an open file goes through the kernel's page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) enum Caching {
    /// Uses the page cache.
    Cached,
    /// Bypasses the page cache.
    Direct,
}

/// A byte range whose pages must be dropped. A length of 0 means up to the end of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StaleRange {
    /// First byte.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
}

/// The state of a file that is being opened.
#[derive(Clone, Copy, Default)]
pub(super) struct FileView {
    /// Its size, as far as this mount knows.
    pub size: u64,
    /// The lower bound of the kernel's size. It falls behind only if another mount extends the file.
    pub lowest: u64,
    /// See [`super::inode_table`].
    pub is_unsteady: bool,
}

/// All files that are open on this mount.
#[derive(Default)]
pub(super) struct OpenFiles {
    journal: Journal,
    files: HashMap<Ino, OpenFile>,
    /// The kernel can map a file through a direct handle (Linux 6.6).
    pub(super) maps_direct: bool,
    /// Files whose pages the kernel is dropping, with the start time and the number of
    /// invalidations in progress.
    dropping: HashMap<Ino, (Instant, u32)>,
}

#[derive(Default)]
struct OpenFile {
    handles: Vec<OpenHandle>,
    /// The size when the first handle was opened.
    first_end: u64,
    /// The thread that has made the latest direct write.
    last_writer: Option<u32>,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
struct OpenHandle {
    handle: Handle,
    mode: OpenMode,
    caching: Caching,
}

#[derive(Encode, Decode)]
struct HandleRow(Ino, OpenHandle);
tables!(CacheModes: u64 => HandleRow);

/// The fingerprint of a journal's table includes this text, and is that of a plain pair.
impl fmt::Debug for HandleRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (&self.0, &self.1).fmt(f)
    }
}

impl OpenFiles {
    pub(super) fn new(journal: &Journal) -> Self {
        Self { journal: journal.clone(), ..Self::default() }
    }

    /// Records a new handle and returns its caching mode.
    pub(super) fn open(
        &mut self,
        ino: Ino,
        (handle, mode): (Handle, OpenMode),
        view: FileView,
    ) -> Caching {
        let new = || OpenFile { first_end: view.size, ..OpenFile::default() };
        let file = self.files.entry(ino).or_insert_with(new);
        // The request may have been resent.
        file.handles.retain(|open| open.handle != handle);
        let may_read_zeros = !mode.write && view.is_unsteady && file.is_likely_to_grow(view);
        let appends = mode.append && mode.write;
        let caching = if (may_read_zeros || appends) && self.maps_direct || appends && !mode.read {
            Caching::Direct
        } else {
            file.caching_of(mode)
        };
        self.journal.put(handle.0, &HandleRow(ino, OpenHandle { handle, mode, caching }));
        file.handles.push(OpenHandle { handle, mode, caching });
        caching
    }

    pub(super) fn inherit(&mut self, is_open: impl Fn(Handle) -> bool) {
        for (_, HandleRow(ino, open)) in self.journal.all::<HandleRow>() {
            match is_open(open.handle) {
                true => self.files.entry(ino).or_default().handles.push(open),
                false => self.close(ino, open.handle),
            }
        }
    }

    /// Removes a closed handle.
    pub(super) fn close(&mut self, ino: Ino, handle: Handle) {
        self.journal.remove::<HandleRow>(handle.0);
        if let Some(file) = self.files.get_mut(&ino) {
            file.handles.retain(|open| open.handle != handle);
            if file.handles.is_empty() {
                self.files.remove(&ino);
            }
        }
    }

    /// Returns true if an invalidation of the file's pages is overdue.
    pub(super) fn has_late_pages(&self, ino: Ino, now: Instant) -> bool {
        let since = self.dropping.get(&ino).map(|(since, _)| now.duration_since(*since));
        since.is_some_and(|since| since >= PAGE_INVALIDATION_TIMEOUT)
    }

    pub(super) fn has_direct_writer(&self, ino: Ino) -> bool {
        self.files.get(&ino).is_some_and(|file| file.has_writer(Caching::Direct))
    }

    /// Call this before a direct write changes the file.
    pub(super) fn writes_directly(&mut self, ino: Ino, thread: u32) {
        self.files.entry(ino).and_modify(|file| file.last_writer = Some(thread));
    }

    /// Returns true if the kernel may still lack the size from a direct write when this thread asks.
    pub(super) fn may_be_growing(&self, ino: Ino, thread: u32) -> bool {
        let writer = self.files.get(&ino).and_then(|file| file.last_writer);
        writer.is_some_and(|writer| writer != thread || writer == 0)
    }

    /// Records that the kernel is starting to drop the pages of these files.
    pub(super) fn drops(&mut self, inos: &[Ino], now: Instant) {
        for ino in inos {
            self.dropping.entry(*ino).or_insert((now, 0)).1 += 1;
        }
    }

    /// Records the end of an invalidation that began with [`Self::drops`].
    pub(super) fn dropped(&mut self, inos: &[Ino]) {
        for ino in inos {
            if let Entry::Occupied(mut entry) = self.dropping.entry(*ino) {
                entry.get_mut().1 -= 1;
                if entry.get().1 == 0 {
                    entry.remove();
                }
            }
        }
    }

    /// Returns the range of pages that a write through `handle` leaves stale. `place` is `None` if
    /// an append did not land at the offset that the kernel assumed. Then the range is the whole
    /// file.
    pub(super) fn stale_after_write(
        &self,
        ino: Ino,
        handle: Handle,
        place: Option<u64>,
        length: u64,
    ) -> Option<StaleRange> {
        let file = self.files.get(&ino)?;
        let writer = file.handles.iter().find(|open| open.handle == handle)?;
        let may_be_mapped = file.handles.iter().any(|open| open.mode.read);
        let range = match place {
            Some(offset) => StaleRange { offset, length },
            None => StaleRange { offset: 0, length: 0 },
        };
        (writer.caching == Caching::Direct && may_be_mapped).then_some(range)
    }

    /// Returns true if a program may have changed this file through a mapping.
    pub(super) fn may_be_mapped_for_writing(&self, ino: Ino) -> bool {
        self.files.get(&ino).is_some_and(OpenFile::may_be_mapped_for_writing)
    }

    /// Returns all files that a program may have changed through a mapping.
    pub(super) fn mappable_for_writing(&self) -> Vec<Ino> {
        let files = self.files.iter().filter(|(_, file)| file.may_be_mapped_for_writing());
        files.map(|(ino, _)| *ino).collect()
    }
}

impl OpenFile {
    fn may_be_mapped_for_writing(&self) -> bool {
        self.any(|open| open.mode.is_mappable())
    }

    fn caching_of(&self, mode: OpenMode) -> Caching {
        let prefers_direct = !mode.read || mode.append || self.has_writer(Caching::Direct);
        if mode.write && prefers_direct && !self.has_writer(Caching::Cached) {
            Caching::Direct
        } else {
            Caching::Cached
        }
    }

    /// Returns true if the file is empty, has a local appender, or has grown through another mount
    /// while it was open here.
    fn is_likely_to_grow(&self, FileView { size, lowest, .. }: FileView) -> bool {
        size == 0 || self.any(|open| open.mode.append) || lowest < size && size != self.first_end
    }

    fn has_writer(&self, caching: Caching) -> bool {
        self.any(|open| open.mode.write && open.caching == caching)
    }

    fn any(&self, is: impl Fn(&OpenHandle) -> bool) -> bool {
        self.handles.iter().any(is)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(7);

    fn mode(text: &str) -> OpenMode {
        OpenMode {
            read: text.contains('r'),
            write: text.contains('w') || text.contains('a'),
            append: text.contains('a'),
            ..OpenMode::default()
        }
    }

    /// Opens one file in all these modes, in this order, with handles 0, 1, …
    fn open_all(modes: &[&str]) -> (OpenFiles, Vec<Caching>) {
        let mut files = OpenFiles::default();
        let caching = (0..)
            .zip(modes)
            .map(|(handle, text)| {
                files.open(FILE, (Handle(handle), mode(text)), FileView::default())
            })
            .collect();
        (files, caching)
    }

    #[test]
    fn writers_are_direct_unless_one_writes_through_the_cache() {
        use Caching::{Cached, Direct};
        for (modes, expected) in [
            (&["w"][..], &[Direct][..]),
            (&["a"], &[Direct]),
            (&["ra"], &[Direct]),
            (&["r", "w"], &[Cached, Direct]),
            (&["w", "r"], &[Direct, Cached]),
            (&["rw", "w", "a", "ra"], &[Cached, Cached, Direct, Cached]),
            (&["w", "rw", "w"], &[Direct, Direct, Direct]),
            (&["r", "rw"], &[Cached, Cached]),
        ] {
            assert_eq!(open_all(modes).1, expected, "{modes:?}");
        }
    }

    #[test]
    fn only_appends_bypass_a_cached_writer() {
        let kinds = ["r", "w", "rw", "a", "ra"];
        for sequence in 0..kinds.len().pow(4) {
            let mut rest = sequence;
            let mut files = OpenFiles::default();
            for step in 0..4 {
                files.open(
                    FILE,
                    (Handle(step), mode(kinds[rest % kinds.len()])),
                    FileView::default(),
                );
                rest /= kinds.len();
                if step == 2 {
                    files.close(FILE, Handle(step - 2));
                }
                let file = &files.files[&FILE];
                let direct = file.any(|open| open.caching == Caching::Direct && !open.mode.append);
                let written = file.any(|open| open.mode.write && open.caching == Caching::Cached);
                assert!(!(direct && written), "sequence {sequence}, step {step}");
            }
        }
    }

    #[test]
    fn a_reader_is_direct_only_if_an_unsteady_file_is_likely_to_grow() {
        use Caching::{Cached, Direct};
        for (first, (lowest, size), is_unsteady, maps_direct, expected) in [
            ("r", (0, 0), true, true, Direct),
            ("a", (10, 10), true, true, Direct),
            ("r", (10, 20), true, true, Direct),
            ("r", (0, 5), true, true, Direct),
            ("r", (0, 10), true, true, Cached),
            ("w", (20, 20), true, true, Cached),
            ("a", (0, 0), false, true, Cached),
            ("a", (0, 0), true, false, Cached),
        ] {
            let mut files = OpenFiles { maps_direct, ..OpenFiles::default() };
            let at_first = FileView { size: 10, lowest: 10, is_unsteady: false };
            files.open(FILE, (Handle(0), mode(first)), at_first);
            let caching =
                files.open(FILE, (Handle(1), mode("r")), FileView { size, lowest, is_unsteady });
            assert_eq!(caching, expected, "{first} {lowest} {size} {is_unsteady} {maps_direct}");
        }
    }

    #[test]
    fn a_direct_reader_does_not_count_as_a_direct_writer() {
        let mut files = OpenFiles { maps_direct: true, ..OpenFiles::default() };
        let empty = FileView { size: 0, lowest: 0, is_unsteady: true };
        assert_eq!(files.open(FILE, (Handle(0), mode("r")), empty), Caching::Direct);
        assert!(!files.has_direct_writer(FILE));
        assert_eq!(files.open(FILE, (Handle(1), mode("rw")), empty), Caching::Cached);
    }

    #[test]
    fn a_mode_ends_with_its_last_handle() {
        let (mut files, _) = open_all(&["w", "w"]);
        files.close(FILE, Handle(0));
        assert_eq!(files.open(FILE, (Handle(2), mode("rw")), FileView::default()), Caching::Direct);
        files.close(FILE, Handle(1));
        files.close(FILE, Handle(2));
        assert!(files.files.is_empty());
        assert_eq!(files.open(FILE, (Handle(3), mode("rw")), FileView::default()), Caching::Cached);
    }

    #[test]
    fn only_direct_writes_beside_possible_mappings_leave_pages_stale() {
        let range = Some(StaleRange { offset: 10, length: 5 });
        let (files, _) = open_all(&["w"]);
        assert_eq!(files.stale_after_write(FILE, Handle(0), Some(10), 5), None);
        let (files, _) = open_all(&["w", "r"]);
        assert_eq!(files.stale_after_write(FILE, Handle(0), Some(10), 5), range);
        let (files, _) = open_all(&["w", "rw"]);
        assert_eq!(files.stale_after_write(FILE, Handle(1), Some(10), 5), range);
        let (files, _) = open_all(&["rw", "r"]);
        assert_eq!(files.stale_after_write(FILE, Handle(0), Some(10), 5), None);
        let (files, _) = open_all(&["a", "r"]);
        let whole = Some(StaleRange { offset: 0, length: 0 });
        assert_eq!(files.stale_after_write(FILE, Handle(0), None, 5), whole);
    }

    #[test]
    fn pages_are_late_until_the_last_invalidation_ends() {
        let (now, mut files) = (Instant::now(), OpenFiles::default());
        for _ in 0..2 {
            files.drops(&[FILE], now);
        }
        files.dropped(&[FILE]);
        assert!(!files.has_late_pages(FILE, now));
        assert!(files.has_late_pages(FILE, now + PAGE_INVALIDATION_TIMEOUT));
        files.dropped(&[FILE]);
        assert!(!files.has_late_pages(FILE, now + PAGE_INVALIDATION_TIMEOUT));
    }
}
