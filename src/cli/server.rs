//! `okapifs server`: the processes that store shards.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use tokio::sync::watch;

use super::cluster::admin::{self, Admin};
use super::cluster::duties::{self, change};
use super::cluster::machines::{self, Intent};
use super::cluster::{find, tables};
use super::config_files::{ConfigFile, ServerFile};
use super::figures::told::{run_dir, tell, unit_of};
use super::node::address::refuse_wildcard;
use super::node::dir::NodeDir;
use super::node::new_server;
use super::node::process::{RunOptions, announce, retract, serving_runtime, until_asked};
use super::text::consent::Consent;
use super::text::{print, words};
use crate::server::{self, Config, JoinError, RunError};
use crate::types::{ServerChanges, ServerDuty, StorageClass, Weight};
use crate::wire::admin::{Request, ServerStatus, listed};
use crate::wire::lending;

/// How much of its time a server gives to making lost shards anew while clients are served, unless server.toml says
/// otherwise; in per cent. Clients are to keep nine tenths of their speed, and who waits for one small block after another
/// loses somewhat more than this.
const REBUILD_SHARE: u64 = 7;

/// The storage servers, which keep shards of stripes.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// Show all servers.
    List,
    Add(Add),
    Drain(Drain),
    Maintenance(Maintenance),
    Weight(Share),
    Class(Kind),
    Remove(Remove),
    AllowDeleting(AllowDeleting),
    Run(Run),
}

impl Command {
    pub(super) fn is_daemon(&self) -> bool {
        matches!(self, Self::Run(_))
    }
}

/// Add a storage server on this machine, which is a node already: for another disk.
///
/// The monitors are asked for its certificate, so this needs a client that may administrate; the agent starts it. It is in the
/// failure domain of the machine's other servers: no stripe depends on two of them.
#[derive(clap::Args, Debug)]
pub(super) struct Add {
    /// The node's directory, which `okapifs init`, `okapifs join` or `okapifs up` has made [default: the one that
    /// --cluster names, else /var/lib/okapifs].
    dir: Option<PathBuf>,

    /// A directory on the disk that it is to use [default: the node's directory].
    #[arg(long, value_name = "DIR")]
    disk: Option<PathBuf>,

    /// HOST:PORT where it will listen [default: where the node's agent does, the next free port after that].
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
}

/// Have all that a server holds moved to others, so that it can go.
///
/// It takes no new data from then on. `okapifs status` shows how much is left; the cluster stays in use, and is as safe as
/// before at every moment. Refused when writes would wait without it.
#[derive(clap::Args, Debug)]
pub(super) struct Drain {
    /// Its name (`okapifs server list`), or that of a machine, for all of its servers.
    name: String,

    /// It is to stay after all, and take data again.
    #[arg(long)]
    undo: bool,
}

/// Announce that a server will be away for a while: nothing of what it has is made anew elsewhere.
///
/// Refused when something could not be read without it, or writes would wait (see `okapifs safe-to-stop`). Files that are
/// written meanwhile go to the other servers. One that was being drained is not any more.
#[derive(clap::Args, Debug)]
pub(super) struct Maintenance {
    /// Its name (`okapifs server list`), or that of a machine, for all of its servers.
    name: String,

    /// It is over: the server takes data again, and is missed when it is away.
    #[arg(long)]
    end: bool,
}

/// Say how much of the data a server is to get.
///
/// Usually that is as much as its size gives it. New data follows at once; what is there already moves in the background, as it
/// does to servers that are added.
#[derive(clap::Args, Debug)]
pub(super) struct Share {
    /// Its name (`okapifs server list`), or that of a machine, for all of its servers.
    name: String,

    /// In per cent of the usual: 100 is as others have it, 50 half of that. With 0 it gets nothing new and keeps what it has
    /// (to empty it: `okapifs server drain`).
    #[arg(value_name = "PER CENT", value_parser = weight)]
    weight: u16,
}

/// Say which kind of storage a server is: `ssd`, `archive`, whatever tells it from others.
///
/// Volumes may ask for a class (`okapifs volume create DIR --class ssd`): their data lie on such servers alone. Those that do not
/// ask take any server but those of the class `lent` (`okapifs lend`).
#[derive(clap::Args, Debug)]
pub(super) struct Kind {
    /// Its name (`okapifs server list`), or that of a machine, for all of its servers.
    name: String,

    /// Up to 16 lower-case letters, digits and -, or `none`.
    class: StorageClass,
}

/// Let a server go, for good.
///
/// Only one that no stripe needs any more: it was drained, or was away for so long that what it had is elsewhere. Its
/// certificate and its name are worth nothing from then on. Its directory can be removed.
#[derive(clap::Args, Debug)]
pub(super) struct Remove {
    /// Its name (`okapifs server list`), or that of a machine. If some servers of that machine are down, only those are removed.
    name: String,

    #[command(flatten)]
    consent: Consent,
}

/// Have a server delete again what the monitors tell it to.
///
/// A server stops deleting when the monitors are at an older state than they were before, or call a good part of all its
/// shards garbage: what they want deleted may be all that is left of files that they have forgotten. Only say this when
/// you know why it was so.
#[derive(clap::Args, Debug)]
pub(super) struct AllowDeleting {
    /// Its name (`okapifs server list`), or that of a machine, for all of its servers.
    name: String,
}

/// Run a storage server until it is told to end.
///
/// Its directory is made by `okapifs init` or `okapifs up`.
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
        Command::Run(arguments) => serve_dir(arguments),
        Command::List => {
            let cluster = find::cluster(cluster)?;
            let status = admin::block_on(async { Admin::connect(&cluster).await?.status().await })?;
            print::table(&tables::servers(&status));
            Ok(())
        }
        Command::Add(Add { dir, disk, listen }) => {
            if let Some(listen) = listen {
                refuse_wildcard(listen)?;
            }
            let dir = NodeDir::existing(&find::node_dir(dir.as_deref(), cluster)?)?;
            new_server::refuse_taken(&dir, disk.as_slice())?;
            let (name, is_started) = new_server::add(&dir, disk.as_deref(), listen.as_deref())?;
            print::line(match is_started {
                true => format!("made {}; its agent starts it", dir.of(&name).display()),
                false => format!("made {name}; next: okapifs agent {}", dir.root().display()),
            });
            Ok(())
        }
        Command::Drain(Drain { name, undo: true })
        | Command::Maintenance(Maintenance { name, end: true }) => {
            assign(name, ServerDuty::Serve, cluster)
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
                    0 => format!("{name} gets no new data, and keeps what it has"),
                    _ => format!("{name} gets its share from now on; data that it has follows"),
                });
                Ok(())
            })
        }
        Command::Class(Kind { name, class }) => {
            on(name, Intent::Adjust, cluster, async |admin, names| {
                let changes = ServerChanges { class: Some(*class), ..ServerChanges::default() };
                // Of a machine, its lent server is not meant.
                let is_meant =
                    |one: &&String| names.len() == 1 || !one.starts_with(lending::PREFIX);
                let names: &[String] = &Vec::from_iter(names.iter().filter(is_meant).cloned());
                change(admin, name, names, changes).await?;
                each(names, |name| match *class {
                    StorageClass::NONE => format!("{name} is of no class"),
                    class => {
                        format!("{name} is of class {class}; data that is to be elsewhere moves")
                    }
                });
                Ok(())
            })
        }
        Command::Remove(arguments) => remove(arguments, cluster),
        Command::AllowDeleting(AllowDeleting { name }) => {
            on(name, Intent::Adjust, cluster, async |admin, names| {
                for name in names {
                    admin.have_done(&Request::AllowDeleting { name: name.clone() }).await?;
                    print::line(format_args!("{name} deletes again what it is told to"));
                }
                Ok(())
            })
        }
    }
}

/// Does something about the server of that name, or about all of the machine of that name.
fn on(
    name: &str,
    intent: Intent,
    cluster: Option<&str>,
    work: impl AsyncFnOnce(&Admin, &[String]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::block_on(async {
        let admin = Admin::connect(&cluster).await?;
        let chosen = machines::to_change(&admin.status().await?, name, intent)?;
        chosen.spared.iter().for_each(print::note);
        work(&admin, &chosen.names).await
    })
}

fn remove(Remove { name, consent }: &Remove, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::block_on(async {
        let admin = Admin::connect(&cluster).await?;
        let status = admin.status().await?;
        let chosen = machines::to_change(&status, name, Intent::Remove)?;
        chosen.spared.iter().for_each(print::note);
        let servers = || status.servers.iter().filter(|one| chosen.names.contains(&one.name));
        let each = Vec::from_iter(servers().map(|one| format!("{} at {}", one.name, one.address)));
        consent.obtain(&format!("remove {}", listed(&each)), chosen.doubt)?;
        for ServerStatus { name, address, dir, .. } in servers() {
            admin.have_done(&Request::RemoveServer { name: name.clone() }).await?;
            print::line(format_args!(
                "{name} at {address} is gone for good; next: remove its directory {dir} (where that is a link, what it points to as well)"
            ));
        }
        Ok(())
    })
}

fn assign(name: &str, duty: ServerDuty, cluster: Option<&str>) -> anyhow::Result<()> {
    on(name, duty.into(), cluster, async |admin, names| {
        let told = duties::assign(admin, name, names, duty).await?;
        told.sentences.iter().for_each(print::line);
        told.warning.iter().for_each(print::note);
        Ok(())
    })
}

fn each(names: &[String], sentence: impl Fn(&str) -> String) {
    names.iter().for_each(|name| print::line(sentence(name)));
}

fn serve_dir(arguments: &Run) -> anyhow::Result<()> {
    let (file, _) = ServerFile::in_force(&arguments.dir, &arguments.run.set)?;
    if file.removed {
        bail!(
            "the server in {0} was removed from the cluster: remove {0}",
            arguments.dir.display()
        );
    }
    refuse_wildcard(file.advertise.as_ref().unwrap_or(&file.listen))?;
    let config = config(&arguments.dir, &file)?;
    serving_runtime()?.block_on(serve(config, arguments))
}

pub(super) fn config(dir: &Path, file: &ServerFile) -> anyhow::Result<Config> {
    let credentials = find::credentials(dir)?;
    let (cluster, certified) = (file.id()?, credentials.identity().cluster);
    if certified != cluster {
        bail!(
            "{} belongs to cluster {cluster}, but its certificate is of cluster {certified}; they were mixed up",
            dir.display()
        );
    }
    Ok(Config {
        dir: std::path::absolute(dir)?,
        listen: file.listen.clone(),
        advertise: file.advertise.clone(),
        domain: file.domain.clone(),
        monitors: file.monitors.clone(),
        credentials,
        capacity: file.capacity_bytes,
        sharers: new_server::sharers(dir)?,
        rebuild_share: u32::try_from(file.rebuild_share.unwrap_or(REBUILD_SHARE)).unwrap_or(100),
        scrub: file.scrub(),
        says_goodbye: false,
    })
}

async fn serve(config: Config, arguments: &Run) -> anyhow::Result<()> {
    let (end, shutdown) = watch::channel(false);
    let dir = config.dir.clone();
    let run_file = arguments.run.ready.as_ref();
    let _telling = tell(run_dir(run_file), unit_of(&dir), server::meters::page);
    let announce = announce(arguments.run.ready.clone(), arguments.run.start);
    let serving = server::run(config, |address, _| announce(address), shutdown);
    let ended = until_asked(serving, end).await?;
    note_end(&dir, ended)?;
    retract(arguments.run.ready.clone())
}

/// One that was removed is not started again.
pub(super) fn note_end(dir: &Path, ended: Result<(), RunError>) -> anyhow::Result<()> {
    if let Err(RunError::Join(JoinError::Removed)) = &ended {
        ServerFile { removed: true, ..ServerFile::load(dir)? }.save(dir)?;
    }
    ended.with_context(|| format!("the server in {} cannot go on", dir.display()))
}
