//! Reads from `/proc` which rename a thread is making, for [`renames`](super::renames) and
//! [`moved_dirs`](crate::moved_dirs).
//!
//! Everything here can block and can send requests to this same mount, so it runs on a thread for
//! blocking calls.
//!
//! Delete this when FUSE tells a lookup which system call it serves.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use fuser::INodeNo;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, StatxFlags, open, openat2, statx};

use super::system_call::{self, PAUSE, SystemCall};

/// The name that is being renamed.
#[derive(Debug)]
pub(crate) struct Source {
    pub dir: INodeNo,
    pub name: Vec<u8>,
}

/// A path argument of a system call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PathArgument {
    /// The descriptor at which a relative path starts, or `AT_FDCWD`.
    start: i32,
    /// Where the path is in the program's memory.
    address: u64,
}

/// Returns the source of the rename that `thread` is making, if the target is `name` in `dir` and
/// both are on the filesystem numbered `device`.
pub(crate) fn source(
    thread: u32,
    device: &str,
    (dir, name): (INodeNo, &[u8]),
    patience: Duration,
) -> io::Result<Option<Source>> {
    let Some([from, to]) = system_call::of(thread, patience)?.and_then(paths) else {
        return Ok(None);
    };
    let memory = File::open(format!("/proc/{thread}/mem"))?;
    let (from_path, to_path) = (read_path(&memory, from)?, read_path(&memory, to)?);
    let ((from_dir, from_name), (to_dir, to_name)) = (split(&from_path), split(&to_path));
    if to_name != name || resolve(thread, device, to.start, to_dir)? != Some(dir) {
        return Ok(None);
    }
    let dir = resolve(thread, device, from.start, from_dir)?;
    Ok(dir.map(|dir| Source { dir, name: from_name.to_vec() }))
}

/// Makes the kernel look up the target of the rename that `thread` is making, if there is one.
pub(crate) fn look_up_target(thread: u32, device: &str, patience: Duration) -> io::Result<()> {
    let Some([_, to]) = system_call::of(thread, patience)?.and_then(paths) else { return Ok(()) };
    let path = read_path(&File::open(format!("/proc/{thread}/mem"))?, to)?;
    match resolve(thread, device, to.start, &path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        found => found.map(drop),
    }
}

/// Returns the source and the target, if the call is a rename.
fn paths(SystemCall { number, arguments }: SystemCall) -> Option<[PathArgument; 2]> {
    let mut arguments = arguments.into_iter();
    let mut next = || arguments.next();
    let has_descriptors = match number {
        libc::SYS_renameat | libc::SYS_renameat2 => true,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rename => false,
        _ => return None,
    };
    let mut path = || {
        let start = match has_descriptors {
            // The kernel ignores the upper half of the register.
            true => u32::try_from(next()? & u64::from(u32::MAX)).ok()?.cast_signed(),
            false => libc::AT_FDCWD,
        };
        Some(PathArgument { start, address: next()? })
    };
    Some([path()?, path()?])
}

fn read_path(memory: &File, argument: PathArgument) -> io::Result<Vec<u8>> {
    let mut path = vec![0; libc::PATH_MAX as usize];
    let read = memory.read_at(&mut path, argument.address)?;
    let end = path[..read].iter().position(|byte| *byte == 0);
    path.truncate(end.ok_or(io::ErrorKind::InvalidData)?);
    Ok(path)
}

/// Splits a path into its directory and its last component.
fn split(mut path: &[u8]) -> (&[u8], &[u8]) {
    while let Some(shorter) = path.strip_suffix(b"/") {
        path = shorter;
    }
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => path.split_at(slash + 1),
        None => (b".", path),
    }
}

/// The directory that `path` names for the thread, if it is on the filesystem numbered `device`.
fn resolve(thread: u32, device: &str, start: i32, path: &[u8]) -> io::Result<Option<INodeNo>> {
    let (start, how) = match start {
        _ if path.starts_with(b"/") => ("root".to_owned(), ResolveFlags::IN_ROOT),
        libc::AT_FDCWD => ("cwd".to_owned(), ResolveFlags::empty()),
        descriptor => (format!("fd/{descriptor}"), ResolveFlags::empty()),
    };
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let start = open(format!("/proc/{thread}/{start}"), flags, Mode::empty())?;
    let dir = loop {
        match openat2(&start, path, flags, Mode::empty(), how) {
            // `..` was resolved during a rename somewhere on this machine.
            Err(rustix::io::Errno::AGAIN) => thread::sleep(PAUSE),
            opened => break opened?,
        }
    };
    node_at(&dir, b"", device)
}

/// The inode that has `name` in `dir`, if it is on the filesystem numbered `device`. An empty name
/// stands for `dir` itself.
pub(crate) fn node_at(dir: &OwnedFd, name: &[u8], device: &str) -> io::Result<Option<INodeNo>> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
    let found = statx(dir, name, flags, StatxFlags::INO)?;
    let is_ours = format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) == device;
    Ok(is_ours.then_some(INodeNo(found.stx_ino)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_renames_are_recognized() {
        let call =
            |number| paths(SystemCall { number, arguments: [0xffff_ff9c, 0x10, 5, 0x20, 0, 0] });
        let from = PathArgument { start: libc::AT_FDCWD, address: 0x10 };
        let to = PathArgument { start: 5, address: 0x20 };
        assert_eq!(call(libc::SYS_renameat), Some([from, to]));
        assert_eq!(call(libc::SYS_renameat2), Some([from, to]));
        assert_eq!(call(libc::SYS_linkat), None);
    }

    #[test]
    fn a_path_is_split_before_its_last_component() {
        for (path, dir, name) in
            [("job", ".", "job"), ("/job", "/", "job"), ("a//b/job//", "a//b/", "job")]
        {
            assert_eq!(split(path.as_bytes()), (dir.as_bytes(), name.as_bytes()));
        }
    }
}
