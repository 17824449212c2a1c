//! A test fixture that gives a test full control over a cluster.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Mutex;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use super::daemons::{abort_mounts_in, keepers_in, kill_all, mounts_in};
use super::faults::Killer;
use super::runner::{encrypted, leaders_killed, long, runs_in, server_dead, skip};
use super::tested::TestedProgram;
use super::{wait_for, wait_until};

/// The program under test.
pub(crate) const OKAPIFS: &TestedProgram = &TestedProgram;

/// A timeout that is long enough for the monitors to mark a silent server as down.
pub(crate) const DETECTION: Duration = Duration::from_secs(30);

/// A cluster of real processes. Dropping it ends all of them, even if the test panics.
pub(crate) struct Cluster {
    dir: TempDir,
    mounts: usize,
    /// The mountpoints that the test has mounted itself, without `okapifs up`.
    others: Vec<PathBuf>,
    shape: Vec<String>,
    /// True if the agent restarts processes that die. Most tests turn this off, so that they can
    /// observe the cluster while a process is down.
    is_supervised: bool,
    /// The binary from which the cluster's processes are started.
    program: PathBuf,
    /// The compatibility level at which the monitors stay (`hold_level`).
    held_at: Option<u32>,
    /// The server that [`Self::lose_server`] has killed, and that must not be restarted yet.
    lost: Mutex<Option<String>>,
    /// The background thread that [`Self::kill_leaders`] has started.
    killer: Mutex<Option<Killer>>,
}

/// Changes the directory of a cluster that has not started yet.
pub(crate) type Prepare = fn(&Path);

/// Options for creating a cluster. By default, the program under test creates an empty one.
#[derive(Default)]
struct Origin<'a> {
    /// The cluster runs from a copy of this binary, so that the test can replace the copy.
    installed: Option<&'a Path>,
    /// The compatibility level at which the monitors stay (`hold_level`).
    held_at: Option<u32>,
    /// An archive of the cluster's directory, and a function that changes the unpacked files before
    /// the cluster starts.
    archive: Option<(&'a Path, Prepare)>,
    /// The address at which other hosts reach the cluster.
    listen: Option<&'a str>,
}

impl Cluster {
    /// Starts a cluster with one mount. A process that dies is not restarted until [`Self::up`].
    /// Skips the test if FUSE is not available.
    pub(crate) fn new(servers: u32, data: u8, parity: u8) -> Self {
        let shape = [("servers", servers), ("data", data.into()), ("parity", parity.into())];
        Self::start(&shape, false, Origin::default())
    }

    /// Like [`Self::new`], but the agent restarts processes that die.
    pub(crate) fn supervised(servers: u32, data: u8, parity: u8) -> Self {
        let shape = [("servers", servers), ("data", data.into()), ("parity", parity.into())];
        Self::start(&shape, true, Origin::default())
    }

    /// Like [`Self::supervised`], but runs a copy of the binary that [`Self::install`] can replace.
    pub(crate) fn installed(servers: u32, data: u8, parity: u8) -> Self {
        let shape = [("servers", servers), ("data", data.into()), ("parity", parity.into())];
        let installed = Some(Path::new(OKAPIFS));
        Self::start(&shape, true, Origin { installed, ..Origin::default() })
    }

    /// Starts a supervised cluster with this many monitors and three servers, and waits until all
    /// the monitors vote.
    pub(crate) fn of_monitors(monitors: u32) -> Self {
        let cluster = Self::start(&[("monitors", monitors)], true, Origin::default());
        cluster.wait_healthy();
        cluster
    }

    /// Like [`Self::of_monitors`], but the cluster stays at the level of the previous release.
    pub(crate) fn held_back(monitors: u32) -> Self {
        let origin = Origin {
            installed: Some(Path::new(OKAPIFS)),
            held_at: Some(okapifs_protocol::types::Levels::OURS.oldest),
            ..Origin::default()
        };
        let cluster = Self::start(&[("monitors", monitors)], true, origin);
        cluster.wait_healthy();
        cluster
    }

    /// Starts a supervised cluster that other hosts can reach at `address`.
    pub(crate) fn listening(monitors: u32, address: &str) -> Self {
        let origin = Origin { listen: Some(address), ..Origin::default() };
        let cluster = Self::start(&[("monitors", monitors)], true, origin);
        cluster.wait_healthy();
        cluster
    }

    /// Starts a supervised cluster with three monitors from the binary of another release.
    pub(crate) fn of_release(program: &Path) -> Self {
        let cluster = Self::of_older_release(program);
        cluster.wait_healthy();
        cluster
    }

    /// Like [`Self::of_release`], but does not wait, and so suits a release whose status this program cannot read.
    pub(crate) fn of_older_release(program: &Path) -> Self {
        let origin = Origin { installed: Some(program), ..Origin::default() };
        Self::start(&[("monitors", 3)], true, origin)
    }

    /// Starts a supervised cluster from a tar archive of its directory.
    pub(crate) fn unpacked(archive: &Path, prepare: Prepare) -> Self {
        Self::start(&[], true, Origin { archive: Some((archive, prepare)), ..Origin::default() })
    }

    /// Installs the program under test, and restarts the agent without `hold_level`. Mounts hand
    /// over to the new binary. Other processes keep running the old one until they are restarted.
    pub(crate) fn install_release(&mut self) {
        self.held_at = None;
        self.install_program(Path::new(OKAPIFS));
    }

    /// Replaces the installed binary with a copy of `program`, and restarts the agent from it.
    pub(crate) fn install_program(&self, program: &Path) {
        self.install(|path| fs::copy(program, path).map(drop));
        self.kill_agent();
        self.up();
    }

    /// Replaces the installed binary with the file that `write` creates.
    pub(crate) fn install(&self, write: impl FnOnce(&Path) -> std::io::Result<()>) {
        install(self.scratch(), write);
    }

    /// Kills the agent, and waits until it has exited. Otherwise the next command could send its
    /// request to the dying agent.
    pub(crate) fn kill_agent(&self) {
        let agent = self.agent_pid();
        send(agent, libc::SIGKILL);
        wait_for("the agent is dead", DETECTION, || (!is_okapifs(agent)).then_some(()));
    }

    fn start(shape: &[(&str, u32)], is_supervised: bool, origin: Origin<'_>) -> Self {
        need_fuse();
        let mut shape = shape.to_vec();
        if leaders_killed() && !shape.iter().any(|(name, _)| *name == "monitors") {
            shape.push(("monitors", 3));
        }
        let flags = shape.iter();
        let shape = flags.flat_map(|(name, value)| [format!("--{name}"), value.to_string()]);
        let shape = shape.chain(origin.listen.map(|address| format!("--listen={address}")));
        let dir = tempfile::Builder::new().prefix("okapifs-").tempdir();
        let dir = dir.expect("temporary directory");
        runs_in(dir.path());
        let program = match origin.installed {
            Some(program) => install(dir.path(), |path| fs::copy(program, path).map(drop)),
            None => OKAPIFS.into(),
        };
        if let Some((archive, prepare)) = origin.archive {
            let root = dir.path().join("cluster");
            fs::create_dir(&root).expect("made");
            success(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(&root));
            prepare(&root);
        }
        let mut cluster = Self {
            dir,
            mounts: 1,
            others: Vec::new(),
            shape: shape.collect(),
            is_supervised: is_supervised || leaders_killed(),
            program,
            held_at: origin.held_at,
            lost: Mutex::default(),
            killer: Mutex::default(),
        };
        cluster.up();
        if encrypted()
            && matches!(origin, Origin { installed: None, archive: None, held_at: None, .. })
        {
            cluster.encrypt();
        }
        if server_dead() {
            cluster.lose_server("server-3");
        }
        if leaders_killed() {
            cluster.wait_healthy();
            // Long tests must make progress between elections, so they get longer pauses.
            let rest = if long() { 60 } else { 10 };
            cluster.kill_leaders(Duration::from_secs(rest), u64::from(std::process::id()));
        }
        cluster
    }

    /// Saves the master key to a file, and returns the file's path.
    pub(crate) fn save_key(&self) -> String {
        let file = self.scratch().join("master.key").display().to_string();
        self.have_done(&["key", "save", "--yes", &file]);
        file
    }

    /// Encrypts the root volume, which must be empty.
    pub(crate) fn encrypt(&self) {
        self.save_key();
        self.have_done(&["volume", "set", &self.mnt().to_string_lossy(), "--encrypt"]);
    }

    /// Lets the test add or remove monitors: from now on, [`Self::up`] starts every monitor that
    /// has a directory, instead of a fixed number.
    pub(crate) fn let_monitors_change(&mut self) {
        self.leave_open("--monitors");
    }

    fn leave_open(&mut self, flag: &str) {
        if let Some(at) = self.shape.iter().position(|word| word == flag) {
            self.shape.drain(at..at + 2);
        }
    }

    /// Kills a server, and keeps it from being restarted until [`Self::relieve`].
    pub(crate) fn lose_server(&mut self, name: &str) {
        // Omit `--servers` from now on, so that `up` starts only the servers that have a
        // configuration.
        self.leave_open("--servers");
        let pid = self.server_pid(name);
        let config = self.root().join(name).join("server.toml");
        fs::rename(&config, config.with_extension("lost")).expect("renamed");
        self.up();
        send(pid, libc::SIGKILL);
        self.wait_server(name, false);
        *self.lost.get_mut().expect("no panic") = Some(name.to_owned());
    }

    /// Kills these servers and deletes their directories, as if their machines were destroyed.
    pub(crate) fn destroy_servers(&self, names: &[&str]) {
        let pids: Vec<u32> = names.iter().map(|name| self.server_pid(name)).collect();
        let gone = self.scratch().join("gone");
        fs::create_dir_all(&gone).expect("made");
        for name in names {
            fs::rename(self.root().join(name), gone.join(name)).expect("renamed");
        }
        pids.iter().for_each(|pid| send(*pid, libc::SIGKILL));
        fs::remove_dir_all(gone).expect("removed");
    }

    /// Sets a key in a monitor's configuration, kills the monitor so that the agent restarts it,
    /// and waits until the cluster is healthy.
    pub(crate) fn configure_monitor(&self, name: &str, key: &str, value: &str) {
        self.configure(&format!("{name}/monitor.toml"), key, value);
        send(self.unit_pid(name), libc::SIGKILL);
        self.wait_healthy();
    }

    /// Sets a key in a configuration file, whose path is relative to [`Self::root`].
    pub(crate) fn configure(&self, file: &str, key: &str, value: &str) {
        let path = self.root().join(file);
        let before = fs::read_to_string(&path).expect("read");
        let others = before.lines().filter(|line| !line.starts_with(&format!("{key} =")));
        let lines: Vec<&str> = others.collect();
        // The key goes at the top, because a key that follows a TOML table belongs to that table.
        fs::write(&path, format!("{key} = {value}\n{}\n", lines.join("\n"))).expect("written");
    }

    /// Waits until every stripe has its full redundancy and no shard remains to be moved.
    pub(crate) fn wait_redundant(&self, patience: Duration) {
        wait_until("everything is whole", patience, || {
            let status = status_of(&self.root()).ok_or(Value::Null)?;
            let is_whole = status["stripes"]["at_risk"] == 0 && status["rebuild"].is_null();
            if is_whole { Ok(()) } else { Err(status) }
        });
    }

    /// Starts a thread that repeatedly kills the current leader until [`Self::relieve`].
    pub(crate) fn kill_leaders(&self, rest: Duration, seed: u64) {
        let killer = Killer::start(self.root(), rest, seed);
        *self.killer.lock().expect("no panic") = Some(killer);
    }

    /// Ends the injected faults, and waits until the cluster is healthy again. Returns the number
    /// of leaders that were killed.
    pub(crate) fn relieve(&self) -> usize {
        let killer = self.killer.lock().expect("no panic").take();
        let lost = self.lost.lock().expect("no panic").take();
        if killer.is_none() && lost.is_none() {
            return 0;
        }
        let killed = killer.map_or(0, Killer::end);
        if let Some(name) = lost {
            let config = self.root().join(name).join("server.toml");
            fs::rename(config.with_extension("lost"), config).expect("renamed");
        }
        self.up();
        self.wait_healthy();
        killed
    }

    /// Runs `okapifs up`, which starts every process that is not running.
    pub(crate) fn up(&self) {
        let mut command = Command::new(&self.program);
        command.arg("up").arg(self.root()).arg("--detach").args(&self.shape);
        if let Some(level) = self.held_at {
            command.env("OKAPIFS_MONITOR_HOLD_LEVEL", level.to_string());
        }
        if !self.is_supervised {
            command.arg("--no-restart");
        }
        for number in 0..self.mounts {
            command.arg("--mount").arg(self.mount(number));
        }
        success(&mut command);
    }

    /// Runs `okapifs down`, which stops all processes cleanly.
    pub(crate) fn down(&self) {
        success(Command::new(OKAPIFS).arg("down").arg(self.root()));
    }

    /// Adds a mount of the same cluster, and returns its mountpoint.
    pub(crate) fn add_mount(&mut self) -> PathBuf {
        self.mounts += 1;
        self.up();
        self.mount(self.mounts - 1)
    }

    /// Mounts `source` with another client configuration, and returns the mountpoint.
    pub(crate) fn mount_as(&mut self, config: &str, source: &str) -> PathBuf {
        self.mount_saying(config, source).0
    }

    /// Joins a client with these token flags, and mounts `path`. Returns its configuration and mount.
    pub(crate) fn join_guest(&mut self, flags: &[&str], path: &str) -> (String, PathBuf) {
        let token = self.okapifs(&[&["token", "new", "--role", "client"], flags].concat()).stdout;
        let token = String::from_utf8(token).expect("text");
        let token = token.split_whitespace().max_by_key(|word| word.len()).expect("a token");
        let address = self.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
        let config = self.scratch().join("guest").display().to_string();
        success(Command::new(OKAPIFS).args(["join", &address, token, "--dir", &config]));
        let guest = self.mount_as(&config, &format!("{address}:{path}"));
        (config, guest)
    }

    /// Like [`Self::mount_as`], but also returns the output of the mount command.
    pub(crate) fn mount_saying(&mut self, config: &str, source: &str) -> (PathBuf, String) {
        self.mount_with(Command::new(&self.program), &format!("config={config}"), source)
    }

    /// Mounts the root directory with additional mount options, and returns the mountpoint.
    pub(crate) fn mount_root_with(&mut self, options: &str) -> PathBuf {
        self.mount_root_through(Command::new(&self.program), options)
    }

    /// Like [`Self::mount_root_with`], with a command that the test has prepared.
    pub(crate) fn mount_root_through(&mut self, command: Command, options: &str) -> PathBuf {
        let status = self.status();
        let monitor = status["monitors"][0]["address"].as_str().expect("text").to_owned();
        let config = self.root().join("client").display().to_string();
        self.mount_with(command, &format!("config={config},{options}"), &format!("{monitor}:/")).0
    }

    fn mount_with(
        &mut self,
        mut command: Command,
        options: &str,
        source: &str,
    ) -> (PathBuf, String) {
        let mountpoint = self.dir.path().join(format!("other{}", self.others.len() + 1));
        fs::create_dir(&mountpoint).expect("made");
        self.others.push(mountpoint.clone());
        let options = format!("run_dir={},{options}", self.dir.path().display());
        // Put the run file beside the cluster's own, so that this mount is killed with the cluster.
        let run_file = self.root().join(format!("run/mount-other{}.json", self.others.len()));
        command.args(["mount", source]).arg(&mountpoint).args(["-o", &options]);
        let output = command.arg("--ready").arg(run_file).output().expect("it can be run");
        assert!(output.status.success(), "{source}: {}", text(&output));
        (mountpoint, text(&output))
    }

    /// Returns the cluster's directory, which is passed to `okapifs up`.
    pub(crate) fn root(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    /// Returns a directory for the test's own files. It is deleted with the cluster.
    pub(crate) fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the mountpoint with this number, counted from 0.
    pub(crate) fn mount(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("mnt{number}"))
    }

    /// Returns the first mountpoint.
    pub(crate) fn mnt(&self) -> PathBuf {
        self.mount(0)
    }

    /// Runs an administration command on this cluster.
    pub(crate) fn okapifs(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(OKAPIFS);
        command.arg("--cluster").arg(self.root()).args(arguments);
        command.output().expect("the program can be run")
    }

    /// Runs an administration command, and asserts that it succeeds.
    pub(crate) fn have_done(&self, arguments: &[&str]) {
        let output = self.okapifs(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    }

    /// Returns the parsed output of `okapifs status --json`.
    pub(crate) fn status(&self) -> Value {
        parse_json(&self.okapifs(&["status", "--json"]))
    }

    /// Returns the output of `okapifs events`.
    pub(crate) fn events(&self) -> String {
        String::from_utf8(self.okapifs(&["events"]).stdout).expect("text")
    }

    /// Turns off the root volume's history, so that no automatic snapshot keeps deleted data.
    pub(crate) fn without_history(&self) {
        let mnt = self.mnt();
        success(Command::new(OKAPIFS).args(["volume", "set", "--history", "off"]).arg(mnt));
    }

    /// Makes all writes on the first mount durable.
    pub(crate) fn sync(&self) {
        success(Command::new(OKAPIFS).arg("sync").arg(self.mnt()));
    }

    /// Ends the injected faults, and asserts that `okapifs check --data` finds no problem.
    pub(crate) fn assert_clean(&self) {
        self.relieve();
        let output = self.okapifs(&["check", "--data"]);
        assert!(output.status.success(), "check --data: {}", text(&output));
    }

    /// Returns the process ID of a server, as `status` reports it.
    pub(crate) fn server_pid(&self, name: &str) -> u32 {
        let status = self.status();
        let servers = status["servers"].as_array().expect("servers is a list");
        let server = servers.iter().find(|server| server["name"] == name);
        let pid = server.and_then(|server| server["pid"].as_u64());
        u32::try_from(pid.unwrap_or_else(|| panic!("no pid of {name} in {status}"))).expect("a pid")
    }

    /// Sends a server a signal.
    pub(crate) fn signal_server(&self, name: &str, signal: i32) {
        send(self.server_pid(name), signal);
    }

    /// Waits until `status` says that a server is (or is not) up.
    pub(crate) fn wait_server(&self, name: &str, up: bool) -> Value {
        wait_for(&format!("{name} up: {up}"), DETECTION, || {
            let status = self.status();
            let mut servers = status["servers"].as_array()?.iter();
            let server = servers.find(|server| server["name"] == name)?;
            ((server["state"] == "up") == up).then_some(status)
        })
    }

    /// Returns the IDs of the cluster's processes, including those that are not ready yet. The
    /// agent comes first.
    pub(crate) fn pids(&self) -> Vec<u32> {
        pids_of(&self.root())
    }

    /// Returns the process ID of the agent.
    pub(crate) fn agent_pid(&self) -> u32 {
        let file = fs::read(self.root().join("run/agent.json")).expect("an agent runs");
        let running: Value = serde_json::from_slice(&file).expect("JSON");
        u32::try_from(running["pid"].as_u64().expect("a number")).expect("a pid")
    }

    /// Returns a unit's entry in `status`, which has the fields `name`, `state`, `start`, `pid`,
    /// `failures` and `trouble`.
    pub(crate) fn unit(&self, name: &str) -> Value {
        let status = self.status();
        let units = status["units"].as_array().expect("units is a list");
        let unit =
            units.iter().find(|unit| unit["name"].as_str().is_some_and(|is| is.starts_with(name)));
        unit.unwrap_or_else(|| panic!("no {name} in {status}")).clone()
    }

    /// Returns the process ID of the unit whose name begins with `name`.
    pub(crate) fn unit_pid(&self, name: &str) -> u32 {
        u32::try_from(self.unit(name)["pid"].as_u64().expect("it runs")).expect("a pid")
    }

    /// Returns the process ID of a mount.
    pub(crate) fn mount_pid(&self, number: usize) -> u32 {
        let status = self.status();
        let mut units = status["units"].as_array().expect("units is a list").iter();
        let end = format!("mnt{number}");
        let unit =
            units.find(|unit| unit["name"].as_str().is_some_and(|name| name.ends_with(&end)));
        let pid = unit.and_then(|unit| unit["pid"].as_u64());
        u32::try_from(pid.expect("it is mounted")).expect("a pid")
    }

    /// Returns the name of the monitor that is the leader.
    pub(crate) fn leader(&self) -> String {
        let status = self.status();
        let mut monitors = status["monitors"].as_array().expect("monitors is a list").iter();
        let leader = monitors.find(|monitor| monitor["role"] == "leader");
        leader.and_then(|leader| leader["name"].as_str()).expect("who answers leads").to_owned()
    }

    /// Waits until all monitors vote and answer, and all servers are up except one that the test
    /// keeps dead.
    pub(crate) fn wait_healthy(&self) {
        let lost = self.lost.lock().expect("no panic").clone();
        wait_for("all is well", Duration::from_secs(90), || {
            let status = status_of(&self.root())?;
            let all = |list: &str, key: &str, good: &[&str]| {
                let entries = status[list].as_array()?.iter();
                let mut entries = entries.filter(|entry| entry["name"].as_str() != lost.as_deref());
                let good = |entry: &Value| good.contains(&entry[key].as_str().unwrap_or("?"));
                entries.all(good).then_some(())
            };
            all("monitors", "role", &["leader", "follower"])?;
            all("monitors", "state", &["up"])?;
            all("servers", "state", &["up"])?;
            all("units", "state", &["up"])
        });
    }

    /// Kills all the cluster's processes at once, including the mounts' keepers.
    pub(crate) fn kill_everything(&self) {
        kill_all(|| [self.pids(), keepers_in(self.scratch())].concat());
    }
}

impl Cluster {
    /// Returns the text that the mounts have logged so far.
    pub(crate) fn mount_log(&self) -> String {
        let logs = fs::read_dir(self.root().join("logs")).expect("there are logs");
        let paths = logs.map(|entry| entry.expect("read").path());
        let of_mounts = paths.filter(|path| path.to_string_lossy().contains("/logs/mount-"));
        of_mounts.map(|path| fs::read_to_string(path).expect("read")).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Stop the killer first, because it would wait for the monitors that are killed below.
        if let Some(killer) = self.killer.get_mut().ok().and_then(Option::take) {
            killer.end();
        }
        if std::thread::panicking() {
            print_logs(&self.root());
            // Mounts without an agent log to the scratch directory, so print those logs too.
            print_logs_in(self.scratch());
        }
        kill_all(|| [self.pids(), pids_in(self.scratch())].concat());
        abort_mounts_in(self.scratch());
        // A disk that is still mounted would keep the scratch directory from being removed.
        let disks = mounts_in(self.scratch()).into_iter().map(|(_, mountpoint)| mountpoint);
        let of_cluster = (0..self.mounts).map(|number| self.mount(number));
        for mountpoint in self.others.iter().cloned().chain(of_cluster).chain(disks) {
            let mount = Command::new("umount").arg("-l").arg(mountpoint).output();
            mount.expect("umount can be run");
        }
    }
}

/// Replaces the binary that is installed in `dir` with the file that `write` creates, and returns
/// the binary's path.
pub(crate) fn install(dir: &Path, write: impl FnOnce(&Path) -> std::io::Result<()>) -> PathBuf {
    let (written, unfinished) = (dir.join("okapifs.written"), dir.join("okapifs.new"));
    let program = dir.join("okapifs");
    write(&written).expect("written");
    // Install a copy that `cp` has written. A child that another test has just forked may still
    // have our own file open for writing, and executing that file would then fail with ETXTBSY.
    success(Command::new("cp").arg("-p").args([&written, &unfinished]));
    fs::rename(unfinished, &program).expect("installed");
    program
}

/// Prints the last lines of every log in a cluster's or node's directory, to help diagnose a failed
/// test.
pub(crate) fn print_logs(root: &Path) {
    print_logs_in(&root.join("logs"));
}

fn print_logs_in(dir: &Path) {
    let mut out = std::io::stderr().lock();
    let logs = fs::read_dir(dir).into_iter().flatten().flatten();
    for log in logs.filter(|log| log.file_name().to_string_lossy().contains(".log")) {
        let text = fs::read_to_string(log.path()).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        // Ignore write errors. If the output is closed, as with `| head`, a panic would end the
        // test program and leave its clusters behind.
        writeln!(out, "--- {}", log.path().display()).ok();
        for line in &lines[lines.len().saturating_sub(20)..] {
            writeln!(out, "    {line}").ok();
        }
    }
}

/// Skips the test if FUSE is not available.
pub(crate) fn need_fuse() {
    if !Path::new("/dev/fuse").exists() {
        skip("there is no /dev/fuse");
    }
    // SAFETY: geteuid(2) cannot fail and touches no memory.
    if unsafe { libc::geteuid() } != 0 {
        skip("only root can mount");
    }
}

/// Returns the IDs of the processes that run from a cluster's or node's directory, including those
/// that are not ready yet. The agent comes first.
pub(crate) fn pids_of(root: &Path) -> Vec<u32> {
    let entries = fs::read_dir(root.join("run")).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort_by_key(|path| !path.ends_with("agent.json"));
    let pids = paths.iter().filter_map(|path| {
        let text = fs::read_to_string(path).ok()?;
        let pid = match path.extension()?.to_str()? {
            "json" => serde_json::from_str::<Value>(&text).ok()?["pid"].as_u64()?,
            "birth" => text.trim().parse().ok()?,
            _ => return None,
        };
        u32::try_from(pid).ok().filter(|pid| is_okapifs(*pid))
    });
    pids.collect()
}

/// Returns the IDs of the OkapiFS processes whose command lines contain a path in `dir`.
pub(crate) fn pids_in(dir: &Path) -> Vec<u32> {
    let dir = dir.to_string_lossy().into_owned();
    let processes = fs::read_dir("/proc").expect("there is /proc").flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let names_it = |pid: &u32| {
        // A process that has just exited has no command line, so a failed read means no match.
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        is_okapifs(*pid) && String::from_utf8_lossy(&command).contains(&dir)
    };
    pids.filter(names_it).collect()
}

/// Returns the parsed output of `okapifs status --json`, or `None` if the cluster does not answer.
pub(crate) fn status_of(root: &Path) -> Option<Value> {
    let mut command = Command::new(OKAPIFS);
    command.arg("--cluster").arg(root).args(["status", "--json"]);
    serde_json::from_slice(&command.output().expect("the program can be run").stdout).ok()
}

/// Runs a command, asserts that it succeeds, and returns its standard output.
pub(crate) fn success(command: &mut Command) -> String {
    let output = command.output().expect("the program can be run");
    assert!(output.status.success(), "{command:?}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns a command's standard output, followed by its standard error.
pub(crate) fn text(output: &Output) -> String {
    let both = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    String::from_utf8_lossy(&both).into_owned()
}

/// Asserts that a command succeeded, and parses its standard output. Do not parse [`text`] instead,
/// because any command may print a warning, for example about a slow monitor.
pub(crate) fn parse_json(output: &Output) -> Value {
    assert!(output.status.success(), "{}", text(output));
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(output)))
}

/// Returns true once SIGSTOP has stopped the process.
pub(crate) fn is_stopped(pid: &u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status"));
    status.expect("it is there").contains("State:\tT")
}

/// Sends a signal to a process.
pub(crate) fn send(pid: u32, signal: i32) {
    let pid = i32::try_from(pid).expect("a pid");
    // SAFETY: kill(2) takes two numbers and touches no memory of ours.
    unsafe { libc::kill(pid, signal) };
}

/// Returns true if the process is alive and runs OkapiFS. Tests check this so that they never
/// signal an unrelated process.
pub(crate) fn is_okapifs(pid: u32) -> bool {
    let program = fs::read_link(format!("/proc/{pid}/exe"));
    // Check only the file name, because fsx and the tests may be in a directory named `okapifs`.
    let program = program.unwrap_or_default();
    program.file_name().is_some_and(|name| name.to_string_lossy().contains("okapifs"))
}
