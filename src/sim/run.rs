//! One run of a plan or a scenario, from the first boot to the last check.

use std::time::Duration;

use anyhow::Context;
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout_at};

use super::checker::Checker;
use super::checks;
use super::cluster::{Cluster, Shape};
use super::plan::{self, Plan, Timed};
use super::program::{History, Program, ROOT};
use crate::client::fs::NewInode;
use crate::env::sim::SeededRandom;
use crate::env::sim::run::{enter, simulate_as};
use crate::types::{Errno, FileKind, Ino};

/// How long calls may still take once all faults are healed.
const LIVENESS: Duration = Duration::from_secs(60);

/// Runs the plan in the working directory, and exits the process with the outcome.
pub(super) fn run(plan: Plan) -> ! {
    enter(plan.seed, plan.has_small_sizes, async move || {
        let cluster = &start(plan.shape).await;
        let faults = plan.faults.iter().map(|Timed { at_ms, lasts_ms, fault }| async {
            sleep(Duration::from_millis(*at_ms)).await;
            fault.during(cluster, sleep(Duration::from_millis(*lasts_ms))).await;
        });
        let healed = Duration::from_millis(plan.healed_ms());
        join(work(cluster, &plan.programs, healed), join_all(faults)).await;
        checks::check_at_rest(cluster).await;
        checks::check_leaks(cluster).await;
    })
}

/// Runs the body of the calling test against a new cluster. `OKAPIFS_SCHEDULE` is its seed.
pub(super) fn scenario<F: AsyncFnOnce(&Cluster) + Send + 'static>(shape: Shape, script: F) {
    simulate_as::<F>(async move || script(&start(shape).await).await);
}

async fn start(shape: Shape) -> Cluster {
    let started = Cluster::start(shape).await;
    started
        .unwrap_or_else(|error| Checker::Errors.fail(format_args!("without any fault: {error:#}")))
}

/// Runs `script` while a few programs use all mounts and check every answer.
pub(super) async fn under_load<T>(cluster: &Cluster, script: impl Future<Output = T>) -> T {
    let programs = [1, 2].map(|seed| plan::Program::new(&SeededRandom::new(seed)));
    join(script, work(cluster, &programs, Duration::from_secs(20))).await.0
}

async fn work(cluster: &Cluster, programs: &[plan::Program], time: Duration) {
    let dirs = make_directories(cluster, programs.len()).await.expect("nothing has failed yet");
    let healed = Instant::now() + time;
    let programs = programs.iter().zip(&dirs).map(|(program, dir)| async move {
        let history = History::default();
        let running = Program::new(cluster, &cluster.admin, program, &history, *dir).run(healed);
        if timeout_at(healed + LIVENESS, running).await.is_err() {
            Checker::Liveness.fail(format_args!(
                "a call still waits {LIVENESS:?} after the last fault:\n{}",
                history.last_lines()
            ));
        }
    });
    tokio::select! {
        _ = join_all(programs) => {}
        never = checks::watch_status(cluster) => never,
    }
}

/// Makes a directory for each program, durably.
async fn make_directories(cluster: &Cluster, count: usize) -> anyhow::Result<Vec<Ino>> {
    let mount = cluster.mounts().remove(0);
    let made = mount.call(move |fs| async move {
        let mut dirs = Vec::new();
        for number in 0..count {
            let new =
                NewInode { kind: FileKind::Directory, mode: 0o755, rdev: 0, target: Vec::new() };
            dirs.push(fs.make(ROOT, Ino::ROOT, format!("d{number}").as_bytes(), new).await?.ino);
        }
        fs.sync_all().await?;
        Ok::<Vec<Ino>, Errno>(dirs)
    });
    Ok(made.await.context("the mount died")??)
}
