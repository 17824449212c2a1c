//! Race-free file operations in directories that other users may change concurrently.
//!
//! Suppose that root restores a file into a user's directory. If the user has made `a` a symlink to
//! `/etc`, the path `a/passwd` escapes from the directory. So the directory is opened once, and the
//! kernel resolves all other paths beneath it without following symlinks or crossing into another
//! filesystem (openat2(2)). Every change names its target by a single path component in an open
//! directory.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Errno;

use crate::random::{Random, SystemRandom};

/// Opens a directory without the right to list it. O_DIRECTORY starts an automount, O_PATH alone
/// would not.
const ENTER: OFlags = OFlags::PATH.union(OFlags::DIRECTORY);

/// An I/O error, with the path that caused it.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", path.display())]
pub struct PathError {
    pub path: PathBuf,
    pub error: io::Error,
}

impl PathError {
    pub fn is(&self, errno: Errno) -> bool {
        self.error.raw_os_error() == Some(errno.raw_os_error())
    }

    /// Returns true if the path does not exist, or can be resolved only by a symlink or by leaving
    /// the directory or filesystem.
    pub fn is_absence(&self) -> bool {
        let absences = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::XDEV, Errno::STALE];
        absences.into_iter().any(|errno| self.is(errno))
    }
}

impl From<PathError> for io::Error {
    fn from(error: PathError) -> Self {
        error.error
    }
}

/// Converts an [absence](PathError::is_absence) error to `None`.
pub fn if_there<T>(found: Result<T, PathError>) -> Result<Option<T>, PathError> {
    match found {
        Err(error) if error.is_absence() => Ok(None),
        found => found.map(Some),
    }
}

/// Returns `None` only for a name that certainly does not exist.
pub fn if_missing<T>(found: Result<T, PathError>) -> Result<Option<T>, PathError> {
    match found {
        Err(error) if error.is(Errno::NOENT) => Ok(None),
        found => found.map(Some),
    }
}

/// An open directory.
#[derive(Debug)]
pub struct Dir {
    fd: OwnedFd,
    /// The directory's path when it was opened. It is for messages, never for system calls.
    path: PathBuf,
}

impl Dir {
    /// Opens a trusted path, following symlinks.
    pub fn open(path: &Path) -> Result<Self, PathError> {
        match fs::open(path, ENTER | OFlags::CLOEXEC, Mode::empty()) {
            Ok(fd) => Ok(Self { fd, path: path.to_owned() }),
            Err(errno) => Err(PathError { path: path.to_owned(), error: errno.into() }),
        }
    }

    /// Uses a [handle](Self::handle) of a directory that had this path.
    pub fn from_handle(handle: File, path: PathBuf) -> Self {
        Self { fd: handle.into(), path }
    }

    /// Returns the full path of `below`, for messages.
    pub fn path_of(&self, below: impl AsRef<Path>) -> PathBuf {
        self.path.join(below).components().collect()
    }

    /// Returns a function that attaches the full path of `below` to an error.
    pub fn error<E: Into<io::Error>>(
        &self,
        below: impl AsRef<Path>,
    ) -> impl FnOnce(E) -> PathError {
        move |error| PathError { path: self.path_of(below), error: error.into() }
    }

    /// Opens a path beneath this directory. An empty path opens the directory itself.
    pub fn file(&self, below: impl AsRef<Path>, flags: OFlags) -> Result<File, PathError> {
        self.resolve(below.as_ref(), flags, Mode::empty()).map(File::from)
    }

    pub fn dir(&self, below: impl AsRef<Path>) -> Result<Self, PathError> {
        Ok(Self { fd: self.file(&below, ENTER)?.into(), path: self.path_of(below) })
    }

    /// Opens `..`. This directory may have been moved, so the caller must check the result.
    pub(super) fn current_parent(&self) -> Result<Self, PathError> {
        let opened = fs::openat(self, "..", ENTER | OFlags::CLOEXEC, Mode::empty());
        let path = self.path.parent().unwrap_or(&self.path).to_owned();
        Ok(Self { fd: opened.map_err(self.error(".."))?, path })
    }

    /// Reopens this directory for listing. Only then does the filesystem know that it is open.
    pub fn opened(&self) -> Result<Self, PathError> {
        Ok(Self { fd: self.file("", OFlags::DIRECTORY)?.into(), path: self.path.clone() })
    }

    /// Returns an `O_PATH` handle for a file of any type, even a symlink or a device, without
    /// opening the file.
    pub fn handle(&self, below: impl AsRef<Path>) -> Result<File, PathError> {
        self.file(below, OFlags::PATH | OFlags::NOFOLLOW)
    }

    pub fn metadata(&self, below: impl AsRef<Path>) -> Result<Metadata, PathError> {
        self.handle(&below)?.metadata().map_err(self.error(below))
    }

    /// Opens a file only if it is a regular one. Opening a pipe would block, and opening a device
    /// has side effects.
    pub fn regular(&self, below: impl AsRef<Path>, flags: OFlags) -> Result<File, PathError> {
        let handle = self.handle(&below)?;
        let opened = match handle.metadata().map_err(self.error(&below))?.is_file() {
            true => fs::open(by_descriptor(&handle), flags | OFlags::CLOEXEC, Mode::empty()),
            false => Err(Errno::NOENT),
        };
        opened.map(File::from).map_err(self.error(below))
    }

    pub fn read_link(&self, below: impl AsRef<Path>) -> Result<PathBuf, PathError> {
        let target = fs::readlinkat(self.handle(&below)?, "", []).map_err(self.error(below))?;
        Ok(OsString::from_vec(target.into_bytes()).into())
    }

    /// Returns the names in this directory, each with a flag that is true for a subdirectory.
    pub fn names(&self) -> Result<Vec<(OsString, bool)>, PathError> {
        let mut names = Vec::new();
        self.each_name(|name, is_directory| names.push((name.to_owned(), is_directory)))?;
        Ok(names)
    }

    /// Calls `visit` for each name in this directory as it is read.
    pub fn each_name(&self, mut visit: impl FnMut(&OsStr, bool)) -> Result<(), PathError> {
        for entry in fs::Dir::new(self.file("", OFlags::DIRECTORY)?).map_err(self.error(""))? {
            let entry = entry.map_err(self.error(""))?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                let is_directory = match entry.file_type() {
                    // Some filesystems list no types. An error here recurs when the caller uses the
                    // name.
                    FileType::Unknown => self.metadata(name).is_ok_and(|found| found.is_dir()),
                    kind => kind == FileType::Directory,
                };
                visit(name, is_directory);
            }
        }
        Ok(())
    }

    /// Creates an unnamed file. Until it is [linked](Self::link), it is invisible, and a crash
    /// leaves no trace of it.
    pub fn nameless(&self, mode: u32) -> Result<File, PathError> {
        self.resolve(Path::new(""), OFlags::TMPFILE | OFlags::RDWR, mode.into()).map(File::from)
    }

    /// Creates a file that only its owner can access. Fails if the name exists.
    pub fn create(&self, name: &OsStr) -> Result<File, PathError> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR;
        self.resolve(name.as_ref(), flags, 0o600.into()).map(File::from)
    }

    /// Links an open file into this directory. Fails if the name exists.
    pub fn link(&self, file: &File, name: &OsStr) -> Result<(), PathError> {
        fs::linkat(CWD, by_descriptor(file), self, name, AtFlags::SYMLINK_FOLLOW)
            .map_err(self.error(name))
    }

    pub fn make_dir(&self, name: &OsStr, mode: u32) -> Result<(), PathError> {
        fs::mkdirat(self, name, mode.into()).map_err(self.error(name))
    }

    /// Opens a directory, and first creates it with mode 0700 if it does not exist.
    pub fn ensure_dir(&self, name: &OsStr) -> Result<Self, PathError> {
        match self.make_dir(name, 0o700) {
            Err(error) if !error.is(Errno::EXIST) => Err(error),
            _ => self.dir(name),
        }
    }

    /// Creates and opens a directory that only its owner can enter.
    pub fn make_private(&self, name: &OsStr) -> Result<Self, PathError> {
        self.make_and_open(name, 0o700)
    }

    pub fn make_and_open(&self, name: &OsStr, mode: u32) -> Result<Self, PathError> {
        self.make_dir(name, mode)?;
        let made = self.dir(name)?;
        // If it is not empty, a user has swapped in another directory in order to gain access to
        // that one.
        made.names()?.is_empty().then_some(made).ok_or(Errno::EXIST).map_err(self.error(name))
    }

    /// Reads an extended attribute of `below` as a number. Returns `None` if it is missing or not a
    /// number.
    pub fn number(
        &self,
        below: impl AsRef<Path>,
        attribute: &str,
    ) -> Result<Option<u64>, PathError> {
        Ok(self.attribute(below, attribute)?.and_then(|text| text.parse().ok()))
    }

    /// Reads a short extended attribute as text. Returns `None` if there is no such attribute.
    pub fn attribute(
        &self,
        below: impl AsRef<Path>,
        name: &str,
    ) -> Result<Option<String>, PathError> {
        let mut value = [0; 256];
        match fs::getxattr(by_descriptor(&self.handle(&below)?), name, &mut value) {
            Ok(length) => Ok(str::from_utf8(&value[..length]).ok().map(str::to_owned)),
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
            Err(errno) => Err(self.error(below)(errno)),
        }
    }

    pub fn rename(&self, from: &OsStr, to: &OsStr, how: RenameFlags) -> Result<(), PathError> {
        fs::renameat_with(self, from, self, to, how).map_err(self.error(to))
    }

    /// Moves a name to another directory, and replaces any file that is there.
    pub fn move_to(&self, name: &OsStr, to: &Self, new: &OsStr) -> Result<(), PathError> {
        fs::renameat_with(self, name, to, new, RenameFlags::empty()).map_err(to.error(new))
    }

    /// Like [`Self::move_to`], but fails if the name is taken, where the filesystem can check that.
    pub fn move_to_free(&self, name: &OsStr, to: &Self, new: &OsStr) -> Result<(), PathError> {
        match fs::renameat_with(self, name, to, new, RenameFlags::NOREPLACE) {
            Err(Errno::INVAL | Errno::NOTSUP | Errno::NOSYS) => self.move_to(name, to, new),
            moved => moved.map_err(to.error(new)),
        }
    }

    /// Returns the parent directory of `below`, and the last component of `below`.
    pub fn parent_of<'a>(&self, below: &'a Path) -> Result<(Self, &'a OsStr), PathError> {
        let parts = below.parent().zip(below.file_name());
        let (parent, name) = parts.ok_or(Errno::NOENT).map_err(self.error(below))?;
        Ok((self.dir(parent)?, name))
    }

    /// Removes a file or an empty directory.
    pub fn remove(&self, name: &OsStr, is_directory: bool) -> Result<(), PathError> {
        let flags = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        fs::unlinkat(self, name, flags).map_err(self.error(name))
    }

    fn resolve(&self, below: &Path, flags: OFlags, mode: Mode) -> Result<OwnedFd, PathError> {
        // Drop any trailing slash, which would make the kernel follow a symlink.
        let path: PathBuf = Path::new(".").join(below).components().collect();
        let how = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        loop {
            match fs::openat2(self, &path, flags | OFlags::CLOEXEC, mode, how) {
                // Something was renamed while the kernel followed a `..`.
                Err(Errno::AGAIN) => {}
                opened => return opened.map_err(self.error(below)),
            }
        }
    }
}

impl AsFd for Dir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Returns a `/proc` path to exactly this open inode, for calls that do not accept a
/// [handle](Dir::handle).
pub fn by_descriptor(file: &impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Returns a random hidden file name that is unique across machines.
pub fn hidden_name(purpose: &str) -> OsString {
    format!(".{purpose}-{:032x}", SystemRandom.u128()).into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_way_leads_out() {
        let top = tempfile::tempdir().unwrap();
        let path = |below: &str| top.path().join(below);
        std::fs::create_dir_all(path("inside/a/b")).unwrap();
        std::fs::write(path("secret"), "x").unwrap();
        symlink(top.path(), path("inside/a/out")).unwrap();
        symlink(path("secret"), path("inside/a/b/secret")).unwrap();
        let dir = Dir::open(&path("inside")).unwrap();
        let absolute = path("secret").display().to_string();
        for way in ["../secret", "a/../../secret", "a/out/secret", "a/b/secret", &absolute] {
            assert!(dir.regular(way, OFlags::RDONLY).unwrap_err().is_absence(), "{way}");
        }
        assert!(dir.dir("a/out/").unwrap_err().is_absence());
        assert_eq!(dir.read_link("a/out").unwrap(), top.path());

        dir.remove_all("a".as_ref(), &|| {}).unwrap();
        assert!(dir.names().unwrap().is_empty() && path("secret").exists());
    }

    #[test]
    fn a_directory_that_is_swapped_meanwhile_stays_the_one_that_was_opened() {
        let top = tempfile::tempdir().unwrap();
        let path = |below: &str| top.path().join(below);
        std::fs::create_dir(path("a")).unwrap();
        let dir = Dir::open(top.path()).unwrap().dir("a").unwrap();
        std::fs::rename(path("a"), path("moved")).unwrap();
        symlink(top.path(), path("a")).unwrap();
        dir.make_dir("new".as_ref(), 0o700).unwrap();
        assert!(path("moved/new").exists() && !path("new").exists());
    }
}
