//! Whether we may mount there, and a sentence with what to do if not.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::mountinfo;

/// What sort of FUSE filesystem ours is.
pub(super) const SUBTYPE: &str = "okapifs";
/// The type of our mounts.
pub(super) const FSTYPE: &str = "fuse.okapifs";

/// What may be at a mountpoint already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    /// Whether the directory may have files in it, which the mount then hides.
    pub nonempty: bool,
    /// Whether an okapifs may be mounted there, whose place the new one then takes.
    pub replace: bool,
    /// Whether there has to be one whose daemon has died.
    pub revive: bool,
}

/// What was found at a mountpoint that can be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// A directory.
    Bare,
    /// An okapifs that is to be replaced.
    Mounted,
    /// One whose daemon has died. It stays until its successor is there: programs get an error from it, and would write to the
    /// directory beneath without it.
    Dead,
}

/// Why it was not mounted.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// Nothing has that name.
    #[error("mountpoint {} does not exist: make it first (mkdir -p)", .0.display())]
    Missing(PathBuf),
    /// It is something else.
    #[error("mountpoint {} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// It has files in it.
    #[error(
        "mountpoint {} is not empty, and its files would be hidden: choose another directory, or mount \
         with -o nonempty", .0.display()
    )]
    NotEmpty(PathBuf),
    /// There is one already.
    #[error("an okapifs is mounted on {} already: unmount it first (umount)", .0.display())]
    AlreadyMounted(PathBuf),
    /// The one that was to be mounted again was unmounted.
    #[error("{} was unmounted meanwhile", .0.display())]
    NotDead(PathBuf),
    /// The kernel cannot put a mount beneath that one.
    #[error(
        "the mount on {} cannot be replaced while it is in use (that needs Linux 6.5, and a directory that is \
         not the root): unmount it, and mount it again", .0.display()
    )]
    NotBeneath(PathBuf),
    /// It could not be looked at.
    #[error("cannot look at mountpoint {}", path.display())]
    Mountpoint {
        /// The mountpoint.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The system has no FUSE.
    #[error(
        "there is no /dev/fuse: load the kernel module (modprobe fuse), or give this container the device"
    )]
    NoDevice,
    /// Not root, or root without the right.
    #[error(
        "no permission to mount: run it as root (in a container: with CAP_SYS_ADMIN and /dev/fuse)"
    )]
    NotPermitted,
    /// The kernel refused.
    #[error("cannot mount on {}", path.display())]
    Mount {
        /// The mountpoint.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// It is mounted, but the first words between the kernel and us failed; it is unmounted again.
    #[error("the kernel's FUSE driver and okapifs do not understand one another: {0}")]
    Handshake(io::Error),
}

/// The absolute path of a directory on which a filesystem may be mounted. Nothing is changed.
///
/// # Errors
/// Those of [`MountError`] that can be known before mounting.
pub fn usable(path: &Path, wanted: Wanted) -> Result<PathBuf, MountError> {
    let path = resolve(path)?;
    check(&path, wanted)?;
    match Path::new("/dev/fuse").exists() {
        true => Ok(path),
        false => Err(MountError::NoDevice),
    }
}

/// Whether a daemon of ours that died has left its mount behind at `path`.
pub fn is_dead(path: &Path) -> bool {
    let found = resolve(path).and_then(|path| what_is_mounted(&path));
    matches!(found, Ok(Place::Dead))
}

/// Whether an okapifs is what this process sees at `path`.
///
/// # Errors
/// When `/proc` is not there.
pub fn is_seen(path: &Path) -> io::Result<bool> {
    Ok(mountinfo::mounted_at(path)?.is_some_and(|entry| entry.fstype == FSTYPE))
}

/// Whether an okapifs is mounted at `path`, seen or beneath others.
///
/// # Errors
/// When `/proc` is not there.
pub fn is_there(path: &Path) -> io::Result<bool> {
    mountinfo::is_mounted_there(path, FSTYPE)
}

/// Where an okapifs is seen, or would be mounted by autofs at the first look.
pub fn mountpoints() -> io::Result<Vec<PathBuf>> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    // A machine need not have one.
    let fstab = std::fs::read("/etc/fstab").unwrap_or_default();
    Ok(mountinfo::mountpoints(&table, &fstab, FSTYPE))
}

/// Whether autofs mounts at `path` when somebody looks there.
pub fn is_automounted(path: &Path) -> bool {
    let found = resolve(path).map(|path| mountinfo::is_mounted_there(&path, "autofs"));
    matches!(found, Ok(Ok(true)))
}

/// Takes away a mount that a daemon of ours has left behind at `path`, if there is one.
///
/// # Errors
/// When it is there and cannot be unmounted.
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

/// The absolute path of `path`, without asking a filesystem that may be mounted there.
///
/// # Errors
/// When the directory that it is in is not there.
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

/// Whether a filesystem may be mounted on this resolved path.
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

/// A daemon that was killed leaves its mount behind, and "transport endpoint is not connected" to everybody
/// who looks at it.
fn what_is_mounted(path: &Path) -> Result<Place, MountError> {
    let entry = mountinfo::mounted_at(path).map_err(|error| unusable(path, error))?;
    if entry.is_none_or(|entry| entry.fstype != FSTYPE) {
        return Ok(Place::Bare);
    }
    match ask(path) {
        // The second while the kernel is still cutting the connection of a daemon that was just killed.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => {
            Ok(Place::Dead)
        }
        _ => Ok(Place::Mounted),
    }
}

/// Takes away what a daemon has left behind that died.
fn take_dead_away(path: &Path) -> Result<(), MountError> {
    log::info!("{} was left behind by a daemon that died: unmounting it", path.display());
    let detached = detach(path);
    detached.map_err(|source| MountError::Mount { path: path.to_owned(), source })
}

/// Takes the mount out of the directory tree even if it is in use.
pub(super) fn detach(mountpoint: &Path) -> io::Result<()> {
    umount2(mountpoint, libc::MNT_DETACH)
}

pub(super) fn umount2(mountpoint: &Path, flags: libc::c_int) -> io::Result<()> {
    let target = c_string(mountpoint.as_os_str().as_bytes())?;
    // SAFETY: the string ends with a zero byte and outlives the call.
    let result = unsafe { libc::umount2(target.as_ptr(), flags | libc::UMOUNT_NOFOLLOW) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

pub(super) fn c_string(bytes: &[u8]) -> io::Result<CString> {
    Ok(CString::new(bytes)?)
}

/// Has the kernel ask the daemon of the mount at `path`. What `stat` says of the root may be remembered, and this is
/// not.
fn ask(path: &Path) -> io::Result<()> {
    let path = c_string(path.as_os_str().as_bytes())?;
    // SAFETY: all zeros is a value of that type.
    let mut told: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path ends with a zero byte and `told` is a place for the answer.
    match unsafe { libc::statfs(path.as_ptr(), &raw mut told) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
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
