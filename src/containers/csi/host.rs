//! Lets the node's mount outlive the driver's pod.
//!
//! When a pod is replaced, the runtime kills every process in its cgroup and removes its files. So
//! the mount runs in the node's namespaces and in a cgroup outside the pod, from a copy of the
//! program on the node's disk.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};
use rustix::thread::{ThreadNameSpaceType as Namespace, move_into_thread_name_spaces};

use okapifs_config::node_dir::make_dir;
use okapifs_protocol::wire::admin::listed;
use okapifs_runtime::system::files::{EXECUTABLE, write_atomic};

const CGROUPS: &str = "/sys/fs/cgroup";
const PRIVILEGES: &str = "the driver cannot reach its node: its pod needs hostPID and privileged";

/// Moves this process, which must have only one thread, into the namespaces of the node's init.
pub(super) fn enter() -> anyhow::Result<()> {
    ensure!(!getpid().is_init(), PRIVILEGES);
    let all = Namespace::MOUNT
        | Namespace::NETWORK
        | Namespace::CONTROL_GROUP
        | Namespace::HOST_NAME_AND_NIS_DOMAIN_NAME
        | Namespace::INTER_PROCESS_COMMUNICATION;
    pidfd_open(Pid::INIT, PidfdFlags::empty())
        .and_then(|init| move_into_thread_name_spaces(init.as_fd(), all))
        .context(PRIVILEGES)
}

/// Returns the first of these directories in which a program can be installed and run.
pub(super) fn executable_dir<'a>(dirs: &[&'a str]) -> anyhow::Result<&'a Path> {
    let is_fit = |dir: &&Path| {
        let unfit = StatVfsMountFlags::NOEXEC | StatVfsMountFlags::RDONLY;
        dir.ancestors()
            .find_map(|it| statvfs(it).ok())
            .is_some_and(|it| !it.f_flag.intersects(unfit))
    };
    dirs.iter().copied().map(Path::new).find(is_fit).with_context(|| {
        format!(
            "the mount cannot run on this node, because {} are mounted with noexec or read-only: allow execution in one of them",
            listed(dirs)
        )
    })
}

/// Copies this program to the node. An identical copy stays, because a new file upgrades the mount.
pub(super) fn install(path: &Path) -> anyhow::Result<()> {
    let program = fs::read("/proc/self/exe").context("/proc is not mounted")?;
    if !fs::read(path).is_ok_and(|installed| installed == program) {
        path.parent().map_or(Ok(()), |dir| make_dir(dir, 0o700))?;
        write_atomic(path, &program, EXECUTABLE)?;
    }
    Ok(())
}

/// Opens `cgroup.procs` of the mount's cgroup in each hierarchy. That is the root with cgroups v1.
/// With v2 it is a child, because a node that is itself a container allows no process in its root.
pub(super) fn cgroups() -> anyhow::Result<Vec<File>> {
    let is_hierarchy = |dir: &PathBuf| dir.join("cgroup.procs").exists();
    let mut roots: Vec<PathBuf> = vec![CGROUPS.into()];
    if !is_hierarchy(&roots[0]) {
        let entries = fs::read_dir(CGROUPS).with_context(|| format!("{CGROUPS} cannot be read"))?;
        roots = entries.flatten().map(|entry| entry.path()).filter(is_hierarchy).collect();
    }
    let open = |mut group: PathBuf| {
        if group.join("cgroup.controllers").exists() {
            group.push("okapifs");
            make_dir(&group, 0o755)?;
        }
        File::options()
            .write(true)
            .open(group.join("cgroup.procs"))
            .with_context(|| format!("the mount cannot join the cgroup {}", group.display()))
    };
    roots.into_iter().map(open).collect()
}
