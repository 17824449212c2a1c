//! Finds the servers on data disks that have outlived their node, and links them into a new one.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::agent::stages::Role;
use crate::config::node_dir::{self, NodeDir};
use crate::config::{ConfigFile, ServerFile, find};
use crate::crypto::Credentials;
use crate::env::system::lock::DirLock;

/// A server's directory on a data disk.
pub(crate) struct DiskServer {
    pub(crate) home: PathBuf,
    pub(crate) credentials: Credentials,
}

/// Returns the servers in `disk`, or the server whose directory `disk` is. Removed ones are left out.
pub(crate) fn servers_on(disk: &Path) -> anyhow::Result<Vec<DiskServer>> {
    let unreadable = || format!("{} cannot be read: mount the disk", disk.display());
    let mut homes = vec![std::path::absolute(disk).with_context(unreadable)?];
    for entry in fs::read_dir(&homes[0]).with_context(unreadable)? {
        let entry = entry.with_context(unreadable)?;
        let unit = entry.file_name().to_str().and_then(node_dir::unit);
        homes.extend(unit.filter(|unit| unit.role == Role::Server).map(|_| entry.path()));
    }
    homes.retain(|home| ServerFile::load(home).is_ok_and(|file| !file.removed));
    homes.sort();
    let server = |home: PathBuf| Ok(DiskServer { credentials: find::credentials(&home)?, home });
    homes.into_iter().map(server).collect()
}

impl DiskServer {
    pub(crate) fn name(&self) -> &str {
        &self.credentials.identity().name
    }

    pub(crate) fn is_running(&self) -> bool {
        DirLock::take(&self.home).is_err()
    }

    /// Returns true if the node has this server already.
    pub(crate) fn is_in(&self, dir: &NodeDir) -> bool {
        let real = |path: &Path| path.canonicalize().ok();
        real(&dir.of(self.name())) == real(&self.home)
    }

    /// Makes it a server of that node, at that address.
    pub(crate) fn attach(
        &self,
        dir: &NodeDir,
        listen: String,
        monitors: Vec<String>,
    ) -> anyhow::Result<()> {
        let link = dir.of(self.name());
        ensure!(
            link.symlink_metadata().is_err(),
            "{} exists already: remove it if {} is that server's directory",
            link.display(),
            self.home.display()
        );
        ServerFile { listen, monitors, ..ServerFile::load(&self.home)? }.save(&self.home)?;
        std::os::unix::fs::symlink(&self.home, &link)
            .with_context(|| format!("{} cannot be created", link.display()))
    }
}
