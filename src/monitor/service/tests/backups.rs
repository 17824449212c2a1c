//! Tests of the leader's replies to servers that keep metadata backups or delete shards.

use super::*;
use okapifs_protocol::types::ShardIndex;
use okapifs_protocol::wire::backup::{Ask, Progress, Turn};
use okapifs_protocol::wire::shards::ShardId;

/// Asks for the next part of a backup until the leader sends one.
async fn next_turn(custodian: &(Peer, ServerId, Epoch), progress: Option<Progress>) -> Turn {
    let request = Request::Backup(Ask { server: custodian.1, is_holder: true, progress });
    let since = Instant::now();
    loop {
        match custodian.0.call(&request).await {
            Response::Backup(Turn::Later) => assert!(since.elapsed() < LONG, "nothing is sent"),
            Response::Backup(turn) => return turn,
            other => panic!("{other:?}"),
        }
        sleep(Duration::from_millis(500)).await;
    }
}

#[test]
fn a_backup_is_not_copied_again_after_a_clean_restart() {
    simulate(async || {
        let (cluster, at) = Cluster::new().started().await;
        let custodian = server(&cluster, &at, "a").await;
        let Turn::First(copy) = next_turn(&custodian, None).await else { panic!("no copy begins") };
        Client::open(&cluster, &at).await.create(b"file").await;
        at.stop().await;

        let at = cluster.start().await;
        let custodian = server(&cluster, &at, "a").await;
        let turn = next_turn(&custodian, Some(copy.progress)).await;
        let Turn::Next(part) = turn else { panic!("the backup starts over") };
        assert!(part.changes.iter().any(|(key, _)| key.ends_with(b"file")));
        at.stop().await;
    });
}

#[test]
fn deletion_orders_wait_for_a_release_unless_the_server_is_nearly_full() {
    simulate(async || {
        let (cluster, at) = Cluster::new().started().await;
        let servers = servers(&cluster, &at).await;
        let admin = Peer::connect(&cluster, &at, Role::Client, "admin").await;
        let no_history = admin::Request::SetHistory { directory: Ino::ROOT, days: 0 };
        admin.call(&Request::Admin(no_history)).await;
        let orders = async |free_bytes: u64| {
            let (peer, server, epoch) = &servers[0];
            let usage = Usage { used_bytes: (1 << 40) - free_bytes, capacity_bytes: 1 << 40 };
            peer.heartbeat(Heartbeat { usage, ..quiet_heartbeat(*server, *epoch) }).await.reap
        };
        // A new leader waits this long for backups to appear.
        sleep(Duration::from_secs(11)).await;

        let mut client = Client::open(&cluster, &at).await;
        let file = client.create(b"file").await;
        let stripes = [0, 1, 2].map(|number| StripeId(client.stripes.start + number));
        let shards = stripes.map(|stripe| ShardId { stripe, index: ShardIndex(0) });
        // Each commit overwrites the stripe before it.
        client.mutate(commit(&servers, stripes[0], file)).await.unwrap();
        for stripe in &stripes[1..] {
            client.mutate(commit(&servers, *stripe, file)).await.unwrap();
            assert_eq!(orders(1 << 39).await, shards[..1]);
        }
        assert_eq!(orders(0).await, shards[..2]);
        at.stop().await;
    });
}
