//! Tells a failing filesystem from one that lacks a feature, and reads past its caches.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};

use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags, fadvise, statx};
use rustix::io::Errno;

use okapifs_runtime::system::beneath::{Dir, PathError};

/// The errors of a disk, a connection or this machine. Filesystems use almost any other error for a
/// feature that they lack.
const FAULTS: [Errno; 16] = [
    Errno::IO,
    Errno::UCLEAN,
    Errno::BADMSG,
    Errno::ROFS,
    Errno::NODEV,
    Errno::NXIO,
    Errno::STALE,
    Errno::NOTCONN,
    Errno::CONNABORTED,
    Errno::CONNRESET,
    Errno::HOSTDOWN,
    Errno::TIMEDOUT,
    Errno::AGAIN,
    Errno::NOMEM,
    Errno::MFILE,
    Errno::NFILE,
];

pub(super) fn is_fault(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| FAULTS.contains(&errno))
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

pub(super) fn is_refusal(error: &io::Error) -> bool {
    !is_fault(error) && !is_full(error)
}

/// Returns `None` if the filesystem has refused a call, although it works and has space.
pub(super) fn unless_refused<T>(done: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match done.map_err(Into::into) {
        Err(error) if is_refusal(&error) => Ok(None),
        done => done.map(Some),
    }
}

/// Returns a file's attributes as the filesystem has them, and not as the kernel has cached them.
pub(super) fn stored(file: &File) -> io::Result<Metadata> {
    statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS)?;
    file.metadata()
}

pub(super) fn drop_cache(file: &File) -> io::Result<()> {
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}

/// Makes a file durable, if the filesystem has a way to do so.
pub(super) fn sync(file: &File) -> io::Result<()> {
    match rustix::fs::fsync(file) {
        Err(Errno::INVAL | Errno::NOTSUP | Errno::NOSYS) => Ok(()),
        synced => Ok(synced?),
    }
}

pub(super) fn sync_dir(dir: &Dir) -> Result<(), PathError> {
    sync(&dir.file("", OFlags::DIRECTORY)?).map_err(dir.error(""))
}
