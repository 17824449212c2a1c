//! Remembers what the kernel's pages of a file were based on, while programs may map it for writing.
//!
//! The kernel writes back whole pages, and does not say which bytes a program has changed. A page
//! may be stored whole only while the file is *exact*: nothing has changed it behind the kernel's
//! back. Otherwise the page becomes a [`Patch`], which needs its *base*, the content that the kernel
//! last read or wrote. A checksum of each block identifies that content.
//!
//! Pages outlive their lease after a timeout, a crash or a pause, so nothing here relies on leases.
//! The journal has everything except the [`History`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use bincode::{Decode, Encode};
use bytes::Bytes;

use super::history::History;
use super::patch::{Base, Patch};
use crate::content::{BLOCK64, block_start};
use crate::journal::{Journal, Rows, Table, tables};
use crate::write::core::buffer::WriteBuffer;
use crate::write::core::replay::{DIRTY, Replay};
use okapifs_protocol::codec::checksum::crc32c;
use okapifs_protocol::types::{DataVersion, Errno, Ino};

pub(crate) const BLOCK: usize = BLOCK64 as usize;
/// The number of checksums that are stored together.
const GROUP: usize = 64;
const GROUP_BYTES: u64 = GROUP as u64 * BLOCK64;

static ZEROS_SUM: LazyLock<u32> = LazyLock::new(|| checksum(&[]));

/// How written bytes relate to the kernel's pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// They bypass the pages.
    Direct,
    /// The kernel has copied them into the pages.
    Cached,
    /// They are pages that a program has changed through a mapping.
    WriteBack,
}

/// How the file has changed since it became mappable.
#[derive(Clone, Copy, PartialEq, Debug, Default, Encode, Decode)]
pub(crate) struct Provenance {
    /// A version that only this mount has changed since, or zero if none is known yet.
    version: DataVersion,
    /// Another mount has changed the file.
    is_foreign: bool,
    /// A direct write has changed the file.
    is_bypassed: bool,
}

/// The checksums of a group of blocks. Zero stands for an unknown one.
#[derive(Debug, Encode, Decode)]
struct Sums([u32; GROUP]);

/// A block that this mount's programs see in place of the file's.
#[derive(Debug, Encode, Decode)]
struct Private(Vec<u8>);

tables! {
    Provenances: Ino => Provenance,
    PageSums: (u64, u64) => Sums,
    Patches: (u64, u64) => Patch,
    PrivatePages: (u64, u64) => Private,
}

/// The keys of all maps are file offsets.
#[derive(Debug)]
pub(crate) struct Pages {
    ino: Ino,
    journal: Journal,
    /// The number of handles that are open for reading and writing.
    pub(crate) mappers: u32,
    provenance: Provenance,
    /// The groups that were changed since the last call of [`Self::age`], and the others.
    recent: BTreeMap<u64, Sums>,
    older: BTreeMap<u64, Sums>,
    pub(crate) history: History,
    /// This mount has set the size of the file.
    pub(crate) is_resized: bool,
    patches: BTreeMap<u64, Patch>,
    private: BTreeMap<u64, Private>,
}

impl Pages {
    /// Continues from the journal's rows, if there are any. Otherwise the kernel's pages must be of
    /// this version.
    pub(crate) fn open(ino: Ino, journal: &Journal, version: DataVersion) -> Box<Self> {
        let mut pages = Box::new(Self {
            ino,
            journal: journal.clone(),
            mappers: 0,
            provenance: Provenance { version, ..Provenance::default() },
            recent: BTreeMap::new(),
            older: BTreeMap::new(),
            history: History::default(),
            is_resized: false,
            patches: BTreeMap::new(),
            private: BTreeMap::new(),
        });
        journal.update(|rows| {
            rows.note_unsaved();
            let Some(provenance) = rows.get(ino) else { return rows.put(ino, &pages.provenance) };
            pages.provenance = provenance;
            pages.recent = rows.group(ino.0).collect();
            pages.patches = rows.group(ino.0).collect();
            pages.private = rows.group(ino.0).collect();
        });
        pages
    }

    /// Returns the files whose pages an earlier process has recorded.
    pub(crate) fn recorded(journal: &Journal) -> impl Iterator<Item = Ino> {
        journal.all::<Provenance>().into_iter().map(|(ino, _)| ino)
    }

    /// Removes the rows unless they are still needed, and returns true if it has done so.
    pub(crate) fn close_if_unused(&self) -> bool {
        let is_unused = self.mappers == 0 && self.patches.is_empty();
        if is_unused {
            self.journal.update(|rows| {
                rows.remove::<Provenance>(self.ino);
                rows.remove_groups(Table::PageSums, self.ino.0..=self.ino.0);
                rows.remove_groups(Table::PrivatePages, self.ino.0..=self.ino.0);
            });
        }
        is_unused
    }

    /// Returns true if the file's blocks are the bases of all pages.
    pub(crate) fn is_exact(&self) -> bool {
        !self.provenance.is_foreign && !self.provenance.is_bypassed
    }

    /// Records that this mount's own changes have led to a version.
    pub(crate) fn advance(&mut self, version: DataVersion) {
        self.provenance.version = self.provenance.version.max(version);
    }

    /// Records the version that the monitors have.
    pub(crate) fn learn(&mut self, version: DataVersion) {
        if version == self.provenance.version {
            return;
        }
        // The journal learns of this mount's changes first, also of those whose calls have ended.
        let own = &mut self.provenance;
        self.journal.update(|rows| {
            let row = rows.get::<Provenance>(self.ino).unwrap_or_default();
            own.version = own.version.max(row.version);
            own.is_foreign |= row.is_foreign;
        });
        self.provenance.learn(version);
        self.journal.put(self.ino, &self.provenance);
    }

    fn note_bypass(&mut self) {
        if !std::mem::replace(&mut self.provenance.is_bypassed, true) {
            let note = |row: &mut Provenance| row.is_bypassed = true;
            self.journal.update(|rows| rows.change(self.ino, note));
        }
    }

    /// Records the reply to a read that fills pages, and lays the private blocks over it.
    pub(crate) fn fill(&mut self, range: Range<u64>, parts: &mut Vec<Bytes>) {
        for (block, Private(content)) in self.private.range(range.clone()) {
            let mut all = parts.concat();
            let rest = all.iter_mut().skip((block - range.start) as usize);
            rest.zip(content).for_each(|(byte, private)| *byte = *private);
            *parts = vec![all.into()];
        }
        let mut sums = checksums(parts);
        sums.resize((range.end - range.start).div_ceil(BLOCK64) as usize, *ZEROS_SUM);
        self.set_sums(blocks(&range).zip(sums));
    }

    /// Records a write that is about to enter the `buffer` of a file with this `size`.
    pub(crate) fn write(
        &mut self,
        route: Route,
        (offset, data): (u64, &[u8]),
        (buffer, size): (&WriteBuffer, u64),
    ) {
        let (range, mut sums) = (offset..offset + data.len() as u64, Vec::new());
        for block in blocks(&range) {
            let part = block.max(offset)..range.end.min(block + BLOCK64);
            let new = &data[(part.start - offset) as usize..(part.end - offset) as usize];
            if part.start == block && part.end >= size.min(block + BLOCK64) {
                sums.extend((route != Route::Direct).then(|| (block, checksum(new))));
                continue;
            }
            let Some(sum) = self.sum(block) else { continue };
            let found = buffer.within(block..block + BLOCK64).next();
            let stored = padded(found.map_or(&[], |(_, bytes, _)| bytes)).into_owned();
            let is_stored = checksum(&stored) == sum;
            if route == Route::Direct {
                if is_stored {
                    self.history.keep_block(sum, stored);
                }
            } else if let Some(base) =
                if is_stored { Some(&stored[..]) } else { self.history.block(sum) }
            {
                let mut content = padded(base).into_owned();
                content[(part.start - block) as usize..][..new.len()].copy_from_slice(new);
                sums.push((block, checksum(&content)));
                if !is_stored {
                    self.keep(content);
                }
            }
        }
        match route {
            Route::Direct => self.note_bypass(),
            Route::Cached => {}
            Route::WriteBack => self.drop_private(range),
        }
        self.set_sums(sums);
    }

    /// Records a hole, which the kernel also makes in the pages that it keeps.
    pub(crate) fn punch(&mut self, range: &Range<u64>) {
        let groups = range.start - range.start % GROUP_BYTES..range.end;
        let known = self.recent.range(groups.clone()).chain(self.older.range(groups));
        let all = known.flat_map(|(group, _)| blocks(&(*group..group + GROUP_BYTES)));
        let punched = Vec::from_iter(all.filter(|block| range.contains(block)));
        self.set_sums(punched.into_iter().map(|block| (block, *ZEROS_SUM)));
    }

    /// Keeps a block's content for a while, because a page may be based on it.
    pub(crate) fn keep(&mut self, content: Vec<u8>) {
        self.history.keep_block(checksum(&content), content);
    }

    /// Returns the base of a block's page, given some version of that block if it could be read.
    /// A cached write may have changed the block's checksum since it was `earlier`.
    pub(crate) fn base(&self, block: u64, earlier: Option<u32>, stored: Option<&[u8]>) -> Base {
        let found = match self.sum(block).or(earlier).filter(|_| !self.is_exact()) {
            None => stored.filter(|_| !self.provenance.is_foreign),
            Some(sum) => [sum, earlier.unwrap_or(sum)].into_iter().find_map(|sum| {
                let mut candidates = stored.into_iter().chain([&[][..]]);
                candidates.find(|it| checksum(it) == sum).or_else(|| self.history.block(sum))
            }),
        };
        found.map_or(Base::Unknown, |content| Base::Known(padded(content).into_owned()))
    }

    /// Adds written-back blocks. A block that has a patch already keeps its base.
    pub(crate) fn add_patches(&mut self, offset: u64, data: &[u8], bases: Vec<Base>) {
        let range = offset..offset + data.len() as u64;
        for ((block, new), base) in blocks(&range).zip(data.chunks(BLOCK)).zip(bases) {
            let base = self.patches.remove(&block).map_or(base, |earlier| earlier.base);
            self.put_patch(block, Patch { base, new: new.to_vec() });
        }
        self.drop_private(range.clone());
        self.set_sums(blocks(&range).zip(data.chunks(BLOCK).map(checksum)));
    }

    pub(crate) fn patches(&self) -> &BTreeMap<u64, Patch> {
        &self.patches
    }

    /// Marks a patch for parking.
    pub(crate) fn refuse(&mut self, block: u64, errno: Errno) {
        if let Some(patch) = self.patches.remove(&block) {
            self.put_patch(block, Patch { base: Base::Refused(errno), ..patch });
        }
    }

    /// Drops a patch whose content `done` is merged or parked, unless it has been replaced since.
    pub(crate) fn settle(&mut self, block: u64, done: &[u8]) {
        let Some(patch) = self.patches.remove(&block) else { return };
        match patch.after(done) {
            Some(rest) => self.put_patch(block, rest),
            None => self.journal.remove::<Patch>((self.ino.0, block)),
        }
    }

    fn put_patch(&mut self, block: u64, patch: Patch) {
        self.journal.put((self.ino.0, block), &patch);
        self.patches.insert(block, patch);
    }

    /// Returns the blocks of some patches in the form in which they are parked.
    pub(crate) fn to_park(&self, is_wanted: impl Fn(&Patch) -> bool) -> Replay {
        let wanted = self.patches.iter().filter(|(_, patch)| is_wanted(patch));
        let mut replay = Replay::new(self.provenance.version, 0, None, Duration::ZERO);
        replay.add(DIRTY, wanted.map(|(block, it)| (*block, it.new.clone().into())).collect());
        replay
    }

    /// Keeps written-back blocks on this mount.
    pub(crate) fn keep_private(&mut self, offset: u64, data: &[u8]) {
        for (block, content) in (offset..).step_by(BLOCK).zip(data.chunks(BLOCK)) {
            let private = Private(content.to_vec());
            self.journal.put((self.ino.0, block), &private);
            self.private.insert(block, private);
        }
    }

    pub(crate) fn drop_private(&mut self, range: Range<u64>) {
        for (block, _) in self.private.extract_if(range, |_, _| true) {
            self.journal.remove::<Private>((self.ino.0, block));
        }
    }

    pub(crate) fn recent_groups(&self) -> usize {
        self.recent.len()
    }

    /// Drops the checksums that have not changed since the last call. Returns true if the kernel
    /// must drop its pages before the next call, because a page without a checksum would be parked.
    pub(crate) fn age(&mut self) -> bool {
        let dropped = std::mem::replace(&mut self.older, std::mem::take(&mut self.recent));
        self.journal.update(|rows| {
            dropped.keys().for_each(|group| rows.remove::<Sums>((self.ino.0, *group)));
        });
        self.provenance.is_foreign && !self.older.is_empty()
    }

    pub(crate) fn sum(&self, block: u64) -> Option<u32> {
        let (group, index) = place(block);
        let Sums(sums) = self.recent.get(&group).or_else(|| self.older.get(&group))?;
        Some(sums[index]).filter(|sum| *sum != 0)
    }

    fn set_sums(&mut self, sums: impl IntoIterator<Item = (u64, u32)>) {
        let mut sums = sums.into_iter().map(|(block, sum)| (place(block), sum)).peekable();
        while let Some(&((group, _), _)) = sums.peek() {
            let older = || self.older.remove(&group).unwrap_or(Sums([0; GROUP]));
            let row = self.recent.entry(group).or_insert_with(older);
            while let Some(((_, index), sum)) = sums.next_if(|((next, _), _)| *next == group) {
                row.0[index] = sum;
            }
            self.journal.put((self.ino.0, group), row);
        }
    }
}

impl Provenance {
    fn learn(&mut self, version: DataVersion) {
        self.is_foreign |= ![DataVersion::default(), version].contains(&self.version);
        self.version = version;
    }
}

impl Rows {
    /// Records the version in the reply to a request for a file's grant.
    pub(crate) fn note_granted_version(&mut self, ino: Ino, version: DataVersion) {
        self.change(ino, |provenance: &mut Provenance| provenance.learn(version));
    }

    /// Records the version that this mount's own change has given a file.
    pub(crate) fn note_own_version(&mut self, ino: Ino, version: DataVersion) {
        self.change(ino, |it: &mut Provenance| it.version = it.version.max(version));
    }
}

/// Returns the offsets of the blocks that a range touches.
pub(crate) fn blocks(range: &Range<u64>) -> impl Iterator<Item = u64> + use<> {
    (block_start(range.start)..range.end).step_by(BLOCK)
}

/// Returns a block's group, and its index there.
fn place(block: u64) -> (u64, usize) {
    (block - block % GROUP_BYTES, (block % GROUP_BYTES / BLOCK64) as usize)
}

/// Fills a file's last block with zeros, as the kernel does.
pub(super) fn padded(content: &[u8]) -> Cow<'_, [u8]> {
    match content.len() {
        BLOCK => content.into(),
        short => [content, &[0; BLOCK][short..]].concat().into(),
    }
}

fn checksum(content: &[u8]) -> u32 {
    crc32c(&padded(content)).max(1)
}

/// Returns the checksum of each block in consecutive buffers.
fn checksums(parts: &[Bytes]) -> Vec<u32> {
    let mut inner = parts.iter().rev().skip(1);
    match inner.all(|part| part.len().is_multiple_of(BLOCK)) {
        true => parts.iter().flat_map(|part| part.chunks(BLOCK)).map(checksum).collect(),
        false => parts.concat().chunks(BLOCK).map(checksum).collect(),
    }
}

#[cfg(any(test, feature = "testing"))]
mod audit {
    use super::{BTreeMap, Pages, Provenance};
    use crate::journal::audit::Audit;

    impl Pages {
        /// The journal learns of a version first, so only the flags are compared.
        pub(crate) fn audit(&self, audit: &mut Audit) {
            let row = self.journal.get::<Provenance>(self.ino);
            let is_bypassed = row.map(|row| row.is_bypassed);
            audit.compare(
                (self.ino, "is_bypassed"),
                is_bypassed,
                Some(self.provenance.is_bypassed),
            );
            if self.provenance.is_foreign {
                audit.compare((self.ino, "is_foreign"), row.map(|it| it.is_foreign), Some(true));
            }
            audit.compare_group(
                self.ino.0,
                BTreeMap::from_iter(self.recent.iter().chain(&self.older)),
            );
            audit.compare_group(self.ino.0, &self.patches);
            audit.compare_group(self.ino.0, &self.private);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns pages whose first block the kernel has read as ones.
    fn read() -> Box<Pages> {
        let mut pages = Pages::open(Ino(7), &Journal::default(), DataVersion(1));
        pages.fill(0..BLOCK64, &mut vec![vec![1; 100].into(), vec![1; BLOCK - 100].into()]);
        pages
    }

    fn write(pages: &mut Pages, route: Route) -> Vec<u8> {
        let mut buffer = WriteBuffer::default();
        buffer.fill(0, &[1; BLOCK], Duration::ZERO);
        pages.write(route, (1, &[2]), (&buffer, BLOCK64));
        [&[1, 2], &[1; BLOCK - 2][..]].concat()
    }

    #[test]
    fn after_a_foreign_change_only_a_checksum_identifies_a_base() {
        let (mut pages, ones) = (read(), vec![1; BLOCK]);
        pages.fill(BLOCK64..2 * BLOCK64, &mut Vec::new());
        pages.learn(DataVersion(1));
        assert_eq!(pages.base(2 * BLOCK64, None, Some(&ones)), Base::Known(ones.clone()));
        pages.learn(DataVersion(2));
        assert_eq!(pages.base(0, None, Some(&ones)), Base::Known(ones.clone()));
        assert_eq!(pages.base(0, None, Some(&[2; BLOCK])), Base::Unknown);
        assert_eq!(pages.base(BLOCK64, None, Some(&ones)), Base::Known(vec![0; BLOCK]));
        assert_eq!(pages.base(2 * BLOCK64, None, Some(&ones)), Base::Unknown);
    }

    #[test]
    fn a_cached_write_moves_the_base_and_a_direct_one_does_not() {
        let mut pages = read();
        pages.learn(DataVersion(2));
        let written = write(&mut pages, Route::Cached);
        assert_eq!(pages.base(0, None, Some(&written)), Base::Known(written));
        let mut pages = read();
        let written = write(&mut pages, Route::Direct);
        assert_eq!(pages.base(0, None, Some(&written)), Base::Known(vec![1; BLOCK]));
    }

    #[test]
    fn a_checksum_outlasts_one_round_of_aging() {
        let mut pages = read();
        pages.learn(DataVersion(2));
        assert!(pages.age() && pages.sum(0).is_some());
        assert!(!pages.age() && pages.sum(0).is_none());
    }
}
