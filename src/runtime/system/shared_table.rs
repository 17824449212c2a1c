//! A sorted table in shared memory, which stays consistent if its process is killed at any
//! instruction.
//!
//! A row is never changed in place. It records the version that added it and the version that
//! removed it, and one store of the table's version publishes all changes since the last one. The
//! index is private, and the next process builds it again from the rows.
//!
//! ```text
//!   | Header | slots of 128 bytes … | slots of 192 bytes … | … | slots of 64 MiB … |
//!   slot:  | RowHeader | value | unused |
//! ```
//!
//! Each size of slot has a region of a gibibyte. Only the pages that have been used take memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::RangeBounds;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64, fence};

use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use rustix::process::{Resource, getrlimit};

const CLASSES: usize = 21;
const HEADER_BYTES: u64 = 64 << 10;
const REGION_BYTES: u64 = 1 << 30;
const TOTAL_BYTES: u64 = HEADER_BYTES + CLASSES as u64 * REGION_BYTES;
const ROW_HEADER_BYTES: u64 = size_of::<RowHeader>() as u64;

pub type Key = (u32, u64, u64);

#[repr(C)]
struct Header {
    version: AtomicU64,
    /// The number of rows that did not fit.
    dropped: AtomicU64,
    /// For each class, the number of slots beyond which all are free.
    used: [AtomicU64; CLASSES],
    words: [AtomicU64; 8],
}

/// Version 0 stands for "never".
#[repr(C)]
struct RowHeader {
    added: AtomicU64,
    removed: AtomicU64,
    length: AtomicU32,
    table: AtomicU32,
    key: [AtomicU64; 2],
}

#[derive(Clone, Copy)]
struct Slot {
    class: usize,
    number: u64,
}

/// The mapped memory of a table.
pub struct Memory {
    file: File,
    start: *mut u8,
}

// SAFETY: the headers are atomic, and values are accessed only through the one `SharedTable`.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

pub struct SharedTable {
    memory: Arc<Memory>,
    index: BTreeMap<Key, Slot>,
    free: [BTreeSet<u64>; CLASSES],
    /// The slots that become free at the next commit.
    removed: Vec<Slot>,
    has_changed: bool,
}

impl SharedTable {
    pub fn create(name: &str) -> io::Result<Self> {
        // The kernel would kill the process instead of returning an error.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < TOTAL_BYTES) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = File::from(memfd_create(name, MemfdFlags::CLOEXEC)?);
        file.set_len(TOTAL_BYTES)?;
        Self::open(file.into())
    }

    /// Opens the table of a process that no longer runs, and undoes its uncommitted changes.
    pub fn open(descriptor: OwnedFd) -> io::Result<Self> {
        let memory = Arc::new(Memory::map(descriptor.into())?);
        let (index, free, removed) = Default::default();
        let mut table = Self { memory, index, free, removed, has_changed: false };
        for class in 0..CLASSES {
            let used = table.memory.header().used[class].load(SeqCst);
            (0..used).try_for_each(|number| table.load_slot(Slot { class, number }))?;
        }
        Ok(table)
    }

    fn load_slot(&mut self, slot: Slot) -> io::Result<()> {
        let is_valid = |row: &&RowHeader| slot.holds(row.length.load(Relaxed).into());
        let row = slot.exists().then(|| self.memory.row(slot)).filter(is_valid);
        let row = row.ok_or(io::ErrorKind::InvalidData)?;
        let committed = 1..=self.memory.header().version.load(SeqCst);
        let [is_added, is_removed] =
            [&row.added, &row.removed].map(|version| committed.contains(&version.load(Relaxed)));
        if is_added && !is_removed {
            row.removed.store(0, Relaxed);
            let key = (row.table.load(Relaxed), row.key[0].load(Relaxed), row.key[1].load(Relaxed));
            self.index.insert(key, slot);
        } else {
            row.added.store(0, Relaxed);
            self.free[slot.class].insert(slot.number);
        }
        Ok(())
    }

    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    pub fn get(&self, key: Key) -> Option<&[u8]> {
        self.index.get(&key).map(|slot| self.value(*slot))
    }

    pub fn range(&self, keys: impl RangeBounds<Key>) -> impl Iterator<Item = (Key, &[u8])> {
        self.index.range(keys).map(|(key, slot)| (*key, self.value(*slot)))
    }

    /// Sets a row to the concatenation of `parts`. If it does not fit, the table is no longer
    /// [complete](Memory::is_complete).
    pub fn put(&mut self, key: Key, parts: &[&[u8]]) {
        let length: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let Some(slot) = self.allocate(length) else {
            self.memory.header().dropped.fetch_add(1, SeqCst);
            return self.remove(key);
        };
        let row = self.memory.row(slot);
        // This comes first, or the slot's previous row would be valid again for a moment.
        row.added.store(self.version(), Relaxed);
        fence(SeqCst);
        row.removed.store(0, Relaxed);
        row.length.store(u32::try_from(length).expect("it fits in a slot"), Relaxed);
        row.table.store(key.0, Relaxed);
        row.key[0].store(key.1, Relaxed);
        row.key[1].store(key.2, Relaxed);
        let mut offset = slot.offset() + ROW_HEADER_BYTES;
        for part in parts {
            // SAFETY: the slot holds all parts, and `&mut self` excludes references to values.
            unsafe { self.memory.at(offset).copy_from_nonoverlapping(part.as_ptr(), part.len()) };
            offset += part.len() as u64;
        }
        self.has_changed = true;
        if let Some(old) = self.index.insert(key, slot) {
            self.retire(old);
        }
    }

    pub fn remove(&mut self, key: Key) {
        if let Some(old) = self.index.remove(&key) {
            self.retire(old);
        }
    }

    /// Returns the version that the next commit publishes.
    pub fn version(&self) -> u64 {
        self.memory.header().version.load(Relaxed) + 1
    }

    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Publishes all changes since the last commit at once.
    pub fn commit(&mut self) {
        self.memory.header().version.fetch_add(1, SeqCst);
        self.has_changed = false;
        for slot in self.removed.drain(..) {
            self.free[slot.class].insert(slot.number);
        }
    }

    /// Returns the memory of the free slots at the end of each region to the kernel.
    pub fn trim(&mut self) -> io::Result<()> {
        for (class, free) in self.free.iter_mut().enumerate() {
            let used = &self.memory.header().used[class];
            let mut number = used.load(Relaxed);
            while number > 0 && free.remove(&(number - 1)) {
                number -= 1;
            }
            if used.swap(number, SeqCst) > number {
                let start = Slot { class, number }.offset();
                let end = Slot { class: class + 1, number: 0 }.offset();
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(&self.memory.file, punch, start, end - start)?;
            }
        }
        Ok(())
    }

    fn allocate(&mut self, length: u64) -> Option<Slot> {
        let class = (0..CLASSES).find(|&class| Slot { class, number: 0 }.holds(length))?;
        if let Some(number) = self.free[class].pop_first() {
            return Some(Slot { class, number });
        }
        let used = &self.memory.header().used[class];
        let slot = Some(Slot { class, number: used.load(Relaxed) }).filter(|slot| slot.exists())?;
        used.store(slot.number + 1, Relaxed);
        Some(slot)
    }

    fn retire(&mut self, slot: Slot) {
        self.memory.row(slot).removed.store(self.version(), Relaxed);
        self.removed.push(slot);
        self.has_changed = true;
    }

    fn value(&self, slot: Slot) -> &[u8] {
        let length = self.memory.row(slot).length.load(Relaxed) as usize;
        let start = self.memory.at(slot.offset() + ROW_HEADER_BYTES);
        // SAFETY: an indexed slot holds its value, which changes only through `&mut self`.
        unsafe { std::slice::from_raw_parts(start, length) }
    }
}

impl Slot {
    /// A little more than a power of two, so that a block of data fits with its headers.
    fn bytes(self) -> u64 {
        (64 << self.class) + 64
    }

    fn holds(self, length: u64) -> bool {
        ROW_HEADER_BYTES + length <= self.bytes()
    }

    fn exists(self) -> bool {
        self.number < REGION_BYTES / self.bytes()
    }

    fn offset(self) -> u64 {
        HEADER_BYTES + self.class as u64 * REGION_BYTES + self.number * self.bytes()
    }
}

impl Memory {
    pub fn map(file: File) -> io::Result<Self> {
        if file.metadata()?.len() != TOTAL_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let length = usize::try_from(TOTAL_BYTES).map_err(io::Error::other)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses the address, so no existing memory is affected.
        let start =
            unsafe { mmap(std::ptr::null_mut(), length, access, MapFlags::SHARED, &file, 0)? };
        let memory = Self { file, start: start.cast() };
        // SAFETY: the advice does not change the content. A core dump would allocate every page.
        unsafe { madvise(start, length, Advice::LinuxDontDump)? };
        Ok(memory)
    }

    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Returns one of eight numbers that are independent of the rows, and start at 0.
    pub fn word(&self, number: usize) -> &AtomicU64 {
        &self.header().words[number]
    }

    pub fn is_complete(&self) -> bool {
        self.header().dropped.load(SeqCst) == 0
    }

    fn header(&self) -> &Header {
        // SAFETY: the mapping is aligned and longer than a header, for which any bytes are valid.
        unsafe { &*self.start.cast() }
    }

    fn row(&self, slot: Slot) -> &RowHeader {
        // SAFETY: the slot is aligned and within the mapping, and any bytes are a valid header.
        unsafe { &*self.at(slot.offset()).cast() }
    }

    fn at(&self, offset: u64) -> *mut u8 {
        self.start.wrapping_add(offset as usize)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: every reference into the mapping borrows `self`.
        unsafe { munmap(self.start.cast(), TOTAL_BYTES as usize) }.expect("it is mapped");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::random::Random;
    use crate::sim::SeededRandom;

    fn reopen(table: SharedTable) -> SharedTable {
        SharedTable::open(table.memory.descriptor().try_clone_to_owned().unwrap()).unwrap()
    }

    #[test]
    fn the_next_process_sees_exactly_the_committed_rows() {
        let (random, mut table) = (SeededRandom::new(1), SharedTable::create("test").unwrap());
        let (mut now, mut committed) = (BTreeMap::new(), BTreeMap::new());
        for step in 0..5000 {
            let key = (1, random.below(4), random.below(4));
            match random.below(10) {
                0..4 => {
                    let value = vec![step as u8; random.below(700) as usize];
                    table.put(key, &[&value[..value.len() / 2], &value[value.len() / 2..]]);
                    now.insert(key, value);
                }
                4..6 => {
                    table.remove(key);
                    now.remove(&key);
                }
                6..8 => {
                    table.commit();
                    committed.clone_from(&now);
                }
                8 => table.trim().unwrap(),
                _ => (table, now) = (reopen(table), committed.clone()),
            }
            assert!(
                table.range(..).eq(now.iter().map(|(key, value)| (*key, &value[..]))),
                "{step}"
            );
        }
    }

    #[test]
    fn removed_rows_give_their_memory_back() {
        let mut table = SharedTable::create("test").unwrap();
        (0..100).for_each(|at| table.put((1, 0, at), &[&[1; 64 << 10]]));
        (0..100).for_each(|at| table.remove((1, 0, at)));
        table.commit();
        table.trim().unwrap();
        assert!(table.memory.file.metadata().unwrap().blocks() * 512 <= HEADER_BYTES);
    }

    #[test]
    fn a_row_that_does_not_fit_makes_the_table_incomplete() {
        let mut table = SharedTable::create("test").unwrap();
        assert!(table.memory.is_complete());
        table.put((1, 0, 0), &[&vec![0; 1 << 20][..]; 65]);
        assert!(!reopen(table).memory.is_complete());
    }
}
