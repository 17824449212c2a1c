//! Makes and removes bind mounts.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{
    MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount,
    open_tree, unmount,
};

use crate::env::system::beneath::Dir;
use crate::fuse;

/// Mounts `dir` on `target`, with its flags already set. An older mount there is covered and not
/// removed, so that a starting container never gets the local directory.
pub(super) fn attach(dir: &Dir, target: &Path, flags: MountAttrFlags) -> io::Result<()> {
    let tree = open_tree(
        dir,
        "",
        OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH,
    )?;
    set_flags(&tree, flags)?;
    if fuse::mounted_at(target)?.is_none() {
        fs::create_dir_all(target)?;
    }
    let place = || move_mount(&tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
    match place() {
        // The kernel cannot cover a directory whose name has left its cache.
        Err(Errno::NOENT) => detach(target).and_then(|()| Ok(place()?)),
        placed => Ok(placed?),
    }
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
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

/// Also makes the mount private, so that a mount inside one pod's volume reaches no other pod.
fn set_flags(tree: &OwnedFd, flags: MountAttrFlags) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: flags.bits().into(),
        attr_clr: 0,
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
