//! Tests of which callers a monitor's port serves, and when.

use super::*;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::wire::peers;

#[test]
fn a_removed_monitor_cannot_forward_calls() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        let other = monitors.peer(0, Role::Monitor, "m1").await;
        let forward = async || {
            let who =
                Identity { cluster: CLUSTER, role: Role::Client, name: "somebody".to_owned() };
            let forward = peers::Forward { origin: 5, identity: who.dns_name() };
            let (header, call) = (peers::Request::Forward(forward), encode(&Request::Ping));
            let answer = other.connection.call(encode(&header), vec![call.into()], LONG).await;
            decode::<peers::Response>(&answer.unwrap().0).unwrap()
        };
        assert_eq!(forward().await, peers::Response::Forwarded);
        monitors.remove("m1", false).await.unwrap();
        monitors.running[1].exited().await.expect_err("it was removed");
        let refused = forward().await;
        assert!(matches!(refused, peers::Response::Removed { .. }), "{refused:?}");
    });
}

#[test]
fn a_caller_that_connects_before_a_monitor_serves_is_told_the_leader() {
    simulate(async || {
        let (cluster, leader) = Cluster::new().started().await;
        // The second monitor cannot join while the leader's log is stuck.
        let (disk, address) = (cluster.hosts[0].log_disk(), cluster.hosts[1].address(7001));
        disk.fill(true);
        let config = Config { listen: address.to_string(), ..cluster.config(1) };
        let (_joined, mut early) = tokio::join!(cluster.hosts[1].start(config), async {
            sleep(Duration::from_millis(100)).await;
            let early = Peer::open(&cluster.credentials(Role::Client, "early"), address).await;
            assert_eq!(early.call(&Request::Ping).await, NO_LEADER);
            disk.fill(false);
            early
        });
        assert_eq!(
            early.announced_leader().await,
            (leader.status().term, leader.address.to_string())
        );
    });
}
