//! Servers send their heartbeats, but other machines cannot call them.

use super::{MIB, assert_stays, wait_for_status, wait_until_all_vote};
use crate::checks::wait_until_healthy;
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_protocol::types::{Health, ServerChanges, ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{Request, Status};
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::net::Flaw;
use okapifs_runtime::sim::world;
use okapifs_tools::admin::losses::Verdict;

const SHAPE: Shape = Shape { monitors: 3, servers: 3, ..Shape::SMALL };
const BLOCKED: Kind = Kind::Link(Flaw::BlockedPort);

async fn prepare(cluster: &Cluster) {
    wait_until_all_vote(cluster).await;
    Files::on(cluster, 1).fill("file", MIB).await;
    wait_until_healthy(cluster).await;
}

fn says(status: &Status, text: &str) -> bool {
    status.reasons.iter().any(|reason| reason.contains(text))
}

async fn wait_until_named(cluster: &Cluster, server: &str) {
    let text = format!("cannot reach server {server}");
    wait_for_status(cluster, &text, |status| says(status, &text)).await;
}

async fn is_safe_to_stop(cluster: &Cluster, server: &str) -> bool {
    let names = [server.to_owned()];
    Verdict::of(&cluster.admin, &names).await.unwrap().is_safe
}

#[test]
fn an_unreachable_server_is_not_counted_on_until_it_answers() {
    scenario(SHAPE, async |cluster| {
        prepare(cluster).await;
        for kind in [BLOCKED, Kind::Link(Flaw::LostLargePackets)] {
            let check = async {
                wait_until_named(cluster, "server-3").await;
                assert_stays(cluster, 5, |status| {
                    let are_up = status.servers.iter().all(|one| one.state == ServerState::Up);
                    are_up && status.stripes.at_risk > 0 && status.rebuild.is_none()
                })
                .await;
                assert!(!is_safe_to_stop(cluster, "server-2").await);
                assert!(is_safe_to_stop(cluster, "server-3").await);
            };
            Fault::new(kind, &["server-3"]).during(cluster, check).await;
            wait_until_healthy(cluster).await;
        }
    });
}

#[test]
fn a_new_leader_never_counts_on_an_unreachable_server() {
    scenario(SHAPE, async |cluster| {
        prepare(cluster).await;
        let check = async {
            wait_until_named(cluster, "server-3").await;
            let leader = world::get().marks.last(LEADS).unwrap();
            Fault::new(Kind::Kill, &[&leader]).during(cluster, async {}).await;
            let never_ok = assert_stays(cluster, 20, |status| status.health != Health::Ok);
            assert!(!tokio::join!(never_ok, is_safe_to_stop(cluster, "server-2")).1);
        };
        Fault::new(BLOCKED, &["server-3"]).during(cluster, check).await;
    });
}

#[test]
fn a_server_that_only_the_leader_cannot_reach_still_counts() {
    scenario(SHAPE, async |cluster| {
        prepare(cluster).await;
        let leader = world::get().marks.last(LEADS).unwrap();
        let check = async {
            wait_until_named(cluster, "server-3").await;
            assert_stays(cluster, 20, |now| now.stripes.at_risk == 0 && says(now, &leader)).await;
        };
        Fault::new(BLOCKED, &["server-3"]).from(&[&leader]).during(cluster, check).await;
        wait_until_healthy(cluster).await;
    });
}

/// With all servers doubted, everything seems lost already, which must not excuse a real loss.
#[test]
fn doubts_make_nothing_unreadable_and_allow_no_maintenance() {
    scenario(SHAPE, async |cluster| {
        prepare(cluster).await;
        let maintain = async |name: &str| {
            let duty = Some(ServerDuty::Maintenance);
            let changes = ServerChanges { duty, ..ServerChanges::default() };
            cluster.admin.have_done(&Request::SetServer { name: name.to_owned(), changes }).await
        };
        maintain("server-1").await.unwrap();
        let all = ["server-1", "server-2", "server-3"];
        let check = async {
            for server in all {
                wait_until_named(cluster, server).await;
            }
            assert_stays(cluster, 1, |status| status.stripes.unreadable == 0).await;
            let refusal = format!("{:#}", maintain("server-2").await.unwrap_err());
            assert!(refusal.contains("must not be stopped"), "{refusal}");
        };
        Fault::new(BLOCKED, &all).during(cluster, check).await;
    });
}
