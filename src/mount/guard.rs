//! A watchdog that unblocks programs and remounts when a mount's daemon is
//! killed.
//!
//! The kernel aborts a FUSE connection when the last descriptor for it is closed. But a daemon
//! thread that invalidates pages waits for any of them that are being read, and only the reply to
//! the read ends that wait. If the daemon is killed, for example by the OOM killer, the reply never
//! comes. The thread never exits, the descriptor stays open, and programs on the mount hang forever
//! and do not even respond to SIGKILL.
//!
//! Each mount therefore has a small companion process. The kernel notifies it when the daemon dies,
//! and it aborts the connection. It then remounts the filesystem, unless an agent does that.
//! Otherwise a mount from fstab would stay dead until an administrator unmounted it.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use anyhow::Context;

use super::background;
use super::successor::Predecessor;
use crate::agent::backoff;
use crate::agent::processes::in_own_session;
use crate::env::system::lock::inherit_nothing;
use crate::fuse;

/// A running guard. It keeps running when this value is dropped.
pub(crate) struct Guard(Child);

impl Guard {
    /// Ends the guard, because another process and its guard have taken over the connection.
    pub(crate) fn dismiss(mut self) -> anyhow::Result<()> {
        let ended = self.0.kill().and_then(|()| self.0.wait());
        ended.map(drop).context("the process that guards the mount cannot be stopped")
    }
}

/// Starts a guard for this process. If `again` is given, the guard remounts at that mountpoint with
/// that process's command line. The guard reacts to the exit of the calling thread.
pub(crate) fn start(
    connection: fuse::Connection,
    again: Option<(&Path, &Predecessor)>,
) -> anyhow::Result<Guard> {
    // This runs the same binary, even if the file at its path has been replaced.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("okapifs").arg("mount-guard").arg(std::process::id().to_string());
    if let Some((at, this)) = again {
        command.arg("--at").arg(at).arg("--").args(this.command());
    }
    command.stdin(OwnedFd::from(connection)).stdout(Stdio::null());
    in_own_session(&mut command);
    // Inherited descriptors would let the guard hold the mount's locks for a moment after the mount
    // exits. That is tolerated if the kernel cannot prevent it.
    //
    // SAFETY: `inherit_nothing` is async-signal-safe, so it may be called between fork and exec.
    unsafe {
        command.pre_exec(|| {
            inherit_nothing().ok();
            Ok(())
        });
    }
    command.spawn().map(Guard).context("cannot start the process that guards the mount")
}

pub(crate) fn run(daemon: u32, at: Option<&Path>, again: &[OsString]) -> anyhow::Result<()> {
    let connection = io::stdin().as_fd().try_clone_to_owned().context("no connection was given")?;
    let connection = fuse::Connection::from(connection);
    wait_for_death(daemon);
    let is_mounted = connection.cut().context("the connection cannot be aborted")?;
    if let (true, Some(at), [program, mount, words @ ..]) = (is_mounted, at, again) {
        let mut command = Command::new(program);
        mount_again(&connection, at, command.arg(mount).arg("--revive").args(words))?;
    }
    Ok(())
}

/// Mounts again, unless the dead mount has been unmounted or replaced in the meantime. The guard
/// does not access a replacement, because that would keep others from unmounting it.
fn mount_again(
    connection: &fuse::Connection,
    at: &Path,
    command: &mut Command,
) -> anyhow::Result<()> {
    let mut attempts = 0;
    loop {
        thread::sleep(backoff::delay(attempts));
        if !connection.cut()? || !fuse::is_dead(at) {
            return Ok(());
        }
        log::warn!("no process serves the mount at {}: mounting it again", at.display());
        if fuse::is_automounted(at) {
            // autofs mounts it on the next access, provided that the dead mount is gone.
            return Ok(fuse::clear_dead(at)?);
        }
        match background::begin(command) {
            Ok(()) => return Ok(()),
            Err(error) => log::error!("{} is not mounted: {error:#}", at.display()),
        }
        attempts += 1;
    }
}

/// Waits until the thread that started this process has exited. `daemon` is the ID of that thread's
/// process.
fn wait_for_death(daemon: u32) {
    // The daemon remains our parent while any of its threads is stuck, so only the signal is
    // reliable.
    let told = libc::SIGTERM;
    // SAFETY: the signal set and the `siginfo_t` are plain data that these calls fill in or read.
    // `si_pid` is set for a signal that a process sent, and is an arbitrary but valid integer
    // otherwise.
    unsafe {
        let mut signals = std::mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::sigaddset(&raw mut signals, told);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut());
        libc::prctl(libc::PR_SET_PDEATHSIG, told);
        let mut from: libc::siginfo_t = std::mem::zeroed();
        while parent_id() == daemon {
            let caught = libc::sigwaitinfo(&raw const signals, &raw mut from);
            if caught == told && u32::try_from(from.si_pid()) == Ok(daemon) {
                break;
            }
        }
        // The signal arrives again for each daemon thread that outlived the previous one. None of
        // these signals may terminate the guard.
        libc::prctl(libc::PR_SET_PDEATHSIG, 0);
        let now = std::mem::zeroed();
        while libc::sigtimedwait(&raw const signals, &raw mut from, &raw const now) == told {}
        // Child processes inherit the signal mask, and must be able to receive the signal.
        libc::sigprocmask(libc::SIG_UNBLOCK, &raw const signals, std::ptr::null_mut());
    }
}
