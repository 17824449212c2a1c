//! Tests of an abandoned attach request that arrives late, when its client is already caching
//! again.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_attachment_ends_no_lease() {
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
            notice = late.noticed() => assert!(matches!(decode(&notice), Ok(Notice::Invalidate { .. }))),
            _ = &mut making => panic!("the reader was not told"),
        }
        // One that the client goes on with does end them.
        reader.reattach(&cluster, &monitor, Vec::new()).await;
        reader.ask(Query::Space { ino: Ino::ROOT }).await.unwrap();
        assert!(matches!(making.await.unwrap(), Response::Mutated(..)));
    }
    monitor.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nor_do_two_that_lead_back_to_where_the_client_is() {
    let (cluster, monitor) = Cluster::new().started().await;
    let mut writer = Client::open(&cluster, &monitor).await;
    let mut reader = Client::open(&cluster, &monitor).await;
    reader.peer.call(&reader.attr(Ino::ROOT)).await;
    let abandoned = Peer::connect(&cluster, &monitor, Role::Client, "mount").await;
    let attach = Request::Attach(Attach { session: reader.session, pins: Vec::new(), more: false });
    abandoned.call(&attach).await;
    reader.peer.call(&attach).await;
    reader.ask(Query::Space { ino: Ino::ROOT }).await.unwrap();

    let ino = Ino(writer.inodes.next().unwrap());
    let request = writer.request(vec![create(ino, Ino::ROOT, b"a")]);
    tokio::select! {
        notice = reader.peer.noticed() => assert!(matches!(decode(&notice), Ok(Notice::Invalidate { .. }))),
        _ = writer.begin(&request) => panic!("the reader was not told"),
    }
    monitor.stop().await;
}
