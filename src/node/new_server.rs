//! Places the directories of a node's storage servers, and adds a server to an existing node.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;

use super::enroll::enroll;
use super::pool::Pool;
use super::ports;
use okapifs_agent::stages::Role;
use okapifs_config::node_dir::{NodeDir, make_private_dir};
use okapifs_config::{ConfigFile, ServerFile, find, member_disk};
use okapifs_protocol::crypto::Issued;
use okapifs_protocol::wire::registry::FIRST_MACHINE;
use okapifs_protocol::wire::trust::{Enrolled, Enrolling, server_name};
use okapifs_runtime::net::credentials;
use okapifs_runtime::system::node;
use okapifs_server::Sharers;
use okapifs_text::print;
use okapifs_tools::admin;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::forecast::{Forecast, Work};

/// How long a count of [`sharers`] is reused, for each server of the node. Every server counts all
/// the others, so the cost would otherwise grow with the square of their number.
const SHARERS_LIFETIME: Duration = Duration::from_millis(200);
/// How long a command waits for a new server to take data, and how often it looks.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Main,
    Fast,
}

/// Enrolls a new server and creates its directory, on `disk` if given. Returns its name, and
/// whether a running agent starts it.
pub fn add(
    dir: &NodeDir,
    disk: Option<&Path>,
    listen: Option<&str>,
    kind: Kind,
) -> anyhow::Result<(String, bool)> {
    // The port stays reserved until the agent has been notified.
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
    let fleet = admin::run(&find::configured(&dir.client())?, Fleet::of)?;
    enroll(dir, Enrolling::Server, name, |enrolled, issued| {
        write(dir, &fleet, enrolled, issued, disk, listen, kind)
    })
}

/// Waits until a new server takes data, so that the next command can count on it. Returns the space
/// that there will be after rebalancing.
pub fn await_arrival(dir: &NodeDir, name: &str) -> anyhow::Result<Forecast> {
    admin::run(&find::configured(&dir.client())?, async |admin| {
        let since = Instant::now();
        while since.elapsed() < ARRIVAL_TIMEOUT {
            let mut servers = admin.status().await?.servers.into_iter();
            if let Some(new) = servers.find(|it| it.name == name && it.trouble.is_none()) {
                let work = Work::Arrival { server: name, domain: &new.domain };
                return Ok(Forecast::of(admin, work).await);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("{name} takes no data yet; see `okapifs status`")
    })
}

/// Creates a server's directory. The configuration is written last, so an incomplete server is
/// never started.
fn write(
    dir: &NodeDir,
    fleet: &Fleet,
    enrolled: &Enrolled,
    issued: &Issued,
    disk: Option<&Path>,
    listen: String,
    kind: Kind,
) -> anyhow::Result<()> {
    let home = dir.of(&enrolled.name);
    if home.exists() {
        bail!("{} already exists: remove it if that server is gone", home.display());
    }
    if let Some(disk) = disk {
        put_on_disk(&home, disk)?;
    }
    make_private_dir(&home.join("tls"))?;
    credentials::save(&home.join("tls"), &enrolled.authority, issued)?;
    let domain = match domain_beside(dir, &enrolled.name)?.or(known_domain(fleet, &enrolled.name)) {
        Some(domain) => domain,
        None => new_domain(fleet)?,
    };
    let cluster = find::credentials(&dir.client())?.identity().cluster;
    let file = ServerFile::new(cluster, listen, domain, enrolled.monitors.clone());
    ServerFile { fast: kind == Kind::Fast, ..file }.save(&home)
}

/// Creates a server's directory on `disk`, and makes `home` in the node's directory a link to it.
pub fn put_on_disk(home: &Path, disk: &Path) -> anyhow::Result<()> {
    let name = home.file_name().expect("it is named as its server").to_string_lossy();
    refuse_unless_free(disk, &name)?;
    let there = std::path::absolute(disk)?.join(&*name);
    make_private_dir(&there)?;
    std::os::unix::fs::symlink(&there, home)
        .with_context(|| format!("{} cannot be created", home.display()))
}

/// Rejects a disk that is missing, so that nothing is written below a mountpoint by mistake, or
/// that is not writable. Also rejects a disk that already has a directory for a server of this
/// name, which may hold the only copy of an earlier cluster's data.
pub fn refuse_unless_free(disk: &Path, name: &str) -> anyhow::Result<()> {
    if !disk.is_dir() {
        bail!(
            "{} is not a directory: mount the disk or create the directory, and try again",
            disk.display()
        );
    }
    ensure!(find::inode_of(disk).is_err(), "{} is on OkapiFS: name a local disk", disk.display());
    let there = disk.join(name);
    if fs::read_dir(&there).is_ok_and(|mut entries| entries.next().is_some()) {
        bail!(
            "{} is not empty: another server's data may be in it; remove it, or choose another directory on that disk",
            there.display()
        );
    }
    make_private_dir(&there)?;
    fs::remove_dir(&there).with_context(|| format!("{} cannot be written", disk.display()))
}

/// Rejects a disk that another server of the node uses, or that is given twice under any path,
/// because data that should survive the loss of a disk would be lost with it. Separate directories
/// on the disk of the node's own directory are allowed, and so are datasets of one pool.
pub fn refuse_taken(dir: &NodeDir, disks: &[PathBuf]) -> anyhow::Result<()> {
    let own = dir.root().ancestors().find_map(|path| fs::metadata(path).ok());
    let mut taken = Vec::new();
    for name in if dir.root().exists() { there_of(dir, Kind::Main)? } else { Vec::new() } {
        let home = dir.of(&name).canonicalize()?;
        let on = home.parent().context("a server's directory is in another")?;
        taken.push((name, fs::metadata(on)?, Pool::of(on)?));
    }
    let servers = if dir.root().exists() { dir.servers()? } else { Vec::new() };
    for name in servers {
        if dir.load::<ServerFile>(&name).is_err_and(|error| error.is::<member_disk::NoAnswer>()) {
            let home = fs::read_link(dir.of(&name))?;
            let is_its =
                |disk| std::path::absolute(disk).is_ok_and(|it| home.parent() == Some(&it));
            ensure!(
                !disks.iter().any(is_its),
                "{name} uses that disk, which does not answer: see `okapifs status`"
            );
        }
    }
    for disk in disks {
        let is = fs::metadata(disk).map_err(|error| unreadable(disk, error))?;
        let pool = Pool::of(disk).map_err(|error| unreadable(disk, error))?;
        let is_taken = |other: &Metadata| {
            let is_own = own.as_ref().is_some_and(|own| own.dev() == is.dev());
            other.dev() == is.dev() && (!is_own || other.ino() == is.ino())
        };
        if let Some((by, ..)) = taken.iter().find(|(_, other, _)| is_taken(other)) {
            bail!(
                "{} is on the disk that {by} already uses: give each server a disk of its own",
                disk.display()
            );
        }
        if let Some((by, ..)) = taken.iter().find(|(.., other)| *other == pool) {
            let place = if matches!(pool, Pool::Zfs { .. }) { "ZFS pool" } else { "disk" };
            print::note(format_args!(
                "{} is on the same {place} as {by}: they share its space, and fail together (is the disk mounted?)",
                disk.display()
            ));
        } else if fs::metadata("/")?.dev() == is.dev() {
            print::note(format_args!(
                "{} is on the system disk: if you forgot to mount another disk, replace the new server as in \"Replace a disk\" in docs/servers.md",
                disk.display()
            ));
        }
        taken.push((disk.display().to_string(), is, pool));
    }
    Ok(())
}

/// Explains an error on a disk that the user has named.
pub(super) fn unreadable(disk: &Path, error: io::Error) -> anyhow::Error {
    let error = anyhow::Error::from(error);
    let advice = match member_disk::has_failed(&error) {
        true => "that disk has failed; see \"Replace a dead disk\" in docs/servers.md",
        false => "mount the disk",
    };
    error.context(format!("{} cannot be read: {advice}", disk.display()))
}

/// Returns a function that counts the node's main servers in the same [`Pool`] as `home`. A fast
/// server gets no share of the free space, because it shrinks when the others grow.
pub(crate) fn sharers(home: &Path) -> anyhow::Result<Sharers> {
    let home = std::path::absolute(home)?;
    let dir = NodeDir::new(home.parent().unwrap_or(&home))?;
    let latest = Mutex::new((1, Instant::now()));
    Ok(Arc::new(move || {
        let (count, expiry) = *latest.lock();
        if Instant::now() < expiry {
            return count;
        }
        let own = Pool::of(&home).ok();
        let shares = move |other: &Path| {
            let is_beside = Some(Pool::of(other)?) == own;
            Ok(is_beside && ServerFile::load(other).is_ok_and(|file| !file.removed && !file.fast))
        };
        let names = dir.servers().unwrap_or_default();
        let sharing = names
            .iter()
            .filter(|it| member_disk::visit(&dir.of(it), shares.clone()).unwrap_or(false));
        let count = sharing.count().max(1) as u64;
        *latest.lock() = (count, Instant::now() + SHARERS_LIFETIME * names.len() as u32);
        count
    }))
}

/// Returns the failure domain that this machine's servers share. Returns `None` if there are no
/// servers, or if each is its own domain, which `okapifs up` arranges so that one machine behaves
/// like several.
pub(crate) fn common_domain(dir: &NodeDir) -> anyhow::Result<Option<String>> {
    let servers = there(dir)?;
    let Some(first) = servers.first() else { return Ok(None) };
    let domain = ServerFile::load(&dir.of(first))?.domain;
    Ok((domain != *first).then_some(domain))
}

/// Returns the failure domain for one more server, unless this machine has no other disk now.
pub(super) fn domain_beside(dir: &NodeDir, name: &str) -> anyhow::Result<Option<String>> {
    let has_others = !there(dir)?.is_empty();
    Ok(common_domain(dir)?.or(has_others.then(|| name.to_owned())))
}

/// Like [`domain_beside`], but by the monitors' records, which include disks that are away.
pub(super) fn known_domain(fleet: &Fleet, name: &str) -> Option<String> {
    let first = *fleet.machine(&fleet.own_id)?.servers.first()?;
    Some(if first.domain == first.name { name } else { &first.domain }.to_owned())
}

/// Returns a failure domain that is named after this machine, and that no server has.
pub(super) fn new_domain(fleet: &Fleet) -> anyhow::Result<String> {
    let name = if fleet.own_id == FIRST_MACHINE { &node()?.host } else { &fleet.own_id };
    Ok(free_domain(fleet, name))
}

/// Returns the host name, with a number appended if another machine uses it as its domain. Many
/// machines are called `debian`.
///
/// A machine that joins uses its ID as its domain, possibly long before its server registers. So
/// the IDs of other machines count as taken, and the numbers start at 1: those in IDs start at 2.
pub(crate) fn free_domain(fleet: &Fleet, host: &str) -> String {
    let domains = fleet.status.servers.iter().map(|one| one.domain.as_str());
    let ids = fleet.machines().into_iter().map(|machine| machine.id);
    let taken: BTreeSet<&str> = domains.chain(ids.filter(|id| *id != fleet.own_id)).collect();
    let numbered = (1..).map(|number: u32| format!("{host}-{number}"));
    let mut names = std::iter::once(host.to_owned()).chain(numbered);
    names.find(|name| !taken.contains(name.as_str())).expect("numbers do not end")
}

/// Like [`there`], for the servers of one kind.
pub(crate) fn there_of(dir: &NodeDir, kind: Kind) -> anyhow::Result<Vec<String>> {
    let mut servers = there(dir)?;
    servers.retain(|name| kind_of(&dir.of(name)) == kind);
    Ok(servers)
}

/// Counts the servers that `okapifs up --servers` refers to.
pub(super) fn main_count(dir: &NodeDir) -> anyhow::Result<usize> {
    Ok(dir.live_servers()?.iter().filter(|name| kind_of(&dir.of(name)) == Kind::Main).count())
}

/// A server whose configuration cannot be read counts as a main server.
fn kind_of(home: &Path) -> Kind {
    if member_disk::visit(home, ServerFile::load).is_ok_and(|file| file.fast) {
        Kind::Fast
    } else {
        Kind::Main
    }
}

/// Returns this machine's servers whose disks are present and whose configuration is readable.
pub(crate) fn there(dir: &NodeDir) -> anyhow::Result<Vec<String>> {
    let mut servers = dir.live_servers()?;
    servers.retain(|name| dir.load::<ServerFile>(name).is_ok());
    Ok(servers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_cannot_be_added_twice_under_different_paths() {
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

        // An existing server occupies the directory permanently.
        fs::create_dir_all(path("a/server-1")).expect("made");
        fs::create_dir(path("node")).expect("made");
        let file = ServerFile::new(
            okapifs_protocol::types::ClusterId(1),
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
