//! A test cluster on separate hosts: monitors and servers on hosts 1 to 3, a fourth server, and a
//! host that only mounts.
//!
//! ```text
//!   host 1      host 2      host 3      host 4     host 5
//!   monitor-1   monitor-2   monitor-3
//!   server-1    server-2    server-3    server-4   mount
//! ```
//!
//! The directories are created with the same commands that users run, and each process is started
//! on its host as its agent would start it. No agent restarts them, so they must recover
//! from network failures on their own.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{OKAPIFS, need_fuse, pids_in, success, text};
use super::daemons::{abort_mounts_in, kill_all};
use super::net::Net;
use super::runner::runs_in;
use super::{wait_for, wait_until};

/// The default number of hosts.
const HOSTS: usize = 5;
/// The number of monitors. They run on the first hosts.
pub(crate) const MONITORS: usize = 3;
/// The default number of servers. They run on the first hosts.
const SERVERS: usize = 4;
/// The host that mounts the filesystem.
pub(crate) const CLIENT: usize = 5;
/// How long to wait for a process to become ready, or for the cluster to become healthy after a
/// network fault has ended.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster on separate hosts. Dropping it ends all its processes, even if the test panics.
pub(crate) struct Hosts {
    processes: Vec<(String, Child)>,
    mounts: Vec<PathBuf>,
    servers: usize,
    dir: TempDir,
    /// The network between the hosts, into which a test can inject faults.
    pub(crate) net: Net,
}

impl Hosts {
    /// Starts the default cluster, and mounts it on [`CLIENT`].
    pub(crate) fn start() -> Self {
        Self::of(HOSTS, SERVERS)
    }

    /// Like [`Self::start`], with these numbers of hosts and servers.
    pub(crate) fn of(hosts: usize, servers: usize) -> Self {
        need_fuse();
        let net = Net::new(hosts);
        let dir =
            tempfile::Builder::new().prefix("okapifs-").tempdir().expect("temporary directory");
        runs_in(dir.path());
        let mut hosts = Self { processes: Vec::new(), mounts: Vec::new(), servers, dir, net };
        hosts.make_directories();
        for host in 1..=MONITORS {
            if host > 1 {
                hosts.add_monitor(host);
            }
            // Else they would miss the agent that their directories were made for.
            let file = hosts.root().join(format!("monitor-{host}/monitor.toml"));
            success(Command::new("sed").args(["-i", "/^agent *=/d"]).arg(file));
            hosts.run(host, &format!("monitor-{host}"), &["monitor", "run"]);
        }
        for host in 1..=servers {
            let name = format!("server-{host}");
            hosts.run(host, &name, &["server", "run"]);
        }
        hosts.wait_healthy();
        hosts.mount(CLIENT);
        hosts
    }

    /// Mounts the cluster on a host, which may also run other processes. Returns the mountpoint.
    pub(crate) fn mount(&mut self, host: usize) -> PathBuf {
        self.mount_as(host, &self.root().join("client"))
    }

    /// Like [`Self::mount`], with the client configuration at `config`.
    pub(crate) fn mount_as(&mut self, host: usize, config: &Path) -> PathBuf {
        let mountpoint = self.dir.path().join(format!("mnt{host}"));
        fs::create_dir_all(&mountpoint).expect("made");
        self.mounts.retain(|known| *known != mountpoint);
        self.mounts.push(mountpoint.clone());
        let options = format!("config={},run_dir={}", config.display(), self.dir.path().display());
        let source = format!("{}:/", self.monitors().join(","));
        let at = mountpoint.to_str().expect("an ordinary path");
        let words = ["mount", "--foreground", "-o", &options, &source, at];
        self.spawn(host, &format!("mount-{host}"), &words);
        mountpoint
    }

    /// Returns the mountpoint on [`CLIENT`].
    pub(crate) fn mnt(&self) -> PathBuf {
        self.dir.path().join(format!("mnt{CLIENT}"))
    }

    /// Returns the directory in which the mounts park data that they cannot deliver.
    pub(crate) fn parked(&self) -> PathBuf {
        self.dir.path().join("parked")
    }

    /// Returns the host whose monitor is the leader.
    pub(crate) fn leader(&self) -> usize {
        let status = self.status().expect("somebody leads");
        let mut monitors = status["monitors"].as_array().expect("it is a list").iter();
        let leader = monitors.find(|monitor| monitor["role"] == "leader").expect("who answers");
        let number = leader["name"].as_str().and_then(|name| name.strip_prefix("monitor-"));
        number.and_then(|number| number.parse().ok()).expect("names have numbers")
    }

    /// Waits until the cluster is healthy, and returns how long that took.
    pub(crate) fn wait_healthy(&self) -> Duration {
        let since = Instant::now();
        wait_until("all is well", TIMEOUT, || match self.status() {
            Some(status) if is_healthy(&status, self.servers) => Ok(since.elapsed()),
            status => Err(status.unwrap_or_default()),
        })
    }

    /// Makes the writes on all mounts durable, and asserts that no stored block is damaged.
    pub(crate) fn assert_clean(&self) {
        for mountpoint in &self.mounts {
            success(Command::new(OKAPIFS).arg("sync").arg(mountpoint));
        }
        let output = self.okapifs(&["check", "--data"]);
        assert!(output.status.success(), "check --data: {}", text(&output));
    }

    /// Runs `okapifs status --json` on [`CLIENT`], and returns the parsed output, if there is any.
    pub(crate) fn status(&self) -> Option<Value> {
        let output = self.okapifs(&["status", "--json"]);
        serde_json::from_slice(&output.stdout).ok()
    }

    pub(crate) fn okapifs(&self, arguments: &[&str]) -> Output {
        let mut command = self.net.command(CLIENT, OKAPIFS);
        command.arg("--cluster").arg(self.root()).args(arguments);
        command.output().expect("the program can be run")
    }

    /// Returns a directory for the test's own files. It is deleted with the cluster.
    pub(crate) fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a janitor on host 1.
    pub(crate) fn start_janitor(&mut self) {
        let root = self.root();
        fs::create_dir_all(root.join("run")).expect("made");
        self.spawn(1, "janitor", &["janitor", root.to_str().expect("an ordinary path")]);
    }

    /// Kills the process with this name.
    pub(crate) fn kill(&mut self, name: &str) {
        let found = self.processes.iter_mut().rfind(|(known, _)| known == name);
        found.expect("it was started").1.kill().expect("killed");
    }

    /// Kills all monitors, and starts them again once all are dead.
    pub(crate) fn restart_monitors(&mut self) {
        for (_, mut monitor) in self.processes.extract_if(.., |it| it.0.starts_with("monitor-")) {
            monitor.kill().and_then(|()| monitor.wait()).expect("killed");
        }
        for host in 1..=MONITORS {
            self.run(host, &format!("monitor-{host}"), &["monitor", "run"]);
        }
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    pub(crate) fn monitors(&self) -> Vec<String> {
        (1..=MONITORS).map(|host| format!("{}:7001", self.net.ip(host))).collect()
    }

    /// Creates the directories as if all servers were on one machine, and then gives each server
    /// the address and the failure domain of its own host.
    fn make_directories(&self) {
        let (monitors, servers) = (self.monitors(), self.servers.to_string());
        let mut init = Command::new(OKAPIFS);
        init.args(["init", "--no-start", "--listen", &monitors[0], "--servers", &servers]);
        success(init.arg(self.root()));
        for host in 1..=self.servers {
            let file = self.root().join(format!("server-{host}/server.toml"));
            set(&file, "listen", &format!("\"{}:7002\"", self.net.ip(host)));
            set(&file, "domain", &format!("\"host-{host}\""));
            set(&file, "monitors", &format!("{monitors:?}"));
        }
        set(&self.root().join("client/okapifs.toml"), "monitors", &format!("{monitors:?}"));
    }

    /// Runs `okapifs monitor add` to create a monitor for this host.
    fn add_monitor(&self, host: usize) {
        let root = self.root();
        let root = root.to_str().expect("an ordinary path");
        let output =
            self.okapifs(&["monitor", "add", "--listen", &self.monitors()[host - 1], root]);
        assert!(output.status.success(), "monitor add: {}", text(&output));
    }

    /// Starts the process whose directory is called `name` on a host.
    fn run(&mut self, host: usize, name: &str, command: &[&str]) {
        let home = self.root().join(name);
        let home = home.to_str().expect("an ordinary path");
        self.spawn(host, name, &[command, &[home]].concat());
    }

    /// Starts a process and waits until it is ready.
    fn spawn(&mut self, host: usize, name: &str, words: &[&str]) {
        let run_file = self.dir.path().join(format!("{name}.json"));
        // That of an earlier one of this name, if there was one.
        drop(fs::remove_file(&run_file));
        let log = File::create(self.log(name)).expect("made");
        let mut command = self.net.command(host, OKAPIFS);
        command.args(words).arg("--ready").arg(&run_file).env("OKAPIFS_LOG", "info");
        command.stdout(log.try_clone().expect("cloned")).stderr(log);
        // SAFETY: prctl(2) may be called between fork and exec, and touches no memory.
        unsafe {
            command.pre_exec(|| {
                // It ends with the test, however that ends.
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                Ok(())
            });
        }
        let child = command.spawn().expect("the program can be run");
        self.processes.push((name.to_owned(), child));
        wait_for(&format!("{name} is ready"), TIMEOUT, || run_file.exists().then_some(()));
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.log"))
    }

    /// Prints the last lines of every log, to help diagnose a failed test.
    fn print_logs(&self) {
        let mut out = std::io::stderr().lock();
        for (name, _) in &self.processes {
            let text = fs::read_to_string(self.log(name)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            // See the cluster's.
            writeln!(out, "--- {name}").ok();
            for line in &lines[lines.len().saturating_sub(30)..] {
                writeln!(out, "    {line}").ok();
            }
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        // This includes the keepers and lent servers that mounts have started.
        kill_all(|| pids_in(self.dir.path()));
        abort_mounts_in(self.dir.path());
        for (_, process) in &mut self.processes {
            // One that has ended already is what it should be.
            drop(process.kill());
            drop(process.wait());
        }
    }
}

fn is_healthy(status: &Value, servers: usize) -> bool {
    let all = |list: &str, count: usize, key: &str, good: &[&str]| {
        let entries = status[list].as_array().expect("it is a list");
        let good = |entry: &Value| good.contains(&entry[key].as_str().unwrap_or("?"));
        entries.len() == count && entries.iter().all(good)
    };
    all("monitors", MONITORS, "role", &["leader", "follower"])
        && all("monitors", MONITORS, "state", &["up"])
        && all("servers", servers, "state", &["up"])
}

/// Changes the value of a key in a configuration file.
fn set(file: &Path, key: &str, value: &str) {
    let text = fs::read_to_string(file).expect("read");
    let is_key = |line: &str| line.split('=').next().is_some_and(|name| name.trim() == key);
    assert!(text.lines().any(is_key), "no {key} in {text}");
    let changed = |line: &str| match is_key(line) {
        true => format!("{key} = {value}\n"),
        false => format!("{line}\n"),
    };
    fs::write(file, text.lines().map(changed).collect::<String>()).expect("written");
}
