//! `okapifs safe-to-stop`: whether servers can be stopped without anybody missing them.

use std::process::ExitCode;

use super::cluster::losses;
use super::text::print;

/// Say whether servers can be stopped without anybody missing them.
///
/// Servers that are away already or in maintenance, and shards that are known to be damaged, are taken into account. Ends with 0 when
/// it is safe, with 1 when something could not be read, writes would wait or be refused, or a majority of the monitors is on the machines
/// of these servers. Files that could not lose another server are named.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Their names (`okapifs server list`).
    #[arg(required = true, value_name = "SERVER")]
    servers: Vec<String>,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    let told = losses::ask(&arguments.servers, cluster)?;
    let (is_safe, sentence) = told.verdict(&arguments.servers);
    print::line(sentence);
    told.explain();
    Ok(ExitCode::from(u8::from(!is_safe)))
}
