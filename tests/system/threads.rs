//! Tests that a server that cannot start threads does not stay up while it is unable to serve
//! reads.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{Cluster, success};
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

/// Limits on processes do not apply to root.
const NOBODY: u32 = 65_534;

tests![a_server_without_threads_is_restarted];

fn a_server_without_threads_is_restarted() {
    need(&["prlimit"]);
    let cluster = Cluster::installed(3, 2, 1);
    fs::write(cluster.mnt().join("file"), vec![7; 3 << 20]).expect("written");
    cluster.sync();
    cluster.down();
    fs::remove_file(cluster.root().join("mounts.toml")).expect("only root can mount");
    fs::set_permissions(cluster.scratch(), fs::Permissions::from_mode(0o755)).expect("changed");
    success(Command::new("chown").args(["-R", &NOBODY.to_string()]).arg(cluster.root()));
    let mut up = Command::new(cluster.scratch().join("okapifs"));
    success(up.uid(NOBODY).gid(NOBODY).arg("up").arg(cluster.root()).arg("--detach"));
    cluster.wait_healthy();

    let limited = cluster.server_pid("server-1");
    let mut limit = Command::new("prlimit");
    success(limit.uid(NOBODY).gid(NOBODY).args(["--nproc=1:", "--pid", &limited.to_string()]));
    wait_for("every block can be read again", Duration::from_secs(60), || {
        let is_whole = cluster.okapifs(&["check", "--data"]).status.success();
        (is_whole && cluster.server_pid("server-1") != limited).then_some(())
    });
}
