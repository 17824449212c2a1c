//! Scenarios of the bugs that the simulator has found or explained.

use std::time::Duration;

use tokio::time::sleep;

use crate::sim::checks;
use crate::sim::cluster::Shape;
use crate::sim::faults::{Fault, Kind};
use crate::sim::run::{scenario, under_load};

#[test]
fn a_mount_works_around_a_cut_link_to_the_leader() {
    scenario(Shape { monitors: 3, servers: 4, ..Shape::SMALL }, async |cluster| {
        let cut = Fault::new(Kind::Cut, &["monitor-1", "server-1"]).from(&["monitor-2", "mount-1"]);
        under_load(cluster, cut.during(cluster, sleep(Duration::from_secs(4)))).await;
        checks::check_at_rest(cluster).await;
        assert!(!cluster.mount(1).process.is_dead());
    });
}
