//! Checks whether a mountpoint is usable, and defines the errors that tell the user what to do if
//! not.

use rustix::mount::UnmountFlags;
use std::io;
use std::path::{Path, PathBuf};

use super::mountinfo::{self, FSTYPE};

/// The FUSE subtype of OkapiFS.
pub(super) const SUBTYPE: &str = "okapifs";

/// The conditions on a mountpoint's state before mounting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    /// Whether the directory may contain files, which the mount then hides.
    pub nonempty: bool,
    /// Whether the new mount may replace an existing OkapiFS mount.
    pub replace: bool,
    /// Whether there must be an OkapiFS mount whose daemon has died.
    pub revive: bool,
}

/// The state of a usable mountpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// A directory with no OkapiFS mount on it.
    Bare,
    /// A live OkapiFS mount, which will be replaced.
    Mounted,
    /// An OkapiFS mount whose daemon has died. It stays and returns errors until its successor is
    /// attached, because programs would otherwise write to the directory beneath it.
    Dead,
}

/// The reason why mounting failed.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mountpoint does not exist.
    #[error("mountpoint {} does not exist: create it first (mkdir -p)", .0.display())]
    Missing(PathBuf),
    /// The mountpoint is not a directory.
    #[error("mountpoint {} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// The mountpoint contains files.
    #[error(
        "mountpoint {} is not empty, and its files would be hidden: choose another directory, or mount \
         with -o nonempty", .0.display()
    )]
    NotEmpty(PathBuf),
    /// OkapiFS is already mounted on the mountpoint.
    #[error("an okapifs is mounted on {} already: unmount it first (umount)", .0.display())]
    AlreadyMounted(PathBuf),
    /// The dead mount that should have been revived has been unmounted.
    #[error("{} was unmounted meanwhile", .0.display())]
    NotDead(PathBuf),
    /// The kernel cannot attach a mount beneath the existing one.
    #[error(
        "the mount on {} cannot be replaced while it is in use (that needs Linux 6.5, and a directory that is \
         not the root): unmount it, and mount it again", .0.display()
    )]
    NotBeneath(PathBuf),
    /// The mountpoint could not be inspected.
    #[error("cannot access mountpoint {}", path.display())]
    Mountpoint {
        /// The mountpoint.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The system has no FUSE.
    #[error(
        "there is no /dev/fuse: load the kernel module (modprobe fuse), or give this container the device"
    )]
    NoDevice,
    /// The caller is not root, or is root without the required capability.
    #[error(
        "no permission to mount: run it as root (in a container: with CAP_SYS_ADMIN and /dev/fuse; on Proxmox: with the features fuse=1,nesting=1)"
    )]
    NotPermitted,
    /// The kernel refused.
    #[error("cannot mount on {}", path.display())]
    Mount {
        /// The mountpoint.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The FUSE handshake with the kernel failed, and the new mount was discarded.
    #[error("the kernel's FUSE driver and okapifs are incompatible: {0}")]
    Handshake(io::Error),
}

/// Checks that `path` is a usable mountpoint and returns its absolute path. Changes nothing.
///
/// # Errors
/// Any [`MountError`] that can be detected before mounting.
pub fn usable(path: &Path, wanted: Wanted) -> Result<PathBuf, MountError> {
    let path = resolve(path)?;
    check(&path, wanted)?;
    match Path::new("/dev/fuse").exists() {
        true => Ok(path),
        false => Err(MountError::NoDevice),
    }
}

/// Returns true if `path` has an OkapiFS mount whose daemon has died.
pub fn is_dead(path: &Path) -> bool {
    let found = resolve(path).and_then(|path| what_is_mounted(&path));
    matches!(found, Ok(Place::Dead))
}

/// Returns true if an OkapiFS mount is visible to this process at `path`.
///
/// # Errors
/// When `/proc` is unavailable.
pub fn is_seen(path: &Path) -> io::Result<bool> {
    Ok(mountinfo::mounted_at(path)?.is_some_and(|entry| entry.is_okapifs()))
}

/// Returns true if OkapiFS is mounted at `path`, even beneath other mounts.
///
/// # Errors
/// When `/proc` is unavailable.
pub fn is_there(path: &Path) -> io::Result<bool> {
    mountinfo::is_mounted_there(path, FSTYPE)
}

/// Returns the paths at which OkapiFS is visible, or at which autofs would mount it on first
/// access.
pub fn mountpoints() -> io::Result<Vec<PathBuf>> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    // A machine may have no fstab.
    let fstab = std::fs::read("/etc/fstab").unwrap_or_default();
    Ok(mountinfo::mountpoints(&table, &fstab, FSTYPE))
}

/// Returns true if autofs mounts a filesystem at `path` on access.
pub fn is_automounted(path: &Path) -> bool {
    let found = resolve(path).map(|path| mountinfo::is_mounted_there(&path, "autofs"));
    matches!(found, Ok(Ok(true)))
}

/// Unmounts the OkapiFS mount at `path` if its daemon has died.
///
/// # Errors
/// When there is a dead mount and it cannot be unmounted.
pub fn clear_dead(path: &Path) -> Result<(), MountError> {
    let cleared = resolve(path).and_then(|path| match what_is_mounted(&path)? {
        Place::Dead => take_dead_away(&path),
        Place::Bare | Place::Mounted => Ok(()),
    });
    match cleared {
        Err(MountError::Missing(_)) => Ok(()),
        cleared => cleared,
    }
}

/// Returns the absolute form of `path`, without sending a request to a filesystem mounted on it.
///
/// # Errors
/// When the parent directory does not exist.
pub fn resolve(path: &Path) -> Result<PathBuf, MountError> {
    let resolved = match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            std::fs::canonicalize(parent).map(|parent| parent.join(name))
        }
        _ => std::fs::canonicalize(path),
    };
    let resolved = resolved.map_err(|error| unusable(path, error))?;
    if resolved.read_link().is_ok() {
        return std::fs::canonicalize(path).map_err(|error| unusable(path, error));
    }
    Ok(resolved)
}

/// Checks that a filesystem may be mounted on this resolved path, and returns the path's state.
pub(super) fn check(path: &Path, wanted: Wanted) -> Result<Place, MountError> {
    match what_is_mounted(path)? {
        Place::Mounted if wanted.replace => return Ok(Place::Mounted),
        Place::Mounted => return Err(MountError::AlreadyMounted(path.to_owned())),
        Place::Dead => return Ok(Place::Dead),
        Place::Bare if wanted.revive => return Err(MountError::NotDead(path.to_owned())),
        Place::Bare => {}
    }
    let found = std::fs::metadata(path).map_err(|error| unusable(path, error))?;
    if !found.is_dir() {
        return Err(MountError::NotADirectory(path.to_owned()));
    }
    let mut entries = std::fs::read_dir(path).map_err(|error| unusable(path, error))?;
    if !wanted.nonempty && entries.next().is_some() {
        return Err(MountError::NotEmpty(path.to_owned()));
    }
    Ok(Place::Bare)
}

/// Returns whether `path` has a live OkapiFS mount, a dead one or neither. A killed daemon leaves
/// its mount behind, and every access fails with "transport endpoint is not connected".
fn what_is_mounted(path: &Path) -> Result<Place, MountError> {
    let entry = mountinfo::mounted_at(path).map_err(|error| unusable(path, error))?;
    if entry.is_none_or(|entry| !entry.is_okapifs()) {
        return Ok(Place::Bare);
    }
    match ask(path) {
        // ECONNABORTED occurs while the kernel is still aborting the connection of a daemon that
        // was just killed.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => {
            Ok(Place::Dead)
        }
        _ => Ok(Place::Mounted),
    }
}

/// Detaches the mount that a dead daemon has left behind.
fn take_dead_away(path: &Path) -> Result<(), MountError> {
    log::info!("{} was left behind by a daemon that died: unmounting it", path.display());
    let detached = detach(path);
    detached.map_err(|source| MountError::Mount { path: path.to_owned(), source })
}

/// Takes the mount out of the directory tree even if it is in use.
pub(super) fn detach(mountpoint: &Path) -> io::Result<()> {
    umount2(mountpoint, UnmountFlags::DETACH)
}

pub(super) fn umount2(mountpoint: &Path, flags: UnmountFlags) -> io::Result<()> {
    Ok(rustix::mount::unmount(mountpoint, flags | UnmountFlags::NOFOLLOW)?)
}

/// Makes the kernel send a request to the daemon of the mount at `path`. It uses `statfs`, which is
/// never cached, whereas a `stat` of the root may be.
fn ask(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::statfs(path).map(drop)?)
}

fn unusable(path: &Path, source: io::Error) -> MountError {
    let path = path.to_owned();
    match source.kind() {
        io::ErrorKind::NotFound => MountError::Missing(path),
        io::ErrorKind::NotADirectory => MountError::NotADirectory(path),
        _ => MountError::Mountpoint { path, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(path: &Path, nonempty: bool) -> Result<Place, MountError> {
        check(&resolve(path)?, Wanted { nonempty, replace: true, revive: false })
    }

    #[test]
    fn each_bad_mountpoint_gets_its_own_sentence() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        assert!(outcome(path, false).is_ok());
        std::fs::write(path.join("file"), b"").unwrap();

        assert!(matches!(outcome(path, false), Err(MountError::NotEmpty(_))));
        assert!(outcome(path, true).is_ok());
        assert!(matches!(outcome(&path.join("none"), false), Err(MountError::Missing(_))));
        assert!(matches!(outcome(&path.join("none/of/it"), false), Err(MountError::Missing(_))));
        assert!(matches!(outcome(&path.join("file"), false), Err(MountError::NotADirectory(_))));
        assert!(matches!(outcome(&path.join("file/x"), false), Err(MountError::NotADirectory(_))));
    }

    #[test]
    fn paths_are_resolved_as_the_kernel_shows_them() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap().join("real");
        std::fs::create_dir(&real).unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("real", &link).unwrap();
        assert_eq!(resolve(&link).unwrap(), real);
        assert_eq!(resolve(&real.join("../real/.")).unwrap(), real);
        assert_eq!(resolve(Path::new("/")).unwrap(), Path::new("/"));
    }
}
