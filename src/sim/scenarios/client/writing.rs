//! Scenarios of writing, truncating and closing files on a healthy cluster.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures::future::join_all;
use md5::{Digest, Md5};
use tokio::time::{sleep, timeout};
use tokio::{join, select};

use super::harness::{Client, READ_WRITE, content, soon, until};
use super::tap::{Stage, is_commit, ops};
use crate::programs::ROOT;
use okapifs_client::fs::{Allocate, Changed, SetAttr};
use okapifs_client::write::admission::{Admission, Demand};
use okapifs_client::write::freeze::{StripeBuilder, Which};
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::{Attr, Errno, Ino, Timestamp, VolumeId};
use okapifs_protocol::wire::mutations::Op;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

stories! { files_read_as_they_were_written:
    concurrent_renewals_restore_the_credit_once,
    a_stream_is_stored_in_wide_stripes,
    small_files_share_a_stripe_and_have_an_md5,
    small_files_are_packed_behind_a_medium_one,
    partial_blocks_are_completed_from_committed_data,
    a_range_is_cloned_within_its_file,
    a_truncated_range_reads_as_zeros,
    a_file_that_gets_no_name_is_discarded_at_its_close,
    a_failed_link_does_not_discard_a_file_that_the_next_one_names,
    an_explicit_mtime_overrides_earlier_writes,
    closing_a_rewritten_file_starts_its_commit,
    fallocate_needs_space_only_for_new_bytes,
    overwriting_takes_no_more_space,
    a_recall_commits_and_releases_a_file,
    a_chmod_reply_that_crosses_a_commit_is_applied,
    an_md5_covers_only_the_data_in_its_stripe,
    concurrent_writers_read_their_own_data,
    a_small_write_is_admitted_while_a_copy_fills_the_buffer,
}

stories! { a_copy_starves_no_other_file:
    overdue_data_takes_turns_with_full_stripes,
}

/// A restarted mount would otherwise report the data as lost.
async fn a_file_that_gets_no_name_is_discarded_at_its_close(client: &Client<'_>) {
    let (ino, handle) = client.create_in(Ino::ROOT, "nameless").await;
    client.fs.unlink(Ino::ROOT, b"nameless").await.unwrap();
    client.write(handle, 0, b"scratch").await;
    assert_eq!(client.fs.link(ino, Ino::ROOT, b"again").await, Err(Errno::NotFound));
    client.fs.release(handle).await;
    assert!(client.fs.journal().unsaved_data().is_empty());
}

async fn a_failed_link_does_not_discard_a_file_that_the_next_one_names(client: &Client<'_>) {
    client.create_in(Ino::ROOT, "taken").await;
    let created = client.fs.create_nameless(ROOT, Ino::ROOT, 0o644, READ_WRITE, true);
    let (Attr { ino, .. }, handle) = created.await.unwrap();
    client.write(handle, 0, b"draft").await;
    let hold_link =
        |stage| client.tap.hold(stage, |call| ops(call).any(|op| matches!(op, Op::Link { .. })));
    let mut first = Box::pin(client.fs.link(ino, Ino::ROOT, b"taken"));
    let mut second = Box::pin(client.fs.link(ino, Ino::ROOT, b"free"));
    let refusal = select! { held = hold_link(Stage::Reply) => held, _ = &mut first => panic!() };
    let request = select! { held = hold_link(Stage::Request) => held, _ = &mut second => panic!() };
    drop(refusal);
    assert_eq!(first.await, Err(Errno::Exists));
    drop(request);
    second.await.unwrap();
    client.fs.release(handle).await;
    client.fs.sync_all().await.unwrap();
    client.other().check(ino, b"draft").await;
}

async fn overdue_data_takes_turns_with_full_stripes(client: &Client<'_>) {
    let ((small, handle), (large, copy)) = (client.create().await, client.create().await);
    client.write(handle, 0, b"note").await;
    let stripe = vec![1; STRIPE_BYTES_MAX as usize];
    for number in 0..7 {
        client.write(copy, number * stripe.len() as u64, &stripe).await;
    }
    client.fs.sync_all().await.unwrap();
    let id = client.stripes(small)[0].id;
    assert!(client.stripes(large).iter().any(|stripe| stripe.id > id));
}

async fn concurrent_renewals_restore_the_credit_once(client: &Client<'_>) {
    let session = &client.fs.session;
    let kind = session.placement().volume(VolumeId::ROOT).unwrap().room_kind();
    let before = session.credit(kind);
    session.spend_credit(VolumeId::ROOT, before / 2);
    join!(session.renew(), session.renew());
    // The monitors' backup may have taken a little space meanwhile.
    assert!(session.credit(kind).abs_diff(before) < 1 << 20, "{before} {}", session.credit(kind));
}

async fn a_stream_is_stored_in_wide_stripes(client: &Client<'_>) {
    let data = content((9 << 20) + 4321);
    let ino = client.closed(&data).await;
    assert_eq!(client.saved(ino).size, data.len() as u64);
    // The first two stripes are short, because the rate is not known yet.
    assert_eq!(client.widths(ino), [(2, 1); 3]);
    client.check(ino, &data).await;
}

async fn small_files_share_a_stripe_and_have_an_md5(client: &Client<'_>) {
    let contents = Vec::from_iter((0..40).map(|number| content(number * 53)));
    let files = client.closed_together(&contents).await;
    let stripes = files.iter().flat_map(|ino| client.stripes(*ino)).map(|stripe| stripe.id);
    assert_eq!(BTreeSet::from_iter(stripes).len(), 1);
    for (ino, data) in files.into_iter().zip(contents) {
        client.check(ino, &data).await;
        let hex = HEXLOWER.encode(&Md5::digest(data));
        assert_eq!(client.fs.getxattr(ino, b"user.okapifs.md5").await, Ok(hex.into_bytes()));
    }
}

/// The first file is too large to be packed, and too small to fill a stripe.
async fn small_files_are_packed_behind_a_medium_one(client: &Client<'_>) {
    let contents = Vec::from_iter([2 << 20].into_iter().chain([512 << 10; 17]).map(content));
    let files = join_all(contents.iter().map(|_| client.create())).await;
    for ((_, handle), data) in files.iter().zip(&contents) {
        client.write(*handle, 0, data).await;
    }
    sleep(Duration::from_millis(1)).await;
    client.fs.sync_all().await.unwrap();
    for ((ino, _), data) in files.iter().zip(&contents) {
        client.check(*ino, data).await;
    }
}

async fn partial_blocks_are_completed_from_committed_data(client: &Client<'_>) {
    let mut data = content(50_000);
    let ino = client.closed(&data).await;
    let handle = client.open(ino).await;
    for offset in [10, 4090, 20_001, 49_990] {
        client.write(handle, offset as u64, &[7; 100]).await;
        data.resize(data.len().max(offset + 100), 0);
        data[offset..offset + 100].fill(7);
    }
    assert_eq!(client.fs.getattr(ino).await.unwrap().size, data.len() as u64);
    client.check(ino, &data).await;
    client.close(ino, handle).await;
    client.check(ino, &data).await;
}

async fn a_range_is_cloned_within_its_file(client: &Client<'_>) {
    let mut data = content(100_000);
    let ino = client.closed(&data).await;
    let handle = client.open(ino).await;
    assert_eq!(client.fs.copy_range(handle, 4096, handle, 40_960, 20_480).await, Ok(20_480));
    data.copy_within(4096..24_576, 40_960);
    client.check(ino, &data).await;
    let unaligned = client.fs.copy_range(handle, 1, handle, 40_960, 100).await;
    assert_eq!(unaligned, Err(Errno::NotSupported), "the kernel then copies the bytes");
    client.close(ino, handle).await;
    client.check(ino, &data).await;
}

async fn a_truncated_range_reads_as_zeros(client: &Client<'_>) {
    let mut data = content(30_000);
    let ino = client.closed(&data).await;
    for size in [10_001, 20_000] {
        assert_eq!(client.truncate(ino, size).await, Ok(size));
        data.resize(size as usize, 0);
    }
    client.check(ino, &data).await;
}

async fn an_explicit_mtime_overrides_earlier_writes(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, &content(5000)).await;
    let mtime = Timestamp { seconds: 1_000_000, nanos: 5 };
    let changes = SetAttr { mtime: Some(mtime), ..SetAttr::default() };
    assert_eq!(client.fs.setattr(ino, changes).await.unwrap().mtime, mtime);
    client.close(ino, handle).await;
    assert_eq!(client.saved(ino).mtime, mtime);
}

async fn closing_a_rewritten_file_starts_its_commit(client: &Client<'_>) {
    let (ino, handle) = client.synced(b"old content").await;
    client.truncate(ino, 0).await.unwrap();
    client.write(handle, 0, b"new").await;
    let commit = client.tap.hold(Stage::Request, is_commit);
    client.fs.flush(handle, false).await.unwrap();
    // Any data is flushed when it is 800 ms old.
    timeout(Duration::from_millis(790), commit).await.expect("the commit is sent at once");
    until(|| client.saved(ino).size == 3).await;
}

async fn fallocate_needs_space_only_for_new_bytes(client: &Client<'_>) {
    let (ino, handle) = client.create_in(client.volume_with_quota(1 << 20).await, "file").await;
    client.write(handle, 0, &content(8192)).await;
    let free = client.fs.space(ino).await.unwrap().free_bytes;
    let reserve = |offset, length| {
        client.fs.fallocate(handle, offset, length, Allocate::Reserve { keep_size: true })
    };
    let fits = join!(reserve(8192, free), reserve(0, free + 8192), reserve(8192, free + 1));
    assert_eq!(fits, (Ok(()), Ok(()), Err(Errno::NoSpace)));
}

async fn overwriting_takes_no_more_space(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.truncate(ino, 1 << 30).await.unwrap();
    for _ in 0..3 {
        client.write(handle, 4096, &[7; 4096]).await;
        client.fs.fsync(handle).await.unwrap();
    }
    assert_eq!(client.fs.getattr(ino).await.unwrap().stored, 4096);
}

async fn a_recall_commits_and_releases_a_file(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    let data = content(100_000);
    client.write(handle, 0, &data).await;
    assert_eq!(soon(client.other().fs.getattr(ino)).await.unwrap().size, 100_000);
    assert!(!client.is_held(ino));
    client.write(handle, 100_000, b"more").await;
    client.close(ino, handle).await;
    client.check(ino, &[&data[..], b"more"].concat()).await;
}

async fn a_chmod_reply_that_crosses_a_commit_is_applied(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, b"content").await;
    let reply = Attr { mode: 0o600, xattrs: 1, ..client.saved(ino) };
    client.fs.fsync(handle).await.unwrap();
    client.fs.told(client.fs.session_id(), &reply, Changed::Others);
    let attr = client.fs.getattr(ino).await.unwrap();
    assert_eq!((attr.mode, attr.xattrs, attr.size), (0o600, 1, 7));
}

/// Several threads write to a small file and sync it.
async fn an_md5_covers_only_the_data_in_its_stripe(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    let file = client.fs.files.get(ino);
    let mut stripe = StripeBuilder::new(1, Which::Urgent, VolumeId::ROOT);
    for data in [b"first", b"later"] {
        client.write(handle, 0, data).await;
        stripe.add(&file, &mut file.change());
    }
    let frozen = stripe.finish(true).unwrap();
    assert_eq!(frozen.pieces().len(), 1, "the later write belongs to the next stripe");
    assert_eq!(frozen.md5s().await[&ino], <[u8; 16]>::from(Md5::digest(b"first")));
}

/// Each writer has its own unaligned part of one file. Meanwhile the file is recalled again and
/// again, and commits are refused.
async fn concurrent_writers_read_their_own_data(client: &Client<'_>) {
    const PART: u64 = 20_001;
    let (ino, handle) = client.create().await;
    let (other, is_refusing) = (client.other(), Cell::new(true));
    let writer = async |number: u64| {
        let (random, mut model, mut rounds) =
            (SeededRandom::new(number), vec![0; PART as usize], 0);
        while rounds < 40 || is_refusing.get() {
            rounds += 1;
            let start = random.below(PART);
            let length = (1 + random.below(9000)).min(PART - start);
            let data = vec![random.below(255) as u8 + 1; length as usize];
            client.write(handle, number * PART + start, &data).await;
            model[start as usize..][..data.len()].copy_from_slice(&data);
            match random.below(10) {
                0 => client.fs.fsync(handle).await.unwrap(),
                1 => drop(other.fs.getattr(ino).await.unwrap()),
                _ => {}
            }
            let read = client.read(handle, number * PART, PART as u32).await;
            assert!(read == model[..read.len()], "writer {number}, round {rounds}");
        }
        model
    };
    let refusing = async {
        client.refuse_commits(3).await;
        is_refusing.set(false);
    };
    let mut data = join!(refusing, join_all((0..4).map(writer))).1.concat();
    data.truncate(client.fs.getattr(ino).await.unwrap().size as usize);
    client.check(ino, &data).await;
    client.close(ino, handle).await;
    client.check(ino, &data).await;
}

async fn a_small_write_is_admitted_while_a_copy_fills_the_buffer(client: &Client<'_>) {
    let (file, flusher) = (client.fs.files.get(client.create().await.0), &client.fs.flusher);
    let admit = |bytes| flusher.admit(Demand::of(&file.state(), bytes));
    client.fs.session.budgets.lock().buffered(VolumeId::ROOT, 0, 128 << 20);
    assert!(matches!((admit(1 << 20), admit(4096)), (Admission::Busy, Admission::Go(_))));
    client.fs.session.budgets.lock().done(VolumeId::ROOT, 128 << 20);
}
