//! Giving a file the attributes or the content of another, as `cp --archive` does. Both are open, if only by a handle: a name could lead to
//! something else by now.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Seek};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};

use super::beneath::by_descriptor;
use crate::types::acl::{ACCESS_ACL, DEFAULT_ACL};

/// The longest value, and the longest list of names, that Linux allows.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Copies owner, extended attributes (ACLs among them) and mode. Who may not give a file away keeps it, and what he may not set
/// is left out. What is equal already is not set: on a mount each change waits for the monitors.
pub(crate) fn copy_rights(from: &File, to: &File) -> io::Result<()> {
    let (was, is, path) = (from.metadata()?, to.metadata()?, by_descriptor(to));
    let mut mode = was.mode();
    if (was.uid(), was.gid()) != (is.uid(), is.gid())
        && !is_allowed(chown(&path, Some(was.uid()), Some(was.gid())))?
    {
        is_allowed(chown(&path, None, Some(was.gid())))?;
        // It would run as somebody else than it did.
        mode &= if was.is_dir() { !0 } else { !(libc::S_ISUID | libc::S_ISGID) };
    }
    copy_xattrs(&by_descriptor(from), &path)?;
    match to.metadata()?.mode() == mode {
        true => Ok(()),
        false => fs::set_permissions(&path, Permissions::from_mode(mode)),
    }
}

/// Gives a new file or directory to the owner of the directory that it is in, if root made it there
/// for that user. Other users cannot give files away, and keep theirs.
pub(crate) fn give_to_owner_of(parent: &Metadata, new: &File) -> io::Result<()> {
    if parent.uid() != 0 && new.metadata()?.uid() == 0 {
        is_allowed(chown(by_descriptor(new), Some(parent.uid()), Some(parent.gid())))?;
    }
    Ok(())
}

pub(crate) fn copy_times(was: &Metadata, to: &File) -> io::Result<()> {
    let time = |tv_sec, nanos| Timespec { tv_sec, tv_nsec: nanos as _ };
    let times = Timestamps {
        last_access: time(was.atime(), was.atime_nsec()),
        last_modification: time(was.mtime(), was.mtime_nsec()),
    };
    Ok(rustix::fs::utimensat(CWD, by_descriptor(to), &times, AtFlags::empty())?)
}

/// Gives a file that was just opened the content of another, durably. It stays the file that it is.
pub(crate) fn overwrite(mut from: &File, mut to: &File) -> io::Result<()> {
    from.rewind()?;
    to.set_len(0)?;
    io::copy(&mut from, &mut to)?;
    to.sync_all()
}

/// Whether it was done: `false` in the place of a refusal for want of rights.
pub(crate) fn is_allowed(done: io::Result<()>) -> io::Result<bool> {
    match done {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        done => done.map(|()| true),
    }
}

fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let mut room = vec![0; XATTR_BYTES_MAX];
    // A new file has inherited them, and they may let in more people.
    for name in xattr_names(to, &mut room)? {
        if [ACCESS_ACL, DEFAULT_ACL].contains(&name.as_bytes()) {
            rustix::fs::removexattr(to, &name)?;
        }
    }
    for name in xattr_names(from, &mut room)? {
        let copied = rustix::fs::getxattr(from, &name, &mut room[..]).and_then(|length| {
            rustix::fs::setxattr(to, &name, &room[..length], XattrFlags::empty())
        });
        is_allowed(copied.map_err(io::Error::from))?;
    }
    Ok(())
}

fn xattr_names(path: &Path, room: &mut [u8]) -> io::Result<Vec<OsString>> {
    let length = rustix::fs::listxattr(path, &mut *room)?;
    let names = room[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(|name| OsStr::from_bytes(name).to_owned()).collect())
}
