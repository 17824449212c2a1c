//! The agent's view of a node directory: its units, their command lines, and the changes that the
//! cluster makes to it.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, bail};

use super::{absence, new_monitor, ports};
use okapifs_agent::processes::Launch;
use okapifs_agent::stages::{Role, Unit};
use okapifs_agent::starts::Starts;
use okapifs_agent::{Node, Site};
use okapifs_config::node_dir::{self, NodeDir, mount_unit};
use okapifs_config::{
    AgentFile, ClientFile, ConfigFile, MonitorFile, MountEntry, ServerFile, edit, member_disk,
};
use okapifs_fuse as fuse;
use okapifs_mount::keeper::abort_if_stuck;
use okapifs_protocol::crypto::Issued;
use okapifs_protocol::wire::agent::UnitStatus;
use okapifs_protocol::wire::metadata::Absence;
use okapifs_protocol::wire::trust::Enrolled;
use okapifs_runtime::task;

pub(crate) struct Units(pub(crate) NodeDir);

impl Node for Units {
    fn units(&self) -> Result<Vec<Unit>, String> {
        self.0.all_units().map_err(sentence)
    }

    fn launch(&self, unit: &Unit) -> Result<Launch, String> {
        launch(&self.0, unit).map_err(sentence)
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
        let home = self.0.of(&unit.name);
        let is_removed = match unit.role {
            Role::Monitor => self.0.load::<MonitorFile>(&unit.name).is_ok_and(|file| file.removed),
            Role::Server => {
                super::run_server::removal_mark(&self.0, unit.name.as_ref()).exists()
                    || self.0.load::<ServerFile>(&unit.name).is_ok_and(|file| file.removed)
            }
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

impl Site for Units {
    fn is_standby(&self) -> bool {
        let wants = AgentFile::last_valid(&self.0.agent()).is_some_and(|file| file.spare);
        wants && self.0.live_monitors().is_ok_and(|monitors| monitors.is_empty())
    }

    fn absent_members(&self, supervised: &[UnitStatus]) -> Vec<(String, Absence)> {
        let mut names = BTreeSet::from_iter(supervised.iter().map(|unit| unit.name.clone()));
        match Starts::open(self.0.agent().join("starts.json")) {
            Ok(starts) => names.extend(starts.units().map(str::to_owned)),
            Err(error) => log::error!("cannot determine which servers should exist: {error}"),
        }
        let units = names.iter().filter_map(|name| node_dir::unit(name));
        units.filter_map(|unit| Some((unit.name.clone(), absence::of(&self.0, &unit)?))).collect()
    }

    fn learn_monitors(&self, monitors: &[String]) -> Result<(), String> {
        learn_monitors(&self.0, monitors).map_err(sentence)
    }

    fn add_monitor(&self, enrolled: &Enrolled, issued: &Issued) -> Result<(), String> {
        let added = ports::next_in_row(&self.0, Role::Monitor).and_then(|port| {
            new_monitor::write(&self.0, enrolled, issued, port.address().to_owned())
        });
        added.map_err(sentence)
    }
}

/// Writes the monitors' addresses into the files of the client and the servers.
fn learn_monitors(dir: &NodeDir, monitors: &[String]) -> anyhow::Result<()> {
    // With an empty list, no member could find the cluster again. Also, until a monitor of this
    // node has announced its new address, the others report its old one.
    if monitors.is_empty() || !own_monitors(dir)?.iter().all(|(_, own)| monitors.contains(own)) {
        return Ok(());
    }
    let mut files = vec![(dir.client(), ClientFile::NAME)];
    files.extend(dir.servers()?.iter().map(|name| (dir.of(name), ServerFile::NAME)));
    // One unreadable file must not keep the others from being updated.
    let mut learnt = Ok(());
    for (home, name) in files {
        let monitors = monitors.to_vec();
        let written = member_disk::visit(&home, move |home| {
            let file = home.join(name);
            if file.exists() && edit::learn_addresses(&file, "monitors", &monitors)? {
                log::info!("{}: the monitors are at {}", file.display(), monitors.join(", "));
            }
            Ok(())
        });
        // The heartbeats report a dead disk.
        if written.as_ref().is_err_and(|error| !member_disk::has_failed(error)) {
            learnt = written;
        }
    }
    learnt
}

/// Returns a member's configuration with its overrides, unless its disk hangs.
fn in_force<F: ConfigFile + Send + 'static>(dir: &NodeDir, name: &str) -> anyhow::Result<F> {
    member_disk::visit(&dir.of(name), |home| Ok(F::in_force(home, &[])?.0))
}

/// Returns the name and listen address of each of this node's monitors whose file is readable.
pub(crate) fn own_monitors(dir: &NodeDir) -> anyhow::Result<Vec<(String, String)>> {
    let listens = |name: String| {
        let file = in_force::<MonitorFile>(dir, &name).ok()?;
        Some((name, file.listen))
    };
    Ok(dir.live_monitors()?.into_iter().filter_map(listens).collect())
}

fn sentence(error: anyhow::Error) -> String {
    format!("{error:#}")
}

fn launch(dir: &NodeDir, unit: &Unit) -> anyhow::Result<Launch> {
    let home = dir.of(&unit.name);
    // A process that still runs must be adopted, whatever has happened to its disk.
    match absence::of(dir, unit).filter(|_| dir.process(&unit.name).is_none()) {
        Some(Absence::DiskAway(disk)) => bail!(
            "its disk is missing: mount it ({disk}), or name its new path with `okapifs server add --disk DIR`. If it has failed or moved to another machine, remove {}",
            home.display()
        ),
        Some(Absence::Lost) => bail!(
            "its directory {} is missing; if you have removed it, restart the agent, which then forgets this server",
            home.display()
        ),
        Some(Absence::Failing(why)) => bail!(why),
        None => {}
    }
    let arguments = match unit.role {
        Role::Monitor => vec!["monitor".into(), "run".into(), home.into()],
        Role::Server => vec!["server".into(), "run".into(), home.into()],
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
        named.push(in_force::<ServerFile>(dir, &name).map(|file| file.monitors));
    }
    for name in dir.live_monitors()? {
        let file = in_force::<MonitorFile>(dir, &name);
        named.push(file.map(|file| [vec![file.listen], file.monitors].concat()));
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
pub fn process(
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
    use std::fs;

    use super::*;
    use okapifs_config::MountsFile;
    use okapifs_protocol::types::Width;

    #[test]
    fn a_mount_is_started_with_its_settings_from_the_mounts_file() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = NodeDir::new(&temporary.path().join("c")).expect("a path");
        let width = Width { data: 2, parity: 1 };
        let begun = crate::create::begin(&dir, width, "127.0.0.1:7").expect("begun");
        begun.found(&dir, None).expect("made");
        let mount =
            MountEntry { at: "/mnt/a".into(), subdir: "/b/".to_owned(), options: "ro".to_owned() };
        let unit = mount_unit(&mount.at);

        Units(dir.clone()).launch(&unit).expect_err("it is in no file");
        MountsFile { mount: vec![mount] }.save(dir.root()).expect("saved");

        let launch = Units(dir.clone()).launch(&unit).expect("there");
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
        assert_eq!(Units(dir.clone()).absent_members(&[]), expected);
    }

    /// Opening a named pipe blocks, as any call may on a hung disk.
    #[test]
    fn a_hung_disk_blocks_neither_the_agent_nor_the_other_servers() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = NodeDir::new(&temporary.path().join("node")).expect("a path");
        let begun = crate::create::begin(&dir, Width { data: 2, parity: 1 }, "127.0.0.1:7");
        begun.expect("begun").found(&dir, None).expect("made");
        let home = temporary.path().join("server-9");
        fs::create_dir(&home).expect("made");
        let pipe = home.join(ServerFile::NAME);
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, 0o600.into()).expect("made");
        std::os::unix::fs::symlink(home, dir.of("server-9")).expect("linked");
        let unit = node_dir::unit("server-9").expect("a unit");

        assert_eq!(monitors(&dir).expect("read"), ["127.0.0.1:7"]);
        assert!(Units(dir.clone()).units().expect("read").contains(&unit));
        assert_eq!((Units(dir.clone()).retired(&unit), absence::of(&dir, &unit)), (None, None));
        Units(dir.clone())
            .learn_monitors(&["127.0.0.1:7".to_owned()])
            .expect_err("one file does not answer");
        assert_eq!(crate::new_server::sharers(&dir.of("server-1")).expect("a path")(), 1);
        crate::new_server::refuse_taken(&dir, &[dir.client()]).expect("it is free");
        crate::new_server::refuse_taken(&dir, &[temporary.path().into()]).expect_err("taken");
        fs::write(pipe, "").expect("the abandoned thread reads it");
    }
}
