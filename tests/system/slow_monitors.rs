//! Tests of `up` while a monitor starts slowly, or not at all, and of a monitor behind a slow link.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::fs::{XattrFlags, setxattr};

use crate::common::cluster::{Cluster, OKAPIFS, send, success, text};
use crate::common::hosts::{Hosts, MONITORS};
use crate::common::runner::tests;
use crate::common::tools::{need, with_fake_clock};
use crate::common::{stays, wait_for};

tests![
    up_waits_for_a_monitor_that_loads_slowly: Waits,
    up_waits_for_a_slow_monitor_to_renew_expired_certificates: Waits,
    up_continues_without_one_stuck_monitor_of_three: Waits,
    up_continues_without_a_learner_that_does_not_catch_up,
    up_gives_up_on_a_stuck_monitor_and_quotes_its_log: Waits,
    up_names_the_mistake_that_keeps_a_hung_monitor_from_restarting: Waits,
    up_names_the_mistake_of_a_hung_server_or_agent: Waits,
    a_monitor_catches_up_over_a_slow_link: Waits,
];

const SOON: Duration = Duration::from_secs(120);
/// A learner that lacks this many log entries gets no vote.
const LAG: u64 = 500;
/// Longer than `up` waits for a node that makes no progress, including its last request.
const LOAD_TIME: Duration = Duration::from_secs(65);

/// A run of `up` in which monitor-1 reads the first file of its store from a pipe.
struct HeldStart {
    up: Child,
    pipe: File,
    content: Vec<u8>,
}

impl HeldStart {
    fn new(cluster: &Cluster, mut program: Command) -> Self {
        fs::write(cluster.mnt().join("file"), "content").expect("written");
        cluster.down();
        let path = cluster.root().join("monitor-1/store/current");
        let saved = cluster.scratch().join("current");
        fs::rename(&path, &saved).expect("renamed");
        success(Command::new("mkfifo").arg(&path));
        program.args(["up", "--detach"]).arg(cluster.root());
        let up = program.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("started");
        let _probe = wait_for("the monitor opens its store", SOON, || {
            File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&path).ok()
        });
        let pipe = File::options().write(true).open(&path).expect("opened");
        fs::rename(&saved, &path).expect("renamed");
        Self { up, pipe, content: fs::read(path).expect("read") }
    }

    /// Lets the monitor finish its start. Returns the exit code and the output of `up`.
    fn release(mut self) -> (Option<i32>, String) {
        self.pipe.write_all(&self.content).expect("the monitor is still reading");
        drop(self.pipe);
        wait_for("`up` ends", SOON, || self.up.try_wait().expect("waited"));
        let output = self.up.wait_with_output().expect("ended");
        (output.status.code(), text(&output))
    }
}

fn assert_up_waits(program: Command) {
    let cluster = Cluster::supervised(3, 2, 1);
    let mut start = HeldStart::new(&cluster, program);
    // The monitor ignores white space in this file.
    stays("the monitor reads", LOAD_TIME, || start.pipe.write_all(&[b' '; 32 << 10]).is_ok());
    let (code, said) = start.release();
    assert_eq!(code, Some(0), "{said}");
    assert!(said.contains("monitor-1 is starting: "), "{said}");
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("read"), "content");
}

fn up_waits_for_a_monitor_that_loads_slowly() {
    assert_up_waits(Command::new(OKAPIFS));
}

fn up_waits_for_a_slow_monitor_to_renew_expired_certificates() {
    let mut program = with_fake_clock(OKAPIFS);
    program.env("FAKETIME", "+62d");
    assert_up_waits(program);
}

fn up_continues_without_one_stuck_monitor_of_three() {
    let cluster = Cluster::of_monitors(3);
    let mut start = HeldStart::new(&cluster, Command::new(OKAPIFS));
    wait_for("`up` ends", SOON, || start.up.try_wait().expect("waited"));
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("read"), "content");
    let (code, said) = start.release();
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("monitor-1 is still starting"), "{said}");
    cluster.wait_healthy();
}

fn up_gives_up_on_a_stuck_monitor_and_quotes_its_log() {
    let cluster = Cluster::supervised(3, 2, 1);
    let mut start = HeldStart::new(&cluster, Command::new(OKAPIFS));
    wait_for("`up` ends", SOON, || start.up.try_wait().expect("waited"));
    let output = start.up.wait_with_output().expect("ended");
    let said = text(&output);
    assert_eq!(output.status.code(), Some(1), "{said}");
    let log = fs::read_to_string(cluster.root().join("logs/monitor-1.log")).expect("read");
    assert!(said.contains(log.lines().last().expect("a line")), "{said}");
    assert!(said.contains("monitor-1 did not exit within 5 s and was killed"), "{said}");
    cluster.up();
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("read"), "content");
}

fn up_names_the_mistake_that_keeps_a_hung_monitor_from_restarting() {
    let cluster = Cluster::supervised(3, 2, 1);
    let path = cluster.root().join("monitor-1/monitor.toml");
    let settings = fs::read_to_string(&path).expect("read");
    send(cluster.unit_pid("monitor-1"), libc::SIGSTOP);
    fs::write(&path, format!("{settings}mistake = =\n")).expect("written");
    let said = text(&cluster.okapifs(&["up", &cluster.root().to_string_lossy(), "--detach"]));
    fs::write(&path, settings).expect("written");
    cluster.up();
    assert!(said.contains("monitor-1 does not work") && said.contains("monitor.toml"), "{said}");
}

fn up_names_the_mistake_of_a_hung_server_or_agent() {
    let cluster = Cluster::supervised(3, 2, 1);
    let server = ("server-1/server.toml", cluster.unit_pid("server-1"));
    for (file, pid) in [server, ("agent/agent.toml", cluster.agent_pid())] {
        let path = cluster.root().join(file);
        let settings = fs::read_to_string(&path).expect("read");
        send(pid, libc::SIGSTOP);
        fs::write(&path, format!("{settings}scrub_dys = 5\n")).expect("written");
        let output = cluster.okapifs(&["up", &cluster.root().to_string_lossy(), "--detach"]);
        fs::write(&path, settings).expect("written");
        send(pid, libc::SIGCONT);
        let said = text(&output);
        assert!(!output.status.success() && said.contains("scrub_dys"), "{file}: {said}");
    }
}

fn up_continues_without_a_learner_that_does_not_catch_up() {
    need(&["strace"]);
    let cluster = Cluster::new(3, 2, 1);
    cluster.have_done(&["monitor", "add"]);
    wait_for("the learner runs", SOON, || {
        (cluster.unit("monitor-2")["state"] == "up").then_some(())
    });
    let mut strace = Command::new("strace");
    strace.args(["-fqq", "-o", "/dev/null", "-e", "inject=fsync,fdatasync:delay_enter=300s", "-p"]);
    let mut strace =
        strace.arg(cluster.unit_pid("monitor-2").to_string()).spawn().expect("started");
    wait_for("the learner is far behind", SOON, || {
        for _ in 0..100 {
            let mut file = File::create(cluster.mnt().join("file")).expect("created");
            file.write_all(b"content").and_then(|()| file.sync_all()).expect("synced");
        }
        (cluster.status()["monitors"][1]["lag"].as_u64()? > LAG).then_some(())
    });
    // `up` stops processes only if it has started the agent.
    cluster.kill_agent();
    let root = cluster.root().display().to_string();
    let output = cluster.okapifs(&["up", &root, "--detach", "--no-restart", "--monitors", "3"]);
    strace.kill().and_then(|()| strace.wait()).expect("ended");
    let said = text(&output);
    assert_eq!(output.status.code(), Some(1), "{said}");
    let error = said.lines().find(|line| line.ends_with("all others work"));
    assert!(error.is_some_and(|line| line.contains("monitor-2 does not vote yet")), "{said}");
    cluster.wait_healthy();
}

fn a_monitor_catches_up_over_a_slow_link() {
    need(&["tc"]);
    let hosts = Hosts::start();
    let far = hosts.leader() % MONITORS + 1;
    hosts.net.cut(far);
    // These entries fill one message of the largest size, and part of a second.
    for round in 0..25 {
        setxattr(hosts.mnt(), "user.log", &[round; 60_000], XattrFlags::empty()).expect("set");
    }
    hosts.net.throttle(far, 1);
    hosts.net.heal();
    wait_for("the monitor has caught up", SOON, || {
        let monitor = &hosts.status()?["monitors"][far - 1];
        (monitor["state"] == "up" && monitor["lag"] == 0).then_some(())
    });
}
