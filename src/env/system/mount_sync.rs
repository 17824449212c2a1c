//! Makes an OkapiFS mount save its changes, and asks it whether any were lost.
//!
//! A sync of a directory fails only once after a loss, and a program that ignores the result may
//! get that failure. So the mount also keeps each loss for an ioctl that no other program sends.

use std::fs::File;
use std::io;

use rustix::io::Errno;
use rustix::ioctl::{NoArg, Opcode, ioctl, opcode};

/// The ioctl's type and number, which must not change. It has no argument.
const SYNC_AND_REPORT: Opcode = opcode::none(b'O', 0xa1);

/// Returns true if the kernel has passed on the ioctl that [`sync_and_report`] sends.
pub(crate) fn is_sync_and_report(command: u32) -> bool {
    command as Opcode == SYNC_AND_REPORT
}

/// Saves all changes on the mount of `dir`. Fails if any were lost without a program being told.
/// The mount then forgets those losses, so the caller must show the error.
pub(crate) fn sync_and_report(dir: &File) -> io::Result<()> {
    let synced = dir.sync_data();
    // SAFETY: the request has no argument, so the kernel touches no memory of ours.
    match unsafe { ioctl(dir, NoArg::<SYNC_AND_REPORT>::new()) } {
        // A daemon of version 0.3.0 or older reports its losses only to the fdatasync.
        Ok(()) | Err(Errno::NOTTY) => synced,
        Err(errno) => synced.and(Err(errno.into())),
    }
}
