//! Servers are lost, added, drained and moved to other failure domains. The cluster must return to
//! full redundancy and an even distribution on its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::{MIB, server, wait_for_status};
use crate::checker::Checker;
use crate::checks::{check_at_rest, eventually};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_config::{ConfigFile, ServerFile};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{ServerChanges, ServerDuty, ServerState, StripeId, Weight};
use okapifs_protocol::wire::admin::{Request, ServerStatus, Status};
use okapifs_protocol::wire::events::EventKind;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::sim::net::Flaw;
use okapifs_tools::admin::duties;

#[test]
fn one_of_three_servers_is_lost_and_replaced() {
    scenario(Shape { spare_servers: 1, ..Shape::SMALL }, async |cluster| {
        replace_during_a_copy(cluster, "server-3", "server-4").await;
    });
}

/// 3+1 over four racks, one of which has two servers.
#[test]
fn a_server_that_shares_its_rack_is_lost_and_replaced() {
    scenario(Shape { servers: 5, spare_servers: 1, data: 3, ..Shape::SMALL }, async |cluster| {
        move_to_rack(cluster, "server-1", 1).await;
        move_to_rack(cluster, "server-2", 1).await;
        replace_during_a_copy(cluster, "server-1", "server-6").await;
    });
}

async fn replace_during_a_copy(cluster: &Cluster, lost: &str, spare: &str) {
    let (writer, reader) = (Files::on(cluster, 1), Files::on(cluster, 2));
    writer.write_tree("before").await;
    tokio::join!(writer.write_tree("during"), async {
        sleep(Duration::from_millis(20)).await;
        cluster.host(lost).begin_outage();
        cluster.host(spare).end_outage();
    });
    wait_for_status(cluster, "the server is down", |status| {
        server(status, lost).unwrap().state == ServerState::Down
    })
    .await;
    wait_until_rebuilt(cluster).await;
    reader.assert_tree("before").await;
    reader.assert_tree("during").await;
    cluster.admin.have_done(&Request::RemoveServer { name: lost.to_owned() }).await.unwrap();
    domains_are_distinct(cluster).await.unwrap();
    check_at_rest(cluster).await;
}

/// The two shards of a stripe take over a minute on that link.
#[test]
fn a_rebuild_over_a_slow_link_ends() {
    scenario(Shape { spare_servers: 1, ..Shape::SMALL }, async |cluster| {
        Files::on(cluster, 1).fill("file", 8 * MIB).await;
        cluster.host("server-3").begin_outage();
        cluster.host("server-4").end_outage();
        let slow = Fault::new(Kind::Link(Flaw::Bandwidth(1000)), &["server-4"]);
        slow.during(cluster, sleep(Duration::from_secs(120))).await;
        assert_eq!(cluster.admin.status().await.unwrap().stripes.at_risk, 0);
    });
}

#[test]
fn status_names_a_server_whose_rebuilds_keep_failing() {
    scenario(Shape { spare_servers: 1, ..Shape::SMALL }, async |cluster| {
        Files::on(cluster, 1).fill("file", 100_000).await;
        cluster.host("server-3").begin_outage();
        cluster.host("server-4").end_outage();
        let is_named =
            |status: &Status| status.reasons.concat().contains("rebuilt on server server-4");
        let named = wait_for_status(cluster, "server-4 is named", is_named);
        Fault::new(Kind::Cut, &["server-4"]).from(&["server-1"]).during(cluster, named).await;
        wait_until_rebuilt(cluster).await;
        assert!(!is_named(&cluster.admin.status().await.unwrap()));
    });
}

#[test]
fn an_election_does_not_report_an_interrupted_rebalancing_as_finished() {
    let shape = Shape { spare_servers: 1, has_janitor: false, ..Shape::SMALL };
    scenario(shape, async |cluster| {
        for name in ["server-1", "server-2", "server-3", "server-4"] {
            configure(cluster, name, |file| file.capacity_bytes = Some(32 << 20)).await;
        }
        for number in 0..20 {
            Files::on(cluster, 1).fill(&number.to_string(), MIB / 2).await;
        }
        let is_logged = async |kind| {
            let events = cluster.admin.events(0).await.unwrap();
            events.iter().any(|event| event.kind == kind)
        };
        let wait_for_event = async |kind| {
            eventually(Checker::Liveness, async || {
                ensure!(is_logged(kind).await, "the log lacks {kind:?}");
                Ok(())
            })
            .await;
        };
        cluster.host("server-4").end_outage();
        wait_for_event(EventKind::Rebalancing).await;
        let outage = async {
            Fault::new(Kind::Kill, &["monitor-1"]).during(cluster, async {}).await;
            sleep(Duration::from_secs(10)).await;
            assert!(!is_logged(EventKind::Rebalanced).await);
        };
        Fault::new(Kind::Kill, &["server-4"]).during(cluster, outage).await;
        wait_for_event(EventKind::Rebalanced).await;
    });
}

#[test]
fn data_is_rebalanced_to_a_new_server_and_follows_weights() {
    const CAPACITY: u64 = 32 << 20;
    scenario(Shape { servers: 4, spare_servers: 1, ..Shape::SMALL }, async |cluster| {
        let (admin, writer) = (&cluster.admin, Files::on(cluster, 1));
        // The janitor would merge the files into a few shards, too large to fill such servers
        // evenly.
        cluster.host("monitor-1").state.lock().processes.last().expect("the janitor").kill();
        let shrink = async |name: &str| {
            configure(cluster, name, |file| file.capacity_bytes = Some(CAPACITY)).await;
        };
        for number in 1..=5 {
            shrink(&format!("server-{number}")).await;
        }
        wait_for_status(cluster, "all servers are small", |status| {
            let is_small = |one: &ServerStatus| one.capacity_bytes == CAPACITY;
            status.servers.iter().all(|one| is_small(one) && one.state == ServerState::Up)
        })
        .await;
        let names = Vec::from_iter((0..40).map(|number| number.to_string()));
        for name in &names {
            writer.fill(name, MIB / 2).await;
        }

        cluster.host("server-5").end_outage();
        wait_for_status(cluster, "five servers are evenly filled", |status| {
            let levels = Vec::from_iter(levels(status).into_values());
            let spread = levels.iter().max().unwrap() - levels.iter().min().unwrap();
            levels.len() == 5 && spread < 8 && status.balance.is_none()
        })
        .await;
        eventually(Checker::Liveness, async || {
            let events = admin.events(0).await?;
            let has = |kind| events.iter().any(|event| event.kind == kind);
            ensure!(has(EventKind::Rebalancing) && has(EventKind::Rebalanced), "{events:?}");
            Ok(())
        })
        .await;
        wait_until_rebuilt(cluster).await;
        check_at_rest(cluster).await;

        let set_weight = async |weight| {
            let changes = ServerChanges { weight: Some(Weight(weight)), ..Default::default() };
            duties::change(admin, "server-1", &["server-1".to_owned()], changes).await.unwrap();
        };
        set_weight(40).await;
        wait_for_status(cluster, "server-1 has less than half a share", |status| {
            let mut levels = levels(status);
            let light = levels.remove("server-1").unwrap();
            levels.values().all(|level| 2 * light < *level) && status.balance.is_none()
        })
        .await;

        set_weight(0).await;
        // Mounts learn the weight, and servers report their usage, within seconds.
        let used = async || {
            sleep(Duration::from_secs(5)).await;
            server(&admin.status().await.unwrap(), "server-1").unwrap().used_bytes
        };
        let before = used().await;
        writer.write_tree("more").await;
        assert!(used().await <= before, "a server with weight 0 got new data");
        for name in &names {
            Files::on(cluster, 2).assert_filled(name, MIB / 2).await;
        }
        check_at_rest(cluster).await;
    });
}

#[test]
fn no_domain_keeps_two_shards_after_random_moves_and_drains() {
    scenario(Shape { servers: 6, ..Shape::SMALL }, async |cluster| {
        let assign = async |name: &str, duty| {
            duties::assign(&cluster.admin, name, &[name.to_owned()], duty).await.map(drop)
        };
        Files::on(cluster, 1).write_tree("tree").await;
        for _ in 0..12 {
            let name = format!("server-{}", 1 + SystemRandom.below(6));
            match SystemRandom.below(3) {
                0 => {
                    if let Err(error) = assign(&name, ServerDuty::Drain).await {
                        assert!(format!("{error:#}").contains("must keep accepting"), "{error:#}");
                    }
                }
                1 => assign(&name, ServerDuty::Serve).await.unwrap(),
                _ => move_to_rack(cluster, &name, SystemRandom.below(4)).await,
            }
            sleep(Duration::from_millis(SystemRandom.below(1000))).await;
        }
        for number in 1..=6 {
            let name = format!("server-{number}");
            assign(&name, ServerDuty::Serve).await.unwrap();
            // With four domains in the end, every shard has a place to move to.
            if number <= 4 {
                move_to_rack(cluster, &name, number).await;
            }
        }
        wait_until_rebuilt(cluster).await;
        eventually(Checker::Redundancy, async || domains_are_distinct(cluster).await).await;
        Files::on(cluster, 2).assert_tree("tree").await;
        check_at_rest(cluster).await;
    });
}

/// Edits a server's configuration, and restarts the server if it is running.
async fn configure(cluster: &Cluster, name: &str, edit: impl FnOnce(&mut ServerFile)) {
    let home = cluster.dir.of(name);
    let mut file = ServerFile::load(&home).unwrap();
    edit(&mut file);
    file.save(&home).unwrap();
    cluster.host(name).restart().await;
}

async fn move_to_rack(cluster: &Cluster, name: &str, number: u64) {
    let rack = format!("rack-{number}");
    configure(cluster, name, |file| file.domain.clone_from(&rack)).await;
    wait_for_status(cluster, "the server is in its new rack", |status| {
        server(status, name).is_some_and(|one| one.domain == rack && one.state == ServerState::Up)
    })
    .await;
}

async fn wait_until_rebuilt(cluster: &Cluster) {
    let is_rebuilt = |status: &Status| status.stripes.at_risk == 0 && status.rebuild.is_none();
    wait_for_status(cluster, "all shards are rebuilt", is_rebuilt).await;
}

/// How full each server is, in percent.
fn levels(status: &Status) -> BTreeMap<&str, u64> {
    let level = |one: &ServerStatus| 100 * one.used_bytes / one.capacity_bytes.max(1);
    status.servers.iter().map(|one| (one.name.as_str(), level(one))).collect()
}

/// Fails if a stripe has two shards in one failure domain.
async fn domains_are_distinct(cluster: &Cluster) -> anyhow::Result<()> {
    let servers = cluster.admin.status().await?.servers;
    let domains = BTreeMap::from_iter(servers.into_iter().map(|one| (one.id, one.domain)));
    let stripes = cluster.newest(|state| query::live_stripes(state, StripeId(0), usize::MAX))?.0;
    assert!(!stripes.is_empty());
    for (stripe, _) in stripes {
        let used = BTreeSet::from_iter(stripe.shards.iter().map(|shard| &domains[&shard.server]));
        ensure!(used.len() == stripe.shards.len(), "stripe {} is only in {used:?}", stripe.id);
    }
    Ok(())
}
