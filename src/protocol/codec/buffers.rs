//! A process-wide pool of large buffers for payloads, parity and buffered writes.
//!
//! On a virtual machine, the first touch of a page costs far more than copying into it (measured:
//! 2.5 CPU seconds per GiB where free memory is returned to the host). If each buffer were
//! allocated and freed, streaming I/O would pay that cost for every byte. So a large buffer returns
//! to the pool when the last [`Bytes`] that refers to it is dropped. Buffers that stay unused for a
//! second or two are returned to the kernel, so that a burst of work does not enlarge the process
//! permanently. Small buffers are left to the allocator, which caches them itself.
//!
//! A small slice keeps its whole buffer alive, so copy out any data that is kept for long.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::ptr::{self, NonNull};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

/// The alignment of every buffer. The kernel can write aligned memory to disk without copying it
/// (`O_DIRECT`).
pub const ALIGNMENT: usize = 4096;
/// Smaller buffers are left to the allocator.
const POOLED_MIN: usize = 64 << 10;
/// The most unused bytes that the process keeps for reuse. This equals a mount's limit on dirty
/// data.
const KEPT_BYTES_MAX: usize = 256 << 20;
/// How often the pool frees the buffers that have not been used since its previous check.
const GIVE_BACK_EVERY: Duration = Duration::from_secs(1);

static POOL: Mutex<Pool> = Mutex::new(Pool::new());

/// A writable buffer, which [`Self::freeze`] makes shareable. Dropping it in either form releases
/// the memory.
pub struct Buffer {
    memory: Option<Memory>,
    len: usize,
}

impl Buffer {
    /// Returns a page-aligned buffer of `len` bytes. It may contain data from its previous use, but
    /// is never uninitialized.
    pub fn new(len: usize) -> Self {
        let memory = (len > 0).then(|| {
            let capacity = capacity_for(len);
            let recycled = is_pooled(capacity).then(|| POOL.lock().take(capacity)).flatten();
            recycled.unwrap_or_else(|| Memory::allocate(capacity))
        });
        Self { memory, len }
    }

    /// Makes the buffer read-only. Its memory is reused after the last clone or slice is dropped.
    pub fn freeze(self) -> Bytes {
        if self.len == 0 {
            return Bytes::new();
        }
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.memory {
            // SAFETY: the memory is initialized, at least `len` long, and borrowed as long as
            // `self` is.
            Some(memory) => unsafe { std::slice::from_raw_parts(memory.start.as_ptr(), self.len) },
            None => &[],
        }
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            // SAFETY: as in `deref`, and `self` is borrowed mutably, so the access is exclusive.
            Some(memory) => unsafe {
                std::slice::from_raw_parts_mut(memory.start.as_ptr(), self.len)
            },
            None => &mut [],
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Buffer").field("len", &self.len).finish_non_exhaustive()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(memory) = self.memory.take()
            && is_pooled(memory.capacity)
        {
            let mut pool = POOL.lock();
            let surplus = pool.give_back(memory);
            let begins = !std::mem::replace(&mut pool.is_watched, true);
            drop(pool);
            drop(surplus);
            if begins {
                watch();
            }
        }
    }
}

/// Starts a thread that returns unused buffers to the kernel until the pool is empty.
fn watch() {
    let release = || {
        loop {
            thread::sleep(GIVE_BACK_EVERY);
            let mut pool = POOL.lock();
            let unwanted = pool.take_unwanted();
            let is_empty = pool.bytes == 0;
            pool.is_watched = !is_empty;
            drop(pool);
            drop(unwanted);
            if is_empty {
                return;
            }
        }
    };
    if let Err(error) = thread::Builder::new().name("buffers".to_owned()).spawn(release) {
        log::warn!("unused memory is kept for a while: {error}");
        POOL.lock().is_watched = false;
    }
}

/// Rounds `len` up to one of four sizes per power of two, so that buffers of similar lengths are
/// interchangeable and at most a quarter of each is wasted.
fn capacity_for(len: usize) -> usize {
    let step = (len.next_power_of_two() / 8).max(ALIGNMENT);
    len.next_multiple_of(step)
}

fn is_pooled(capacity: usize) -> bool {
    capacity >= POOLED_MIN
}

/// Maps zeroed pages, which use no memory until they are written. Returns null if the kernel is out
/// of memory.
pub fn map(bytes: usize) -> *mut u8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the kernel chooses the address, so the new mapping overlaps no existing memory.
    let start = unsafe { libc::mmap(ptr::null_mut(), bytes, access, kind, -1, 0) };
    if start == libc::MAP_FAILED { ptr::null_mut() } else { start.cast() }
}

/// An allocation with a single owner. Each pooled allocation has its own mapping, so that dropping
/// it returns the memory to the kernel. An allocator would keep it.
struct Memory {
    start: NonNull<u8>,
    capacity: usize,
}

// SAFETY: the memory is plain bytes with one owner, and is not tied to a thread.
unsafe impl Send for Memory {}
// SAFETY: shared access only reads.
unsafe impl Sync for Memory {}

impl Memory {
    fn allocate(capacity: usize) -> Self {
        let start = if is_pooled(capacity) {
            NonNull::new(map(capacity))
        } else {
            // SAFETY: `capacity_for` never gives 0.
            NonNull::new(unsafe { alloc_zeroed(Self::layout(capacity)) })
        };
        let Some(start) = start else { handle_alloc_error(Self::layout(capacity)) };
        Self { start, capacity }
    }

    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, ALIGNMENT)
            .expect("buffers are far shorter than isize::MAX")
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if is_pooled(self.capacity) {
            // SAFETY: the memory was mapped with this length, and its only owner is being dropped.
            let unmapped = unsafe { libc::munmap(self.start.as_ptr().cast(), self.capacity) };
            debug_assert_eq!(unmapped, 0, "a whole mapping can be unmapped");
        } else {
            // SAFETY: the memory was allocated with this layout, and its only owner is being
            // dropped.
            unsafe { dealloc(self.start.as_ptr(), Self::layout(self.capacity)) };
        }
    }
}

/// Unused buffers.
struct Pool {
    free: BTreeMap<usize, SizeClass>,
    bytes: usize,
    /// True while the thread that frees unused buffers is running.
    is_watched: bool,
}

/// The free buffers of one capacity.
#[derive(Default)]
struct SizeClass {
    memory: Vec<Memory>,
    /// The number of buffers that have stayed unused since the last check.
    unwanted: usize,
}

impl Pool {
    const fn new() -> Self {
        Self { free: BTreeMap::new(), bytes: 0, is_watched: false }
    }

    fn take(&mut self, capacity: usize) -> Option<Memory> {
        let shelf = self.free.get_mut(&capacity)?;
        let memory = shelf.memory.pop()?;
        shelf.unwanted = shelf.unwanted.min(shelf.memory.len());
        self.bytes -= capacity;
        Some(memory)
    }

    /// Adds `memory` to the pool. Returns the evicted buffers, for the caller to free outside the
    /// lock. Other sizes are evicted first, because this size is the one in use.
    fn give_back(&mut self, memory: Memory) -> Vec<Memory> {
        let capacity = memory.capacity;
        let mut surplus = Vec::new();
        while self.bytes + capacity > KEPT_BYTES_MAX {
            let other = self
                .free
                .iter()
                .find(|(size, shelf)| **size != capacity && !shelf.memory.is_empty());
            let Some(other) = other.map(|(size, _)| *size).and_then(|size| self.take(size)) else {
                surplus.push(memory);
                return surplus;
            };
            surplus.push(other);
        }
        self.bytes += capacity;
        self.free.entry(capacity).or_default().memory.push(memory);
        surplus
    }

    /// Removes the buffers that have stayed unused since the last call, for the caller to free
    /// outside the lock.
    fn take_unwanted(&mut self) -> Vec<Memory> {
        let mut all = Vec::new();
        for shelf in self.free.values_mut() {
            // The buffers at the front have been unused the longest.
            all.extend(shelf.memory.drain(..shelf.unwanted));
            shelf.unwanted = shelf.memory.len();
        }
        self.free.retain(|_, shelf| !shelf.memory.is_empty());
        self.bytes -= all.iter().map(|memory| memory.capacity).sum::<usize>();
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_as_long_as_asked() {
        for len in [0, 1, 4095, 4096, 4097, 65_537, 1 << 20, (4 << 20) + 8192, 9 << 20] {
            let mut buffer = Buffer::new(len);
            assert_eq!(buffer.len(), len);
            if len > 0 {
                assert_eq!(buffer.as_ptr().align_offset(ALIGNMENT), 0);
                assert!(capacity_for(len) <= (len + len / 3).max(len + ALIGNMENT), "{len}");
            }
            buffer.fill(7);
            let bytes = buffer.freeze();
            assert!(bytes.len() == len && bytes.iter().all(|byte| *byte == 7));
        }
    }

    // These tests create their own pools, because other tests share the process-wide one.

    #[test]
    fn memory_is_used_again() {
        let mut pool = Pool::new();
        assert!(pool.take(POOLED_MIN).is_none());
        let memory = Memory::allocate(POOLED_MIN);
        let start = memory.start;
        assert!(pool.give_back(memory).is_empty());
        assert_eq!(pool.take(POOLED_MIN).map(|memory| memory.start), Some(start));
        assert_eq!(pool.bytes, 0);
    }

    #[test]
    fn a_full_pool_stays_within_its_limit_and_evicts_for_a_new_size() {
        let mut pool = Pool::new();
        let big = KEPT_BYTES_MAX / 4;
        for _ in 0..4 {
            assert!(pool.give_back(Memory::allocate(big)).is_empty());
        }
        assert_eq!(pool.give_back(Memory::allocate(big)).len(), 1, "full of this size");
        let surplus = pool.give_back(Memory::allocate(POOLED_MIN));
        assert_eq!(surplus.len(), 1, "another size makes room");
        assert_eq!(pool.bytes, 3 * big + POOLED_MIN);
    }

    #[test]
    fn buffers_that_stay_unused_are_released() {
        let mut pool = Pool::new();
        for _ in 0..5 {
            pool.give_back(Memory::allocate(1 << 20));
        }
        assert!(pool.take_unwanted().is_empty(), "they have just come");
        // Simulate a stream that uses two buffers at a time.
        for _ in 0..10 {
            let two = [pool.take(1 << 20), pool.take(1 << 20)];
            two.into_iter().flatten().for_each(|memory| drop(pool.give_back(memory)));
        }
        assert_eq!(pool.take_unwanted().len(), 3);
        assert_eq!(pool.take_unwanted().len(), 2, "the stream has ended");
        assert_eq!((pool.bytes, pool.free.len()), (0, 0));
    }
}
