//! Tests of calls that followers forward, and of calls, sessions and servers across elections.

use std::collections::BTreeSet;

use super::*;
use crate::namespace::query;
use crate::service::connections::Leader;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::types::{OpSeq, ServerState, ShardIndex};
use okapifs_protocol::wire::peers;
use okapifs_protocol::wire::servers::{Compared, Inventory, Listing};
use okapifs_protocol::wire::shards::ShardId;

#[test]
fn a_follower_forwards_calls_and_recalls() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        let mut writer = monitors.client(1).await;
        let reader = monitors.client(0).await;
        let file = writer.create(b"file").await;
        let answer = reader.begin(&reader.attr(file));
        assert_eq!(writer.peer.recalled().await, [file]);
        assert!(!answer.is_finished());
        writer.mutate(Op::Release { ino: file }).await.unwrap();
        let Response::Answers(answers, _) = answer.await.unwrap() else { panic!("no answer") };
        assert!(matches!(answers[..], [Ok(Answer::Attr(_))]));
    });
}

#[test]
fn the_leader_learns_when_a_connection_to_a_follower_closes() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        let client = monitors.client(0).await;
        let registered = servers(&monitors.cluster, &monitors.running[1]).await;
        let states = async || {
            let placement = Request::Admin(admin::Request::Placement);
            let Response::Admin(admin::Response::Placement(map)) =
                client.peer.call(&placement).await
            else {
                panic!("no map");
            };
            map.servers.into_iter().map(|server| server.state).collect::<Vec<_>>()
        };
        assert_eq!(states().await, [ServerState::Up, ServerState::Up]);
        registered[0].0.connection.close();
        while states().await != [ServerState::Suspect, ServerState::Up] {
            sleep(Duration::from_millis(20)).await;
        }
    });
}

#[test]
fn a_forwarded_call_fails_if_the_leader_hangs() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        let client = monitors.client(1).await;
        monitors.running[0].process.pause();
        let answer = timeout(LONG / 3, client.peer.call(&client.attr(Ino::ROOT))).await;
        assert_eq!(answer, Ok(NO_LEADER));
    });
}

#[test]
fn without_a_leader_all_calls_but_pings_fail() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let mut writer = monitors.client(0).await;
        let (near, far) = (monitors.client(0).await, monitors.client(1).await);
        let file = writer.create(b"file").await;
        let waiting = [near.begin(&near.attr(file)), far.begin(&far.attr(file))];
        assert_eq!(writer.peer.recalled().await, [file]);
        monitors.kill(2);
        let _partition = monitors.partition(&[0], &[1]);
        for waiting in waiting {
            assert_eq!(waiting.await.unwrap(), NO_LEADER);
        }
        for client in [&near, &far] {
            assert_eq!(client.peer.call(&client.attr(file)).await, NO_LEADER);
        }
        assert_eq!(monitors.peer(1, Role::Agent, "a").await.call(&Request::Ping).await, ALIVE);
    });
}

#[test]
fn a_change_that_is_in_flight_during_an_election_is_applied_once() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let mut client = monitors.client(0).await;
        let file = Ino(client.inodes.next().unwrap());
        let make = client.request(vec![create(file, Ino::ROOT, b"file")]);
        monitors.wait_until_idle().await;
        let made = monitors.hand_over(1, || client.begin(&make)).await;
        assert_eq!(made.await.unwrap(), NO_LEADER, "the old leader does not know");
        monitors.attach(&mut client, 1, Vec::new()).await;
        assert!(
            client.ask(Query::Attr { ino: file }).await.is_ok(),
            "the new leader has committed it"
        );
        let Response::Mutated(replies, _) = client.peer.call(&make).await else {
            panic!("no reply")
        };
        let [Ok(Reply::Inode(attr))] = &replies[..] else { panic!("{replies:?}") };
        assert_eq!(attr.ino, file);
        let Response::Mutated(again, _) = client.peer.call(&make).await else { panic!("no reply") };
        assert_eq!(again, replies);
    });
}

/// The leader in between may have learned of open files and leases that the stale leadership lacks.
#[test]
fn a_stale_leadership_neither_writes_nor_reads_after_a_reelection() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let mut client = monitors.client(0).await;
        let file = client.create(b"file").await;
        client.mutate(Op::Release { ino: file }).await.unwrap();
        // A monitor ends its leadership as soon as it notices an election, so the test hides it.
        let slot = &monitors.running[0].monitor.leadership;
        let hide = || {
            monitors.running[0].append_no_op();
            slot.send_replace(None)
        };
        let stale = monitors.hand_over(1, hide).await;
        monitors.elect(0).await;
        let current = slot.send_replace(stale);
        let remove = client.request(vec![unlink(b"file")]);
        assert_eq!(client.peer.call(&client.attr(Ino::ROOT)).await, NO_LEADER);
        assert_eq!(client.peer.call(&remove).await, NO_LEADER);
        slot.send_replace(current);
        monitors.attach(&mut client, 0, vec![(file, 1)]).await;
        let Response::Mutated(replies, _) = client.peer.call(&remove).await else {
            panic!("no reply")
        };
        assert!(is_last_name_of(file, &replies), "{replies:?}");
        assert!(client.ask(Query::Attr { ino: file }).await.is_ok(), "it is open");
    });
}

#[test]
fn all_callers_except_monitors_are_told_the_leader_and_its_address() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let leader = |at: usize| {
            (monitors.running[at].status().term, monitors.running[at].address.to_string())
        };
        let mut agent = monitors.peer(1, Role::Agent, "a").await;
        let mut server = monitors.peer(2, Role::Server, "a").await;
        let mut monitor = monitors.peer(1, Role::Monitor, "a").await;
        assert_eq!(agent.announced_leader().await, leader(0));
        assert_eq!(server.announced_leader().await, leader(0));
        monitors.elect(1).await;
        assert_eq!(agent.announced_leader().await, leader(1));
        assert_eq!(server.announced_leader().await, leader(1));

        let (term, address) = (leader(1).0, "elsewhere:1".to_owned());
        monitors.running[1].monitor.connections.announce(Leader { term, address: address.clone() });
        assert_eq!(agent.announced_leader().await, (term, address));
        monitor.connection.close();
        assert_eq!(monitor.notices.recv().await, None);
    });
}

#[test]
fn a_session_that_is_being_evicted_is_not_renewed() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (mut lost, next) = (monitors.client(0).await, monitors.client(0).await);
        let host = &monitors.cluster.hosts[0];
        // The leader evicts only a session that has missed a renewal.
        sleep(Duration::from_secs(4)).await;
        host.log_disk().fill(true);
        next.begin(&Request::EvictDead { session: lost.session, node: "node".to_owned() });
        sleep(Duration::from_secs(1)).await;
        assert_eq!(lost.peer.call(&lost.renewal()).await, NO_LEADER);
        assert_eq!(monitors.attach(&mut lost, 0, Vec::new()).await, NO_LEADER);
        let session = query::session(&*host.store, lost.session).unwrap();
        assert!(
            session.is_some_and(|session| session.closing.is_none()),
            "it is not committed yet"
        );
    });
}

#[test]
fn a_leader_with_an_older_state_than_a_server_declares_no_garbage() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let client = monitors.client(0).await;
        let registered = servers(&monitors.cluster, &monitors.running[0]).await;
        let (peer, server, epoch) = &registered[0];
        let shard = ShardId { stripe: StripeId(client.stripes.start), index: ShardIndex(0) };
        assert_eq!(client.peer.call(&Request::CloseSession(client.session)).await, Response::Done);
        let list = |as_of| {
            let (server, epoch, from, to) = (*server, *epoch, shard, Listing::ALL.end());
            let shards = vec![(shard, ShardHash::default())];
            Request::Inventory(Inventory { server, epoch, as_of, from, to, shards })
        };
        let compared = |garbage| Response::Compared(Compared { to: Listing::ALL.end(), garbage });
        assert_eq!(peer.call(&list(OpSeq(1))).await, compared(vec![shard]));
        assert_eq!(peer.call(&list(OpSeq(u64::MAX))).await, compared(vec![]));
    });
}

/// After a restore from a backup, the only copy of a shard may be on another server.
#[test]
fn a_stray_copy_stays_until_the_recorded_server_lists_the_shard() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (cluster, running) = (&monitors.cluster, &monitors.running[0]);
        let mut client = monitors.client(0).await;
        let named = servers(cluster, running).await;
        let elsewhere = server(cluster, running, "c").await;
        let file = client.create(b"file").await;
        let stripe = StripeId(client.stripes.start);
        client.mutate(commit(&named, stripe, file)).await.unwrap();
        let shard = ShardId { stripe, index: ShardIndex(0) };

        let list = async |lister: &(Peer, ServerId, Epoch), as_of, shards: &[ShardId]| {
            let (peer, server, epoch) = (&lister.0, lister.1, lister.2);
            let (from, to) = (ShardId::default(), Listing::ALL.end());
            let shards = shards.iter().map(|shard| (*shard, ShardHash::default())).collect();
            let inventory = Inventory { server, epoch, as_of, from, to, shards };
            let answer = peer.call(&Request::Inventory(inventory)).await;
            assert_eq!(answer, Response::Compared(Compared { to, garbage: Vec::new() }));
        };
        let told_to_delete = async || {
            let (peer, server, epoch) = &elsewhere;
            peer.heartbeat(quiet_heartbeat(*server, *epoch)).await.reap
        };
        list(&elsewhere, OpSeq(1), &[shard]).await;
        assert_eq!(told_to_delete().await, [], "nobody knows whether there is another");
        list(&named[0], OpSeq(u64::MAX), &[]).await;
        assert_eq!(told_to_delete().await, [], "there is none");
        list(&named[0], OpSeq(u64::MAX), &[shard]).await;
        assert_eq!(told_to_delete().await, [shard]);
    });
}

#[test]
fn a_session_is_attached_to_each_leadership_before_it_is_used() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let mut client = monitors.client(1).await;
        let ask = |client: &Client| client.attr(Ino::ROOT);
        monitors.elect(1).await;
        let refused = Response::Refused(Refusal::NotAttached);
        assert_eq!(client.peer.call(&ask(&client)).await, refused);
        monitors.attach(&mut client, 0, Vec::new()).await;
        assert!(client.ask(Query::Attr { ino: Ino::ROOT }).await.is_ok(), "through the other one");
        client.session = SessionId(1);
        let closed = Response::Refused(Refusal::SessionClosed);
        assert_eq!(client.peer.call(&ask(&client)).await, closed);
        assert_eq!(monitors.attach(&mut client, 1, Vec::new()).await, closed);
    });
}

#[test]
fn removals_wait_until_all_clients_have_listed_all_open_files() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let mut holder = monitors.client(0).await;
        let mut other = monitors.client(0).await;
        let file = holder.create(b"file").await;
        holder.mutate(Op::Release { ino: file }).await.unwrap();
        monitors.elect(1).await;
        monitors.attach(&mut other, 1, Vec::new()).await;
        let removal = other.request(vec![unlink(b"file")]);
        let removed = other.begin(&removal);
        holder.peer =
            Peer::connect(&monitors.cluster, &monitors.running[1], Role::Client, "mount").await;
        let part = |pins, more| Request::Attach(Attach { session: holder.session, pins, more });
        assert_eq!(holder.peer.call(&part(vec![(Ino(99), 1)], true)).await, Response::Done);
        // The removal has begun by the time that a later call is answered.
        other.ask(Query::Space { ino: Ino::ROOT }).await.unwrap();
        assert!(!removed.is_finished());
        let attached = holder.peer.call(&part(vec![(file, 1)], false)).await;
        assert!(matches!(attached, Response::Session(_)), "{attached:?}");
        removed.await.unwrap();
        assert!(holder.ask(Query::Attr { ino: file }).await.is_ok(), "it is open");
    });
}

#[test]
fn servers_stay_up_and_registered_after_an_election() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let mut client = monitors.client(0).await;
        let registered = servers(&monitors.cluster, &monitors.running[0]).await;
        let mut file = client.create(b"file").await;
        let stripe = StripeId(client.stripes.next().unwrap());
        client.mutate(commit(&registered, stripe, file)).await.unwrap();
        monitors.elect(1).await;
        let Response::Session(opened) = monitors.attach(&mut client, 1, vec![(file, 1)]).await
        else {
            panic!("not attached");
        };
        assert_eq!(opened.placement.version >> 32, monitors.running[1].status().term);
        assert!(opened.placement.servers.iter().all(|server| server.state == ServerState::Up));
        let addresses =
            BTreeSet::from_iter(monitors.running.iter().map(|at| at.address.to_string()));
        assert_eq!(BTreeSet::from_iter(opened.monitors.clone()), addresses);
        // The servers keep their epochs, so writes in flight can still be committed.
        let stripe = StripeId(client.stripes.next().unwrap());
        file = client.create(b"another").await;
        client.mutate(commit(&registered, stripe, file)).await.unwrap();
        let (peer, server, epoch) = &registered[0];
        let reply = peer.heartbeat(quiet_heartbeat(*server, *epoch)).await;
        assert!(!reply.register);
        assert_eq!(reply.monitors, opened.monitors);
    });
}

#[test]
fn a_forwarded_call_has_its_callers_permissions_and_fails_once_the_caller_is_gone() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        let monitor = monitors.peer(0, Role::Monitor, "m1").await;
        let pass_on = async |origin, role: Role, cluster| {
            let identity = Identity { cluster, role, name: "somebody".to_owned() }.dns_name();
            let header = encode(&peers::Request::Forward(peers::Forward { origin, identity }));
            let call = encode(&Request::Admin(admin::Request::Placement));
            let answer = monitor.connection.call(header, vec![call.into()], LONG).await;
            let (header, payload) = answer.unwrap();
            assert_eq!(decode::<peers::Response>(&header).unwrap(), peers::Response::Forwarded);
            decode::<Response>(&payload).unwrap()
        };
        let answer = pass_on(5, Role::Client, CLUSTER).await;
        assert!(matches!(answer, Response::Admin(_)), "{answer:?}");
        let forbidden = Response::Refused(Refusal::Forbidden);
        assert_eq!(pass_on(6, Role::Server, CLUSTER).await, forbidden);
        assert_eq!(pass_on(7, Role::Client, ClusterId(1)).await, NO_LEADER);
        let end = encode(&peers::Request::ForwardClosed { origin: 5 });
        let (done, _) = monitor.connection.call(end, Vec::new(), LONG).await.unwrap();
        assert_eq!(decode::<peers::Response>(&done).unwrap(), peers::Response::Done);
        assert_eq!(pass_on(5, Role::Client, CLUSTER).await, NO_LEADER, "it is over");
        let (refused, _) = monitor.connection.call(vec![99; 9], Vec::new(), LONG).await.unwrap();
        let refused = decode::<peers::Response>(&refused).unwrap();
        assert!(matches!(refused, peers::Response::Unable(_)), "{refused:?}");
    });
}

#[test]
fn an_evicted_client_learns_which_mutations_were_applied() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let mut lost = monitors.client(0).await;
        lost.create(b"file").await;
        let done = lost.sent - 1;
        let evict = Request::EvictDead { session: lost.session, node: "node".to_owned() };
        let next = monitors.client(0).await;
        let operations =
            vec![(Slot(done as u16), SlotSeq(1)), (Slot(lost.sent as u16), SlotSeq(1))];
        let ask = Request::OldReplies { session: next.session, evicted: lost.session, operations };
        let early = next.peer.call(&ask).await;
        assert!(matches!(early, Response::Refused(Refusal::Malformed(_))), "{early:?}");
        assert_eq!(next.peer.call(&evict).await, Response::Done);
        let Response::OldReplies(replies) = next.peer.call(&ask).await else {
            panic!("no replies")
        };
        assert!(matches!(replies[..], [Some(Ok(Reply::Inode(_))), None]), "{replies:?}");
    });
}

#[test]
fn two_clients_that_swap_grants_in_one_request_each_do_not_deadlock() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (mut one, mut two) = (monitors.client(0).await, monitors.client(0).await);
        let (x, y) = (one.create(b"x").await, two.create(b"y").await);
        let first = one.request(vec![Op::Acquire { ino: y }, Op::Release { ino: x }]);
        let second = two.request(vec![Op::Acquire { ino: x }, Op::Release { ino: y }]);
        for answer in [one.begin(&first), two.begin(&second)] {
            let Response::Mutated(replies, _) = answer.await.unwrap() else { panic!("no reply") };
            assert!(matches!(replies[..], [Ok(Reply::Inode(_)), Ok(Reply::Done)]), "{replies:?}");
        }
    });
}
