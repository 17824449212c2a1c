//! Parses the files in `/proc` that describe a process or a thread; see proc(5).

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The flag of an exiting thread, from the kernel's `include/linux/sched.h`.
const PF_EXITING: u32 = 0x4;

/// Returns the directory of a process or thread. `id` may be `self`.
pub fn dir(id: impl Display) -> PathBuf {
    format!("/proc/{id}").into()
}

/// Returns the directories of a process's threads.
pub fn threads(id: impl Display) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir(id).join("task"))?.map(|entry| Ok(entry?.path())).collect()
}

/// Some fields of the file `stat`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stat {
    pub name: String,
    /// `R` while it runs, `S` in interruptible sleep, `T` or `t` while stopped, and so on.
    pub state: char,
    pub is_exiting: bool,
    /// When it started, in clock ticks since boot.
    pub started: u64,
    /// In the form of waitpid(2).
    pub exit_status: i32,
}

impl Stat {
    /// Returns `None` if the process or thread is gone.
    pub fn read(dir: &Path) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(dir.join("stat")).ok()?))
    }

    pub fn parse(text: &str) -> Option<Self> {
        // The name may contain any character.
        let (name, rest) = text.split_once('(')?.1.rsplit_once(')')?;
        let field = |number: usize| rest.split_ascii_whitespace().nth(number - 3);
        Some(Self {
            name: name.to_owned(),
            state: field(3)?.parse().ok()?,
            is_exiting: field(9)?.parse::<u32>().ok()? & PF_EXITING != 0,
            started: field(22)?.parse().ok()?,
            exit_status: field(52)?.parse().ok()?,
        })
    }

    pub fn is_dead(&self) -> bool {
        matches!(self.state, 'Z' | 'X')
    }
}

/// Reads the file `status` of a process or thread.
pub fn status(id: impl Display) -> Option<String> {
    // The name in it may have any bytes.
    Some(String::from_utf8_lossy(&fs::read(dir(id).join("status")).ok()?).into_owned())
}

/// Returns how many bytes a process has read from files, whether or not they were cached.
pub fn bytes_read(id: impl Display) -> Option<u64> {
    field(&fs::read_to_string(dir(id).join("io")).ok()?, "rchar")?.parse().ok()
}

/// Returns the inode numbers of the files on `device` (`MAJOR:MINOR`) of which a process or thread
/// has a shared, writable mapping. Returns `None` if it is gone or may not be examined.
pub fn mapped_for_writing(id: impl Display, device: &str) -> Option<Vec<u64>> {
    let (major, minor) = device.split_once(':')?;
    let device = format!("{:02x}:{:02x}", major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?);
    let inode = |line: &str| {
        let fields = Vec::from_iter(line.split_ascii_whitespace().take(5));
        let [_, access, _, on, inode] = fields[..] else { return None };
        (access.contains('w') && access.ends_with('s') && on == device)
            .then(|| inode.parse().ok())?
    };
    let maps = fs::read(dir(id).join("maps")).ok()?;
    Some(String::from_utf8_lossy(&maps).lines().filter_map(inode).collect())
}

/// Returns a value from a file with lines of the form `Name: value`, such as `status` or `io`.
pub fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

/// Returns a set of signals or capabilities.
pub fn mask(text: &str, name: &str) -> Option<u64> {
    u64::from_str_radix(field(text, name)?, 16).ok()
}

pub fn signal_bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_are_found_behind_any_name() {
        let numbers = String::from_iter((10..=52).map(|number| format!(" {number}")));
        let stat = |rest: &str| Stat::parse(&format!("7 (a) S) {rest}{numbers}\n")).unwrap();
        let name = "a) S".to_owned();
        let lives = Stat { name, state: 'D', is_exiting: false, started: 22, exit_status: 52 };
        assert_eq!(stat("D 1 2 3 4 5 4194304"), lives);
        let zombie = stat("Z 1 2 3 4 5 4194308");
        assert!(zombie.is_exiting && zombie.is_dead() && !lives.is_dead());
        assert_eq!(Stat::parse("7 (cat) D 1"), None);
    }
}
