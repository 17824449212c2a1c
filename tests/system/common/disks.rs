//! Disks that a test can fill up, make unwritable, or switch off.

use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::cluster::{success, text};
use super::nodes::SLOW;
use super::tools::need;
use super::{wait_for, wait_until};

/// A small filesystem of its own in the place of a directory; gone with this value.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// One of so many MiB; what is in the directory is copied into it.
    pub(crate) fn under(dir: &Path, mib: u32) -> Self {
        let before = dir.with_extension("before");
        fs::rename(dir, &before).expect("renamed");
        fs::create_dir(dir).expect("made");
        let size = format!("size={mib}m");
        success(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(dir));
        success(Command::new("cp").arg("-a").arg(before.join(".")).arg(dir));
        fs::remove_dir_all(before).expect("removed");
        Self(dir.to_owned())
    }

    /// Mounts a new filesystem on a loop device, whose image is freed when it is unmounted.
    pub(crate) fn formatted(dir: &Path, filesystem: &str, mib: u64) -> Self {
        let (mkfs, image) = (format!("mkfs.{filesystem}"), dir.with_extension("image"));
        need(&[&mkfs]);
        fs::File::create(&image).and_then(|file| file.set_len(mib << 20)).expect("created");
        success(Command::new(mkfs).arg("-q").arg(&image));
        success(Command::new("mount").args(["-o", "loop"]).args([&image, dir]));
        fs::remove_file(image).expect("removed");
        Self(dir.to_owned())
    }

    /// Fills all but so many bytes.
    pub(crate) fn leave(&self, bytes: u64) {
        self.clear();
        // Whoever has the disk may write between the two, and then so much is not free any more.
        wait_for("it is filled", Duration::from_secs(10), || self.fill(bytes).then_some(()));
    }

    /// Bytes that are free.
    pub(crate) fn free(&self) -> u64 {
        let free = success(Command::new("stat").args(["-f", "-c", "%a %S"]).arg(&self.0));
        let mut numbers =
            free.split_whitespace().map(|text| text.parse::<u64>().expect("a number"));
        let free = numbers.next().zip(numbers.next()).map(|(blocks, size)| blocks * size);
        free.expect("two numbers")
    }

    fn fill(&self, bytes: u64) -> bool {
        let length = self.free().saturating_sub(bytes).to_string();
        let mut fallocate = Command::new("fallocate");
        let filled = fallocate.args(["-l", &length]).arg(self.0.join("ballast")).status();
        filled.expect("fallocate can be run").success()
    }

    /// Takes what fills it away.
    pub(crate) fn clear(&self) {
        drop(fs::remove_file(self.0.join("ballast")));
    }
}

/// Discards all unsynced writes, and makes every later read and write fail with EIO. On XFS, `stat`
/// fails too.
pub(crate) fn shut_down(disk: &str) {
    need(&["xfs_io"]);
    success(Command::new("xfs_io").args(["-x", "-c", "shutdown", disk]));
}

/// Unmounts a disk as soon as no process uses it.
pub(crate) fn unmount(disk: &str) {
    wait_until("the disk is unmounted", SLOW, || {
        let output = Command::new("umount").arg(disk).output().expect("umount can be run");
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
}

/// Mounts a formatted disk again, as a boot does. This ends a [`shut_down`].
pub(crate) fn remount(disk: &str) {
    let device = success(Command::new("findmnt").args(["-no", "SOURCE", disk]));
    // The kernel frees the loop device and its image when their last user is gone.
    let _user = fs::File::open(device.trim()).expect("opened");
    unmount(disk);
    // A mount namespace that another test has created keeps the old filesystem alive, and `mount`
    // would reuse it. Until then, the device cannot be opened exclusively.
    wait_until("no mount namespace has the disk", SLOW, || {
        fs::File::options().read(true).custom_flags(libc::O_EXCL).open(device.trim()).map(drop)
    });
    success(Command::new("mount").args([device.trim(), disk]));
}

/// A directory in which nothing can be opened for writing any more, as on a filesystem that has met
/// an error; it can again after the end of this value.
pub(crate) struct ReadOnly(PathBuf);

impl ReadOnly {
    pub(crate) fn turn(dir: &Path) -> Self {
        success(Command::new("mount").arg("--bind").args([dir, dir]));
        success(Command::new("mount").args(["-o", "remount,bind,ro"]).arg(dir));
        Self(dir.to_owned())
    }
}

impl Drop for ReadOnly {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).output());
    }
}
