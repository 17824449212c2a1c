//! Collects the metrics of all processes on this machine into one page.
//!
//! The page includes cluster-wide metrics if the leader runs here, so when three monitors are
//! queried, only one reports them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;

use super::sample::samples;
use crate::admin::{Admin, mirrors, quotas};
use okapifs_config::find::{self, default_run_dir};
use okapifs_config::node_dir::NodeDir;
use okapifs_config::running;
use okapifs_monitor::metrics::LEADER;
use okapifs_protocol::types::{Health, Ino, ServerState};
use okapifs_protocol::wire::quotas::Row;
use okapifs_runtime::metrics::{Page, escaped};
use okapifs_runtime::system::run_socket::{self, Question};

/// How long a process may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of volumes with their own metrics. Each adds a permanent time series to the
/// monitoring system.
const VOLUMES_MAX: usize = 200;
/// The same for users and groups with a quota, of which each has up to four series.
const ACCOUNTS_MAX: usize = 250;

/// Returns the directories of the local nodes: `chosen` if it is a node directory, or else all
/// running nodes and the default one.
pub fn nodes(chosen: Option<&str>) -> BTreeSet<PathBuf> {
    let is_node = |dir: &PathBuf| NodeDir::new(dir).is_ok_and(|dir| dir.has_agent());
    match chosen.map(PathBuf::from).filter(is_node) {
        Some(dir) => [dir].into(),
        None => {
            let usual = Some(PathBuf::from(find::NODE_DIR)).filter(is_node);
            running::nodes().into_iter().chain(usual).collect()
        }
    }
}

/// Returns the metrics page of each process of these nodes, and of each mount that no agent
/// started.
pub async fn pages(nodes: &BTreeSet<PathBuf>) -> Vec<String> {
    let (mut pages, mut units) = (Vec::new(), BTreeSet::new());
    for dir in nodes.iter().map(|node| node.join("run")).chain([default_run_dir()]) {
        for pid in run_socket::answering(&dir, Question::Metrics) {
            let asked = run_socket::ask(&dir, pid, Question::Metrics);
            match tokio::time::timeout(ANSWER_TIMEOUT, asked).await {
                Ok(Ok(page)) => {
                    pages.push(distinct(&String::from_utf8_lossy(&page), pid, &mut units));
                }
                // It may have died, or belong to another user.
                Ok(Err(error)) => log::debug!("process {pid} does not tell its figures: {error}"),
                Err(_) => log::warn!("process {pid} hangs: it does not report its metrics"),
            }
        }
    }
    pages
}

/// Appends the process ID to the `unit` label of a page if a newer process has that unit already.
/// A replaced mount runs beside its successor until its last file is closed.
fn distinct(page: &str, pid: u32, units: &mut BTreeSet<String>) -> String {
    let unit = samples(page).find_map(|found| found.label("unit").map(escaped));
    match unit.map(|unit| format!("{{unit=\"{unit}")) {
        Some(label) if !units.insert(label.clone()) => {
            page.replace(&label, &format!("{label} (pid {pid})"))
        }
        _ => page.to_owned(),
    }
}

/// Returns all metrics as one page for Prometheus.
pub async fn all(chosen: Option<&str>) -> anyhow::Result<String> {
    let nodes = nodes(chosen);
    if nodes.len() > 1 {
        let all: Vec<String> = nodes.iter().map(|dir| dir.display().to_string()).collect();
        bail!("{} clusters run here: pass --cluster with one of {}", all.len(), all.join(", "));
    }
    let mut pages = pages(&nodes).await;
    if pages.is_empty() {
        bail!(
            "no OkapiFS process here reports its metrics to this user: run the command as the user who owns the processes (sudo okapifs metrics)"
        );
    }
    let leads =
        |page: &String| samples(page).any(|found| found.name == LEADER && found.value > 0.0);
    if let Some(node) = nodes.first().filter(|_| pages.iter().any(leads)) {
        match of_cluster(node).await {
            Ok(page) => pages.push(page),
            // A leader that has just lost its majority cannot report on the cluster, and another
            // monitor will soon lead.
            Err(error) => log::warn!("the cluster-wide metrics are missing: {error:#}"),
        }
    }
    Ok(merged(&pages))
}

async fn of_cluster(node: &Path) -> anyhow::Result<String> {
    let admin = Admin::connect(&find::configured(&find::config_dir(node)?)?).await?;
    let status = admin.status().await?;
    let volumes = admin.volumes().await?;
    let mut page = Page::default();
    let health = match status.health {
        Health::Ok => 0,
        Health::Warn => 1,
        Health::Error => 2,
    };
    page.gauges("health_status", "0 is healthy, 1 a warning, 2 an error.", [(None, health)]);
    page.gauges(
        "stripes_at_risk",
        "Stripes with fewer intact shards than they should have.",
        [(None, status.stripes.at_risk)],
    );
    let servers =
        || status.servers.iter().map(|server| (Some(("server", server.name.as_str())), server));
    page.gauges(
        "server_up",
        "1 if the server is up.",
        servers().map(|(label, server)| (label, u8::from(server.state == ServerState::Up))),
    );
    page.gauges(
        "server_fast",
        "1 for a fast server, whose capacity is not free space.",
        servers().map(|(label, server)| (label, u8::from(server.is_fast()))),
    );
    page.gauges(
        "server_used_bytes",
        "Space used by the server's shards.",
        servers().map(|(label, server)| (label, server.used_bytes)),
    );
    page.gauges(
        "server_capacity_bytes",
        "The server's capacity for shards.",
        servers().map(|(label, server)| (label, server.capacity_bytes)),
    );
    let volumes = || {
        let volumes = volumes.iter().take(VOLUMES_MAX);
        volumes.map(|volume| (Some(("volume", volume.path.as_str())), volume))
    };
    page.gauges(
        "volume_used_bytes",
        "Bytes of content in the volume.",
        volumes().map(|(label, volume)| (label, volume.used_bytes)),
    );
    page.gauges(
        "volume_quota_bytes",
        "The volume's quota, if it has one.",
        volumes().filter_map(|(label, volume)| Some((label, volume.quota_bytes?))),
    );
    add_quotas(&mut page, quotas::list(&admin, status.level, Ino::ROOT).await?);
    let mirrors = admin.mirrors().await?;
    let ids = Vec::from_iter(mirrors.iter().map(|mirror| format!("{:08x}", mirror.id)));
    let mirrors = || ids.iter().map(|id| Some(("mirror", id.as_str()))).zip(&mirrors);
    page.gauges(
        "mirror_age_seconds",
        "The age of the mirror's last complete copy, if it has one.",
        mirrors().filter_map(|(label, mirror)| Some((label, mirrors::age_s(mirror)?))),
    );
    page.gauges(
        "mirror_overdue",
        "1 if the mirror has a schedule, and no complete copy from its last two periods.",
        mirrors().map(|(label, mirror)| (label, u8::from(mirrors::is_overdue(mirror)))),
    );
    Ok(page.text())
}

/// Adds the use and the limits of the fullest users and groups.
fn add_quotas(page: &mut Page, rows: Vec<Row>) {
    type Figure = fn(&Row) -> Option<u64>;
    let families: [(&str, &str, Figure); 4] = [
        ("owner_used_bytes", "Bytes that a user or a group with a quota owns.", |it| {
            Some(it.used?.bytes)
        }),
        ("owner_used_files", "Files that a user or a group with a quota owns.", |it| {
            Some(it.used?.files)
        }),
        ("owner_quota_bytes", "Its limit on bytes, if it has one.", |it| {
            quotas::limit(it.limit.bytes)
        }),
        ("owner_quota_files", "Its limit on files, if it has one.", |it| {
            quotas::limit(it.limit.files)
        }),
    ];
    let rows = quotas::fullest(rows).into_iter().take(ACCOUNTS_MAX);
    let rows = Vec::from_iter(rows.map(|row| (row.account.to_string(), row)));
    for (name, help, figure) in families {
        let figures = rows.iter().filter_map(|(owner, row)| {
            Some(([("volume", row.path.as_str()), ("owner", owner.as_str())], figure(row)?))
        });
        page.gauges_by_pair(name, help, figures);
    }
}

/// Merges several pages into one. The format requires the samples of a family to be adjacent.
fn merged(pages: &[String]) -> String {
    let mut families: Vec<(&str, Vec<&str>)> = Vec::new();
    for page in pages {
        let mut at = None;
        for line in page.lines() {
            if line.starts_with("# HELP ") {
                let known = families.iter().position(|(head, _)| *head == line);
                at = Some(known.unwrap_or(families.len()));
                if known.is_none() {
                    families.push((line, Vec::new()));
                }
            } else if let Some((_, lines)) = at.and_then(|at: usize| families.get_mut(at))
                && !(line.starts_with('#') && lines.contains(&line))
            {
                lines.push(line);
            }
        }
    }
    families.retain(|(_, lines)| lines.iter().any(|line| !line.starts_with('#')));
    let lines = families.into_iter().flat_map(|(head, lines)| std::iter::once(head).chain(lines));
    lines.flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_stay_together_and_have_one_heading() {
        let page = |unit: &str| {
            let mut page = Page::of(unit.to_owned());
            page.gauges("b", "Bees.", [(None, 1)]);
            page.gauges("none", "Nothing.", std::iter::empty::<(Option<(&str, &str)>, u8)>());
            page.gauges("c", "Seas.", [(None, 2)]);
            page.text()
        };
        let expected = r#"# HELP okapifs_b Bees.
# TYPE okapifs_b gauge
okapifs_b{unit="x"} 1
okapifs_b{unit="y"} 1
# HELP okapifs_c Seas.
# TYPE okapifs_c gauge
okapifs_c{unit="x"} 2
okapifs_c{unit="y"} 2
"#;
        assert_eq!(merged(&[page("x"), page("y")]), expected);
    }
}
