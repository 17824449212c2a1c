//! One run of a plan or a scenario, from the first boot to the last check.

use std::cell::Cell;
use std::time::Duration;

use futures::future::{OptionFuture, join, join_all, join5};
use tokio::time::{sleep, timeout};

use super::checker::Checker;
use super::checks::{self, eventually};
use super::claims::Claim;
use super::cluster::{Cluster, Shape};
use super::faults::Kind;
use super::history::History;
use super::plan::{FAULTS_MS, Plan, Timed};
use super::programs::{Program, Spec};
use super::shutdowns::Shutdowns;
use super::{administrator, observer, setup, space, tiers};
use okapifs_protocol::types::{Ino, scale};
use okapifs_runtime::sim::run::{enter, simulate_as};
use okapifs_runtime::sim::{marks, world};

/// How long calls may still take once all faults are healed.
const LIVENESS: Duration = Duration::from_secs(60);
/// How long a fault waits for its mark. Then it is left out.
const MARK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a mount may need to reconnect, and to learn that it may write again.
const POLICY_TIME: Duration = Duration::from_secs(15);
/// The janitor rewrites only data that has been left alone for a while.
const JANITOR_TIME: Duration = Duration::from_secs(8);

/// Runs the plan in the working directory, and exits the process with the outcome.
pub(super) fn run(plan: Plan) -> ! {
    if plan.small_disks.is_some() {
        scale::shrink();
    }
    enter(plan.seed, plan.has_small_sizes, async move || {
        let cluster = &start(plan.shape).await;
        cluster.watch_durability();
        let claim = OptionFuture::from(plan.has_claim.then(|| Claim::prepare(cluster))).await;
        let shutdowns =
            OptionFuture::from(plan.has_shutdowns.then(|| Shutdowns::prepare(cluster))).await;
        let home = without_faults(setup::apply(cluster, &plan.mounts).await);
        let faults = join_all(plan.faults.iter().map(|fault| inject(cluster, fault)));
        let (bound, least) =
            (plan.bound_ms.map(Duration::from_millis), Duration::from_millis(FAULTS_MS));
        let faults = async {
            let lasting =
                OptionFuture::from(plan.lasting.as_ref().map(|it| Box::pin(it.run(cluster))));
            let shortages =
                OptionFuture::from(plan.small_disks.as_ref().map(|it| Box::pin(it.run(cluster))));
            let past = OptionFuture::from(plan.past.as_ref().map(|it| Box::pin(it.run(cluster))));
            let stops = OptionFuture::from(plan.stops.as_ref().map(|it| Box::pin(it.run(cluster))));
            let faults = join5(faults, lasting, shortages, join(past, stops), sleep(least));
            let faults = async {
                match &shutdowns {
                    Some(shutdowns) => Box::pin(shutdowns.during(faults)).await,
                    None => faults.await,
                }
            };
            match &claim {
                Some(claim) => claim.contest_during(faults).await,
                None => faults.await,
            }
        };
        let script = async {
            tokio::select! { _ = faults => {}
                () = observer::run(cluster, home, plan.observer.as_deref()) => {}
                never = space::drops::watch(cluster) => never,
            }
        };
        let (programs, ()) = work(cluster, home, &plan.programs, bound, script).await;
        checks::check_loss_reports(cluster).await;
        OptionFuture::from(shutdowns.as_ref().map(|it| Box::pin(it.check()))).await;
        checks::check_secrets(cluster);
        administrator::allow_deleting(cluster).await;
        tiers::check_at_rest(cluster).await;
        // Only a janitor restores the parity of stripes that were written during an outage.
        cluster.start_janitors();
        sleep(JANITOR_TIME).await;
        let reached = std::mem::take(&mut *world::get().reached.lock());
        checks::wait_for_newest_level(cluster).await;
        checks::check_at_rest(cluster).await;
        eventually(Checker::Redundancy, async || checks::run_check(cluster, false).await).await;
        // A new process has nothing cached, so it reads what the servers have now.
        cluster.host("mount-1").restart().await;
        eventually(Checker::Liveness, async || cluster.are_mounted()).await;
        for program in &programs {
            in_time(program, program.finish(&cluster.mount(1))).await;
            program.judge();
        }
        // A shortage deletes temporary snapshots, so it comes after the last read.
        tiers::check_while_full(cluster, &plan.full_at_the_end).await;
        checks::check_leaks(cluster).await;
        world::get().marks.print();
        reached
            .requests
            .union(&reached.settings)
            .for_each(|name| println!("{}{name}", marks::REACHED));
    })
}

/// Runs the body of the calling test against a new cluster. `OKAPIFS_SCHEDULE` is its seed.
pub(super) fn scenario<F: AsyncFnOnce(&Cluster) + Send + 'static>(shape: Shape, script: F) {
    simulate_as::<F>(async move || script(&start(shape).await).await);
}

/// Runs `script` while a few programs use all mounts and check every answer.
pub(super) async fn under_load<T>(cluster: &Cluster, script: impl Future<Output = T>) -> T {
    work(cluster, Ino::ROOT, &Spec::usual(), None, script).await.1
}

pub(super) async fn start(shape: Shape) -> Cluster {
    without_faults(Cluster::start(shape).await)
}

fn without_faults<T>(outcome: anyhow::Result<T>) -> T {
    outcome
        .unwrap_or_else(|error| Checker::Errors.fail(format_args!("without any fault: {error:#}")))
}

/// Runs the programs for as long as `script` runs, and judges their answers.
async fn work<'a, T>(
    cluster: &'a Cluster,
    home: Ino,
    specs: &'a [Spec],
    bound: Option<Duration>,
    script: impl Future<Output = T>,
) -> (Vec<Program<'a>>, T) {
    let (mut programs, is_over) = (Vec::new(), &Cell::new(false));
    for spec in specs {
        programs.push(Program::new(spec, home, History::new(cluster, bound)).await);
    }
    log::warn!("START");
    world::get().reached.lock().requests.clear();
    let script = async {
        let done = script.await;
        is_over.set(true);
        done
    };
    let driven = specs.iter().zip(&programs).map(async |(spec, program)| {
        let driving = spec.drive(program, is_over);
        tokio::pin!(driving);
        while !is_over.get() {
            if timeout(Duration::from_secs(1), &mut driving).await.is_ok() {
                return;
            }
        }
        in_time(program, driving).await;
    });
    let done = tokio::select! {
        (done, _) = join(script, join_all(driven)) => done,
        never = checks::watch_status(cluster) => never,
    };
    eventually(Checker::Liveness, async || cluster.are_mounted()).await;
    if cluster.hosts.iter().any(|host| host.state.lock().may_be_read_only) {
        sleep(POLICY_TIME).await;
        cluster.hosts.iter().for_each(|host| host.state.lock().may_be_read_only = false);
    }
    for program in &programs {
        for mount in cluster.mounts() {
            in_time(program, program.finish(&mount)).await;
        }
        program.judge();
    }
    (programs, done)
}

async fn in_time(program: &Program<'_>, calls: impl Future<Output = ()>) {
    if timeout(LIVENESS, calls).await.is_err() {
        let (history, why) = (
            program.history(),
            format_args!("a call still waits {LIVENESS:?} after the last fault"),
        );
        history.fail(Checker::Liveness, history.now(), why);
    }
}

async fn inject(cluster: &Cluster, Timed { at_ms, mark, lasts_ms, fault }: &Timed) {
    sleep(Duration::from_millis(*at_ms)).await;
    let marks = &world::get().marks;
    let marked = match mark {
        Some(mark) => match timeout(MARK_TIMEOUT, marks.next(mark)).await {
            Ok(machine) => machine,
            Err(_) => return,
        },
        None => String::new(),
    };
    let fault = fault.resolved(cluster, &marked);
    let lasting = async {
        sleep(Duration::from_millis(*lasts_ms)).await;
        for name in fault.machines.iter().filter(|_| fault.kind == Kind::Cut) {
            outlast_read_only_session(cluster, name).await;
        }
    };
    fault.during(cluster, lasting).await;
}

/// Waits until a read-only mount that is cut off has lost its session, which an election delays.
/// The models allow a loss only after the end of a session, but this mount loses its unsaved
/// changes in any case. A scenario covers the loss in a session that continues.
async fn outlast_read_only_session(cluster: &Cluster, name: &str) {
    let mount = {
        let state = cluster.host(name).state.lock();
        state.mount.clone().filter(|_| state.may_be_read_only)
    };
    if let Some(mount) = mount {
        let has_ended = async || {
            anyhow::ensure!(!cluster.has_session(mount.session()), "{name} keeps its session");
            Ok(())
        };
        eventually(Checker::Liveness, has_ended).await;
    }
}
