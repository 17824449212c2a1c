//! Scenarios in which two mounts use one file at the same time.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::harness::{Client, READ_WRITE, soon, until, waits};
use super::tap::{Stage, is_commit, ops};
use super::wal::byte;
use crate::faults::{Fault, Kind};
use crate::programs::resolve;
use okapifs_client::fs::Lock;
use okapifs_protocol::types::LockMode::Exclusive;
use okapifs_protocol::types::{Errno, Ino, VolumeChanges};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::Op;

stories! { two_mounts_share_a_file:
    a_lease_does_not_open_a_file_that_only_another_mount_keeps,
    a_busy_writer_lets_a_polling_rival_in,
    two_busy_writers_make_many_writes_in_each_turn,
    two_busy_writers_let_a_reader_in,
    a_recall_skips_the_page_of_a_waiting_write_but_a_read_does_not,
    a_directory_is_contended_only_just_after_another_mounts_change,
    a_snapshot_may_show_a_truncation_before_its_call_returns,
}

/// A snapshot recalls only the grants that are older than its request.
async fn a_snapshot_may_show_a_truncation_before_its_call_returns(client: &Client<'_>) {
    let dir = client.volume(VolumeChanges::default()).await;
    let (ino, handle) = client.create_in(dir, "file").await;
    client.write(handle, 0, &[1; 20_000]).await;
    client.close(ino, handle).await;
    let slow = client.successor().await;
    let (_, unsaved) = slow.create_in(dir, "unsaved").await;
    let commit = slow.tap.hold(Stage::Request, is_commit);
    slow.write(unsaved, 0, b"this delays the snapshot").await;
    let request = admin::Request::CreateSnapshot { directory: dir, name: "early".to_owned() };
    let mut snapshot = Box::pin(client.administer(request));
    waits(&mut snapshot).await;

    let handle = client.open(ino).await;
    client.write(handle, 19_000, b"this takes the grant").await;
    let is_cut = |call: &Request| ops(call).any(|op| matches!(op, Op::Truncate { .. }));
    let reply = client.tap.hold(Stage::Reply, is_cut);
    let size = async |ino| client.fs.getattr(ino).await.unwrap().size;
    let meanwhile = async {
        let _reply = reply.await;
        drop(commit.await);
        snapshot.await;
        let path = [".snapshot", "early", "file"].map(str::to_owned).into();
        let old = resolve(&slow.fs, dir, path).await.unwrap();
        assert_eq!((slow.fs.getattr(old).await.unwrap().size, size(ino).await), (4096, 20_000));
    };
    assert_eq!(tokio::join!(client.truncate(ino, 4096), meanwhile).0, Ok(4096));
    assert_eq!(size(ino).await, 4096);
}

async fn a_lease_does_not_open_a_file_that_only_another_mount_keeps(client: &Client<'_>) {
    let other = client.other();
    let (ino, handle) = other.create_in(Ino::ROOT, "lock").await;
    other.fs.unlink(Ino::ROOT, b"lock").await.unwrap();
    let attr = client.fs.getattr(ino).await.unwrap();
    client.fs.getattr(ino).await.unwrap();
    assert!(client.fs.is_leased(ino) && client.fs.needs_pin(&attr));
    assert_eq!(client.fs.open(ino, READ_WRITE).await, Err(Errno::Stale));
    other.fs.release(handle).await;
}

async fn a_busy_writer_lets_a_polling_rival_in(client: &Client<'_>) {
    let (other, (ino, handle)) = (client.other(), client.create().await);
    let (rival, lock) = (other.open(ino).await, byte(0, 1, Exclusive));
    client.try_lock(handle, lock).await.unwrap();
    let poll = async {
        while other.try_lock(rival, lock).await == Err(Errno::WouldBlock) {
            sleep(Duration::from_millis(100)).await;
        }
    };
    let began = Instant::now();
    let write = async {
        loop {
            assert!(began.elapsed() < Duration::from_secs(2), "the rival starves");
            sleep(Duration::from_millis(330)).await;
            client.try_lock(handle, Lock { mode: None, ..lock }).await.unwrap();
            if client.try_lock(handle, lock).await == Err(Errno::WouldBlock) {
                break;
            }
        }
    };
    tokio::join!(poll, write);
    other.fs.release(rival).await;
}

async fn two_busy_writers_make_many_writes_in_each_turn(client: &Client<'_>) {
    let (other, (ino, handle)) = (client.other(), client.create().await);
    let write = async |mount: &Client<'_>, first: u64| {
        let handle = mount.open(ino).await;
        for block in first..first + 100 {
            mount.write(handle, block * 4096, &[1; 4096]).await;
            sleep(Duration::from_millis(2)).await;
        }
        mount.fs.fsync(handle).await.unwrap();
        mount.fs.release(handle).await;
    };
    tokio::join!(write(client, 0), write(&other, 100));
    client.fs.release(handle).await;
    assert!(client.stripes(ino).len() <= 30, "{} stripes", client.stripes(ino).len());
    client.check(ino, &vec![1; 200 * 4096]).await;
}

async fn two_busy_writers_let_a_reader_in(client: &Client<'_>) {
    let (ino, is_done) = (client.closed(b"log").await, Cell::new(false));
    let (other, third) = (client.other(), client.successor().await);
    let write = async |mount: &Client<'_>, offset| {
        let handle = mount.open(ino).await;
        while !is_done.get() {
            mount.write(handle, offset, &[1; 4096]).await;
            sleep(Duration::from_millis(2)).await;
        }
        mount.fs.fsync(handle).await.unwrap();
        mount.fs.release(handle).await;
    };
    let read = async {
        let handle = client.open(ino).await;
        for _ in 0..10 {
            sleep(Duration::from_millis(100)).await;
            let began = Instant::now();
            assert_eq!(soon(client.read(handle, 0, 3)).await, b"log");
            assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
        }
        is_done.set(true);
    };
    // A release that takes a while gives the next writer time to ask.
    let race = async { tokio::join!(write(&other, 4096), write(&third, 8192), read) };
    Fault::new(Kind::SlowFlush(10), &["monitor-1"]).during(client.cluster, race).await;
}

async fn a_recall_skips_the_page_of_a_waiting_write_but_a_read_does_not(client: &Client<'_>) {
    let (fs, ino) = (&client.fs, client.closed(&[7; 3 * 4096]).await);
    client.read(client.open(ino).await, 0, 4096).await;
    let (other, mut kernel) = (client.other(), client.busy_kernel());
    let invalidate = async {
        let _blocked = kernel.recv().await.unwrap();
        let _write = fs.begin_cached_write(ino, 4096..4100, Some(4096..8192));
        let skipped = kernel.recv().await.unwrap();
        assert_eq!(skipped.pages.first(), Some(&(4096..8192)));
        for rest in [8192..u64::MAX, 0..4096] {
            assert_eq!(kernel.recv().await.unwrap().pages.first(), Some(&rest));
        }
        skipped
    };
    let (skipped, truncated) = tokio::join!(soon(invalidate), other.truncate(ino, 0));
    assert_eq!((truncated, fs.page_timeouts()), (Ok(0), 0));
    until(|| !client.is_held(ino)).await;
    let attr = fs.getattr(ino).await.unwrap();
    assert_eq!(fs.tell_attr(&attr), Duration::ZERO);
    waits(fs.when_skipped_pages_dropped(ino)).await;
    drop((skipped, kernel));
    fs.when_skipped_pages_dropped(ino).await;
    assert!(fs.tell_attr(&attr) > Duration::ZERO);
}

async fn a_directory_is_contended_only_just_after_another_mounts_change(client: &Client<'_>) {
    client.closed(b"own").await;
    assert!(!client.fs.is_contended(Ino::ROOT));
    client.other().closed(b"foreign").await;
    assert!(client.fs.is_contended(Ino::ROOT));
    sleep(Duration::from_secs(2)).await;
    assert!(!client.fs.is_contended(Ino::ROOT));
}
