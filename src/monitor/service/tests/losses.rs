//! Tests that the leader orders lost shards to be rebuilt, and tracks them until they are stored.

use super::*;
use okapifs_protocol::types::ShardIndex;
use okapifs_protocol::wire::servers::{Inventory, Listing};
use okapifs_protocol::wire::shards::ShardId;

/// Sends a server's heartbeats until it is told to rebuild the shard.
async fn ordered((peer, server, epoch): &(Peer, ServerId, Epoch), shard: ShardId) {
    let since = Instant::now();
    loop {
        let usage = Usage { used_bytes: 0, capacity_bytes: 1 << 40 };
        let told = peer.heartbeat(Heartbeat { usage, ..quiet_heartbeat(*server, *epoch) }).await;
        if told.restore.shards.iter().any(|restore| restore.shard() == shard) {
            return;
        }
        assert!(since.elapsed() < LONG, "shard {shard:?} is not asked for");
        sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn a_shard_that_is_rebuilt_and_lost_again_is_rebuilt_again() {
    simulate(async || {
        let (cluster, at) = Cluster::new().started().await;
        let servers = servers(&cluster, &at).await;
        let mut client = Client::open(&cluster, &at).await;
        let file = client.create(b"file").await;
        let stripe = StripeId(client.stripes.start);
        client.mutate(commit(&servers, stripe, file)).await.unwrap();

        let (peer, server, epoch) = &servers[0];
        let shard = ShardId { stripe, index: ShardIndex(0) };
        let usage = Usage { used_bytes: 0, capacity_bytes: 1 << 40 };
        let lost = Heartbeat { usage, lost: vec![shard], ..quiet_heartbeat(*server, *epoch) };
        peer.call(&Request::Heartbeat(lost.clone())).await;
        ordered(&servers[0], shard).await;
        // The shard is rebuilt, and found damaged again before the next heartbeat.
        peer.call(&Request::Heartbeat(Heartbeat { restored: vec![shard], ..lost })).await;
        ordered(&servers[0], shard).await;
        at.stop().await;
    });
}

#[test]
fn a_surplus_copy_of_a_lost_shard_is_listed_again() {
    simulate(async || {
        let (cluster, at) = Cluster::new().started().await;
        let servers = servers(&cluster, &at).await;
        let mut client = Client::open(&cluster, &at).await;
        let file = client.create(b"file").await;
        let stripe = StripeId(client.stripes.start);
        client.mutate(commit(&servers, stripe, file)).await.unwrap();
        let shard = ShardId { stripe, index: ShardIndex(0) };
        let (peer, server, epoch) = &servers[0];
        peer.heartbeat(Heartbeat { lost: vec![shard], ..quiet_heartbeat(*server, *epoch) }).await;

        let (peer, server, epoch) = super::server(&cluster, &at, "c").await;
        let as_of = peer.heartbeat(quiet_heartbeat(server, epoch)).await.state;
        let (from, to) = (Listing::ALL.first(), Listing::ALL.end());
        let shards = vec![(shard, ShardHash::default())];
        peer.call(&Request::Inventory(Inventory { server, epoch, as_of, from, to, shards })).await;

        let asked = peer.heartbeat(quiet_heartbeat(server, epoch)).await.list;
        assert_eq!(asked, Some(Listing { from: stripe, to: StripeId(stripe.0 + 1) }));
        at.stop().await;
    });
}
