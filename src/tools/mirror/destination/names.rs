//! Finds, creates, moves and removes names in the destination. No operation destroys a file.

use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use rustix::io::Errno;

use super::Destination;
use super::calls::{is_full, stored, sync_dir};
use super::home::{HOME, is_content};
use super::staging::must_list;
use crate::mirror::doubts::Check;
use crate::mirror::original::Original;
use okapifs_runtime::system::beneath::{Dir, PathError, hidden_name, if_missing};

/// To rename over a file, ntfs-3g adds a suffix to its name, and leaves a stray if that is too
/// long.
const REPLACED_NAME_MAX: usize = 230;

/// A name leads to a file with another spelling.
#[derive(Debug, thiserror::Error)]
#[error(
    "the destination cannot tell this name from another one in its directory; rename one of them"
)]
struct Collision;

/// A name in an open directory.
type Entry<'a> = (&'a Dir, &'a OsStr);

impl Destination<'_> {
    /// Lists the mirrored names in a directory.
    pub(in crate::mirror) fn names(&self, dir: &Path) -> Result<Vec<OsString>, PathError> {
        let mut names = Original { dir: &self.root, path: dir }.names()?;
        if dir.as_os_str().is_empty() {
            names.retain(|name| is_content(name));
        }
        Ok(names)
    }

    /// Looks at a path. It is an error if the path leads to a file that is spelled differently.
    pub(in crate::mirror) fn find(&self, path: &Path) -> Result<Option<Metadata>, PathError> {
        self.look(path, || self.spellings.has(&self.root, path))
    }

    /// Like [`Self::find`], but a file with another spelling counts as absent.
    pub(in crate::mirror) fn exact(&self, path: &Path) -> Result<Option<Metadata>, PathError> {
        match self.find(path) {
            Err(error) if error.error.get_ref().is_some_and(|it| it.is::<Collision>()) => Ok(None),
            found => found,
        }
    }

    fn look(
        &self,
        path: &Path,
        is_listed: impl FnOnce() -> Result<bool, PathError>,
    ) -> Result<Option<Metadata>, PathError> {
        let absences = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP];
        // The kernel caches each spelling separately, so this one may outlive a removed file.
        let found =
            self.root.handle(path).and_then(|it| stored(&it).map_err(self.root.error(path)));
        if found.as_ref().is_err_and(|error| absences.into_iter().any(|it| error.is(it))) {
            return Ok(None);
        }
        match (found, is_listed()?) {
            (Err(error), true) if error.is(Errno::XDEV) => {
                let why = "another filesystem is mounted on its copy; give it a mirror of its own";
                Err(self.root.error(path)(io::Error::other(why)))
            }
            (found, true) => found.map(Some),
            (Ok(_), false) => Err(self.root.error(path)(io::Error::other(Collision))),
            // The filesystem rejects this name.
            (Err(_), false) => Ok(None),
        }
    }

    /// Makes the changes of a directory's entries durable.
    pub(in crate::mirror) fn sync_dir(&self, path: &Path) -> Result<(), PathError> {
        sync_dir(&self.root.dir(path)?)
    }

    /// Creates a private directory, and sets aside anything else that is at its path.
    pub(in crate::mirror) fn make_dir(&self, path: &Path) -> Result<(), PathError> {
        let make = |entry @ (parent, name): Entry<'_>, old: Option<Metadata>| {
            old.map(|_| self.keep(entry, path)).transpose()?;
            parent.make_dir(name, 0o700)
        };
        self.room.write(0, || self.try_name(path).and_then(|()| self.change(path, true, make)))
    }

    /// Removes what is at a path, and keeps it among the replaced files.
    pub(in crate::mirror) fn set_aside(&self, path: &Path) -> Result<(), PathError> {
        self.change(path, false, |entry, _| self.keep(entry, path))
    }

    /// Moves what is at a path into the holding directory.
    pub(in crate::mirror) fn hold(&self, path: &Path, slot: &OsStr) -> Result<(), PathError> {
        self.change(path, false, |(parent, name), _| parent.move_to(name, &self.moving, slot))
    }

    pub(in crate::mirror) fn held(&self) -> Result<Vec<OsString>, PathError> {
        Original { dir: &self.moving, path: Path::new("") }.names()
    }

    /// Fails if the destination rejects or alters the last name of a path.
    pub(in crate::mirror) fn try_name(&self, path: &Path) -> Result<(), PathError> {
        self.staging.try_name(path.file_name().unwrap_or_default())
    }

    /// Moves an entry of the holding directory to a path, and sets aside what is there.
    pub(in crate::mirror) fn place(&self, slot: &OsStr, path: &Path) -> Result<(), PathError> {
        self.put((&self.moving, slot), path)
    }

    /// Sets an entry of the holding directory aside, because it cannot get this path.
    pub(in crate::mirror) fn give_up(&self, slot: &OsStr, path: &Path) -> Result<(), PathError> {
        let entry = (&self.moving, slot);
        self.keep(entry, path).or_else(|_| self.keep(entry, slot.as_ref()))
    }

    /// Creates a file with `make`, and puts it at a path. A failure leaves nothing behind.
    pub(super) fn install<T>(
        &self,
        path: &Path,
        make: impl Fn(&Dir, &OsStr) -> Result<T, PathError>,
    ) -> Result<T, PathError> {
        let (parent, name) = self.root.parent_of(path)?;
        if !self.stages_beside.load(Relaxed) {
            let staged = self.staging.in_slot(|slot| {
                let made = make(slot, name)?;
                must_list(slot, name)?;
                self.put((slot, name), path).map(|()| made)
            });
            match staged {
                Err(error) if error.is(Errno::XDEV) => self.stages_beside.store(true, Relaxed),
                // The file's own directory may be on another disk of a pool.
                Err(error) if is_full(&error.error) => {}
                staged => return staged,
            }
        }
        self.try_name(path)?;
        let hidden = hidden_name("copy");
        self.suspect(&path.with_file_name(&hidden), Check::Times)?;
        let installed = make(&parent, &hidden)
            .and_then(|made| self.put((&parent, &hidden), path).map(|()| made));
        if_missing(parent.remove(&hidden, false)).and(installed)
    }

    /// Moves an entry to a path, and sets aside what is there. Where hard links work, a file is
    /// replaced without a moment in which its name is missing.
    fn put(&self, (from, staged): Entry<'_>, path: &Path) -> Result<(), PathError> {
        self.change(path, true, |entry @ (parent, name), old| {
            let rename = || from.move_to(staged, parent, name);
            let Some(old) = old else {
                // SMB still reports a name as missing just after another spelling was created.
                return match from.move_to_free(staged, parent, name) {
                    Err(error) if error.is(Errno::EXIST) => {
                        Err(parent.error(name)(io::Error::other(Collision)))
                    }
                    moved => moved,
                };
            };
            let (keeper, kept) = self.room.replaced.place_for(path)?;
            let are_files = !old.is_dir() && !from.metadata(staged)?.is_dir();
            if are_files
                && name.len() <= REPLACED_NAME_MAX
                && keeper.link(&parent.handle(name)?, kept).is_ok()
            {
                rename().or_else(|error| keeper.remove(kept, false).and(Err(error)))?;
                // A rename between two names of one file leaves both.
                return if_missing(from.remove(staged, false)).map(drop);
            }
            self.transfer(entry, (&keeper, kept))?;
            rename().or_else(|error| self.transfer((&keeper, kept), entry).and(Err(error)))
        })
    }

    fn keep(&self, entry: Entry<'_>, path: &Path) -> Result<(), PathError> {
        let (keeper, kept) = self.room.replaced.place_for(path)?;
        self.transfer(entry, (&keeper, kept))
    }

    /// Moves an entry to a free name as `mv` does, by copying if it is on another disk.
    fn transfer(&self, (from, name): Entry<'_>, (to, new): Entry<'_>) -> Result<(), PathError> {
        match from.move_to_free(name, to, new) {
            Err(error) if error.is(Errno::XDEV) => {}
            moved => return moved,
        }
        // The copies get new creation times, although they may belong to the last complete copy.
        if_missing(self.root.dir(HOME)?.remove("complete".as_ref(), false))?;
        match self.copy_tree(Original { dir: from, path: name.as_ref() }, to, new) {
            Ok(()) => from.remove_all(name, &|| {}),
            Err(error) => if_missing(to.remove_all(new, &|| {})).and(Err(error)),
        }
    }

    /// Runs a change after which a path `exists` or does not. It gets the file that is there now.
    fn change(
        &self,
        path: &Path,
        exists: bool,
        change: impl FnOnce(Entry<'_>, Option<Metadata>) -> Result<(), PathError>,
    ) -> Result<(), PathError> {
        let ((parent, name), dir) = (self.root.parent_of(path)?, path.parent().unwrap_or(path));
        if !self.spellings.has(&self.root, dir)? {
            return Err(self.root.error(dir)(io::Error::other(Collision)));
        }
        let listing = self.spellings.of(dir);
        let mut listing = listing.lock();
        let old = self.look(path, || listing.has(&self.root, dir, name))?;
        let changed = change((&parent, name), old);
        listing.changed(name, changed.is_ok().then_some(exists));
        self.spellings.forget(path);
        changed
    }
}
