//! Draws and makes the calls of the seeded test. They extend the basic [`steps`] with
//! directories, attributes and descriptors that stay open.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::Path;

use crc_fast::CrcAlgorithm::Crc32Iscsi;
use rustix::fs::{CWD, Dir, Mode, OFlags, RenameFlags, XattrFlags};

use super::steps::{self, Step, path};
use crate::common::files::Random;

/// The ID of the second user, and of that user's group.
pub(crate) const USER: u32 = 1000;
pub(super) const SLOTS: usize = 4;
const BLOCK: usize = 4096;
const MODES: [u32; 8] = [0o777, 0o777, 0o755, 0o666, 0o600, 0o4777, 0o6777, 0o1777];

/// Names are numbers, as in [`path`].
#[derive(Debug)]
pub(super) enum Call {
    Basic(Step),
    Mkdir { name: u64 },
    Rmdir { name: u64 },
    Rename { from: u64, to: u64, flags: RenameFlags },
    Symlink { name: u64, target: u64 },
    Chmod { name: u64, mode: u32 },
    Chown { name: u64, uid: u32, gid: u32 },
    SetXattr { name: u64, key: &'static str, value: u64 },
    RemoveXattr { name: u64, key: &'static str },
    Describe { name: u64 },
    Open { slot: usize, name: u64, flags: OFlags },
    Use { slot: usize, action: Action },
}

/// A call on a descriptor.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Read { block: u64 },
    Write { block: u64, byte: u8 },
    Truncate { size: u64 },
    Stat,
    Sync,
}

/// A descriptor that stays open between calls.
pub(super) struct Held {
    file: File,
    /// From the time when it was opened.
    pub(super) metadata: Metadata,
    pub(super) is_path_only: bool,
}

pub(super) type Slots = [Option<Held>; SLOTS];

/// A buffer that suits O_DIRECT.
#[repr(align(4096))]
struct Aligned([u8; BLOCK]);

impl Call {
    pub(super) fn draw(random: &mut Random, name: u64, other: u64) -> Self {
        let slot = random.below(SLOTS as u64) as usize;
        let key = random.one_of(&["user.one", "user.two"]);
        let [uid, gid] = [(); 2].map(|()| random.one_of(&[0, USER]));
        let rename = |flags| Self::Rename { from: name, to: other, flags };
        match random.below(48) {
            0..=2 => Self::Mkdir { name },
            3 => Self::Rmdir { name },
            4..=6 => Self::Basic(Step::Unlink { name }),
            7..=9 => rename(RenameFlags::empty()),
            10 | 11 => rename(RenameFlags::EXCHANGE),
            12 => rename(random.one_of(&[RenameFlags::NOREPLACE, RenameFlags::WHITEOUT])),
            13 => Self::Symlink { name, target: other % 10 },
            14 | 15 => Self::Chmod { name, mode: random.one_of(&MODES) },
            16 => Self::Chown { name, uid, gid },
            17 | 18 => Self::SetXattr { name, key, value: random.next() },
            19 => Self::RemoveXattr { name, key },
            20..=22 => Self::Describe { name },
            23..=25 => {
                let (write, refer) = (OFlags::RDWR, OFlags::PATH | OFlags::NOFOLLOW);
                let (create, direct) = (write | OFlags::CREATE, write | OFlags::DIRECT);
                let all = [OFlags::RDONLY, create, create | OFlags::TRUNC, direct, refer, refer];
                Self::Open { slot, name, flags: random.one_of(&all) }
            }
            26..=33 => Self::Use { slot, action: Action::draw(random) },
            _ => Self::Basic(steps::draw(random, name, other, 200_000)),
        }
    }

    /// Fills a new directory and replaces one of its files. A mount defers most of these calls.
    pub(super) fn burst(random: &mut Random, dir: u64) -> Vec<Self> {
        let [a, b, c, d] = [1, 2, 3, 4].map(|digit| dir * 10 + digit);
        let byte = random.below(256) as u8;
        let write = |name| Self::Basic(Step::Append { name, length: name, byte });
        let rename = |from, to| Self::Basic(Step::Rename { from, to });
        let (mkdir, symlink) = (Self::Mkdir { name: dir }, Self::Symlink { name: a, target: 4 });
        vec![mkdir, write(a), write(b), rename(a, c), write(d), symlink, rename(c, d)]
    }

    /// The name whose file the call may remove.
    pub(super) fn victim(&self) -> Option<u64> {
        match *self {
            Self::Basic(Step::Unlink { name }) | Self::Rmdir { name } => Some(name),
            Self::Basic(Step::Rename { to, .. }) | Self::Rename { to, .. } => Some(to),
            _ => None,
        }
    }

    /// The name that the call creates, if the kernel does not retry its lookup after ESTALE.
    pub(super) fn created(&self) -> Option<u64> {
        match *self {
            Self::Mkdir { name } | Self::Symlink { name, .. } => Some(name),
            Self::Basic(Step::Link { to, .. }) => Some(to),
            _ => None,
        }
    }

    /// Returns true if the call cannot succeed without changing a directory.
    pub(super) fn changes_directory(&self) -> bool {
        matches!(self, Self::Mkdir { .. } | Self::Rmdir { .. } | Self::Symlink { .. })
            || matches!(self, Self::Basic(Step::Unlink { .. } | Step::Link { .. }))
    }

    /// Makes the call below `dir`, and returns a description of the data that it has read.
    pub(super) fn make(&self, dir: &Path, slots: &mut Slots) -> io::Result<String> {
        let at = |name| path(dir, name);
        match *self {
            Self::Basic(Step::List) => {
                return Ok(String::from_utf8_lossy(&steps::perform(dir, &Step::List)?).into());
            }
            Self::Basic(ref step) => return Ok(digest(&steps::perform(dir, step)?)),
            Self::Mkdir { name } => fs::create_dir(at(name))?,
            Self::Rmdir { name } => fs::remove_dir(at(name))?,
            Self::Rename { from, to, flags } => {
                rustix::fs::renameat_with(CWD, at(from), CWD, at(to), flags)?;
            }
            Self::Symlink { name, target } => symlink(path(Path::new(""), target), at(name))?,
            Self::Chmod { name, mode } => {
                fs::set_permissions(at(name), Permissions::from_mode(mode))?;
            }
            Self::Chown { name, uid, gid } => lchown(at(name), Some(uid), Some(gid))?,
            Self::SetXattr { name, key, value } => {
                let value = value.to_string();
                rustix::fs::setxattr(at(name), key, value.as_bytes(), XattrFlags::empty())?;
            }
            Self::RemoveXattr { name, key } => rustix::fs::removexattr(at(name), key)?,
            Self::Describe { name } => return describe(&at(name)),
            Self::Open { slot, name, flags } => {
                let file = File::from(rustix::fs::open(at(name), flags, Mode::from(0o666))?);
                let (metadata, is_path_only) = (file.metadata()?, flags.contains(OFlags::PATH));
                slots[slot] = Some(Held { file, metadata, is_path_only });
            }
            Self::Use { slot, action } => {
                return slots[slot].as_ref().ok_or(rustix::io::Errno::BADF)?.perform(action);
            }
        }
        Ok(String::new())
    }
}

impl Action {
    fn draw(random: &mut Random) -> Self {
        let block = random.below(3);
        match random.below(10) {
            0..=3 => Self::Read { block },
            4..=6 => Self::Write { block, byte: random.below(256) as u8 },
            7 => Self::Truncate { size: random.one_of(&[0, 100, 4096, 9000]) },
            8 => Self::Stat,
            _ => Self::Sync,
        }
    }
}

impl Held {
    pub(super) fn has_xattrs(&self) -> bool {
        rustix::fs::listxattr(self.link(), &mut [0_u8; 256]).expect("listed") > 0
    }

    fn link(&self) -> String {
        format!("/proc/thread-self/fd/{}", self.file.as_raw_fd())
    }

    /// A descriptor that cannot write reads instead.
    fn perform(&self, action: Action) -> io::Result<String> {
        let file = &self.file;
        match action {
            Action::Stat => return Ok(attributes(&file.metadata()?)),
            _ if self.metadata.is_symlink() => {
                return Ok(format!("{:?}", rustix::fs::readlinkat(file, "", [])?));
            }
            _ if self.metadata.is_dir() => return names(file),
            _ if self.is_path_only => return Ok(digest(&fs::read(self.link())?)),
            Action::Read { block } => {
                let mut buffer = Aligned([0; BLOCK]);
                let count = file.read_at(&mut buffer.0, block * BLOCK as u64)?;
                return Ok(digest(&buffer.0[..count]));
            }
            Action::Write { block, byte } => {
                file.write_all_at(&Aligned([byte; BLOCK]).0, block * BLOCK as u64)?;
            }
            Action::Truncate { size } => file.set_len(size)?,
            Action::Sync => file.sync_all()?,
        }
        Ok(String::new())
    }
}

/// Runs `work` with the file permissions of a user and of the group with the same ID.
pub(crate) fn as_user<T>(id: u32, work: impl FnOnce() -> T) -> T {
    // SAFETY: both calls take a number, touch no memory, and affect only this thread.
    let change_to = |id| unsafe { (libc::setfsgid(id), libc::setfsuid(id)) };
    change_to(id);
    let result = work();
    change_to(0);
    result
}

/// Describes a file's content and all its attributes except times.
pub(super) fn describe(path: &Path) -> io::Result<String> {
    let metadata = fs::symlink_metadata(path)?;
    let content = match metadata.file_type() {
        kind if kind.is_dir() => names(&File::open(path)?)?,
        kind if kind.is_symlink() => format!("{:?}", fs::read_link(path)?),
        kind if kind.is_file() => digest(&fs::read(path)?),
        _ => format!("device {}", metadata.rdev()),
    };
    Ok(format!("{}, {:?}, {content}", attributes(&metadata), xattrs(path)?))
}

fn attributes(metadata: &Metadata) -> String {
    let (mode, uid, gid) = (metadata.mode(), metadata.uid(), metadata.gid());
    format!("mode {mode:o}, owner {uid}:{gid}, {}", steps::size_and_links(metadata))
}

fn xattrs(path: &Path) -> io::Result<Vec<String>> {
    let (mut keys, mut value, mut all) = ([0; 256], [0; 256], Vec::new());
    let length = rustix::fs::llistxattr(path, &mut keys)?;
    for key in keys[..length].split(|byte| *byte == 0).filter(|key| key.starts_with(b"user.")) {
        let length = rustix::fs::lgetxattr(path, key, &mut value)?;
        all.push(format!("{}={}", key.escape_ascii(), value[..length].escape_ascii()));
    }
    all.sort_unstable();
    Ok(all)
}

fn names(dir: &File) -> io::Result<String> {
    let entries = Dir::new(rustix::fs::openat(dir, ".", OFlags::RDONLY, Mode::empty())?)?;
    let names = entries.map(|entry| Ok(entry?.file_name().to_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| ![c".", c".."].contains(&name.as_c_str()));
    names.sort_unstable();
    Ok(format!("{names:?}"))
}

fn digest(bytes: &[u8]) -> String {
    format!("{} bytes, checksum {:x}", bytes.len(), crc_fast::checksum(Crc32Iscsi, bytes))
}
