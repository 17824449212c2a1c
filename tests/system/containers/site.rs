//! Three hosts from `tests/engines`. Host 1 runs the cluster, and the other two run containers.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use tempfile::TempDir;

use crate::common::cluster::{OKAPIFS, need_fuse, success, text};
use crate::common::runner::skip;
use crate::common::wait_until;

pub(super) const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");
/// An image with busybox and SQLite.
pub(super) const TOOLS: &str = "localhost/tools:latest";
pub(super) const PATIENCE: Duration = Duration::from_secs(180);

pub(super) struct Site(TempDir);

impl Site {
    pub(super) fn new() -> Self {
        need_fuse();
        let check = Command::new(format!("{CHECKOUT}/tests/engines/install"))
            .arg("--check")
            .output()
            .expect("it runs");
        if !check.status.success() {
            skip(text(&check).trim());
        }
        let site =
            Self(tempfile::Builder::new().prefix("okapifs-").tempdir_in("/tmp").expect("made"));
        success(Command::new("strip").arg(OKAPIFS).arg("-o").arg(site.path().join("okapifs")));
        for host in 1..=3 {
            site.script(&format!("host boot {host}"));
            site.run(host, "ln -s $PWD/okapifs /usr/local/bin");
        }
        site.start_cluster();
        site
    }

    /// The working directory of all commands, which the hosts share.
    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(super) fn start_cluster(&self) {
        self.run(1, "okapifs up /var/lib/okapifs --listen 10.77.0.1 --servers 3 --mount /mnt/okapi --detach");
    }

    pub(super) fn start_plugin(&self, host: u8) {
        self.run(host, "rm -f /run/docker/plugins/okapifs.sock");
        self.script(&format!("host spawn {host} plugin okapifs plugin"));
        self.eventually(host, "test -S /run/docker/plugins/okapifs.sock");
    }

    /// Runs a script of `tests/engines` on this site.
    pub(super) fn script(&self, line: &str) {
        success(&mut self.command(line));
    }

    /// Runs a shell command on a host, and returns its output.
    #[track_caller]
    pub(super) fn run(&self, host: u8, line: &str) -> String {
        let output = self.output(host, line);
        assert!(output.status.success(), "host{host}# {line}\n{}", text(&output));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    #[track_caller]
    pub(super) fn fails(&self, host: u8, line: &str, words: &str) {
        let output = self.output(host, line);
        assert!(
            !output.status.success() && text(&output).contains(words),
            "host{host}# {line}\n{}",
            text(&output)
        );
    }

    pub(super) fn eventually(&self, host: u8, line: &str) {
        wait_until(line, PATIENCE, || {
            let output = self.output(host, line);
            output.status.success().then_some(()).ok_or_else(|| text(&output))
        });
    }

    /// Kills a daemon that a script has started, and waits for its end.
    pub(super) fn kill(&self, host: u8, name: &str) {
        self.run(host, &format!("kill -9 $(cat /run/{name}.pid)"));
        self.eventually(host, &format!("test ! -e /proc/$(cat /run/{name}.pid)"));
    }

    pub(super) fn mount_pid(&self, host: u8) -> String {
        self.run(host, r#"grep -oP '"pid":\K\d+' /run/okapifs-*/mount.json"#)
    }

    /// Waits until `cause`, which gets the mount's process ID, has replaced that process.
    pub(super) fn replace_mount(&self, host: u8, cause: impl FnOnce(&str)) {
        let old = self.mount_pid(host);
        cause(&old);
        wait_until("a new mount process", PATIENCE, || {
            (self.mount_pid(host) != old).then_some(()).ok_or("")
        });
    }

    pub(super) fn kill_mount(&self, host: u8) {
        self.replace_mount(host, |pid| drop(self.run(host, &format!("kill -9 {pid}"))));
    }

    pub(super) fn kill_mount_and_keeper(&self, host: u8) {
        self.replace_mount(host, |pid| {
            self.run(host, &format!("both=\"{pid} $(pgrep -f '^okapifs mount-guard')\"; kill -STOP $both; kill -9 $both"));
        });
    }

    pub(super) fn wait_until_servers_hold_less_than(&self, bytes: u64) {
        wait_until("the space is free", PATIENCE, || {
            let status: serde_json::Value =
                serde_json::from_slice(&self.output(1, "okapifs status --json").stdout)
                    .expect("JSON");
            let used: u64 = status["servers"]
                .as_array()
                .expect("a list")
                .iter()
                .map(|it| it["used_bytes"].as_u64().expect("a number"))
                .sum();
            (used < bytes).then_some(()).ok_or(used)
        });
    }

    /// Runs the commands of a page of the manual, and returns the output of the last.
    pub(super) fn follow(&self, engine: &str) -> String {
        let (page, skipped) = match engine {
            "docker" => ("docker", Some("Podman")),
            "podman" => ("docker", Some("Docker")),
            page => (page, None),
        };
        let page = fs::read_to_string(format!("{CHECKOUT}/docs/{page}.md")).expect("read");
        let page = String::from_iter(page.split("\n## ").filter(|it| it.lines().next() != skipped));
        let mut commands: Vec<(&[u8], String)> = Vec::new();
        for line in page.split("```\n").skip(1).step_by(2).flat_map(str::lines) {
            match line.split_once("# ") {
                Some(("host1", command)) => commands.push((&[1], command.to_owned())),
                Some(("host2", command)) => commands.push((&[2], command.to_owned())),
                Some(("host3", command)) => commands.push((&[3], command.to_owned())),
                Some(("both", command)) => commands.push((&[2, 3], command.to_owned())),
                _ => commands
                    .last_mut()
                    .expect("a block begins with a prompt")
                    .1
                    .extend(["\n", line]),
            }
        }
        let mut output = String::new();
        for (hosts, command) in commands {
            for &host in hosts {
                match command.as_str() {
                    // The hosts have no systemd. `tests/installed` tests the units.
                    "systemctl enable --now okapifs-plugin.socket" => self.start_plugin(host),
                    command => output = self.run(host, command),
                }
            }
        }
        output
    }

    fn output(&self, host: u8, line: &str) -> Output {
        self.command(&format!("host run {host} timeout -k 5 240 bash -ec"))
            .arg(line)
            .output()
            .expect("it runs")
    }

    fn command(&self, line: &str) -> Command {
        let (script, arguments) = line.split_once(' ').expect("a script with arguments");
        let mut command = Command::new(format!("{CHECKOUT}/tests/engines/{script}"));
        command.arg(self.path()).args(arguments.split(' ')).current_dir(self.path());
        command
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = "tail -n 20 /var/log/{plugin,csi}.log /run/okapifs/*.log /var/log/pods/*/*/*.log 2> /dev/null";
            let events = "test -e $KUBECONFIG; kubectl events -A --types Warning";
            for (host, line) in [(1, events), (2, logs), (3, logs)] {
                println!("--- host{host}\n{}", text(&self.output(host, line)));
            }
        }
        let destroyed = self.command("host destroy").status().expect("it runs");
        assert!(destroyed.success() || std::thread::panicking(), "the hosts did not stop");
    }
}
