//! Finds out why a member's directory is unusable: it is gone, its disk is not mounted, or its disk
//! has failed. Each case needs different advice.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use super::disks;
use okapifs_agent::stages::{Role, Unit};
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{AgentFile, ConfigFile, MonitorFile, ServerFile, member_disk};
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::metadata::Absence;

/// Returns `None` if the unit's directory seems usable.
pub(super) fn of(dir: &NodeDir, unit: &Unit) -> Option<Absence> {
    let file = match unit.role {
        Role::Server => ServerFile::NAME,
        Role::Monitor => MonitorFile::NAME,
        Role::Mount | Role::Janitor | Role::Gui => return None,
    };
    let (is_server, is_running) = (unit.role == Role::Server, dir.process(&unit.name).is_some());
    let found = member_disk::visit(&dir.of(&unit.name), move |home| {
        let mut file = match File::open(home.join(file)) {
            Err(error) if error.kind() == ErrorKind::NotFound && is_server => {
                return Ok(missing_server(home));
            }
            opened => opened?,
        };
        // Cached pages outlive their disk. A running member tests the disk itself.
        if !is_running {
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        file.read_exact(&mut [0])?;
        Ok(None)
    });
    // The member reports any other error when it starts.
    found.unwrap_or_else(|error| {
        member_disk::has_failed(&error).then(|| match node_disk_failure(dir) {
            // The link to a data disk is on the node's disk.
            Some(_) if is_server && may_be_link(&dir.of(&unit.name)) => {
                Absence::node_disk_failure()
            }
            _ => Absence::disk_failure(error),
        })
    })
}

/// `Path::is_symlink` needs a `stat`, which fails on a dead XFS.
fn may_be_link(path: &Path) -> bool {
    !fs::read_link(path).is_err_and(|error| error.kind() == ErrorKind::InvalidInput)
}

/// Returns a sentence if the disk that holds the node's directory has failed.
pub(super) fn node_disk_failure(dir: &NodeDir) -> Option<String> {
    AgentFile::load(&dir.agent()).is_err_and(|error| member_disk::has_failed(&error)).then(|| {
        format!(
            "the disk that holds {} has failed: replace it, and join again with the data disks (see \"A reinstalled machine\" in docs/recovery.md)",
            dir.root().display()
        )
    })
}

/// A link points to a separate disk, and an empty directory may be a disk's mountpoint. Such a
/// server is never called lost, because nothing proves that the disk which is mounted there is its
/// own.
fn missing_server(home: &Path) -> Option<Absence> {
    if fs::symlink_metadata(home).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Some(Absence::Lost);
    }
    let Ok(there) = fs::read_link(home) else {
        return Some(Absence::DiskAway(home.display().to_string()));
    };
    let disk = there.parent()?;
    let others = disks::servers_on(disk).unwrap_or_default();
    let others = Vec::from_iter(others.iter().map(disks::DiskServer::name));
    Some(Absence::DiskAway(match others[..] {
        [] => disk.display().to_string(),
        _ => format!("{}, where the disk of {} is now", disk.display(), listed(&others)),
    }))
}
