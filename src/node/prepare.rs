//! Prepares the directory of `okapifs up`: creates the cluster, or adds the members and mounts that
//! it lacks.

use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};

use super::listen::{self, Stopped, Target};
use super::ports::{self, ANY_PORT};
use super::{create, new_server};
use okapifs_config::node_dir::{NodeDir, make_dir, mount_unit};
use okapifs_config::{ClusterFile, ConfigFile, MountEntry, MountsFile};
use okapifs_fuse as fuse;
use okapifs_protocol::types::Width;
use okapifs_runtime::system::ReservedPort;

/// The size that the user asked for. `None` keeps the current value, or selects the default.
#[derive(Clone, Copy)]
pub struct Shape {
    pub servers: Option<u32>,
    pub monitors: Option<u32>,
    pub data: Option<u8>,
    pub parity: Option<u8>,
}

/// Returns the mountpoints as absolute paths, and creates those that are missing.
///
/// A mountpoint with a running mount of this cluster is not accessed. That mount responds only
/// while its monitor runs, and the monitor may not have been started yet.
pub fn mountpoints(dir: &NodeDir, wanted: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    ensure!(
        wanted.is_empty() || !dir.root().to_string_lossy().contains(','),
        "{} has a comma in it, which mount options cannot carry: choose another directory",
        dir.root().display()
    );
    let before = dir.mounts().unwrap_or_default();
    let mut found = Vec::new();
    for path in wanted {
        let path = match fuse::resolve(path) {
            Ok(path) if dir.process(&mount_unit(&path).name).is_some() => path,
            resolved => {
                make_mountpoint(path)?;
                let nonempty =
                    resolved.is_ok_and(|path| before.iter().any(|mount| mount.at == path));
                fuse::usable(path, fuse::Wanted { nonempty, ..fuse::Wanted::default() })?
            }
        };
        ensure!(
            !dir.root().starts_with(&path),
            "a mount on {} would hide the cluster's own directory: choose another mountpoint",
            path.display()
        );
        if !found.contains(&path) {
            found.push(path);
        }
    }
    Ok(found)
}

/// The result of preparing a directory.
pub struct Prepared {
    /// The ports of all members that will be started. They stay reserved while this value lives.
    pub ports: Vec<ReservedPort>,
    /// The kind of agent that was stopped in order to change the addresses.
    pub stopped: Stopped,
}

/// Creates the cluster, or checks that the existing one matches `shape`, and adds the missing
/// members and mounts.
pub fn prepare(
    dir: &NodeDir,
    shape: Shape,
    asked: Option<Target>,
    mount: &[PathBuf],
) -> anyhow::Result<Prepared> {
    let (begun, servers) = match dir.exists() {
        true => (None, check_shape(dir, shape)?),
        false => {
            let (begun, servers) = begin(dir, shape)?;
            (Some(begun), servers)
        }
    };
    create::add_agent(dir, ANY_PORT)?;
    let monitors = shape.monitors.unwrap_or(1);
    create::add_monitors(dir, monitors, ANY_PORT)?;
    let servers = u32::try_from(servers)?;
    // Unless the servers here already share a failure domain, each gets its own, so that a
    // single-machine cluster behaves like one on several machines.
    let common = new_server::common_domain(dir)?;
    let domain = |name: &str| common.clone().unwrap_or_else(|| name.to_owned());
    create::add_servers(dir, servers, domain, |_| ANY_PORT.to_owned())?;
    if let Some(begun) = begun {
        begun.found(dir, None)?;
    }
    add_mounts(dir, mount)?;
    make_dir(&dir.run(), 0o755)?;
    make_dir(&dir.logs(), 0o755)?;
    let stopped = match asked.or_else(|| Target::of_node(dir)) {
        Some(target) => listen::settle(dir, &target)?,
        None => Stopped::Nothing,
    };
    Ok(Prepared { ports: ports::settle(dir)?, stopped })
}

/// Checks `shape` against an existing cluster, and returns how many servers it should have.
fn check_shape(dir: &NodeDir, shape: Shape) -> anyhow::Result<usize> {
    if shape.data.is_some() || shape.parity.is_some() {
        let width = ClusterFile::load(dir.root())?.width();
        let wanted = Width {
            data: shape.data.unwrap_or(width.data),
            parity: shape.parity.unwrap_or(width.parity),
        };
        if wanted != width {
            bail!(
                "the cluster in {} was made with stripes of {width}, which cannot be changed here: leave out --data and --parity (`okapifs volume set MNT` changes that)",
                dir.root().display(),
            );
        }
    }
    let there = dir.live_monitors()?.len();
    if shape.monitors.is_some_and(|wanted| (wanted as usize) < there) {
        bail!("the cluster has {there} monitors; `okapifs monitor remove` removes one");
    }
    let there = super::new_server::main_count(dir)?;
    let servers = shape.servers.map_or(there, |wanted| wanted as usize);
    if servers < there {
        bail!("the cluster has {there} servers; `okapifs server drain`, then `remove` removes one");
    }
    Ok(servers)
}

/// Starts creating a new cluster. Also returns how many servers it should have.
fn begin(dir: &NodeDir, shape: Shape) -> anyhow::Result<(create::Begun, usize)> {
    if dir.has_agent() {
        bail!(
            "{0} belongs to a machine that joined a cluster: `okapifs agent {0}` runs its processes (systemd does that if it is installed), and `okapifs mount` mounts the cluster",
            dir.root().display()
        );
    }
    let width = Width { data: shape.data.unwrap_or(2), parity: shape.parity.unwrap_or(1) };
    let servers = shape.servers.unwrap_or(3) as usize;
    if width.parity > 0 && servers < 2 {
        bail!(
            "with one server nothing can be stored twice; use --servers 2 or more, or --parity 0"
        );
    }
    Ok((create::begin(dir, width, ANY_PORT)?, servers))
}

/// Creates a mountpoint. A dead mount is left in place until the next mount replaces it.
fn make_mountpoint(path: &Path) -> anyhow::Result<()> {
    if fuse::is_dead(path) { Ok(()) } else { make_dir(path, 0o755) }
}

/// Adds mounts to the node, and creates the mountpoints of all its mounts. Nothing is added if the
/// file is unreadable, which `up` reports at its end.
fn add_mounts(dir: &NodeDir, mountpoints: &[PathBuf]) -> anyhow::Result<()> {
    let Ok(mut mount) = dir.mounts() else { return Ok(()) };
    for known in &mount {
        if dir.process(&mount_unit(&known.at).name).is_none() {
            make_mountpoint(&known.at)?;
        }
    }
    let known: Vec<PathBuf> = mount.iter().map(|mount| mount.at.clone()).collect();
    let added = mountpoints.iter().filter(|at| !known.contains(at));
    mount.extend(added.map(|at| MountEntry { at: at.clone(), ..MountEntry::default() }));
    if mount.len() == known.len() {
        return Ok(());
    }
    MountsFile { mount }.save(dir.root())
}
