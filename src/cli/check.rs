//! `okapifs check`: an online consistency check of metadata and shards.

use std::path::PathBuf;
use std::process::ExitCode;

use okapifs_config::find;
use okapifs_text::print;
use okapifs_tools::admin;
use okapifs_tools::admin::check::Check;

/// Check the consistency of metadata and data.
///
/// Verifies that every reference, extent and shard is present and correct. The cluster stays in
/// use. If data is lost, the command lists the files and snapshots that show it.
///
/// Exits with status 0 if nothing is wrong, and 1 otherwise.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Select the cluster by a path inside one of its mounts.
    path: Option<PathBuf>,

    /// Also read and verify every block of every shard.
    #[arg(long)]
    data: bool,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    let cluster = find::cluster_at(arguments.path.as_deref(), cluster)?;
    let deep = arguments.data;
    admin::block_on(async {
        let mut check = Check::begin(&cluster, deep).await?;
        if arguments.json {
            check.report_on_stderr();
        }
        check.records().await?;
        check.disks().await?;
        check.stripes().await?;
        let holders = check.advise().await?;
        if arguments.json {
            print::json(check.json(&holders))?;
        }
        Ok(check.conclude())
    })
}
