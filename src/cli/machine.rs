//! `okapifs machine`: lists and retires whole machines.

use anyhow::Context;

use super::options::consent;
use crate::admin::fleet::{Fleet, Host};
use crate::admin::retirement::Retirement;
use crate::admin::{self, Admin};
use crate::config::find;
use crate::text::print;
use crate::types::level::DESCRIPTION_LEVEL;

/// List the machines with their disks, or retire one.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// List all machines with their roles, disks, space and state.
    List {
        /// Print JSON (described in docs/reference.md).
        #[arg(long)]
        json: bool,
    },
    Remove(Remove),
}

/// Retire a machine for good.
///
/// The command moves the machine's data to the other machines, or rebuilds it there if the machine
/// is down. It moves the machine's monitor to a machine that has none, and revokes its certificates.
/// Run it on another machine. If you interrupt it, the data keeps moving, and you can run it again.
#[derive(clap::Args, Debug)]
pub(super) struct Remove {
    /// The machine's name or address (see `okapifs machine list`).
    #[arg(value_name = "HOST")]
    name: String,

    /// Lock the machine out at once, and rotate the keys of the encrypted volumes that it could
    /// read. The command lists what remains exposed.
    #[arg(long)]
    stolen: bool,

    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    match command {
        Command::List { json } => {
            let fleet = admin::run(&cluster, Fleet::of)?;
            match json {
                true => print::line(format_args!("{:#}", fleet.json())),
                false => print::table(&fleet.rows()),
            }
            Ok(())
        }
        Command::Remove(arguments) => admin::run_at(&cluster, DESCRIPTION_LEVEL, async |admin| {
            remove(admin, arguments, &cluster.credentials.identity().name).await
        }),
    }
}

async fn remove(
    admin: &Admin,
    Remove { name, stolen, yes }: &Remove,
    asker: &str,
) -> anyhow::Result<()> {
    let (fleet, clients) = (Fleet::of(admin).await?, admin.clients().await?);
    // A machine that only mounts is not listed while it is switched off.
    let client = clients.iter().find(|client| client.name == *name);
    let client = client.map(|_| Host { name, clients: [name.as_str()].into(), ..Host::default() });
    let host = fleet
        .host(name)?
        .or(client)
        .with_context(|| format!("there is no machine {name}: `okapifs machine list` shows all"))?;
    let name = host.name;
    let retirement = Retirement::new(admin, &fleet.status, host, asker).await?;
    if !yes {
        consent::confirm(&format!(
            "this would permanently remove {name} with {}",
            retirement.members()
        ))?;
    }
    match stolen {
        true => retirement.remove_stolen().await?,
        false => retirement.remove().await?,
    }
    print::line(format_args!("{name} is no longer part of the cluster"));
    Ok(())
}
