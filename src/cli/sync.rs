//! `okapifs sync`: makes all of a mount's buffered writes durable.

use std::fs::File;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, bail};

use super::defaults;
use okapifs_config::xattr;
use okapifs_protocol::types::limits::REVOKED_ATTRIBUTE;
use okapifs_runtime::system::mount_sync::sync_and_report;

/// Flush a mount's buffered writes and wait until they are durable.
///
/// Unlike sync(1), this command waits for the cluster, and reports errors. It fails if another machine has taken a lock
/// during an outage. It also fails if earlier changes were lost, unless the file's own fsync or
/// close has reported that. It reports each loss once, to whichever user runs it first.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A mountpoint, or any directory below one [default: the current directory if it is on a
    /// mount, or else the only mountpoint].
    mountpoint: Option<PathBuf>,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let path = &arguments.mountpoint.clone().map_or_else(defaults::directory, Ok)?;
    let synced = sync(path);
    if synced.is_err() && is_revoked(&path::absolute(path)?) {
        bail!(
            "{} cannot be synced, because this machine was revoked: see the mount's log for any \
             data that it has parked, then unmount it and join with a new token",
            path.display()
        );
    }
    synced
}

/// A revoked mount cannot look up names, so only its mountpoint may answer.
fn is_revoked(path: &Path) -> bool {
    let answer = path.ancestors().find_map(|dir| xattr::get(dir, REVOKED_ATTRIBUTE).ok());
    answer.flatten().is_some_and(|value| value == b"1")
}

fn sync(path: &Path) -> anyhow::Result<()> {
    if xattr::get(path, "user.okapifs.config")?.is_none() {
        bail!("{} is not on an OkapiFS mount", path.display());
    }
    if !path.is_dir() {
        bail!("{} is not a directory", path.display());
    }
    let written = File::open(path).and_then(|dir| sync_and_report(&dir));
    written.with_context(|| {
        format!(
            "not everything written to {} is durable, or a lock was lost (see the mount's log)",
            path.display()
        )
    })
}
