//! Removes directory trees.
//!
//! This runs as root on trees that users have built, and may still be changing. It therefore works
//! through directory descriptors, follows no symbolic link, and stays on one filesystem. Its stack
//! and its number of descriptors are bounded however deep the tree is.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::io::Errno;

use super::beneath::{Dir, PathError, if_there};
use super::side_by_side::each_side_by_side;

/// Is called for each removed file.
type Removed<'a> = &'a (dyn Fn() + Sync);
/// Stops the removal by failing for a directory that must stay.
type Check<'a> = &'a (dyn Fn(&Dir) -> Result<(), PathError> + Sync);

impl Dir {
    /// Removes a name recursively.
    pub fn remove_all(&self, name: &OsStr, removed: Removed) -> Result<(), PathError> {
        self.remove_all_checked(name, &|_| Ok(()), removed)
    }

    /// Like [`Self::remove_all`], with the check of [`Self::empty_checked`].
    pub fn remove_all_checked(
        &self,
        name: &OsStr,
        check: Check,
        removed: Removed,
    ) -> Result<(), PathError> {
        let is_directory = self.metadata(name)?.is_dir();
        if is_directory {
            enter(self, name, self.metadata("")?.dev())?.empty_checked(check, removed)?;
        }
        self.remove(name, is_directory)
    }

    /// Removes everything in this directory.
    pub fn empty(&self, removed: Removed) -> Result<(), PathError> {
        self.empty_checked(&|_| Ok(()), removed)
    }

    /// Like [`Self::empty`], but checks each directory before it removes anything in it.
    pub fn empty_checked(&self, check: Check, removed: Removed) -> Result<(), PathError> {
        let purge = Purge { device: self.metadata("")?.dev(), check, removed };
        purge.remove_trees(self, purge.remove_files(self)?, true)
    }
}

struct Purge<'a> {
    device: u64,
    check: Check<'a>,
    removed: Removed<'a>,
}

/// A directory that is being emptied. Its parent is closed meanwhile.
struct Level {
    name: OsString,
    parent_inode: u64,
    /// The parent's subdirectories that remain to be removed.
    siblings: Vec<OsString>,
}

impl Purge<'_> {
    /// Removes the files in a directory, and returns its subdirectories.
    fn remove_files(&self, dir: &Dir) -> Result<Vec<OsString>, PathError> {
        (self.check)(dir)?;
        let mut directories = Vec::new();
        for (name, is_directory) in dir.names()? {
            if is_directory {
                directories.push(name);
            } else if if_there(dir.remove(&name, false))?.is_some() {
                (self.removed)();
            }
        }
        Ok(directories)
    }

    /// Removes these subdirectories of `top`. Only the first directory with several subdirectories
    /// starts threads, which bounds their number.
    fn remove_trees(
        &self,
        top: &Dir,
        mut pending: Vec<OsString>,
        may_fork: bool,
    ) -> Result<(), PathError> {
        let (mut dir, mut levels) = (top.dir("")?, Vec::new());
        loop {
            if may_fork && pending.len() > 1 {
                let remove = |name| self.remove_trees(&dir, vec![name], false);
                each_side_by_side(std::mem::take(&mut pending), remove)?;
            } else if let Some(name) = pending.pop() {
                let Some(below) = if_there(enter(&dir, &name, self.device))? else { continue };
                let siblings = std::mem::replace(&mut pending, self.remove_files(&below)?);
                levels.push(Level { name, parent_inode: dir.metadata("")?.ino(), siblings });
                dir = below;
            } else if let Some(Level { name, parent_inode, siblings }) = levels.pop() {
                dir =
                    if levels.is_empty() { top.dir("")? } else { self.leave(&dir, parent_inode)? };
                if_there(dir.remove(&name, true))?;
                pending = siblings;
            } else {
                return Ok(());
            }
        }
    }

    /// Opens a directory's parent again. Fails if a user has moved the directory to another one.
    fn leave(&self, dir: &Dir, parent_inode: u64) -> Result<Dir, PathError> {
        let parent = dir.current_parent()?;
        let found = parent.metadata("")?;
        if (found.dev(), found.ino()) != (self.device, parent_inode) {
            return Err(dir.error("")(io::Error::other("it was moved during its removal")));
        }
        Ok(parent)
    }
}

/// Opens a subdirectory unless it is on another filesystem. The kernel refuses to enter a mount,
/// but only the device number reveals a btrfs subvolume.
fn enter(parent: &Dir, name: &OsStr, device: u64) -> Result<Dir, PathError> {
    match parent.dir(name) {
        Ok(dir) if dir.metadata("")?.dev() == device => Ok(dir),
        Err(error) if !error.is(Errno::XDEV) => Err(error),
        _ => Err(parent.error(name)(io::Error::other("another filesystem is mounted here"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_deeper_than_any_path_is_removed_and_links_are_not_followed() {
        let scratch = tempfile::tempdir().unwrap();
        let root = Dir::open(scratch.path()).unwrap();
        root.create("outside".as_ref()).unwrap();
        let top = root.ensure_dir("volume".as_ref()).unwrap();
        std::os::unix::fs::symlink("..", top.path_of("link")).unwrap();
        let mut deepest = top.dir("").unwrap();
        for _ in 0..1000 {
            deepest = deepest.make_private("directory".as_ref()).unwrap();
        }
        top.empty(&|| {}).unwrap();
        assert_eq!((top.names().unwrap().len(), root.names().unwrap().len()), (0, 2));
    }

    #[test]
    fn a_directory_that_is_swapped_for_a_link_does_not_redirect_the_removal() {
        for swapped in ["home", "home/volume", "home/volume/photos"] {
            let scratch = tempfile::tempdir().unwrap();
            let [ours, theirs, moved] =
                ["ours", "theirs", "moved"].map(|it| scratch.path().join(it));
            let [_, kept] = [&ours, &theirs].map(|root| {
                let photos = root.join("home/volume/photos");
                std::fs::create_dir_all(&photos).unwrap();
                for name in ["a", "b", "c"] {
                    std::fs::write(photos.join(name), "").unwrap();
                }
                Dir::open(&photos).unwrap()
            });
            let swap = || {
                if !moved.exists() {
                    std::fs::rename(ours.join(swapped), &moved).unwrap();
                    std::os::unix::fs::symlink(theirs.join(swapped), ours.join(swapped)).unwrap();
                }
            };
            Dir::open(&ours.join("home/volume")).unwrap().empty(&swap).unwrap();
            assert!(moved.exists() && kept.names().unwrap().len() == 3, "{swapped}");
        }
    }

    #[test]
    fn a_directory_that_is_moved_away_does_not_lead_the_removal_out_of_its_tree() {
        let scratch = tempfile::tempdir().unwrap();
        let [inside, outside] = ["volume/a/b", "b"].map(|it| scratch.path().join(it));
        std::fs::create_dir_all(&inside).unwrap();
        std::fs::write(inside.join("file"), "").unwrap();
        let top = Dir::open(&scratch.path().join("volume")).unwrap();
        top.empty(&|| std::fs::rename(&inside, &outside).unwrap()).unwrap_err();
        assert!(outside.exists());
    }

    #[test]
    fn a_deep_directory_that_must_stay_keeps_its_files_and_its_path() {
        let scratch = tempfile::tempdir().unwrap();
        let deep = scratch.path().join("a/".repeat(100));
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join("keep"), "").unwrap();
        let check = |dir: &Dir| match if_there(dir.metadata("keep"))? {
            Some(_) => Err(dir.error("")(Errno::BUSY)),
            None => Ok(()),
        };
        let error = Dir::open(scratch.path()).unwrap().empty_checked(&check, &|| {}).unwrap_err();
        assert!(error.is(Errno::BUSY) && deep.join("keep").exists());
    }
}
