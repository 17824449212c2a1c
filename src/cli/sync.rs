//! `okapifs sync`: makes all of a mount's buffered writes durable.

use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, bail};

use crate::config::xattr;

/// Flush a mount's buffered writes and wait until they are durable.
///
/// sync(1) does not reach FUSE filesystems. Calling fsync on a directory of the mount has the same
/// effect as this command. If earlier writes were lost and no program has received the error, the
/// command fails. It reports such a loss only once.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A mountpoint, or any directory below one.
    mountpoint: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let path = &arguments.mountpoint;
    if xattr::get(path, "user.okapifs.config")?.is_none() {
        bail!("{} is not on an OkapiFS mount", path.display());
    }
    if !path.is_dir() {
        bail!("{} is not a directory", path.display());
    }
    let written = File::open(path).and_then(|dir| dir.sync_data());
    written.with_context(|| format!("not everything written to {} is durable", path.display()))
}
