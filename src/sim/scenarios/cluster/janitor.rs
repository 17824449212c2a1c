//! The janitor re-encodes stripes whose width differs from their volume's, and defragments
//! files.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::{MIB, server, wait_for_status, wait_until_all_vote};
use crate::checker::Checker;
use crate::checks::{check_at_rest, eventually};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::{Files, content};
use crate::run::scenario;
use okapifs_client::Fs;
use okapifs_client::fs::SetAttr;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::timing::DOWN_TIMEOUT;
use okapifs_protocol::types::{Ino, Limit, ServerState, StripeId, VolumeChanges};
use okapifs_protocol::wire::admin::Request;
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::world;
use okapifs_tools::admin::extents;

/// More than one stripe.
const LARGE: usize = 10 * MIB;

#[test]
fn data_written_during_an_outage_is_widened() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, reader) = (Files::on(cluster, 1), Files::on(cluster, 2));
        let outage = Fault::new(Kind::Kill, &["server-3"]);
        outage
            .during(cluster, async {
                wait_for_status(cluster, "server-3 is missed", |status| {
                    server(status, "server-3").unwrap().state != ServerState::Up
                })
                .await;
                writer.fill("large", LARGE).await;
                writer.write_tree("tree").await;
                has_width(cluster, "large", "1+1").await.unwrap();
            })
            .await;
        for path in ["large", "tree/2"] {
            eventually(Checker::Redundancy, async || has_width(cluster, path, "2+1").await).await;
        }
        reader.assert_filled("large", LARGE).await;
        reader.assert_tree("tree").await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn an_election_during_an_outage_rewrites_only_what_needs_it() {
    scenario(Shape { monitors: 3, is_encrypted: true, ..Shape::SMALL }, async |cluster| {
        wait_until_all_vote(cluster).await;
        cluster.admin.change(Request::SetHistory { directory: Ino::ROOT, days: 0 }).await.unwrap();
        let files = Files::on(cluster, 1);
        let stripes =
            || cluster.newest(|state| query::live_stripes(state, StripeId(0), 9)).unwrap();
        let outage = async {
            files.fill("narrow", MIB).await;
            has_width(cluster, "narrow", "1+1").await.unwrap();
            let (before, leader) = (stripes(), world::get().marks.last(LEADS).unwrap());
            Fault::new(Kind::Kill, &[&leader]).during(cluster, sleep(DOWN_TIMEOUT)).await;
            assert_eq!(stripes(), before);

            // The dead server does not hold up other work.
            let ino = files.stat("narrow").await.unwrap().ino;
            let changes = SetAttr { size: Some(100_000), ..SetAttr::default() };
            files.call(move |fs| async move { fs.setattr(ino, changes).await }).await.unwrap();
            eventually(Checker::Liveness, async || {
                ensure!(stripes() != before, "the worn stripe is not compacted");
                Ok(())
            })
            .await;
        };
        Fault::new(Kind::Kill, &["server-3"]).during(cluster, outage).await;
    });
}

#[test]
fn existing_data_is_re_encoded_when_the_width_changes() {
    scenario(Shape::SMALL, async |cluster| {
        Files::on(cluster, 1).fill("large", LARGE).await;
        eventually(Checker::Redundancy, async || has_width(cluster, "large", "2+1").await).await;
        let changes = VolumeChanges { data: Some(1), parity: Some(2), ..Default::default() };
        let request = Request::SetVolume { directory: Ino::ROOT, changes };
        cluster.admin.have_done(&request).await.unwrap();
        eventually(Checker::Redundancy, async || has_width(cluster, "large", "1+2").await).await;
        Files::on(cluster, 2).assert_filled("large", LARGE).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn a_class_with_too_few_servers_costs_no_parity() {
    scenario(Shape { servers: 4, parity: 2, ..Shape::SMALL }, async |cluster| {
        let files = Files::on(cluster, 1);
        cluster.admin.change(Request::SetHistory { directory: Ino::ROOT, days: 0 }).await.unwrap();
        files.fill("worn", MIB).await;
        let ino = files.stat("worn").await.unwrap().ino;
        let stripes =
            || cluster.newest(|state| query::live_stripes(state, StripeId(0), 9)).unwrap();
        let before = stripes();
        let wear = async {
            let changes = SetAttr { size: Some(100_000), ..SetAttr::default() };
            files.call(move |fs| async move { fs.setattr(ino, changes).await }).await.unwrap();
            sleep(Duration::from_secs(15)).await;
            assert_eq!(stripes(), before);
        };
        Fault::new(Kind::Class, &["server-1", "server-2"]).during(cluster, wear).await;
        eventually(Checker::Liveness, async || {
            ensure!(stripes() != before, "the worn stripe is not compacted");
            has_width(cluster, "worn", "2+2").await
        })
        .await;
    });
}

#[test]
fn a_protected_image_and_its_clone_are_gathered_once() {
    scenario(Shape { is_encrypted: true, ..Shape::SMALL }, async |cluster| {
        let (files, mut data) = (Files::on(cluster, 1), content("image", MIB / 2));
        files.write_synced("image", &data).await.unwrap();
        cluster.admin.change(Request::Protect { directory: Ino::ROOT, days: 1 }).await.unwrap();
        let (image, clone) =
            (files.open("image").await.unwrap(), files.open("clone").await.unwrap());
        for at in (0..data.len()).step_by(4 * 4096) {
            files.write_at(image, at, &[9; 4096]).await.unwrap();
            data[at..][..4096].fill(9);
        }
        let length = data.len() as u64;
        let cloned =
            move |fs: Arc<Fs>| async move { fs.copy_range(image, 0, clone, 0, length).await };
        assert_eq!(files.call(cloned).await, Ok(length));
        // The janitor needs no quota.
        let changes =
            VolumeChanges { bytes_max: Some(Limit::AtMost(length)), ..Default::default() };
        cluster.admin.change(Request::SetVolume { directory: Ino::ROOT, changes }).await.unwrap();
        for path in ["image", "clone"] {
            eventually(Checker::Liveness, async || is_in_one_stripe(cluster, path).await).await;
        }
        // The old stripe now holds only the snapshot's blocks, and is emptied next.
        let all = || cluster.newest(|state| query::live_stripes(state, StripeId(0), 99)).unwrap();
        sleep(Duration::from_secs(15)).await;
        let settled = all();
        sleep(Duration::from_secs(15)).await;
        assert_eq!(all(), settled);
        for path in ["image", "clone"] {
            assert!(Files::on(cluster, 2).read(path).await.unwrap() == data);
        }
        check_at_rest(cluster).await;
    });
}

/// Only the search among changed stripes finds this work, because no stripe's sums reveal it.
#[test]
fn a_log_that_was_written_beside_a_large_file_is_gathered() {
    scenario(Shape::SMALL, async |cluster| {
        // The leader follows changes from the janitor's first request on.
        sleep(Duration::from_secs(3)).await;
        let files = Files::on(cluster, 1);
        let (log, large) = (files.open("log").await.unwrap(), files.open("large").await.unwrap());
        for number in 0..13 {
            files.write_at(log, number * 4096, &[1; 4096]).await.unwrap();
            files.write_at(large, number * MIB, &content("large", MIB / 8)).await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
        eventually(Checker::Liveness, async || is_in_one_stripe(cluster, "log").await).await;
    });
}

async fn is_in_one_stripe(cluster: &Cluster, path: &str) -> anyhow::Result<()> {
    let ino = Files::on(cluster, 1).stat(path).await?.ino;
    let map = cluster.newest(|state| query::map_of(state, ino, 0))?.and_then(|map| map.extents);
    let stripes = map.map_or(0, |map| map.stripes.len());
    ensure!(stripes == 1, "{path} is in {stripes} stripes");
    Ok(())
}

/// Fails unless all stripes of the file have this width.
async fn has_width(cluster: &Cluster, path: &str, width: &str) -> anyhow::Result<()> {
    let (ino, mut widths) = (Files::on(cluster, 1).stat(path).await?.ino, BTreeSet::new());
    extents::slices(&cluster.admin, Path::new(path), ino, |slice| {
        widths.extend(slice.stripes.iter().map(|stripe| stripe.width.to_string()));
    })
    .await?;
    ensure!(widths.iter().eq([width]), "{path} has the widths {widths:?}, not {width}");
    Ok(())
}
