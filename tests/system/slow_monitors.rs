//! Tests of `up` while a monitor opens its store slowly, or not at all.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::runner::tests;
use crate::common::tools::with_fake_clock;
use crate::common::{stays, wait_for};

tests![
    up_waits_for_a_monitor_that_loads_slowly,
    up_waits_for_a_slow_monitor_to_renew_expired_certificates,
    up_continues_without_one_stuck_monitor_of_three,
];

const SOON: Duration = Duration::from_secs(120);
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
    assert!(said.contains("monitor-1 is loading metadata: "), "{said}");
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
