//! `okapifs up`: creates, starts and mounts a real cluster on this machine with one command.
//!
//! It combines steps that can also be done by hand. `init` creates any missing directories, and an
//! agent runs each role as a separate process that talks to the others over TCP. With `--detach`
//! the agent is a separate process too; otherwise it runs in this one. If an agent is already
//! running, it is asked to pick up the additions. In each case, startup is complete when all
//! processes are ready.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{anyhow, bail, ensure};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::options::Restarts;
use okapifs_agent::daemon::asked_to_end;
use okapifs_agent::processes::Running;
use okapifs_agent::stages::{Role, Unit};
use okapifs_config::node_dir::{AGENT, NodeDir, make_dir, mount_unit};
use okapifs_config::{find, turn};
use okapifs_fuse::{self as fuse, MountError};
use okapifs_gui::links;
use okapifs_node::deadline::{Deadline, READY_TIMEOUT};
use okapifs_node::invalid_files::invalid_files;
use okapifs_node::listen::{Stopped, Target};
use okapifs_node::prepare::{Prepared, Shape, mountpoints, prepare};
use okapifs_node::readiness::{
    self, MONITOR_COUNTS, known_outlook, no_majority, role, unseen, wait_until_all_works,
};
use okapifs_node::{agent, stop, systemd, units};
use okapifs_protocol::types::{Width, limits};
use okapifs_protocol::wire::trust::Terms;
use okapifs_runtime::task;
use okapifs_text::path::quoted;
use okapifs_text::print;
use okapifs_tools::admin::agent_link::AgentLink;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::quorum::LocalMonitors;
use okapifs_tools::admin::{self, Admin, summary, tokens};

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

/// The agent that supervises the processes.
enum Supervision {
    /// An agent that was already running.
    Found,
    /// An agent that this command started, and that keeps running after the command exits.
    Started,
    /// This process, until it is asked to stop.
    Here { end: watch::Sender<bool>, agent: JoinHandle<anyhow::Result<()>> },
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let dir = NodeDir::new(&arguments.dir)?;
    let asked = arguments.listen.as_deref().map(Target::asked).transpose()?;
    let mountpoints = mountpoints(&dir, &arguments.mount)?;
    let are_mounted = mountpoints.iter().all(|at| dir.process(&mount_unit(at).name).is_some());
    ensure!(are_mounted || may_mount()?, MountError::NotPermitted);
    make_dir(dir.root(), 0o755)?;
    let turn = turn::take(dir.root())?;
    let lock = dir.lock()?;
    let monitors = LocalMonitors::of(&dir);
    if monitors.none_is_left() {
        bail!("the cluster cannot start, because it has no monitor left. {}", monitors.advice());
    }
    let Arguments { servers, data, parity, .. } = *arguments;
    let shape = Shape {
        servers,
        data,
        parity,
        monitors: arguments.monitors.as_deref().map(str::parse).transpose()?,
    };
    let Prepared { ports, stopped } = prepare(&dir, shape, asked, &mountpoints)?;
    let before = dir.running();
    let explain = |error: anyhow::Error| {
        other_mistakes(&dir, &format!("{error:#}")).into_iter().fold(error, anyhow::Error::context)
    };
    admin::block_on(async {
        let mut supervision = supervise(&dir, arguments, stopped).await.map_err(explain)?;
        let deadline = Deadline::default();
        let works = tokio::select! {
            works = wait_until_all_works(&dir, &deadline) => works,
            never = deadline.extend_while_monitors_load(&dir) => never,
            error = supervision.failed() => Err(error),
            error = no_majority(&dir, &deadline), if monitors.lack_majority() => Err(error),
            asked = asked_to_end() => {
                print::note("stopping …");
                asked.and_then(|()| Err(anyhow!("it was interrupted")))
            }
        };
        let broken: Vec<String> = match works {
            Ok(broken) => [other_mistakes(&dir, &broken.concat()), broken].concat(),
            Err(error) => {
                supervision.give_up(&dir, &before).await?;
                return Err(explain(error));
            }
        };
        report(&dir, &supervision, arguments.listen.is_some()).await?;
        drop((ports, lock, turn));
        let unseen = unseen(&dir)?;
        supervision.stay(&dir, &[broken, unseen].concat()).await
    })
}

/// Returns the mistakes in the node's files, except in those that `told` names. A member reports
/// its own mistake only if it starts, which one that hangs or is stopping does not.
fn other_mistakes(dir: &NodeDir, told: &str) -> Vec<String> {
    let untold = invalid_files(dir).into_iter().filter(|(path, _)| !told.contains(path));
    untold.map(|(_, mistake)| mistake).collect()
}

/// Returns true if this process has the permissions that a mount needs.
fn may_mount() -> anyhow::Result<bool> {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    let is_denied = device.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    Ok(!is_denied && capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN))
}

/// Ensures that an agent is running and has read the current directory.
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
        task::spawn(async move { agent::serve(&dir, policy, dir.run_file(AGENT), shutdown).await });
    Ok(Supervision::Here { end, agent })
}

impl Supervision {
    /// Resolves, with the reason, if the agent runs in this process and fails.
    async fn failed(&mut self) -> anyhow::Error {
        let Self::Here { agent, .. } = self else { return std::future::pending().await };
        match agent.await {
            Ok(Ok(())) => anyhow!("the agent has exited"),
            Ok(Err(error)) => error,
            Err(error) => error.into(),
        }
    }

    /// Keeps running for as long as this process is the agent. Otherwise it returns at once, with
    /// an error if anything is `broken`, so that scripts see it in the exit status.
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
        stop::units_after_backup(dir).await?.check()
    }

    /// Stops the processes that this command started. Those that ran before keep running.
    async fn give_up(self, dir: &NodeDir, before: &[(Unit, Running)]) -> anyhow::Result<()> {
        match self {
            Self::Found => return Ok(()),
            Self::Started => stop::agent(dir)?,
            Self::Here { end, agent } => {
                end.send_replace(true);
                // An agent that has failed has already reported its error.
                if !agent.is_finished() {
                    agent.await??;
                }
            }
        }
        let mut started = dir.started();
        // A mount that is being replaced has another name, and its successor has another ID.
        started
            .retain(|(unit, now)| !before.iter().any(|(was, it)| was == unit || it.pid == now.pid));
        stop::units(dir, started).map(drop)
    }
}

/// Prints how other machines can join.
async fn invite(
    dir: &NodeDir,
    cluster: &find::Cluster,
    admin: &Admin,
    fleet: &Fleet,
) -> anyhow::Result<()> {
    let (token, _) =
        tokens::make(admin, cluster, tokens::FIRST_TOKEN_S, tokens::node_grant(), Terms::default())
            .await?;
    let monitor = cluster.monitors.first().map_or("HOST", String::as_str);
    print::line(format_args!("One more machine, within a day: okapifs join {monitor} {token}"));
    print::line(format_args!(
        "     later, and for each further one: {} token new --role node --cluster {}",
        program(),
        dir.root().display()
    ));
    if fleet.serving().len() == 1 && fleet.status.servers.len() > 1 {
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

/// Prints the running processes, their addresses, and what to try next.
async fn report(dir: &NodeDir, supervision: &Supervision, is_growing: bool) -> anyhow::Result<()> {
    let cluster = find::configured(&dir.client())?;
    let admin = Admin::connect(&cluster).await?;
    let outlook = known_outlook(&admin).await?;
    let fleet = Fleet::of(&admin).await?;
    let status = &fleet.status;
    let link = link(dir).await;
    let root = quoted(dir.root());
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
        fleet.spare(&admin, Some(&outlook)).await
    ));
    if fleet.serving().len() == 1 {
        print::line("(All of them are on this machine, though, and are lost with it.)");
    }
    if status.servers.iter().filter(|it| it.storage_class().is_main()).count() < width.total() {
        print::line(format_args!(
            "There are fewer than {} servers, so new data is written in narrower stripes and takes more space.",
            width.total()
        ));
    }
    for reason in &status.reasons {
        print::line(format_args!("Health: {reason}"));
    }
    summary::scans(status).for_each(print::line);
    print::line(first_step(dir, &cluster)?);
    print::line(format_args!("     {} status --cluster {root}", program()));
    if is_growing {
        invite(dir, &cluster, &admin, &fleet).await?;
    }
    match supervision {
        Supervision::Here { .. } => print::line("Ctrl-C unmounts and stops everything."),
        _ => print::line(format_args!("     {} down {root}", program())),
    }
    match link {
        Ok(Some(link)) => print::line(format_args!("In a browser: {link}")),
        Ok(None) => {}
        Err(error) => print::note(format_args!("{error:#}")),
    }
    Ok(())
}

/// Returns the command for a hint. A program that was just built is not on the PATH, and a cluster
/// that was started with sudo must be managed with sudo.
fn program() -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_on_path = std::env::split_paths(&path).any(|dir| dir.join("okapifs").is_file());
    let own = std::env::current_exe().ok().filter(|_| !is_on_path);
    let program = own.map_or_else(|| "okapifs".to_owned(), |own| quoted(&own));
    let needs_sudo =
        std::env::var_os("SUDO_USER").is_some() && rustix::process::geteuid().is_root();
    if needs_sudo { format!("sudo {program}") } else { program }
}

/// Says how to use a mount that works, or else how to get one.
fn first_step(dir: &NodeDir, cluster: &find::Cluster) -> anyhow::Result<String> {
    // `other_mistakes` reports a list of mounts that cannot be read.
    let mounts = dir.mounts().unwrap_or_default();
    for mount in &mounts {
        if dir.process(&mount_unit(&mount.at).name).is_some() && fuse::is_seen(&mount.at)? {
            let user = std::env::var("SUDO_USER").unwrap_or_else(|_| "$USER".to_owned());
            let at = quoted(&mount.at);
            let is_roots = mount.at.metadata().is_ok_and(|top| top.uid() == 0);
            let own = format!(
                "Root owns a new filesystem. To write to it without sudo: sudo chown {user} {at}\n"
            );
            return Ok(format!(
                "{}Try: cp -a /usr/share/doc {at}",
                if is_roots { &own } else { "" }
            ));
        }
    }
    Ok(match mounts.first() {
        Some(mount) => format!("{} is not mounted here; the reason is below.", quoted(&mount.at)),
        None if may_mount()? => {
            format!("Mount it with: {} up {} --mount DIRECTORY", program(), quoted(dir.root()))
        }
        None => format!(
            "Mount it with: sudo {} mount {}:/ DIRECTORY -o config={}",
            program().trim_start_matches("sudo "),
            cluster.monitors.first().map_or("HOST", String::as_str),
            quoted(&dir.client())
        ),
    })
}

/// Returns a login link if the agent runs the web UI. The UI may be disabled.
async fn link(dir: &NodeDir) -> anyhow::Result<Option<String>> {
    let units = readiness::agent(dir, &Deadline::default()).await?.status().await?;
    match units.iter().any(|unit| role(unit) == Some(Role::Gui)) {
        true => links::get(dir).await.map(Some),
        false => Ok(None),
    }
}
