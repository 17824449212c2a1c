//! Checks the disk of a new fast server, and suggests one where it would help.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::ensure;
use rustix::fs::{major, minor};

use super::new_server::{self, Kind};
use okapifs_config::node_dir::NodeDir;
use okapifs_text::print;

/// Fails if the disk, or else the node directory's, has a fast server already. It may have a main
/// server, which is then drained.
pub fn refuse_second(dir: &NodeDir, disk: Option<&Path>) -> anyhow::Result<()> {
    let disk = disk.unwrap_or(dir.root());
    let wanted = fs::metadata(disk).map_err(|error| new_server::unreadable(disk, error))?.dev();
    // After `okapifs up`, one machine behaves like several.
    if new_server::common_domain(dir)?.is_some() {
        for name in new_server::there_of(dir, Kind::Fast)? {
            ensure!(
                device(&dir.of(&name)) != Some(wanted),
                "{name} is a fast server on the disk of {} already: for another SSD, pass --disk DIR",
                disk.display()
            );
        }
    }
    Ok(())
}

/// Warns if a new fast server shares its filesystem with the node directory.
pub fn warn_of_boot_disk(dir: &NodeDir, name: &str) {
    if device(&dir.of(name)) == device(dir.root()) {
        print::note(format_args!(
            "the disk of {} now holds data: if more such disks are lost than there are parity shards, files of any age are lost too, even in protected snapshots. Run `okapifs server drain {name}` before you reinstall this machine",
            dir.root().display()
        ));
    }
}

/// Prints a suggestion if all data disks rotate, and the node directory's disk does not. It is only
/// a guess, because virtual disks claim to rotate.
pub fn suggest(dir: &NodeDir) {
    // A user who cannot read the node's directory gets no suggestion.
    let [main, fast] =
        [Kind::Main, Kind::Fast].map(|kind| new_server::there_of(dir, kind).unwrap_or_default());
    let are_slow = !main.is_empty() && main.iter().all(|name| rotates(&dir.of(name)) == Some(true));
    if are_slow && fast.is_empty() && rotates(dir.root()) == Some(false) {
        print::note(format_args!(
            "this machine seems to have an SSD beside its hard disks: `okapifs server add --fast {}` puts small writes on it (see docs/fast-servers.md)",
            dir.root().display()
        ));
    }
}

fn rotates(path: &Path) -> Option<bool> {
    let device = device(path)?;
    let block = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    // A partition has its queue in its disk's directory.
    let read = |disk: &str| fs::read_to_string(format!("{block}/{disk}/queue/rotational")).ok();
    Some(read(".").or_else(|| read(".."))?.trim() == "1")
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|found| found.dev())
}
