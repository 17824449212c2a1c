//! `okapifs top`: shows the live activity of this machine's mounts, or of all machines' programs.

use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};
use std::time::{Duration, Instant};

use anyhow::bail;

use okapifs_config::find;
use okapifs_protocol::wire::activity::Grouping;
use okapifs_text::print;
use okapifs_tools::activity::top::{self, Top};
use okapifs_tools::admin::{self, Admin};
use okapifs_tools::metrics::collect;
use okapifs_tools::metrics::sample::{Sample, samples};

/// Show the live load of local mounts, or of the programs on all machines.
///
/// Every second, prints the requests that programs made on this machine's mounts, how long they
/// waited, and the bytes transferred. `99 % WITHIN` is an upper bound: 99% of the requests took at
/// most that long.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Exit after this many seconds.
    #[arg(short = 'n', long, value_name = "N")]
    seconds: Option<u64>,

    /// Show the busiest programs of all machines instead. This needs an administrator's client.
    #[arg(long)]
    all: bool,

    /// Add up the load by program (the default), user, machine or file.
    #[arg(long, requires = "all", value_name = "WHAT", value_parser = top::grouping)]
    by: Option<Grouping>,

    /// Print JSON, one object per second (described in docs/reference/json.md).
    #[arg(long, requires = "all")]
    json: bool,
}

const INTERVAL: Duration = Duration::from_secs(1);
/// The time for the mounts' first reports to reach the leader.
const REPORT_DELAY: Duration = Duration::from_millis(300);
const HEADING: [&str; 8] =
    ["MOUNT", "READ/S", "WRITTEN/S", "UNSAVED", "REQUEST", "A SECOND", "MEAN", "99 % WITHIN"];

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    if arguments.all {
        let cluster = find::cluster(cluster)?;
        return admin::run(&cluster, async |admin| show_all(arguments, admin).await);
    }
    admin::block_on(async {
        let (mut before, mut since) = (look(cluster).await, Instant::now());
        if before.is_empty() {
            bail!(
                "no mount on this machine reports its activity to this user: mount one, or run the command as the user who mounted it (sudo okapifs top)"
            );
        }
        let mut rounds = 0..arguments.seconds.unwrap_or(u64::MAX);
        while rounds.next().is_some() {
            tokio::time::sleep(INTERVAL).await;
            let now = look(cluster).await;
            let took = since.elapsed();
            since = Instant::now();
            show(&rows(&before, &now, took));
            before = now;
        }
        Ok(())
    })
}

async fn show_all(arguments: &Arguments, admin: &Admin) -> anyhow::Result<()> {
    let by = arguments.by.unwrap_or(Grouping::Program);
    Top::of(admin, by).await?;
    tokio::time::sleep(REPORT_DELAY).await;
    for _ in (0..arguments.seconds.unwrap_or(u64::MAX)).take_while(|_| !print::is_closed()) {
        tokio::time::sleep(INTERVAL).await;
        let top = Top::of(admin, by).await?;
        if arguments.json {
            print::all([format!("{}\n", top.json())])?;
        } else {
            show(&top.table());
        }
    }
    Ok(())
}

fn show(table: &[Vec<String>]) {
    if stdout().is_terminal() {
        // Clear the screen, and move the cursor to the top.
        print::line("\x1b[H\x1b[2J");
    }
    print::table(table);
}

async fn look(cluster: Option<&str>) -> Mounts {
    let pages = collect::pages(&collect::nodes(cluster)).await;
    mounts(pages.iter().flat_map(|page| samples(page)))
}

/// The counters of each mount, by mountpoint.
type Mounts = BTreeMap<String, Mount>;

#[derive(Clone, Debug, Default)]
struct Mount {
    read: f64,
    written: f64,
    unsaved: f64,
    requests: BTreeMap<String, Requests>,
}

#[derive(Clone, Debug, Default)]
struct Requests {
    count: f64,
    seconds: f64,
    /// The histogram: each bound in seconds, with the number of requests that took at most that
    /// long.
    within: Vec<(f64, f64)>,
}

fn mounts(samples: impl Iterator<Item = Sample>) -> Mounts {
    let mut mounts = Mounts::new();
    for found in samples {
        let label = |name| found.label(name).unwrap_or_default().to_owned();
        let (mount, value) = (|| label("unit"), found.value);
        // Only mounts have these metrics.
        match found.name.as_str() {
            "read_bytes_total" => mounts.entry(mount()).or_default().read = value,
            "written_bytes_total" => mounts.entry(mount()).or_default().written = value,
            "dirty_bytes" => mounts.entry(mount()).or_default().unsaved = value,
            name => {
                let Some(part) = name.strip_prefix("fuse_request_duration_seconds_") else {
                    continue;
                };
                let requests = &mut mounts.entry(mount()).or_default().requests;
                let requests = requests.entry(label("op")).or_default();
                match part {
                    "count" => requests.count = value,
                    "sum" => requests.seconds = value,
                    _ => {
                        let bound = label("le").parse().ok();
                        requests.within.push((bound.unwrap_or(f64::INFINITY), value));
                    }
                }
            }
        }
    }
    mounts
}

impl Requests {
    /// Returns the requests that were made since `before`. A restarted mount counts from zero.
    fn after(&self, before: &Self) -> Self {
        if self.count < before.count {
            return self.clone();
        }
        let known = before.within.iter().map(|(_, count)| *count).chain(std::iter::repeat(0.0));
        Self {
            count: self.count - before.count,
            seconds: self.seconds - before.seconds,
            within: self
                .within
                .iter()
                .zip(known)
                .map(|((le, now), was)| (*le, now - was))
                .collect(),
        }
    }

    fn row(&self, op: &str, took: Duration) -> [String; 4] {
        let most = self.within.iter().find(|(_, count)| *count >= 0.99 * self.count);
        [
            op.to_owned(),
            format!("{:.0}", self.count / took.as_secs_f64()),
            millis(self.seconds / self.count),
            millis(most.map_or(f64::INFINITY, |(bound, _)| *bound)),
        ]
    }
}

fn rows(before: &Mounts, now: &Mounts, took: Duration) -> Vec<Vec<String>> {
    let mut rows = vec![HEADING.map(str::to_owned).to_vec()];
    for (at, mount) in now {
        let before = before.get(at).cloned().unwrap_or_default();
        let rate = |now: f64, was: f64| format!("{}/s", bytes((now - was) / took.as_secs_f64()));
        let (read, written) = (rate(mount.read, before.read), rate(mount.written, before.written));
        let mut row = vec![at.clone(), read, written, bytes(mount.unsaved)];
        for (op, requests) in &mount.requests {
            let requests = match before.requests.get(op) {
                Some(before) => requests.after(before),
                None => requests.clone(),
            };
            if requests.count > 0.0 {
                row.resize(4, String::new());
                row.extend(requests.row(op, took));
                rows.push(std::mem::take(&mut row));
            }
        }
        // An idle mount still gets a row.
        if !row.is_empty() {
            rows.push(row);
        }
    }
    rows
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "what is below zero is shown as zero, and the rest in three digits"
)]
fn bytes(count: f64) -> String {
    print::bytes(count as u64)
}

fn millis(seconds: f64) -> String {
    match seconds.is_finite() {
        true => format!("{} ms", (seconds * 1e6).round() / 1e3),
        false => "> 10 s".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::metrics::{Durations, Page};

    #[test]
    fn rows_show_the_activity_between_two_samples() {
        let took = Durations::new();
        let look = |read: u64| {
            let mut page = Page::of("/mnt/okapi".to_owned());
            page.counters("read_bytes_total", "", [(None, read)]);
            page.gauges("dirty_bytes", "", [(None, 2048)]);
            page.durations("fuse_request_duration_seconds", "", [(Some(("op", "read")), &took)]);
            let mut server = Page::of("server-1".to_owned());
            server.gauges("build_info", "", [(None, 1)]);
            mounts(samples(&(page.text() + &server.text())))
        };
        took.add(Duration::from_secs(9));
        let before = look(4096);
        let idle = ["/mnt/okapi", "0 bytes/s", "0 bytes/s", "2.0 KiB"];
        assert_eq!(rows(&before, &before, Duration::from_secs(1))[1..], [idle.map(str::to_owned)]);

        (0..200).for_each(|_| took.add(Duration::from_micros(90)));
        took.add(Duration::from_micros(182_000));
        let shown = &rows(&before, &look(4096 + 4096), Duration::from_secs(2))[1..];
        let busy = [
            "/mnt/okapi",
            "2.0 KiB/s",
            "0 bytes/s",
            "2.0 KiB",
            "read",
            "100",
            "0.995 ms",
            "0.1 ms",
        ];
        assert_eq!(shown, [busy.map(str::to_owned)]);
    }
}
