//! The steps, and the order in which they run.

mod build;
mod commands;
mod coverage;
mod degraded;
mod drain;
mod fast;
mod janitor;
mod monitors;
mod node;
mod starts;
mod upgrade;
mod web;
mod wide;
mod workloads;

use std::path::PathBuf;

use anyhow::Context;

use crate::bench::Bench;
use crate::cluster::Cluster;
use crate::common::waits;
use crate::report::Report;

/// The steps in the order in which they run. Those that start an agent come after `Janitor`,
/// because an agent always starts the janitor, which changes the data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Step {
    /// Start a server without a cache, after a clean stop, and after SIGKILL.
    Starts,
    /// Restart a monitor, force an election, and add a monitor.
    Monitors,
    /// Run every operator command on a healthy cluster.
    Commands,
    /// Send every query of the web UI.
    Web,
    /// Assess the health with one server down, two down, and one wiped.
    Degraded,
    /// List the lost files and their snapshots with two servers down.
    Lost,
    /// Do nothing for a minute, while the servers probe their disks and the leader pings them.
    Idle,
    /// Lock one file for every 100 stripes, unmount, and let the leader forget those locks.
    Courtesy,
    /// Append to a log, run `find`, and read the disk image.
    Workloads,
    /// Drain a server, alone and beside a log.
    Drain,
    /// Repeat the clean start and the drain at 150 operations a second.
    Throttled,
    /// Let the janitor defragment the disk image, and delete the snapshots.
    Janitor,
    /// Run `up` and `down`.
    Up,
    /// Run `rescue` and `recover`.
    Recover,
    /// Upgrade a cluster of the last release on slow disks, and cut its power, at a tenth of the
    /// stripes.
    Upgrade,
    /// Force an election and assess the health with 400 mock servers, at a tenth of the stripes.
    Wide,
    /// Start a fast server whose limit on packs holds a hundredth of the stripes.
    Fast,
}

pub(crate) struct Plan {
    pub(crate) dir: PathBuf,
    pub(crate) program: PathBuf,
    pub(crate) released: Option<PathBuf>,
    pub(crate) steps: Vec<Step>,
}

type Run = fn(&mut Bench<'_>) -> anyhow::Result<()>;

impl Step {
    /// Returns the step's function, unless it builds a cluster of its own.
    fn on_main_cluster(self) -> Option<Run> {
        Some(match self {
            Self::Starts => starts::run,
            Self::Monitors => monitors::run,
            Self::Commands => commands::run,
            Self::Web => web::run,
            Self::Degraded => degraded::run,
            Self::Lost => degraded::lost,
            Self::Idle => workloads::idle,
            Self::Courtesy => workloads::courtesy,
            Self::Workloads => workloads::run,
            Self::Drain => drain::run,
            Self::Throttled => drain::throttled,
            Self::Janitor => janitor::run,
            Self::Up => node::up_and_down,
            Self::Recover => node::rescue_and_recover,
            Self::Upgrade | Self::Wide | Self::Fast => return None,
        })
    }
}

impl Plan {
    /// Runs the steps at one size. Failures go into the report.
    pub(crate) fn run(&self, stripes: u64, report: &mut Report) {
        let main = Vec::from_iter(self.steps.iter().filter_map(|step| step.on_main_cluster()));
        if !main.is_empty() {
            self.with_cluster("main", stripes, build::SERVERS, report, |bench| {
                build::run(bench)?;
                bench.cluster.run("okapifs check")?;
                for run in main {
                    bench.cluster.wait_for_backups()?;
                    let outcome = run(bench);
                    bench.note(outcome);
                    build::restore_and_compare(&mut bench.cluster)?;
                }
                Ok(())
            });
        }
        if let Some(released) = &self.released
            && self.steps.contains(&Step::Upgrade)
        {
            self.with_cluster("upgrade", stripes / 10, build::SERVERS, report, |bench| {
                upgrade::run(bench, released, &self.program)
            });
        }
        if self.steps.contains(&Step::Wide) {
            self.with_cluster("wide", stripes / 10, wide::SERVERS, report, wide::run);
        }
        if self.steps.contains(&Step::Fast) {
            let shards = fast::SHARDS_MIN + stripes / 100;
            self.with_cluster("fast", shards, fast::SERVERS, report, fast::run);
        }
    }

    /// Runs `work` in a new directory, and then removes the cluster that it has built there.
    fn with_cluster(
        &self,
        name: &str,
        stripes: u64,
        servers: usize,
        report: &mut Report,
        work: impl FnOnce(&mut Bench<'_>) -> anyhow::Result<()>,
    ) {
        println!("{stripes:>9} building the {name} cluster");
        waits::allow_for(stripes);
        let dir = self.dir.join(format!("{name}-{stripes}"));
        let outcome = Cluster::new(dir, &self.program, servers).and_then(|cluster| {
            let mut bench = Bench { cluster, stripes, report };
            let outcome =
                work(&mut bench).with_context(|| format!("the {name} cluster is given up"));
            if outcome.is_err() {
                bench.note(outcome);
                bench.note(bench.cluster.print_logs());
            }
            bench.cluster.remove()
        });
        if let Err(error) = outcome {
            report.fail(stripes, format_args!("{error:#}"));
        }
    }
}
