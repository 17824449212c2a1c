//! The end of an upgrade, when the cluster's level rises.

use std::time::Duration;

use tokio::time::sleep;

use super::wait_until_all_vote;
use crate::checks::wait_until_healthy;
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::run::scenario;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Levels, ServerState};
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::world;

#[test]
fn servers_stay_up_while_they_reconnect_at_the_new_level() {
    scenario(
        Shape { monitors: 3, held_level: Some(Levels::OURS.oldest), ..Shape::SMALL },
        async |cluster| {
            let mut left = vec!["monitor-1", "monitor-2", "monitor-3"];
            while !left.is_empty() {
                wait_until_all_vote(cluster).await;
                wait_until_healthy(cluster).await;
                let leader = world::get().marks.last(LEADS).unwrap();
                // The last one to be upgraded is a follower, so that no election hides the rise.
                let is_upgraded = left != [&leader];
                let name = if is_upgraded { left.remove(0) } else { left[0] };
                let kind = if is_upgraded { Kind::Upgrade } else { Kind::Kill };
                Fault::new(kind, &[name]).during(cluster, sleep(Duration::from_secs(6))).await;
            }
            for _ in 0..200 {
                let status = cluster.admin.status().await.unwrap();
                assert!(
                    status.servers.iter().all(|it| it.state == ServerState::Up),
                    "{:?}",
                    status.reasons
                );
                sleep(Duration::from_millis(50)).await;
            }
            assert_eq!(cluster.newest(query::level).unwrap(), Levels::OURS.newest);
        },
    );
}
