//! Scenarios of the janitor's rewriter, with portions that the story chooses.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::harness::{Client, SERVERS, content, until};
use crate::faults::{Fault, Kind};
use okapifs_client::janitor::{RewriteError, Rewriter};
use okapifs_client::net::avoided::Avoided;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::timing::DOWN_TIMEOUT;
use okapifs_protocol::types::{Errno, Ino, VolumeChanges, VolumeId};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::compaction::Portion;
use okapifs_protocol::wire::queries::{Answer, Extents, Query};
use okapifs_runtime::sim::process::Work;

stories! { rewritten_data_stays_readable:
    a_grant_holder_reads_a_file_that_was_rewritten,
    the_rewriter_gives_up_on_a_removed_volume,
    a_stripe_is_not_rewritten_without_a_gain,
    a_dead_server_that_was_avoided_holds_up_no_rewrite,
    an_unreadable_stripe_does_not_keep_its_neighbours_from_being_rewritten,
    a_read_of_rewritten_data_does_not_wait_for_a_hung_server,
    every_version_in_a_snapshot_is_rewritten,
    a_server_that_hangs_during_a_rewrite_costs_no_parity,
    the_leader_refuses_a_rewrite_with_less_parity,
    a_fragmented_image_is_read_with_little_waste_and_a_gathered_one_in_few_requests,
}

impl Client<'_> {
    /// Returns a rewriter that works in the other mount's session.
    fn rewriter(&self) -> Rewriter {
        let session = Arc::clone(&self.other().fs.session);
        let links = self.server_links(&session.tickets);
        Rewriter::new(session, Arc::clone(&links), Avoided::new(links))
    }

    /// Returns all extents of a file.
    fn live_portion(&self, volume: VolumeId, ino: Ino) -> Portion {
        let Extents { extents, stripes, .. } = self.extents(ino);
        let extents = extents.into_iter().map(|extent| (ino, extent)).collect();
        Portion { volume, extents, stripes, is_urgent: false, is_busy: false }
    }

    /// Returns all extents of a file, and those that only snapshots show.
    fn portion(&self, ino: Ino) -> Portion {
        let Portion { volume, mut extents, mut stripes, .. } =
            self.live_portion(VolumeId::ROOT, ino);
        for snapshot in self.cluster.newest(|state| query::snapshots(state, volume)).unwrap() {
            let query = Box::new(Query::Map { ino, offset: 0, length: u64::MAX, known: None });
            let query = Query::AsOf { snapshot: snapshot.id, query };
            let answer = self.cluster.newest(|state| query::answer(state, &query)).unwrap();
            let Ok(Answer::Map(map)) = answer else { panic!("{answer:?}") };
            let old = map.extents.unwrap();
            extents.extend(old.extents.into_iter().map(|extent| (ino.past(), extent)));
            stripes.extend(old.stripes);
        }
        stripes.sort_by_key(|stripe| stripe.id);
        stripes.dedup();
        Portion { volume, extents, stripes, is_urgent: false, is_busy: false }
    }

    /// Rewrites a file, and waits until the servers have deleted its old shards.
    async fn rewrite(&self, ino: Ino) {
        let portion = self.portion(ino);
        self.rewriter().rewrite(portion.clone()).await.unwrap();
        for (server, old) in
            SERVERS.iter().flat_map(|server| portion.stripes.iter().map(move |old| (server, old)))
        {
            until(|| self.find_shard(server, old).is_none()).await;
        }
    }
}

async fn a_grant_holder_reads_a_file_that_was_rewritten(client: &Client<'_>) {
    let mut data = content(300_000);
    let (ino, handle) = client.synced(&data).await;
    for at in (4096..data.len()).step_by(10 * 4096) {
        client.write(handle, at as u64, &[9; 4096]).await;
        data[at..at + 4096].fill(9);
    }
    client.fs.fsync(handle).await.unwrap();
    assert!(client.extents(ino).extents.len() > 10);

    client.rewrite(ino).await;
    assert_eq!(client.extents(ino).extents.len(), 1);
    assert!(client.is_held(ino), "the grant was not recalled");
    // This write must read the rest of its block.
    client.write(handle, 200_010, &[7; 100]).await;
    data[200_010..200_110].fill(7);
    client.check(ino, &data).await;
    client.close(ino, handle).await;

    // Now the client only caches the map.
    client.rewrite(ino).await;
    client.check(ino, &data).await;
}

async fn a_read_of_rewritten_data_does_not_wait_for_a_hung_server(client: &Client<'_>) {
    let data = content(300_000);
    let (ino, _) = client.synced(&data).await;
    let old = client.stripes(ino).remove(0);
    let [hung, other] = [0, 1].map(|at| &client.host(old.shards[at].server).machine.name[..]);
    let read = async {
        client.rewriter().rewrite(client.portion(ino)).await.unwrap();
        until(|| client.find_shard(other, &old).is_none()).await;
        timeout(Duration::from_secs(2), client.check(ino, &data)).await.expect("it does not wait");
    };
    Fault::new(Kind::Pause, &[hung]).during(client.cluster, read).await;
}

async fn the_rewriter_gives_up_on_a_removed_volume(client: &Client<'_>) {
    let (ino, _) = client.synced(b"content").await;
    let portion = Portion { volume: VolumeId(99), ..client.portion(ino) };
    let outcome = client.rewriter().rewrite(portion).await;
    assert!(matches!(outcome, Err(RewriteError::NotTaken(Errno::Stale))), "{outcome:?}");
}

async fn a_stripe_is_not_rewritten_without_a_gain(client: &Client<'_>) {
    let rewrites = async {
        let ((ino, _), rewriter) = (client.synced(&content(100_000)).await, client.rewriter());
        let rewrite = || rewriter.rewrite(Portion { is_urgent: true, ..client.portion(ino) });
        rewrite().await.expect("only an attempt shows that the server hangs");
        let stripes = client.stripes(ino);
        for _ in 0..2 {
            let outcome = rewrite().await;
            assert!(matches!(outcome, Err(RewriteError::Stalled)), "{outcome:?}");
            assert_eq!(client.stripes(ino), stripes);
        }
    };
    Fault::new(Kind::Pause, &["server-3"]).during(client.cluster, rewrites).await;
}

async fn a_dead_server_that_was_avoided_holds_up_no_rewrite(client: &Client<'_>) {
    let ((ino, _), rewriter) = (client.synced(&content(100_000)).await, client.rewriter());
    let rewrites = async {
        rewriter.rewrite(Portion { is_urgent: true, ..client.portion(ino) }).await.unwrap();
        let outcome = rewriter.rewrite(client.portion(ino)).await;
        assert!(matches!(outcome, Err(RewriteError::Stalled)), "{outcome:?}");
        sleep(2 * DOWN_TIMEOUT).await;
        rewriter.rewrite(client.portion(ino)).await.unwrap();
    };
    Fault::new(Kind::Pause, &["server-3"]).during(client.cluster, rewrites).await;
    until(|| client.other().fs.session.placement().servers.iter().all(|it| it.takes_data())).await;
}

async fn an_unreadable_stripe_does_not_keep_its_neighbours_from_being_rewritten(
    client: &Client<'_>,
) {
    let (ino, handle) = client.create().await;
    for number in 0..3 {
        client.write(handle, number << 16, &content(1 << 16)).await;
        client.fs.fsync(handle).await.unwrap();
    }
    let old = client.stripes(ino);
    SERVERS.iter().for_each(|server| client.flip(server, &old[0], 0..u32::MAX, 1));
    let outcome = client.rewriter().rewrite(client.portion(ino)).await;
    assert!(matches!(outcome, Err(RewriteError::Unreadable(id)) if id == old[0].id), "{outcome:?}");
    let (kept, new): (Vec<_>, Vec<_>) =
        client.stripes(ino).into_iter().partition(|stripe| old.contains(stripe));
    assert_eq!((&kept[..], new.len()), (&old[..1], 1));
}

async fn every_version_in_a_snapshot_is_rewritten(client: &Client<'_>) {
    let (ino, handle) = client.create_in(Ino::ROOT, "file").await;
    let version = |number: u8| vec![number; 5 * 4096];
    for number in 1..=3 {
        client.write(handle, 0, &version(number)).await;
        client.fs.fsync(handle).await.unwrap();
        if number < 3 {
            let name = format!("v{number}");
            client.administer(Request::CreateSnapshot { directory: Ino::ROOT, name }).await;
        }
    }
    client.close(ino, handle).await;
    assert_eq!(client.portion(ino).stripes.len(), 3);

    client.rewrite(ino).await;
    assert_eq!(client.portion(ino).stripes.len(), 1);
    client.check(ino, &version(3)).await;
    for number in 1..=2 {
        let mut old = Ino::ROOT;
        for name in [".snapshot", &format!("v{number}"), "file"] {
            old = client.fs.lookup(old, name.as_bytes()).await.unwrap().ino;
        }
        client.check(old, &version(number)).await;
    }
}

/// Writes a file with two parity shards, and returns it with an urgent portion of all its data.
async fn with_three_copies(client: &Client<'_>) -> (Ino, Portion) {
    let changes = VolumeChanges { data: Some(1), parity: Some(2), ..VolumeChanges::default() };
    let directory = client.volume(changes).await;
    let (ino, handle) = client.create_in(directory, "file").await;
    client.write(handle, 0, &content(100_000)).await;
    client.close(ino, handle).await;
    (ino, Portion { is_urgent: true, ..client.live_portion(VolumeId::of(directory), ino) })
}

async fn the_leader_refuses_a_rewrite_with_less_parity(client: &Client<'_>) {
    let (ino, portion) = with_three_copies(client).await;
    let rewrite = async {
        until(|| client.fs.session.placement().servers.iter().any(|one| !one.takes_data())).await;
        client.rewriter().rewrite(portion).await
    };
    let outcome = Fault::new(Kind::Kill, &["server-3"]).during(client.cluster, rewrite).await;
    assert_eq!(client.widths(ino), [(1, 2)]);
    assert!(matches!(outcome, Err(RewriteError::NotTaken(Errno::Busy))), "{outcome:?}");
}

async fn a_server_that_hangs_during_a_rewrite_costs_no_parity(client: &Client<'_>) {
    let (ino, portion) = with_three_copies(client).await;
    let rewriter = client.rewriter();
    // The first server answers the read, so only the put finds that this one hangs.
    let hung = &client.host(portion.stripes[0].shards[2].server).machine.name[..];
    let pause = Fault::new(Kind::Pause, &[hung]);
    let outcome = pause.during(client.cluster, rewriter.rewrite(portion)).await;
    assert_eq!(client.widths(ino), [(1, 2)]);
    assert!(matches!(outcome, Err(RewriteError::Stalled)), "{outcome:?}");
}

async fn a_fragmented_image_is_read_with_little_waste_and_a_gathered_one_in_few_requests(
    client: &Client<'_>,
) {
    const BLOCKS: usize = 256;
    let mut data = content(BLOCKS * 4096);
    let (ino, handle) = client.synced(&data).await;
    let snapshot = Request::CreateSnapshot { directory: Ino::ROOT, name: "image".to_owned() };
    client.administer(snapshot).await;
    // Each stripe gets a few blocks of the image, and more of another file.
    let (other, of_other) = client.create().await;
    for round in 0..8 {
        for block in (2 * round..BLOCKS).step_by(16) {
            client.write(handle, block as u64 * 4096, &[9; 4096]).await;
            data[block * 4096..][..4096].fill(9);
        }
        client.write(of_other, (round as u64) << 18, &content(1 << 18)).await;
        client.fs.sync_all().await.unwrap();
    }
    client.close(other, of_other).await;
    client.close(ino, handle).await;
    let (_, bytes) = cost_of_reading(client, ino, &data).await;
    assert!(bytes <= 3 * data.len() as u64 / 2, "{bytes} bytes were fetched");

    client.rewriter().rewrite(client.live_portion(VolumeId::ROOT, ino)).await.unwrap();
    assert_eq!(client.extents(ino).extents.len(), BLOCKS, "the snapshot keeps them apart");
    let (requests, _) = cost_of_reading(client, ino, &data).await;
    assert!(requests <= 8, "{requests} requests");
    // A read that begins no stream gets no readahead.
    Client::with(client.cluster, "seeker", async |reader| {
        let read = reader.read(reader.open(ino).await, 4096, 64 << 10).await;
        assert!(read == data[4096..][..64 << 10]);
        assert!(reader.fs.counts.servers.load(Ordering::Relaxed) <= 2);
    })
    .await;
}

/// Returns the requests that a new client makes to read a file, and the bytes that servers send.
async fn cost_of_reading(client: &Client<'_>, ino: Ino, data: &[u8]) -> (u64, u64) {
    let hardware = || client.cluster.of_role("server").map(|host| &host.machine.hardware);
    let mut cost = (0, 0);
    Client::with(client.cluster, "reader", async |reader| {
        hardware().for_each(|hardware| hardware.lock().work = Some(Work::default()));
        let handle = reader.open(ino).await;
        for (at, part) in (0..).step_by(32 << 10).zip(data.chunks(32 << 10)) {
            assert!(reader.read(handle, at, 32 << 10).await == part);
        }
        let sent = hardware().map(|hardware| hardware.lock().work.take().unwrap().bytes_sent);
        cost = (reader.fs.counts.servers.load(Ordering::Relaxed), sent.sum());
    })
    .await;
    cost
}
