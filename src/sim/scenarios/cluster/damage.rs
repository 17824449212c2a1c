//! Bit rot, and processes that die between two steps. Damage must be repaired, garbage must be
//! deleted, and needed data must be kept.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{MIB, used_bytes, wait_for_status};
use crate::checker::Checker;
use crate::checks::{check_at_rest, check_leaks, eventually, run_check, wait_until_healthy};
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::files::{Files, content};
use crate::run::scenario;
use okapifs_config::find;
use okapifs_protocol::types::{Errno, Ino, VolumeChanges};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::holders::Holders;
use okapifs_runtime::disk::{Access, Disk};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_tools::admin::check::Check;

/// No shard of the stripe is intact, but each has lost a different block.
#[test]
fn a_stripe_with_damage_in_every_shard_is_read_and_repaired() {
    scenario(Shape::SMALL, async |cluster| {
        Files::on(cluster, 1).fill("file", MIB).await;
        run_check(cluster, true).await.unwrap();
        for (block, host) in (1..).zip(cluster.of_role("server")) {
            let disk = host.machine.disk(&cluster.dir.of(&host.machine.name));
            let shard = disk.files().into_iter().find(|path| path.starts_with("shards/")).unwrap();
            let length = disk.open(&shard, Access::Cached).unwrap().length().unwrap();
            disk.flip(&shard, length as usize - block * 4096, 0);
        }
        Files::on(cluster, 2).assert_filled("file", MIB).await;
        eventually(Checker::Redundancy, async || run_check(cluster, true).await).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn check_notices_a_removed_file_on_a_server_that_returns_after_the_listing() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, config) = (Files::on(cluster, 1), find::configured(&cluster.dir.client()));
        let disk = cluster.host("server-1").machine.disk(&cluster.dir.of("server-1"));
        // The first shard stays, so that the disk seems to work.
        writer.fill("first", MIB).await;
        let kept = disk.files();
        writer.fill("second", MIB).await;
        let is_new = |path: &String| path.starts_with("shards/") && !kept.contains(path);
        let shard = disk.files().into_iter().find(is_new).unwrap();

        let mut check = Check::begin(&config.unwrap(), false).await.unwrap();
        Fault::new(Kind::Cut, &["server-1"]).during(cluster, check.disks()).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        wait_until_healthy(cluster).await;
        disk.remove(&shard).unwrap();
        check.stripes().await.unwrap();
        let said = check.json(&Holders::default()).to_string();
        assert!(said.contains("missing") && said.contains("/second"), "{said}");
    });
}

/// The scrubber finds the damage before the monitors can say that the shard is garbage.
#[test]
fn a_damaged_shard_that_was_never_committed_is_deleted() {
    scenario(Shape::SMALL, async |cluster| {
        let writer = Files::on(cluster, 1);
        writer.fill("earlier", 1).await;
        let file = writer.open("file").await.unwrap();
        writer.write_at(file, 0, &content("file", MIB)).await.unwrap();
        let outage = async {
            assert!(timeout(Duration::from_secs(1), writer.fsync(file)).await.is_err());
            cluster.host("mount-1").restart().await;
            let disk = cluster.host("server-1").machine.disk(&cluster.dir.of("server-1"));
            let shard = disk.files().into_iter().find(|path| path.starts_with("shards/")).unwrap();
            disk.flip(&shard, 100_000, 0);
            sleep(Duration::from_secs(60)).await;
        };
        Fault::new(Kind::Cut, &["monitor-1"]).during(cluster, outage).await;
        eventually(Checker::Liveness, async || cluster.are_mounted()).await;
        check_leaks(cluster).await;
    });
}

#[test]
fn a_snapshot_of_an_inner_volume_leaks_nothing() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, admin) = (Files::on(cluster, 1), &cluster.admin);
        let (directory, changes) = (writer.mkdir("inner").await.unwrap(), VolumeChanges::default());
        admin.have_done(&Request::CreateVolume { directory, changes }).await.unwrap();
        writer.fill("inner/file", 1).await;
        admin.change(Request::CreateSnapshot { directory, name: "s".to_owned() }).await.unwrap();
        check_leaks(cluster).await;
    });
}

#[test]
fn a_crash_during_fsync_keeps_synced_files_and_leaks_nothing() {
    const SIZE: usize = 200_000;
    scenario(Shape::SMALL, async |cluster| {
        let no_history = Request::SetHistory { directory: Ino::ROOT, days: 0 };
        cluster.admin.have_done(&no_history).await.unwrap();
        let (reader, mut synced) = (Files::on(cluster, 2), Vec::new());
        reader.mkdir("d").await.unwrap();
        for (round, victim) in ["mount-1", "server-2", "mount-1", "server-1"].iter().enumerate() {
            let writer = Files::on(cluster, 1);
            let write = async {
                for path in (0..8).map(|number| format!("d/{round}-{number}")) {
                    match writer.write_synced(&path, &content(&path, SIZE)).await {
                        Ok(()) => synced.push(path),
                        Err(errno) => return assert!(writer.0.process.is_dead(), "{errno}"),
                    }
                }
            };
            tokio::join!(write, async {
                sleep(Duration::from_millis(20 + SystemRandom.below(80))).await;
                cluster.host(victim).restart().await;
            });
            wait_until_healthy(cluster).await;
        }
        for path in &synced {
            reader.assert_filled(path, SIZE).await;
        }
        check_at_rest(cluster).await;
        for name in reader.list("d").await.unwrap() {
            reader.unlink(&format!("d/{name}")).await.unwrap();
        }
        wait_for_status(cluster, "all shards are deleted", |status| used_bytes(status) == 0).await;
        check_leaks(cluster).await;
    });
}

#[test]
fn the_timeouts_of_unreadable_files_in_a_snapshot_do_not_add_up() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, reader) = (Files::on(cluster, 1), Files::on(cluster, 2));
        for number in 0..5 {
            writer.fill(&number.to_string(), MIB).await;
        }
        let snapshot = Request::CreateSnapshot { directory: Ino::ROOT, name: "s".to_owned() };
        cluster.admin.change(snapshot).await.unwrap();
        let reads = async {
            for number in 0..5 {
                assert_eq!(reader.read(&format!(".snapshot/s/{number}")).await, Err(Errno::Io));
            }
        };
        let outage = Fault::new(Kind::PowerCut, &["server-1", "server-2"]);
        outage.during(cluster, timeout(Duration::from_secs(60), reads)).await.unwrap();
    });
}
