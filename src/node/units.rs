//! The agent's view of a node directory: its units, their command lines, and the changes that the
//! cluster makes to it.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, bail};

use super::{disks, new_monitor, ports};
use crate::crypto::Issued;
use crate::env::task;
use crate::fuse;
use crate::host::agent::processes::Launch;
use crate::host::agent::stages::{Role, Unit};
use crate::host::agent::starts::Starts;
use crate::host::agent::{Node, Site};
use crate::host::config::node_dir::{self, NodeDir, mount_unit};
use crate::host::config::{
    AgentFile, ClientFile, ConfigFile, MonitorFile, MountEntry, ServerFile, edit,
};
use crate::node::mount::keeper::abort_if_stuck;
use crate::wire::admin::listed;
use crate::wire::metadata::Absence;
use crate::wire::trust::Enrolled;

impl Node for NodeDir {
    fn units(&self) -> Result<Vec<Unit>, String> {
        self.all_units().map_err(sentence)
    }

    fn launch(&self, unit: &Unit) -> Result<Launch, String> {
        launch(self, unit).map_err(sentence)
    }

    fn is_unmounted(&self, mountpoint: &Path) -> bool {
        matches!(fuse::is_there(mountpoint), Ok(false))
    }

    fn unblock(&self, mountpoint: &Path) {
        let at = mountpoint.to_owned();
        task::blocking(move || {
            if let Err(error) = abort_if_stuck(&at) {
                log::error!("programs hang on {0}: run `umount -f {0}` ({error:#})", at.display());
            }
        });
    }

    fn retired(&self, unit: &Unit) -> Option<String> {
        let home = self.of(&unit.name);
        let is_removed = match unit.role {
            Role::Monitor => MonitorFile::load(&home).is_ok_and(|file| file.removed),
            Role::Server => ServerFile::load(&home).is_ok_and(|file| file.removed),
            Role::Mount | Role::Janitor | Role::Gui => false,
        };
        is_removed.then(|| {
            format!(
                "it was removed from the cluster; its directory {} may be removed",
                home.display()
            )
        })
    }
}

impl Site for NodeDir {
    fn is_standby(&self) -> bool {
        let wants = AgentFile::last_valid(&self.agent()).is_some_and(|file| file.spare);
        wants && self.live_monitors().is_ok_and(|monitors| monitors.is_empty())
    }

    fn absent_servers(&self) -> Vec<(String, Absence)> {
        absent_servers(self).unwrap_or_else(|error| {
            log::error!("cannot determine which servers should exist: {error:#}");
            Vec::new()
        })
    }

    fn learn_monitors(&self, monitors: &[String]) -> Result<(), String> {
        learn_monitors(self, monitors).map_err(sentence)
    }

    fn add_monitor(&self, enrolled: &Enrolled, issued: &Issued) -> Result<(), String> {
        let added = ports::next_in_row(self, Role::Monitor)
            .and_then(|port| new_monitor::write(self, enrolled, issued, port.address().to_owned()));
        added.map_err(sentence)
    }
}

/// Returns the servers that once ran here, but whose directories are missing.
fn absent_servers(dir: &NodeDir) -> anyhow::Result<Vec<(String, Absence)>> {
    let starts = Starts::open(dir.agent().join("starts.json"))?;
    let units = starts.units().filter_map(node_dir::unit);
    let servers = units.filter(|unit| unit.role == Role::Server);
    let absent = servers.filter_map(|unit| Some((absence(dir, &unit.name)?, unit.name)));
    Ok(absent.map(|(absence, name)| (name, absence)).collect())
}

/// Returns why a server's directory is missing, or `None` if it is present. A link points to a
/// separate disk, and an empty directory may be a disk's mountpoint. Such a server is never called
/// lost, because nothing proves that the disk which is mounted there is its own.
fn absence(dir: &NodeDir, name: &str) -> Option<Absence> {
    let home = dir.of(name);
    if home.join(ServerFile::NAME).exists() {
        return None;
    }
    if fs::symlink_metadata(&home).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Some(Absence::Lost);
    }
    let Ok(there) = fs::read_link(&home) else {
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

/// Writes the monitors' addresses into the files of the client and the servers.
fn learn_monitors(dir: &NodeDir, monitors: &[String]) -> anyhow::Result<()> {
    // With an empty list, no member could find the cluster again. Also, until a monitor of this
    // node has announced its new address, the others report its old one.
    if monitors.is_empty() || !own_monitors(dir)?.iter().all(|(_, own)| monitors.contains(own)) {
        return Ok(());
    }
    let mut files = vec![dir.client().join(ClientFile::NAME)];
    files.extend(dir.servers()?.iter().map(|name| dir.of(name).join(ServerFile::NAME)));
    // One unreadable file must not keep the others from being updated.
    let mut learnt = Ok(());
    for file in files.iter().filter(|file| file.exists()) {
        match edit::learn_addresses(file, "monitors", monitors) {
            Ok(true) => {
                log::info!("{}: the monitors are at {}", file.display(), monitors.join(", "));
            }
            Ok(false) => {}
            Err(error) => learnt = Err(error),
        }
    }
    learnt
}

/// Returns the name and listen address of each of this node's monitors whose file is readable.
pub(crate) fn own_monitors(dir: &NodeDir) -> anyhow::Result<Vec<(String, String)>> {
    let listens = |name: String| {
        let (file, _) = MonitorFile::in_force(&dir.of(&name), &[]).ok()?;
        Some((name, file.listen))
    };
    Ok(dir.live_monitors()?.into_iter().filter_map(listens).collect())
}

fn sentence(error: anyhow::Error) -> String {
    format!("{error:#}")
}

fn launch(dir: &NodeDir, unit: &Unit) -> anyhow::Result<Launch> {
    match (unit.role == Role::Server).then(|| absence(dir, &unit.name)).flatten() {
        Some(Absence::DiskAway(disk)) => bail!(
            "its disk is missing: mount it ({disk}), or name its new path with `okapifs server add --disk DIR`. If it has moved to another machine, remove {}",
            dir.of(&unit.name).display()
        ),
        Some(_) => bail!("its directory {} is missing", dir.of(&unit.name).display()),
        None => {}
    }
    let arguments = match unit.role {
        Role::Monitor => vec!["monitor".into(), "run".into(), dir.of(&unit.name).into()],
        Role::Server => vec!["server".into(), "run".into(), dir.of(&unit.name).into()],
        Role::Mount => {
            let mounts = dir.mounts()?;
            let mount = mounts.iter().find(|mount| mount_unit(&mount.at) == *unit);
            let mount = mount.with_context(|| format!("{} is not in mounts.toml", unit.name))?;
            mount_arguments(dir, mount)?
        }
        Role::Janitor => vec!["janitor".into(), dir.root().into()],
        Role::Gui => vec!["gui".into(), "--node".into(), dir.root().into()],
    };
    process(dir, &unit.name, arguments)
}

/// Returns `host:port` of all monitors that the node's files name. An unreadable file is skipped,
/// so that it affects only its own process.
pub(crate) fn monitors(dir: &NodeDir) -> anyhow::Result<Vec<String>> {
    let mut named = Vec::new();
    if dir.client().join(ClientFile::NAME).exists() {
        named.push(ClientFile::in_force(&dir.client(), &[]).map(|(file, _)| file.monitors));
    }
    for name in dir.servers()? {
        named.push(ServerFile::in_force(&dir.of(&name), &[]).map(|(file, _)| file.monitors));
    }
    for name in dir.live_monitors()? {
        let file = MonitorFile::in_force(&dir.of(&name), &[]);
        named.push(file.map(|(file, _)| [vec![file.listen], file.monitors].concat()));
    }
    let mut found = Vec::new();
    for monitors in named {
        match monitors {
            Ok(monitors) => found.extend(monitors),
            Err(error) => log::error!("{error:#}"),
        }
    }
    found.sort();
    found.dedup();
    Ok(found)
}

/// Describes how to start this program with these arguments as a process of the node.
pub(crate) fn process(
    dir: &NodeDir,
    name: &str,
    arguments: Vec<std::ffi::OsString>,
) -> anyhow::Result<Launch> {
    Ok(Launch {
        name: name.to_owned(),
        program: program()?,
        arguments,
        run_dir: dir.run(),
        log_file: dir.log_file(name),
    })
}

/// Returns the path at which this program was started, so that later starts use an upgraded binary.
pub(super) fn program() -> anyhow::Result<std::path::PathBuf> {
    let path = std::env::current_exe().context("/proc is not mounted")?;
    let text = path.to_string_lossy();
    // The kernel appends this suffix if the binary was replaced while it runs.
    Ok(text.strip_suffix(" (deleted)").map_or_else(|| path.clone(), Into::into))
}

fn mount_arguments(dir: &NodeDir, mount: &MountEntry) -> anyhow::Result<Vec<std::ffi::OsString>> {
    let client = ClientFile::load(&dir.client())?;
    let (config, run) = (dir.client(), dir.run());
    for path in [&config, &run] {
        if path.to_string_lossy().contains(',') {
            bail!("{} has a comma in it, which mount options cannot carry", path.display());
        }
    }
    // The mountpoint was checked when the mount was added. Files that a program left there while
    // nothing was mounted must not block the mount forever.
    let mut options = format!("config={},run_dir={},nonempty", config.display(), run.display());
    if !mount.options.is_empty() {
        options = format!("{options},{}", mount.options);
    }
    Ok(vec![
        "mount".into(),
        "--foreground".into(),
        "-o".into(),
        options.into(),
        format!("{}:/{}", client.monitors.join(","), mount.subdir.trim_matches('/')).into(),
        mount.at.clone().into(),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::config::MountsFile;
    use crate::types::Width;

    #[test]
    fn a_mount_is_started_with_its_settings_from_the_mounts_file() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = NodeDir::new(&temporary.path().join("c")).expect("a path");
        let width = Width { data: 2, parity: 1 };
        let begun = crate::node::create::begin(&dir, width, "127.0.0.1:7").expect("begun");
        begun.found(&dir, None).expect("made");
        let mount =
            MountEntry { at: "/mnt/a".into(), subdir: "/b/".to_owned(), options: "ro".to_owned() };
        let unit = mount_unit(&mount.at);

        dir.launch(&unit).expect_err("it is in no file");
        MountsFile { mount: vec![mount] }.save(dir.root()).expect("saved");

        let launch = dir.launch(&unit).expect("there");
        let words: Vec<_> = launch.arguments.iter().map(|word| word.to_string_lossy()).collect();
        assert_eq!(words[..2], ["mount", "--foreground"]);
        assert!(words[3].ends_with("/c/run,nonempty,ro"), "{}", words[3]);
        assert_eq!(words[4..], ["127.0.0.1:7:/b", "/mnt/a"]);
        assert!(dir.all_units().expect("read").contains(&unit));
    }

    #[test]
    fn a_directory_is_gone_for_good_unless_its_disk_may_come_back() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| temporary.path().join(name);
        for name in ["agent", "server-1", "server-3", "disk"] {
            fs::create_dir(path(name)).expect("made");
        }
        fs::write(path("server-1/server.toml"), "").expect("written");
        let starts =
            r#"{"monitor-1": 1, "server-1": 1, "server-2": 1, "server-3": 1, "server-4": 1}"#;
        fs::write(path("agent/starts.json"), starts).expect("written");
        std::os::unix::fs::symlink(path("disk/server-4"), path("server-4")).expect("linked");
        let dir = NodeDir::new(temporary.path()).expect("a path");
        let away = |name: &str| Absence::DiskAway(path(name).display().to_string());
        let expected = [
            ("server-2".to_owned(), Absence::Lost),
            ("server-3".to_owned(), away("server-3")),
            ("server-4".to_owned(), away("disk")),
        ];
        assert_eq!(absent_servers(&dir).expect("read"), expected);
    }
}
