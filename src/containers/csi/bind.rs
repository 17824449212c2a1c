//! Makes and removes bind mounts.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use rustix::fs::CWD;
use rustix::mount::{
    MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount,
    open_tree, unmount,
};

use super::access::Access;
use okapifs_fuse::{self as fuse, MountEntry};
use okapifs_runtime::system::beneath::Dir;

/// Mounts `dir` on `target`, with its flags already set. Replaces an older mount there.
pub(super) fn attach(dir: &Dir, target: &Path, access: &Access) -> io::Result<()> {
    let tree = open_tree(
        dir,
        "",
        OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH,
    )?;
    set_flags(&tree, access)?;
    if fuse::mounted_at(target)?.is_some() {
        return replace(&tree, target);
    }
    fs::create_dir_all(target)?;
    place_on_top(&tree, target)
}

/// Replaces a mount, if possible without showing the local directory to a starting container.
///
/// No live mount may stay beneath another one, because `k3s-killall.sh` unmounts a pod's path once
/// and then runs `rm -rf` on it.
fn replace(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    // Interrupted replacements leave stacks.
    while MountEntry::is_stacked_at(target)? {
        unmount_top(target)?;
    }
    let placed = fuse::swap(tree, target).or_else(|error| match error.raw_os_error() {
        // The kernel is older than 6.5. Nothing can be deleted through a dead mount.
        Some(libc::EINVAL) if fuse::is_dead(target) => place_on_top(tree, target),
        _ => Err(error),
    });
    placed.or_else(|error| match error.raw_os_error() {
        // ENOENT means that the kernel cannot cover a directory whose name has left its cache.
        Some(libc::EINVAL | libc::ENOENT) => {
            detach(target).and_then(|()| place_on_top(tree, target))
        }
        _ => Err(error),
    })
}

fn place_on_top(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    Ok(move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Unmounts and removes `target`, without any request to the filesystem.
pub(super) fn remove(target: &Path) -> io::Result<()> {
    detach(target)?;
    match fs::remove_dir(target) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(super) fn detach(target: &Path) -> io::Result<()> {
    while fuse::is_seen(target)? {
        unmount_top(target)?;
    }
    Ok(())
}

fn unmount_top(target: &Path) -> io::Result<()> {
    Ok(unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

/// Also makes the mount private, so that a mount inside one pod's volume reaches no other pod.
fn set_flags(tree: &OwnedFd, access: &Access) -> io::Result<()> {
    // The driver's mount keeps its flags through an upgrade, so it may lack `nosuid`.
    let mut set = MountAttrFlags::MOUNT_ATTR_NODEV;
    set.set(MountAttrFlags::MOUNT_ATTR_NOSUID, !access.allows_suid);
    let attributes = libc::mount_attr {
        attr_set: (set | access.flags).bits().into(),
        attr_clr: MountAttrFlags::MOUNT_ATTR_NOSUID.bits().into(),
        propagation: MountPropagationFlags::PRIVATE.bits().into(),
        userns_fd: 0,
    };
    let (fd, size) = (tree.as_raw_fd(), size_of_val(&attributes));
    // SAFETY: the path is a C string, and `attributes` is valid for `size` bytes.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            fd,
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
