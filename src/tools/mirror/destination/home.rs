//! The state directory of a mirror (*format*).
//!
//! ```text
//! .okapifs-mirror/lock          locked while a run works here; names that run
//!                 state         see `state`
//!                 suspects      more trees in doubt: NUL, `t` (times) or `c` (content), path, NUL
//!                 volumes       see `layout`
//!                 abilities     the result of the last probe; its second byte is `1` if modes are kept
//!                 mode          the source's mode in octal, if it is in a private directory
//!                 complete      was created at the end of the last complete run
//!                 new/          copies that are not finished yet, see `staging`
//!                 moving/       files that are being renamed, see `moves`
//!                 replaced/     old files, see `replaced`
//! ```

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::calls::{sync, sync_dir, unless_refused};
use crate::mirror::doubts::Check;
use crate::mirror::state::State;
use okapifs_runtime::system::beneath::{Dir, PathError, hidden_name, if_missing};
use okapifs_runtime::system::copy::set_mode;
use okapifs_runtime::system::node;
use okapifs_text::path::quoted;

/// The name of the state directory.
pub(in crate::mirror) const HOME: &str = ".okapifs-mirror";
/// The names that filesystems, desktops and file servers create at the top of a disk or share.
const OF_THE_DISK: [&str; 17] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    "System Volume Information",
    "$RECYCLE.BIN",
    ".Spotlight-V100",
    ".fseventsd",
    ".Trashes",
    ".DS_Store",
    "#recycle",
    "#snapshot",
    "@eaDir",
    "@Recycle",
    "@Recently-Snapshot",
    ".snapshot",
    ".snapshots",
    ".zfs",
];

#[derive(Debug, thiserror::Error)]
#[error("another run{run} is working on {path}: wait until it has finished")]
pub(in crate::mirror) struct InUse {
    run: String,
    path: String,
}

pub(super) struct Home {
    dir: Dir,
    appending: Mutex<()>,
    _lock: File,
}

impl Home {
    pub(super) fn lock(root: &Dir) -> anyhow::Result<Self> {
        let dir = root.dir(HOME)?;
        let file = open_or_create(&dir, "lock", OFlags::RDWR)?;
        let (lock, locked) = match file.try_lock() {
            // On a share without locks, the directory's lock still keeps out this machine's runs.
            Err(TryLockError::Error(_)) => {
                let lock = dir.file("", OFlags::DIRECTORY)?;
                let locked = lock.try_lock();
                (lock, locked)
            }
            locked => (file.try_clone()?, locked),
        };
        if let Err(TryLockError::WouldBlock) = locked {
            // SMB lets only the holder read a locked file.
            let run = io::read_to_string(file.take(300)).unwrap_or_default();
            let (run, path) = (run.replace(char::is_control, ""), quoted(&root.path_of("")));
            return Err(InUse { run, path }.into());
        }
        locked?;
        let run = format!(" (process {} on {})", std::process::id(), node()?.host);
        let named = (&file).write_all(run.as_bytes()).and_then(|()| file.set_len(run.len() as u64));
        if let Err(error) = named {
            log::debug!("the lock does not name this run: {error}");
        }
        Ok(Self { dir, appending: Mutex::default(), _lock: lock })
    }

    /// Keeps other users out. `own` is a directory that this run has created.
    pub(super) fn make_private(&self, own: &Dir) -> Result<(), PathError> {
        let (found, error) = (self.dir.metadata("")?, self.dir.error(""));
        if found.uid() != own.metadata("")?.uid() {
            let why = "it belongs to another user, who could read all old files; give it to root";
            return Err(error(io::Error::other(why)));
        }
        if found.mode() & 0o777 != 0o700 {
            unless_refused(set_mode(&self.dir.handle("")?, 0o700)).map_err(error)?;
        }
        Ok(())
    }

    pub(super) fn dir(&self, name: &str) -> Result<Dir, PathError> {
        self.dir.ensure_dir(name.as_ref())
    }

    pub(super) fn read(&self, name: &str) -> Result<Option<Vec<u8>>, PathError> {
        read(&self.dir, name)
    }

    /// Replaces a file, atomically and durably.
    pub(super) fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), PathError> {
        let (new, hidden) = (self.dir("new")?, hidden_name(name));
        let mut file = new.create(&hidden)?;
        file.write_all(bytes).and_then(|()| sync(&file)).map_err(self.dir.error(name))?;
        drop(file);
        new.move_to(&hidden, &self.dir, name.as_ref())?;
        sync_dir(&self.dir)
    }

    /// Returns when the last complete run ended, by the filesystem's own clock. That is unknown if
    /// the whole mirror has been copied since, which gave all its files new creation times.
    pub(super) fn completed(&self) -> Option<SystemTime> {
        let mark = self.dir.metadata("complete").ok()?;
        let (created, written) = (mark.created().ok()?, mark.modified().ok()?);
        (created <= written).then_some(written)
    }

    /// Returns the state with the suspects among its doubts, or `None` if it is missing or damaged.
    pub(super) fn load(&self) -> Result<Option<State>, PathError> {
        let Some(mut state) = self.read("state")?.and_then(|it| State::from_bytes(&it)) else {
            return Ok(None);
        };
        let suspects = self.read("suspects")?.unwrap_or_default();
        for record in suspects.split_inclusive(|byte| *byte == 0) {
            if let [letter, path @ .., 0] = record {
                let check = if *letter == b't' { Check::Times } else { Check::Content };
                state.doubts.add_tree(OsStr::from_bytes(path).as_ref(), check);
            }
        }
        Ok(Some(state))
    }

    pub(super) fn suspect(&self, path: &Path, check: Check) -> Result<(), PathError> {
        let letter = if check == Check::Times { b't' } else { b'c' };
        let record = [&[0, letter], path.as_os_str().as_bytes(), &[0]].concat();
        let _appending = self.appending.lock();
        let append = || {
            let mut file = open_or_create(&self.dir, "suspects", OFlags::WRONLY | OFlags::APPEND)?;
            file.write_all(&record).and_then(|()| sync(&file))
        };
        match unless_refused(append()).map_err(self.dir.error("suspects"))? {
            Some(()) => sync_dir(&self.dir),
            None => self.replace(
                "suspects",
                &[self.read("suspects")?.unwrap_or_default(), record].concat(),
            ),
        }
    }

    pub(super) fn remove(&self, name: &str) -> Result<(), PathError> {
        if_missing(self.dir.remove(name.as_ref(), false)).map(drop)
    }
}

fn open_or_create(dir: &Dir, name: &str, flags: OFlags) -> Result<File, PathError> {
    match dir.create(name.as_ref()) {
        Err(error) if error.is(Errno::EXIST) => dir.regular(name, flags),
        created => created,
    }
}

pub(super) fn read(dir: &Dir, name: &str) -> Result<Option<Vec<u8>>, PathError> {
    let Some(mut file) = if_missing(dir.regular(name, OFlags::RDONLY))? else { return Ok(None) };
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(dir.error(name))?;
    Ok(Some(bytes))
}

/// Returns the state of the mirror in a directory without locking it, if it can be read.
pub(in crate::mirror) fn peek(path: &Path) -> Option<State> {
    state_in(&Dir::open(path).ok()?, Path::new(""))
}

pub(super) fn state_in(top: &Dir, below: &Path) -> Option<State> {
    State::from_bytes(&read(&top.dir(below.join(HOME)).ok()?, "state").ok()??)
}

/// Returns false for the names at the top of a destination that need not be part of the copy.
pub(in crate::mirror) fn is_content(name: &OsStr) -> bool {
    name != HOME
        && !name.as_bytes().starts_with(b".Trash-")
        && !OF_THE_DISK.iter().any(|other| name.eq_ignore_ascii_case(other))
}
