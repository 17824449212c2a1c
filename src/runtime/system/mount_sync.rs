//! Makes an OkapiFS mount save its changes, and asks it whether any were lost.
//!
//! A sync of a directory is not enough. It skips running copies, and with `fsync_dir=names` all data.
//! It also fails only once after a loss, and a program that ignores the result may get that failure. So our
//! commands also send an ioctl that no other program sends.

use std::fs::File;
use std::io;

use rustix::ioctl::{NoArg, Opcode, ioctl, opcode};

/// The ioctls' types and numbers must not change. They have no argument.
const SYNC_AND_REPORT: Opcode = opcode::none(b'O', 0xa1);
const SYNC: Opcode = opcode::none(b'O', 0xa2);

/// The ioctls of a mount. Both save all of its changes.
#[derive(Clone, Copy)]
pub enum SyncIoctl {
    /// Sent by [`sync_mount`].
    KeepLosses,
    /// Sent by [`sync_and_report`].
    ReportLosses,
}

impl SyncIoctl {
    /// Decodes a command that the kernel has passed on.
    pub fn of(command: u32) -> Option<Self> {
        match command as Opcode {
            SYNC => Some(Self::KeepLosses),
            SYNC_AND_REPORT => Some(Self::ReportLosses),
            _ => None,
        }
    }
}

/// Saves all changes on the mount of `dir`. Fails if any are lost meanwhile, or if an fsync of
/// `dir` fails. The mount still keeps every loss for [`sync_and_report`].
pub fn sync_mount(dir: &File) -> io::Result<()> {
    // The ioctl comes first, because it would miss a write that fails during the fsync.
    let saved = send::<SYNC>(dir);
    saved.and(dir.sync_all())
}

/// Saves all changes on the mount of `dir`. Fails if any were lost without a program being told.
/// The mount then forgets those losses, so the caller must show the error.
pub fn sync_and_report(dir: &File) -> io::Result<()> {
    send::<SYNC_AND_REPORT>(dir)
}

fn send<const OPCODE: Opcode>(dir: &File) -> io::Result<()> {
    // SAFETY: the request has no argument, so the kernel touches no memory of ours.
    Ok(unsafe { ioctl(dir, NoArg::<OPCODE>::new()) }?)
}
