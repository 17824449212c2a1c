//! Reads the model and serial number of the drive below a filesystem.
//!
//! Both are printed on the drive, so they tell an operator which one to pull. A wrong answer is
//! worse than none, so a filesystem on several drives gets none. Each source is optional: the
//! drivers publish different attributes, and a container may have no udev database.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use okapifs_protocol::wire::servers::Drive;

/// The length of the header of a SCSI page with vital product data.
const VPD_HEADER_BYTES: usize = 4;

/// Identifies the drive that holds `dir`, whose filesystem is mounted from `source`.
pub(super) fn identify(dir: &Path, source: &str) -> Drive {
    // btrfs has device numbers of its own, and a source such as /dev/root may not exist.
    let source = fs::metadata(source).ok().filter(|it| it.file_type().is_block_device());
    let numbers = [fs::metadata(dir).ok().map(|it| it.dev()), source.map(|it| it.rdev())];
    let find = |number| below(Path::new("/"), &format!("{}:{}", major(number), minor(number)));
    numbers.into_iter().flatten().find_map(find).unwrap_or_default()
}

/// Identifies the only drive below the block device `major:minor`.
fn below(root: &Path, number: &str) -> Option<Drive> {
    let device = root.join("sys/dev/block").join(number).canonicalize().ok()?;
    let pools = entries(&root.join("sys/fs/btrfs"));
    let pool = pools.iter().map(|it| entries(&it.join("devices"))).find(|it| it.contains(&device));
    let devices = pool.unwrap_or_else(|| vec![device]);
    let disks: BTreeSet<PathBuf> = devices.iter().flat_map(|it| whole_disks(it)).collect();
    disks.first().filter(|_| disks.len() == 1).map(|disk| label(root, disk))
}

/// Follows partitions, LVM, LUKS and RAID down to the drives' directories in sysfs.
fn whole_disks(device: &Path) -> Vec<PathBuf> {
    let device = device.parent().filter(|_| device.join("partition").exists()).unwrap_or(device);
    match &entries(&device.join("slaves"))[..] {
        [] => vec![device.to_owned()],
        lower => lower.iter().flat_map(|it| whole_disks(it)).collect(),
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.flat_map(|entry| entry.path().canonicalize()).collect()
}

/// Prefers udev's values, because the kernel cuts a SATA model to 16 characters, and may only know
/// the USB enclosure.
fn label(root: &Path, disk: &Path) -> Drive {
    let text = |path: PathBuf, skipped: usize| {
        Some(String::from_utf8_lossy(fs::read(path).ok()?.get(skipped..)?).trim().to_owned())
    };
    let attribute = |name| text(disk.join(name), 0);
    let udev = attribute("dev").and_then(|it| text(root.join(format!("run/udev/data/b{it}")), 0));
    let property = |key: &str| udev.as_ref()?.lines().find_map(|line| line.strip_prefix(key));
    let models =
        [property("E:ID_MODEL=").map(|it| it.replace('_', " ")), attribute("device/model")];
    let serials = [
        // A SAS drive has its World Wide Name in `ID_SERIAL_SHORT`.
        property("E:ID_SCSI_SERIAL=").or(property("E:ID_SERIAL_SHORT=")).map(str::to_owned),
        attribute("device/serial"),
        attribute("serial"),
        text(disk.join("device/vpd_pg80"), VPD_HEADER_BYTES),
    ];
    let first = |all: &[Option<String>]| all.iter().flatten().find(|it| !it.is_empty()).cloned();
    // An enclosure that passes no ATA commands on gives its own number to all of its disks.
    let serial = first(&serials).filter(|_| property("E:ID_BUS=") != Some("usb"));
    Drive { model: first(&models), serial }.into_plain_text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drive_is_named_only_if_the_filesystem_has_no_other() {
        let root = tempfile::tempdir().expect("temporary directory");
        let at = |name: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("below the root")).expect("made");
            path
        };
        let garbage = format!("\x1b[2J`a`\n\u{202e}{}", "x".repeat(500));
        for (file, text) in [
            ("sda/dev", "8:0\n"),
            ("sda/device/model", "WDC WD40EFRX-68N\n"),
            ("sda/sda1/partition", "1"),
            ("sda/sda2/partition", "2"),
            ("run/udev/data/b8:0", "E:ID_MODEL=WDC_WD40EFRX-68N32N0\nE:ID_SERIAL_SHORT=WD-1\n"),
            ("sdc/dev", "8:32\n"),
            ("run/udev/data/b8:32", "E:ID_BUS=usb\nE:ID_MODEL=Red\nE:ID_SERIAL_SHORT=0000\n"),
            ("sdb/device/model", "ST4000VN008     \n"),
            ("sdb/device/vpd_pg80", "\0?\0$   ZDH1\0"),
            ("nvme0n1/device/model", "Samsung SSD 980   \n"),
            ("nvme0n1/device/serial", "S64A  \n"),
            ("vda/serial", "volume-7"),
            ("vdb/serial", ""),
            ("vdc/serial", &garbage),
            ("vdd/serial", "half of a pool"),
            ("vde/serial", "the other half"),
        ] {
            fs::write(at(file), text).expect("written");
        }
        let link =
            |from: &str, to: &str| std::os::unix::fs::symlink(at(to), at(from)).expect("linked");
        link("dm-0/slaves/sda1", "sda/sda1");
        link("dm-0/slaves/sda2", "sda/sda2");
        link("dm-1/slaves/dm-0", "dm-0");
        link("md0/slaves/sda1", "sda/sda1");
        link("md0/slaves/sdb", "sdb");
        link("sys/fs/btrfs/uuid/devices/vdd", "vdd");
        link("sys/fs/btrfs/uuid/devices/vde", "vde");
        let cleaned = format!("[2J a {}", "x".repeat(74));
        let expected = [
            ("sda/sda1", Some("WDC WD40EFRX-68N32N0"), Some("WD-1")),
            ("dm-1", Some("WDC WD40EFRX-68N32N0"), Some("WD-1")),
            ("sdb", Some("ST4000VN008"), Some("ZDH1")),
            ("nvme0n1", Some("Samsung SSD 980"), Some("S64A")),
            ("sdc", Some("Red"), None),
            ("vda", None, Some("volume-7")),
            ("vdb", None, None),
            ("vdc", None, Some(&*cleaned)),
            ("vdd", None, None),
            ("md0", None, None),
        ];
        for (minor, (device, model, serial)) in expected.into_iter().enumerate() {
            link(&format!("sys/dev/block/1:{minor}"), device);
            let drive = below(root.path(), &format!("1:{minor}")).unwrap_or_default();
            assert_eq!(
                (drive.model.as_deref(), drive.serial.as_deref()),
                (model, serial),
                "{device}"
            );
        }
    }
}
