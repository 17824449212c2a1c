//! Tests of retried administrative commands, and of snapshots taken while mounts are unreachable.

use super::*;
use crate::namespace::query;
use okapifs_protocol::types::{
    ClientPolicy, MonitorGrant, Sealing, ServerChanges, TokenGrant, TokenHash, TokenRole,
    VolumeChanges, VolumeId, Weight,
};
use okapifs_protocol::wire::{mirrors, trust};

/// Starts a single monitor, and connects an administrator.
async fn start() -> (Monitors, Peer) {
    let monitors = Monitors::start(1).await;
    let admin = monitors.peer(0, Role::Client, "admin").await;
    (monitors, admin)
}

fn once(id: u128, request: &admin::Request) -> Request {
    Request::AdminOnce { id, request: request.clone() }
}

fn snapshot(name: &str) -> admin::Request {
    admin::Request::CreateSnapshot { directory: Ino::ROOT, name: name.to_owned() }
}

#[test]
fn a_command_whose_answer_is_lost_in_an_election_succeeds_once() {
    simulate(async || {
        let monitors = Monitors::of(Cluster::founded(), 3).await;
        let admins = join_all([0, 1].map(|at| monitors.peer(at, Role::Client, "admin"))).await;
        let answer = admins[0].call(&Request::Admin(admin::Request::MasterKey)).await;
        let Response::Admin(admin::Response::MasterKey(key)) = answer else { panic!("{answer:?}") };
        admins[0].call(&Request::Admin(admin::Request::KeyIsSaved(key))).await;
        let mut client = monitors.client(0).await;
        let mut directories = Vec::new();
        for name in [b"one", b"two"] {
            let ino = Ino(client.inodes.next().unwrap());
            let Op::Create(file) = create(ino, Ino::ROOT, name) else { unreachable!() };
            let directory = Create { kind: FileKind::Directory, open: false, ..file };
            client.mutate(Op::Create(directory)).await.unwrap();
            directories.push(ino);
        }
        client.peer.call(&Request::CloseSession(client.session)).await;
        let (changes, hash) = (VolumeChanges::default(), TokenHash([1; 32]));
        let (policy, monitor) = (ClientPolicy::default(), MonitorGrant::Never);
        let grant = TokenGrant { role: TokenRole::Client, name: None, policy, monitor };
        let (directory, sealing) = (directories[1], Sealing::Contents);
        let requests = [
            admin::Request::CreateVolume { directory: directories[0], changes },
            admin::Request::Encrypt { directory: directories[0] },
            admin::Request::CreateEncrypted { directory, changes, sealing },
            admin::Request::NewKey { directory },
            snapshot("s"),
            admin::Request::DeleteSnapshot { directory: Ino::ROOT, name: "s".to_owned() },
            admin::Request::Trust(trust::Request::AddToken { hash, lifetime_s: 60, grant }),
            admin::Request::Trust(trust::Request::RevokeToken(hash)),
        ];
        let store = &*monitors.cluster.hosts[0].store;
        let key = || query::encryption(store, VolumeId::of(directory)).unwrap();
        for (number, request) in requests.iter().enumerate() {
            let (old, new, call) = (number % 2, (number + 1) % 2, once(number as u128, request));
            monitors.wait_until_idle().await;
            let send = || task::spawn(ask(admins[old].connection.clone(), encode(&call)));
            let lost = monitors.hand_over(new, send).await;
            assert_eq!(lost.await.unwrap(), NO_LEADER);
            let before = key();
            let answer = admins[new].call(&call).await;
            assert!(matches!(answer, Response::Admin(_)), "{request:?}: {answer:?}");
            assert_eq!(key(), before, "{request:?}");
        }
        let answer = admins[0].call(&once(99, &requests[0])).await;
        assert!(
            matches!(answer, Response::Refused(Refusal::Malformed(_))),
            "another command: {answer:?}"
        );
    });
}

#[test]
fn a_repeated_command_does_not_undo_a_later_one() {
    simulate(async || {
        let (monitors, admin) = start().await;
        let mut registered = Vec::new();
        for name in ["a", "b", "c"] {
            registered.push(server(&monitors.cluster, &monitors.running[0], name).await);
        }
        let done = Response::Admin(admin::Response::Done);
        let weigh = |weight| {
            let changes =
                ServerChanges { weight: Some(Weight(weight)), ..ServerChanges::default() };
            admin::Request::SetServer { name: "a".to_owned(), changes }
        };
        for (id, weight) in [(1, 200), (2, 300), (1, 200)] {
            assert_eq!(admin.call(&once(id, &weigh(weight))).await, done);
        }
        let answer =
            admin.call(&Request::Admin(admin::Request::Status { node: String::new() })).await;
        let Response::Admin(admin::Response::Status(status)) = answer else { panic!("{answer:?}") };
        assert_eq!(status.servers[0].weight, Weight(300));
    });
}

#[test]
fn a_snapshot_names_the_mounts_that_lost_their_session() {
    simulate(async || {
        let (monitors, admin) = start().await;
        let absent = |mounts: &[&str]| {
            let absent_mounts = mounts.iter().map(|mount| (*mount).to_owned()).collect();
            Response::Admin(admin::Response::SnapshotCreated { absent_mounts })
        };
        let mut writer = monitors.client(0).await;
        let file = writer.create(b"file").await;
        let waiting =
            task::spawn(ask(admin.connection.clone(), encode(&once(1, &snapshot("during")))));
        assert_eq!(writer.peer.recalled().await, [file]);
        let evict = Request::EvictDead { session: writer.session, node: "node".to_owned() };
        assert_eq!(writer.peer.call(&evict).await, Response::Done);
        assert_eq!(waiting.await.unwrap(), absent(&["host:/mnt"]));
        assert_eq!(admin.call(&once(2, &snapshot("after"))).await, absent(&["host:/mnt"]));
        let _returned = monitors.client(0).await;
        assert_eq!(admin.call(&once(3, &snapshot("back"))).await, absent(&[]));
    });
}

#[test]
fn each_commit_gives_a_mount_more_time_before_a_temporary_snapshot() {
    simulate(async || {
        let (monitors, admin) = start().await;
        let mut servers = Vec::new();
        for name in ["a", "b"] {
            servers.push(server(&monitors.cluster, &monitors.running[0], name).await);
        }
        let mut writer = monitors.client(0).await;
        let file = writer.create(b"file").await;
        let request = mirrors::Request::Snapshot { directory: Ino::ROOT, name: "_a".to_owned() };
        let request = encode(&once(1, &admin::Request::Mirror(request)));
        let waiting = task::spawn(ask(admin.connection.clone(), request));
        sleep(Duration::from_secs(4)).await;
        let stripe = StripeId(writer.stripes.next().unwrap());
        writer.mutate(commit(&servers, stripe, file)).await.unwrap();
        let committed = Instant::now();
        while !waiting.is_finished() {
            writer.peer.call(&writer.renewal()).await;
            sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(committed.elapsed().as_secs(), 20);
    });
}
