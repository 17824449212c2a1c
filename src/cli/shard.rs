//! `okapifs shard`: inspects and verifies shard files offline.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use serde_json::{Value, json};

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

        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let ShardCommand::Inspect { path, json } = &arguments.command;
    inspect(path, *json)
}

fn inspect(path: &Path, json: bool) -> anyhow::Result<ExitCode> {
    let report = server::inspect(path).with_context(|| {
        format!(
            "{} holds no intact shard; its stripe can be read as long as enough of its other shards remain",
            path.display()
        )
    })?;
    let problems = report.problems();
    if json {
        let shards = Value::from_iter(report.shards().iter().map(|shard| {
            let (stripe, index) = (shard.header.ident.stripe, shard.header.index.0);
            json!({ "stripe": stripe, "shard": index, "offset": shard.offset, "damaged_blocks": shard.damaged_blocks })
        }));
        print::json(json!({ "ok": problems.is_empty(), "problems": problems, "shards": shards }))?;
    } else {
        print::line(report.to_string().trim_end());
        problems.iter().for_each(|problem| print::line(format_args!("DAMAGED: {problem}")));
        if problems.is_empty() {
            print::line("every block is intact");
        }
    }
    Ok(ExitCode::from(u8::from(!problems.is_empty())))
}
