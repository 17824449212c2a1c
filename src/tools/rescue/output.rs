//! Writes the recovered files, and reports the data that could not be recovered.
//!
//! An incomplete file gets a companion with the same name plus `.incomplete`, which has these
//! lines:
//!
//! * `OFFSET LENGTH` for each range that could not be recovered and reads as zeros;
//! * the same followed by ` uncertain` for a range that may date from a different time than the
//!   rest, or was decrypted without its authentication tags;
//! * `md5 HEX` if all data is present but does not match its checksum.
//!
//! These lists are written after all other names in their directory, so that a list never takes the
//! name of a file.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::{Display, Write as _};
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use md5::{Digest, Md5};
use rustix::io::Errno;

use super::stripes::Stripes;
use super::{BLOCK, RescueError, Run, Summary, Watch};
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_runtime::system::beneath::Dir;
use okapifs_runtime::system::copy::{is_allowed, set_mode};
use okapifs_runtime::system::files::PUBLIC;

/// The suffix of the companion file that lists a file's missing ranges.
const INCOMPLETE: &str = ".incomplete";
/// How much of a file is read at a time.
const PORTION_BYTES: usize = 1 << 20;

/// Writes the recovered files, and keeps the summary.
pub(super) struct Output<'a> {
    /// The output directory. All paths are resolved beneath it, because users can change their
    /// finished directories while the rescue continues.
    pub(super) root: &'a Dir,
    pub(super) watch: &'a dyn Watch,
    pub(super) summary: Summary,
    pub(super) stripes: &'a Stripes,
    /// The incomplete files in unfinished directories, each with the text of its companion file.
    losses: Vec<(PathBuf, String)>,
    /// The problems already reported, so that they are not repeated for every file.
    said: BTreeSet<String>,
}

impl<'a> Output<'a> {
    pub(super) fn new(root: &'a Dir, stripes: &'a Stripes, watch: &'a dyn Watch) -> Self {
        let (summary, losses, said) = (Summary::default(), Vec::new(), BTreeSet::new());
        Self { root, watch, summary, stripes, losses, said }
    }

    /// Returns the totals so far.
    pub(super) fn summary(&self) -> Summary {
        self.summary
    }

    /// Reports that writing begins, for files with this total size.
    pub(super) fn begins(&self, bytes: u64) {
        self.watch.begins("writing files", Some(bytes));
    }

    /// Counts and reports something that could not be restored exactly.
    pub(super) fn lacks(&mut self, what: impl Display) {
        self.summary.lacking += 1;
        self.watch.lacks(&what.to_string());
    }

    /// Like [`Self::lacks`], for a problem that affects many files. Reports only the first case.
    pub(super) fn lacks_once(&mut self, what: String, why: impl Display) {
        self.summary.lacking += 1;
        if !self.said.contains(&what) {
            self.watch.lacks(&format!("{what}: {why} (told once)"));
            self.said.insert(what);
        }
    }

    /// Creates a path with `make`, which gets its directory and its name. See [`Self::made`].
    pub(super) fn make<T>(
        &mut self,
        path: &Path,
        make: impl FnOnce(&Dir, &OsStr) -> io::Result<T>,
    ) -> Result<Option<T>, RescueError> {
        let entry = self.root.parent_of(path).map_err(io::Error::from);
        self.made(path, entry.and_then(|(dir, name)| make(&dir, name)))
    }

    /// Returns a full path for messages.
    pub(super) fn shown(&self, path: &Path) -> String {
        self.root.path_of(path).display().to_string()
    }

    /// Checks the result of creating or writing `path`. A failure of this path alone is reported,
    /// and returns `None`. A full or read-only filesystem, or an exceeded quota, ends the rescue.
    pub(super) fn made<T>(
        &mut self,
        path: &Path,
        outcome: io::Result<T>,
    ) -> Result<Option<T>, RescueError> {
        use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        match outcome {
            Ok(made) => Ok(Some(made)),
            Err(source)
                if matches!(source.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem) =>
            {
                Err(RescueError::Output { path: self.root.path_of(path), source })
            }
            Err(error) => {
                self.lacks(format_args!("{} cannot be created: {error}", self.shown(path)));
                Ok(None)
            }
        }
    }

    /// Writes a file of `size` bytes from `runs`. The `uncertain` ranges may hold data from a
    /// different time, and `md5` is the file's checksum, if known. Returns the file if it was
    /// created.
    pub(super) fn file(
        &mut self,
        path: &Path,
        size: u64,
        runs: Vec<Run>,
        uncertain: &[Range<u64>],
        md5: Option<[u8; 16]>,
    ) -> Result<Option<File>, RescueError> {
        let Some(file) = self.make(path, |dir, name| Ok(dir.create(name)?))? else {
            return Ok(None);
        };
        let (mut lost, mut uncertain) = (Vec::new(), uncertain.to_vec());
        for run in runs {
            let written = match run.within(0, size) {
                Some(run) => self.run(&file, &run, &mut lost, &mut uncertain),
                None => Ok(()),
            };
            if self.made(path, written)?.is_none() {
                return Ok(Some(file));
            }
        }
        let sized = file.set_len(size);
        self.made(path, sized)?;
        self.summary.files += 1;
        let sum = |ranges: &[Range<u64>]| -> u64 {
            ranges.iter().map(|range| range.end - range.start).sum()
        };
        let (missing, of_another_time) = (sum(&lost), sum(&uncertain));
        self.summary.lost_bytes += missing;
        match md5 {
            Some(md5) if lost.is_empty() => {
                if md5_of(&file).ok() != Some(md5) {
                    self.incomplete(path, "its checksum is wrong", wrong_text(md5));
                }
            }
            _ if missing + of_another_time == 0 => {}
            _ => {
                let what = format!(
                    "of {size} bytes {missing} are missing, {of_another_time} are uncertain"
                );
                self.incomplete(
                    path,
                    &what,
                    lost_text(&lost, "") + &lost_text(&uncertain, " uncertain"),
                );
            }
        }
        Ok(Some(file))
    }

    /// Writes the recoverable blocks of a run, and adds the other blocks' ranges to `lost`.
    fn run(
        &mut self,
        file: &File,
        run: &Run,
        lost: &mut Vec<Range<u64>>,
        uncertain: &mut Vec<Range<u64>>,
    ) -> io::Result<()> {
        let (blocks, unchecked) = self.stripes.read(run);
        let offset = |block: u32| (run.offset + u64::from(block * BLOCK)).min(run.end());
        let rows = unchecked.chunk_by(|one, next| one + 1 == *next);
        uncertain.extend(rows.map(|row| offset(row[0])..offset(row[row.len() - 1] + 1)));
        let mut at = run.offset;
        for blocks in blocks.chunk_by(|one, next| one.is_some() == next.is_some()) {
            let end = (at + blocks.len() as u64 * u64::from(BLOCK)).min(run.end());
            let whole: Vec<&[u8]> = blocks.iter().flatten().map(Vec::as_slice).collect();
            match lost.last_mut() {
                _ if !whole.is_empty() => {
                    file.write_all_at(&whole.concat()[..(end - at) as usize], at)?;
                    self.summary.bytes += end - at;
                }
                Some(last) if last.end == at => last.end = end,
                _ => lost.push(at..end),
            }
            at = end;
        }
        self.watch.advances(run.length.into());
        Ok(())
    }

    fn incomplete(&mut self, path: &Path, what: &str, list: String) {
        self.summary.incomplete += 1;
        self.watch.lacks(&format!("{}: {what}", self.shown(path)));
        self.losses.push((path.to_owned(), list));
    }

    /// Writes the `.incomplete` lists of a directory, after all its files have been written.
    pub(super) fn list_losses(&mut self, dir: &Path) -> Result<(), RescueError> {
        while let Some((path, list)) = self.losses.pop_if(|(path, _)| path.parent() == Some(dir)) {
            self.make(&path, |dir, name| write_beside(dir, name.as_bytes(), &list))?;
        }
        Ok(())
    }
}

/// Writes a list under the first name that is free.
fn write_beside(dir: &Dir, name: &[u8], list: &str) -> io::Result<()> {
    let mut number = 1;
    loop {
        match dir.create(OsStr::from_bytes(&incomplete_name(name, number))) {
            Err(error) if error.is(Errno::EXIST) => number += 1,
            file => {
                let mut file = file?;
                is_allowed(set_mode(&file, PUBLIC))?;
                return file.write_all(list.as_bytes());
            }
        }
    }
}

/// Returns the name of a file's list: `NAME.incomplete`, `NAME.2.incomplete` and so on. `NAME` is
/// shortened if the result would be too long.
fn incomplete_name(name: &[u8], number: u32) -> Vec<u8> {
    let end = match number {
        1 => INCOMPLETE.to_owned(),
        _ => format!(".{number}{INCOMPLETE}"),
    };
    let room = NAME_MAX - end.len();
    [&name[..name.len().min(room)], end.as_bytes()].concat()
}

fn lost_text(ranges: &[Range<u64>], remark: &str) -> String {
    ranges.iter().fold(String::new(), |mut text, Range { start, end }| {
        writeln!(text, "{start} {}{remark}", end - start).expect("a string takes all");
        text
    })
}

fn wrong_text(md5: [u8; 16]) -> String {
    format!("md5 {:032x}\n", u128::from_be_bytes(md5))
}

fn md5_of(mut file: &File) -> io::Result<[u8; 16]> {
    let (mut md5, mut portion) = (Md5::new(), vec![0; PORTION_BYTES]);
    io::Seek::rewind(&mut file)?;
    loop {
        match file.read(&mut portion)? {
            0 => return Ok(md5.finalize().into()),
            length => md5.update(&portion[..length]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_called_like_its_file_as_far_as_there_is_room() {
        assert_eq!(incomplete_name(b"a", 1), b"a.incomplete");
        assert_eq!(incomplete_name(b"a", 12), b"a.12.incomplete");
        let long = incomplete_name(&[b'n'; NAME_MAX], 1);
        assert_eq!(long.len(), NAME_MAX);
        assert!(long.ends_with(b"nn.incomplete"));
    }

    #[test]
    fn a_list_takes_no_other_files_name() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.incomplete"), "a file of the tree").unwrap();
        write_beside(&Dir::open(dir.path()).unwrap(), b"a", &lost_text(&[0..4096, 8192..8200], ""))
            .unwrap();
        let list = std::fs::read_to_string(dir.path().join("a.2.incomplete")).unwrap();
        assert_eq!(list, "0 4096\n8192 8\n");
    }
}
