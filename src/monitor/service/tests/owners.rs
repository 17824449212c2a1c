//! Tests that a caller cannot act for another: everything that a call names must belong to the
//! caller's certificate.

use super::*;
use okapifs_protocol::types::OpSeq;
use okapifs_protocol::wire::servers::{Compared, Heartbeat, Inventory, Listing};
use okapifs_protocol::wire::shards::ShardId;

const NOT_OWNER: Response = Response::Refused(Refusal::NotOwner);

async fn thief(monitors: &Monitors, at: usize) -> Client {
    let credentials = monitors.cluster.credentials(Role::Client, "thief");
    Client::open_as(&credentials, &monitors.running[at]).await
}

/// Every request that names a session, with the victim's session.
fn calls_of(victim: &Client) -> Vec<Request> {
    let session = victim.session;
    let renew = Renew { session, placement_version: 0, stalled: Vec::new(), tickets: true };
    vec![
        Request::Attach(Attach { session, pins: vec![(Ino::ROOT, 1)], more: true }),
        Request::Attach(Attach { session, pins: Vec::new(), more: false }),
        Request::Renew(renew),
        Request::Query { session, queries: vec![Query::Space { ino: Ino::ROOT }] },
        Request::Mutate { session, mutations: Vec::new() },
        Request::Unpin { session, pins: Vec::new() },
        Request::AwaitLocks { session, waits: Vec::new() },
        Request::ForgetLocks { session, tickets: Vec::new() },
        Request::OldReplies { session, evicted: session, operations: Vec::new() },
        Request::CloseSession(session),
        Request::EvictDead { session, node: client_info().node },
    ]
}

#[test]
fn only_its_owner_can_use_a_session_at_any_monitor() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let mut owner = monitors.client(0).await;
        let file = owner.create(b"file").await;
        for at in 0..2 {
            let thief = thief(&monitors, at).await;
            for call in calls_of(&owner) {
                assert_eq!(thief.peer.call(&call).await, NOT_OWNER, "{call:?}, at monitor {at}");
            }
            let request = owner.request(vec![Op::Release { ino: file }]);
            assert_eq!(thief.peer.call(&request).await, NOT_OWNER);
            owner.sent -= 1;
        }
        assert!(owner.ask(Query::Attr { ino: file }).await.is_ok(), "it is attached still");
        // The owner may use a renewed certificate, and another monitor.
        let (cluster, running) = (&monitors.cluster, &monitors.running[1]);
        let attached = owner.reattach(cluster, running, vec![(file, 1)]).await;
        assert!(matches!(attached, Response::Session(_)), "{attached:?}");
        assert_eq!(owner.mutate(Op::Release { ino: file }).await, Ok(Reply::Done));
        // A new leader checks the owner too, before any client has attached.
        let thief = thief(&monitors, 1).await;
        monitors.elect(1).await;
        for call in calls_of(&owner) {
            assert_eq!(thief.peer.call(&call).await, NOT_OWNER, "{call:?}");
        }
    });
}

#[test]
fn a_dead_process_is_reported_by_its_owner_on_its_node() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let dead = monitors.client(0).await;
        let next = monitors.client(0).await;
        let thief = thief(&monitors, 0).await;
        let sessions = async |client: &Client, node: &str| {
            let request = Request::SessionsOfNode { node: node.to_owned() };
            let Response::Sessions(found) = client.peer.call(&request).await else {
                panic!("none")
            };
            found.into_iter().map(|entry| entry.session).collect::<Vec<_>>()
        };
        assert_eq!(sessions(&thief, "node").await, [thief.session]);
        assert_eq!(sessions(&next, "node").await, [dead.session, next.session]);
        assert_eq!(sessions(&next, "elsewhere").await, []);

        let evict =
            |node: &str| Request::EvictDead { session: dead.session, node: node.to_owned() };
        assert_eq!(thief.peer.call(&evict("node")).await, NOT_OWNER);
        let forbidden = Response::Refused(Refusal::Forbidden);
        assert_eq!(next.peer.call(&evict("elsewhere")).await, forbidden);
        assert_eq!(next.peer.call(&evict("node")).await, Response::Done);

        // Only the owner's next process gets the old replies.
        let replies_for = |asker: &Client| {
            let (session, evicted) = (asker.session, dead.session);
            Request::OldReplies { session, evicted, operations: vec![(Slot(0), SlotSeq(1))] }
        };
        assert_eq!(thief.peer.call(&replies_for(&thief)).await, forbidden);
        let replies = next.peer.call(&replies_for(&next)).await;
        assert!(matches!(replies, Response::OldReplies(_)), "{replies:?}");
    });
}

#[test]
fn a_server_cannot_report_for_another() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let registered = servers(&monitors.cluster, &monitors.running[0]).await;
        let heartbeat = |server, epoch| {
            let trouble = Some("no disk".to_owned());
            Request::Heartbeat(Heartbeat { trouble, ..quiet_heartbeat(server, epoch) })
        };
        let list = |server, epoch| {
            let (from, to, shards) = (ShardId::default(), Listing::ALL.end(), Vec::new());
            Request::Inventory(Inventory { server, epoch, as_of: OpSeq(0), from, to, shards })
        };
        let [(one, its_id, epoch), (other, other_id, _)] = &registered[..] else { panic!("two") };
        assert_eq!(other.call(&heartbeat(*its_id, *epoch)).await, NOT_OWNER);
        assert_eq!(other.call(&list(*its_id, *epoch)).await, NOT_OWNER);
        let all = Compared { to: Listing::ALL.end(), garbage: Vec::new() };
        assert_eq!(one.call(&list(*its_id, *epoch)).await, Response::Compared(all));
        let reply = one.call(&heartbeat(*its_id, *epoch)).await;
        assert!(matches!(reply, Response::HeartbeatReply(_)), "{reply:?}");
        // An unknown server is told to register.
        let unknown = ServerId(its_id.0.max(other_id.0) + 1_000);
        let reply = one.call(&heartbeat(unknown, *epoch)).await;
        assert!(matches!(&reply, Response::HeartbeatReply(reply) if reply.register), "{reply:?}");
    });
}

#[test]
fn a_clone_takes_over_nothing_until_the_original_falls_silent() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (cluster, running) = (&monitors.cluster, &monitors.running[0]);
        let (mount, cloned_mount) = (monitors.client(0).await, monitors.client(0).await);
        let (original, id, epoch) = server(cluster, running, "a").await;
        let cloned_server = Peer::connect(cluster, running, Role::Server, "a").await;
        let evict = Request::EvictDead { session: mount.session, node: client_info().node };
        let again =
            Request::Register(Register { instance: 9, ..register("a", Witnessed::default()) });
        let take_over =
            async || tokio::join!(cloned_mount.peer.call(&evict), cloned_server.call(&again));
        let answer = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            mount.peer.call(&mount.renewal()).await;
            original.heartbeat(quiet_heartbeat(id, epoch)).await;
        };
        let (refused, ()) = tokio::join!(take_over(), answer);
        assert!(matches!(refused, (Response::Refused(_), Response::Refused(_))), "{refused:?}");
        let accepted = take_over().await;
        assert!(matches!(accepted, (Response::Done, Response::Registered(_))), "{accepted:?}");
    });
}
