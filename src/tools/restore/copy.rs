//! Copies one file out of a snapshot, with all its attributes.
//!
//! `io::copy` between files uses copy_file_range(2), so the copy shares its data with the snapshot,
//! keeps its holes and takes no space. Each function returns false if the caller was not permitted
//! to restore the owner or some other attribute.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, FileType, Mode, OFlags, fallocate, fstatvfs, mknodat, symlinkat};
use rustix::io::Errno;

use super::POLL_INTERVAL;
use super::compare::Side;
use super::stat::Stat;
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::system::copy::{copy_rights, copy_times, is_allowed};

/// Space in a quota may stay reserved for this long after a mount has used or freed it.
pub(super) const QUOTA_DELAY: Duration = Duration::from_secs(5);

/// Copies anything but a directory to a free name. A regular file gets its name when it is whole.
pub(super) fn copy_file(from: Side<'_>, to: &Dir, name: &OsStr) -> Result<bool, PathError> {
    let made = match FileType::from_raw_mode(from.stat.mode) {
        FileType::RegularFile => {
            let (old, new) = (from.dir.regular(from.path, OFlags::RDONLY)?, to.nameless(0o600)?);
            let is_whole = copy_content(&old, &new).map_err(to.error(name))?;
            return to.link(&new, name).map(|()| is_whole);
        }
        FileType::Symlink => symlinkat(from.dir.read_link(from.path)?, to, name),
        kind => mknodat(to, name, kind, Mode::empty(), from.stat.rdev),
    };
    made.map_err(to.error(name))?;
    let new = to.handle(name)?;
    // Another user may have swapped in a different file, in order to gain ownership of it.
    if Stat::from(new.metadata().map_err(to.error(name))?).kind() != from.stat.kind() {
        return Err(Errno::STALE).map_err(to.error(name));
    }
    copy_attributes(&from.dir.handle(from.path)?, &new).map_err(to.error(name))
}

/// Like [`copy_file`] for a regular file, which has its name from the start. That saves requests,
/// but a crash leaves a partial file that only its owner can read.
pub(super) fn copy_to_hidden(from: Side<'_>, to: &Dir, name: &OsStr) -> Result<bool, PathError> {
    let old = from.dir.regular(from.path, OFlags::RDONLY)?;
    let copied = copy_content(&old, &to.create(name)?);
    if copied.is_err() {
        to.remove(name, false)?;
    }
    copied.map_err(to.error(name))
}

/// Gives an existing regular file the old content and attributes. It stays the same inode.
pub(super) fn overwrite_file(
    from: Side<'_>,
    (to, name): (&Dir, &OsStr),
    present: &Stat,
) -> Result<bool, PathError> {
    let (old, new) =
        (from.dir.regular(from.path, OFlags::RDONLY)?, to.regular(name, OFlags::WRONLY)?);
    let overwrite = || {
        let is = new.metadata()?;
        if is.ino() != present.ino {
            return Err(Errno::STALE.into());
        }
        // A large file is cloned in portions, and its owner's quota must not stop that halfway.
        let growth = from.stat.stored.saturating_sub(present.stored);
        if growth > 0
            && let Err(Errno::DQUOT) = fallocate(&new, FallocateFlags::KEEP_SIZE, is.len(), growth)
        {
            return Err(Errno::DQUOT.into());
        }
        if is.len() > from.stat.size {
            new.set_len(from.stat.size)?;
        }
        copy_content(&old, &new)
    };
    overwrite().map_err(to.error(name))
}

/// Restores a file in a volume whose quota has no space for a second copy. A snapshot must have the
/// present file, because it is destroyed first. Tries until the deadline.
pub(super) fn copy_within_quota(
    from: Side<'_>,
    (to, name): (&Dir, &OsStr),
    present: Option<&Stat>,
    deadline: Instant,
) -> Result<bool, PathError> {
    let mut present = present.filter(|is| is.links == 1);
    // The free space does not show the quotas of users and groups. They could refuse the old group
    // after an overwrite, or the copy after a removal.
    let has_owner_quotas = to.number("", "user.okapifs.owner_quotas")? == Some(1);
    let may_overwrite = |is: &&Stat| {
        let keeps_owners =
            is.uid == from.stat.uid && (is.gid == from.stat.gid || !has_owner_quotas);
        is.is_file() && from.stat.is_file() && keeps_owners
    };
    let mut attempt = || {
        let space = fstatvfs(to).map_err(to.error(name))?;
        if space.f_bavail * space.f_frsize + present.map_or(0, |is| is.stored) < from.stat.stored {
            return Err(Errno::DQUOT).map_err(to.error(name));
        }
        if let Some(is) = present.filter(may_overwrite) {
            match overwrite_file(from, (to, name), is) {
                Err(error) if is_in_use_or_read_only(&error) => {}
                done => return done,
            }
        }
        if present.is_some() && has_owner_quotas {
            return Err(Errno::DQUOT).map_err(to.error(name));
        }
        if present.take().is_some() {
            to.remove(name, false)?;
        }
        copy_file(from, to, name)
    };
    loop {
        match attempt() {
            Err(error) if error.is(Errno::DQUOT) && Instant::now() < deadline => {
                std::thread::sleep(POLL_INTERVAL);
            }
            done => return done,
        }
    }
}

/// Returns true if a file cannot be opened for writing, although it may still be replaced.
pub(super) fn is_in_use_or_read_only(error: &PathError) -> bool {
    error.is(Errno::ACCESS) || error.is(Errno::TXTBSY)
}

fn copy_content(mut from: &File, mut to: &File) -> io::Result<bool> {
    io::copy(&mut from, &mut to)?;
    copy_attributes(from, to)
}

pub(super) fn copy_attributes(from: &File, to: &File) -> io::Result<bool> {
    let has_rights = copy_rights(from, to)?;
    Ok(is_allowed(copy_times(&from.metadata()?, to))? && has_rights)
}
