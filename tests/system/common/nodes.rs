//! A cluster of several machines, each of which is a directory with its own agent and its own
//! loopback address or network namespace.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{OKAPIFS, need_fuse, pids_in, pids_of, print_logs, send, success, text};
use super::daemons::{abort_mounts_in, keepers_in, kill_all};
use super::disks::SmallDisk;
use super::net::Net;
use super::runner::runs_in;
use super::{wait_for, wait_until};

/// For what takes some seconds on a machine that has nothing else to do.
pub(crate) const SLOW: Duration = Duration::from_secs(90);

/// Tells the networks of this process apart.
static NETWORKS: AtomicU32 = AtomicU32::new(0);

/// Machines of one cluster, from number 1 on.
pub(crate) struct Machines {
    /// They are unmounted before `dir` is removed.
    disks: Vec<SmallDisk>,
    dir: TempDir,
    /// Their network, as no other test has it.
    network: String,
    /// Takes the place of `network`.
    namespaces: Option<Net>,
    /// For how long a monitor is missed before another takes its place, in seconds.
    replace_after_s: u32,
    agents: Vec<Option<Child>>,
}

impl Machines {
    /// None yet.
    pub(crate) fn new(replace_after_s: u32) -> Self {
        let process = std::process::id();
        let dir = tempfile::Builder::new().prefix("okapifs-").tempdir().expect("a directory");
        runs_in(dir.path());
        Self {
            disks: Vec::new(),
            dir,
            network: format!(
                "127.{}.{}",
                1 + process % 250,
                (process / 250) % 8 * 32 + NETWORKS.fetch_add(1, Ordering::Relaxed)
            ),
            namespaces: None,
            replace_after_s,
            agents: Vec::new(),
        }
    }

    /// Prepares a network namespace for each of this many machines. No monitor is replaced
    /// automatically.
    pub(crate) fn in_namespaces(count: usize) -> Self {
        let mut machines = Self::new(0);
        machines.namespaces = Some(Net::new(count));
        machines
    }

    pub(crate) fn net(&self) -> &Net {
        self.namespaces.as_ref().expect("the machines are in namespaces")
    }

    /// Returns a command that runs on a machine. It uses the program that is installed in
    /// [`Self::programs`], or else the tested one.
    pub(crate) fn okapifs(&self, number: usize) -> Command {
        let installed = self.programs(number).join("okapifs");
        let program = if installed.exists() { &installed } else { Path::new(OKAPIFS) };
        let mut command = match &self.namespaces {
            Some(net) => net.command(number, program),
            None => Command::new(program),
        };
        let path = std::env::var("PATH").expect("it is set");
        command.env("PATH", format!("{}:{path}", self.programs(number).display()));
        command
    }

    /// Returns the first directory in a machine's `PATH`. It does not exist by default.
    pub(crate) fn programs(&self, number: usize) -> PathBuf {
        self.scratch().join(format!("bin{number}"))
    }

    pub(crate) fn scratch(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn home(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("host{number}"))
    }

    /// Mounts a small filesystem on a directory that no process uses yet.
    pub(crate) fn mount_disk(&mut self, dir: &Path, mib: u32) {
        need_fuse();
        fs::create_dir_all(dir).expect("created");
        self.disks.push(SmallDisk::under(dir, mib));
    }

    /// Mounts a new disk with that filesystem, and returns its mountpoint.
    pub(crate) fn format_disk(&mut self, name: &str, filesystem: &str) -> String {
        self.format_disk_of(name, filesystem, 4096)
    }

    /// Like [`Self::format_disk`], for a disk of this size.
    pub(crate) fn format_disk_of(&mut self, name: &str, filesystem: &str, mib: u64) -> String {
        need_fuse();
        let dir = self.scratch().join(name);
        fs::create_dir_all(&dir).expect("created");
        self.disks.push(SmallDisk::formatted(&dir, filesystem, mib));
        dir.display().to_string()
    }

    pub(crate) fn host(&self, number: usize) -> String {
        match &self.namespaces {
            Some(net) => net.ip(number),
            None => format!("{}.{number}", self.network),
        }
    }

    /// `okapifs init` on machine 1. Gives the command that it says the next machine joins with.
    pub(crate) fn init(&mut self) -> Vec<String> {
        self.init_with(&[])
    }

    pub(crate) fn init_with(&mut self, more: &[&str]) -> Vec<String> {
        let mut command = self.okapifs(1);
        let said = success(
            command.arg("init").arg(self.home(1)).args(["--listen", &self.host(1)]).args(more),
        );
        let next = format!("next: okapifs agent {}", self.home(1).display());
        assert!(said.lines().any(|line| line == next), "{said}");
        self.start(1);
        wait_for("the first monitor answers", SLOW, || self.status(1));
        let mut words =
            said.split_whitespace().skip_while(|word| *word != "join").map(str::to_owned);
        vec![words.next(), words.next(), words.next()].into_iter().flatten().collect()
    }

    /// The join command with a new token.
    pub(crate) fn token(&self, more: &[&str]) -> Vec<String> {
        let root = self.home(1).display().to_string();
        let mut command = self.okapifs(1);
        command.args(["token", "new", "--role", "node", "--cluster", &root]).args(more);
        vec!["join".to_owned(), self.host(1), success(&mut command).trim().to_owned()]
    }

    /// The next machine joins by that command, and runs what it says. Gives what it said before.
    pub(crate) fn join(&mut self, command: &[String], more: &[&str]) -> String {
        self.join_as(self.agents.len() + 1, command, more)
    }

    /// The same for a machine that may have been a member before.
    pub(crate) fn join_as(&mut self, number: usize, command: &[String], more: &[&str]) -> String {
        let (home, host) = (self.home(number), self.host(number));
        let mut join = self.okapifs(number);
        join.args(command).arg("--dir").arg(&home).args(["--listen", &host]);
        let said = success(join.args(["--name", &format!("host{number}")]).args(more));
        let next = format!("next: okapifs agent {}", home.display());
        assert!(said.lines().any(|line| line == next), "{said}");
        self.start(number);
        said
    }

    /// Starts the agent of a machine.
    pub(crate) fn start(&mut self, number: usize) {
        let home = self.home(number);
        fs::create_dir_all(home.join("logs")).expect("made");
        let log = File::options().create(true).append(true).open(home.join("logs/agent.log"));
        let mut command = self.okapifs(number);
        command.arg("agent").arg(&home).stderr(log.expect("opened"));
        command.env("OKAPIFS_MONITOR_REPLACE_AFTER_S", self.replace_after_s.to_string());
        let agent = command.spawn().expect("the program can be run");
        self.agents.resize_with(self.agents.len().max(number), || None);
        self.agents[number - 1] = Some(agent);
    }

    /// Restarts only the agent of a machine, as `systemctl restart okapifs-agent` does.
    pub(crate) fn restart_agent(&mut self, number: usize) {
        let mut agent = self.agents[number - 1].take().expect("it was started");
        send(agent.id(), libc::SIGTERM);
        agent.wait().expect("it ends");
        self.start(number);
        let pid = self.agents[number - 1].as_ref().map(Child::id);
        wait_for("the agent is ready", SLOW, || {
            let file = fs::read(self.home(number).join("run/agent.json")).ok()?;
            (serde_json::from_slice::<Value>(&file).ok()?["pid"] == pid?).then_some(())
        });
    }

    /// Pulls the plug of a machine.
    pub(crate) fn kill(&mut self, number: usize) {
        let home = self.home(number);
        let mountpoint = self.mountpoint(number);
        let processes = || [pids_of(&home), keepers_in(&mountpoint)].concat();
        kill_all(processes);
        if let Some(mut agent) = self.agents[number - 1].take() {
            agent.kill().expect("it runs or has ended");
            agent.wait().expect("it ends");
        }
        // What the agent has started meanwhile, too.
        kill_all(processes);
        abort_mounts_in(&mountpoint);
    }

    /// Mounts the cluster on a machine, until its plug is pulled.
    pub(crate) fn mount(&self, number: usize) -> PathBuf {
        need_fuse();
        let (home, mountpoint) = (self.home(number), self.mountpoint(number));
        fs::create_dir_all(&mountpoint).expect("made");
        let options = format!(
            "config={},run_dir={}",
            home.join("client").display(),
            home.join("run").display()
        );
        let mut command = self.okapifs(number);
        command
            .args(["mount", &format!("{}:/", self.host(number))])
            .arg(&mountpoint)
            .args(["-o", &options]);
        success(command.arg("--ready").arg(home.join("run/mount-test.json")));
        mountpoint
    }

    pub(crate) fn mountpoint(&self, number: usize) -> PathBuf {
        self.scratch().join(format!("mnt{number}"))
    }

    /// Runs a command on a machine, and returns its output. The command must succeed.
    pub(crate) fn have_done(&self, number: usize, words: &[&str]) -> String {
        let (is_done, said) = self.run(number, words);
        assert!(is_done, "{words:?}: {said}");
        said
    }

    /// Runs a mirror on a machine, as soon as no scheduled run is in the way.
    pub(crate) fn mirror(&self, number: usize, source: &Path, copy: &Path, flags: &[&str]) {
        let [source, copy] = [source, copy].map(|path| path.to_str().expect("UTF-8"));
        wait_until("the mirror runs", SLOW, || {
            let (is_done, said) = self.run(number, &[&["mirror", source, copy], flags].concat());
            assert!(is_done || said.contains("another run"), "{said}");
            if is_done { Ok(()) } else { Err(said) }
        });
    }

    /// Waits until `okapifs status` on a machine says something, and returns all that it said.
    pub(crate) fn wait_until_said(&self, number: usize, words: &str) -> String {
        wait_until(&format!("status says {words:?}"), SLOW, || {
            let (_, said) = self.run(number, &["status"]);
            if said.contains(words) { Ok(said) } else { Err(said) }
        })
    }

    /// `okapifs status --json` on a machine.
    pub(crate) fn status(&self, number: usize) -> Option<Value> {
        serde_json::from_slice(&self.output(number, &["status", "--json"]).stdout).ok()
    }

    /// Runs a command on a machine, without a terminal.
    pub(crate) fn output(&self, number: usize, words: &[&str]) -> Output {
        let mut command = self.okapifs(number);
        command.args(words).arg("--cluster").arg(self.home(number));
        command.output().expect("the program can be run")
    }

    /// Like [`Self::output`], but returns the command's success and all that it printed.
    pub(crate) fn run(&self, number: usize, words: &[&str]) -> (bool, String) {
        let output = self.output(number, words);
        (output.status.success(), text(&output))
    }

    /// Waits until exactly these monitors vote and answer, and this many servers are up, as a
    /// machine sees it.
    pub(crate) fn wait_for(&self, seen_by: usize, monitors: &[&str], servers: usize) {
        let what = format!("monitors {monitors:?} and {servers} servers, seen by {seen_by}");
        let is_met = |status: &Value| {
            let mut names: Vec<&str> = Vec::new();
            for monitor in status["monitors"].as_array()? {
                let votes = monitor["role"] == "leader" || monitor["role"] == "follower";
                if !votes || monitor["state"] != "up" {
                    return None;
                }
                names.push(monitor["name"].as_str()?);
            }
            names.sort_unstable();
            let up = status["servers"].as_array()?.iter().filter(|server| server["state"] == "up");
            (names == monitors && up.count() == servers).then_some(())
        };
        wait_until(&what, SLOW, || {
            let status = self.status(seen_by).unwrap_or_default();
            is_met(&status).ok_or(status)
        });
    }

    /// Waits until the file of a server names the monitors of these machines.
    pub(crate) fn wait_until_known(&self, server: &str, monitors: &[usize]) {
        let file = self.dir.path().join(server).join("server.toml");
        wait_for("the addresses of the monitors are kept", SLOW, || {
            let known = fs::read_to_string(&file).expect("it is there");
            let is_known = |number: &usize| known.contains(&format!("{}:7001", self.host(*number)));
            monitors.iter().all(is_known).then_some(())
        });
    }

    pub(crate) fn has_monitor(&self, number: usize) -> bool {
        self.home(number).join(format!("monitor-host{number}/monitor.toml")).exists()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for number in 1..=self.agents.len() {
            if std::thread::panicking() {
                print_logs(&self.home(number));
            }
            self.kill(number);
        }
        // A node on a dead disk has no run files that name its processes.
        kill_all(|| pids_in(self.scratch()));
    }
}
