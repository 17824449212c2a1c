//! Finds the servers on data disks that come from another path or machine, and links them into a
//! node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use super::new_server;
use okapifs_agent::stages::Role;
use okapifs_config::node_dir::{self, NodeDir};
use okapifs_config::{ConfigFile, ServerFile, find};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::SignedNotice;
use okapifs_protocol::wire::trust::Enrolled;
use okapifs_runtime::net::credentials;
use okapifs_runtime::net::recovery;
use okapifs_runtime::system::files::remove_if_exists;
use okapifs_runtime::system::lock::DirLock;

/// A server's directory on a data disk.
pub struct DiskServer {
    pub(crate) home: PathBuf,
    pub(crate) credentials: Credentials,
}

/// Returns the servers in `disk`, or the server whose directory `disk` is. Removed ones are left
/// out.
pub(crate) fn servers_on(disk: &Path) -> anyhow::Result<Vec<DiskServer>> {
    let unreadable = |error| new_server::unreadable(disk, error);
    let mut homes = vec![std::path::absolute(disk).map_err(unreadable)?];
    for entry in fs::read_dir(&homes[0]).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let unit = entry.file_name().to_str().and_then(node_dir::unit);
        homes.extend(unit.filter(|unit| unit.role == Role::Server).map(|_| entry.path()));
    }
    homes.retain(|home| ServerFile::load(home).is_ok_and(|file| !file.removed));
    homes.sort();
    let server = |home: PathBuf| Ok(DiskServer { credentials: find::credentials(&home)?, home });
    homes.into_iter().map(server).collect()
}

/// Fails if two directories hold the same server, because one of them may be outdated.
pub(crate) fn refuse_copies<'a>(
    all: impl IntoIterator<Item = &'a DiskServer>,
) -> anyhow::Result<()> {
    let mut homes = BTreeMap::new();
    for server in all {
        if let Some(other) = homes.insert(server.name(), &server.home) {
            bail!(
                "both {} and {} hold {}: name only the one that has run last",
                other.display(),
                server.home.display(),
                server.name()
            );
        }
    }
    Ok(())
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

    /// Fails if the node has another directory for this server. A link may be replaced.
    pub(crate) fn refuse_second_directory(&self, dir: &NodeDir) -> anyhow::Result<()> {
        let link = dir.of(self.name());
        ensure!(
            link.is_symlink() || !link.exists() || self.is_in(dir),
            "{} exists already: remove it if {} is that server's directory",
            link.display(),
            self.home.display()
        );
        Ok(())
    }

    /// Makes it a server of that node, at that address. It joins the failure domain of the node's
    /// other servers, so that no machine gets two shards of a stripe.
    pub(crate) fn attach(
        &self,
        dir: &NodeDir,
        listen: String,
        monitors: Vec<String>,
    ) -> anyhow::Result<()> {
        self.refuse_second_directory(dir)?;
        let (link, domain) = (dir.of(self.name()), new_server::domain_beside(dir, self.name())?);
        ServerFile::update(&self.home, |file| {
            file.advertise.take_if(|_| file.listen != listen);
            if let Some(domain) = domain {
                file.domain = domain;
            }
            (file.listen, file.monitors) = (listen, monitors);
        })?;
        if self.is_in(dir) {
            return Ok(());
        }
        remove_if_exists(&link)?;
        std::os::unix::fs::symlink(&self.home, &link)
            .with_context(|| format!("{} cannot be created", link.display()))
    }
}

/// A member's new certificate, which is not saved yet.
pub struct Readmitted {
    pub(super) enrolled: Enrolled,
    pub(super) notice: Option<SignedNotice>,
}

impl Readmitted {
    pub(crate) fn save(&self, home: &Path) -> anyhow::Result<()> {
        let Enrolled { authority, certificate, .. } = &self.enrolled;
        credentials::recertify(&home.join("tls"), authority, certificate)?;
        let credentials = find::credentials(home)?;
        Ok(self.notice.iter().try_for_each(|notice| recovery::adopt(&credentials, notice))?)
    }
}
