//! Tests that the affected clients and servers are told when the monitors were restored from an
//! older state.

use super::*;
use okapifs_protocol::types::OpSeq;

const FIRST: OpSeq = OpSeq(2 << 44);
/// The first state of the incarnation that follows a rival recovery.
const AFTER_RIVAL: OpSeq = OpSeq(3 << 44);

#[test]
fn a_session_that_leased_ids_before_a_rival_recovery_was_noticed_is_closed() {
    simulate(async || {
        let group = Monitors::start(3).await;
        let (cluster, at) = (&group.cluster, &group.running[group.settle().await]);
        let servers = servers(cluster, at).await;
        let mut client = Client::open(cluster, at).await;
        let file = client.create(b"file").await;
        let witnessed = Witnessed { state: OpSeq(AFTER_RIVAL.0 - 1000), ..Witnessed::default() };
        let (peer, ..) = &servers[0];
        let answer = peer.call(&Request::Register(register("a", witnessed))).await;
        let Response::Registered(registered) = answer else { panic!("{answer:?}") };
        assert!(registered.state >= AFTER_RIVAL);

        let since = Instant::now();
        let closed = Response::Refused(Refusal::SessionClosed);
        while client.peer.call(&client.attr(Ino::ROOT)).await != closed {
            assert!(since.elapsed() < LONG, "the old session goes on");
            sleep(Duration::from_millis(20)).await;
        }
        let mut client = Client::open(cluster, at).await;
        assert_eq!((client.inodes.start, client.stripes.start), (AFTER_RIVAL.0, AFTER_RIVAL.0));
        assert!(client.mutate(Op::Acquire { ino: file }).await.is_ok(), "nobody holds it any more");
    });
}

#[test]
fn a_sole_voter_that_has_forgotten_changes_stops_for_good() {
    simulate(async || {
        let (cluster, at) = Cluster::new().started().await;
        let servers = servers(&cluster, &at).await;
        let witnessed = Witnessed { state: OpSeq(FIRST.0 - 1000), ..Witnessed::default() };
        let request = encode(&Request::Register(register("a", witnessed)));
        drop(servers[0].0.connection.call(request, Vec::new(), LONG).await);
        assert!(at.exited().await.unwrap_err().contains("run `okapifs recover`"));
        let again = cluster.hosts[0].start(cluster.config(0)).await;
        assert!(again.err().unwrap().contains("run `okapifs recover`"));
    });
}

#[test]
fn a_sole_voter_admits_a_server_that_followed_a_rival_recovery() {
    simulate(async || {
        let (cluster, at) = Cluster::new().started().await;
        let servers = servers(&cluster, &at).await;
        let witnessed = Witnessed { state: OpSeq(7 * FIRST.0), ..Witnessed::default() };
        let answer = servers[0].0.call(&Request::Register(register("a", witnessed))).await;
        assert!(matches!(answer, Response::Registered(_)), "{answer:?}");
        at.stop().await;
    });
}

#[test]
fn allowing_deletes_returns_once_the_server_confirms() {
    simulate(async || {
        let (cluster, at) = Cluster::new().started().await;
        let mut servers = servers(&cluster, &at).await;
        let admin = Peer::connect(&cluster, &at, Role::Client, "admin").await;
        let allow = |name: &str| {
            let request = Request::Admin(admin::Request::AllowDeleting { name: name.to_owned() });
            task::spawn(ask(admin.connection.clone(), encode(&request)))
        };
        let (gone, ..) = servers.pop().unwrap();
        gone.connection.close();
        let answer = allow("b").await.unwrap();
        let Response::Refused(Refusal::Malformed(why)) = answer else { panic!("{answer:?}") };
        assert!(why.contains("b does not answer"), "{why}");

        let (peer, server, epoch) = &servers[0];
        let heartbeat = |deletes| Heartbeat { deletes, ..quiet_heartbeat(*server, *epoch) };
        peer.heartbeat(heartbeat(false)).await;
        let allowed = allow("a");
        while !peer.heartbeat(heartbeat(false)).await.allow_deleting {
            sleep(Duration::from_millis(20)).await;
        }
        assert!(!allowed.is_finished(), "it has not said so");
        peer.heartbeat(heartbeat(true)).await;
        assert_eq!(allowed.await.unwrap(), Response::Admin(admin::Response::Done));
        at.stop().await;
    });
}
