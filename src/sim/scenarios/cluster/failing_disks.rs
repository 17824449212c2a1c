//! Disks that die, hang or slow down while their servers keep running.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{MIB, assert_stays, server, wait_for_status};
use crate::checks::{check_at_rest, wait_until_healthy};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_protocol::types::ServerState;
use okapifs_protocol::wire::admin::Status;
use okapifs_runtime::sim::DiskErrors;
use okapifs_runtime::sim::disk::SimDisk;

const NAME: &str = "server-1";
const MINUTE: Duration = Duration::from_secs(60);

fn disk(cluster: &Cluster) -> SimDisk {
    cluster.host(NAME).machine.disk(&cluster.dir.of(NAME))
}

fn state(status: &Status) -> ServerState {
    server(status, NAME).unwrap().state
}

fn blames_disk(status: &Status) -> bool {
    status.reasons.concat().contains("the disk of server server-1")
}

async fn wait_until_dead(cluster: &Cluster) {
    let is_dead = |status: &Status| state(status) == ServerState::Down && blames_disk(status);
    let verdicts = async {
        timeout(MINUTE, wait_for_status(cluster, "the disk is named", blames_disk)).await.unwrap();
        wait_for_status(cluster, "the disk is dead", is_dead).await;
    };
    // Both bounds are in docs/reference/guarantees.md.
    timeout(MINUTE + Duration::from_secs(15), verdicts).await.unwrap();
}

#[test]
fn an_idle_server_is_down_for_as_long_as_its_disk_is_dead() {
    scenario(Shape::SMALL, async |cluster| {
        // The server is empty in the first round.
        for name in ["first", "second"] {
            for kind in [Kind::Eio(DiskErrors::All), Kind::Eio(DiskErrors::Medium), Kind::HungDisk]
            {
                Fault::new(kind, &[NAME]).during(cluster, wait_until_dead(cluster)).await;
                wait_until_healthy(cluster).await;
            }
            Files::on(cluster, 1).fill(name, 10_000).await;
        }
        check_at_rest(cluster).await;
    });
}

#[test]
fn a_disk_that_dies_during_the_scan_gets_all_its_shards_back() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, host) = (Files::on(cluster, 1), cluster.host(NAME));
        writer.fill("small", 10_000).await;
        writer.fill("large", MIB).await;
        host.machine.hardware.lock().scan_delay = Duration::from_secs(10);
        host.restart().await;
        let scans = |status: &Status| server(status, NAME).unwrap().scan().is_some();
        wait_for_status(cluster, "the server scans", scans).await;
        host.machine.hardware.lock().scan_delay = Duration::ZERO;
        // Without the second server, nothing can be rebuilt.
        let story = async {
            Fault::new(Kind::Eio(DiskErrors::All), &[NAME])
                .during(cluster, wait_until_dead(cluster))
                .await;
            Files::on(cluster, 2).assert_filled("small", 10_000).await;
            Files::on(cluster, 2).assert_filled("large", MIB).await;
        };
        Fault::new(Kind::PowerCut, &["server-2"]).during(cluster, story).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn shards_that_are_readable_again_count_again() {
    scenario(Shape::SMALL, async |cluster| {
        for name in ["a", "b", "c"] {
            Files::on(cluster, 1).fill(name, MIB).await;
        }
        let story = async {
            let shards = disk(cluster).files().into_iter().filter(|it| it.starts_with("shards/"));
            shards.for_each(|path| disk(cluster).break_inode(&path, libc::EIO));
            wait_for_status(cluster, "the disk is failing", blames_disk).await;
            assert_stays(cluster, 100, |status| state(status) == ServerState::Up).await;
            assert_eq!(cluster.admin.status().await.unwrap().stripes.unreadable, 3);
            disk(cluster).mend();
            let is_back = |status: &Status| status.stripes.unreadable == 0;
            timeout(MINUTE / 4, wait_for_status(cluster, "they count", is_back)).await.unwrap();
        };
        Fault::new(Kind::PowerCut, &["server-2"]).during(cluster, story).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn slow_flushes_delay_no_heartbeat() {
    scenario(Shape::SMALL, async |cluster| {
        Files::on(cluster, 1).fill("file", MIB).await;
        let is_up = |status: &Status| state(status) == ServerState::Up;
        let is_fine = assert_stays(cluster, 40, |status| is_up(status) && !blames_disk(status));
        Fault::new(Kind::SlowFlush(2000), &[NAME]).during(cluster, is_fine).await;
        let is_failing = async {
            wait_for_status(cluster, "the disk is failing", blames_disk).await;
            assert_stays(cluster, 40, is_up).await;
        };
        Fault::new(Kind::SlowFlush(20_000), &[NAME]).during(cluster, is_failing).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn a_pause_in_the_middle_of_a_probe_does_not_count_against_the_disk() {
    scenario(Shape::SMALL, async |cluster| {
        Files::on(cluster, 1).fill("file", MIB).await;
        for kind in [Kind::Pause, Kind::Sleep].into_iter().cycle().take(6) {
            // The disk holds its jobs for a few seconds on both sides of the pause.
            let story = async {
                sleep(Duration::from_secs(4)).await;
                Fault::new(kind, &[NAME]).during(cluster, sleep(MINUTE / 3)).await;
                assert_stays(cluster, 3, |status| !blames_disk(status)).await;
                assert_eq!(state(&cluster.admin.status().await.unwrap()), ServerState::Up);
            };
            Fault::new(Kind::HungDisk, &[NAME]).during(cluster, story).await;
            assert_stays(cluster, 3, |status| !blames_disk(status)).await;
        }
    });
}
