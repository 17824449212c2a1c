//! A volume's parity changes. `status` reports the stripes that have too little, and the janitor
//! re-encodes all of them.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::MIB;
use crate::checker::Checker;
use crate::checks::{check_at_rest, eventually, wait_until_healthy};
use crate::cluster::{Cluster, FastServers, Shape};
use crate::files::{Files, content};
use crate::run::scenario;
use okapifs_protocol::types::{Ino, VolumeChanges};
use okapifs_protocol::wire::admin::Request;

const SMALL: usize = 60_000;

#[test]
fn raised_parity_reaches_the_history_and_the_fast_servers() {
    // Two fast servers are too few for two parity shards.
    let fast = FastServers::roomy(2);
    scenario(Shape { fast, has_janitor: false, ..Shape::SMALL }, async |cluster| {
        let files = Files::on(cluster, 1);
        files.fill("small", SMALL).await;
        files.fill("deleted", 2 * MIB).await;
        // The history keeps a file that has existed for this long.
        sleep(Duration::from_secs(25)).await;
        files.unlink("deleted").await.unwrap();
        files.sync().await.unwrap();
        set_parity(cluster, Ino::ROOT, 2).await;
        assert_eq!(risk(cluster).await, (cluster.stripes().len(), 1));

        cluster.start_janitors();
        wait_until_healthy(cluster).await;
        has_parity(cluster, 2).unwrap();
        assert_eq!(risk(cluster).await, (0, 2));
        let stored: usize = cluster.stripes().iter().map(|stripe| stripe.length as usize).sum();
        assert!(stored > 2 * MIB, "the history was dropped");
        check_at_rest(cluster).await;
    });
}

#[test]
fn raised_parity_reaches_an_open_file_of_a_deleted_volume() {
    scenario(Shape { is_encrypted: true, has_janitor: false, ..Shape::SMALL }, async |cluster| {
        cluster.admin.change(Request::SetHistory { directory: Ino::ROOT, days: 0 }).await.unwrap();
        let files = Files::on(cluster, 1);
        let (directory, changes) = (files.mkdir("inner").await.unwrap(), VolumeChanges::default());
        files.sync().await.unwrap();
        cluster.admin.change(Request::CreateVolume { directory, changes }).await.unwrap();
        files.fill("inner/file", SMALL).await;
        let open = files.open("inner/file").await.unwrap();
        set_parity(cluster, directory, 2).await;
        files.unlink("inner/file").await.unwrap();
        files.rmdir("inner").await.unwrap();
        files.sync().await.unwrap();
        assert_eq!(risk(cluster).await, (1, 1));

        cluster.start_janitors();
        wait_until_healthy(cluster).await;
        has_parity(cluster, 2).unwrap();
        assert!(files.read_all(open).await.unwrap() == content("inner/file", SMALL));
    });
}

#[test]
fn parity_that_needs_more_domains_is_reported_until_it_is_lowered() {
    scenario(Shape::SMALL, async |cluster| {
        Files::on(cluster, 1).fill("file", SMALL).await;
        wait_until_healthy(cluster).await;
        set_parity(cluster, Ino::ROOT, 3).await;
        eventually(Checker::Redundancy, async || has_parity(cluster, 2)).await;
        assert_eq!(risk(cluster).await, (1, 2));
        let reasons = cluster.admin.status().await.unwrap().reasons;
        assert!(reasons[0].contains("only 3 failure domains take data; add a"), "{reasons:?}");

        // The janitor has no reason to rewrite the stripe again.
        set_parity(cluster, Ino::ROOT, 2).await;
        assert_eq!(risk(cluster).await, (0, 2));
    });
}

async fn set_parity(cluster: &Cluster, directory: Ino, parity: u8) {
    let changes = VolumeChanges { parity: Some(parity), ..VolumeChanges::default() };
    cluster.admin.change(Request::SetVolume { directory, changes }).await.unwrap();
}

/// Returns the stripes at risk and the domains to spare.
async fn risk(cluster: &Cluster) -> (usize, u8) {
    let at_risk = cluster.admin.status().await.unwrap().stripes.at_risk;
    (at_risk as usize, cluster.admin.outlook(&[]).await.unwrap().domains_to_spare)
}

fn has_parity(cluster: &Cluster, parity: u8) -> anyhow::Result<()> {
    let widths = Vec::from_iter(cluster.stripes().iter().map(|stripe| stripe.width));
    ensure!(widths.iter().all(|width| width.parity == parity), "the widths are {widths:?}");
    Ok(())
}
