//! Commands change only the servers and the duties that the administrator means.

use anyhow::ensure;

use super::{MIB, server, wait_for_status, wait_until_all_vote};
use crate::checker::Checker;
use crate::checks::{eventually, wait_until_healthy};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_protocol::types::ServerDuty::{self, Drain, Maintenance, Serve};
use okapifs_protocol::types::ServerState;
use okapifs_tools::admin::duties;
use okapifs_tools::admin::fleet::Fleet;

/// A drain cannot finish here, because each stripe needs all three failure domains.
const SHAPE: Shape = Shape { servers: 3, data: 2, parity: 1, ..Shape::SMALL };

async fn duty_of(cluster: &Cluster, name: &str) -> ServerDuty {
    server(&cluster.admin.status().await.unwrap(), name).unwrap().duty
}

/// Returns true if `server-2` must not stop. It first waits until all servers are up and have
/// listed their shards, so that only another server's maintenance can be the reason.
async fn is_second_needed(cluster: &Cluster) -> bool {
    let admin = &cluster.admin;
    eventually(Checker::Liveness, async || {
        let status = admin.status().await?;
        ensure!(status.servers.iter().all(|it| it.state == ServerState::Up), "a server is down");
        let unsure = admin.losses(&[]).await?.unsure;
        ensure!(unsure.is_empty(), "{unsure:?} have not reported");
        Ok(())
    })
    .await;
    admin.losses(&["server-2".to_owned()]).await.unwrap().unreadable > 0
}

#[test]
fn maintenance_leaves_a_server_draining_and_counts_it_as_stopped() {
    scenario(Shape { monitors: 3, ..SHAPE }, async |cluster| {
        wait_until_all_vote(cluster).await;
        Files::on(cluster, 1).fill("file", 4 * MIB).await;
        wait_until_healthy(cluster).await;
        let (admin, both) = (&cluster.admin, ["server-1", "server-2"].map(str::to_owned));
        let first = &both[..1];
        duties::assign(admin, "first", first, Drain).await.unwrap();
        let refusal = duties::assign(admin, "both", &both, Maintenance).await.err().unwrap();
        assert!(refusal.to_string().contains("could not be read"), "{refusal}");

        let begun = duties::assign(admin, "first", first, Maintenance).await.unwrap();
        assert_eq!(duty_of(cluster, "server-1").await, Drain);
        assert!(is_second_needed(cluster).await);
        cluster.leader().restart().await;
        assert!(is_second_needed(cluster).await, "the election has ended the maintenance");
        cluster.host("server-1").restart().await;
        assert!(is_second_needed(cluster).await, "the restart has ended the maintenance");
        duties::assign(admin, "first", first, Drain).await.unwrap();
        assert!(is_second_needed(cluster).await, "the second drain has ended the maintenance");
        let ended = duties::end(admin, first, Maintenance).await.unwrap();
        assert_eq!(duty_of(cluster, "server-1").await, Drain);
        assert!(!is_second_needed(cluster).await);
        assert!([begun, ended].iter().all(|told| told.sentences[0].contains("being drained")));

        duties::end(admin, first, Drain).await.unwrap();
        assert_eq!(duty_of(cluster, "server-1").await, Serve);
        duties::assign(admin, "first", first, Maintenance).await.unwrap();
        duties::end(admin, first, Drain).await.unwrap();
        assert_eq!(duty_of(cluster, "server-1").await, Maintenance);

        duties::assign(admin, "first", first, Drain).await.unwrap();
        assert!(is_second_needed(cluster).await);
        assert!(duties::end(admin, first, Drain).await.is_err());
        duties::end(admin, first, Maintenance).await.unwrap();
        duties::end(admin, first, Drain).await.unwrap();

        duties::assign(admin, "first", first, Drain).await.unwrap();
        duties::assign(admin, "first", first, Maintenance).await.unwrap();
        let while_off = async {
            wait_for_status(cluster, "it is down for maintenance", |status| {
                server(status, "server-1").unwrap().state == ServerState::Down
                    && status.reasons.iter().any(|it| it.contains("for maintenance"))
            })
            .await;
            let refusal = duties::end(admin, first, Drain).await.err().unwrap();
            assert!(refusal.to_string().contains("also in maintenance"), "{refusal}");
            duties::end(admin, first, Maintenance).await.unwrap();
        };
        Fault::new(Kind::Kill, &["server-1"]).during(cluster, while_off).await;
        assert!(!is_second_needed(cluster).await, "the maintenance has outlasted its end");
        assert_eq!(duty_of(cluster, "server-1").await, Drain);
        duties::end(admin, first, Drain).await.unwrap();
    });
}

#[test]
fn a_removal_just_after_an_election_knows_which_server_is_dead() {
    scenario(Shape { monitors: 3, ..SHAPE }, async |cluster| {
        wait_until_all_vote(cluster).await;
        let is_up = |status: &_| server(status, "server-3").unwrap().state == ServerState::Up;
        let check = async {
            wait_for_status(cluster, "it is missed", |status| !is_up(status)).await;
            cluster.leader().restart().await;
            assert!(!is_up(&Fleet::settled(&cluster.admin).await.unwrap().status));
        };
        Fault::new(Kind::Kill, &["server-3"]).during(cluster, check).await;
    });
}
