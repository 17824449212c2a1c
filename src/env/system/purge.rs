//! Removes directory trees.
//!
//! This runs as root on trees that users have built, and may still be changing. It therefore works
//! through directory descriptors, follows no symbolic link, and stays on one filesystem. Its stack
//! and its number of descriptors are bounded however deep the tree is.

use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;

use super::beneath::{Dir, PathError, hidden_name, if_there};
use super::side_by_side::each_side_by_side;

/// Deeper directories are moved to the top, and are removed in the next pass. Each thread holds one
/// descriptor for each level.
const DEPTH_MAX: usize = 16;

impl Dir {
    /// Removes a name recursively, and calls `removed` for each file below it.
    pub(crate) fn remove_all(
        &self,
        name: &OsStr,
        removed: &(dyn Fn() + Sync),
    ) -> Result<(), PathError> {
        let is_directory = self.metadata(name)?.is_dir();
        if is_directory {
            enter(self, name, self.metadata("")?.dev())?.empty(removed)?;
        }
        self.remove(name, is_directory)
    }

    /// Removes everything in this directory, and calls `removed` for each file.
    pub(crate) fn empty(&self, removed: &(dyn Fn() + Sync)) -> Result<(), PathError> {
        let device = self.metadata("")?.dev();
        let purge = Purge { top: self, device, removed, needs_pass: AtomicBool::new(true) };
        while purge.needs_pass.swap(false, Ordering::Relaxed) {
            purge.remove_entries(self, 0, true)?;
        }
        Ok(())
    }
}

struct Purge<'a> {
    top: &'a Dir,
    device: u64,
    removed: &'a (dyn Fn() + Sync),
    needs_pass: AtomicBool,
}

impl Purge<'_> {
    /// Only the first directory with several subdirectories starts threads, which bounds their
    /// number.
    fn remove_entries(&self, dir: &Dir, depth: usize, may_fork: bool) -> Result<(), PathError> {
        let mut directories = Vec::new();
        for (name, is_directory) in dir.names()? {
            if is_directory {
                directories.push(name);
            } else if if_there(dir.remove(&name, false))?.is_some() {
                (self.removed)();
            }
        }
        if may_fork && directories.len() > 1 {
            return each_side_by_side(directories, |name| {
                self.remove_dir(dir, &name, depth, false)
            });
        }
        directories.iter().try_for_each(|name| self.remove_dir(dir, name, depth, may_fork))
    }

    fn remove_dir(
        &self,
        parent: &Dir,
        name: &OsStr,
        depth: usize,
        may_fork: bool,
    ) -> Result<(), PathError> {
        if let Some(dir) = if_there(enter(parent, name, self.device))? {
            if depth == DEPTH_MAX {
                self.needs_pass.store(true, Ordering::Relaxed);
                return parent.move_to(name, self.top, &hidden_name("deep"));
            }
            self.remove_entries(&dir, depth + 1, may_fork)?;
        }
        if_there(parent.remove(name, true)).map(drop)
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
}
