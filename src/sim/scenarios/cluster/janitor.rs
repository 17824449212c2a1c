//! The janitor re-encodes stripes whose width differs from that of their volume.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;

use super::files::Files;
use super::{MIB, server, wait_for_status};
use crate::admin::extents;
use crate::sim::checker::Checker;
use crate::sim::checks::{check_at_rest, eventually};
use crate::sim::cluster::{Cluster, Shape};
use crate::sim::faults::{Fault, Kind};
use crate::sim::run::scenario;
use crate::types::{Ino, ServerState, VolumeChanges};
use crate::wire::admin::Request;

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
