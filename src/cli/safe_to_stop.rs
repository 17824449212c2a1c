//! `okapifs safe-to-stop`: checks whether the cluster stays available without the given servers.

use std::process::ExitCode;

use okapifs_protocol::wire::admin::NEXT_REASON;
use okapifs_text::print;
use okapifs_tools::admin::losses;

/// Check whether servers can be stopped safely.
///
/// The check takes into account servers that are already down or in maintenance, and shards that
/// are known to be damaged. It also lists the files that could not survive the loss of another
/// server.
///
/// Exits with status 0 if it is safe. Exits with status 1 if some data would be unreadable, if
/// writes would block or fail, or if a majority of the monitors runs on these servers' machines.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The names of the servers (see `okapifs server list`).
    #[arg(required = true, value_name = "SERVER")]
    servers: Vec<String>,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    let told = losses::ask(&arguments.servers, cluster)?;
    let (is_safe, sentence) = told.verdict(&arguments.servers);
    print::line(sentence.replace(NEXT_REASON, "\nand "));
    told.explain();
    Ok(ExitCode::from(u8::from(!is_safe)))
}
