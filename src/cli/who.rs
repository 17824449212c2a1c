//! `okapifs who`: shows the locks, writers and waiting programs of all machines.

use std::path::PathBuf;

use okapifs_config::find;
use okapifs_text::print;
use okapifs_tools::activity::who::Who;
use okapifs_tools::admin;

/// Show the locks, writers and waiting programs on all machines.
///
/// The longest wait comes first. The command works while the file or this machine's mount is stuck,
/// and it disturbs no program. It needs an administrator's client.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Show only this file and its directory, and also the programs that have the file open. For a
    /// directory, show the locks, writers and waits in its tree.
    file: Option<PathBuf>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let (cluster, file) = (find::cluster(cluster)?, arguments.file.as_deref());
    let who = admin::run(&cluster, async |admin| Who::of(admin, file).await)?;
    if arguments.json {
        return print::all([format!("{:#}\n", who.json())]);
    }
    match &who.table()[..] {
        [_heading] => print::line("no program holds a lock, writes or waits"),
        table => print::table(table),
    }
    who.notes().iter().for_each(print::line);
    Ok(())
}
