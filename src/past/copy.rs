//! Copying one file out of a snapshot, with everything that there is of it. The cluster shares the content, holes included:
//! `io::copy` between files is copy_file_range(2).

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, mknodat, symlinkat};

use crate::env::system::beneath::{Dir, PathError};
use crate::env::system::copy::{copy_rights, copy_times};

/// Copies anything but a directory to a name that is free. A regular file gets the name when it is whole.
pub(super) fn copy_file(from: &Dir, below: &Path, to: &Dir, name: &OsStr) -> Result<(), PathError> {
    let was = from.metadata(below)?;
    let kind = FileType::from_raw_mode(was.mode());
    let made = match kind {
        FileType::RegularFile => {
            let (mut old, mut new) = (from.regular(below, OFlags::RDONLY)?, to.nameless(0o600)?);
            let copied = io::copy(&mut old, &mut new).and_then(|_| copy_attributes(&old, &new));
            copied.map_err(to.error(name))?;
            return to.link(&new, name);
        }
        FileType::Symlink => symlinkat(from.read_link(below)?, to, name),
        _ => mknodat(to, name, kind, Mode::empty(), was.rdev()),
    };
    made.map_err(to.error(name))?;
    let new = to.handle(name)?;
    // Else somebody has put another file in its place, to be given that one.
    if new.metadata().map_err(to.error(name))?.file_type() == was.file_type() {
        copy_attributes(&from.handle(below)?, &new).map_err(to.error(name))?;
    }
    Ok(())
}

pub(super) fn copy_attributes(from: &File, to: &File) -> io::Result<()> {
    copy_rights(from, to)?;
    copy_times(&from.metadata()?, to)
}
