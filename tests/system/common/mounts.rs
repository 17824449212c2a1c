//! Working on mounts, and counting what they send.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::cluster::{Cluster, success};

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
