//! `okapifs up`: creates, starts and mounts a real cluster on this machine with one command.
//!
//! It combines steps that can also be done by hand. `init` creates any missing directories, and an
//! agent runs each role as a separate process that talks to the others over TCP. With `--detach`
//! the agent is a separate process too; otherwise it runs in this one. If an agent is already
//! running, it is asked to pick up the additions. In each case, startup is complete when all
//! processes are ready.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::options::Restarts;
use crate::admin::agent_link::AgentLink;
use crate::admin::quorum::LocalMonitors;
use crate::admin::{self, Admin, tokens};
use crate::agent::daemon::asked_to_end;
use crate::agent::stages::{Role, Unit};
use crate::config::address::leads_to;
use crate::config::node_dir::{self, AGENT, NodeDir, make_dir, mount_unit};
use crate::config::{AgentFile, ClusterFile, ConfigFile, MountEntry, MountsFile, find};
use crate::env::system::ReservedPort;
use crate::fuse;
use crate::gui::links;
use crate::node::listen::{self, Stopped, Target};
use crate::node::ports::{self, ANY_PORT};
use crate::node::{agent, create, new_server, stop, systemd, units};
use crate::text::print;
use crate::types::{MonitorRole, ServerState, Width, limits};
use crate::wire::admin::{MonitorStatus, Outlook, Status};
use crate::wire::agent::{UnitState, UnitStatus};
use crate::wire::machines::Machine;

/// How long everything may take until it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
/// How long servers that are up may take to say what they have before it is reported that they have not.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);
/// How often it is looked at meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// What the monitors are as long as nobody says otherwise.
const MONITOR_COUNTS: [&str; 3] = ["1", "3", "5"];

/// Create, start and mount a cluster on this machine.
///
/// The first run creates the cluster in DIR. Later runs start any processes that are not running.
/// From then on, processes that die or hang are restarted.
///
/// The command runs until Ctrl-C, which unmounts and shuts everything down cleanly. With `--detach`
/// it returns instead, and `okapifs down DIR` stops the cluster.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The directory for all of the cluster's data and configuration.
    dir: PathBuf,

    /// Add a mountpoint, which is remembered for later runs and created if it does not exist. Can
    /// be repeated.
    #[arg(long, value_name = "MNT")]
    mount: Vec<PathBuf>,

    /// Number of storage servers [default: 3 for a new cluster, otherwise unchanged].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    servers: Option<u32>,

    /// Data shards per stripe [default: 2].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(limits::DATA_SHARDS_MAX)))]
    data: Option<u8>,

    /// Parity shards per stripe: the number of servers that can fail without data loss [default:
    /// 1].
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=i64::from(limits::PARITY_SHARDS_MAX)))]
    parity: Option<u8>,

    /// Number of monitors [default: 1 for a new cluster, otherwise unchanged].
    #[arg(long, value_parser = MONITOR_COUNTS)]
    monitors: Option<String>,

    /// Let other machines join the cluster. Give the address or host name at which they reach this
    /// machine, and the first port to use [default port: 7001]. A running cluster is restarted on
    /// that address. Prints the command that joins the next machine.
    #[arg(long, value_name = "HOST[:PORT]")]
    listen: Option<String>,

    /// Run in the background, and return once the cluster is ready.
    #[arg(long)]
    detach: bool,

    #[command(flatten)]
    restarts: Restarts,
}

/// Who runs the processes.
enum Supervision {
    /// An agent that ran before.
    Found,
    /// An agent that was started for this, and goes on when this command is done.
    Started,
    /// This process, until it is told to end.
    Here { end: watch::Sender<bool>, agent: JoinHandle<anyhow::Result<()>> },
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let dir = NodeDir::new(&arguments.dir)?;
    let asked = arguments.listen.as_deref().map(Target::asked).transpose()?;
    let monitors = LocalMonitors::of(&dir);
    if monitors.none_is_left() {
        bail!("the cluster cannot start, because it has no monitor left. {}", monitors.advice());
    }
    let mountpoints = mountpoints(&dir, &arguments.mount)?;
    make_dir(dir.root(), 0o755)?;
    let lock = dir.lock()?;
    let Prepared { ports, stopped } = prepare(&dir, arguments, asked, &mountpoints)?;
    let before: Vec<Unit> = dir.running().into_iter().map(|(unit, _)| unit).collect();
    admin::block_on(async {
        let mut supervision = supervise(&dir, arguments, stopped).await?;
        let works = tokio::select! {
            works = wait_until_all_works(&dir) => works,
            error = supervision.failed() => Err(error),
            error = no_majority(&dir), if monitors.lack_majority() => Err(error),
            asked = asked_to_end() => asked.and_then(|()| Err(anyhow!("it was interrupted"))),
        };
        let broken: Vec<String> = match works {
            Ok(broken) => broken.into_iter().chain(mistyped(&dir)).collect(),
            Err(error) => {
                supervision.give_up(&dir, &before).await?;
                return Err(error);
            }
        };
        report(&dir, &supervision, arguments.listen.is_some()).await?;
        drop((ports, lock));
        let unseen = unseen(&dir)?;
        supervision.stay(&dir, &[broken, unseen].concat()).await
    })
}

/// The mountpoints as absolute paths, made where they are not there.
///
/// One where a mount of this cluster runs is not looked at: the mount would answer only when its monitor is
/// there, which may be what is to be started.
fn mountpoints(dir: &NodeDir, wanted: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    let before = dir.mounts().unwrap_or_default();
    let mut found = Vec::new();
    for path in wanted {
        let path = match fuse::resolve(path) {
            Ok(path) if dir.process(&mount_unit(&path).name).is_some() => path,
            resolved => {
                make_mountpoint(path)?;
                let nonempty =
                    resolved.is_ok_and(|path| before.iter().any(|mount| mount.at == path));
                fuse::usable(path, fuse::Wanted { nonempty, ..fuse::Wanted::default() })?
            }
        };
        found.push(path);
    }
    Ok(found)
}

/// A directory with all that is wanted in it.
struct Prepared {
    /// Those of all that is to be started, kept for it as long as this lives.
    ports: Vec<ReservedPort>,
    /// What was stopped, to be started elsewhere.
    stopped: Stopped,
}

/// Makes the cluster, or checks that it is the one that is wanted, and adds what is missing.
fn prepare(
    dir: &NodeDir,
    arguments: &Arguments,
    asked: Option<Target>,
    mount: &[PathBuf],
) -> anyhow::Result<Prepared> {
    let (begun, servers) = match dir.exists() {
        true => (None, check_shape(dir, arguments)?),
        false => {
            let (begun, servers) = begin(dir, arguments)?;
            (Some(begun), servers)
        }
    };
    create::add_agent(dir, ANY_PORT)?;
    let monitors = arguments.monitors.as_deref().map_or(Ok(1), str::parse)?;
    create::add_monitors(dir, monitors, ANY_PORT)?;
    let servers = u32::try_from(servers)?;
    // Each counts as failing by itself, unless the directory is that of a node: so a cluster of one machine shows what
    // several do.
    let common = new_server::common_domain(dir)?;
    let domain = |name: &str| common.clone().unwrap_or_else(|| name.to_owned());
    create::add_servers(dir, servers, domain, |_| ANY_PORT.to_owned())?;
    if let Some(begun) = begun {
        begun.found(dir, None)?;
    }
    add_mounts(dir, mount)?;
    make_dir(&dir.run(), 0o755)?;
    make_dir(&dir.logs(), 0o755)?;
    let stopped = match asked.or_else(|| Target::of_node(dir)) {
        Some(target) => listen::settle(dir, &target)?,
        None => Stopped::Nothing,
    };
    Ok(Prepared { ports: ports::settle(dir)?, stopped })
}

/// How many servers an existing cluster is to have.
fn check_shape(dir: &NodeDir, arguments: &Arguments) -> anyhow::Result<usize> {
    if arguments.data.is_some() || arguments.parity.is_some() {
        let width = ClusterFile::load(dir.root())?.width();
        let wanted = Width {
            data: arguments.data.unwrap_or(width.data),
            parity: arguments.parity.unwrap_or(width.parity),
        };
        if wanted != width {
            bail!(
                "the cluster in {} was made with stripes of {width}, which cannot be changed here: leave out --data and --parity (`okapifs volume set MNT` changes that)",
                dir.root().display(),
            );
        }
    }
    let there = dir.live_monitors()?.len();
    let monitors: Option<usize> = arguments.monitors.as_deref().map(str::parse).transpose()?;
    if monitors.is_some_and(|wanted| wanted < there) {
        bail!("the cluster has {there} monitors; `okapifs monitor remove` removes one");
    }
    let there = dir.live_servers()?.len();
    let servers = arguments.servers.map_or(there, |wanted| wanted as usize);
    if servers < there {
        bail!("the cluster has {there} servers; `okapifs server drain`, then `remove` removes one");
    }
    Ok(servers)
}

/// Begins a new cluster; how many servers it is to have.
fn begin(dir: &NodeDir, arguments: &Arguments) -> anyhow::Result<(create::Begun, usize)> {
    if dir.has_agent() {
        bail!(
            "{0} belongs to a machine that joined a cluster: `okapifs agent {0}` runs its processes (systemd does that if it is installed), and `okapifs mount` mounts the cluster",
            dir.root().display()
        );
    }
    let width = Width { data: arguments.data.unwrap_or(2), parity: arguments.parity.unwrap_or(1) };
    let servers = arguments.servers.unwrap_or(3) as usize;
    if width.parity > 0 && servers < 2 {
        bail!(
            "with one server nothing can be stored twice; use --servers 2 or more, or --parity 0"
        );
    }
    Ok((create::begin(dir, width, ANY_PORT)?, servers))
}

/// A mount that died stays there until the next one is.
fn make_mountpoint(path: &Path) -> anyhow::Result<()> {
    if fuse::is_dead(path) { Ok(()) } else { make_dir(path, 0o755) }
}

/// Adds mounts to those of the node; the mountpoints of all of them are there then. To a file that cannot be read nothing is
/// added, and [`mistyped`] says so.
fn add_mounts(dir: &NodeDir, mountpoints: &[PathBuf]) -> anyhow::Result<()> {
    let Ok(mut mount) = dir.mounts() else { return Ok(()) };
    for known in &mount {
        if dir.process(&mount_unit(&known.at).name).is_none() {
            make_mountpoint(&known.at)?;
        }
    }
    let known: Vec<PathBuf> = mount.iter().map(|mount| mount.at.clone()).collect();
    let added = mountpoints.iter().filter(|at| !known.contains(at));
    mount.extend(added.map(|at| MountEntry { at: at.clone(), ..MountEntry::default() }));
    if mount.len() == known.len() {
        return Ok(());
    }
    MountsFile { mount }.save(dir.root())
}

/// What keeps nothing else from working, and is not as its file is to have it. (What members cannot read they say themselves.)
fn mistyped(dir: &NodeDir) -> Vec<String> {
    let mounts =
        dir.mounts().err().map(|error| format!("{error:#}: none of its entries is mounted"));
    let agent = AgentFile::load(&dir.agent()).err().map(|error| format!("{error:#}"));
    mounts.into_iter().chain(agent).collect()
}

/// Sees to it that an agent runs and knows the directory as it is now.
async fn supervise(
    dir: &NodeDir,
    arguments: &Arguments,
    stopped: Stopped,
) -> anyhow::Result<Supervision> {
    if stopped == Stopped::OfSystemd {
        systemd::resume()?;
    }
    if let Some(agent) = AgentLink::connect(dir).await? {
        agent.refresh().await?;
        return Ok(Supervision::Found);
    }
    if arguments.detach || stopped == Stopped::Agent {
        let mut words = vec!["agent".into(), dir.root().into()];
        words.extend(arguments.restarts.no_restart.then(|| "--no-restart".into()));
        let launch = units::process(dir, AGENT, words)?;
        let mut child = launch.start(0)?;
        launch.ready(&mut child, READY_TIMEOUT).await?;
        return Ok(Supervision::Started);
    }
    let (end, shutdown) = watch::channel(false);
    let (dir, policy) = (dir.clone(), arguments.restarts.into());
    let agent =
        tokio::spawn(
            async move { agent::serve(&dir, policy, &dir.run_file(AGENT), shutdown).await },
        );
    Ok(Supervision::Here { end, agent })
}

impl Supervision {
    /// Resolves, saying why, if this process is the agent and cannot go on as such.
    async fn failed(&mut self) -> anyhow::Error {
        let Self::Here { agent, .. } = self else { return std::future::pending().await };
        match agent.await {
            Ok(Ok(())) => anyhow!("the agent has exited"),
            Ok(Err(error)) => error,
            Err(error) => error.into(),
        }
    }

    /// Stays as long as this process is the agent. Whoever waits for this command to end must hear of what is
    /// broken by its code.
    async fn stay(self, dir: &NodeDir, broken: &[String]) -> anyhow::Result<()> {
        let Self::Here { end, mut agent } = self else {
            return match broken {
                [] => Ok(()),
                _ => Err(anyhow!("{}; all others work", broken.join("; "))),
            };
        };
        broken.iter().for_each(print::note);
        tokio::select! {
            ended = &mut agent => return ended?,
            asked = asked_to_end() => asked?,
        }
        print::note("stopping …");
        end.send_replace(true);
        agent.await??;
        stop::units(dir, dir.started())
    }

    /// Ends what was started for this command; what ran before goes on.
    async fn give_up(self, dir: &NodeDir, before: &[Unit]) -> anyhow::Result<()> {
        match self {
            Self::Found => return Ok(()),
            Self::Started => stop::agent(dir)?,
            Self::Here { end, agent } => {
                end.send_replace(true);
                // One that has failed has said so.
                if !agent.is_finished() {
                    agent.await??;
                }
            }
        }
        let mut started = dir.started();
        started.retain(|(unit, _)| !before.contains(unit));
        stop::units(dir, started)
    }
}

/// Waits until the agent says of everything that it works, and the monitors of every server. A cluster outlives
/// some of its processes, so what fails is only waited for as long as for the others; a sentence for each.
async fn wait_until_all_works(dir: &NodeDir) -> anyhow::Result<Vec<String>> {
    let since = Instant::now();
    let agent = agent(dir, since).await?;
    loop {
        let mut units = agent.status().await?;
        // Nobody needs the janitor or the pages to begin.
        units.retain(|unit| {
            unit.state != UnitState::Retired
                && !matches!(role(unit), Some(Role::Janitor | Role::Gui))
        });
        let (failed, others): (Vec<_>, Vec<_>) = units.iter().partition(|unit| has_failed(unit));
        let broken: Vec<String> = failed
            .iter()
            .map(|unit| {
                format!("{} does not work, and is being retried: {}", unit.name, unit.trouble)
            })
            .collect();
        let lost = failed.iter().find(|unit| role(unit) == Some(Role::Monitor));
        let has_others = others.iter().any(|unit| role(unit) == Some(Role::Monitor));
        if let Some(lost) = lost.filter(|_| !has_others) {
            bail!("{} does not work: {}", lost.name, lost.trouble);
        }
        let Some(late) = others.iter().find(|unit| unit.state != UnitState::Up) else {
            let servers = others.iter().filter(|unit| role(unit) == Some(Role::Server));
            let servers = servers.map(|unit| unit.name.clone()).collect();
            return match (wait_for_members(dir, servers).await, broken.is_empty()) {
                (Err(_), false) => bail!("{}", broken.join("; ")),
                (waited, _) => waited.map(|()| broken),
            };
        };
        if since.elapsed() > READY_TIMEOUT {
            let (name, log) = (&late.name, dir.log_file(&late.name));
            let late = format!(
                "{name} is not ready after {} s; see {}",
                READY_TIMEOUT.as_secs(),
                log.display()
            );
            // Servers and mounts are late when the monitors have no leader.
            let cause = ask_status(dir).await.err().map(|error| format!("{error:#}"));
            bail!("{}", Vec::from_iter(broken.into_iter().chain([late]).chain(cause)).join("; "));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Resolves, with the reason, if the monitors that are left start but elect no leader. They may be
/// enough: the missing ones may have been removed in order.
async fn no_majority(dir: &NodeDir) -> anyhow::Error {
    let asked = async {
        let agent = agent(dir, Instant::now()).await?;
        let is_starting = |unit: &UnitStatus| {
            role(unit) == Some(Role::Monitor)
                && matches!(unit.state, UnitState::Due | UnitState::Starting)
        };
        while agent.status().await?.iter().any(is_starting) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        ask_status(dir).await
    };
    match asked.await {
        Ok(_) => std::future::pending().await,
        Err(error) => error,
    }
}

async fn ask_status(dir: &NodeDir) -> anyhow::Result<Status> {
    Admin::connect(&find::configured(&dir.client())?).await?.status().await
}

/// The mounts that work, and that whoever has called this does not see; a sentence for each.
fn unseen(dir: &NodeDir) -> anyhow::Result<Vec<String>> {
    let mut mounts = dir.mounts().unwrap_or_default();
    mounts.retain(|mount| dir.process(&mount_unit(&mount.at).name).is_some());
    let mut unseen = Vec::new();
    for mount in mounts {
        if !fuse::is_seen(&mount.at)? {
            unseen.push(format!(
                "{} is mounted, but not for this command: something else is mounted over it, or the agent runs in another mount namespace (`okapifs down {}`, then up again here)",
                mount.at.display(),
                dir.root().display()
            ));
        }
    }
    Ok(unseen)
}

/// The agent, as soon as it answers. A cluster that was off for months has expired certificates only, until its
/// monitor runs.
async fn agent(dir: &NodeDir, since: Instant) -> anyhow::Result<AgentLink> {
    loop {
        match AgentLink::connect(dir).await {
            Ok(Some(link)) => return Ok(link),
            Ok(None) if since.elapsed() > READY_TIMEOUT => bail!("the agent does not answer"),
            Err(error) if since.elapsed() > READY_TIMEOUT => return Err(error),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

fn role(unit: &UnitStatus) -> Option<Role> {
    node_dir::unit(&unit.name).map(|unit| unit.role)
}

/// Whether it may never work.
fn has_failed(unit: &UnitStatus) -> bool {
    unit.failures > 0 && unit.state != UnitState::Up
}

/// Waits until the monitors themselves say that these servers are up, and that all monitors vote that are to.
async fn wait_for_members(dir: &NodeDir, servers: Vec<String>) -> anyhow::Result<()> {
    let cluster = find::configured(&dir.client())?;
    let since = Instant::now();
    loop {
        let missing = match missing(dir, &cluster, &servers).await {
            Ok(None) => return Ok(()),
            Ok(Some(missing)) => missing,
            Err(error) => format!("{error:#}"),
        };
        if since.elapsed() > READY_TIMEOUT {
            bail!("the cluster does not work: {missing}; see {}", dir.logs().display());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// How other machines join.
async fn invite(
    dir: &NodeDir,
    cluster: &find::Cluster,
    admin: &Admin,
    status: &Status,
) -> anyhow::Result<()> {
    let (token, _) =
        tokens::make(admin, cluster, tokens::FIRST_TOKEN_S, tokens::node_grant()).await?;
    let monitor = cluster.monitors.first().map_or("HOST", String::as_str);
    print::line(format_args!("One more machine, within a day: okapifs join {monitor} {token}"));
    print::line(format_args!(
        "     later, and for each further one: okapifs token new --role node --cluster {}",
        dir.root().display()
    ));
    if Machine::all(status).len() == 1 && status.servers.len() > 1 {
        print::line(
            "When other machines have joined, the servers here count as one machine, and data moves automatically.",
        );
    }
    let monitors = dir.live_monitors()?;
    for name in monitors.iter().skip(1) {
        print::line(format_args!(
            "{name} is lost together with {}: to replace it, run this on another machine: okapifs monitor replace {name}",
            monitors[0]
        ));
    }
    Ok(())
}

/// What the monitors still wait for.
async fn missing(
    dir: &NodeDir,
    cluster: &find::Cluster,
    servers: &[String],
) -> anyhow::Result<Option<String>> {
    let status = Admin::connect(cluster).await?.status().await?;
    // Machines that join are told where the monitors say that they are.
    let here = units::own_monitors(dir)?;
    let has_moved = |monitor: &&MonitorStatus| {
        let mut here = here.iter().filter(|(name, _)| *name == monitor.name);
        monitor.state == ServerState::Up
            && here.any(|(_, listen)| !leads_to(listen, &monitor.address))
    };
    if let Some(monitor) = status.monitors.iter().find(has_moved) {
        return Ok(Some(format!("{} is still known by its old address", monitor.name)));
    }
    let is_up = |name: &&String| {
        let mut servers = status.servers.iter();
        servers.any(|server| server.name == **name && server.state == ServerState::Up)
    };
    if let Some(name) = servers.iter().find(|name| !is_up(name)) {
        return Ok(Some(format!("{name} did not register")));
    }
    // Of an even number one waits for another.
    let learns = |monitor: &&MonitorStatus| {
        monitor.role == MonitorRole::Learner && monitor.state == ServerState::Up
    };
    let learner = status.monitors.iter().find(learns);
    let learner =
        learner.filter(|_| MONITOR_COUNTS.contains(&status.monitors.len().to_string().as_str()));
    Ok(learner.map(|monitor| format!("{} does not vote yet", monitor.name)))
}

/// What can be lost, as soon as all servers have said what they have: they do so when they start.
async fn known_outlook(admin: &Admin) -> anyhow::Result<Option<Outlook>> {
    let since = Instant::now();
    loop {
        let outlook = admin.outlook(&[]).await?;
        let is_known = outlook.as_ref().is_none_or(|outlook| outlook.unsure.is_empty());
        if is_known || since.elapsed() > INVENTORY_TIMEOUT {
            return Ok(outlook);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What runs, where, and what to try.
async fn report(dir: &NodeDir, supervision: &Supervision, is_growing: bool) -> anyhow::Result<()> {
    let cluster = find::configured(&dir.client())?;
    let admin = Admin::connect(&cluster).await?;
    let outlook = known_outlook(&admin).await?;
    let status = admin.status().await?;
    let link = link(dir).await;
    let root = dir.root().display();
    let width = Width { data: status.width.data, parity: status.width.parity };
    print::line(format_args!("OkapiFS cluster {} in {root}", status.cluster));
    let mut processes = dir.running();
    processes.sort_by(|(left, _), (right, _)| left.cmp(right));
    let agent = dir.process(AGENT).map(|running| (AGENT, running));
    let units = processes.iter().map(|(unit, running)| (unit.name.as_str(), running.clone()));
    let rows = agent.into_iter().chain(units).map(|(name, running)| {
        vec![format!("  {name}"), running.address, format!("pid {}", running.pid)]
    });
    print::table(&rows.collect::<Vec<Vec<String>>>());
    print::line(format_args!(
        "Stripes are {width}: {}.",
        admin.spare(&status, outlook.as_ref()).await
    ));
    if Machine::all(&status).len() == 1 {
        print::line("(All of them are on this machine, though, and are lost with it.)");
    }
    if status.servers.len() < width.total() {
        print::line(format_args!(
            "There are fewer than {} servers, so new data is written in narrower stripes and takes more space.",
            width.total()
        ));
    }
    for reason in &status.reasons {
        print::line(format_args!("Health: {reason}"));
    }
    match dir.mounts().unwrap_or_default().first() {
        Some(mount) => {
            print::line(format_args!("Try: cp -a /usr/share/doc {}", mount.at.display()));
        }
        None => print::line(format_args!("Mount it with: okapifs up {root} --mount DIRECTORY")),
    }
    print::line(format_args!("     okapifs status --cluster {root}"));
    if is_growing {
        invite(dir, &cluster, &admin, &status).await?;
    }
    match supervision {
        Supervision::Here { .. } => print::line("Ctrl-C unmounts and stops everything."),
        _ => print::line(format_args!("     okapifs down {root}")),
    }
    match link {
        Ok(Some(link)) => print::line(format_args!("In a browser: {link}")),
        Ok(None) => {}
        Err(error) => print::note(format_args!("{error:#}")),
    }
    Ok(())
}

/// A link to the pages, if the agent runs them: it may be told not to, or be of an older release.
async fn link(dir: &NodeDir) -> anyhow::Result<Option<String>> {
    let units = agent(dir, Instant::now()).await?.status().await?;
    match units.iter().any(|unit| role(unit) == Some(Role::Gui)) {
        true => links::get(dir).await.map(Some),
        false => Ok(None),
    }
}
