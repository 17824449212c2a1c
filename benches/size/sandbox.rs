//! Runs the benchmark in namespaces of its own, so that it leaves nothing behind.
//!
//! When the first process of a PID namespace ends, the kernel kills all others. Their mounts
//! disappear with them, which frees the loop devices. So however the benchmark ends, the process
//! outside has only a directory and a cgroup to remove.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::signal::unix::{SignalKind, signal};

use crate::common::waits;

/// The sandbox's first process. It is a shell, because it must also reap orphaned daemons.
const INIT: &str = r#"
    ip link set lo up && mount -t tmpfs tmpfs /run || exit
    [ -z "$OKAPIFS_BENCH_CGROUP" ] || echo 0 > "$OKAPIFS_BENCH_CGROUP/cgroup.procs" || exit
    "$@"
    exit
"#;
const CGROUP: &str = "OKAPIFS_BENCH_CGROUP";

/// Runs this program again in a sandbox below `parent`, and cleans up after it.
pub(crate) fn run(parent: &Path, needs_cgroup: bool) -> anyhow::Result<ExitCode> {
    ensure!(rustix::process::geteuid().is_root(), "this benchmark mounts disks: run it as root");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let dir =
        tempfile::Builder::new().prefix("okapifs-size-").tempdir_in(parent.canonicalize()?)?;
    let cgroup = needs_cgroup.then(create_cgroup).transpose()?;
    let mut command = Command::new("unshare");
    command.args(["--pid", "--net", "--mount-proc", "--kill-child", "sh", "-c", INIT, "sh"]);
    command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    command.arg("--inside").arg(dir.path()).envs(cgroup.iter().map(|path| (CGROUP, path)));
    command.env("TMPDIR", dir.path());
    // Ctrl-C reaches only this process, which then ends the whole sandbox at once.
    command.process_group(0);
    let code = runtime.block_on(supervise(command));
    // Killed processes take a moment to leave.
    if let Some(path) = &cgroup {
        waits::until(&format!("{path:?} can be removed"), || Ok(fs::remove_dir(path).is_ok()))?;
    }
    let path = dir.keep();
    waits::until(&format!("{path:?} can be removed"), || Ok(fs::remove_dir_all(&path).is_ok()))?;
    code
}

/// Returns the blkio cgroup that contains all processes of the sandbox.
pub(crate) fn cgroup() -> anyhow::Result<PathBuf> {
    std::env::var_os(CGROUP).map(PathBuf::from).context("the sandbox has no cgroup")
}

/// Returns all processes that the benchmark has started, including those without a run file.
pub(crate) fn descendants() -> anyhow::Result<Vec<u32>> {
    let all = fs::read_to_string(cgroup()?.join("cgroup.procs"))?;
    let mut pids: Vec<u32> = all.lines().map(str::parse).collect::<Result<_, _>>()?;
    pids.retain(|pid| *pid > 1 && *pid != std::process::id());
    Ok(pids)
}

async fn supervise(mut command: Command) -> anyhow::Result<ExitCode> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut child = command.spawn().context("unshare cannot be run: install util-linux")?;
    tokio::select! {
        code = exit_code(&mut child) => return code,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    child.kill()?;
    child.wait()?;
    Ok(ExitCode::FAILURE)
}

async fn exit_code(child: &mut Child) -> anyhow::Result<ExitCode> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(ExitCode::from(u8::from(!status.success())));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Creates a cgroup below this process's own, so that the caller's limits still apply.
fn create_cgroup() -> anyhow::Result<PathBuf> {
    let all = fs::read_to_string("/proc/self/cgroup")?;
    let own = all.lines().find_map(|line| Some(line.split_once(":blkio:")?.1));
    let own =
        own.context("there is no blkio controller of cgroups v1: add --skip throttled,upgrade")?;
    let path = format!("/sys/fs/cgroup/blkio{own}/okapifs-size-{}", std::process::id());
    fs::create_dir(&path).with_context(|| format!("{path} cannot be created"))?;
    Ok(path.into())
}
