//! `okapifs simulate-loss`: reports the data that would be lost without the given servers.

use std::process::ExitCode;

use okapifs_config::find;
use okapifs_protocol::wire::admin::{Losses, counted};
use okapifs_text::print;
use okapifs_tools::admin::{self, Admin, losses};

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
    admin::run(&find::cluster(cluster)?, async |admin| show(admin, arguments).await)
}

async fn show(admin: &Admin, arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let losses = losses::of_failure(admin, &arguments.servers).await?;
    if arguments.json {
        print::line(serde_json::to_string_pretty(&losses)?);
        return Ok(ExitCode::SUCCESS);
    }
    let Losses { unreadable, at_risk, volumes_waiting, .. } = &losses;
    print::line(format_args!(
        "{} lost, {} without any redundancy",
        counted(*unreadable, "stripe"),
        counted(*at_risk, "stripe")
    ));
    if !volumes_waiting.is_empty() {
        print::line(format_args!("writes would block on {}", volumes_waiting.join(", ")));
    }
    if !losses.volumes_full.is_empty() {
        print::line(format_args!(
            "for lack of space, writes would be refused to {}",
            losses.volumes_full.join(", ")
        ));
    }
    losses::explain(admin, &losses).await?;
    Ok(ExitCode::SUCCESS)
}
