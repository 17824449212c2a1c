//! Compares and copies the bytes of a file, and skips its holes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

const CHUNK_BYTES: u64 = 1 << 20;
/// The unit in which an existing file is compared and rewritten.
const BLOCK_BYTES: usize = 64 << 10;

/// An error, and which of the two files it is about.
#[derive(Debug)]
pub(super) enum Failure {
    Source(io::Error),
    Copy(io::Error),
}

/// Returns the first data of a file from `offset` on, if there is any.
fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(start) => Ok(Some(start..seek(file, SeekFrom::Hole(start))?)),
        Err(Errno::NXIO) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Visits the source's bytes wherever it has data, or a copy of the same size has. Stops and returns
/// false as soon as `visit` does.
fn each_chunk(
    (source, size): (&File, u64),
    copy: Option<&File>,
    mut visit: impl FnMut(u64, &[u8]) -> io::Result<bool>,
) -> Result<bool, Failure> {
    let (mut buffer, mut done) = (vec![0; size.min(CHUNK_BYTES) as usize], 0);
    while done < size {
        let own = next_data(source, done).map_err(Failure::Source)?;
        let other = copy.map_or(Ok(None), |copy| next_data(copy, done)).map_err(Failure::Copy)?;
        let Some(data) = own.into_iter().chain(other).min_by_key(|data| data.start) else { break };
        done = data.end.min(size);
        for offset in (data.start..done).step_by(CHUNK_BYTES as usize) {
            let chunk = &mut buffer[..(done - offset).min(CHUNK_BYTES) as usize];
            source.read_exact_at(chunk, offset).map_err(Failure::Source)?;
            if !visit(offset, chunk).map_err(Failure::Copy)? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Returns true if a copy of the right size has the source's bytes.
pub(super) fn is_same(source: (&File, u64), copy: &File) -> Result<bool, Failure> {
    let mut present = Vec::new();
    each_chunk(source, Some(copy), |offset, chunk| {
        present.resize(chunk.len(), 0);
        copy.read_exact_at(&mut present, offset).map(|()| present == chunk)
    })
}

/// Writes the source's bytes to an empty file. `wrote` hears of each write.
pub(super) fn copy(source: (&File, u64), copy: &File, wrote: &dyn Fn(u64)) -> Result<(), Failure> {
    each_chunk(source, None, |offset, chunk| {
        copy.write_all_at(chunk, offset)?;
        wrote(chunk.len() as u64);
        Ok(true)
    })?;
    copy.set_len(source.1).map_err(Failure::Copy)
}

/// Gives an older copy the source's bytes, and writes only the blocks that differ.
pub(super) fn patch(source: (&File, u64), copy: &File, wrote: &dyn Fn(u64)) -> Result<(), Failure> {
    copy.set_len(source.1).map_err(Failure::Copy)?;
    let mut buffer = vec![0; BLOCK_BYTES];
    let patch_chunk = |start: u64, chunk: &[u8]| {
        for (offset, block) in (start..).step_by(BLOCK_BYTES).zip(chunk.chunks(BLOCK_BYTES)) {
            let (present, length) = (&mut buffer[..block.len()], block.len() as u64);
            copy.read_exact_at(present, offset)?;
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let punch = || {
                block.iter().all(|byte| *byte == 0) && fallocate(copy, hole, offset, length).is_ok()
            };
            if present != block && !punch() {
                copy.write_all_at(block, offset)?;
                wrote(length);
            }
        }
        Ok(true)
    };
    each_chunk(source, Some(copy), patch_chunk).map(drop)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const SIZE: u64 = 1 << 40;

    fn sparse(blocks: &[(u64, u8)]) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(SIZE).unwrap();
        for (number, byte) in blocks {
            file.write_all_at(&[*byte; BLOCK_BYTES], number << 30).unwrap();
        }
        file
    }

    #[test]
    fn only_data_is_copied_and_only_differences_are_patched() {
        let (source, written) = (sparse(&[(1, 1), (2, 2), (3, 3)]), Cell::new(0));
        let (source, wrote) = ((&source, SIZE), |bytes| written.set(written.get() + bytes));
        let new = tempfile::tempfile().unwrap();
        copy(source, &new, &wrote).unwrap();
        assert_eq!(written.take(), 3 * BLOCK_BYTES as u64);
        assert!(is_same(source, &new).unwrap());

        assert!(!is_same(source, &sparse(&[(1, 1), (2, 2), (3, 3), (4, 4)])).unwrap());
        let old = sparse(&[(0, 9), (1, 1), (2, 9)]);
        patch(source, &old, &wrote).unwrap();
        assert_eq!(written.take(), 2 * BLOCK_BYTES as u64);
        assert!(is_same(source, &old).unwrap());
    }
}
