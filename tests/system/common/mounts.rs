//! Helpers for working on mounts and counting the messages that they send.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use super::cluster::{Cluster, OKAPIFS, success};

/// A cluster and its two mounts.
pub(crate) fn two_mounts() -> (Cluster, PathBuf, PathBuf) {
    let mut cluster = Cluster::new(3, 2, 1);
    let (one, two) = (cluster.mnt(), cluster.add_mount());
    (cluster, one, two)
}

/// Messages that a mount has sent to anybody, but for those by which its session lives.
pub(crate) fn messages(mount: &Path) -> u64 {
    count(mount, "monitor_calls ") + count(mount, "server_calls ")
}

pub(crate) fn count(mount: &Path, name: &str) -> u64 {
    let stats = xattr(mount, "user.okapifs.stats");
    let line = stats.lines().find_map(|line| line.strip_prefix(name));
    line.expect("it is counted").trim().parse().expect("a number")
}

pub(crate) fn xattr(path: &Path, name: &str) -> String {
    success(
        Command::new("getfattr").args(["--only-values", "--absolute-names", "-n", name]).arg(path),
    )
}

pub(crate) fn shell(dir: &Path, line: &str) -> String {
    success(Command::new("sh").arg("-c").arg(line).current_dir(dir))
}

/// Starts a script with pipes for its input and output.
pub(crate) fn spawn(dir: &Path, script: &str) -> Child {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh can be run")
}

pub(crate) fn read_line(child: &mut Child) -> String {
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut line).expect("read");
    line
}

/// Closes the input of a script, and returns the rest of its output.
pub(crate) fn finish(child: Child) -> String {
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Runs a shell line as a user with these groups, the first one primary. `okapifs` is a command in
/// it.
pub(crate) fn shell_as(user: u32, groups: &[u32], dir: &Path, line: &str) -> Output {
    // The user may be unable to reach the directory of the build.
    let line = format!("okapifs() {{ /proc/self/fd/0 \"$@\"; }}; {line}");
    let all: Vec<String> = groups.iter().map(u32::to_string).collect();
    let ids = [
        format!("--reuid={user}"),
        format!("--regid={}", all[0]),
        format!("--groups={}", all.join(",")),
    ];
    let mut command = Command::new("setpriv");
    command.args(ids).args(["sh", "-ec", &line]).current_dir(dir).env_remove("OKAPIFS_CLUSTER");
    command.stdin(File::open(OKAPIFS).expect("the program")).output().expect("setpriv runs")
}
