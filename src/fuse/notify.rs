//! Sends FUSE notifications, which tell the kernel that its cached data is stale.
//!
//! A notification may block on locks and pages that the kernel releases only after a request has
//! been answered. So notifications are never sent from a FUSE thread or a task (K2).
//!
//! fuser implements most of them. This module encodes the others, including a deliberately
//! incomplete FUSE_NOTIFY_STORE, which makes the kernel increase a file's cached size.

#![expect(clippy::host_endian_bytes, reason = "the kernel speaks this machine's byte order")]

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::ptr;
use std::sync::OnceLock;

use fuser::INodeNo;

const FUSE_NOTIFY_INVAL_INODE: u32 = 2;
const FUSE_NOTIFY_INVAL_ENTRY: u32 = 3;
const FUSE_NOTIFY_STORE: u32 = 4;
const FUSE_NOTIFY_RESEND: u32 = 7;

/// Sends notifications on one FUSE connection.
pub(super) struct Notifier {
    device: File,
    session: OnceLock<fuser::Notifier>,
}

impl Notifier {
    /// Creates a notifier. `device` is a descriptor of the connection.
    pub(super) fn new(device: OwnedFd) -> Self {
        Self { device: device.into(), session: OnceLock::new() }
    }

    /// Enables notifications after the FUSE handshake. Before it, the kernel has nothing cached.
    pub(super) fn begin(&self, session: fuser::Notifier) {
        self.session.get_or_init(|| session);
    }

    fn session(&self) -> &fuser::Notifier {
        self.session.get().expect("requests come after the first words")
    }

    /// Invalidates an inode's attributes, and its pages for `length` bytes from `offset`. A length
    /// of 0 means up to the end.
    pub(super) fn inval_inode(&self, node: INodeNo, offset: i64, length: i64) -> io::Result<()> {
        self.session().inval_inode(node, offset, length)
    }

    /// Invalidates only an inode's attributes. Returns false if the kernel does not have the inode.
    pub(super) fn inval_attributes(&self, node: INodeNo) -> io::Result<bool> {
        let no_pages = (-1_i64).cast_unsigned();
        self.write_unless(
            libc::ENOENT,
            &message(FUSE_NOTIFY_INVAL_INODE, &[node.0, no_pages, 0], &[], 0),
        )
    }

    /// Expires a cached name, so that the kernel looks it up again before using it. Programs that
    /// have it open or use it as their working directory keep the entry. Linux before 6.5 (or
    /// 6.1.110) removes the entry instead.
    pub(super) fn inval_entry(&self, dir: INodeNo, name: &[u8]) -> io::Result<()> {
        let name = OsStr::from_bytes(name);
        match self.session().expire_entry(dir, name) {
            Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => {
                self.session().inval_entry(dir, name)
            }
            told => told,
        }
    }

    /// Tells the kernel that a file is at least `length` bytes long. When data is stored in the
    /// kernel's cache beyond the end of a file, the kernel extends the file before it copies the
    /// data. So this announces the last byte but passes an invalid address for it. The pages
    /// from `stale_from` up to that byte are dropped first.
    pub(super) fn reaches(&self, node: INodeNo, length: u64, stale_from: u64) -> io::Result<()> {
        let Some(last) = length.checked_sub(1) else { return Ok(()) };
        if stale_from < length {
            self.inval_inode(node, stale_from.cast_signed(), (length - stale_from).cast_signed())?;
        }
        let told = message(FUSE_NOTIFY_STORE, &[node.0, last], &[1, 0], 1);
        let there = libc::iovec { iov_base: told.as_ptr().cast_mut().cast(), iov_len: told.len() };
        let missing = libc::iovec { iov_base: ptr::null_mut(), iov_len: 1 };
        let parts = [there, missing];
        // SAFETY: the parts outlive the call, which only reads them and fails on an unmapped
        // address.
        let sent = unsafe { libc::writev(self.device.as_raw_fd(), parts.as_ptr(), 2) };
        match io::Error::last_os_error() {
            _ if sent >= 0 => {
                Err(io::Error::other("the kernel accepted a notification from an unmapped address"))
            }
            // ENOENT means that the kernel does not have the inode cached.
            error if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            // The failed copy leaves an empty page behind. A reader that fills such a page does not
            // notice if it is invalidated meanwhile, and returns zeros for newly appended data.
            error if error.raw_os_error() == Some(libc::EFAULT) => {
                self.inval_inode(node, last.cast_signed(), 1)
            }
            error => Err(error),
        }
    }

    /// Makes the kernel queue all unanswered requests again (Linux 6.9). Returns false if the
    /// kernel does not support this.
    ///
    /// fuser cannot send this, because its session is not on the device yet (see
    /// [`handshake`](crate::workarounds::handshake)).
    pub(super) fn resend(&self) -> io::Result<bool> {
        self.write_unless(libc::EINVAL, &message(FUSE_NOTIFY_RESEND, &[], &[], 0))
    }

    /// Answers a request with EIO. Returns false if it is not outstanding.
    pub(super) fn fail(&self, unique: u64) -> io::Result<bool> {
        let mut reply = message((-libc::EIO).cast_unsigned(), &[], &[], 0);
        reply[8..].copy_from_slice(&unique.to_ne_bytes());
        self.write_unless(libc::ENOENT, &reply)
    }

    /// Returns true if the kernel does not have this regular file. It asks to invalidate a name in
    /// the file, which has no effect and otherwise fails with ENOTDIR.
    pub(super) fn lacks_file(&self, node: INodeNo) -> bool {
        let told = [&message(FUSE_NOTIFY_INVAL_ENTRY, &[node.0], &[1, 0], 2), &b"x\0"[..]].concat();
        matches!(self.write_unless(libc::ENOENT, &told), Ok(false))
    }

    fn write_unless(&self, errno: i32, message: &[u8]) -> io::Result<bool> {
        match (&self.device).write(message) {
            Err(error) if error.raw_os_error() == Some(errno) => Ok(false),
            written => written.map(|_| true),
        }
    }

    /// Makes the kernel forget any of these inodes that only cached names refer to (Linux 6.18).
    /// Returns false if the kernel does not support this.
    pub(super) fn prune(&self, nodes: &[INodeNo]) -> io::Result<bool> {
        match self.session().prune(nodes) {
            Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => Ok(false),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(true),
        }
    }
}

/// Encodes a notification's header and fields. The length allows for `more` bytes to follow.
fn message(code: u32, long: &[u64], short: &[u32], more: usize) -> Vec<u8> {
    const HEAD_BYTES: usize = 16;
    let length = HEAD_BYTES + 8 * long.len() + 4 * short.len() + more;
    let length = u32::try_from(length).expect("a few thousand inodes at most");
    let mut message = Vec::with_capacity(length as usize);
    [length, code, 0, 0].iter().for_each(|field| message.extend(field.to_ne_bytes()));
    long.iter().for_each(|field| message.extend(field.to_ne_bytes()));
    short.iter().for_each(|field| message.extend(field.to_ne_bytes()));
    message
}
