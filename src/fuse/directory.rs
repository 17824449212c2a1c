//! Buffers directory listings, so that one large query to the monitors serves many small FUSE
//! replies.
//!
//! The kernel asks for 4 KiB of entries at a time, and the mount fetches [`PORTION`] entries at a
//! time. Each open directory keeps the last batch that it fetched and serves requests from it until
//! it is used up. A position is the offset that the kernel received with the previous entry: 0 is
//! the beginning, 1 is after ".", 2 is after "..", and higher values come from [`DirEntry::next`].
//! A program may therefore seek. A position outside the batch causes a new fetch.
//!
//! Positions have 64 bits, as on other filesystems, and 32-bit programs truncate them. On a mount
//! that supports such programs ([`Numbers::Narrow`]), each open directory assigns small sequential
//! numbers to the positions that it returns.

use std::collections::HashMap;
use std::sync::Arc;

use bincode::{Decode, Encode};
use parking_lot::Mutex;

use super::translate::Numbers;
use okapifs_client::fs::{Fs, Listing, SnapshotHold};
use okapifs_client::journal::{Journal, Table, tables};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};
use okapifs_protocol::wire::queries::DirEntry;

/// Entries fetched at a time.
const PORTION: u32 = 1024;

/// Offsets of "." and "..", and of the first real entry.
const BEGINNING: u64 = 0;
const AFTER_DOT: u64 = 1;
const AFTER_DOTS: u64 = 2;

/// A directory with this many numbered positions discards them when it is next read from the
/// beginning.
const NUMBERED_MAX: usize = 100_000;

/// The open directories, indexed by FUSE file handle.
pub(super) struct Directories {
    numbers: Numbers,
    journal: Journal,
    open: Mutex<HashMap<u64, Arc<tokio::sync::Mutex<Directory>>>>,
}

#[derive(Debug, Encode, Decode)]
struct Opened(Ino);

/// The positions that one reply has numbered, by handle and first number.
#[derive(Debug, Encode, Decode)]
struct Positions(Vec<u64>);

tables! {
    Directories: u64 => Opened,
    Positions: (u64, u64) => Positions,
}

impl Directories {
    pub(super) fn new(numbers: Numbers, journal: &Journal) -> Self {
        Self { numbers, journal: journal.clone(), open: Mutex::default() }
    }

    /// Opens a directory under this handle.
    pub(super) fn open(&self, number: u64, ino: Ino, snapshot: Option<SnapshotHold>) {
        self.journal.put(number, &Opened(ino));
        let directory = Directory::new(ino, self.numbers, snapshot);
        self.open.lock().insert(number, Arc::new(directory.into()));
    }

    /// Passes the entries after `offset` to `add`, until `add` reports that the reply is full or
    /// the batch ends. Passes no entries only at the end of the directory.
    pub(super) async fn read(
        &self,
        fs: &Fs,
        number: u64,
        offset: u64,
        with_attrs: bool,
        mut add: impl FnMut(&Row<'_>) -> bool,
    ) -> Result<(), Errno> {
        let directory = self.get(number)?;
        let mut directory = directory.lock().await;
        let offset = directory.places.find(offset);
        directory.fetch(fs, offset, with_attrs).await?;
        let mut places = std::mem::take(&mut directory.places);
        let first = places.numbered().len();
        directory.serve(fs.root(), offset, |row| {
            places.tell(row.next, |next| add(&Row { next, ..*row }))
        });
        if let new @ [_, ..] = &places.numbered()[first..] {
            self.journal.update(|rows| {
                if first == 0 {
                    rows.remove_groups(Table::Positions, number..=number);
                }
                rows.put((number, first as u64), &Positions(new.to_vec()));
            });
        }
        directory.places = places;
        Ok(())
    }

    fn get(&self, number: u64) -> Result<Arc<tokio::sync::Mutex<Directory>>, Errno> {
        self.open.lock().get(&number).cloned().ok_or(Errno::BadHandle)
    }

    pub(super) fn inherit(&self, fs: &Fs) {
        let mut positions: HashMap<u64, Vec<u64>> = HashMap::new();
        for ((number, _), Positions(more)) in self.journal.all() {
            positions.entry(number).or_default().extend(more);
        }
        for (number, Opened(ino)) in self.journal.all() {
            let mut directory = Directory::new(ino, self.numbers, fs.hold_snapshot(ino));
            directory.places = positions.remove(&number).map_or(directory.places, Places::Numbered);
            self.open.lock().insert(number, Arc::new(directory.into()));
        }
    }

    /// Closes a directory handle.
    pub(super) fn close(&self, number: u64) {
        self.open.lock().remove(&number);
        self.journal.update(|rows| {
            rows.remove::<Opened>(number);
            rows.remove_groups(Table::Positions, number..=number);
        });
    }
}

/// An open directory and the last batch of entries fetched from it.
struct Directory {
    ino: Ino,
    portion: Option<Portion>,
    places: Places,
    _snapshot: Option<SnapshotHold>,
}

/// How positions are presented to the kernel.
#[derive(Default)]
enum Places {
    /// Unchanged.
    #[default]
    Whole,
    /// As sequential numbers, starting after [`AFTER_DOTS`].
    Numbered(Vec<u64>),
}

impl Places {
    fn numbered(&self) -> &[u64] {
        match self {
            Self::Whole => &[],
            Self::Numbered(known) => known,
        }
    }

    /// Returns the position for an offset from the kernel, or the end if that offset was never
    /// issued.
    fn find(&mut self, told: u64) -> u64 {
        let Self::Numbered(known) = self else { return told };
        if told == BEGINNING && known.len() >= NUMBERED_MAX {
            known.clear();
        }
        let Some(number) = told.checked_sub(AFTER_DOTS + 1) else { return told };
        let position = usize::try_from(number).ok().and_then(|number| known.get(number));
        position.copied().unwrap_or(u64::MAX)
    }

    /// Passes the kernel's offset for `position` to `add`. Returns true if `add` found the reply
    /// full.
    fn tell(&mut self, position: u64, add: impl FnOnce(u64) -> bool) -> bool {
        match self {
            Self::Numbered(known) if position > AFTER_DOTS => {
                let is_full = add(AFTER_DOTS + 1 + known.len() as u64);
                if !is_full {
                    known.push(position);
                }
                is_full
            }
            _ => add(position),
        }
    }
}

struct Portion {
    /// The position at which the batch starts.
    after: u64,
    /// Whether the entries have their attributes.
    with_attrs: bool,
    /// See [`Fs::listing_generation`].
    generation: u64,
    listing: Listing,
}

/// A directory entry as it is sent to the kernel.
#[derive(Clone, Copy)]
pub(super) struct Row<'a> {
    /// The directory.
    pub dir: Ino,
    /// Its inode.
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// Its name.
    pub name: &'a [u8],
    /// The position at which to continue after this entry.
    pub next: u64,
    /// Its attributes. Always `None` for "." and "..".
    pub attr: Option<&'a Attr>,
    /// The entries that follow it in the batch.
    pub rest: &'a [DirEntry],
}

impl Directory {
    fn new(ino: Ino, numbers: Numbers, snapshot: Option<SnapshotHold>) -> Self {
        let places = match numbers {
            Numbers::Whole => Places::Whole,
            Numbers::Narrow => Places::Numbered(Vec::new()),
        };
        Self { ino, portion: None, places, _snapshot: snapshot }
    }

    /// Fetches a batch unless the current one covers `offset`. Reading from the beginning always
    /// fetches a new batch.
    async fn fetch(&mut self, fs: &Fs, offset: u64, with_attrs: bool) -> Result<(), Errno> {
        let after = portion_offset(offset);
        let generation = fs.listing_generation(self.ino);
        self.portion.take_if(|portion| portion.generation != generation);
        if offset == BEGINNING || !self.has(after, with_attrs) {
            let listing = fs.readdir(self.ino, after, PORTION, with_attrs).await?;
            self.portion = Some(Portion { after, with_attrs, generation, listing });
        }
        Ok(())
    }

    /// Returns true if the current batch can serve a read that starts at `after`.
    fn has(&self, after: u64, with_attrs: bool) -> bool {
        self.portion.as_ref().is_some_and(|portion| {
            (portion.with_attrs || !with_attrs)
                && portion
                    .entries_after(after)
                    .is_some_and(|entries| !entries.is_empty() || portion.listing.end)
        })
    }

    fn serve(&self, root: Ino, offset: u64, mut add: impl FnMut(&Row<'_>) -> bool) {
        let Some(portion) = &self.portion else { return };
        let entries = portion.entries_after(portion_offset(offset)).unwrap_or_default();
        let parent = if self.ino == root { root } else { portion.listing.parent };
        let dot = |ino, name, next| {
            let (dir, kind, attr) = (self.ino, FileKind::Directory, None);
            Row { dir, ino, kind, name, next, attr, rest: entries }
        };
        let dots = [dot(self.ino, b".", AFTER_DOT), dot(parent, b"..", AFTER_DOTS)];
        let dots_passed = usize::try_from(offset).map_or(dots.len(), |dot| dot.min(dots.len()));
        let mut rows = dots.into_iter().skip(dots_passed).chain(
            (1..).zip(entries).map(|(end, entry)| Row::entry(self.ino, entry, &entries[end..])),
        );
        let _full = rows.any(|row| add(&row));
    }
}

impl Portion {
    /// Returns the entries after a position, or `None` if the position is not in this batch.
    fn entries_after(&self, after: u64) -> Option<&[DirEntry]> {
        let entries = &self.listing.entries;
        if after == self.after {
            return Some(entries);
        }
        let before = entries.iter().position(|entry| entry.next == after)?;
        Some(&entries[before + 1..])
    }
}

impl<'a> Row<'a> {
    /// Returns true for "." and "..".
    pub(super) fn is_dot(&self) -> bool {
        matches!(self.name, b"." | b"..")
    }

    fn entry(dir: Ino, entry: &'a DirEntry, rest: &'a [DirEntry]) -> Self {
        Self {
            dir,
            ino: entry.ino,
            kind: entry.kind,
            name: &entry.name,
            next: entry.next,
            attr: entry.attr.as_ref(),
            rest,
        }
    }
}

/// Converts a kernel offset to a position for `Fs`, whose listings do not include "." and "..".
fn portion_offset(offset: u64) -> u64 {
    if offset <= AFTER_DOTS { BEGINNING } else { offset }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: Ino = Ino(3);
    const PARENT: Ino = Ino(9);

    fn entry(number: u64) -> DirEntry {
        DirEntry {
            name: format!("file-{number}").into_bytes(),
            ino: Ino(100 + number),
            kind: FileKind::Regular,
            next: 1000 + number,
            attr: None,
        }
    }

    /// A directory that has fetched entries `range` of `count`.
    fn fetched(range: std::ops::Range<u64>, count: u64) -> Directory {
        let after = if range.start == 0 { 0 } else { 1000 + range.start - 1 };
        let listing = Listing {
            parent: PARENT,
            end: range.end == count,
            entries: range.map(entry).collect(),
        };
        let portion = Some(Portion { after, with_attrs: false, generation: 0, listing });
        Directory { ino: Ino(5), portion, places: Places::Whole, _snapshot: None }
    }

    /// Returns the contents of a reply that has space for `room` entries.
    fn served(directory: &Directory, offset: u64, room: usize) -> Vec<(String, u64)> {
        let mut rows = Vec::new();
        directory.serve(ROOT, offset, |row| {
            if rows.len() == room {
                return true;
            }
            rows.push((String::from_utf8_lossy(row.name).into_owned(), row.next));
            false
        });
        rows
    }

    #[test]
    fn small_replies_together_show_every_entry_once() {
        let directory = fetched(0..10, 10);
        for room in 1..=13 {
            let mut offset = 0;
            let mut names = Vec::new();
            loop {
                assert!(directory.has(portion_offset(offset), false));
                let rows = served(&directory, offset, room);
                let Some((_, next)) = rows.last() else { break };
                offset = *next;
                names.extend(rows.into_iter().map(|(name, _)| name));
            }
            let mut expected = vec![".".to_owned(), "..".to_owned()];
            expected.extend((0..10).map(|number| format!("file-{number}")));
            assert_eq!(names, expected, "room for {room}");
        }
    }

    #[test]
    fn a_used_up_portion_is_followed_by_another() {
        let first = fetched(0..4, 10);
        assert!(first.has(1002, false) && !first.has(1003, false) && !first.has(77, false));
        let second = fetched(4..10, 10);
        assert!(second.has(1003, false) && second.has(1009, false));
        assert_eq!(served(&second, 1003, 1), [("file-4".to_owned(), 1004)]);
        assert_eq!(served(&second, 1009, 1), []);
    }

    #[test]
    fn attributes_that_were_not_fetched_are_fetched() {
        let mut directory = fetched(0..4, 10);
        assert!(!directory.has(0, true));
        directory.portion.as_mut().unwrap().with_attrs = true;
        assert!(directory.has(0, true) && directory.has(0, false));
    }

    #[test]
    fn numbered_positions_lead_back() {
        let mut places = Places::Numbered(Vec::new());
        let mut told = Vec::new();
        for position in [1, 2, 1 << 40, 1 << 50] {
            assert!(!places.tell(position, |number| {
                told.push(number);
                false
            }));
        }
        assert!(places.tell(1 << 60, |number| number == 5), "no room");
        assert_eq!(told, [1, 2, 3, 4]);
        let found = [0, 1, 2, 3, 4, 5].map(|number| places.find(number));
        assert_eq!(found, [0, 1, 2, 1 << 40, 1 << 50, u64::MAX]);
        assert_eq!(Places::Whole.find(1 << 40), 1 << 40);
    }

    #[test]
    fn an_empty_directory_has_two_entries() {
        let directory = fetched(0..0, 0);
        assert_eq!(served(&directory, 0, 9), [(".".to_owned(), 1), ("..".to_owned(), 2)]);
        assert!(directory.has(portion_offset(2), false));
        assert_eq!(served(&directory, 2, 9), []);
    }

    #[test]
    fn the_root_of_a_mount_is_its_own_parent() {
        let mut directory = fetched(0..0, 0);
        let parent = |directory: &Directory| {
            let mut parent = None;
            directory.serve(ROOT, 1, |row| {
                parent = Some(row.ino);
                false
            });
            parent
        };
        assert_eq!(parent(&directory), Some(PARENT));
        directory.ino = ROOT;
        assert_eq!(parent(&directory), Some(ROOT));
    }

    #[test]
    fn open_directories_are_told_apart() {
        let directories = Directories::new(Numbers::Whole, &Journal::default());
        let (one, two) = (2, 4);
        directories.open(one, Ino(1), None);
        directories.open(two, Ino(1), None);
        directories.close(one);
        assert_eq!(directories.get(one).err(), Some(Errno::BadHandle));
        assert!(directories.get(two).is_ok());
    }
}
