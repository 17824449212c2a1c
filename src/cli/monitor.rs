//! `okapifs monitor`: runs and manages the monitors, which store the metadata.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::sync::watch;

use super::options::RunOptions;
use super::options::consent::Consent;
use crate::admin::{self, Admin, machines, tables};
use crate::agent::daemon::{announce, retract, serving_runtime, until_asked};
use crate::agent::metrics::{run_dir, tell, unit_of};
use crate::config::address::refuse_wildcard;
use crate::config::node_dir::NodeDir;
use crate::config::{AgentFile, ClusterFile, ConfigFile, MonitorFile, find};
use crate::monitor::{self, Bootstrap, Config, Milestone, RunError};
use crate::node::new_monitor;
use crate::text::print;
use crate::types::{Incarnation, MonitorId};
use crate::wire::admin::{Request, Status};

/// For how long a monitor is missed before another takes its place, unless the file says otherwise.
const REPLACE_AFTER_S: u64 = 600;
/// For how long a server is missed before what it had is made anew on others, unless monitor.toml says otherwise.
const REBUILD_AFTER_S: u64 = 900;

/// Manage the monitors, which store all file metadata.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    Run(Run),
    /// List the monitors, showing the leader, the voters and any that lag.
    List,
    Add(Add),
    Remove(Remove),
    Replace(Replace),
}

impl Command {
    pub(super) fn is_daemon(&self) -> bool {
        matches!(self, Self::Run(_))
    }
}

/// Run a monitor until it is stopped.
///
/// `okapifs init`, `okapifs join`, `okapifs up` or `okapifs monitor add` creates the monitor's
/// directory. The first monitor bootstraps the cluster. On its first start, any other monitor joins
/// the monitors listed in its monitor.toml.
#[derive(clap::Args, Debug)]
pub(super) struct Run {
    /// The monitor's directory.
    dir: PathBuf,

    #[command(flatten)]
    run: RunOptions,
}

/// Add a monitor on this machine, which must already be a node.
///
/// The command requests a certificate from the monitors, so it needs a client with admin
/// permission. The agent starts the new monitor, which joins automatically. With two monitors, the
/// second is only a replica. With three or more, the cluster keeps running if one fails.
#[derive(clap::Args, Debug)]
pub(super) struct Add {
    /// The node's directory, created by `okapifs init`, `okapifs join` or `okapifs up` [default:
    /// the directory given by --cluster, otherwise /var/lib/okapifs].
    dir: Option<PathBuf>,

    /// The address on which the monitor listens and all other members reach it [default: the node's
    /// first port, usually 7001, or the next free port after its servers].
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,

    /// Add the monitor even if this machine already has one and the cluster has other machines.
    #[arg(long)]
    force: bool,
}

/// Remove a monitor permanently.
///
/// Its certificate and name are no longer valid afterwards, and you can delete its directory.
#[derive(clap::Args, Debug)]
pub(super) struct Remove {
    /// The name of the monitor (see `okapifs monitor list`) or of its machine.
    name: String,

    #[command(flatten)]
    consent: Consent,
}

/// Replace a monitor with a new one on this machine.
///
/// The old monitor is removed as soon as the new one can take its place. Run the command on a
/// machine that has no other monitor; `okapifs status` suggests one.
#[derive(clap::Args, Debug)]
pub(super) struct Replace {
    /// The name of the monitor to replace, or of its machine.
    name: String,

    #[command(flatten)]
    by: Add,

    #[command(flatten)]
    consent: Consent,
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    match command {
        Command::Run(arguments) => serve_dir(arguments),
        Command::List => list(cluster),
        Command::Add(arguments) => add(arguments, cluster),
        Command::Remove(arguments) => remove(arguments, cluster),
        Command::Replace(arguments) => replace(arguments, cluster),
    }
}

fn list(cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    let status = admin::block_on(async { Admin::connect(&cluster).await?.status().await })?;
    print::table(&tables::monitors(&status));
    Ok(())
}

impl Add {
    fn node(&self, cluster: Option<&str>) -> anyhow::Result<NodeDir> {
        self.listen.as_deref().map(refuse_wildcard).transpose()?;
        NodeDir::existing(&find::node_dir(self.dir.as_deref(), cluster)?)
    }

    fn refuse_crowding(
        &self,
        dir: &NodeDir,
        status: &Status,
        replaced: Option<&str>,
    ) -> anyhow::Result<()> {
        let address = match &self.listen {
            Some(listen) => listen.clone(),
            None => AgentFile::load(&dir.agent())?.listen,
        };
        match machines::crowding(status, &address, replaced) {
            Some(why) if !self.force => bail!("{why}, or add --force"),
            _ => Ok(()),
        }
    }
}

fn add(arguments: &Add, cluster: Option<&str>) -> anyhow::Result<()> {
    let dir = arguments.node(cluster)?;
    let cluster = find::configured(&dir.client())?;
    let status = admin::block_on(async { Admin::connect(&cluster).await?.status().await })?;
    arguments.refuse_crowding(&dir, &status, None)?;
    create(&dir, arguments)
}

fn create(dir: &NodeDir, arguments: &Add) -> anyhow::Result<()> {
    let (name, is_started) = new_monitor::add(dir, arguments.listen.as_deref())?;
    let home = dir.of(&name);
    match is_started {
        true => print::line(format_args!("made {}; its agent starts it", home.display())),
        false => print::line(format_args!(
            "made {}; next: okapifs agent {}",
            home.display(),
            dir.root().display()
        )),
    }
    Ok(())
}

fn remove(Remove { name, consent }: &Remove, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::block_on(async {
        let admin = Admin::connect(&cluster).await?;
        let status = admin.status().await?;
        let (monitor, doubt) = machines::monitor(&status, name)?;
        let name = &monitor.name;
        consent.obtain(&format!("remove {name} at {}", monitor.address), doubt)?;
        admin
            .have_done(&Request::RemoveMonitor { name: name.clone(), once_replaced: false })
            .await?;
        print::line(format_args!(
            "{name} is being removed for good; next: remove its directory (`okapifs status` says whether another monitor is needed)"
        ));
        Ok(())
    })
}

fn replace(Replace { name, by, consent }: &Replace, cluster: Option<&str>) -> anyhow::Result<()> {
    let dir = by.node(cluster)?;
    let own = find::configured(&dir.client())?;
    let cluster = cluster.map_or_else(|| Ok(own.clone()), |chosen| find::cluster(Some(chosen)))?;
    ensure!(
        cluster.credentials.identity().cluster == own.credentials.identity().cluster,
        "{} belongs to a different cluster than --cluster or OKAPIFS_CLUSTER names: omit that setting",
        dir.root().display()
    );
    admin::block_on(async {
        let admin = Admin::connect(&cluster).await?;
        let status = admin.status().await?;
        let (monitor, doubt) = machines::monitor(&status, name)?;
        let name = &monitor.name;
        by.refuse_crowding(&dir, &status, Some(name))?;
        consent.obtain(&format!("replace {name} at {}", monitor.address), doubt)?;
        admin
            .have_done(&Request::RemoveMonitor { name: name.clone(), once_replaced: true })
            .await?;
        print::line(format_args!(
            "{name} is removed once the new monitor has caught up; then remove its directory"
        ));
        Ok(())
    })?;
    create(&dir, by)
}

fn serve_dir(arguments: &Run) -> anyhow::Result<()> {
    let (file, _) = MonitorFile::in_force(&arguments.dir, &arguments.run.set)?;
    if file.removed {
        bail!(
            "the monitor in {0} was removed from the cluster and cannot come back: remove {0}; `okapifs monitor add` makes another",
            arguments.dir.display()
        );
    }
    let config = config(arguments, &file)?;
    refuse_wildcard(&file.listen)?;
    serving_runtime()?.block_on(serve(config, arguments.run.ready.clone()))
}

fn config(arguments: &Run, file: &MonitorFile) -> anyhow::Result<Config> {
    let credentials = find::credentials(&arguments.dir)?;
    let found = |new: &ClusterFile| -> anyhow::Result<Bootstrap> {
        let (cluster, certified) = (new.id()?, credentials.identity().cluster);
        if certified != cluster {
            bail!(
                "{} belongs to cluster {cluster}, but its certificate is for cluster {certified}; they were mixed up",
                arguments.dir.display()
            );
        }
        Ok(Bootstrap {
            cluster,
            incarnation: Incarnation(new.incarnation),
            width: new.width(),
            min_copies: new.min_copies,
        })
    };
    let bootstrap = file.new_cluster.as_ref().map(found).transpose()?;
    if file.id.is_none() && bootstrap.is_none() && file.monitors.is_empty() {
        bail!(
            "{} has neither an `id` nor `monitors`: write the addresses of the cluster's monitors into {}",
            arguments.dir.display(),
            MonitorFile::NAME
        );
    }
    let dir = arguments.dir.clone();
    Ok(Config {
        dir: arguments.dir.clone(),
        listen: file.listen.clone(),
        id: file.id.map(MonitorId),
        monitors: file.monitors.clone(),
        agent: file.agent.clone(),
        replace_after: timeout(file.replace_after_s.unwrap_or(REPLACE_AFTER_S)),
        rebuild_after: timeout(file.rebuild_after_s.unwrap_or(REBUILD_AFTER_S)),
        away_max: file.away_max(),
        start: arguments.run.start,
        hold_level: file.hold_level,
        credentials,
        bootstrap,
        remember: Box::new(move |milestone| {
            remember(&dir, milestone).map_err(|error| io::Error::other(format!("{error:#}")))
        }),
    })
}

/// 0 stands for ever.
fn timeout(seconds: u64) -> Option<Duration> {
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

/// Keeps in monitor.toml what must not be forgotten.
fn remember(dir: &Path, milestone: Milestone) -> anyhow::Result<()> {
    let mut file = MonitorFile::load(dir)?;
    match milestone {
        Milestone::Member(id) => file.id = Some(id.0),
        Milestone::Founded => file.new_cluster = None,
    }
    file.save(dir)
}

/// Keeps in monitor.toml that there is no point in starting it again: its agent does not.
fn mark_removed(dir: &Path) -> anyhow::Result<()> {
    let mut file = MonitorFile::load(dir)?;
    file.removed = true;
    file.save(dir)
}

async fn serve(config: Config, run_file: Option<PathBuf>) -> anyhow::Result<()> {
    let (end, shutdown) = watch::channel(false);
    let dir = config.dir.clone();
    let _telling = tell(run_dir(run_file.as_ref()), unit_of(&dir), monitor::metrics::page);
    let ready = announce(run_file.clone(), config.start);
    let serving = monitor::run(config, ready, shutdown);
    let ended = until_asked(serving, end).await?;
    if let Err(RunError::Removed { .. }) = &ended {
        mark_removed(&dir)?;
    }
    ended.with_context(|| format!("the monitor in {} cannot continue", dir.display()))?;
    retract(run_file)
}
