//! Inspects and aborts a mount's kernel connection through fusectl, which has a directory for each
//! FUSE connection.
//!
//! A user namespace may mount FUSE but not fusectl. There the directory comes from
//! `/sys/fs/fuse/connections` if the container has that. Otherwise the mount works without it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, open, openat};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// More than the background requests that the kernel may have in flight, plus as many programs.
const UNANSWERED_GUESS: u64 = 1024;

/// The fusectl directory of a mount's connection. It is empty once the filesystem is unmounted
/// everywhere. If fusectl is unavailable this is `/dev/null`, in which every name gives ENOTDIR.
#[derive(Debug)]
pub struct Connection(OwnedFd);

impl From<OwnedFd> for Connection {
    fn from(directory: OwnedFd) -> Self {
        Self(directory)
    }
}

impl From<Connection> for OwnedFd {
    fn from(connection: Connection) -> Self {
        connection.0
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Connection {
    /// Opens the directory for the filesystem with this device number. The handle always refers to
    /// the same connection, and does not block unmounting.
    pub fn of(device: &str) -> io::Result<Self> {
        let (_, number) = device.split_once(':').unwrap_or_default();
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = match mount_fusectl() {
            Err(Errno::PERM | Errno::ACCESS) => open(
                format!("/sys/fs/fuse/connections/{number}"),
                flags,
                Mode::empty(),
            )
            .or_else(|error| {
                log::info!(
                    "this container has no /sys/fs/fuse/connections ({error}): working without it"
                );
                open("/dev/null", OFlags::CLOEXEC, Mode::empty())
            })?,
            control => openat(control?, number, flags, Mode::empty())?,
        };
        Ok(Self(directory))
    }

    pub fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Returns whether the filesystem is still mounted anywhere, even if its connection was
    /// aborted. Returns `None` without fusectl.
    pub(super) fn exists(&self) -> Option<bool> {
        match openat(&self.0, "abort", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOTDIR) => None,
            opened => Some(opened.is_ok()),
        }
    }

    /// Returns the number of unanswered requests, including those that the daemon has not read yet.
    /// Without fusectl, returns a generous guess.
    pub(super) fn unanswered(&self) -> io::Result<u64> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let waiting = match openat(&self.0, "waiting", flags, Mode::empty()) {
            Ok(waiting) => waiting,
            Err(Errno::NOENT) => return Ok(0),
            Err(Errno::NOTDIR) => return Ok(UNANSWERED_GUESS),
            Err(error) => return Err(error.into()),
        };
        let mut count = String::new();
        File::from(waiting).read_to_string(&mut count)?;
        count.trim().parse().map_err(io::Error::other)
    }

    /// Aborts the connection. The mount stays in place, and programs get errors from it. Returns
    /// false if the filesystem is no longer mounted. Without fusectl this does nothing and returns
    /// true, because the kernel aborts the connection when the daemon exits.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn cut(&self) -> io::Result<bool> {
        match openat(&self.0, "abort", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty()) {
            Ok(abort) => File::from(abort).write_all(b"1").map(|()| true),
            Err(Errno::NOENT) => Ok(false),
            Err(Errno::NOTDIR) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}

fn mount_fusectl() -> rustix::io::Result<OwnedFd> {
    let control = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(control.as_fd())?;
    fsmount(control.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}
