//! `okapifs parked`: handles the changes that mounts have kept on this machine's disk.

use std::path::PathBuf;

use anyhow::Context;

use super::options::consent::confirm;
use okapifs_agent::daemon::serving_runtime;
use okapifs_config::find;
use okapifs_node::parked::Spools;
use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::task;
use okapifs_text::print;

/// List, write out or discard changes that the cluster could not take.
///
/// A mount parks changes on its machine's disk if they conflict with another machine's, or if the
/// cluster refuses them. Run this command as root on the machine that `okapifs status` names.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The directory with the parked changes, for a mount with the option `run_dir`.
    #[arg(long, global = true, value_name = "DIR")]
    dir: Option<PathBuf>,

    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// List the parked files, and say why each is parked.
    List {
        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
    /// Write a parked file out as an ordinary file.
    ///
    /// The new file has the content that the cluster stores, with the parked bytes on top.
    Write {
        /// Its name in the list.
        name: String,
        /// The file to create.
        file: PathBuf,
    },
    /// Delete parked changes for good.
    Discard {
        /// Their names in the list.
        #[arg(required_unless_present = "all")]
        names: Vec<String>,
        /// Discard everything that the list shows.
        #[arg(long, conflicts_with = "names")]
        all: bool,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
}

pub(super) fn run(arguments: Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let spools = Spools::read(arguments.dir, find::cluster(cluster))?;
    match arguments.command {
        Command::List { json } => task::block_on(&serving_runtime()?, spools.list(json)),
        Command::Write { name, file } => {
            task::block_on(&serving_runtime()?, spools.write(&name, &file))?;
            print::line(format_args!(
                "wrote {}; {name} stays parked until you discard it",
                file.display()
            ));
            Ok(())
        }
        Command::Discard { names, yes, all: _ } => {
            let entries = spools.named(&names)?;
            let files = entries.iter().map(|it| it.header.as_ref().map_or(1, |it| it.files)).sum();
            let files = counted(files, "file");
            if !yes && !entries.is_empty() {
                confirm(&format!("this would delete the only copy of the changes to {files}"))?;
            }
            for entry in entries {
                entry.discard().with_context(|| format!("{} stays parked", entry.name()))?;
            }
            print::line(format_args!("discarded the changes to {files}"));
            Ok(())
        }
    }
}
