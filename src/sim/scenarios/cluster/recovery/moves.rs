//! A move fails after a recovery, and leaves a deletion order that its server does not carry out.
//! That server is the only one on which the shard can be rebuilt.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::super::{server, wait_for_status};
use super::operator;
use crate::checks::{check_at_rest, wait_until_healthy};
use crate::cluster::{Cluster, Host, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::start;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::ServerDuty;
use okapifs_protocol::wire::admin::Request;
use okapifs_runtime::sim::run::simulate;
use okapifs_tools::admin::duties;

#[test]
fn a_withheld_deletion_does_not_block_a_rebuild() {
    simulate(async || {
        let cluster = &after_a_failed_move().await;
        wait_until_healthy(cluster).await;
        allow_deleting(cluster).await;
    });
}

/// Returns a recovered cluster in which server-3 has died after a move to server-4 has failed.
async fn after_a_failed_move() -> Cluster {
    let mut cluster = start(Shape { spare_servers: 1, ..Shape::SMALL }).await;
    let spare = Host::new("monitor-91", 91, &cluster.dir);
    cluster.hosts.push(Arc::clone(&spare));
    Files::on(&cluster, 1).fill("file", 100_000).await;
    cluster.host("server-4").end_outage();
    sleep(super::USUAL_LOSS).await;
    cluster.host("monitor-1").begin_outage();
    assert!(operator::recover(&cluster, &[spare]).await);
    wait_until_healthy(&cluster).await;

    let target = server(&cluster.admin.status().await.unwrap(), "server-4").unwrap().id;
    let drain = async {
        let names = ["server-3".to_owned()];
        duties::assign(&cluster.admin, &names[0], &names, ServerDuty::Drain).await.unwrap();
        wait_for_status(&cluster, "the move is cancelled", |_| {
            !cluster.newest(|state| query::reap_list(state, target, None, 1)).unwrap().is_empty()
        })
        .await;
        cluster.host("server-3").begin_outage();
    };
    Fault::new(Kind::Pause, &["server-4"]).during(&cluster, drain).await;
    cluster
}

/// Lets server-4 delete, and checks that it has the shard afterwards.
async fn allow_deleting(cluster: &Cluster) {
    let request = Request::AllowDeleting { name: "server-4".to_owned() };
    cluster.admin.have_done(&request).await.unwrap();
    sleep(Duration::from_secs(15)).await;
    check_at_rest(cluster).await;
}
