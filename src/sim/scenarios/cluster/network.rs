//! Machines die, hang or lose their network while programs run.
//!
//! No acknowledged change may be lost, a minority must acknowledge nothing, and no call may wait
//! longer than a failover takes.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::workload::longest_wait;
use crate::checks::{check_at_rest, wait_until_healthy};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_protocol::types::{Errno, MonitorRole};
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::world;

const SHAPE: Shape = Shape { monitors: 3, servers: 4, ..Shape::SMALL };
/// The longest wait when a server fails.
const SERVER_FAILOVER: Duration = Duration::from_secs(2);
/// The longest wait when a monitor fails.
const FAILOVER: Duration = Duration::from_secs(3);
/// A leader that receives nothing still sends heartbeats for this long, which delays the failover.
const STEP_DOWN: Duration = Duration::from_secs(1);
/// How long a mount that is cut off keeps its session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a fault lasts: longer than a failover, and shorter than a lease.
const OUTAGE: Duration = Duration::from_secs(5);

/// Injects a fault under load, and returns the longest time that a call took.
async fn wait_during(cluster: &Cluster, what: &str, fault: Fault) -> Duration {
    longest_wait(cluster, what, async {
        fault.during(cluster, sleep(OUTAGE)).await;
        wait_until_healthy(cluster).await;
    })
    .await
}

/// Injects a fault on a monitor with this role and on the server with the same number, as if they
/// shared a machine.
async fn fail_node(cluster: &Cluster, role: MonitorRole, kind: Kind) {
    let monitors = cluster.admin.status().await.unwrap().monitors;
    let monitor = &monitors.iter().find(|monitor| monitor.role == role).unwrap().name;
    let fault = Fault::new(kind, &[monitor, &monitor.replace("monitor", "server")]);
    let waited = wait_during(cluster, &format!("{kind:?} of the {role:?}"), fault).await;
    let bound = if kind == Kind::CutIncoming { STEP_DOWN + FAILOVER } else { FAILOVER };
    assert!(waited <= bound, "a call took {waited:?}");
}

/// The leader keeps sending its recall, which must not make the mount trust the connection.
#[test]
fn a_mount_that_the_leader_cannot_hear_returns_its_lease_through_a_follower() {
    scenario(SHAPE, async |cluster| {
        let (writer, reader) = (Files::on(cluster, 1), Files::on(cluster, 2));
        writer.write_synced("file", b"old").await.unwrap();
        assert_eq!(reader.read("file").await.unwrap(), b"old");
        let leader = world::get().marks.last(LEADS).unwrap();
        let cut = Fault::new(Kind::CutOutgoing, &["mount-2"]).from(&[&leader]);
        let since = Instant::now();
        cut.during(cluster, writer.write_synced("file", b"new")).await.unwrap();
        assert!(since.elapsed() <= FAILOVER, "the write took {:?}", since.elapsed());
    });
}

#[test]
fn programs_keep_running_when_the_leader_dies_or_hangs() {
    scenario(SHAPE, async |cluster| {
        fail_node(cluster, MonitorRole::Leader, Kind::Kill).await;
        fail_node(cluster, MonitorRole::Leader, Kind::Pause).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn programs_keep_running_when_a_monitor_is_cut_off() {
    scenario(SHAPE, async |cluster| {
        fail_node(cluster, MonitorRole::Leader, Kind::Cut).await;
        fail_node(cluster, MonitorRole::Follower, Kind::Cut).await;
        fail_node(cluster, MonitorRole::Leader, Kind::CutIncoming).await;
        fail_node(cluster, MonitorRole::Leader, Kind::CutOutgoing).await;
        check_at_rest(cluster).await;
    });
}

/// A follower that has lost the leader too must not keep the mount waiting for a second timeout.
#[test]
fn a_mount_works_around_a_cut_link_to_the_leaders_machine() {
    scenario(Shape { parity: 2, ..SHAPE }, async |cluster| {
        for peers in [&["mount-1"][..], &["mount-1", "monitor-2", "server-2"]] {
            let cut = Fault::new(Kind::Cut, &["monitor-1", "server-1"]).from(peers);
            let waited = wait_during(cluster, &peers.join("+"), cut).await;
            assert!(waited <= FAILOVER, "a call took {waited:?}");
            sleep(OUTAGE).await;
        }
    });
}

#[test]
fn only_the_majority_side_of_a_partition_makes_progress() {
    scenario(SHAPE, async |cluster| {
        let waited = wait_during(cluster, "server", Fault::new(Kind::Cut, &["server-4"])).await;
        assert!(waited <= SERVER_FAILOVER, "a call took {waited:?}");

        let others = Fault::new(Kind::Cut, &["monitor-3", "server-3", "server-4"]);
        let waited = wait_during(cluster, "majority", others).await;
        assert!(waited <= FAILOVER, "a call took {waited:?}");

        let minority = Fault::new(Kind::Cut, &["monitor-1", "server-1", "mount-1"]);
        let waited = wait_during(cluster, "minority", minority).await;
        assert!(waited > OUTAGE - Duration::from_millis(500), "a minority acknowledged a change");
        assert!(waited <= OUTAGE + FAILOVER, "a call took {waited:?}");

        let waited =
            wait_during(cluster, "deaf", Fault::new(Kind::CutIncoming, &["mount-1"])).await;
        assert!(waited <= OUTAGE + FAILOVER, "a call took {waited:?}");
        check_at_rest(cluster).await;
    });
}

/// Another mount takes over the files of a mount that is cut off. When that mount returns, it
/// replays its unsynced writes to unchanged files, and parks those to changed files.
#[test]
fn an_evicted_mount_reads_no_stale_data_and_overwrites_nothing() {
    scenario(SHAPE, async |cluster| {
        let (evicted, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        let open = async |name| {
            let file = evicted.open(name).await.unwrap();
            evicted.write_at(file, 0, b"before").await.and(evicted.fsync(file).await).unwrap();
            file
        };
        let (read, changed) = (open("read").await, open("changed").await);
        let unchanged = open("unchanged").await;
        let (is_overwritten, is_healed) = (Cell::new(false), Cell::new(false));
        let take_over = async {
            let cut = Fault::new(Kind::Cut, &["mount-1"]);
            cut.during(cluster, async {
                let since = Instant::now();
                other.write_synced("read", b"others").await.unwrap();
                is_overwritten.set(true);
                other.write_synced("changed", b"others").await.unwrap();
                let waited = since.elapsed();
                assert!(waited <= SESSION_TIMEOUT + Duration::from_secs(1), "it took {waited:?}");
                sleep(Duration::from_secs(1)).await;
            })
            .await;
            is_healed.set(true);
        };
        let write = async |file| {
            evicted.write_at(file, 0, b"cutoff").await?;
            evicted.fsync(file).await
        };
        let keep_reading = async {
            let mut is_last = false;
            while !is_last {
                is_last = is_healed.get();
                let may_be_old = !is_overwritten.get();
                match evicted.read_all(read).await {
                    Ok(data) => assert!(data == b"others" || (may_be_old && data == b"before")),
                    Err(errno) => assert!(matches!(errno, Errno::Io | Errno::Stale), "{errno}"),
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        let ((), lost, replayed, ()) =
            tokio::join!(biased; take_over, write(changed), write(unchanged), keep_reading);

        assert_eq!((lost, replayed), (Err(Errno::Io), Ok(())));
        assert_eq!(other.read("changed").await.unwrap(), b"others");
        assert_eq!(other.read("unchanged").await.unwrap(), b"cutoff");
        let ino = other.stat("changed").await.unwrap().ino;
        assert_eq!(cluster.with_parked(ino, Vec::new()), b"cutoff");

        // No other mount uses the workload's files, so a second eviction costs it nothing.
        let cut = Fault::new(Kind::Cut, &["mount-1"]);
        let outage = SESSION_TIMEOUT + Duration::from_secs(2);
        longest_wait(cluster, "evicted", cut.during(cluster, sleep(outage))).await;
        let waited = longest_wait(cluster, "afterwards", wait_until_healthy(cluster)).await;
        assert!(waited <= FAILOVER, "a call took {waited:?}");
        check_at_rest(cluster).await;
    });
}
