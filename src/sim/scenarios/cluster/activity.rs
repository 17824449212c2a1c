//! Scenarios of the change feed and of `top`, across a failover.

use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::observer::Watcher;
use crate::run::{scenario, under_load};
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::activity::{Grouping, Load, Request, Response};
use okapifs_runtime::sim::{marks, world};
use okapifs_tools::activity;

const THREE_MONITORS: Shape = Shape { monitors: 3, ..Shape::SMALL };

fn leader_dies() -> Fault {
    Fault::new(Kind::Kill, &[&world::get().marks.last(marks::LEADS).unwrap()])
}

#[test]
fn a_watcher_gets_every_change_and_a_gap_only_after_a_failover_or_a_pause() {
    scenario(THREE_MONITORS, async |cluster| {
        let mut watcher = Watcher::new(Ino::ROOT);
        let mut follow = async |polls| {
            for _ in 0..polls {
                watcher.poll(cluster, &cluster.mount(2)).await;
                sleep(Duration::from_millis(250)).await;
            }
            (std::mem::take(&mut watcher.checked) > 0, watcher.gaps)
        };
        let script = async {
            assert_eq!(follow(20).await, (true, 0));
            assert_eq!(leader_dies().during(cluster, follow(30)).await, (true, 1));
        };
        under_load(cluster, script).await;
        sleep(Duration::from_secs(61)).await;
        assert_eq!(follow(2).await, (false, 2));
    });
}

#[test]
fn top_continues_after_a_failover() {
    scenario(THREE_MONITORS, async |cluster| {
        let mount = cluster.mount(2);
        let busy = mount.call(|fs| async move {
            for _ in 0..300 {
                fs.activity.count((7, None), Ino::ROOT, None, Load { syncs: 1, ..Load::default() });
                sleep(Duration::from_millis(100)).await;
            }
        });
        let check = async || {
            let mut rates = Vec::new();
            for _ in 0..5 {
                let top = activity::ask(&cluster.admin, Request::Top(Grouping::Machine)).await;
                let Ok(Response::Top(rows, _)) = top else { panic!("{top:?}") };
                rates = rows.iter().map(|row| row.load.syncs).collect();
                sleep(Duration::from_secs(1)).await;
            }
            assert!(matches!(rates[..], [9..=11]), "{rates:?}");
        };
        let script = async {
            check().await;
            leader_dies().during(cluster, check()).await;
        };
        tokio::join!(busy, script);
    });
}
