//! The directory layout of a node, or of a whole single-machine cluster.
//!
//! ```text
//! DIR/cluster.toml                  the description of the cluster
//!     ca/ca.crt, ca.key             its certificate authority; the key gives full control
//!     client/okapifs.toml, tls/     a client configuration directory, as in /etc/okapifs
//!     agent/agent.toml, tls/        the agent that runs all other processes
//!     agent/starts.json             how often the agent has started each of them
//!     monitor-N/monitor.toml, tls/  a monitor and all its state
//!     server-N/server.toml, tls/    a storage server and all its shards
//!     mounts.toml                   the mounts on this machine
//!     mirrors.toml                  the mirrors that this machine updates
//!     run/NAME.json, NAME.birth     the running processes
//!     logs/NAME.log                 their logs
//! ```
//!
//! `okapifs init` creates the entries above `mounts.toml`. Each role's directory can be moved to
//! another machine unchanged. A node of a multi-machine cluster has the same layout, with fewer
//! roles and without `cluster.toml` and `ca`.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::{
    AgentFile, ClientFile, ClusterFile, ConfigFile, MonitorFile, MountEntry, MountsFile,
    ServerFile, member_disk,
};
use okapifs_agent::processes::{self, Running};
use okapifs_agent::stages::{Role, Unit};
use okapifs_agent::starts::Starts;

/// The name of the agent's process and of its directory.
pub const AGENT: &str = "agent";
/// The name of the janitor's process.
const JANITOR: &str = "janitor";
/// The name of the process that serves the web UI.
pub const GUI: &str = "gui";

/// A node's directory. The module's documentation shows the layout.
#[derive(Clone, Debug)]
pub struct NodeDir {
    root: PathBuf,
}

impl NodeDir {
    /// Makes the path absolute. The directory need not exist.
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        let root = std::path::absolute(dir)
            .with_context(|| format!("{} is not a usable path", dir.display()))?;
        Ok(Self { root })
    }

    /// The directory of an existing cluster or node.
    pub fn existing(dir: &Path) -> anyhow::Result<Self> {
        let found = Self::new(dir)?;
        if !found.exists() && !found.has_agent() {
            let dir = dir.display();
            bail!(
                "{dir} holds no cluster: `okapifs join` makes this machine a member of one, `okapifs up {dir}` makes one on this machine"
            );
        }
        Ok(found)
    }

    /// Returns true if a cluster was created in this directory.
    pub fn exists(&self) -> bool {
        self.root.join(ClusterFile::NAME).exists()
    }

    /// Returns true if the directory has an agent, which means that it belongs to a node or to
    /// `okapifs up`.
    pub fn has_agent(&self) -> bool {
        self.agent().join(AgentFile::NAME).exists()
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn ca(&self) -> PathBuf {
        self.root.join("ca")
    }

    pub fn client(&self) -> PathBuf {
        self.root.join("client")
    }

    pub fn agent(&self) -> PathBuf {
        self.root.join(AGENT)
    }

    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    pub fn run(&self) -> PathBuf {
        self.root.join("run")
    }

    /// The directory of a monitor or server.
    pub fn of(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Loads the configuration of a monitor or server, unless its disk hangs.
    pub fn load<F: ConfigFile + Send + 'static>(&self, name: &str) -> anyhow::Result<F> {
        member_disk::visit(&self.of(name), F::load)
    }

    pub fn run_file(&self, name: &str) -> PathBuf {
        processes::run_file(&self.run(), name)
    }

    pub fn log_file(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }

    /// Names of the monitors' directories, by number.
    pub fn monitors(&self) -> anyhow::Result<Vec<String>> {
        self.members(Role::Monitor, MonitorFile::NAME)
    }

    /// Names of the monitors that were not removed from the cluster.
    pub fn live_monitors(&self) -> anyhow::Result<Vec<String>> {
        let mut names = self.monitors()?;
        names.retain(|name| !self.load::<MonitorFile>(name).is_ok_and(|file| file.removed));
        Ok(names)
    }

    /// Returns the number after the highest that a unit of this role has ever had here.
    pub fn next_number(&self, role: Role) -> anyhow::Result<u32> {
        let starts = Starts::open(self.agent().join("starts.json"))?;
        let mut names = match role {
            Role::Monitor => self.monitors()?,
            Role::Server => self.servers()?,
            Role::Mount | Role::Janitor | Role::Gui => Vec::new(),
        };
        names.extend(starts.units().map(str::to_owned));
        let units = names.iter().filter_map(|name| unit(name)).filter(|unit| unit.role == role);
        let numbers = units.filter_map(|unit| unit.name.rsplit('-').next()?.parse::<u32>().ok());
        Ok(numbers.max().unwrap_or(0).saturating_add(1))
    }

    /// Names of the servers' directories, by number.
    pub fn servers(&self) -> anyhow::Result<Vec<String>> {
        self.members(Role::Server, ServerFile::NAME)
    }

    /// Names of the servers that were not removed from the cluster.
    pub fn live_servers(&self) -> anyhow::Result<Vec<String>> {
        let mut names = self.servers()?;
        names.retain(|name| !self.load::<ServerFile>(name).is_ok_and(|file| file.removed));
        Ok(names)
    }

    /// Returns the entries of `mounts.toml`.
    pub fn mounts(&self) -> anyhow::Result<Vec<MountEntry>> {
        match self.root.join(MountsFile::NAME).exists() {
            true => Ok(MountsFile::load(&self.root)?.mount),
            false => Ok(Vec::new()),
        }
    }

    /// Returns all units that should run here, except the agent.
    pub fn all_units(&self) -> anyhow::Result<Vec<Unit>> {
        let mut units: Vec<Unit> = match self.mounts() {
            Ok(mounts) => mounts.iter().map(|mount| mount_unit(&mount.at)).collect(),
            Err(error) => {
                // A typo in the file must stop neither the running mounts nor any other unit.
                log::error!("{error:#}");
                let running = self.running().into_iter().map(|(unit, _)| unit);
                running.filter(|unit| unit.role == Role::Mount).collect()
            }
        };
        units.extend(self.monitors()?.iter().chain(&self.servers()?).filter_map(|name| unit(name)));
        // Every node with a monitor runs a janitor, so that one survives any failure. It connects
        // as the node's client.
        let has_client = self.client().join(ClientFile::NAME).exists();
        if has_client && !self.live_monitors()?.is_empty() {
            units.extend(unit(JANITOR));
        }
        if has_client && AgentFile::last_valid(&self.agent()).is_some_and(|file| file.gui) {
            units.extend(unit(GUI));
        }
        Ok(units)
    }

    /// Returns the running process of a unit or of the agent, if there is one.
    pub fn process(&self, name: &str) -> Option<Running> {
        let found = match name {
            // An agent can be started in several ways, but it always locks its directory.
            AGENT => processes::holder(&self.agent().join("lock"), &self.run_file(AGENT)),
            _ => processes::find(&self.run(), name),
        };
        found.map(|(running, _)| running)
    }

    /// Returns the processes that were started here and not stopped since, alive or not, except the
    /// agent. A process that is not ready has no address.
    pub fn started(&self) -> Vec<(Unit, Running)> {
        let names = processes::names(&self.run());
        let known = |name: &String| {
            let left = || Running::read(&self.run_file(name));
            Some((unit(name)?, self.process(name).or_else(left)?))
        };
        names.iter().filter_map(known).collect()
    }

    pub fn running(&self) -> Vec<(Unit, Running)> {
        let mut started = self.started();
        started.retain(|(_, running)| running.goes_on());
        started
    }

    /// Lists the directories that are named after a role and contain its configuration file.
    /// Dangling links count too: their disk may be mounted after the agent starts, so the agent
    /// must keep trying. So do directories on a dead disk.
    fn members(&self, role: Role, file: &'static str) -> anyhow::Result<Vec<String>> {
        let entries = fs::read_dir(&self.root)
            .with_context(|| format!("{} cannot be read", self.root.display()))?;
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().into_string().ok().and_then(|name| unit(&name));
            let Some(unit) = name.filter(|unit| unit.role == role) else { continue };
            let is_member = member_disk::visit(&entry.path(), move |home| {
                Ok(home.is_symlink() && !home.exists() || home.join(file).try_exists()?)
            });
            if is_member.unwrap_or_else(|error| member_disk::is_to_blame(&error)) {
                found.push(unit.name);
            }
        }
        // server-10 after server-9.
        found.sort_by(|left, right| (left.len(), left).cmp(&(right.len(), right)));
        Ok(found)
    }

    /// Locks out a second `up` or `down` for as long as the returned file is open.
    pub fn lock(&self) -> anyhow::Result<File> {
        let path = self.root.join("up.lock");
        let file =
            File::create(&path).with_context(|| format!("{} cannot be written", path.display()))?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => bail!(
                "another `okapifs up` or `down` is running on {}; try again when it is done",
                self.root.display()
            ),
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("{} cannot be locked", path.display()))
            }
        }
    }
}

/// The name of the `number`th server.
pub fn server_name(number: u32) -> String {
    format!("server-{number}")
}

/// The unit of a mount, named after its mountpoint so that two paths never share a name.
pub fn mount_unit(mountpoint: &Path) -> Unit {
    let path = mountpoint.to_string_lossy();
    let escaped: String = path
        .trim_matches('/')
        .chars()
        .map(|c| match c {
            '/' => "-".to_owned(),
            c if c.is_ascii_alphanumeric() || matches!(c, '.' | '_') => c.to_string(),
            c => format!("%{:x}", u32::from(c)),
        })
        .collect();
    Unit { role: Role::Mount, name: format!("mount-{escaped}") }
}

/// Returns the unit with this name, or `None` if it is not a unit name.
pub fn unit(name: &str) -> Option<Unit> {
    let role = match name.split_once('-') {
        Some(("monitor", _)) => Role::Monitor,
        Some(("server", _)) => Role::Server,
        Some(("mount", _)) => Role::Mount,
        None if name == JANITOR => Role::Janitor,
        None if name == GUI => Role::Gui,
        _ => return None,
    };
    Some(Unit { role, name: name.to_owned() })
}

/// Creates a directory and its parents, unless they exist.
pub fn make_dir(path: &Path, mode: u32) -> anyhow::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)
        .with_context(|| format!("directory {} cannot be created", path.display()))
}

/// Creates a directory for keys or users' data, and fails if other users could look into it.
pub fn make_private_dir(path: &Path) -> anyhow::Result<()> {
    make_dir(path, 0o700)?;
    let is_private = || fs::metadata(path).is_ok_and(|found| found.mode() & 0o077 == 0);
    // A filesystem without modes may refuse this, or ignore it.
    if is_private()
        || fs::set_permissions(path, fs::Permissions::from_mode(0o700)).is_ok() && is_private()
    {
        return Ok(());
    }
    // This removes only an empty directory.
    fs::remove_dir(path).ok();
    anyhow::bail!(
        "all users could read {}, because its filesystem keeps no permissions: mount that with `-o umask=077`, or use ext4, XFS or btrfs",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_named_apart() {
        let name = |path| mount_unit(Path::new(path)).name;
        assert_eq!(name("/mnt/okapi"), "mount-mnt-okapi");
        assert_ne!(name("/mnt/a-b"), name("/mnt/a/b"));
        assert_eq!(unit(&name("/mnt/a b")), Some(mount_unit(Path::new("/mnt/a b"))));
        assert_eq!(unit(AGENT), None);
    }

    #[test]
    fn members_are_found_by_number_and_mounts_in_their_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = |path: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().expect("in a directory")).expect("made");
            fs::write(path, "").expect("written");
        };
        file("server-10/server.toml");
        file("server-2/server.toml");
        file("server-3/of somebody else");
        file("monitor-1/monitor.toml");
        std::os::unix::fs::symlink("/nowhere", dir.path().join("server-4")).expect("linked");
        let cluster = NodeDir::new(dir.path()).expect("a path");
        assert_eq!(cluster.servers().expect("read"), ["server-2", "server-4", "server-10"]);
        assert_eq!(cluster.monitors().expect("read"), ["monitor-1"]);
        assert!(!cluster.exists());
        assert_eq!(cluster.all_units().expect("read").len(), 4);
        let mount = MountEntry { at: "/mnt/a".into(), ..MountEntry::default() };
        MountsFile { mount: vec![mount] }.save(dir.path()).expect("saved");
        assert_eq!(cluster.all_units().expect("read").len(), 5);
        file("client/okapifs.toml");
        assert!(cluster.all_units().expect("read").contains(&unit(JANITOR).expect("a unit")));
        assert_eq!(cluster.next_number(Role::Server).expect("read"), 11, "not one that is gone");
        file("agent/starts.json");
        let starts = r#"{"server-12": 3, "monitor-1": 1}"#;
        fs::write(dir.path().join("agent/starts.json"), starts).expect("written");
        assert_eq!(cluster.next_number(Role::Server).expect("read"), 13, "nor one that was");
        assert_eq!(cluster.next_number(Role::Monitor).expect("read"), 2);
    }

    #[test]
    fn a_second_one_is_kept_out() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let cluster = NodeDir::new(dir.path()).expect("a path");
        let held = cluster.lock().expect("free");
        cluster.lock().expect_err("taken");
        drop(held);
        cluster.lock().expect("free again");
    }
}
