//! `okapifs shard`: inspects and verifies shard files offline.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;

use okapifs_server as server;
use okapifs_text::print;

/// Inspect shard files offline.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: ShardCommand,
}

#[derive(clap::Subcommand, Debug)]
enum ShardCommand {
    /// Describe a shard file or pack segment and verify every block.
    ///
    /// Exits with status 1 if any part of it is damaged.
    Inspect {
        /// A file below a server's `shards` or `packs` directory.
        path: PathBuf,
    },
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let ShardCommand::Inspect { path } = &arguments.command;
    inspect(path)
}

fn inspect(path: &Path) -> anyhow::Result<ExitCode> {
    let report = server::inspect(path).with_context(|| {
        format!(
            "{} holds no intact shard; its stripe can be read as long as enough of its other shards remain",
            path.display()
        )
    })?;
    print::line(report.to_string().trim_end());
    let problems = report.problems();
    for problem in &problems {
        print::line(format_args!("DAMAGED: {problem}"));
    }
    if problems.is_empty() {
        print::line("every block is intact");
    }
    Ok(ExitCode::from(u8::from(!problems.is_empty())))
}
