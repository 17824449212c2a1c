//! `okapifs server`: runs and manages the storage servers.

use std::path::PathBuf;

use serde_json::json;

use super::options::RunOptions;
use super::options::consent::Consent;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{find, turn};
use okapifs_node::new_server::Kind;
use okapifs_node::{fast_server, listen_checks, moved_disks, new_server, run_server};
use okapifs_protocol::types::{ServerChanges, ServerDuty, ServerState, StorageClass, Weight};
use okapifs_protocol::wire::admin::{Request, ServerStatus, listed};
use okapifs_text::{print, words};
use okapifs_tools::admin::duties;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::forecast::{Forecast, Work};
use okapifs_tools::admin::machines::{self, Intent};
use okapifs_tools::admin::{self, Admin, tables};

/// Manage the storage servers, which store file data as shards.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// List all storage servers.
    List {
        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
    Add(Add),
    Drain(Drain),
    Maintenance(Maintenance),
    Weight(Share),
    Class(Class),
    Remove(Remove),
    AllowDeleting(AllowDeleting),
    Run(Run),
}

impl Command {
    pub(super) fn is_daemon(&self) -> bool {
        matches!(self, Self::Run(_))
    }
}

/// Add a storage server for another disk on this node.
///
/// This machine must already be a node. The command requests a certificate from the monitors, so it
/// needs a client with admin permission. The agent starts the new server. All servers on a machine
/// share one failure domain, so no stripe has shards on two of them.
///
/// If the disk has a server from another path or machine, that server moves here with its data.
#[derive(clap::Args, Debug)]
pub(super) struct Add {
    /// The node's directory, created by `okapifs init`, `okapifs join` or `okapifs up` [default:
    /// the directory given by --cluster, otherwise /var/lib/okapifs].
    dir: Option<PathBuf>,

    /// A directory on the disk to use [default: the node's directory].
    #[arg(long, value_name = "DIR")]
    disk: Option<PathBuf>,

    /// The address on which the server listens [default: the agent's host, and the next free port
    /// after the agent's].
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,

    /// Add a fast server, on an SSD. Once enough machines have one, they take the small writes of
    /// all volumes without a class, and their oldest data moves to the other servers as they fill.
    #[arg(long)]
    fast: bool,
}

/// Move all data off a server so that it can be removed.
///
/// The server stops accepting new data, and `okapifs status` shows how much is left to move. The
/// cluster stays in use and keeps its redundancy throughout. The command fails if writes would
/// block without this server. It says how much space will be left, and the drain pauses before it
/// fills the other servers.
#[derive(clap::Args, Debug)]
pub(super) struct Drain {
    /// The name of a server (see `okapifs server list`), or of a machine to select all its servers.
    name: String,

    /// Cancel the drain, so that the server accepts data again.
    #[arg(long)]
    undo: bool,
}

/// Put a server in maintenance, so that its data is not rebuilt.
///
/// Use this before a server goes offline for a while. The command fails if some data would be
/// unreadable or writes would block without the server (see `okapifs safe-to-stop`). Files written
/// during maintenance go to the other servers. A draining server keeps draining.
#[derive(clap::Args, Debug)]
pub(super) struct Maintenance {
    /// The name of a server (see `okapifs server list`), or of a machine to select all its servers.
    name: String,

    /// End maintenance. The server accepts data again, and counts as missing if it is offline.
    #[arg(long)]
    end: bool,
}

/// Set a server's weight, which determines its share of the data.
///
/// By default, a server's share depends on its size. The weight applies to new data immediately.
/// Existing data is rebalanced in the background, as it is when servers are added.
#[derive(clap::Args, Debug)]
pub(super) struct Share {
    /// The name of a server (see `okapifs server list`), or of a machine to select all its servers.
    name: String,

    /// A percentage of the default share: 100 is normal and 50 is half. With 0, the server gets no
    /// new data but keeps its existing data. To empty it, use `okapifs server drain`.
    #[arg(value_name = "PER CENT", value_parser = weight)]
    weight: u16,
}

/// Set a server's storage class, such as `ssd` or `archive`.
///
/// You choose the class names. A volume that requests a class (`okapifs volume create DIR --class
/// ssd`) stores its data only on servers of that class. Other volumes use all servers except those
/// of class `lent` (see `okapifs lend`).
#[derive(clap::Args, Debug)]
pub(super) struct Class {
    /// The name of a server (see `okapifs server list`), or of a machine to select all its servers.
    name: String,

    /// Up to 16 lower-case letters, digits and -, or `none`.
    class: StorageClass,
}

/// Remove a server permanently.
///
/// This works only if no stripe needs the server any more: it was drained, or it has been offline
/// for so long that its data was rebuilt elsewhere. Its certificate and name are no longer valid
/// afterwards, and you can delete its directory.
#[derive(clap::Args, Debug)]
pub(super) struct Remove {
    /// The name of a server (see `okapifs server list`) or of a machine. If some of that machine's
    /// servers are down, only those are removed.
    name: String,

    #[command(flatten)]
    consent: Consent,
}

/// Allow a server to resume deleting shards.
///
/// A server stops obeying the monitors' orders to delete if the monitors have gone back to an older
/// state, or if they declare a large share of its shards garbage. Those shards may be all that is
/// left of files that the monitors no longer know. Run this command only if you know why the server
/// stopped. After `okapifs recover`, servers keep all older shards in the same way.
#[derive(clap::Args, Debug)]
pub(super) struct AllowDeleting {
    /// The name of a server (see `okapifs server list`), or of a machine to select all its servers.
    #[arg(required_unless_present = "all")]
    name: Option<String>,

    /// Select all servers that are up.
    #[arg(long, conflicts_with = "name")]
    all: bool,
}

/// Run a storage server until it is stopped.
///
/// `okapifs init`, `okapifs join`, `okapifs up` or `okapifs server add` creates the server's
/// directory.
#[derive(clap::Args, Debug)]
pub(super) struct Run {
    /// The server's directory.
    dir: PathBuf,

    #[command(flatten)]
    run: RunOptions,
}

fn weight(text: &str) -> Result<u16, String> {
    let weight = u16::try_from(words::per_cent(text)?).ok().filter(|one| *one <= Weight::MAX.0);
    weight.ok_or_else(|| format!("write 0 to {}", Weight::MAX.0))
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    match command {
        Command::Run(Run { dir, run }) => run_server::run(dir, &run.set, &run.daemon),
        Command::List { json } => {
            let cluster = find::cluster(cluster)?;
            let status = admin::run(&cluster, Admin::status)?;
            match json {
                true => print::json(json!(status.servers))?,
                false => print::table(&tables::servers(&status)),
            }
            NodeDir::existing(&find::node_dir(None, cluster.config_dir.to_str())?)
                .iter()
                .for_each(fast_server::suggest);
            Ok(())
        }
        Command::Add(arguments) => add(arguments, cluster),
        Command::Drain(Drain { name, undo: true }) => end(name, ServerDuty::Drain, cluster),
        Command::Maintenance(Maintenance { name, end: true }) => {
            end(name, ServerDuty::Maintenance, cluster)
        }
        Command::Drain(Drain { name, .. }) => assign(name, ServerDuty::Drain, cluster),
        Command::Maintenance(Maintenance { name, .. }) => {
            assign(name, ServerDuty::Maintenance, cluster)
        }
        Command::Weight(Share { name, weight }) => {
            on(name, Intent::Adjust, cluster, async |admin, names| {
                let changes =
                    ServerChanges { weight: Some(Weight(*weight)), ..ServerChanges::default() };
                change(admin, name, names, changes).await?;
                each(names, |name| match weight {
                    0 => format!("{name} gets no new data, and keeps its existing data"),
                    _ => format!("{name} gets its share from now on; data that it has follows"),
                });
                Ok(())
            })
        }
        Command::Class(Class { name, class }) => {
            on(name, Intent::Adjust, cluster, async |admin, names| {
                let changes = ServerChanges { class: Some(*class), ..ServerChanges::default() };
                // A machine name selects only the machine's main servers here.
                let servers = admin.status().await?.servers;
                let is_main = |name: &String| {
                    servers.iter().any(|it| it.name == *name && it.storage_class().is_main())
                };
                let main = Vec::from_iter(names.iter().filter(|name| is_main(name)).cloned());
                let names = if main.is_empty() { names } else { &main };
                change(admin, name, names, changes).await?;
                each(names, |name| match *class {
                    StorageClass::NONE => format!("{name} has no class"),
                    class => {
                        format!(
                            "{name} is of class {class}; data that belongs on other servers will move"
                        )
                    }
                });
                Ok(())
            })
        }
        Command::Remove(arguments) => remove(arguments, cluster),
        Command::AllowDeleting(AllowDeleting { name: Some(name), .. }) => {
            on(name, Intent::Adjust, cluster, allow_deleting)
        }
        Command::AllowDeleting(_) => admin::run(&find::cluster(cluster)?, async |admin| {
            let servers = admin.status().await?.servers.into_iter();
            let up = servers.filter(|server| server.state == ServerState::Up);
            allow_deleting(admin, &Vec::from_iter(up.map(|server| server.name))).await
        }),
    }
}

fn add(Add { dir, disk, listen, fast }: &Add, cluster: Option<&str>) -> anyhow::Result<()> {
    let (listen, kind) = (listen.as_deref(), if *fast { Kind::Fast } else { Kind::Main });
    let dir = NodeDir::existing(&find::node_dir(dir.as_deref(), cluster)?)?;
    let _turn = turn::take(dir.root())?;
    listen.into_iter().try_for_each(|listen| listen_checks::member(&dir, listen))?;
    if let Some(disk) = disk
        && moved_disks::take_in(&dir, disk, listen)?
    {
        return Ok(());
    }
    match kind {
        Kind::Main => new_server::refuse_taken(&dir, disk.as_slice())?,
        Kind::Fast => fast_server::refuse_second(&dir, disk.as_deref())?,
    }
    let (name, is_started) = new_server::add(&dir, disk.as_deref(), listen, kind)?;
    print::line(match is_started {
        true => format!("made {}; its agent starts it", dir.of(&name).display()),
        false => format!("made {name}; next: okapifs agent {}", dir.root().display()),
    });
    if is_started && kind == Kind::Main {
        new_server::await_arrival(&dir, &name).unwrap_or_else(|it| Forecast::failed(&it)).print();
    }
    match kind {
        Kind::Main => fast_server::suggest(&dir),
        Kind::Fast => fast_server::warn_of_boot_disk(&dir, &name),
    }
    Ok(())
}

async fn allow_deleting(admin: &Admin, names: &[String]) -> anyhow::Result<()> {
    for name in names {
        admin.have_done(&Request::AllowDeleting { name: name.clone() }).await?;
        print::line(format_args!("{name} has resumed deleting unused shards"));
    }
    Ok(())
}

/// Runs `work` on the server with this name, or on all servers of the machine with this name.
fn on(
    name: &str,
    intent: Intent,
    cluster: Option<&str>,
    work: impl AsyncFnOnce(&Admin, &[String]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::run(&cluster, async |admin| {
        let chosen = machines::to_change(&Fleet::settled(admin).await?, name, intent)?;
        chosen.spared.iter().for_each(print::note);
        work(admin, chosen.get()).await
    })
}

fn remove(Remove { name, consent }: &Remove, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::run(&cluster, async |admin| {
        let fleet = Fleet::settled(admin).await?;
        let chosen = machines::to_change(&fleet, name, Intent::Remove)?;
        chosen.spared.iter().for_each(print::note);
        let servers = || fleet.status.servers.iter().filter(|one| chosen.get().contains(&one.name));
        let each = Vec::from_iter(servers().map(|one| format!("{} at {}", one.name, one.address)));
        consent.obtain(&format!("remove {}", listed(&each)), &chosen)?;
        for ServerStatus { name, address, dir, state, shards_left, .. } in servers() {
            let removed = admin.have_done(&Request::RemoveServer { name: name.clone() }).await;
            let is_being_rebuilt = shards_left.is_some() && fleet.status.stripes.unreadable == 0;
            if removed.is_err() && *state != ServerState::Up && !is_being_rebuilt {
                print::note(format_args!(
                    "{name} is down. Before you remove any file, see `okapifs status`: its disk may be intact. `okapifs server add --disk DIR` brings back a disk that has moved, or adds a new one on which the data is rebuilt"
                ));
            }
            removed?;
            print::line(format_args!(
                "{name} at {address} is gone for good; next: remove its directory {dir} if it still exists (for a link to a working disk, also its target). If `okapifs status` on its machine still lists it as a unit, restart the agent there"
            ));
        }
        Ok(())
    })
}

fn assign(name: &str, duty: ServerDuty, cluster: Option<&str>) -> anyhow::Result<()> {
    on(name, duty.into(), cluster, async |admin, names| {
        let told = duties::assign(admin, name, names, duty).await?;
        told.sentences.iter().for_each(print::line);
        told.notes.iter().chain(&told.warning).for_each(print::note);
        Ok(())
    })
}

fn end(name: &str, duty: ServerDuty, cluster: Option<&str>) -> anyhow::Result<()> {
    on(name, Intent::Adjust, cluster, async |admin, names| {
        duties::end(admin, names, duty).await?.sentences.iter().for_each(print::line);
        Ok(())
    })
}

/// Changes the weight or class of servers, and says how much space that leaves.
async fn change(
    admin: &Admin,
    name: &str,
    names: &[String],
    changes: ServerChanges,
) -> anyhow::Result<()> {
    let forecast = Forecast::of(admin, Work::Servers(names, changes)).await;
    duties::change(admin, name, names, changes).await?;
    forecast.print();
    Ok(())
}

fn each(names: &[String], sentence: impl Fn(&str) -> String) {
    names.iter().for_each(|name| print::line(sentence(name)));
}
