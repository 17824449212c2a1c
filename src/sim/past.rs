//! A plan that checks what the cluster keeps of its past.
//!
//! A volume first gets a history with deleted files. The plan then draws [`Event`]s, and those
//! files must be readable after each one.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::{OptionFuture, join3};
use serde::{Deserialize, Serialize};
use tokio::time::{advance, sleep};

use super::checker::Checker;
use super::checks::eventually;
use super::choices::pick;
use super::cluster::{Cluster, Shape};
use super::faults::{Fault, Kind};
use super::files::{Files, content};
use super::setup::VolumeSetup;
use okapifs_protocol::types::limits::SNAPDIR;
use okapifs_protocol::types::{DiskRoom, Errno, Ino};
use okapifs_protocol::wire::admin::Request;
use okapifs_runtime::disk::Disk;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

/// Enough files that a short monitor would gain by dropping them.
const DELETED_FILES: usize = 800;
const FILE_BYTES: usize = 100;

/// A monitor believes a date after an hour without a step.
const BELIEF_TIME: Duration = Duration::from_mins(61);
/// The leader thins the histories, or drops them, several times within this time.
const THINNING_TIME: Duration = Duration::from_secs(150);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Past {
    events: Vec<Event>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Event {
    /// A snapshot covers volumes that a program writes to in turn, and the leader may die in it.
    NestedSnapshot { volumes: Vec<VolumeSetup>, after_ms: u64, leader_dies_after_ms: Option<u64> },
    /// The date of these machines is ahead by more than the length of the history, for an hour.
    WrongDate { machines: Vec<String>, days: u64, reboots: Option<String> },
    /// One monitor has only its reserve left while another one reboots.
    TightMonitor { tight: String, reboots: String },
}

impl Past {
    pub(super) fn new(random: &SeededRandom, shape: Shape) -> Self {
        let monitors = shape.all("monitor");
        let first = random.below(monitors.len() as u64) as usize;
        let monitor = |later: usize| monitors[(first + later) % monitors.len()].clone();
        let mut events = vec![
            Event::NestedSnapshot {
                volumes: (0..2 + random.below(9)).map(|_| VolumeSetup::new(random)).collect(),
                after_ms: random.below(500),
                leader_dies_after_ms: (random.below(2) == 0).then(|| random.below(30)),
            },
            match random.below(2) {
                0 => Event::TightMonitor { tight: monitor(0), reboots: monitor(1) },
                _ => Event::WrongDate {
                    machines: pick(random, &[shape.machines(), monitors.clone()]),
                    days: pick(random, &[2, 60, 3650]),
                    reboots: (random.below(2) == 0).then(|| monitor(0)),
                },
            },
        ];
        events.rotate_left(random.below(2) as usize);
        Self { events }
    }

    pub(super) async fn run(&self, cluster: &Cluster) {
        let version = or_fail("making history", make_history(cluster).await);
        for event in &self.events {
            Box::pin(event.run(cluster)).await;
            eventually(Checker::Liveness, async || cluster.are_mounted()).await;
            let path = format!("kept/{SNAPDIR}/{version}/0");
            let read = Files::on(cluster, 2).read(&path).await;
            if read != Ok(content("0", FILE_BYTES)) {
                Checker::Snapshots.fail(format_args!("after {event:?}, {path} gives {read:?}"));
            }
        }
    }
}

impl Event {
    async fn run(&self, cluster: &Cluster) {
        match self {
            Self::NestedSnapshot { volumes, after_ms, leader_dies_after_ms } => {
                let top = or_fail("creating volumes", create_volumes(cluster, volumes).await);
                let is_taken = Cell::new(false);
                let delay = Duration::from_millis(*after_ms);
                let snapshot = async {
                    sleep(delay).await;
                    let request =
                        Request::CreateNestedSnapshot { directory: top, name: "all".to_owned() };
                    or_fail("the snapshot", cluster.admin.change(request).await);
                    is_taken.set(true);
                };
                let death = OptionFuture::from(leader_dies_after_ms.map(async |ms| {
                    sleep(delay + Duration::from_millis(ms)).await;
                    let kill = Fault::new(Kind::Kill, &[&cluster.leader().machine.name]);
                    kill.during(cluster, sleep(Duration::from_secs(3))).await;
                }));
                let (counted, (), _) =
                    join3(count(cluster, volumes.len(), &is_taken), snapshot, death).await;
                or_fail("counting", counted.map_err(anyhow::Error::from));
                check_one_moment(cluster, volumes.len()).await;
            }
            Self::WrongDate { machines, days, reboots } => {
                let set = |ahead| {
                    for name in machines {
                        cluster.host(name).machine.hardware.lock().clock_ahead = ahead;
                    }
                };
                set(Duration::from_hours(24 * days));
                OptionFuture::from(reboots.as_ref().map(|name| cluster.host(name).restart())).await;
                sleep(THINNING_TIME / 2).await;
                advance(BELIEF_TIME).await;
                sleep(THINNING_TIME).await;
                set(Duration::ZERO);
            }
            Self::TightMonitor { tight, reboots } => {
                let reboot = Fault::new(Kind::Kill, &[reboots]);
                while_tight(cluster, tight, reboot.during(cluster, sleep(THINNING_TIME))).await;
            }
        }
    }
}

/// Runs `script` while a monitor has only its reserve of disk space left.
pub(super) async fn while_tight(
    cluster: &Cluster,
    monitor: &str,
    script: impl Future<Output = ()>,
) {
    let disk = cluster.host(monitor).machine.disk(&cluster.dir.of(monitor));
    let capacity = disk.true_usage().1.total_bytes;
    // The reserve is an eighth of a small disk, and another program leaves a tenth.
    let taken = disk.create_new("other").and_then(|it| it.write(0, &vec![1; 900 << 10]));
    or_fail("filling a disk", taken.map_err(anyhow::Error::from));
    disk.resize(1000 << 10);
    wait_for_tight_monitors(cluster, 1).await;
    Box::pin(script).await;
    disk.resize(capacity);
    wait_for_tight_monitors(cluster, 0).await;
}

/// Waits until the leader knows of this many monitors that lack space, and takes changes.
async fn wait_for_tight_monitors(cluster: &Cluster, count: usize) {
    eventually(Checker::Liveness, async || {
        let monitors = cluster.admin.status().await?.monitors;
        let tight = monitors.iter().filter(|it| it.room != DiskRoom::Enough).count();
        ensure!(tight == count, "{tight} monitors lack space");
        Ok(Files::on(cluster, 1).write_synced(&format!("probe-{count}"), b"text").await?)
    })
    .await;
}

/// Returns the name of an automatic snapshot of the volume `kept`, whose files have been deleted.
async fn make_history(cluster: &Cluster) -> anyhow::Result<String> {
    let files = Files::on(cluster, 1);
    let directory = files.mkdir("kept").await?;
    files.sync().await?;
    VolumeSetup::default().create(cluster, directory).await?;
    cluster.admin.have_done(&Request::SetHistory { directory, days: 0 }).await?;
    for name in (0..DELETED_FILES).map(|number| number.to_string()) {
        files.write(&format!("kept/{name}"), &content(&name, FILE_BYTES)).await?;
    }
    files.sync().await?;
    // The first change after history is turned on gets a snapshot at once.
    cluster.admin.have_done(&Request::SetHistory { directory, days: 1 }).await?;
    for number in 0..DELETED_FILES {
        files.unlink(&format!("kept/{number}")).await?;
    }
    files.sync().await?;
    let versions = files.list(&format!("kept/{SNAPDIR}")).await?;
    versions.into_iter().next().context("the volume has no automatic snapshot")
}

/// Returns the path of a volume below `top`. Every second volume is inside the one before it.
fn nested(number: usize) -> String {
    if number.is_multiple_of(2) { number.to_string() } else { format!("{}/{number}", number - 1) }
}

async fn create_volumes(cluster: &Cluster, volumes: &[VolumeSetup]) -> anyhow::Result<Ino> {
    let files = Files::on(cluster, 1);
    let top = files.mkdir("top").await?;
    files.sync().await?;
    VolumeSetup::default().create(cluster, top).await?;
    for (number, setup) in volumes.iter().enumerate() {
        let directory = files.mkdir(&format!("top/{}", nested(number))).await?;
        files.sync().await?;
        // A volume with encrypted names cannot contain another.
        let setup = if number.is_multiple_of(2) { VolumeSetup::default() } else { *setup };
        setup.create(cluster, directory).await?;
        files.write_synced(&format!("top/{}/round", nested(number)), &0_u64.to_be_bytes()).await?;
    }
    Ok(top)
}

/// Writes the number of the round to each volume in turn, from two mounts, and syncs each write.
async fn count(cluster: &Cluster, volumes: usize, is_over: &Cell<bool>) -> Result<(), Errno> {
    for round in (1_u64..).take_while(|_| !is_over.get()) {
        for number in 0..volumes {
            let files = Files::on(cluster, 1 + u16::from(number % 3 == 0));
            let path = format!("top/{}/round", nested(number));
            files.write_synced(&path, &round.to_be_bytes()).await?;
        }
    }
    Ok(())
}

/// At any moment, the first volumes are in one round, and the others in the round before it.
async fn check_one_moment(cluster: &Cluster, volumes: usize) {
    let mut rounds = Vec::new();
    for number in 0..volumes {
        let path = format!("top/{SNAPDIR}/all/{}/round", nested(number));
        match Files::on(cluster, 2).read(&path).await.map(<[u8; 8]>::try_from) {
            Ok(Ok(bytes)) => rounds.push(u64::from_be_bytes(bytes)),
            other => Checker::Snapshots.fail(format_args!("{path} gives {other:?}")),
        }
    }
    if !rounds.is_sorted_by(|a, b| a >= b) || rounds[0] > rounds[volumes - 1] + 1 {
        Checker::Snapshots.fail(format_args!("the volumes never had the rounds {rounds:?}"));
    }
}

pub(super) fn or_fail<T>(what: &str, outcome: anyhow::Result<T>) -> T {
    outcome.unwrap_or_else(|error| Checker::Errors.fail(format_args!("{what} fails: {error:#}")))
}
