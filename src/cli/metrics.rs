//! `okapifs metrics`: prints metrics in Prometheus format.

use okapifs_text::print;
use okapifs_tools::admin;
use okapifs_tools::metrics::collect;

/// Print this machine's metrics in Prometheus format.
///
/// On the machine that runs the leading monitor, the output includes cluster-wide metrics.
/// docs/monitoring.md has all metric names, alert rules and a dashboard. With `metrics = "FILE"` in
/// agent.toml, the agent writes the same output to that file every 15 s, for node_exporter to
/// collect.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {}

pub(super) fn run(Arguments {}: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let page = admin::block_on(collect::all(cluster))?;
    print::line(page.trim_end());
    Ok(())
}
