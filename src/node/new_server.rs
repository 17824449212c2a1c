//! Places the directories of a node's storage servers, and adds a server to an existing node.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};

use super::enroll::enroll;
use super::ports;
use crate::agent::stages::Role;
use crate::config::node_dir::{NodeDir, make_dir};
use crate::config::{ConfigFile, ServerFile, find};
use crate::crypto::Issued;
use crate::env::system::{credentials, node};
use crate::server::Sharers;
use crate::text::print;
use crate::wire::trust::{Enrolled, Enrolling, server_name};

/// Asks the monitors for one more, and makes its directory, on `disk` if there is one. Its name, and whether its agent
/// starts it.
pub(crate) fn add(
    dir: &NodeDir,
    disk: Option<&Path>,
    listen: Option<&str>,
) -> anyhow::Result<(String, bool)> {
    // Kept until its agent has heard of it.
    let port;
    let listen = match listen {
        Some(listen) => listen.to_owned(),
        None => {
            port = ports::next_in_row(dir, Role::Server)?;
            port.address().to_owned()
        }
    };
    let name = match dir.exists() {
        true => server_name(&dir.next_number(Role::Server)?.to_string()),
        false => server_name(&find::credentials(&dir.agent())?.identity().name),
    };
    enroll(dir, Enrolling::Server, name, |enrolled, issued| {
        write(dir, enrolled, issued, disk, listen)
    })
}

/// Makes the directory of a server. Its configuration comes last: what is half made is never started.
fn write(
    dir: &NodeDir,
    enrolled: &Enrolled,
    issued: &Issued,
    disk: Option<&Path>,
    listen: String,
) -> anyhow::Result<()> {
    let home = dir.of(&enrolled.name);
    if home.exists() {
        bail!("{} already exists: remove it if that server is gone", home.display());
    }
    if let Some(disk) = disk {
        put_on_disk(&home, disk)?;
    }
    make_dir(&home.join("tls"), 0o700)?;
    credentials::save(&home.join("tls"), &enrolled.authority, issued)?;
    let domain = match common_domain(dir)? {
        Some(domain) => domain,
        None if there(dir)?.is_empty() => node()?.host,
        None => enrolled.name.clone(),
    };
    let cluster = find::credentials(&dir.client())?.identity().cluster;
    ServerFile::new(cluster, listen, domain, enrolled.monitors.clone()).save(&home)
}

/// Has a server's directory be on that disk: its place in the node's directory becomes a link to it.
pub(crate) fn put_on_disk(home: &Path, disk: &Path) -> anyhow::Result<()> {
    let name = home.file_name().expect("it is named as its server").to_string_lossy();
    refuse_unless_free(disk, &name)?;
    let there = std::path::absolute(disk)?.join(&*name);
    make_dir(&there, 0o700)?;
    std::os::unix::fs::symlink(&there, home)
        .with_context(|| format!("{} cannot be created", home.display()))
}

/// Refuses a disk that is not there, so that nothing is written below a mountpoint by mistake, and one where a server of
/// that name has its directory already: maybe of an earlier cluster, whose only copy it is. And one that cannot be written.
pub(crate) fn refuse_unless_free(disk: &Path, name: &str) -> anyhow::Result<()> {
    if !disk.is_dir() {
        bail!(
            "{} is not a directory: mount the disk or create the directory, and try again",
            disk.display()
        );
    }
    let there = disk.join(name);
    if fs::read_dir(&there).is_ok_and(|mut entries| entries.next().is_some()) {
        bail!(
            "{} is not empty: another server's data may be in it; remove it, or choose another directory on that disk",
            there.display()
        );
    }
    make_dir(&there, 0o700)?;
    fs::remove_dir(&there).with_context(|| format!("{} cannot be written", disk.display()))
}

/// Refuses a disk that another server of the node has, or that is given twice, by whatever path: what was to survive the loss
/// of a disk would be lost with it. Directories on the disk of the node's own directory are as good as that one.
pub(crate) fn refuse_taken(dir: &NodeDir, disks: &[PathBuf]) -> anyhow::Result<()> {
    let own = dir.root().ancestors().find_map(|path| fs::metadata(path).ok());
    let mut taken = Vec::new();
    for name in if dir.root().exists() { there(dir)? } else { Vec::new() } {
        let home = dir.of(&name).canonicalize()?;
        let on = home.parent().context("a server's directory is in another")?;
        taken.push((name, fs::metadata(on)?));
    }
    for disk in disks {
        let is = fs::metadata(disk)
            .with_context(|| format!("{} cannot be read: mount the disk", disk.display()))?;
        let on_same_disk = |(_, other): &&(String, Metadata)| other.dev() == is.dev();
        let is_taken = |(_, other): &(String, Metadata)| {
            let is_own = own.as_ref().is_some_and(|own| own.dev() == is.dev());
            other.dev() == is.dev() && (!is_own || other.ino() == is.ino())
        };
        if let Some((by, _)) = taken.iter().find(|other| is_taken(other)) {
            bail!(
                "{} is on the disk that {by} already uses: give each server a disk of its own",
                disk.display()
            );
        }
        if let Some((by, _)) = taken.iter().find(on_same_disk) {
            print::note(format_args!(
                "{} is on the same disk as {by}: they share its space, and fail together (is the disk mounted?)",
                disk.display()
            ));
        }
        taken.push((disk.display().to_string(), is));
    }
    Ok(())
}

/// Counts the servers of the node, that one included, that have their directories on the same filesystem.
pub(crate) fn sharers(home: &Path) -> anyhow::Result<Sharers> {
    let home = std::path::absolute(home)?;
    let dir = NodeDir::new(home.parent().unwrap_or(&home))?;
    Ok(Arc::new(move || {
        let device = |path: &Path| fs::metadata(path).map(|home| home.dev()).ok();
        let own = device(&home);
        let all = there(&dir).unwrap_or_default();
        let sharing = all.iter().filter(|name| device(&dir.of(name)) == own).count();
        sharing.max(1) as u64
    }))
}

/// The failure domain of this machine's servers, which fail together. `None` where there are none, and where each counts by
/// itself: `okapifs up` gives each its own name as domain, so that one machine shows what several do.
pub(crate) fn common_domain(dir: &NodeDir) -> anyhow::Result<Option<String>> {
    let servers = there(dir)?;
    let Some(first) = servers.first() else { return Ok(None) };
    let domain = ServerFile::load(&dir.of(first))?.domain;
    Ok((domain != *first).then_some(domain))
}

/// The servers of this machine whose disks are there now, and whose files can be read.
pub(crate) fn there(dir: &NodeDir) -> anyhow::Result<Vec<String>> {
    let mut servers = dir.live_servers()?;
    servers.retain(|name| ServerFile::load(&dir.of(name)).is_ok());
    Ok(servers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_given_once_by_whatever_path() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| temporary.path().join(name);
        let dir = NodeDir::new(&path("node")).expect("a path");
        fs::create_dir_all(path("a/deeper")).expect("made");
        fs::create_dir(path("other")).expect("made");
        std::os::unix::fs::symlink(path("a"), path("link")).expect("linked");
        let a = path("a");
        for again in [path("a"), path("link"), path("a/deeper/..")] {
            let error = refuse_taken(&dir, &[a.clone(), again.clone()]).expect_err("it is a");
            assert!(
                error.to_string().contains("a disk of its own"),
                "{}: {error}",
                again.display()
            );
        }
        refuse_taken(&dir, &[a.clone(), path("other")]).expect("two directories");

        // A server that is there already has it for good.
        fs::create_dir_all(path("a/server-1")).expect("made");
        fs::create_dir(path("node")).expect("made");
        let file = ServerFile::new(
            crate::types::ClusterId(1),
            "127.0.0.1:1".to_owned(),
            "here".to_owned(),
            Vec::new(),
        );
        file.save(&path("a/server-1")).expect("saved");
        std::os::unix::fs::symlink(path("a/server-1"), path("node/server-1")).expect("linked");
        refuse_taken(&dir, &[path("link")]).expect_err("it is that of server-1");
        assert_eq!(sharers(&path("node/server-1")).expect("a path")(), 1);
        fs::create_dir(path("node/server-2")).expect("made");
        file.save(&path("node/server-2")).expect("saved");
        assert_eq!(sharers(&path("node/server-1")).expect("a path")(), 2, "on one filesystem");
    }
}
