//! Which files a program will read next that goes through a large directory in the order of its listing.
//!
//! tar, `grep -r` and most scripts do. That order has nothing to do with where the files lie, and of a large directory the
//! [neighbours](super::neighbours) of a file have left the cache before it is their turn. So the next files of the listing are
//! fetched while the program reads this one: as many as it has read in a row.

use std::collections::VecDeque;

use crate::types::{FileKind, Ino};
use crate::wire::queries::DirEntry;

/// The files of a smaller directory are near enough to one another.
const ENTRIES_MIN: usize = 256;
/// Of one directory, so many that have not been read are remembered: 2 MiB.
const FILES_MAX: usize = 1 << 18;
const DIRECTORIES_MAX: usize = 4;
/// So many files are fetched ahead at most, and so many may be left out.
const WINDOW_MAX: usize = 64;
const WINDOW_MIN: usize = 4;

/// The large directories that were listed last.
#[derive(Debug, Default)]
pub(crate) struct InOrder(VecDeque<Directory>);

#[derive(Debug)]
struct Directory {
    ino: Ino,
    /// Where its listing goes on. A part may be listed twice.
    listed: u64,
    /// Those after the one that was read last.
    files: VecDeque<Ino>,
    /// So many of them are being fetched, or have been.
    fetched: usize,
    /// Files that were read, less those that were left out.
    window: usize,
}

impl InOrder {
    /// That is the part of `dir`'s listing that begins `after`; `end`: the last.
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

    /// The beginning of that file is being read. Which files to fetch.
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
        // Half a window at a time, so that their maps come in one answer.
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

    /// What is fetched for who reads these of a directory with the files 0 to 999.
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
    fn each_file_is_fetched_once_for_who_reads_them_all() {
        assert_eq!(fetched(0..1000), Vec::from_iter(4..1000));
        assert_eq!(fetched(0..4), [4, 5, 6, 7]);
    }

    #[test]
    fn nothing_is_fetched_for_who_picks_files_or_has_another_order() {
        assert_eq!(fetched((0..1000).step_by(2)), [0; 0]);
        assert_eq!(fetched((0..1000).map(|turn| turn * turn % 997)), [0; 0]);
    }
}
