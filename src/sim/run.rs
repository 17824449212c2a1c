//! One run of a plan, from the first boot to the last check.

use std::time::Duration;

use anyhow::Context;
use futures::future::{join, join_all};
use tokio::time::{Instant, timeout_at};

use super::checks::{self, eventually};
use super::cluster::{ADMINISTRATOR, Cluster};
use super::faults;
use super::plan::Plan;
use super::program::{History, Program, ROOT};
use super::report::{self, Checker};
use crate::admin::{Admin, payload};
use crate::client::fs::NewInode;
use crate::env::sim::process::{Machine, Process};
use crate::env::sim::{libc, net, world};
use crate::env::system::priority;
use crate::types::{Errno, FileKind, Ino};
use crate::wire::admin::{Request, Response};

/// How long calls may still take once all faults are healed.
const LIVENESS: Duration = Duration::from_secs(60);
/// Unoptimized futures need more than the default.
const STACK_BYTES: usize = 64 << 20;

/// Runs the plan in the working directory, and exits the process with the outcome.
pub(super) fn run(plan: Plan) -> ! {
    // A run does not care about real time, but the unit tests beside it do.
    priority::give_way();
    // A new thread has not seeded its hash maps yet.
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        libc::interpose(plan.seed);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("it needs no I/O");
        runtime.block_on(async {
            world::create(plan.seed, plan.has_small_sizes);
            report::begin();
            let director = Process::new(&Machine::new("simulator", ADMINISTRATOR));
            director.spawn(net::time_out_connections());
            match director.run(direct(&plan)).await {
                Ok(()) => report::pass(),
                Err(error) => Checker::Errors.fail(format_args!("without any fault: {error:#}")),
            }
        })
    });
    thread.expect("a thread can be started").join().expect("a panic ends the run")
}

async fn direct(plan: &Plan) -> anyhow::Result<()> {
    let cluster = &Cluster::start(plan)?;
    let are_mounted = async || {
        anyhow::ensure!(
            cluster.mounts().len() == usize::from(plan.mounts),
            "not all mounts are up"
        );
        Ok(())
    };
    eventually(Checker::Liveness, are_mounted).await;
    let admin = &Admin::of_node(&cluster.dir).await?;
    eventually(Checker::Liveness, async || checks::is_healthy(cluster, admin).await).await;
    if plan.is_encrypted {
        let key = payload!(admin.ask(&Request::MasterKey).await?, Response::MasterKey)?;
        admin.have_done(&Request::KeyIsSaved(key)).await?;
        admin.have_done(&Request::Encrypt { directory: Ino::ROOT }).await?;
    }
    let dirs = make_directories(cluster, plan.programs.len()).await?;

    log::warn!("START");
    let healed = Instant::now() + Duration::from_millis(plan.healed_ms());
    let programs = plan.programs.iter().zip(&dirs).map(|(program, dir)| async move {
        let history = History::default();
        let running = Program::new(cluster, admin, program, &history, *dir).run(healed);
        if timeout_at(healed + LIVENESS, running).await.is_err() {
            Checker::Liveness.fail(format_args!(
                "a call still waits {LIVENESS:?} after the last fault:\n{}",
                history.last_lines()
            ));
        }
    });
    let faults = plan.faults.iter().map(|fault| faults::inject(cluster, fault));
    tokio::select! {
        _ = join(join_all(programs), join_all(faults)) => {}
        never = checks::watch_status(cluster, admin, plan.parity) => never,
    }
    checks::check(cluster, admin, &dirs).await;
    Ok(())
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
