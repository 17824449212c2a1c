//! Counts the leader's work at rest, under load and during a failover.
//!
//! `OKAPIFS_MACHINES` sets the number of servers, and of mounts. Computing takes no simulated time,
//! so the counts show how the work grows, and not how long programs would wait.

#![allow(clippy::print_stdout, reason = "the counts are the result")]

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::programs::{READ_WRITE, ROOT, new_inode};
use crate::run::scenario;
use okapifs_client::Fs;
use okapifs_client::fs::Place;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Errno, FileKind, Ino};
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::process::Work;
use okapifs_runtime::sim::world;

const PHASE: Duration = Duration::from_secs(10);
const FILES_PER_MOUNT: u32 = 10;

#[test]
fn the_leader_sends_a_few_messages_per_machine_and_per_change() {
    let count =
        std::env::var("OKAPIFS_MACHINES").map_or(10, |count| count.parse().expect("a number"));
    scenario(
        Shape { monitors: 3, servers: count, mounts: count, ..Shape::SMALL },
        async |cluster| {
            let machines = u64::from(cluster.shape.mounts);
            let dirs = on_all_mounts(cluster, |fs, number| async move {
                let dir = fs
                    .make(
                        ROOT,
                        Ino::ROOT,
                        number.to_string().as_bytes(),
                        new_inode(FileKind::Directory),
                    )
                    .await?;
                fs.sync_all().await.map(|()| dir.ino)
            })
            .await;
            let dirs: Arc<[Ino]> = dirs.into();
            sleep(PHASE).await;

            let at_rest = measure(cluster, "at rest", sleep(PHASE)).await;
            assert!(
                at_rest.sends < 600 + 30 * machines,
                "a server reports every second, and a mount every other"
            );

            let each_second = store(&dirs, 0..FILES_PER_MOUNT, PHASE / FILES_PER_MOUNT);
            let loaded = measure(cluster, "under load", on_all_mounts(cluster, each_second)).await;
            assert!(loaded.sends < at_rest.sends + 60 * machines * u64::from(FILES_PER_MOUNT));

            let once = store(&dirs, FILES_PER_MOUNT..FILES_PER_MOUNT + 1, Duration::ZERO);
            let leader = Fault::new(Kind::Kill, &[&leader()]);
            let failover =
                measure(cluster, "failover", leader.during(cluster, on_all_mounts(cluster, once)))
                    .await;
            assert!(failover.sends < 600 + 150 * machines);
        },
    );
}

fn leader() -> String {
    world::get().marks.last(LEADS).expect("the cluster has started")
}

/// Prints and returns the work of the monitor that leads when `phase` is over.
async fn measure<T>(cluster: &Cluster, name: &str, phase: impl Future<Output = T>) -> Work {
    cluster
        .of_role("monitor")
        .for_each(|host| host.machine.hardware.lock().work = Some(Work::default()));
    let changes = || cluster.newest(query::op_seq).expect("it is in memory").0;
    let (since, before) = (Instant::now(), changes());
    phase.await;
    let work = cluster.host(&leader()).machine.hardware.lock().work.expect("it is counted");
    println!(
        "{name}: in {:.1?}, {} changes, {} sends, {} KiB, {:.0?} of processor time",
        since.elapsed(),
        changes() - before,
        work.sends,
        work.bytes_sent >> 10,
        work.processor
    );
    work
}

/// Returns a program that creates, writes and syncs these files of 4 KiB in its own directory.
fn store(
    dirs: &Arc<[Ino]>,
    files: std::ops::Range<u32>,
    pause: Duration,
) -> impl Fn(Arc<Fs>, usize) -> futures::future::BoxFuture<'static, Result<(), Errno>>
+ Clone
+ Send
+ use<> {
    let dirs = Arc::clone(dirs);
    move |fs, number| {
        let (dir, files, phase) =
            (dirs[number], files.clone(), pause.mul_f64(number as f64 / dirs.len() as f64));
        Box::pin(async move {
            let start = Instant::now() + phase;
            for (at, file) in (0..).zip(files) {
                tokio::time::sleep_until(start + pause * at).await;
                let (_, handle) =
                    fs.create(ROOT, dir, file.to_string().as_bytes(), 0o644, READ_WRITE).await?;
                fs.write(handle, Place::At(0), vec![1; 4096].into(), true).await?;
                fs.release(handle).await;
            }
            Ok(())
        })
    }
}

async fn on_all_mounts<T, F>(
    cluster: &Cluster,
    program: impl Fn(Arc<Fs>, usize) -> F + Clone + Send + 'static,
) -> Vec<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Errno>> + Send,
{
    let runs = cluster.mounts().into_iter().enumerate().map(async |(number, mount)| {
        let program = program.clone();
        mount
            .call(move |fs| program(fs, number))
            .await
            .expect("the mount lives")
            .expect("no call fails")
    });
    join_all(runs).await
}
