//! The life of a container volume, while leaders are killed.

use std::time::Duration;

use tokio::time::sleep;

use super::wait_until_all_vote;
use crate::checks::check_leaks;
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_protocol::types::{Errno, Ino, Limit, VolumeChanges};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::claims;
use okapifs_protocol::wire::containers::{self, Change, Settings};
use okapifs_protocol::wire::events::EventKind;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::world;

/// Two controllers make the same change, and the leader dies at some point of it.
async fn change_twice(cluster: &Cluster, directory: Ino, change: Change) {
    wait_until_all_vote(cluster).await;
    let request = Request::Containers(containers::Request::Change { directory, change });
    let kill = async {
        sleep(Duration::from_millis(world::get().disks.below(20))).await;
        let leader = world::get().marks.last(LEADS).unwrap();
        Fault::new(Kind::Kill, &[&leader]).during(cluster, sleep(Duration::from_secs(5))).await;
        Ok(())
    };
    tokio::try_join!(cluster.admin.have_done(&request), cluster.admin.have_done(&request), kill)
        .unwrap();
}

#[test]
fn an_encrypted_container_volume_is_created_grown_and_deleted_across_failovers() {
    scenario(Shape { monitors: 3, is_encrypted: true, ..Shape::SMALL }, async |cluster| {
        let (one, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        one.mkdir("containers").await.unwrap();
        let directory = one.mkdir("containers/v").await.unwrap();
        assert_eq!(other.stat("containers/v").await.unwrap().uid, 0);
        let policy =
            VolumeChanges { bytes_max: Some(Limit::AtMost(100_000)), ..VolumeChanges::default() };
        let settings =
            Settings { policy, uid: Some(7), history_days: Some(7), ..Settings::default() };
        change_twice(cluster, directory, Change::Create(settings)).await;
        assert_eq!(other.stat("containers/v").await.unwrap().uid, 7);
        assert_eq!(one.rmdir("containers/v").await, Err(Errno::Busy));
        assert_eq!(other.write("containers/v/file", &[1; 300_000]).await, Err(Errno::OverQuota));

        change_twice(cluster, directory, Change::Grow(1 << 20)).await;
        other.fill("containers/v/file", 300_000).await;
        one.assert_filled("containers/v/file", 300_000).await;

        change_twice(cluster, directory, Change::Delete).await;
        one.unlink("containers/v/file").await.unwrap();
        one.rmdir("containers/v").await.unwrap();
        let events = cluster.admin.events(0).await.unwrap().into_iter();
        assert_eq!(events.filter(|event| event.kind == EventKind::VolumeDeleted).count(), 1);
        check_leaks(cluster).await;
    });
}

#[test]
fn the_status_names_a_protected_volume_whose_claim_was_deleted() {
    scenario(Shape::SMALL, async |cluster| {
        let (files, admin) = (Files::on(cluster, 1), &cluster.admin);
        files.mkdir("containers").await.unwrap();
        let directory = files.mkdir("containers/v").await.unwrap();
        // This waits until the monitors have the directory.
        Files::on(cluster, 2).stat("containers/v").await.unwrap();
        let request =
            |change| Request::Containers(containers::Request::Change { directory, change });
        let is_named = async || {
            let reasons = admin.status().await.unwrap().reasons;
            reasons.iter().any(|it| it.contains("1 deleted Kubernetes claim in /containers/v"))
        };
        let settings = Settings { protect_days: Some(2), ..Settings::default() };
        admin.have_done(&request(Change::Create(settings))).await.unwrap();
        admin.have_done(&request(Change::Delete)).await.unwrap_err();
        let change = claims::Change::Bind("default/backup".to_owned());
        admin.claims(claims::Request::Change { directory, change }).await.unwrap();
        assert!(!is_named().await, "a user of Docker sees the refusal, and the claim is new");

        admin.have_done(&request(Change::Delete)).await.unwrap_err();
        assert!(is_named().await);
        admin.ask(&Request::Protect { directory, days: 0 }).await.unwrap();
        assert!(!is_named().await, "the advice was followed");
    });
}
