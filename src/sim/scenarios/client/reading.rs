//! Scenarios of reading: its cost, the kernel's pages, and servers that fail or lie.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tokio::join;
use tokio::time::sleep;

use super::harness::{Client, READ_WRITE, SERVERS, content, soon, waits};
use super::tap::{Stage, ops};
use crate::faults::{Fault, Kind};
use okapifs_client::fs::{Allocate, OpenMode, SetAttr};
use okapifs_protocol::types::{Ino, Sealing, Timestamp, VolumeChanges};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::metadata::Request as Call;
use okapifs_protocol::wire::mutations::Op;

const WITH_ATIME: OpenMode = OpenMode { no_atime: false, ..READ_WRITE };
/// The polynomial of CRC32C. Flipping these bits changes a block, but not its checksum.
const FORGERY: u64 = 0x1_05ec_76f1;

stories! { reads_return_the_written_data:
    a_large_extent_map_is_fetched_in_parts,
    a_late_extent_map_does_not_show_old_data_beneath_a_hole,
    a_truncation_is_invisible_until_the_monitors_have_applied_it,
    access_times_are_sent_in_batches,
    an_explicit_atime_overrides_earlier_reads,
    an_explicit_atime_overrides_a_read_of_unsaved_data,
    an_invalidation_does_not_wait_for_reads_that_wait_for_it,
    emptying_the_cache_waits_for_earlier_invalidations,
    no_block_is_requested_twice_while_all_servers_are_slow,
    encrypted_files_survive_one_forging_server,
    a_read_waits_while_two_servers_forge,
    files_survive_one_dead_or_hung_server,
    files_survive_one_damaged_shard,
    a_stripe_without_an_intact_shard_is_read_block_by_block,
}

impl Client<'_> {
    /// Writes files of these lengths to a new encrypted volume, each in a stripe of its own.
    async fn encrypted(&self, lengths: &[usize]) -> Vec<(Ino, Vec<u8>)> {
        let key = self.cluster.admin.ask(&Request::MasterKey).await.unwrap();
        let Response::MasterKey(key) = key else { panic!("{key:?}") };
        self.administer(Request::KeyIsSaved(key)).await;
        let (directory, changes) = (self.other().make_directory().await, VolumeChanges::default());
        let sealing = Sealing::Contents;
        self.administer(Request::CreateEncrypted { directory, changes, sealing }).await;
        let mut files = Vec::new();
        for &length in lengths {
            let (ino, handle) = self.create_in(directory, &length.to_string()).await;
            self.write(handle, 0, &content(length)).await;
            self.close(ino, handle).await;
            assert_eq!(self.saved(ino).md5, None);
            files.push((ino, content(length)));
        }
        files
    }

    /// Flips bits in every block that a server has of a file. A second call undoes that.
    fn corrupt(&self, server: &str, ino: Ino, pattern: u64) {
        self.stripes(ino).iter().for_each(|stripe| self.flip(server, stripe, 0..u32::MAX, pattern));
    }
}

async fn a_large_extent_map_is_fetched_in_parts(client: &Client<'_>) {
    // These are further apart than one query reaches.
    let offsets = [1, 2, 3].map(|number| number << 30);
    let other = client.other();
    for has_grant in [false, true] {
        let (ino, handle) = other.create().await;
        for offset in offsets {
            other.write(handle, offset, b"data").await;
        }
        other.close(ino, handle).await;
        let handle = client.open(ino).await;
        if has_grant {
            client.write(handle, 0, &[1; 4096]).await;
        }
        for offset in offsets {
            assert_eq!(client.read(handle, offset - 2, 6).await, b"\0\0data");
        }
    }
}

async fn a_late_extent_map_does_not_show_old_data_beneath_a_hole(client: &Client<'_>) {
    let ((ino, handle), other) = (client.create().await, client.other());
    let others = other.open(ino).await;
    other.write(others, 0, &[1; 8192]).await;
    other.close(ino, others).await;
    client.write(handle, 4096, &[2; 4096]).await;
    let map = client.tap.hold(Stage::Reply, |request| matches!(request, Call::Query { .. }));
    let punch =
        client.tap.hold(Stage::Request, |call| ops(call).any(|op| matches!(op, Op::Punch { .. })));
    let read = async {
        let reorder = async {
            let (map, _punch) = join!(map, punch);
            drop(map);
            sleep(Duration::from_millis(100)).await;
        };
        join!(client.read(handle, 0, 8192), reorder).0
    };
    let (read, punched) = join!(read, client.fs.fallocate(handle, 4096, 4096, Allocate::Punch));
    punched.unwrap();
    assert!(read[4096..] == [0; 4096], "the read has returned {}", read[4096]);
}

async fn a_truncation_is_invisible_until_the_monitors_have_applied_it(client: &Client<'_>) {
    let (ino, handle) = client.synced(&[1; 8192]).await;
    client.write(handle, 4096, &[2; 4096]).await;
    let truncation = client
        .tap
        .hold(Stage::Request, |call| ops(call).any(|op| matches!(op, Op::Truncate { .. })));
    let meanwhile = async {
        let _held = truncation.await;
        assert_eq!(client.fs.getattr(ino).await.unwrap().size, 8192);
        assert_eq!(client.read(handle, 0, 4096).await, [1; 4096]);
        join!(waits(client.read(handle, 4096, 4096)), waits(client.fs.fsync(handle)));
    };
    assert_eq!(join!(meanwhile, client.truncate(ino, 4096)).1, Ok(4096));
    assert_eq!(client.read(handle, 0, 8192).await, [1; 4096]);
}

async fn access_times_are_sent_in_batches(client: &Client<'_>) {
    let files = client.closed_together(&vec![b"content".to_vec(); 30]).await;
    let written = client.fs.session.now();
    sleep(Duration::from_millis(1)).await;
    for ino in &files {
        let handle = client.fs.open(*ino, WITH_ATIME).await.unwrap();
        assert_eq!(client.read(handle, 0, 100).await, b"content");
        client.fs.release(handle).await;
        assert!(client.fs.getattr(*ino).await.unwrap().atime > written, "it is shown at once");
    }
    client.fs.accesses.tell().await;
    assert!(files.iter().all(|ino| client.saved(*ino).atime > written));
    let requests = client.tap.count(|call| ops(call).any(|op| matches!(op, Op::Accessed { .. })));
    assert!(requests <= 3, "{requests} requests for 30 files");
}

async fn an_explicit_atime_overrides_earlier_reads(client: &Client<'_>) {
    let ino = client.closed(b"content").await;
    client.read(client.fs.open(ino, WITH_ATIME).await.unwrap(), 0, 100).await;
    let atime = Timestamp { seconds: 1000, nanos: 7 };
    let changes = SetAttr { atime: Some(atime), ..SetAttr::default() };
    assert_eq!(client.fs.setattr(ino, changes).await.unwrap().atime, atime);
    client.fs.accesses.tell().await;
    assert_eq!(client.saved(ino).atime, atime);
}

async fn an_explicit_atime_overrides_a_read_of_unsaved_data(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, b"content").await;
    client.read(client.fs.open(ino, WITH_ATIME).await.unwrap(), 0, 100).await;
    let atime = Timestamp { seconds: 1000, nanos: 7 };
    let changes = SetAttr { atime: Some(atime), ..SetAttr::default() };
    assert_eq!(client.fs.setattr(ino, changes).await.unwrap().atime, atime);
    client.fs.fdatasync(handle).await.unwrap();
    client.fs.accesses.tell().await;
    assert_eq!(client.saved(ino).atime, atime);
}

async fn an_invalidation_does_not_wait_for_reads_that_wait_for_it(client: &Client<'_>) {
    let (fs, other) = (&client.fs, client.other());
    let ino = client.closed(&[7; 3 * 4096]).await;
    let handle = client.open(ino).await;
    client.read(handle, 0, 4096).await;
    let mut kernel = client.busy_kernel();
    let reads = async {
        let first = kernel.recv().await.unwrap();
        assert_eq!(first.pages.first(), Some(&(0..u64::MAX)));
        // The kernel waits for reads that have locked their pages, so those must continue.
        fs.begin_caching(handle, 0, 3 * 4096).await;
        drop(first);
        let second = kernel.recv().await.unwrap();
        assert_eq!(second.pages.first(), Some(&(0..3 * 4096)));
        // From now on reads wait for the invalidation, so it must skip their pages.
        join!(fs.begin_caching(handle, 0, 4096), fs.begin_caching(handle, 4096, 2 * 4096));
        drop(kernel);
    };
    join!(soon(reads), other.truncate(ino, 0)).1.unwrap();
}

/// A mount empties its cache before it attaches to a leader, and starts again if the leader changes.
async fn emptying_the_cache_waits_for_earlier_invalidations(client: &Client<'_>) {
    let handle = client.open(client.closed(b"old").await).await;
    client.read(handle, 0, 3).await;
    let (fs, mut kernel) = (&client.fs, client.busy_kernel());
    let clear = || Box::pin(fs.session.leases.clear(&fs.files, fs.session.monotonic()));
    waits(&mut clear()).await;
    let unfinished = kernel.recv().await.unwrap();
    drop(kernel);
    let mut again = clear();
    waits(&mut again).await;
    drop(unfinished);
    soon(again).await;
}

async fn no_block_is_requested_twice_while_all_servers_are_slow(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    // In descending order, so that the reads are not a stream.
    let offsets = Vec::from_iter((1..10).rev().map(|number| number * (4 << 20)));
    for offset in &offsets {
        client.write(handle, *offset, &content(64 << 10)).await;
    }
    client.close(ino, handle).await;
    let handle = client.open(ino).await;
    let requests = || client.fs.counts.servers.load(Ordering::Relaxed);
    let (before, pause) = (requests(), Fault::new(Kind::Pause, &SERVERS));
    let slow = pause.during(client.cluster, async {
        // A read gives up on a single slow server sooner than this.
        sleep(Duration::from_millis(400)).await;
        assert!(requests() - before <= 10, "{} requests for 9 blocks", requests() - before);
    });
    let reads = join_all(offsets.iter().map(|offset| client.read(handle, *offset, 4096)));
    assert!(join!(slow, reads).1.iter().all(|read| *read == content(4096)));
}

/// Reads files through a new client, which has cached nothing and avoids no server.
async fn check_afresh(client: &Client<'_>, files: &[(Ino, Vec<u8>)]) {
    Client::with(client.cluster, "reader", async |reader| {
        for (ino, data) in files {
            reader.check(*ino, data).await;
        }
    })
    .await;
}

const LENGTHS: [usize; 4] = [1, 4097, 3 * 4096, (1 << 20) + 5];

async fn encrypted_files_survive_one_forging_server(client: &Client<'_>) {
    let files = client.encrypted(&LENGTHS).await;
    for server in SERVERS {
        let toggle = || files.iter().for_each(|(ino, _)| client.corrupt(server, *ino, FORGERY));
        toggle();
        check_afresh(client, &files).await;
        toggle();
    }
}

async fn a_read_waits_while_two_servers_forge(client: &Client<'_>) {
    let (ino, data) = client.encrypted(&[100_000]).await.remove(0);
    SERVERS[..2].iter().for_each(|server| client.corrupt(server, ino, FORGERY));
    let mut read = Box::pin(client.check(ino, &data));
    waits(&mut read).await;
    client.corrupt(SERVERS[0], ino, FORGERY);
    read.await;
}

async fn files_survive_one_dead_or_hung_server(client: &Client<'_>) {
    let mut files = vec![(client.closed(&content(600_000)).await, content(600_000))];
    for server in SERVERS {
        Fault::new(Kind::Pause, &[server])
            .during(client.cluster, check_afresh(client, &files))
            .await;
    }
    files.extend(client.encrypted(&LENGTHS).await);
    for server in SERVERS {
        Fault::new(Kind::Kill, &[server])
            .during(client.cluster, check_afresh(client, &files))
            .await;
    }
}

async fn files_survive_one_damaged_shard(client: &Client<'_>) {
    let data = content(600_000);
    for server in SERVERS {
        let ino = client.closed(&data).await;
        client.corrupt(server, ino, 1);
        client.check(ino, &data).await;
    }
}

async fn a_stripe_without_an_intact_shard_is_read_block_by_block(client: &Client<'_>) {
    let data = content(600_000);
    let ino = client.closed(&data).await;
    for (server, block) in SERVERS.into_iter().zip([5, 9, 70]) {
        client.flip(server, &client.stripes(ino)[0], block..block + 1, 1);
    }
    client.check(ino, &data).await;
}
