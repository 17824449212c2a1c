//! Copies attributes or content from one file to another, as `cp --archive` does.
//!
//! Both files are passed as descriptors, even if only as path handles, because a name could refer
//! to a different file by now.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read, Seek};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use rustix::buffer::spare_capacity;
use rustix::fs::{AtFlags, CWD, SeekFrom, Timespec, Timestamps, XattrFlags, seek};
use rustix::io::Errno;

use super::beneath::by_descriptor;

/// The longest value, and the longest list of names, that Linux allows.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Copies the owner, the extended attributes (including ACLs) and the mode. Returns false if the
/// caller was not permitted to set all of them. Equal values are not set again, because on a mount
/// each change waits for the monitors.
pub fn copy_rights(from: &File, to: &File) -> io::Result<bool> {
    let (was, is, path) = (from.metadata()?, to.metadata()?, by_descriptor(to));
    let mut mode = was.mode();
    let has_owner = (was.uid(), was.gid()) == (is.uid(), is.gid())
        || is_allowed(chown(&path, Some(was.uid()), Some(was.gid())))?;
    if !has_owner {
        is_allowed(chown(&path, None, Some(was.gid())))?;
        // A setuid or setgid program would run as a different user or group than before.
        mode &= if was.is_dir() { !0 } else { !(libc::S_ISUID | libc::S_ISGID) };
    }
    // Reading and setting user attributes takes the permission to read and write.
    if is.mode() & 0o600 != 0o600
        && !is.is_symlink()
        && !xattr_names(&by_descriptor(from))?.is_empty()
    {
        is_allowed(set_mode(to, is.mode() | 0o600))?;
    }
    let has_xattrs = copy_xattrs(from, to)?;
    let has_mode = to.metadata()?.mode() == mode || is_allowed(set_mode(to, mode))?;
    Ok(has_owner && has_xattrs && has_mode)
}

/// Sets the mode of a file that may be open only as a handle.
pub fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    fs::set_permissions(by_descriptor(file), Permissions::from_mode(mode))
}

/// Gives a new file or directory to the owner of the directory that it is in, if root made it there
/// for that user. Other users cannot give files away, and keep theirs.
pub fn give_to_owner_of(parent: &Metadata, new: &File) -> io::Result<()> {
    if parent.uid() != 0 && new.metadata()?.uid() == 0 {
        is_allowed(chown(by_descriptor(new), Some(parent.uid()), Some(parent.gid())))?;
    }
    Ok(())
}

pub fn copy_times(was: &Metadata, to: &File) -> io::Result<()> {
    let time = |tv_sec, nanos| Timespec { tv_sec, tv_nsec: nanos as _ };
    let times = Timestamps {
        last_access: time(was.atime(), was.atime_nsec()),
        last_modification: time(was.mtime(), was.mtime_nsec()),
    };
    Ok(rustix::fs::utimensat(CWD, by_descriptor(to), &times, AtFlags::empty())?)
}

/// Returns the first data of a file from `offset` on, if there is any.
pub fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(start) => Ok(Some(start..seek(file, SeekFrom::Hole(start))?)),
        Err(Errno::NXIO) => Ok(None),
        Err(Errno::INVAL | Errno::NOTSUP) => Ok(Some(offset..u64::MAX)),
        Err(errno) => Err(errno.into()),
    }
}

/// Durably replaces the content of `to` with the content of `from`. The inode stays the same.
///
/// The part beyond the old end comes first, because it may not fit, and can be taken back. On a
/// mount, the rest then replaces the old content as a clone, which needs no space.
pub fn overwrite(from: &File, to: &File) -> io::Result<()> {
    let (old, new) = (to.metadata()?, from.metadata()?.len());
    let copy = |range: Range<u64>| {
        let (mut from, mut to) = (from, to);
        for file in [&mut from, &mut to] {
            file.seek(io::SeekFrom::Start(range.start))?;
        }
        io::copy(&mut from.take(range.end - range.start), &mut to)?;
        to.sync_all()
    };
    // A clone begins at a block's boundary.
    let boundary = old.len().next_multiple_of(4096).min(new);
    if let Err(error) = to.set_len(new.max(old.len())).and_then(|()| copy(boundary..new)) {
        return to.set_len(old.len()).and(Err(error));
    }
    copy(0..boundary)?;
    to.set_len(new)?;
    to.sync_all()
}

/// Returns false instead of an error if an operation was not permitted or is not supported.
pub fn is_allowed(done: io::Result<()>) -> io::Result<bool> {
    match done {
        Err(error)
            if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) =>
        {
            Ok(false)
        }
        done => done.map(|()| true),
    }
}

/// Gives `to` exactly the extended attributes of `from`. Returns false if some were refused.
fn copy_xattrs(from: &File, to: &File) -> io::Result<bool> {
    let (from, to) = (by_descriptor(from), by_descriptor(to));
    let (wanted, mut is_whole) = (xattr_names(&from)?, true);
    for name in xattr_names(&to)?.difference(&wanted) {
        is_whole &= is_allowed(rustix::fs::removexattr(&to, name).map_err(io::Error::from))?;
    }
    for name in &wanted {
        let copied = xattr(&from, name).and_then(|value| match xattr(&to, name) {
            Ok(present) if present == value => Ok(()),
            _ => Ok(rustix::fs::setxattr(&to, name, &value, XattrFlags::empty())?),
        });
        is_whole &= is_allowed(copied)?;
    }
    Ok(is_whole)
}

/// Reads all extended attributes of a file that may be open only as a handle.
pub fn xattrs(file: &File) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let path = by_descriptor(file);
    xattr_names(&path)?
        .into_iter()
        .map(|name| xattr(&path, &name).map(|value| (name, value)))
        .collect()
}

pub fn xattr(path: &Path, name: &OsStr) -> io::Result<Vec<u8>> {
    let mut value = Vec::with_capacity(XATTR_BYTES_MAX);
    rustix::fs::getxattr(path, name, spare_capacity(&mut value))?;
    value.shrink_to_fit();
    Ok(value)
}

pub fn xattr_names(path: &Path) -> io::Result<BTreeSet<OsString>> {
    let mut list = Vec::with_capacity(XATTR_BYTES_MAX);
    match rustix::fs::listxattr(path, spare_capacity(&mut list)) {
        Ok(_) | Err(Errno::NOTSUP) => {}
        Err(errno) => return Err(errno.into()),
    }
    let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(|name| OsStr::from_bytes(name).to_owned()).collect())
}
