//! Asks a local filesystem which blocks a file shares with its clones and snapshots (FIEMAP).

use std::fs::File;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

const FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
const SHARED: u32 = 0x2000;

/// `struct fiemap`
#[repr(C)]
#[derive(Default)]
struct Header {
    start: u64,
    length: u64,
    flags: u32,
    found: u32,
    capacity: u32,
    reserved: u32,
}

/// `struct fiemap_extent`
#[repr(C)]
#[derive(Default)]
struct Extent {
    start: u64,
    physical: u64,
    length: u64,
    reserved_words: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
#[derive(Default)]
struct Request(Header, [Extent; 32]);

/// Returns how many of the file's bytes are shared, or 0 if the filesystem does not report that.
pub fn shared_bytes(file: &File) -> u64 {
    let (mut request, mut start, mut bytes) = (Request::default(), 0, 0);
    loop {
        let capacity = request.1.len() as u32;
        request.0 = Header { start, length: u64::MAX - start, capacity, ..Header::default() };
        // SAFETY: the kernel writes the header, and at most `capacity` extents after it.
        let asked = unsafe { ioctl(file, Updater::<FIEMAP, Request>::new(&mut request)) };
        let extents = &request.1[..request.0.found as usize];
        let Some(last) = extents.last().filter(|_| asked.is_ok()) else { return bytes };
        bytes +=
            extents.iter().filter(|it| it.flags & SHARED != 0).map(|it| it.length).sum::<u64>();
        start = last.start + last.length;
    }
}
