//! The global memory allocator: mimalloc, with two changes that reduce memory use.
//!
//! mimalloc is fast for many small records, but by default it makes a process larger than
//! necessary. So huge pages are disabled, and very large blocks are mapped directly.

use std::alloc::{GlobalAlloc, Layout};
use std::ptr;

use mimalloc::MiMalloc;
use rustix::mm::{Advice, madvise, mlock, munmap};

use okapifs_protocol::codec::buffers::{ALIGNMENT, map};

/// Blocks of at least this size are mapped directly. mimalloc would zero a reused block byte by
/// byte, which makes all of it resident. `fuser` allocates 16 MiB of zeros for each thread, and
/// uses only 1 MiB of them.
const MAPPED_BYTES_MIN: usize = 16 << 20;

/// The size of `fuser`'s buffer, and of the part that the largest request fills.
const FUSE_BUFFER_BYTES: usize = (16 << 20) + 4096;
const FUSE_REQUEST_BYTES: usize = (1 << 20) + 4096;

/// The allocator of the program.
#[derive(Debug)]
pub struct Allocator;

impl Allocator {
    /// Disables transparent huge pages for this process. mimalloc requests them and spreads each
    /// thread's allocations over many of them, so half of the process's memory would be unused. If
    /// the call fails, the process merely uses more memory.
    pub fn refuse_huge_pages() {
        rustix::thread::disable_transparent_huge_pages(true).ok();
    }
}

/// Prevents page faults in a buffer for FUSE requests. The kernel fails a request with EIO, instead
/// of resending it, if the process is killed during such a fault. This is only an attempt.
unsafe fn make_resident(block: *mut u8) {
    // SAFETY: the caller owns these bytes, and they are zeros already.
    unsafe {
        block.write_bytes(0, FUSE_REQUEST_BYTES);
        // A fork would make the pages copy-on-write.
        madvise(block.cast(), FUSE_BUFFER_BYTES, Advice::LinuxDontFork).ok();
        mlock(block.cast(), FUSE_REQUEST_BYTES).ok();
    }
}

fn is_mapped(bytes: usize, alignment: usize) -> bool {
    bytes >= MAPPED_BYTES_MIN && alignment <= ALIGNMENT
}

// SAFETY: a block's layout determines which allocator provided it, and the same allocator frees it.
// A mapping has the alignment that `is_mapped` requires.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            let block = map(layout.size());
            if layout.size() == FUSE_BUFFER_BYTES && !block.is_null() {
                // SAFETY: the block is new, and longer than a request.
                unsafe { make_resident(block) };
            }
            return block;
        }
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_mapped(layout.size(), layout.align()) {
            // SAFETY: it was mapped with this length, and its owner is giving it up.
            unsafe { munmap(block.cast(), layout.size()) }.ok();
        } else {
            // SAFETY: the caller's promises are passed on.
            unsafe { MiMalloc.dealloc(block, layout) }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        if !is_mapped(layout.size().max(bytes), layout.align()) {
            // SAFETY: the caller's promises are passed on.
            return unsafe { MiMalloc.realloc(block, layout, bytes) };
        }
        // SAFETY: the caller guarantees that the new layout is valid, and owns the old block. Both
        // blocks are at least as long as the copied range.
        unsafe {
            let moved = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
            if !moved.is_null() {
                ptr::copy_nonoverlapping(block, moved, layout.size().min(bytes));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(bytes: usize) -> Layout {
        Layout::array::<u8>(bytes).unwrap()
    }

    #[test]
    fn a_fuse_buffer_takes_only_the_memory_of_one_request() {
        Allocator::refuse_huge_pages();
        let long = layout(FUSE_BUFFER_BYTES);
        let mut pages = vec![0_u8; long.size() / ALIGNMENT];
        // SAFETY: each block is freed once, with its layout. `pages` has one byte for each page.
        unsafe {
            Allocator.dealloc(Allocator.alloc_zeroed(long), long);
            let block = Allocator.alloc_zeroed(long);
            assert_eq!(libc::mincore(block.cast(), long.size(), pages.as_mut_ptr()), 0);
            Allocator.dealloc(block, long);
        }
        let resident = pages.iter().filter(|page| *page & 1 == 1).count();
        assert_eq!(resident * ALIGNMENT, FUSE_REQUEST_BYTES);
    }

    #[test]
    fn a_block_keeps_its_bytes_as_it_grows_and_shrinks() {
        let lengths = [100, 200, MAPPED_BYTES_MIN, MAPPED_BYTES_MIN + 1, MAPPED_BYTES_MIN - 1, 100];
        // SAFETY: the block is always passed with its current layout, and all accesses are within
        // it.
        unsafe {
            let mut block = Allocator.alloc(layout(100));
            block.write_bytes(7, 100);
            for pair in lengths.windows(2) {
                block = Allocator.realloc(block, layout(pair[0]), pair[1]);
                block.add(pair[1] - 1).write(7);
                assert_eq!(std::slice::from_raw_parts(block, 100), [7; 100]);
            }
            Allocator.dealloc(block, layout(100));
        }
    }
}
