//! The kernel's side of a mount, seen from outside: fusectl has a directory for each connection to a FUSE daemon.
//!
//! A user namespace may mount FUSE but not fusectl. There the directory comes from
//! `/sys/fs/fuse/connections` if the container has that. Otherwise the mount works without it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{Mode, OFlags, open, openat};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// More than the background requests that the kernel may have in flight, plus as many programs.
const UNANSWERED_GUESS: u64 = 1024;

/// The directory that fusectl has for the connection of a mount. It is empty once that is unmounted everywhere.
/// Where fusectl is unavailable this is `/dev/null`, in which every name gives ENOTDIR.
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

impl Connection {
    /// That of the mounted filesystem with that number. It is this connection for ever, and holds up no unmounting.
    pub(super) fn of(device: &str) -> io::Result<Self> {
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

    pub(super) fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Whether the filesystem is still mounted somewhere, cut or not. `None` without fusectl.
    pub(super) fn exists(&self) -> Option<bool> {
        match openat(&self.0, "abort", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOTDIR) => None,
            opened => Some(opened.is_ok()),
        }
    }

    /// How many requests have no answer yet, read by us or not. Without fusectl, a generous guess.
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

    /// Cuts it: programs get an error from the mount, which stays. False if nothing is mounted any more.
    /// Without fusectl it does nothing and returns true: the kernel cuts the connection when the
    /// daemon has exited.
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
