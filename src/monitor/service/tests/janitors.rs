//! A janitor's short sessions delay no other client and leave no garbage.

use super::*;
use okapifs_protocol::wire::servers::{Inventory, Listing};

#[test]
fn a_new_leader_does_not_wait_for_a_janitor() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let janitor =
            Peer::connect(&monitors.cluster, &monitors.running[0], Role::Client, "j").await;
        let client = ClientInfo { mountpoint: String::new(), ..client_info() };
        let answer = janitor.call(&Request::OpenSession { client, nonce: 1 }).await;
        let Response::Session(opened) = answer else { panic!("{answer:?}") };
        let mut mount = monitors.client(0).await;
        monitors.elect(1).await;
        monitors.attach(&mut mount, 1, Vec::new()).await;
        mount.create(b"file").await;
        // If the leader had waited, it would have evicted the janitor by now.
        let janitor =
            Peer::connect(&monitors.cluster, &monitors.running[1], Role::Client, "j").await;
        let attach = Attach { session: opened.session, pins: Vec::new(), more: false };
        let answer = janitor.call(&Request::Attach(attach)).await;
        assert!(matches!(answer, Response::Session(_)), "{answer:?}");
    });
}

#[test]
fn servers_list_the_stripes_of_a_session_however_short_it_was() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (peer, server, epoch) = server(&monitors.cluster, &monitors.running[0], "a").await;
        let asked_for = async || peer.heartbeat(quiet_heartbeat(server, epoch)).await.list;
        assert_eq!(asked_for().await, Some(Listing::ALL));
        let (from, to, as_of) =
            (Listing::ALL.first(), Listing::ALL.end(), okapifs_protocol::types::OpSeq(1));
        let nothing = Inventory { server, epoch, as_of, from, to, shards: Vec::new() };
        peer.call(&Request::Inventory(nothing)).await;

        let client = monitors.client(0).await;
        assert_eq!(client.peer.call(&Request::CloseSession(client.session)).await, Response::Done);
        let ids =
            Listing { from: StripeId(client.stripes.start), to: StripeId(client.stripes.end) };
        let listed = async {
            while asked_for().await != Some(ids) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(LONG, listed).await.expect("the server is asked for that range");
    });
}
