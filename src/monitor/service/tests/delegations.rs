//! Tests of delegations of existing directories.

use super::*;
use okapifs_protocol::wire::deferred_ops::{DeferredOp, Named};

const DELEGATE: Op = Op::Hold { dir: Ino::ROOT };
const DELEGATED: Result<Reply, Errno> = Ok(Reply::Held { parent: Ino::ROOT });
const RELEASE: Op = Op::Release { ino: Ino::ROOT };

/// Opens two clients. The second has a file open, without a grant or a lease.
async fn beside_a_file(cluster: &Cluster, monitor: &Running) -> (Client, Client, Ino) {
    let (one, mut other) =
        (Client::open(cluster, monitor).await, Client::open(cluster, monitor).await);
    let file = other.create(b"file").await;
    other.mutate(Op::Release { ino: file }).await.unwrap();
    (one, other, file)
}

/// Gives back the lease that came with an answer.
async fn forget(client: &Client, ino: Ino, answer: Response) {
    let Response::Answers(_, leased) = answer else { panic!("{answer:?}") };
    let back =
        GiveBack { session: client.session, leases: vec![(ino, leased.stamp)], pins: Vec::new() };
    assert_eq!(client.peer.call(&Request::GiveBack(back)).await, Response::Done);
}

#[test]
fn a_directory_that_others_cache_or_have_asked_for_is_not_delegated() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let (mut one, other, file) = beside_a_file(&cluster, &monitor).await;
        for ino in [Ino::ROOT, file] {
            let answer = other.peer.call(&other.attr(ino)).await;
            assert_eq!(one.mutate(DELEGATE).await, Err(Errno::Busy));
            one.mutate(RELEASE).await.unwrap();
            forget(&other, ino, answer).await;
        }
        assert_eq!(one.mutate(DELEGATE).await, DELEGATED);
        let asked = other.begin(&other.attr(file));
        assert_eq!(one.peer.recalled().await, [Ino::ROOT]);
        one.mutate(RELEASE).await.unwrap();
        forget(&other, file, asked.await.unwrap()).await;
        assert_eq!(one.mutate(DELEGATE).await, Err(Errno::Busy));
        monitor.stop().await;
    });
}

#[test]
fn a_recall_for_a_snapshot_does_not_prevent_the_next_delegation() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut one = Client::open_as(&cluster.credentials(Role::Client, "admin"), &monitor).await;
        assert_eq!(one.mutate(DELEGATE).await, DELEGATED);
        let name = "s".to_owned();
        let snapshot =
            okapifs_protocol::wire::admin::Request::CreateSnapshot { directory: Ino::ROOT, name };
        let taken = one.begin(&Request::Admin(snapshot));
        assert_eq!(one.peer.recalled().await, [Ino::ROOT]);
        one.mutate(RELEASE).await.unwrap();
        assert!(matches!(taken.await.unwrap(), Response::Admin(_)));
        assert_eq!(one.mutate(DELEGATE).await, DELEGATED);
        monitor.stop().await;
    });
}

#[test]
fn a_deferred_removal_keeps_the_file_for_a_client_that_is_silent_after_an_election() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let (mut one, mut other, file) = beside_a_file(&cluster, &monitor).await;
        let mut reader = Client::open(&cluster, &monitor).await;
        assert_eq!(one.mutate(DELEGATE).await, DELEGATED);
        monitor.stop().await;

        let monitor = cluster.start().await;
        one.reattach(&cluster, &monitor, Vec::new()).await;
        reader.reattach(&cluster, &monitor, Vec::new()).await;
        let entry = Named { parent: Ino::ROOT, name: b"file".to_vec(), ino: file };
        let step = DeferredOp::Remove { entry, dv: DataVersion(0), pin: None, time: now() };
        let steps = one.request(vec![Op::Steps(vec![step])]);
        let (saved, asked) = (one.begin(&steps), reader.begin(&reader.attr(Ino::ROOT)));
        assert_eq!(one.peer.recalled().await, [Ino::ROOT]);
        assert!(!saved.is_finished());
        saved.await.unwrap();
        let pins = vec![(file, 1)];
        let refusal = other.reattach(&cluster, &monitor, pins.clone()).await;
        let Response::Refused(Refusal::Detached(detached)) = refusal else { panic!("{refusal:?}") };
        let attach = Attach { session: other.session, pins, more: false };
        other.peer.call(&Request::Reattach { attach, detached }).await;
        one.mutate(RELEASE).await.unwrap();
        asked.await.unwrap();
        let kept = other.ask(Query::Attr { ino: file }).await;
        assert!(matches!(&kept, Ok(Answer::Attr(attr)) if attr.nlink == 0), "{kept:?}");
        monitor.stop().await;
    });
}
