//! Tests that only a session which keeps a removed file can open it.

use super::*;

#[test]
fn another_session_cannot_open_a_removed_file() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut pinner = Client::open(&cluster, &monitor).await;
        let other = Client::open(&cluster, &monitor).await;
        let ino = pinner.create(b"file").await;
        pinner.mutate(Op::Release { ino }).await.unwrap();
        pinner.mutate(unlink(b"file")).await.unwrap();
        assert_eq!(other.ask(Query::Open { ino, generation: 2 }).await, Err(Errno::Stale));
        assert!(pinner.ask(Query::Open { ino, generation: 2 }).await.is_ok());
        monitor.stop().await;
    });
}

#[test]
fn an_open_that_races_with_the_last_close_fails_or_keeps_the_file() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut client = Client::open(&cluster, &monitor).await;
        for delay in (0..40).map(|step| Duration::from_micros(250) * step) {
            let ino = client.create(b"file").await;
            client.mutate(unlink(b"file")).await.unwrap();
            let close = Request::Unpin { session: client.session, pins: vec![(ino, 1)] };
            let closing = client.begin(&close);
            sleep(delay).await;
            let opened = client.ask(Query::Open { ino, generation: 2 }).await;
            assert_eq!(closing.await.unwrap(), Response::Done);
            let is_kept = client.ask(Query::Attr { ino }).await.is_ok();
            assert_eq!(opened.is_ok(), is_kept, "the open came {delay:?} after the close");
        }
        monitor.stop().await;
    });
}
