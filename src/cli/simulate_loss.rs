//! `okapifs simulate-loss`: reports the data that would be lost without the given servers.

use std::process::ExitCode;

use okapifs_protocol::wire::admin::{Losses, counted};
use okapifs_text::print;
use okapifs_tools::admin::losses;

/// Show which data would be lost or at risk if servers failed.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The names of the servers (see `okapifs server list`).
    #[arg(required = true, value_name = "SERVER")]
    servers: Vec<String>,

    /// Print JSON with stripe counts and the inode numbers of some affected files.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    let told = losses::ask(&arguments.servers, cluster)?;
    if arguments.json {
        print::line(serde_json::to_string_pretty(&told.losses)?);
        return Ok(ExitCode::SUCCESS);
    }
    let Losses { unreadable, at_risk, volumes_waiting, .. } = &told.losses;
    print::line(format_args!(
        "{} lost, {} without any redundancy",
        counted(*unreadable, "stripe"),
        counted(*at_risk, "stripe")
    ));
    if !volumes_waiting.is_empty() {
        print::line(format_args!("writes would block on {}", volumes_waiting.join(", ")));
    }
    if !told.losses.volumes_full.is_empty() {
        print::line(format_args!(
            "for lack of space, writes would be refused to {}",
            told.losses.volumes_full.join(", ")
        ));
    }
    told.explain();
    Ok(ExitCode::SUCCESS)
}
