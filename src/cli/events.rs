//! `okapifs events`: prints the cluster's event log.

use std::time::Duration;

use okapifs_config::find;
use okapifs_protocol::wire::events::Event;
use okapifs_text::{print, when};
use okapifs_tools::admin;

/// Show the cluster's event log.
///
/// Events include servers and monitors that came and went, full disks, damaged data and evicted
/// mounts. Prints one event per line, oldest first. The cluster keeps the last 1,000 events.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Print JSON, one object per line (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,

    /// Keep printing new events until interrupted.
    #[arg(long, short)]
    follow: bool,
}

/// The polling interval of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::run(&cluster, async |admin| {
        let mut after = 0;
        loop {
            for event in admin.events(after).await? {
                after = event.number;
                print::line(if arguments.json {
                    serde_json::to_string(&event)?
                } else {
                    text(&event)?
                });
            }
            if !arguments.follow {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
}

fn text(event: &Event) -> anyhow::Result<String> {
    let time = when::printed(event.time);
    // Use the same names for the kinds as the JSON output.
    let kind = serde_json::to_value(event.kind)?;
    let kind = kind.as_str().unwrap_or_default();
    Ok(format!("{time}  {kind:15} {}: {}", event.subject, event.text))
}
