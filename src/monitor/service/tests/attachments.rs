//! Tests of an abandoned attach request that arrives late, when its client is already caching
//! again.

use super::*;

fn is_invalidation(notice: &[u8]) -> bool {
    matches!(decode(notice), Ok(Notice::Invalidate { .. }))
}

#[test]
fn a_late_attachment_ends_no_lease() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut writer = Client::open(&cluster, &monitor).await;
        for (name, is_same_connection) in [(b"a", true), (b"b", false)] {
            let mut reader = Client::open(&cluster, &monitor).await;
            reader.peer.call(&reader.attr(Ino::ROOT)).await;
            let mut abandoned = Peer::connect(&cluster, &monitor, Role::Client, "mount").await;
            let late = if is_same_connection { &mut reader.peer } else { &mut abandoned };
            let attach = Attach { session: reader.session, pins: Vec::new(), more: false };
            late.call(&Request::Attach(attach)).await;

            let ino = Ino(writer.inodes.next().unwrap());
            let request = writer.request(vec![create(ino, Ino::ROOT, name)]);
            let mut making = writer.begin(&request);
            tokio::select! {
                notice = late.noticed() => assert!(is_invalidation(&notice)),
                _ = &mut making => panic!("the reader was not told"),
            }
            // An attachment that the client then uses does end its leases.
            reader.reattach(&cluster, &monitor, Vec::new()).await;
            reader.ask(Query::Space { ino: Ino::ROOT }).await.unwrap();
            assert!(matches!(making.await.unwrap(), Response::Mutated(..)));
        }
        monitor.stop().await;
    });
}

#[test]
fn a_late_attachment_does_not_end_a_detachment() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut writer = Client::open(&cluster, &monitor).await;
        let reader = Client::open(&cluster, &monitor).await;
        let attach = Attach { session: reader.session, pins: Vec::new(), more: false };
        let mut late = Request::Attach(attach.clone());
        for name in [b"a", b"b"] {
            reader.peer.call(&reader.attr(Ino::ROOT)).await;
            let ino = Ino(writer.inodes.next().unwrap());
            let request = writer.request(vec![create(ino, Ino::ROOT, name)]);
            assert!(matches!(writer.peer.call(&request).await, Response::Mutated(..)));

            let Response::Refused(Refusal::Detached(detached)) = reader.peer.call(&late).await
            else {
                panic!("the attachment was accepted");
            };
            let refused = reader.peer.call(&reader.attr(Ino::ROOT)).await;
            assert_eq!(refused, Response::Refused(Refusal::NotAttached));
            late = Request::Reattach { attach: attach.clone(), detached };
            assert!(matches!(reader.peer.call(&late).await, Response::Session(_)));
        }
        monitor.stop().await;
    });
}

#[test]
fn two_late_attachments_that_return_to_the_current_connection_end_no_lease() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut writer = Client::open(&cluster, &monitor).await;
        let mut reader = Client::open(&cluster, &monitor).await;
        reader.peer.call(&reader.attr(Ino::ROOT)).await;
        let abandoned = Peer::connect(&cluster, &monitor, Role::Client, "mount").await;
        let attach =
            Request::Attach(Attach { session: reader.session, pins: Vec::new(), more: false });
        abandoned.call(&attach).await;
        reader.peer.call(&attach).await;
        reader.ask(Query::Space { ino: Ino::ROOT }).await.unwrap();

        let ino = Ino(writer.inodes.next().unwrap());
        let request = writer.request(vec![create(ino, Ino::ROOT, b"a")]);
        tokio::select! {
            notice = reader.peer.noticed() => assert!(is_invalidation(&notice)),
            _ = writer.peer.call(&request) => panic!("the reader was not told"),
        }
        monitor.stop().await;
    });
}
