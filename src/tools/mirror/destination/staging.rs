//! Private directories in which files are finished before they enter the mirror.
//!
//! A file is staged under its final name, alone in a *slot*. A listing of the slot then shows
//! cheaply whether the filesystem has altered that name, and such a name never reaches the mirror.

use std::ffi::OsStr;
use std::io::{self, Write};

use parking_lot::Mutex;

use super::calls::sync;
use okapifs_runtime::system::beneath::{Dir, PathError, hidden_name};

pub(super) struct Staging {
    dir: Dir,
    free_slots: Mutex<Vec<Dir>>,
}

impl Staging {
    pub(super) fn new(dir: Dir) -> Self {
        Self { dir, free_slots: Mutex::default() }
    }

    /// Lends an empty directory. If `work` succeeds, it must leave the directory empty.
    pub(super) fn in_slot<T>(
        &self,
        work: impl FnOnce(&Dir) -> Result<T, PathError>,
    ) -> Result<T, PathError> {
        let free = self.free_slots.lock().pop();
        let slot = free.map_or_else(|| self.dir.ensure_dir(&hidden_name("slot")), Ok)?;
        let done = work(&slot);
        match done {
            Ok(_) => self.free_slots.lock().push(slot),
            Err(_) => slot.path_of("").file_name().into_iter().for_each(|it| self.discard(it)),
        }
        done
    }

    /// Fails if the filesystem rejects or alters a name.
    pub(super) fn try_name(&self, name: &OsStr) -> Result<(), PathError> {
        let mut is_kept = false;
        let tried = self.in_slot(|slot| {
            slot.make_dir(name, 0o700)?;
            must_list(slot, name)?;
            is_kept = true;
            slot.remove(name, true)
        });
        // A share may forbid deleting.
        if is_kept { Ok(()) } else { tried }
    }

    /// Fails if a small file cannot be written durably.
    pub(super) fn try_write(&self) -> Result<(), PathError> {
        let name = hidden_name("test");
        let mut file = self.dir.create(&name)?;
        let written = file.write_all(b"test").and_then(|()| sync(&file));
        drop(file);
        self.discard(&name);
        written.map_err(self.dir.error(name))
    }

    /// Removes all slots, and whatever an interrupted run has left.
    pub(super) fn clear(&self) {
        self.free_slots.lock().clear();
        if let Err(error) = self.dir.each_name(|name, _| self.discard(name)) {
            log::debug!("unfinished copies stay until the next run: {error}");
        }
    }

    /// NFS and FUSE keep a file that was open a moment ago, so a failure here is not an error.
    fn discard(&self, name: &OsStr) {
        let removed = self.dir.remove(name, true).or_else(|_| self.dir.remove_all(name, &|| {}));
        if let Err(error) = removed {
            log::debug!("an unfinished copy stays until the next run: {error}");
        }
    }
}

/// Fails unless a name that was just created appears unchanged in its slot.
pub(super) fn must_list(slot: &Dir, name: &OsStr) -> Result<(), PathError> {
    let why = "the destination would store it under another name; rename it";
    match slot.names()?.iter().any(|(listed, _)| listed == name) {
        true => Ok(()),
        false => Err(slot.error(name)(io::Error::other(why))),
    }
}
