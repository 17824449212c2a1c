//! `okapifs notify`: tests the delivery of notifications.

use std::path::PathBuf;

use anyhow::Context;

use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_text::print;
use okapifs_tools::admin::agent_link::AgentLink;
use okapifs_tools::admin::block_on;

/// Send a test notification.
///
/// This machine's agent runs the program that `notify` in agent.toml names, just as it would for a
/// real problem. The program's input is the current status, with `"test": true`. Exits with status
/// 1 if the setting is invalid or the program fails.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The node's directory [default: the directory given by --cluster, otherwise
    /// /var/lib/okapifs].
    dir: Option<PathBuf>,

    /// Run the program once, and print its result.
    #[arg(long, required = true)]
    test: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let dir = NodeDir::existing(&find::node_dir(arguments.dir.as_deref(), cluster)?)?;
    block_on(async {
        let agent = AgentLink::connect(&dir).await?.with_context(|| {
            format!(
                "no agent runs, so no notifications are sent: start it with `systemctl start okapifs-agent` or `okapifs agent {}`",
                dir.root().display()
            )
        })?;
        print::line(agent.test_notification().await?);
        Ok(())
    })
}
