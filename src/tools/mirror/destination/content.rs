//! Compares and copies the bytes of a file, and skips its holes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use crate::mirror::original::Original;
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::system::copy::next_data;

const CHUNK_BYTES: u64 = 1 << 20;
/// The unit in which an existing file is compared and rewritten.
const BLOCK_BYTES: usize = 64 << 10;

/// An error, and which of the two files it is about.
#[derive(Debug)]
pub(in crate::mirror) enum Failure {
    Source(io::Error),
    Copy(io::Error),
}

impl Failure {
    /// Names the file that it is about. The copy is at `path` in `dir`.
    pub(in crate::mirror) fn at(self, original: Original<'_>, dir: &Dir, path: &Path) -> PathError {
        match self {
            Self::Source(error) => original.error(error),
            Self::Copy(error) => dir.error(path)(error),
        }
    }
}

/// Visits the source's bytes wherever it has data, or the copy has. Stops and returns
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

/// Writes the source's bytes to an empty file. Fills the holes unless the copy `seeks`.
pub(in crate::mirror) fn copy(
    source: (&File, u64),
    (copy, seeks): (&File, bool),
    wrote: &dyn Fn(u64),
) -> Result<(), Failure> {
    let mut end = 0;
    let mut write = |offset: u64, chunk: &[u8]| {
        for at in (end..offset).step_by(CHUNK_BYTES as usize).take_while(|_| !seeks) {
            copy.write_all_at(&vec![0; (offset - at).min(CHUNK_BYTES) as usize], at)?;
        }
        copy.write_all_at(chunk, offset)?;
        wrote(chunk.len() as u64);
        end = offset + chunk.len() as u64;
        Ok(true)
    };
    each_chunk(source, None, &mut write)?;
    write(source.1, &[]).map_err(Failure::Copy)?;
    resize(copy, source.1)
}

/// Some filesystems cannot truncate, so this avoids it where possible.
fn resize(copy: &File, size: u64) -> Result<(), Failure> {
    let resized = || if copy.metadata()?.len() == size { Ok(()) } else { copy.set_len(size) };
    resized().map_err(Failure::Copy)
}

/// The blocks in which an older copy differs from its source.
pub(super) struct Patch {
    ranges: Vec<Range<u64>>,
    size: u64,
    /// The bytes for which the copy may have no space allocated.
    pub(super) new_bytes: u64,
}

impl Patch {
    /// Reads both files, and changes neither. `found` gets the source's bytes of each such block.
    pub(super) fn of(
        source: (&File, u64),
        copy: &File,
        mut found: impl FnMut(&[u8]),
    ) -> Result<Self, Failure> {
        let old_size = copy.metadata().map_err(Failure::Copy)?.len();
        let (mut patch, mut old) = (Self { ranges: vec![], size: source.1, new_bytes: 0 }, vec![]);
        each_chunk(source, Some(copy), |start, chunk| {
            old.resize(old_size.saturating_sub(start).min(chunk.len() as u64) as usize, 0);
            copy.read_exact_at(&mut old, start)?;
            old.resize(chunk.len(), 0);
            let pairs = chunk.chunks(BLOCK_BYTES).zip(old.chunks(BLOCK_BYTES));
            for (offset, (block, old)) in (start..).step_by(BLOCK_BYTES).zip(pairs) {
                if block != old {
                    patch.add(offset..offset + block.len() as u64, is_zero(old));
                    found(block);
                }
            }
            Ok(true)
        })?;
        Ok(patch)
    }

    fn add(&mut self, range: Range<u64>, was_hole: bool) {
        self.new_bytes += if was_hole { range.end - range.start } else { 0 };
        match self.ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.ranges.push(range),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }

    /// Writes the blocks in order, and truncates last. `read` fills a block for its offset.
    pub(super) fn apply(
        &self,
        mut read: impl FnMut(&mut [u8], u64) -> Result<(), Failure>,
        copy: &File,
        wrote: &dyn Fn(u64),
    ) -> Result<(), Failure> {
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let mut buffer = vec![0; BLOCK_BYTES];
        for range in &self.ranges {
            for offset in range.clone().step_by(BLOCK_BYTES) {
                let length = (range.end - offset).min(BLOCK_BYTES as u64);
                let block = &mut buffer[..length as usize];
                read(block, offset)?;
                if !is_zero(block) || fallocate(copy, hole, offset, length).is_err() {
                    copy.write_all_at(block, offset).map_err(Failure::Copy)?;
                    wrote(length);
                }
            }
        }
        resize(copy, self.size)
    }
}

fn is_zero(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == 0)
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
        copy(source, (&new, true), &wrote).unwrap();
        assert_eq!(written.take(), 3 * BLOCK_BYTES as u64);
        assert!(is_same(source, &new).unwrap());

        assert!(!is_same(source, &sparse(&[(1, 1), (2, 2), (3, 3), (4, 4)])).unwrap());
        let old = sparse(&[(0, 9), (1, 1), (2, 9)]);
        let read =
            |block: &mut [u8], at| source.0.read_exact_at(block, at).map_err(Failure::Source);
        Patch::of(source, &old, |_| {}).unwrap().apply(read, &old, &wrote).unwrap();
        assert_eq!(written.take(), 2 * BLOCK_BYTES as u64);
        assert!(is_same(source, &old).unwrap());
    }
}
