//! Fast servers take the small writes, fail, and pass their oldest shards to the main servers.
//!
//! `server-1` to `server-3` are the main servers. `server-4` is the fast one beside `server-1`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::MIB;
use super::workload::longest_wait;
use crate::administrator::{remove_server, set_class};
use crate::checker::Checker;
use crate::checks::{check_at_rest, eventually, run_check, wait_until_healthy};
use crate::cluster::{Cluster, FastServers, Shape};
use crate::faults::{Fault, Kind};
use crate::files::{Files, content};
use crate::run::scenario;
use crate::tiers;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Ino, ShardPlace, StorageClass, StripeRecord, VolumeChanges};
use okapifs_protocol::wire::admin::Request;
use okapifs_tools::admin::extents;

const THREE_SSDS: Shape = Shape { fast: FastServers::roomy(3), ..Shape::SMALL };
const SMALL: usize = 60_000;

#[test]
fn streams_and_volumes_with_a_class_bypass_the_fast_servers() {
    scenario(Shape { has_janitor: false, ..THREE_SSDS }, async |cluster| {
        let files = Files::on(cluster, 1);
        files.fill("small", SMALL).await;
        has_layout(cluster, "small", "2+1, 3 fast").await.unwrap();
        files.fill("copy", 2 * MIB).await;
        has_layout(cluster, "copy", "2+1, 0 fast").await.unwrap();
        // At 500 KiB/s, only the first MiB looks like a small file.
        let (download, part) = (files.open("download").await.unwrap(), content("part", 50 << 10));
        for at in (0..3 * MIB).step_by(part.len()) {
            files.write_at(download, at, &part).await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
        let fast = cluster.stripes().into_iter().filter(|it| fast_shards(cluster, it) > 0);
        let fast_bytes: usize = fast.map(|stripe| stripe.length as usize).sum();
        assert!(fast_bytes <= SMALL + MIB, "{fast_bytes}");

        set_class(cluster, &cluster.shape.main_servers(), "hdd".parse().unwrap()).await;
        files.0.call(|fs| async move { fs.session.renew().await }).await.unwrap();
        files.fill("with a class", SMALL).await;
        has_layout(cluster, "with a class", "2+1, 0 fast").await.unwrap();
        cluster.start_janitors();
        wait_for_layout(cluster, "small", "2+1, 0 fast").await;
    });
}

#[test]
fn a_failing_ssd_costs_no_parity_and_at_most_two_seconds() {
    // A janitor could hide a stripe with less parity.
    scenario(Shape { has_janitor: false, ..THREE_SSDS }, async |cluster| {
        for kind in [Kind::Pause, Kind::PowerCut, Kind::SlowScan, Kind::FullDisk] {
            let (fault, name) = (Fault::new(kind, &["server-4"]), format!("{kind:?}"));
            eventually(Checker::Tiers, async || {
                Files::on(cluster, 1).fill("probe", SMALL).await;
                has_layout(cluster, "probe", "2+1, 3 fast").await
            })
            .await;
            let failure = fault.during(cluster, async { sleep(Duration::from_secs(3)).await });
            assert!(longest_wait(cluster, &name, failure).await <= Duration::from_secs(2));
            assert!(cluster.stripes().iter().all(|stripe| stripe.width.parity == 1));
        }
    });
}

#[test]
fn three_machines_heal_a_dead_ssd() {
    scenario(Shape { has_janitor: false, ..THREE_SSDS }, async |cluster| {
        Files::on(cluster, 1).fill("file", SMALL).await;
        cluster.host("server-4").begin_outage();
        wait_for_layout(cluster, "file", "2+1, 2 fast").await;
        check_at_rest(cluster).await;
        cluster.host("server-5").begin_outage();
        Files::on(cluster, 2).assert_filled("file", SMALL).await;
    });
}

#[test]
fn a_machine_with_an_ssd_can_leave_once_the_volume_is_narrower() {
    scenario(THREE_SSDS, async |cluster| {
        Files::on(cluster, 1).fill("file", SMALL).await;
        let changes = VolumeChanges { data: Some(1), ..Default::default() };
        cluster.admin.change(Request::SetVolume { directory: Ino::ROOT, changes }).await.unwrap();
        remove_server(cluster, "server-1").await;
        remove_server(cluster, "server-4").await;
        wait_until_healthy(cluster).await;
        Files::on(cluster, 2).assert_filled("file", SMALL).await;
    });
}

#[test]
fn five_times_the_capacity_of_the_ssds_drops_no_history() {
    let fast = FastServers { capacity_bytes: MIB as u64 / 2, ..THREE_SSDS.fast };
    scenario(Shape { fast, has_janitor: false, ..THREE_SSDS }, async |cluster| {
        let files = Files::on(cluster, 1);
        // Its stripe is too long to be merged with others.
        files.fill("old", 2 * MIB).await;
        let old = cluster.stripes()[0].id;
        sleep(Duration::from_secs(25)).await;
        files.unlink("old").await.unwrap();
        for round in ["alone", "with a janitor"] {
            // Three SSDs hold 1 MiB of data. The last files come faster than shards move down.
            for number in 0..5 * MIB / SMALL {
                files.fill(&format!("{round} {number}"), SMALL).await;
                sleep(Duration::from_millis(if number < 30 { 500 } else { 0 })).await;
            }
            tiers::check_at_rest(cluster).await;
            cluster.start_janitors();
        }
        assert_eq!(cluster.stripes()[0].id, old, "only the history keeps it");
        has_layout(cluster, "alone 0", "2+1, 0 fast").await.unwrap();
        run_check(cluster, true).await.unwrap();
    });
}

#[test]
fn merged_files_stay_on_two_ssds_and_are_widened_after_moving_down() {
    scenario(Shape { fast: FastServers::roomy(2), ..Shape::SMALL }, async |cluster| {
        for number in 0..16 {
            Files::on(cluster, 1).fill(&number.to_string(), SMALL).await;
        }
        eventually(Checker::Liveness, async || {
            ensure!(cluster.stripes().len() == 1, "the files are not merged");
            Ok(())
        })
        .await;
        tiers::check_at_rest(cluster).await;
        tiers::check_while_full(cluster, &Vec::from_iter((1..=5).map(|n| format!("server-{n}"))))
            .await;
        has_layout(cluster, "0", "1+1, 2 fast").await.unwrap();
        let move_down = wait_for_layout(cluster, "0", "2+1, 0 fast");
        Fault::new(Kind::FullDisk, &["server-4", "server-5"]).during(cluster, move_down).await;
        Files::on(cluster, 2).assert_filled("0", SMALL).await;
    });
}

fn fast_shards(cluster: &Cluster, stripe: &StripeRecord) -> usize {
    let is_fast = |place: &&ShardPlace| {
        let server = cluster.newest(|state| query::server(state, place.server));
        server.unwrap().unwrap().class == StorageClass::FAST
    };
    stripe.shards.iter().filter(is_fast).count()
}

async fn wait_for_layout(cluster: &Cluster, path: &str, layout: &str) {
    eventually(Checker::Tiers, async || has_layout(cluster, path, layout).await).await;
}

/// Fails unless all stripes of the file have this width and this many shards on fast servers.
async fn has_layout(cluster: &Cluster, path: &str, layout: &str) -> anyhow::Result<()> {
    let (ino, mut found) = (Files::on(cluster, 1).stat(path).await?.ino, BTreeSet::new());
    extents::slices(&cluster.admin, Path::new(path), ino, |slice| {
        let stripes = slice.stripes.iter();
        found.extend(stripes.map(|it| format!("{}, {} fast", it.width, fast_shards(cluster, it))));
    })
    .await?;
    ensure!(found.iter().eq([layout]), "{path} has {found:?}, not {layout}");
    Ok(())
}
