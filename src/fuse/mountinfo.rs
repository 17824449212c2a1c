//! A parser for the mount table in `/proc/self/mountinfo`.
//!
//! A FUSE daemon must never `stat` its own mountpoint, because the request would go to the daemon
//! itself, which may not be serving yet or may have died. Reading the mount table sends no request.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The filesystem type of an OkapiFS mount.
pub(super) const FSTYPE: &str = "fuse.okapifs";

/// One mounted filesystem.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MountEntry {
    /// The mount ID.
    id: u64,
    /// The ID of the parent mount.
    parent: u64,
    /// `major:minor`, which is unique among the mounted filesystems.
    pub device: String,
    /// The directory of the filesystem that a bind mount shows, or `/`.
    pub root: PathBuf,
    /// The path at which it is mounted.
    pub mountpoint: PathBuf,
    /// Type, subtype included.
    pub fstype: String,
    /// The device or other source that is mounted.
    pub source: String,
    /// The options of this mount, separated by commas.
    pub mount_options: String,
    /// The options of the filesystem, which all its mounts share.
    pub filesystem_options: String,
}

impl MountEntry {
    pub fn is_okapifs(&self) -> bool {
        self.fstype == FSTYPE
    }

    pub fn all() -> io::Result<Vec<Self>> {
        Ok(parse(&std::fs::read("/proc/self/mountinfo")?).collect())
    }

    /// Returns the mount in which `path` lies.
    pub fn holding(path: &Path) -> io::Result<Option<Self>> {
        let (path, mut table) = (path.canonicalize()?, Self::all()?);
        table.retain(|entry| path.starts_with(&entry.mountpoint));
        Ok(path.ancestors().find_map(|above| seen_at(above, table.iter().cloned())))
    }

    /// Returns true if unmounting `mountpoint` once would uncover an OkapiFS mount.
    pub fn is_stacked_at(mountpoint: &Path) -> io::Result<bool> {
        let mut stack = Self::all()?;
        stack.retain(|entry| entry.mountpoint == mountpoint);
        let Some(top) = seen_at(mountpoint, stack.iter().cloned()) else { return Ok(false) };
        Ok(stack.iter().any(|entry| entry.id == top.parent && entry.is_okapifs()))
    }
}

/// Returns the filesystem that is visible at `mountpoint`, if any is mounted there.
pub fn mounted_at(mountpoint: &Path) -> io::Result<Option<MountEntry>> {
    Ok(seen_at(mountpoint, MountEntry::all()?.into_iter()))
}

/// Returns the mountpoint and the device of the filesystem that holds `path`.
pub fn disk_of(path: &Path) -> io::Result<Option<(PathBuf, String)>> {
    Ok(MountEntry::holding(path)?.map(|entry| (entry.mountpoint, entry.source)))
}

/// Returns true if a filesystem of this type is mounted at `mountpoint`, even beneath other mounts.
pub(super) fn is_mounted_there(mountpoint: &Path, fstype: &str) -> io::Result<bool> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    Ok(parse(&table).any(|entry| entry.mountpoint == mountpoint && entry.fstype == fstype))
}

/// Returns the mountpoints whose top mount has this type, or is autofs with this type in fstab.
pub(super) fn mountpoints(table: &[u8], fstab: &[u8], fstype: &str) -> Vec<PathBuf> {
    let names = [fstype, fstype.trim_start_matches("fuse.")].map(str::as_bytes);
    let wanted = fstab.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let (source, at, kind) = (fields.next()?, fields.next()?, fields.next()?);
        let is_ours = !source.starts_with(b"#") && names.contains(&kind);
        is_ours.then(|| PathBuf::from(OsString::from_vec(unescape(at))))
    });
    let wanted: Vec<PathBuf> = wanted.collect();
    let ours = parse(table).filter(|entry| {
        entry.fstype == fstype || entry.fstype == "autofs" && wanted.contains(&entry.mountpoint)
    });
    let seen =
        ours.filter(|entry| seen_at(&entry.mountpoint, parse(table)).as_ref() == Some(entry));
    seen.map(|entry| entry.mountpoint).collect()
}

/// Returns the top of the stack of mounts at `mountpoint`. It need not be the newest mount.
fn seen_at(mountpoint: &Path, table: impl Iterator<Item = MountEntry>) -> Option<MountEntry> {
    let stack: Vec<MountEntry> = table.filter(|entry| entry.mountpoint == mountpoint).collect();
    let is_covered = |below: &&MountEntry| stack.iter().any(|entry| entry.parent == below.id);
    stack.iter().rev().find(|entry| !is_covered(entry)).cloned()
}

/// Parses the mount table. Each line has this form:
///
/// `36 35 98:0 /root /mountpoint options optional-fields - type source options`
fn parse(table: &[u8]) -> impl Iterator<Item = MountEntry> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line)
}

fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let mut fields = line.split(|byte| *byte == b' ');
    let mut number = || std::str::from_utf8(fields.next()?).ok()?.parse().ok();
    let (id, parent) = (number()?, number()?);
    let device = fields.next()?;
    let (root, mountpoint) = (fields.next()?, fields.next()?);
    // The kernel also adds this to a name that has merely left its cache.
    let root = root.strip_suffix(b"//deleted").unwrap_or(root);
    let mount_options = fields.next()?;
    let mut fields = fields.skip_while(|field| *field != b"-");
    let (fstype, source, filesystem_options) = (fields.nth(1)?, fields.next()?, fields.next()?);
    Some(MountEntry {
        id,
        parent,
        device: String::from_utf8_lossy(device).into_owned(),
        root: PathBuf::from(OsString::from_vec(unescape(root))),
        mountpoint: PathBuf::from(OsString::from_vec(unescape(mountpoint))),
        fstype: String::from_utf8_lossy(fstype).into_owned(),
        source: String::from_utf8_lossy(&unescape(source)).into_owned(),
        mount_options: String::from_utf8_lossy(mount_options).into_owned(),
        filesystem_options: String::from_utf8_lossy(filesystem_options).into_owned(),
    })
}

/// Decodes spaces, tabs, newlines and backslashes, which are written as a backslash and three octal
/// digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((first, after)) = rest.split_first() {
        match (first, after) {
            (b'\\', [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', behind @ ..]) => {
                bytes.push((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'));
                rest = behind;
            }
            _ => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_with_and_without_optional_fields() {
        let table = b"22 1 0:21 / /proc rw - proc proc rw\n\
            40 22 0:57 / /mnt/with\\040a\\134blank rw,nosuid shared:9 master:1 - fuse.okapifs host:/ rw\n\
            rubbish\n";
        let entries: Vec<_> = parse(table).collect();
        assert_eq!(entries.len(), 2);
        assert_eq!(entries[0].fstype, "proc");
        assert_eq!(
            entries[1],
            MountEntry {
                id: 40,
                parent: 22,
                device: "0:57".to_owned(),
                root: PathBuf::from("/"),
                mountpoint: PathBuf::from("/mnt/with a\\blank"),
                fstype: "fuse.okapifs".to_owned(),
                source: "host:/".to_owned(),
                mount_options: "rw,nosuid".to_owned(),
                filesystem_options: "rw".to_owned(),
            }
        );
    }

    #[test]
    fn the_topmost_mount_is_found_even_if_it_is_older() {
        let table = b"30 1 0:5 / /mnt rw - ext4 disk rw\n\
            40 50 0:57 / /mnt rw - fuse.okapifs older rw\n\
            50 30 0:58 / /mnt rw - fuse.okapifs beneath rw\n";
        assert_eq!(seen_at(Path::new("/mnt"), parse(table)).expect("mounted").device, "0:57");
        assert_eq!(seen_at(Path::new("/else"), parse(table)), None);
    }

    #[test]
    fn ours_are_those_on_top_and_those_that_autofs_would_mount() {
        let table = b"30 1 0:5 / /a rw - autofs systemd rw\n\
            31 30 0:6 / /a rw - fuse.okapifs host:/ rw\n\
            32 1 0:7 / /b rw - autofs systemd rw\n\
            33 1 0:8 / /nfs rw - autofs systemd rw\n\
            34 1 0:9 / /covered rw - fuse.okapifs host:/ rw\n\
            35 34 0:10 / /covered rw - tmpfs none rw\n";
        let fstab = b"h:/ /a okapifs rw\nh:/\t/b/  fuse.okapifs rw\n#h:/ /nfs okapifs rw\nh:/ /c okapifs rw";
        assert_eq!(mountpoints(table, fstab, "fuse.okapifs"), ["/a", "/b"].map(PathBuf::from));
    }

    #[test]
    fn the_root_is_mounted() {
        assert!(mounted_at(Path::new("/")).unwrap().is_some());
    }
}
