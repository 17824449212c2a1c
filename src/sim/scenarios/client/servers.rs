//! Scenarios of writing while servers are dead, hung or full, and of the tickets that they demand.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::join;
use tokio::time::{sleep, timeout};

use super::harness::{Client, SERVERS, calm_down, content, soon, until, waits};
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::run::scenario;
use okapifs_client::fs::Place;
use okapifs_client::net::avoided::Avoided;
use okapifs_client::net::link::ShardError;
use okapifs_client::net::tickets::Tickets;
use okapifs_protocol::types::{Errno, ServerChanges, ServerDuty, ShardIndex, VolumeChanges};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::shards::{Refusal, ShardId};
use okapifs_runtime::metrics::Page;
use okapifs_server::metrics;

stories! { writes_work_around_servers:
    a_small_fsync_overtakes_a_large_one,
    a_refused_ticket_is_replaced_and_the_call_is_repeated_once,
    full_servers_are_asked_again_before_a_write_fails,
    a_server_that_has_space_again_makes_the_next_stripe_wide,
    a_restarted_server_is_no_longer_avoided,
    a_hung_server_makes_stripes_narrower,
    a_dead_server_makes_stripes_narrower,
}

impl Client<'_> {
    /// Fills or frees a server's disk, and waits until the client's placement map shows that.
    async fn report_disk(&self, server: &str, is_full: bool) {
        self.disk(server).fill(is_full);
        // This is long enough for a heartbeat.
        sleep(Duration::from_millis(1500)).await;
        self.fs.session.renew().await;
        let (address, map) = (self.cluster.host(server).address(), self.fs.session.placement());
        let entry = map.servers.iter().find(|entry| entry.address == address).unwrap();
        assert_eq!(entry.free_bytes == 0, is_full);
    }
}

/// Returns the number of reads that all servers have answered or refused.
fn gets() -> u64 {
    let mut page = Page::default();
    metrics::page(&mut page);
    let text = page.text();
    let count = text.lines().find_map(|line| line.split_once("_count{op=\"get\"} "));
    count.unwrap().1.parse().unwrap()
}

async fn a_small_fsync_overtakes_a_large_one(client: &Client<'_>) {
    for is_frozen in [true, false] {
        // One small stripe in three does not need the paused server.
        let mut attempts = 0..50;
        while !overtakes(client, is_frozen).await {
            attempts.next().expect("every small fsync has waited for the large file");
        }
    }
}

/// Returns true if a small fsync ends while a large file waits for a paused server. The large file
/// is either frozen already, or is flushed at the same moment.
async fn overtakes(client: &Client<'_>, is_frozen: bool) -> bool {
    let ((large, handle), (_, small)) = (client.create().await, client.create().await);
    client.write(handle, 0, &content(600_000)).await;
    client.write(small, 0, b"commit").await;
    let sync = async {
        client.fs.flusher.start_flush(&client.fs.files.get(large));
        if is_frozen {
            sleep(Duration::from_millis(1)).await;
        }
        let is_synced = timeout(Duration::from_millis(100), client.fs.fsync(small)).await;
        assert_eq!(client.saved(large).size, 0);
        is_synced == Ok(Ok(()))
    };
    let overtakes = Fault::new(Kind::Pause, &["server-3"]).during(client.cluster, sync).await;
    client.fs.sync_all().await.unwrap();
    overtakes
}

async fn a_refused_ticket_is_replaced_and_the_call_is_repeated_once(client: &Client<'_>) {
    let stripe = client.stripes(client.closed(b"content").await).remove(0);
    let (server, tickets) = (stripe.shards[0].server, Arc::new(Tickets::default()));
    let links = client.server_links(&tickets);
    let get = || links.get(server, ShardId { stripe: stripe.id, index: ShardIndex(0) }, 0, 1);
    let (good, receive) =
        (|| client.fs.session.tickets.of(server).1, |set| tickets.received(set, Duration::ZERO));
    let supply = async |set, gets_before| {
        tickets.wanted().await;
        assert_eq!(gets(), gets_before);
        receive(set);
    };

    receive(Vec::new());
    join!(get(), supply(good(), 1)).0.expect("the second set is good");
    assert_eq!(gets(), 2);

    // The tickets are shown once, so the next read reaches the server without any reply from it.
    let mute = Fault::new(Kind::CutOutgoing, &[&client.host(server).machine.name]);
    join!(mute.during(client.cluster, until(|| gets() == 3)), get()).1.unwrap();

    receive(Vec::new());
    let refused = join!(get(), supply(Vec::new(), 4)).0;
    assert_eq!((refused, gets()), (Err(ShardError::Refused(Refusal::NoTicket)), 5));

    receive(good());
    get().await.expect("new tickets are shown before the server refuses anything");
    assert_eq!(gets(), 6);
}

async fn full_servers_are_asked_again_before_a_write_fails(client: &Client<'_>) {
    let data = content(100_000);
    for server in ["server-2", "server-3"] {
        client.disk(server).fill(true);
        let ino = client.closed(&data).await;
        assert_eq!(client.widths(ino), [(1, 1)], "narrower, and just as safe");
        client.check(ino, &data).await;
        client.report_disk(server, false).await;
    }
    let (_, handle) = client.create().await;
    client.write(handle, 0, &data).await;
    SERVERS[1..].iter().for_each(|server| client.disk(server).fill(true));
    assert_eq!(client.fs.fsync(handle).await, Err(Errno::NoSpace));
    client.report_disk("server-2", false).await;
    client.closed(&data).await;
    client.report_disk("server-3", false).await;
}

async fn a_server_that_has_space_again_makes_the_next_stripe_wide(client: &Client<'_>) {
    client.disk("server-2").fill(true);
    assert_eq!(client.widths(client.closed(&content(100_000)).await), [(1, 1)]);
    client.report_disk("server-2", false).await;
    assert_eq!(client.widths(client.closed(&content(100_000)).await), [(2, 1)]);
}

async fn a_restarted_server_is_no_longer_avoided(client: &Client<'_>) {
    let session = &client.fs.session;
    let (avoided, map) = (Avoided::new(client.server_links(&session.tickets)), session.placement());
    let [restarted, other] = [map.servers[0].id, map.servers[1].id];
    avoided.add(restarted, &map);
    avoided.add(other, &map);
    client.restart(restarted).await;
    let map = session.placement();
    assert_eq!(avoided.all(&map), [other]);
    assert!(avoided.contains(other, &map) && !avoided.contains(restarted, &map));
}

async fn a_hung_server_makes_stripes_narrower(client: &Client<'_>) {
    write_without_a_server(client, Kind::Pause).await;
}

async fn a_dead_server_makes_stripes_narrower(client: &Client<'_>) {
    write_without_a_server(client, Kind::Kill).await;
}

async fn write_without_a_server(client: &Client<'_>, kind: Kind) {
    let data = content(600_000);
    let write = async {
        let ino = timeout(Duration::from_secs(4), client.closed(&data)).await.unwrap();
        assert_eq!(client.widths(ino), [(1, 1)]);
        client.check(ino, &data).await;
    };
    Fault::new(kind, &["server-2"]).during(client.cluster, write).await;
}

#[test]
fn a_volume_without_servers_or_space_blocks_no_other_volume() {
    scenario(Shape { servers: 4, mounts: 1, ..Shape::SMALL }, async |cluster| {
        calm_down(cluster).await;
        Client::with(cluster, "writer", write_to_three_volumes).await;
    });
}

async fn write_to_three_volumes(client: &Client<'_>) {
    let volume_on = async |server: &str, class: &str| {
        let (name, class) = (server.to_owned(), Some(class.parse().unwrap()));
        let changes = ServerChanges { class, ..ServerChanges::default() };
        client.administer(Request::SetServer { name, changes }).await;
        let (data, parity) = (Some(1), Some(0));
        client.volume(VolumeChanges { data, parity, class, ..VolumeChanges::default() }).await
    };
    let ssd = volume_on("server-3", "ssd").await;
    let archive = volume_on("server-4", "archive").await;
    client.report_disk("server-4", true).await;
    let write = async {
        let (_, waiting) = client.create_in(ssd, "file").await;
        client.write(waiting, 0, &content(9 << 20)).await;
        waits(client.fs.fsync(waiting)).await;

        let (ino, _) = soon(client.synced(&content(100_000))).await;
        client.check(ino, &content(100_000)).await;

        let (_, full) = client.create_in(archive, "file").await;
        let written = client.fs.write(full, Place::At(0), Bytes::from_static(b"more"), false);
        assert_eq!(soon(written).await, Err(Errno::NoSpace));
    };
    Fault::new(Kind::Kill, &["server-3"]).during(client.cluster, write).await;
}

#[test]
fn accepted_data_waits_for_a_server_that_is_down_while_another_is_full() {
    scenario(Shape { mounts: 1, ..Shape::SMALL }, async |cluster| {
        Client::with(cluster, "writer", async |client| {
            let ((ino, handle), data) = (client.create().await, content(100_000));
            client.write(handle, 0, &data).await;
            client.disk("server-2").fill(true);
            let outage = tokio::time::sleep(Duration::from_secs(30));
            Fault::new(Kind::Kill, &["server-3"]).during(cluster, outage).await;
            client.fs.fsync(handle).await.unwrap();
            client.check(ino, &data).await;
        })
        .await;
    });
}

#[test]
fn writes_wait_while_all_servers_of_their_class_are_drained() {
    scenario(Shape { mounts: 1, ..Shape::SMALL }, async |cluster| {
        Client::with(cluster, "writer", async |client| {
            let class = Some("ssd".parse().unwrap());
            let set_duty = async |duty| {
                let changes = ServerChanges { class, duty: Some(duty), ..ServerChanges::default() };
                client
                    .administer(Request::SetServer { name: "server-3".to_owned(), changes })
                    .await;
            };
            set_duty(ServerDuty::Drain).await;
            let changes = VolumeChanges { parity: Some(0), class, ..VolumeChanges::default() };
            let (_, handle) = client.create_in(client.volume(changes).await, "file").await;
            client.write(handle, 0, b"data").await;
            waits(client.fs.fsync(handle)).await;
            set_duty(ServerDuty::Serve).await;
            client.fs.fsync(handle).await.unwrap();
        })
        .await;
    });
}
