//! `okapifs safe-to-stop`: checks whether the cluster stays available without the given servers.

use std::process::ExitCode;

use serde_json::json;

use okapifs_config::find;
use okapifs_protocol::wire::admin::NEXT_REASON;
use okapifs_text::print;
use okapifs_tools::admin;
use okapifs_tools::admin::losses::{self, Verdict};

/// The exit status if the question could not be answered, for example because of a mistyped name.
pub(super) const EXIT_UNKNOWN: u8 = 2;

/// Check whether machines can be stopped safely.
///
/// The check takes into account servers that are already down or in maintenance, and shards that
/// are known to be damaged. It also lists the files that could not survive the loss of another
/// server.
///
/// Exits with status 0 if it is safe. Exits with status 1 if some data would be unreadable, if
/// writes would block or fail, or if the monitors would lose their majority. Exits with status 2 if
/// it cannot tell.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The names of machines, servers or monitors (see `okapifs machine list`).
    #[arg(required = true, value_name = "NAME")]
    servers: Vec<String>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    admin::run(&find::cluster(cluster)?, async |admin| {
        let verdict = Verdict::of(admin, &arguments.servers).await?;
        if arguments.json {
            let mut object = json!(verdict.losses);
            object["safe"] = verdict.is_safe.into();
            object["text"] = verdict.sentence.into();
            print::json(object)?;
        } else {
            print::line(verdict.sentence.replace(NEXT_REASON, "\nand "));
            losses::explain(admin, &verdict.losses).await?;
        }
        Ok(ExitCode::from(u8::from(!verdict.is_safe)))
    })
}
