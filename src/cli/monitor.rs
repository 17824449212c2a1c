//! `okapifs monitor`: runs and manages the monitors, which store the metadata.

use std::path::PathBuf;

use anyhow::{bail, ensure};
use serde_json::json;

use super::options::RunOptions;
use super::options::consent::Consent;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{find, turn};
use okapifs_node::{listen_checks, new_monitor, run_monitor};
use okapifs_protocol::wire::admin::{MonitorStatus, Request};
use okapifs_runtime::system::lock::RunLock;
use okapifs_text::print;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::{self, Admin, machines, tables};

/// Manage the monitors, which store all file metadata.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    Run(Run),
    /// List the monitors, showing the leader, the voters and any that lag.
    List {
        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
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
        Command::Run(Run { dir, run }) => run_monitor::run(dir, &run.set, &run.daemon),
        Command::List { json } => list(*json, cluster),
        Command::Add(arguments) => add(arguments, cluster),
        Command::Remove(arguments) => remove(arguments, cluster),
        Command::Replace(arguments) => replace(arguments, cluster),
    }
}

fn list(json: bool, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    let status = admin::run(&cluster, Admin::status)?;
    if json {
        return print::json(json!(status.monitors));
    }
    print::table(&tables::monitors(&status));
    Ok(())
}

impl Add {
    /// Returns the node and the turn to change it, after checking `--listen`.
    fn node(&self, cluster: Option<&str>) -> anyhow::Result<(NodeDir, RunLock)> {
        let dir = NodeDir::existing(&find::node_dir(self.dir.as_deref(), cluster)?)?;
        let turn = turn::take(dir.root())?;
        self.listen.iter().try_for_each(|listen| listen_checks::member(&dir, listen))?;
        Ok((dir, turn))
    }

    fn refuse_crowding(&self, fleet: &Fleet, replaced: Option<&str>) -> anyhow::Result<()> {
        match machines::crowding(fleet, self.listen.as_deref(), replaced) {
            Some(why) if !self.force => bail!("{why}, or add --force"),
            _ => Ok(()),
        }
    }
}

fn add(arguments: &Add, cluster: Option<&str>) -> anyhow::Result<()> {
    let (dir, _turn) = arguments.node(cluster)?;
    let cluster = find::configured(&dir.client())?;
    arguments.refuse_crowding(&admin::run(&cluster, Fleet::of)?, None)?;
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
    admin::run(&cluster, async |admin| {
        let fleet = Fleet::settled(admin).await?;
        let chosen = machines::monitor(&fleet, name)?;
        let MonitorStatus { name, address, .. } = chosen.get();
        consent.obtain(&format!("remove {name} at {address}"), &chosen)?;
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
    let (dir, _turn) = by.node(cluster)?;
    let own = find::configured(&dir.client())?;
    let cluster = cluster.map_or_else(|| Ok(own.clone()), |chosen| find::cluster(Some(chosen)))?;
    ensure!(
        cluster.credentials.identity().cluster == own.credentials.identity().cluster,
        "{} belongs to a different cluster than --cluster or OKAPIFS_CLUSTER names: omit that setting",
        dir.root().display()
    );
    admin::run(&cluster, async |admin| {
        let mut fleet = Fleet::settled(admin).await?;
        fleet.own_id.clone_from(&own.credentials.identity().name);
        let chosen = machines::monitor(&fleet, name)?;
        let MonitorStatus { name, address, .. } = chosen.get();
        by.refuse_crowding(&fleet, Some(name))?;
        consent.obtain(&format!("replace {name} at {address}"), &chosen)?;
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
