//! Reads the files in `/proc` that describe a process or a thread; see proc(5).
//!
//! Each function returns `None` if the process is gone or may not be examined.

use std::fmt::Display;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use procfs::FromRead;
pub use procfs::process::Stat;
use procfs::process::{Io, StatFlags, Status};
use rustix::fs::{AtFlags, CWD, Mode, StatxFlags, statx};

/// Returns the directory of a process or thread. `id` may be `self`.
pub fn dir(id: impl Display) -> PathBuf {
    format!("/proc/{id}").into()
}

/// Returns the IDs of all processes.
pub fn processes() -> io::Result<Vec<u32>> {
    Ok(fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect())
}

/// Returns the directories of a process's threads.
pub fn threads(id: impl Display) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir(id).join("task"))?.map(|entry| Ok(entry?.path())).collect()
}

/// A program's name may have any bytes, but `procfs` accepts only UTF-8.
fn read<T: FromRead>(path: &Path) -> Option<T> {
    T::from_read(String::from_utf8_lossy(&fs::read(path).ok()?).as_bytes()).ok()
}

pub fn stat(dir: &Path) -> Option<Stat> {
    read(&dir.join("stat"))
}

pub fn is_dead(stat: &Stat) -> bool {
    matches!(stat.state, 'Z' | 'X')
}

pub fn is_exiting(stat: &Stat) -> bool {
    stat.flags & StatFlags::PF_EXITING.bits() != 0
}

/// Returns true if a process still runs the program of the parent that forked it.
pub fn is_fork(stat: &Stat) -> bool {
    stat.flags & StatFlags::PF_FORKNOEXEC.bits() != 0
}

pub fn is_kernel_thread(id: u32) -> bool {
    stat(&dir(id)).is_some_and(|stat| stat.flags & StatFlags::PF_KTHREAD.bits() != 0)
}

/// Returns the path of a process's cgroup (version 2), which begins with a slash.
pub fn cgroup(id: impl Display) -> Option<String> {
    let all = fs::read_to_string(dir(id).join("cgroup")).ok()?;
    all.lines().find_map(|line| line.strip_prefix("0::")).map(str::to_owned)
}

pub fn status(id: impl Display) -> Option<Status> {
    read(&dir(id).join("status"))
}

pub fn io(dir: &Path) -> Option<Io> {
    read(&dir.join("io"))
}

/// Returns the inode numbers of the files on `device` (`MAJOR:MINOR`) of which a process or thread
/// has a shared, writable mapping.
pub fn mapped_for_writing(id: impl Display, device: &str) -> Option<Vec<u64>> {
    let (major, minor) = device.split_once(':')?;
    let device = format!("{:02x}:{:02x}", major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?);
    // `procfs` also parses the paths, and panics on one that any user can map, such as `/SYSV`.
    let inode = |line: &str| {
        let fields = Vec::from_iter(line.split_ascii_whitespace().take(5));
        let [_, access, _, on, inode] = fields[..] else { return None };
        (access.contains('w') && access.ends_with('s') && on == device)
            .then(|| inode.parse().ok())?
    };
    let maps = fs::read(dir(id).join("maps")).ok()?;
    Some(String::from_utf8_lossy(&maps).lines().filter_map(inode).collect())
}

/// Returns the inode numbers of the files on `device` (`MAJOR:MINOR`) that a process has open with
/// at least this access (`RUSR`, `WUSR`). It asks no filesystem, so a mount may call it for its own
/// files.
pub fn open_files(id: impl Display, device: &str, access: Mode) -> Option<Vec<u64>> {
    let inode = |entry: fs::DirEntry| {
        entry.metadata().ok().filter(|link| Mode::from_raw_mode(link.mode()).contains(access))?;
        inode_on(device, &entry.path())
    };
    Some(fs::read_dir(dir(id).join("fd")).ok()?.flatten().filter_map(inode).collect())
}

/// Like [`open_files`], for a process's working directory.
pub fn working_directory(id: impl Display, device: &str) -> Option<u64> {
    inode_on(device, &dir(id).join("cwd"))
}

fn inode_on(device: &str, link: &Path) -> Option<u64> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    let file = statx(CWD, link, flags, StatxFlags::INO).ok()?;
    (format!("{}:{}", file.stx_dev_major, file.stx_dev_minor) == device).then_some(file.stx_ino)
}

/// Returns the process of a thread, and then its ancestors.
pub fn lineage(thread: u32) -> Vec<u32> {
    let all = std::iter::successors(status(thread), |child| status(child.ppid));
    all.map(|process| process.tgid.cast_unsigned()).collect()
}

/// Returns the bit of a signal in the sets of a [`Status`].
pub fn signal_bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_can_be_examined_whatever_its_name() {
        let examine = |name| {
            rustix::thread::set_name(name).unwrap();
            let id = rustix::thread::gettid().as_raw_nonzero();
            assert_eq!(stat(&dir(id)).unwrap().state, 'R', "{name:?}");
            assert_eq!(status(id).unwrap().pid, id.get(), "{name:?}");
        };
        let names = [c"a) Z (", c"\xff\xfe", c"", c"a:b\nPid:\t1", c"\r\t "];
        std::thread::spawn(move || names.map(examine)).join().unwrap();
    }
}
