//! Restarts this machine's processes one at a time after a new binary was installed.
//!
//! A restarted server scans its disk, which can take hours, and the cluster can spare no other
//! member until then. After an election, all servers list their shards, which takes minutes. An
//! upgrade waits for as long as this work advances.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};

use super::invalid_files::invalid_files;
use super::{old_cluster, systemd, units};
use okapifs_agent::processes::{Running, in_own_session};
use okapifs_agent::stages::Role;
use okapifs_config::find;
use okapifs_config::node_dir::{AGENT, NodeDir};
use okapifs_fuse::{MountEntry, refused_export};
use okapifs_protocol::types::{MonitorRole, Program, ServerState};
use okapifs_protocol::wire::admin::{NFS_LEASES, Status, counted};
use okapifs_runtime::system::proc;
use okapifs_runtime::task;
use okapifs_text::print;
use okapifs_tools::admin::agent_link::AgentLink;
use okapifs_tools::admin::{Admin, block_on, summary};

/// How long a process may take to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the cluster if it does not advance.
const WELL_TIMEOUT: Duration = Duration::from_secs(300);
/// The status does not show how far a listing is, so the wait for one grows by this much with each
/// stripe. A server has at most one shard of a stripe, and lists it in a small part of this time.
const LISTING_TIME_PER_STRIPE: Duration = Duration::from_millis(1);
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// A shorter wait for a scan is not worth a message or a background process.
const SHORT_SCAN: Duration = Duration::from_secs(10);
/// The upgrades of several machines may wait for the same scan. They go on this far apart, so that
/// each sees the restart of the one before it.
const TURN: Duration = Duration::from_secs(10);

/// The behaviour of an upgrade that has to wait for a long scan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnScan {
    Wait,
    Detach,
}

/// The outcome of a look at the cluster.
enum Cluster {
    /// It can spare a member. This many outdated servers are ahead of the unit in the queue.
    Well { ahead: u32 },
    /// Servers are scanning or listing their shards. `work` must change within `timeout`.
    Busy { work: String, timeout: Duration },
}

/// Restarts the outdated processes of the node in `dir`, and replaces all outdated mounts.
pub fn run(dir: &NodeDir, on_scan: OnScan) -> anyhow::Result<()> {
    // A machine that only mounts has no node, and one that has not joined has no configuration.
    if let Ok(cluster) = find::configured(&dir.client()).or_else(|_| find::cluster(None)) {
        old_cluster::refuse_if_running(&cluster)?;
    }
    let mounts = MountEntry::all()?.into_iter().filter(MountEntry::is_okapifs);
    if let Some(mountpoint) = refused_export(mounts.map(|mount| mount.mountpoint)) {
        bail!(
            "no process was restarted, because the new mount at {} would refuse the NFS server; {NFS_LEASES}. Then run `okapifs upgrade` again",
            mountpoint.display()
        );
    }
    if let Some(agent) = dir.process(AGENT) {
        if let Some((_, mistake)) = invalid_files(dir).first() {
            bail!("no process was restarted, because {mistake}. Then run `okapifs upgrade` again");
        }
        restart_agent(dir, &agent)?;
        if !block_on(restart_units(dir, on_scan))? {
            return detach(dir);
        }
    }
    let processes = fs::read_dir("/proc").context("/proc is not mounted")?.flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for pid in pids.filter(|pid| is_outdated(*pid) && is_mount(*pid)) {
        print::line(format_args!("the mount of process {pid} is being upgraded"));
        Running::unready(pid).signal(rustix::process::Signal::USR2)?;
    }
    if systemd::restart_plugin(is_outdated)? {
        print::line("restarted the volume plugin");
    }
    Ok(())
}

/// Leaves the rest of the upgrade to a new process.
fn detach(dir: &NodeDir) -> anyhow::Result<()> {
    let path = dir.log_file("upgrade");
    let start = || {
        let log = fs::File::options().create(true).append(true).open(&path)?;
        let mut command = Command::new(units::program()?);
        command.arg("upgrade").arg(dir.root()).current_dir("/");
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        in_own_session(&mut command);
        anyhow::Ok(command.spawn()?)
    };
    start().context("the upgrade cannot continue in the background: run `okapifs upgrade`")?;
    print::line(format_args!(
        "a server is scanning its disk, so the upgrade continues in the background: see `okapifs status` and {}",
        path.display()
    ));
    Ok(())
}

fn restart_agent(dir: &NodeDir, agent: &Running) -> anyhow::Result<()> {
    if !is_outdated(agent.pid) {
        return Ok(());
    }
    if systemd::stop(agent.pid)? {
        print::line("restarting the agent");
        return systemd::resume();
    }
    print::note(format_args!(
        "systemd does not run the agent: stop process {}, and run `okapifs agent {}` again",
        agent.pid,
        dir.root().display()
    ));
    Ok(())
}

/// Returns false if it has stopped at a long scan, so that the caller can detach.
async fn restart_units(dir: &NodeDir, on_scan: OnScan) -> anyhow::Result<bool> {
    let (mut units, mut is_queued) = (dir.running(), false);
    units.retain(|(unit, process)| unit.role != Role::Mount && is_outdated(process.pid));
    units.sort_by_key(|(unit, _)| unit.role);
    for (unit, process) in units {
        if matches!(unit.role, Role::Monitor | Role::Server)
            && !wait_until_spared(dir, &unit.name, on_scan, &mut is_queued).await?
        {
            return Ok(false);
        }
        print::line(format_args!("restarting {}", unit.name));
        let old = process.pid;
        task::blocking(move || process.stop(STOP_TIMEOUT)).await??;
        if let Some(agent) = AgentLink::connect(dir).await? {
            agent.refresh().await?;
        }
        let is_new = |new: Running| new.pid != old && !new.address.is_empty();
        until(&format!("{} is back", unit.name), async || {
            Ok(dir.process(&unit.name).is_some_and(is_new).then_some(()))
        })
        .await?;
    }
    Ok(true)
}

/// Waits until the cluster can spare a unit. Returns false if the caller should detach instead.
/// `is_queued` says that this upgrade has met a long scan, at which others may have lined up.
async fn wait_until_spared(
    dir: &NodeDir,
    name: &str,
    on_scan: OnScan,
    is_queued: &mut bool,
) -> anyhow::Result<bool> {
    let (what, line) = (format!("the cluster can spare {name}"), print::Status::default());
    let mut busy_since: Option<Instant> = None;
    let mut latest: (String, Instant) = (String::new(), Instant::now());
    loop {
        match until(&what, async || look(dir).await).await? {
            Cluster::Well { ahead } if *is_queued => {
                tokio::time::sleep(TURN * ahead).await;
                if let Ok(Some(Cluster::Well { .. })) = look(dir).await {
                    return Ok(true);
                }
            }
            Cluster::Well { .. } => return Ok(true),
            Cluster::Busy { work, timeout } => {
                if work != latest.0 {
                    latest = (work.clone(), Instant::now());
                } else if latest.1.elapsed() > timeout {
                    return Err(gave_up(&what, &format!(" ({work})")));
                }
                if busy_since.get_or_insert_with(Instant::now).elapsed() > SHORT_SCAN {
                    if on_scan == OnScan::Detach {
                        return Ok(false);
                    }
                    *is_queued = true;
                    line.show(format_args!("waiting until {what}: {work}"));
                }
                tokio::time::sleep(4 * LOOK_INTERVAL).await;
            }
        }
    }
}

/// Returns `None` if the cluster cannot lose one more member, and no scan or listing explains that.
/// Another machine may be upgrading at the same time.
async fn look(dir: &NodeDir) -> anyhow::Result<Option<Cluster>> {
    let admin = Admin::of_node(dir).await?;
    let status = admin.status().await?;
    let scans = Vec::from_iter(summary::scans(&status));
    if !scans.is_empty() {
        return Ok(Some(Cluster::Busy { work: scans.join("; "), timeout: WELL_TIMEOUT }));
    }
    let listing = |unsure: &[String]| Cluster::Busy {
        work: format!("the shards of {} are being listed", counted(unsure.len() as u64, "server")),
        timeout: listing_timeout(status.stripes.total),
    };
    // While several servers are listing, each question about losses reads all stripes.
    let mut unsure = admin.outlook(&[]).await?.unsure;
    unsure.retain(|name| status.servers.iter().any(|server| server.name == *name));
    if !unsure.is_empty() {
        return Ok(Some(listing(&unsure)));
    }
    let losses = admin.losses(&[]).await?;
    if !losses.unsure.is_empty() {
        return Ok(Some(listing(&losses.unsure)));
    }
    let are_all_up = status.monitors.iter().all(|monitor| monitor.state == ServerState::Up);
    // A voter may answer, and yet be too far behind to commit anything.
    let voters = status.monitors.iter().filter(|monitor| monitor.role != MonitorRole::Learner);
    let has_spare_vote = voters.count() < 3 || admin.outlook(&[]).await?.monitors_to_spare > 0;
    let is_well = are_all_up && has_spare_vote && losses.at_risk + losses.unreadable == 0;
    Ok(is_well.then(|| Cluster::Well { ahead: outdated_ahead(&status) }))
}

fn listing_timeout(stripes: u64) -> Duration {
    WELL_TIMEOUT + LISTING_TIME_PER_STRIPE * u32::try_from(stripes).unwrap_or(u32::MAX)
}

/// Counts the outdated servers of other machines that precede the first one of this machine.
fn outdated_ahead(status: &Status) -> u32 {
    let outdated = status.servers.iter().filter(|server| server.program != Program::this());
    outdated.take_while(|server| server.pid.is_none()).count() as u32
}

async fn until<T>(
    what: &str,
    is_so: impl AsyncFn() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let (since, mut is_said) = (Instant::now(), false);
    loop {
        let why = match is_so().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => String::new(),
            Err(error) => format!(" ({error:#})"),
        };
        if since.elapsed() > WELL_TIMEOUT {
            return Err(gave_up(what, &why));
        }
        if since.elapsed() > STOP_TIMEOUT / 3 && !std::mem::replace(&mut is_said, true) {
            print::line(format_args!("waiting until {what}{why}"));
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

fn gave_up(what: &str, why: &str) -> anyhow::Error {
    anyhow!(
        "gave up waiting until {what}{why}: see `okapifs status`, then run `okapifs upgrade` again"
    )
}

/// Returns true if this binary has replaced the one that the process runs.
fn is_outdated(pid: u32) -> bool {
    let file = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let runs = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let place = runs.to_str().and_then(|runs| runs.strip_suffix(" (deleted)"));
    let lies_there = place.and_then(|place| file(Path::new(place)));
    lies_there.is_some() && lies_there == file(Path::new("/proc/self/exe"))
}

/// Returns true if the process catches SIGUSR2. Only mounts do, and only once they are ready.
fn is_mount(pid: u32) -> bool {
    proc::status(pid).is_some_and(|status| status.sigcgt & proc::signal_bit(libc::SIGUSR2) != 0)
}
