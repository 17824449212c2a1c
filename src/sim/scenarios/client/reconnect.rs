//! Scenarios of calls and unsaved changes across the loss of a session, at moments that a random
//! fault would rarely hit.

use std::time::Duration;

use bytes::Bytes;
use futures::poll;
use tokio::join;
use tokio::time::sleep;

use super::harness::{Client, SERVERS, content, soon, waits};
use super::tap::{Stage, ops};
use crate::faults::{Fault, Kind};
use okapifs_client::fs::{Allocate, Handle, Place, SetAttr};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Errno, Ino, Timestamp};
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::Query;
use okapifs_runtime::task;

stories! { calls_continue_in_the_next_session:
    a_change_of_a_lost_session_is_made_in_the_next,
    a_truncation_with_an_unknown_outcome_fails_and_is_not_repeated,
    a_second_lost_session_does_not_hide_the_replies_of_the_first,
    a_late_reply_does_not_show_an_old_size,
    calls_after_the_end_of_the_lease_renew_it_first,
    a_session_can_be_lost_during_a_reconnect,
    a_cancelled_call_does_not_leave_the_mount_without_a_lease,
    a_recall_ends_with_its_session,
}

stories! { unsaved_data_is_replayed_or_parked:
    dirty_data_is_replayed,
    truncated_data_is_not_replayed,
    data_outlives_a_truncation_that_is_never_applied,
    frozen_and_dirty_data_are_replayed_in_order,
    data_that_is_stored_after_the_eviction_is_replayed,
    a_replay_overwrites_no_change_of_another_mount,
    a_writer_does_not_continue_behind_parked_data,
    a_waiting_truncation_fails_when_earlier_data_is_lost,
}

stories! { a_replay_undoes_no_call_that_changed_no_bytes:
    a_truncation_to_the_same_size_prevents_a_replay,
    cloning_a_hole_over_a_hole_prevents_a_replay,
    clearing_a_hole_or_a_range_beyond_the_end_prevents_a_replay,
    reserving_space_does_not_prevent_a_replay,
    a_punch_beyond_the_end_keeps_buffered_data,
}

fn is_truncation(request: &Request) -> bool {
    ops(request).any(|op| matches!(op, Op::Truncate { .. }))
}

impl Client<'_> {
    /// Makes the monitors forget the replies of the evicted session. They do that when a later
    /// session of the same process is closed.
    async fn forget_replies(&self) {
        let (_, evicted) = self.cluster.newest(query::evicted_mounts).unwrap().pop().unwrap();
        let open = Request::OpenSession { client: evicted.client, nonce: 1 };
        let Response::Session(opened) = self.tap.link().call(&open).await else { panic!() };
        let closed = self.tap.link().call(&Request::CloseSession(opened.session)).await;
        assert_eq!(closed, Response::Done);
    }

    /// Buffers three blocks over a file that is a hole of `size` bytes, and loses the session.
    /// Another mount then makes `call` on the file. Returns true if the blocks are replayed, and
    /// false if they are parked.
    async fn replays_after(&self, size: u64, call: impl AsyncFnOnce(&Self, Ino, Handle)) -> bool {
        let ((ino, handle), other, data) = (self.create().await, self.other(), content(12_288));
        self.truncate(ino, size).await.unwrap();
        self.write(handle, 0, &data).await;
        let meanwhile = async {
            let handle = other.open(ino).await;
            call(&other, ino, handle).await;
            other.fs.release(handle).await;
        };
        self.evict_and(meanwhile).await;
        let is_replayed = self.fs.fsync(handle).await.is_ok();
        let found = self.read(handle, 0, 12_288).await;
        if is_replayed {
            assert!(found == data);
        } else {
            assert!(found.iter().all(|byte| *byte == 0) && self.parked(ino) == data);
        }
        // The mount refuses changes for a second after a loss.
        sleep(Duration::from_millis(1500)).await;
        self.close(ino, handle).await;
        is_replayed
    }
}

async fn a_change_of_a_lost_session_is_made_in_the_next(client: &Client<'_>) {
    let mut data = content(300_000);
    let (ino, handle) = client.synced(&data).await;
    client.evict().await;
    assert_eq!(client.truncate(ino, 100_000).await, Ok(100_000));
    client.evict().await;
    assert_eq!(client.fs.fallocate(handle, 0, 8192, Allocate::Punch).await, Ok(()));
    client.evict().await;
    let touch = SetAttr { mtime: Some(Timestamp::default()), ..SetAttr::default() };
    assert_eq!(client.fs.setattr(ino, touch).await.map(|attr| attr.size), Ok(100_000));
    data[..8192].fill(0);
    client.check(ino, &data[..100_000]).await;
}

async fn a_truncation_with_an_unknown_outcome_fails_and_is_not_repeated(client: &Client<'_>) {
    let (ino, _) = client.synced(b"old").await;
    let before = client.saved(ino).dv;
    let evict = async {
        let reply = client.tap.hold(Stage::Reply, is_truncation).await;
        client.evict_and(client.forget_replies()).await;
        reply.lose();
    };
    assert_eq!(join!(evict, client.truncate(ino, 0)).1, Err(Errno::Io));
    assert_eq!(client.saved(ino).dv, before.next());
}

async fn a_second_lost_session_does_not_hide_the_replies_of_the_first(client: &Client<'_>) {
    let (ino, _) = client.synced(b"old").await;
    let before = client.saved(ino).dv;
    let first = client.evict_at(Stage::Reply, is_truncation);
    let second = client.evict_at(Stage::Request, |call| matches!(call, Request::OldReplies { .. }));
    assert_eq!(join!(first, second, client.truncate(ino, 1)).2, Ok(1));
    assert_eq!(client.saved(ino).dv, before.next());
}

/// The monitors applied the truncation, and another mount has extended the file since.
async fn a_late_reply_does_not_show_an_old_size(client: &Client<'_>) {
    let (ino, _) = client.synced(b"old").await;
    let evict = async {
        let reply = client.tap.hold(Stage::Reply, is_truncation).await;
        client.evict_and(client.other().truncate(ino, 9)).await;
        reply.lose();
    };
    assert_eq!(join!(evict, client.truncate(ino, 0)).1, Ok(9));
    client.check(ino, &[0; 9]).await;
}

/// The machine has slept. Its cached size is old, and a change in its old session would have an
/// unknown outcome.
async fn calls_after_the_end_of_the_lease_renew_it_first(client: &Client<'_>) {
    let (ino, _) = client.synced(b"old").await;
    let (mut stat, mut create) = (Box::pin(client.fs.getattr(ino)), Box::pin(client.create()));
    let meanwhile = async {
        client.forget_replies().await;
        client.other().truncate(ino, 0).await.unwrap();
        while client.fs.session.grant_term().is_some() {
            sleep(Duration::from_secs(1)).await;
        }
        assert!(poll!(&mut stat).is_pending() && poll!(&mut create).is_pending());
    };
    client.evict_and(meanwhile).await;
    let (attr, (created, _)) = join!(stat, create);
    assert_eq!(attr.map(|attr| attr.size), Ok(0));
    assert!(client.is_held(created));
}

/// The machine's network comes back only for a moment.
async fn a_session_can_be_lost_during_a_reconnect(client: &Client<'_>) {
    let (ino, handle) = client.synced(b"written").await;
    client.evict().await;
    let pins = |request: &Request| match request {
        Request::Query { queries, .. } => matches!(queries[0], Query::Open { .. }),
        _ => false,
    };
    soon(async {
        join!(client.evict_at(Stage::Request, pins), client.fs.session.renew());
        client.fs.session.renew().await;
        client.close(ino, handle).await;
        client.check(ino, b"written").await;
    })
    .await;
}

/// `df` gives up after a second, and may be the call that finds the session ended.
async fn a_cancelled_call_does_not_leave_the_mount_without_a_lease(client: &Client<'_>) {
    let (ino, handle) = client.synced(b"old").await;
    let mut kernel = client.busy_kernel();
    client.evict().await;
    tokio::select! {
        biased;
        _ = kernel.recv() => drop(kernel),
        _ = client.fs.session.query(Query::Space { ino }) => panic!("it waits for the kernel"),
    }
    soon(client.write(handle, 0, b"new")).await;
}

/// The task that was to release the file must end, although the file stays open.
async fn a_recall_ends_with_its_session(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    let (file, other) = (client.fs.files.get(ino), client.other().fs);
    let recall = async {
        client.write(handle, 0, b"written").await;
        let stat = task::spawn(async move { other.getattr(ino).await });
        file.when(|state| state.grant.is_recalled().then_some(())).await;
        client.evict_and(stat).await;
        client.fs.session.renew().await;
    };
    Fault::new(Kind::Kill, &SERVERS).during(client.cluster, recall).await;
    client.fs.fsync(handle).await.unwrap();
    let before = client.tap.count(|_| true);
    sleep(Duration::from_millis(500)).await;
    let requests = client.tap.count(|_| true) - before;
    assert!(requests < 10, "an idle mount has sent {requests} requests");
    client.close(ino, handle).await;
    client.check(ino, b"written").await;
}

async fn dirty_data_is_replayed(client: &Client<'_>) {
    let mut data = content(100_000);
    let (ino, handle) = client.synced(&data).await;
    data.resize(100_002, 0);
    for at in [50_000, 99_998] {
        client.write(handle, at as u64, b"kept").await;
        data[at..at + 4].copy_from_slice(b"kept");
    }
    client.evict().await;
    client.fs.fsync(handle).await.unwrap();
    assert_eq!(client.saved(ino).size, 100_002);
    client.check(ino, &data).await;
    client.write(handle, 60_000, b"more").await;
    data[60_000..60_004].copy_from_slice(b"more");
    client.create().await;
    client.close(ino, handle).await;
    client.check(ino, &data).await;
}

/// The monitors apply the truncation, and the session ends before the reply arrives.
async fn truncated_data_is_not_replayed(client: &Client<'_>) {
    let (ino, handle) = client.synced(&[1; 1000]).await;
    client.write(handle, 0, &[2; 9000]).await;
    let evict = client.evict_at(Stage::Reply, is_truncation);
    assert_eq!(join!(evict, client.truncate(ino, 5000)).1, Ok(5000));
    client.fs.fsync(handle).await.unwrap();
    assert_eq!(client.saved(ino).size, 5000);
    client.other().check(ino, &[2; 5000]).await;
}

/// The truncation fails because the replay loses another file's data.
async fn data_outlives_a_truncation_that_is_never_applied(client: &Client<'_>) {
    let ((ino, handle), (lost, lost_handle)) = (client.synced(b"old").await, client.create().await);
    client.write(handle, 0, b"new").await;
    client.write(lost_handle, 0, b"lost").await;
    let held = client.tap.hold(Stage::Request, is_truncation);
    let read_meanwhile = async {
        let held = held.await;
        client.evict_and(client.other().truncate(lost, 0)).await;
        held.lose();
        client.read(handle, 0, 100).await
    };
    let (read, truncated) = join!(read_meanwhile, client.truncate(ino, 0));
    assert_eq!((&read[..], truncated), (&b"new"[..], Err(Errno::Io)));
    client.fs.fsync(handle).await.unwrap();
    client.other().check(ino, b"new").await;
    assert!(client.fs.journal().unsaved_data().is_empty());
}

async fn frozen_and_dirty_data_are_replayed_in_order(client: &Client<'_>) {
    let mut data = content(100_000);
    let (ino, handle) = client.synced(&data).await;
    data[..12_288].copy_from_slice(&[[1; 4096], [2; 4096], [3; 4096]].concat());
    let overwrite = async {
        client.write(handle, 0, &[1; 8192]).await;
        waits(client.fs.fsync(handle)).await;
        client.write(handle, 4096, &[2; 8192]).await;
        client.evict().await;
        client.fs.session.renew().await;
        client.write(handle, 8192, &[3; 4096]).await;
        assert!(client.read(handle, 0, 12_288).await == data[..12_288]);
    };
    Fault::new(Kind::Kill, &SERVERS[..2]).during(client.cluster, overwrite).await;
    client.fs.fsync(handle).await.unwrap();
    client.close(ino, handle).await;
    client.check(ino, &data).await;
}

/// The shards become durable while the kernel is still dropping the old session's pages.
async fn data_that_is_stored_after_the_eviction_is_replayed(client: &Client<'_>) {
    let files = [client.synced(b"before").await, client.synced(b"before").await];
    let mut kernel = client.busy_kernel();
    let evict = async {
        for (_, handle) in files {
            client.write(handle, 0, b"after ").await;
        }
        waits(client.fs.fsync(files[0].1)).await;
        client.evict().await;
        kernel.recv().await
    };
    let invalidation = Fault::new(Kind::Pause, &SERVERS).during(client.cluster, evict).await;
    let file = client.fs.files.get(files[0].0);
    soon(file.when(|state| state.grant.replay().map(drop))).await;
    drop((invalidation, kernel));
    for (ino, handle) in files {
        soon(client.fs.fsync(handle)).await.unwrap();
        client.close(ino, handle).await;
        client.check(ino, b"after ").await;
    }
}

/// Each loss is reported once, and the data is parked.
async fn a_replay_overwrites_no_change_of_another_mount(client: &Client<'_>) {
    let (fs, other) = (&client.fs, client.other());
    let (truncated, handle) = client.synced(b"before").await;
    let (closed, closed_handle) = client.synced(b"before").await;
    let (removed, removed_handle) = client.create_in(Ino::ROOT, "removed").await;
    client.write(removed_handle, 0, b"before").await;
    fs.fsync(removed_handle).await.unwrap();
    for handle in [handle, removed_handle, closed_handle] {
        client.write(handle, 4096, b"written").await;
    }
    fs.release(closed_handle).await;
    let meanwhile = async {
        other.truncate(truncated, 0).await.unwrap();
        other.truncate(closed, 0).await.unwrap();
        other.fs.unlink(Ino::ROOT, b"removed").await.unwrap();
    };
    client.evict_and(meanwhile).await;
    assert_eq!(fs.fsync(handle).await, Err(Errno::Io));
    assert_eq!(fs.fsync(handle).await, Ok(()));
    assert_eq!(fs.fsync(removed_handle).await, Err(Errno::Io));
    assert_eq!(fs.getattr(truncated).await.unwrap().size, 0);
    client.write(handle, 0, b"after").await;
    client.close(truncated, handle).await;
    client.check(truncated, b"after").await;
    for ino in [truncated, removed, closed] {
        assert_eq!(&client.parked(ino)[4096..], b"written");
    }
    let reopened = client.open(closed).await;
    assert_eq!(fs.flush(reopened, false).await, Err(Errno::Io), "no call has reported it yet");
    client.close(closed, reopened).await;
}

async fn a_writer_does_not_continue_behind_parked_data(client: &Client<'_>) {
    let (ino, handle) = client.synced(b"old").await;
    client.write(handle, 3, b" unsaved").await;
    client.evict_and(client.other().truncate(ino, 0)).await;
    client.fs.session.renew().await;
    client.fs.session.when_reconnected().await;
    assert!(
        client
            .fs
            .try_write((handle, okapifs_client::fs::Route::Direct), Place::At(11), b" more")
            .is_none()
    );
    let written = client.fs.write(handle, Place::At(11), Bytes::from_static(b" more"), false);
    assert_eq!(written.await, Err(Errno::Io));
    assert_eq!(client.fs.fsync(handle).await, Err(Errno::Io));
    assert_eq!(client.saved(ino).size, 0);
}

/// Log rotation copies a file and then truncates it.
async fn a_waiting_truncation_fails_when_earlier_data_is_lost(client: &Client<'_>) {
    let (log, _) = client.synced(b"lines").await;
    let (_, copy) = client.create_in(Ino::ROOT, "copy").await;
    client.write(copy, 0, b"lines").await;
    client.evict_and(client.other().fs.unlink(Ino::ROOT, b"copy")).await;
    assert_eq!(client.truncate(log, 0).await, Err(Errno::Io));
    client.check(log, b"lines").await;
    assert_eq!(client.truncate(log, 0).await, Ok(0), "the program insists");
}

/// O_TRUNC of an empty file reaches the client as a truncation to size 0.
async fn a_truncation_to_the_same_size_prevents_a_replay(client: &Client<'_>) {
    for size in [0, 5000] {
        let is_replayed = client.replays_after(size, async |other, ino, _| {
            assert_eq!(other.truncate(ino, size).await, Ok(size));
        });
        assert!(!is_replayed.await, "size {size}");
    }
}

async fn cloning_a_hole_over_a_hole_prevents_a_replay(client: &Client<'_>) {
    let is_replayed = client.replays_after(8192, async |other, _, handle| {
        assert_eq!(other.fs.copy_range(handle, 0, handle, 4096, 4096).await, Ok(4096));
    });
    assert!(!is_replayed.await);
}

async fn clearing_a_hole_or_a_range_beyond_the_end_prevents_a_replay(client: &Client<'_>) {
    let zero = |keep_size| Allocate::Zero { keep_size };
    let in_a_hole = [(8192, 0, 4096), (8192, 10, 20), (100, 50, 8192)];
    let beyond_the_end = [(0, 0, 4096), (100, 100, 20), (100, 8192, 4096)];
    for (size, offset, length) in [in_a_hole, beyond_the_end].concat() {
        for what in [Allocate::Punch, zero(true), zero(false)] {
            let is_replayed = client.replays_after(size, async |other, _, handle| {
                other.fs.fallocate(handle, offset, length, what).await.unwrap();
            });
            assert!(!is_replayed.await, "{what:?} of {length} bytes at {offset}, size {size}");
        }
    }
}

/// The result is the same whether the write or the reservation comes first.
async fn reserving_space_does_not_prevent_a_replay(client: &Client<'_>) {
    let is_replayed = client.replays_after(0, async |other, _, handle| {
        other.fs.fallocate(handle, 0, 4096, Allocate::Reserve { keep_size: true }).await.unwrap();
    });
    assert!(is_replayed.await);
}

async fn a_punch_beyond_the_end_keeps_buffered_data(client: &Client<'_>) {
    let (ino, handle) = client.synced(b"old").await;
    client.write(handle, 3, b" unsaved").await;
    client.fs.fallocate(handle, 11, 8192, Allocate::Punch).await.unwrap();
    assert_eq!((client.fs.getattr(ino).await.unwrap().size, client.saved(ino).size), (11, 3));
    client.evict().await;
    client.fs.fsync(handle).await.unwrap();
    client.other().check(ino, b"old unsaved").await;
}
