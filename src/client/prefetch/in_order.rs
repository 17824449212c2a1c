//! File prefetch for programs that read a large directory in listing order.
//!
//! tar, `grep -r` and most scripts read files in this order. It is unrelated to where the files are
//! stored, and in a large directory a file's [neighbours](super::neighbours) are evicted from the
//! cache before they are read. The client therefore fetches the next files in the listing while the
//! program reads the current one. It fetches as many files as the program has read in a row.

use std::collections::VecDeque;

use okapifs_protocol::types::{FileKind, Ino};
use okapifs_protocol::wire::queries::DirEntry;

/// In a smaller directory, the files are stored close enough together.
const ENTRIES_MIN: usize = 256;
/// The most unread files to remember for one directory. They take 2 MiB.
const FILES_MAX: usize = 1 << 18;
const DIRECTORIES_MAX: usize = 4;
/// The most files to prefetch, and the most that the program may skip.
const WINDOW_MAX: usize = 64;
const WINDOW_MIN: usize = 4;

/// The most recently listed large directories.
#[derive(Debug, Default)]
pub(crate) struct InOrder(VecDeque<Directory>);

#[derive(Debug)]
struct Directory {
    ino: Ino,
    /// The position at which the listing continues. A part may be listed twice.
    listed: u64,
    /// The files that follow the most recently read one.
    files: VecDeque<Ino>,
    /// How many of `files` have been fetched or are being fetched.
    fetched: usize,
    /// The number of files read, minus the number skipped.
    window: usize,
}

impl InOrder {
    /// Records the part of `dir`'s listing that starts at `after`. `end` is true for the last part.
    pub(crate) fn listed(&mut self, dir: Ino, after: u64, entries: &[DirEntry], end: bool) {
        if after == 0 {
            self.0.retain(|one| one.ino != dir);
            if entries.len() >= ENTRIES_MIN || !end {
                let files = VecDeque::new();
                self.0.push_front(Directory { ino: dir, listed: 0, files, fetched: 0, window: 0 });
                self.0.truncate(DIRECTORIES_MAX);
            }
        }
        let Some(one) = self.0.iter_mut().find(|one| one.ino == dir) else { return };
        for entry in entries {
            if entry.kind == FileKind::Regular
                && entry.next > one.listed
                && one.files.len() < FILES_MAX
            {
                one.files.push_back(entry.ino);
                one.listed = entry.next;
            }
        }
    }

    /// Records a read at the start of `file`. Returns the files to prefetch.
    pub(crate) fn read(&mut self, file: Ino) -> Vec<Ino> {
        self.0.iter_mut().find_map(|one| one.read(file)).unwrap_or_default()
    }
}

impl Directory {
    fn read(&mut self, file: Ino) -> Option<Vec<Ino>> {
        let left_out = self.files.iter().take(WINDOW_MAX).position(|next| *next == file)?;
        self.files.drain(..=left_out);
        self.fetched = self.fetched.saturating_sub(left_out + 1);
        self.window = (self.window + 1).saturating_sub(left_out).min(WINDOW_MAX);
        // Fetch half a window at a time, so that the files' extent maps arrive in one reply.
        if self.window < WINDOW_MIN || self.fetched > self.window / 2 {
            return Some(Vec::new());
        }
        let next = self.files.iter().take(self.window).skip(self.fetched);
        let next: Vec<Ino> = next.copied().collect();
        self.fetched += next.len();
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the prefetches for a program that reads the given files from a directory with the
    /// files 0 to 999.
    fn fetched(read: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut order = InOrder::default();
        let entry = |number| DirEntry {
            name: Vec::new(),
            ino: Ino(number),
            kind: FileKind::Regular,
            next: number + 1,
            attr: None,
        };
        for part in [0..100, 50..600, 600..1000] {
            let entries: Vec<DirEntry> = part.clone().map(entry).collect();
            order.listed(Ino(5000), part.start, &entries, part.end == 1000);
        }
        read.flat_map(|file| order.read(Ino(file))).map(|file| file.0).collect()
    }

    #[test]
    fn reading_all_files_in_order_prefetches_each_once() {
        assert_eq!(fetched(0..1000), Vec::from_iter(4..1000));
        assert_eq!(fetched(0..4), [4, 5, 6, 7]);
    }

    #[test]
    fn skipping_files_or_reading_out_of_order_prefetches_nothing() {
        assert_eq!(fetched((0..1000).step_by(2)), [0; 0]);
        assert_eq!(fetched((0..1000).map(|turn| turn * turn % 997)), [0; 0]);
    }
}
