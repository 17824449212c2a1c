//! File locks that limit a data directory to one process, and prove that a process is alive.
//!
//! Both are open file description locks (OFD, `F_OFD_SETLK`). The kernel releases them however the
//! process dies, so no stale lock file needs to be removed by hand. A forked child keeps them
//! through its copy of the descriptor, so they survive when a daemon goes into the background.
//! Unlike the older POSIX locks, they are not lost when another part of the process opens and
//! closes the same file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::simulated;

/// The maximum number of bytes read from a lock file, which contains a process ID.
pub const PID_BYTES_MAX: u64 = 20;

/// Why a lock was not taken.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock.
    #[error(
        "{} is in use by {}: stop that process first, or choose another directory",
        .path.display(),
        .pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
    )]
    Held {
        /// The directory, or the lock file of a running process.
        path: PathBuf,
        /// The holder's process ID, if it can be read.
        pid: Option<u32>,
    },
    /// The lock file cannot be made or locked.
    #[error("{} cannot be locked: {error}", .path.display())]
    Failed {
        /// The directory, or the lock file of a running process.
        path: PathBuf,
        error: io::Error,
    },
}

/// A data directory that belongs to this process until the value is dropped or the process ends.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

impl DirLock {
    /// Takes the lock `dir/lock` and writes the process's id into it. Does not wait.
    pub fn take(dir: &Path) -> Result<Self, LockError> {
        let file = take(&dir.join("lock"), dir)?;
        Ok(Self { _file: file })
    }
}

/// Proof that this process is alive: a file that stays locked until the value is dropped or the
/// process ends, however it ends. Dropping removes the file, unless other processes may hold the
/// lock too.
#[derive(Debug)]
pub struct RunLock {
    path: PathBuf,
    file: File,
    is_shared: bool,
}

impl RunLock {
    /// Makes the file and locks it. Does not wait.
    pub fn create(path: &Path) -> Result<Self, LockError> {
        let file = take(path, path)?;
        Ok(Self { path: path.to_owned(), file, is_shared: false })
    }

    /// Continues the lock of another process, which has called [`Self::share`].
    pub fn inherit(path: &Path, descriptor: OwnedFd) -> Self {
        Self { path: path.to_owned(), file: descriptor.into(), is_shared: true }
    }

    /// Returns a descriptor for another process. The lock lasts as long as any copy of it.
    pub fn share(&mut self) -> io::Result<OwnedFd> {
        self.is_shared = true;
        self.file.as_fd().try_clone_to_owned()
    }

    /// Records that no other process will need the lock.
    pub fn unshare(&mut self) {
        self.is_shared = false;
    }

    /// Returns true if the lock at `path` is free, which means that its process is dead. A lock
    /// that cannot be checked counts as held, because declaring a live process dead would lose its
    /// data.
    pub fn is_free(path: &Path) -> bool {
        match File::open(path) {
            Ok(file) => is_unlocked(&file).unwrap_or(false),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

impl Drop for RunLock {
    fn drop(&mut self) {
        // Remove the file while it is still locked, so that later processes create a new one. If it
        // stays behind, it counts as free.
        if !self.is_shared
            && let Err(error) = fs::remove_file(&self.path)
        {
            log::debug!("{} was not removed: {error}", self.path.display());
        }
    }
}

/// Lets the processes on one filesystem take turns, whichever directories they use. They lock its
/// topmost directory with flock(2), which needs no write permission and leaves no file behind.
#[derive(Debug)]
pub struct Turns {
    root: PathBuf,
}

/// The turn of this process, until the value is dropped or the process ends.
#[derive(Debug)]
pub struct Turn {
    _root: File,
}

impl Turns {
    /// Takes turns with all processes on the filesystem that contains `dir`.
    pub fn on_filesystem_of(dir: &Path) -> io::Result<Self> {
        simulated!(_ => Ok(Self::in_dir(dir)));
        let mut root = dir.canonicalize()?;
        let device = root.metadata()?.dev();
        while let Some(parent) = root.parent()
            && parent.metadata()?.dev() == device
        {
            root = parent.to_owned();
        }
        Ok(Self::in_dir(&root))
    }

    /// Takes turns with all processes that pass the same directory.
    pub fn in_dir(dir: &Path) -> Self {
        Self { root: dir.to_owned() }
    }

    /// Takes the turn, or returns `None` if another process has it. Does not wait.
    ///
    /// # Errors
    ///
    /// Fails if open(2) or flock(2) fails.
    pub fn try_take(&self) -> io::Result<Option<Turn>> {
        let root = File::open(&self.root)?;
        match root.try_lock() {
            Ok(()) => Ok(Some(Turn { _root: root })),
            Err(std::fs::TryLockError::WouldBlock) => Ok(None),
            Err(std::fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

/// A lock that a child process holds from its start. The parent takes it, the child inherits the
/// descriptor, and the kernel releases it when both have closed it. Any process can therefore check
/// at any time whether the child is alive, even if the parent died before it could record the
/// child.
#[derive(Debug)]
pub struct BirthLock {
    file: File,
}

impl BirthLock {
    /// Creates and locks the file for a child that is about to start. Does not wait. Dropping the
    /// value leaves the lock to the child, if there is one.
    pub fn take(path: &Path) -> Result<Self, LockError> {
        let failed = |error| LockError::Failed { path: path.to_owned(), error };
        let mut file = open(path).map_err(failed)?;
        if !try_lock(&file).map_err(failed)? {
            return Err(LockError::Held { path: path.to_owned(), pid: read_pid(&mut file) });
        }
        file.set_len(0).map_err(failed)?;
        Ok(Self { file })
    }

    /// The descriptor, for [`Self::hand_over`].
    pub fn descriptor(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Keeps the lock open across exec, and writes the child's process ID into the file. Call this
    /// in the child between fork and exec, with the [`Self::descriptor`] of a lock that the parent
    /// has taken. Other descriptors above 2 are closed on exec, so that children do not keep the
    /// parent's own lock alive. This function is async-signal-safe and does not allocate.
    ///
    /// # Errors
    ///
    /// Fails if `close_range(2)` (Linux 5.11), fcntl(2) or write(2) fails.
    pub fn hand_over(descriptor: RawFd) -> io::Result<()> {
        let mut digits = [b'\n'; PID_BYTES_MAX as usize];
        let mut begin = digits.len() - 1;
        let mut rest = std::process::id();
        while rest > 0 {
            begin -= 1;
            digits[begin] = b'0' + u8::try_from(rest % 10).expect("a digit");
            rest /= 10;
        }
        let text = &digits[begin..];
        inherit_nothing()?;
        // SAFETY: both calls merely fail if the descriptor is not open. The only pointer is to
        // `text`, which outlives write(2).
        let done = unsafe {
            libc::fcntl(descriptor, libc::F_SETFD, 0) == 0
                && libc::write(descriptor, text.as_ptr().cast(), text.len()) >= 0
        };
        if done { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// The process that holds the lock at `path`; `None` when none does.
    pub fn holder(path: &Path) -> Option<u32> {
        let mut file = File::open(path).ok()?;
        let is_held = !is_unlocked(&file).unwrap_or(true);
        if is_held { read_pid(&mut file) } else { None }
    }
}

/// Marks all descriptors except the standard three as close-on-exec, so that a child keeps none of
/// its parent's locks alive. Call this between fork and exec. It is async-signal-safe and does not
/// allocate.
///
/// # Errors
///
/// Fails if `close_range(2)` (Linux 5.11) fails.
pub(crate) fn inherit_nothing() -> io::Result<()> {
    // SAFETY: the call takes no pointers, and closes nothing before exec.
    let done =
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Opens and locks the file at `path`; errors name `subject`.
fn take(path: &Path, subject: &Path) -> Result<File, LockError> {
    let failed = |error| LockError::Failed { path: subject.to_owned(), error };
    loop {
        let opened = open(path);
        // A filesystem becomes read-only when its disk fails. No process can then take the lock or
        // do any harm, but an earlier holder still has the lock.
        let is_read_only =
            matches!(&opened, Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem);
        let mut file = if is_read_only { File::open(path) } else { opened }.map_err(failed)?;
        let is_ours = if is_read_only { is_unlocked(&file) } else { try_lock(&file) };
        if !is_ours.map_err(failed)? {
            return Err(LockError::Held { path: subject.to_owned(), pid: read_pid(&mut file) });
        }
        if is_read_only {
            return Ok(file);
        }
        // The previous holder may have removed the file after we opened it and before we locked it.
        if is_at(&file, path).map_err(failed)? {
            // The process ID is only informational, and a failing disk may reject all writes.
            if let Err(error) = write_pid(&mut file) {
                log::warn!("{}: {error}", path.display());
            }
            return Ok(file);
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let ours = file.metadata()?;
    match fs::metadata(path) {
        Ok(there) => Ok((ours.dev(), ours.ino()) == (there.dev(), there.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn write_pid(file: &mut File) -> io::Result<()> {
    file.set_len(0)?;
    writeln!(file, "{}", std::process::id())
}

fn read_pid(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.take(PID_BYTES_MAX).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Takes a write lock on the whole file. Returns false if the file is already locked.
fn try_lock(file: &File) -> io::Result<bool> {
    match lock_call(file, libc::F_OFD_SETLK, &mut whole_file()) {
        Ok(()) => Ok(true),
        Err(error) => match error.raw_os_error() {
            Some(libc::EAGAIN | libc::EACCES) => Ok(false),
            _ => Err(error),
        },
    }
}

/// Returns true if [`try_lock`] would succeed, without taking the lock.
pub fn is_unlocked(file: &File) -> io::Result<bool> {
    let mut lock = whole_file();
    lock_call(file, libc::F_OFD_GETLK, &mut lock)?;
    Ok(i32::from(lock.l_type) == libc::F_UNLCK)
}

fn whole_file() -> libc::flock {
    libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}

fn lock_call(file: &File, command: libc::c_int, lock: &mut libc::flock) -> io::Result<()> {
    // SAFETY: the descriptor is open as long as `file` is borrowed, and `lock` is a valid structure
    // that the kernel reads and writes before it returns.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut *lock) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Locks of open file descriptions conflict within one process as they do between two.

    #[test]
    fn a_directory_has_one_process_and_the_error_names_it() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let lock = DirLock::take(dir.path()).expect("free");
        let error = DirLock::take(dir.path()).expect_err("held").to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        assert!(error.contains(&dir.path().display().to_string()), "{error}");
        drop(lock);
        drop(DirLock::take(dir.path()).expect("free again"));
    }

    #[test]
    fn a_missing_directory_is_an_error() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let error = DirLock::take(&dir.path().join("none")).expect_err("missing");
        assert!(matches!(error, LockError::Failed { .. }), "{error}");
    }

    #[test]
    fn a_child_is_born_with_its_lock_and_takes_it_along() {
        use std::os::unix::process::CommandExt;
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("child");
        assert_eq!(BirthLock::holder(&path), None, "not there");
        let lock = BirthLock::take(&path).expect("free");
        let descriptor = lock.descriptor();
        let mut sleep = std::process::Command::new("sleep");
        sleep.arg("60");
        // SAFETY: `hand_over` is async-signal-safe, and `lock` is still open when it runs.
        unsafe { sleep.pre_exec(move || BirthLock::hand_over(descriptor)) };
        let mut child = sleep.spawn().expect("there is a sleep(1)");
        drop(lock);
        assert_eq!(BirthLock::holder(&path), Some(child.id()));
        let inherited = || {
            let descriptors = std::fs::read_dir(format!("/proc/{}/fd", child.id()));
            descriptors.expect("/proc").count()
        };
        // Standard input, output, error, and the lock. (While it starts it has a library open,
        // too.)
        let since = std::time::Instant::now();
        while inherited() != 4 {
            assert!(since.elapsed().as_secs() < 10, "it has {} descriptors", inherited());
            std::thread::yield_now();
        }
        assert!(matches!(BirthLock::take(&path), Err(LockError::Held { pid: Some(_), .. })));
        child.kill().expect("ours");
        child.wait().expect("ours");
        assert_eq!(BirthLock::holder(&path), None, "it died with the child");
        drop(BirthLock::take(&path).expect("free again"));
    }

    #[test]
    fn a_run_lock_is_free_when_its_process_is_gone() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("run");
        assert!(RunLock::is_free(&path), "not there");
        let lock = RunLock::create(&path).expect("free");
        assert!(!RunLock::is_free(&path), "held");
        assert!(!RunLock::is_free(&path), "looking does not take or break it");
        assert!(matches!(RunLock::create(&path), Err(LockError::Held { .. })));
        drop(lock);
        assert!(RunLock::is_free(&path) && !path.exists());
        fs::write(&path, "12345\n").expect("written");
        assert!(RunLock::is_free(&path), "left over by a process that was killed");
    }
}
