//! `okapifs machine`: lists and retires whole machines.

use super::options::consent;
use okapifs_config::find;
use okapifs_text::print;
use okapifs_tools::admin::fleet::{Disks, Fleet};
use okapifs_tools::admin::retirement::Retirement;
use okapifs_tools::admin::{self, Admin, machines};

/// List the machines with their disks, or retire one.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// List all machines with their roles, disks, space and state.
    List {
        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
    Remove(Remove),
}

/// Retire a machine for good.
///
/// The command moves the machine's data to the other machines, or rebuilds it there if the machine
/// is down. It moves the machine's monitor to a machine that has none, lets its mounts save their
/// changes, and revokes its certificates.
///
/// Run it on another machine. If you interrupt it, the data keeps moving, and you can run it again.
#[derive(clap::Args, Debug)]
pub(super) struct Remove {
    /// The machine's name or address, or id:NAME (see `okapifs machine list`). If several machines
    /// match, the command takes the only dead one, or refuses.
    #[arg(value_name = "HOST")]
    name: String,

    /// Lock the machine out at once, revoke its tokens, and rotate the keys of the encrypted
    /// volumes that it could read. The command lists what remains exposed.
    #[arg(long)]
    stolen: bool,

    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    match command {
        Command::List { json } => admin::run(&cluster, async |admin| {
            let fleet = Fleet::of(admin).await?;
            let disks = Disks::of(admin, &fleet.status).await?;
            match json {
                true => print::line(format_args!("{:#}", fleet.json(&disks))),
                false => print::table(&fleet.rows(&disks)),
            }
            Ok(())
        }),
        Command::Remove(arguments) => {
            admin::run(&cluster, async |admin| remove(admin, arguments).await)
        }
    }
}

async fn remove(admin: &Admin, Remove { name, stolen, yes }: &Remove) -> anyhow::Result<()> {
    let fleet = Fleet::settled(admin).await?;
    let retirement = Retirement::new(admin, &fleet, &machines::target(&fleet, name, *stolen)?)?;
    let question = retirement.question(*stolen).await?;
    retirement.forecast().await?.print();
    if !yes {
        consent::confirm(&question)?;
    }
    match stolen {
        true => retirement.remove_stolen().await,
        false => retirement.remove().await,
    }
}
