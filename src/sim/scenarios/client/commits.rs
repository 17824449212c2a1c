//! Scenarios of commits that the monitors refuse.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::join;
use tokio::time::sleep;

use super::harness::{Client, SERVERS, content, soon, until};
use super::tap::{Stage, is_commit};
use crate::faults::{Fault, Kind};
use okapifs_client::fs::{Handle, Place};
use okapifs_client::journal::mutations::Reservation;
use okapifs_client::write::commit::{self, Ready};
use okapifs_client::write::freeze::{StripeBuilder, Which};
use okapifs_protocol::types::{Errno, Ino, VolumeId};
use okapifs_protocol::wire::mutations::{Op, RenameMode, Reserve};

/// The client gives a stripe up when this many of its commits were refused.
pub(super) const TOO_OFTEN: usize = 9;

stories! { refused_commits_are_repeated_or_reported:
    a_refused_stripe_is_written_again_beneath_newer_data,
    overwritten_data_does_not_return_with_the_next_session,
    data_of_a_revoked_grant_is_not_committed_under_the_next,
    a_piece_over_the_quota_does_not_keep_the_grant,
    a_file_whose_data_was_lost_replaces_no_other_file,
    a_file_is_usable_after_its_last_commit_failed,
    replayed_data_over_the_quota_is_parked,
    replayed_data_that_is_refused_too_often_is_parked,
    a_batch_with_attributes_may_be_longer_than_a_chain,
    a_replay_keeps_the_original_if_the_quota_refuses_its_copy,
    a_replayed_removal_waits_for_servers_that_return_late,
    a_replay_keeps_the_original_while_its_copy_waits_for_servers,
}

impl Client<'_> {
    /// Overwrites a file's first block with `seq`, and stores it in a stripe of that number.
    pub(super) async fn place(&self, ino: Ino, handle: Handle, seq: u8) -> Ready {
        self.write(handle, 0, &[seq; 4096]).await;
        let file = self.fs.files.get(ino);
        let mut stripe = StripeBuilder::new(seq.into(), Which::Urgent, VolumeId::ROOT);
        stripe.add(&file, &mut file.change());
        let frozen = Arc::new(stripe.finish(true).unwrap());
        let (pieces, placer) = (frozen.pieces(), &self.fs.flusher.placer);
        let placed =
            placer.place(frozen.volume, frozen.tier, &frozen.payload, &pieces, None).await.unwrap();
        Ready { frozen, placed, pieces, md5s: BTreeMap::new() }
    }

    /// Commits stripes, and checks that none has to be placed again.
    pub(super) async fn commit(&self, stripes: Vec<Ready>) {
        assert!(commit::send(&self.fs.session, &self.fs.flusher, stripes).await.is_empty());
    }

    /// Gives something back to the monitors, while the client believes that it still has it.
    async fn take_away(&self, op: Op) {
        self.fs.session.mutate(self.fs.session_id(), op).await.unwrap();
    }
}

async fn a_refused_stripe_is_written_again_beneath_newer_data(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    let (file, mut data) = (client.fs.files.get(ino), content(100_000));
    client.write(handle, 0, &data).await;
    let overwrite = async {
        client.fs.flusher.start_flush(&file);
        until(|| !file.state().frozen.is_empty()).await;
        client.write(handle, 4096, &[9; 8192]).await;
        client.fs.fsync(handle).await.unwrap();
    };
    join!(client.refuse_commits(2), overwrite);
    data[4096..12_288].fill(9);
    client.check(ino, &data).await;
    client.close(ino, handle).await;
    client.check(ino, &data).await;
}

/// The older of two stripes is refused, and the reply is lost.
async fn overwritten_data_does_not_return_with_the_next_session(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    let older = client.place(ino, handle, 1).await;
    client.restart(older.placed.record.shards[0].server).await;
    let stripes = vec![older, client.place(ino, handle, 2).await];
    join!(client.evict_at(Stage::Reply, is_commit), client.commit(stripes));
    client.fs.fsync(handle).await.unwrap();
    client.check(ino, &[2; 4096]).await;
}

/// Other mounts may have written to the file between the two grants.
async fn data_of_a_revoked_grant_is_not_committed_under_the_next(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    let first = client.place(ino, handle, 1).await;
    let second = client.place(ino, handle, 2).await;
    client.take_away(Op::Release { ino }).await;
    client.commit(vec![first]).await;
    assert!(client.parked(ino) == [2; 4096]);
    let behind_the_gap = client.fs.write(handle, Place::At(4096), vec![3].into(), false);
    assert_eq!(behind_the_gap.await, Err(Errno::Io));
    client.write(handle, 4096, &[3; 4096]).await;
    assert!(client.is_held(ino));
    client.commit(vec![second]).await;
    assert_eq!(client.fs.fsync(handle).await, Err(Errno::Io));
    client.check(ino, &[[0; 4096], [3; 4096]].concat()).await;
}

/// A commit has two pieces of the file. The first is refused, and the second releases the grant.
async fn a_piece_over_the_quota_does_not_keep_the_grant(client: &Client<'_>) {
    let dir = client.volume_with_quota(14_000).await;
    let (ino, handle) = client.create_in(dir, "file").await;
    client.write(handle, 0, &[1; 8192]).await;
    client.write(handle, 1 << 20, &[2; 4096]).await;
    client.fs.release(handle).await;
    let take_space = async {
        let _commit = client.tap.hold(Stage::Request, is_commit).await;
        let volume = client.saved(ino).volume;
        client.take_away(Op::Reserve(Reserve { volume, bytes: 0, ahead: 0 })).await;
        // The mount does not know of this, so its journal must not know either.
        client.fs.session.journal.put(volume.0, &Reservation(volume));
        client.use_up_quota(dir, 8192).await;
    };
    assert_eq!(join!(take_space, client.fs.sync_all()).1, Err(Errno::Io));
    assert_eq!((client.saved(ino).stored, client.is_held(ino)), (4096, false));
    assert!(client.fs.files.find(ino).is_none_or(|file| !file.state().grant.is_held()));
}

/// The data is lost in the background, so no program knows.
async fn a_file_whose_data_was_lost_replaces_no_other_file(client: &Client<'_>) {
    let fs = &client.fs;
    let (_, good) = client.create_in(Ino::ROOT, "good").await;
    client.write(good, 0, b"old").await;
    fs.fsync(good).await.unwrap();
    let (ino, handle) = client.create_in(Ino::ROOT, "new").await;
    client.write(handle, 0, b"new").await;
    fs.release(handle).await;
    let file = fs.files.get(ino);
    client.refuse_commits(TOO_OFTEN).await;
    file.when(|state| state.losses.since(0).err()).await;
    let replace = || fs.rename(Ino::ROOT, b"new", Ino::ROOT, b"good", RenameMode::Replace);
    assert_eq!(replace().await, Err(Errno::Io));
    fs.sync_all().await.expect("this sync loses nothing");
    fs.sync_and_report(|| true).await.expect_err("the earlier loss is reported");
    fs.sync_and_report(|| true).await.expect("it is reported once");
    assert_eq!(replace().await, Err(Errno::Io), "the data is still missing");

    client.truncate(ino, 0).await.unwrap();
    let handle = client.open(ino).await;
    client.write(handle, 0, b"new").await;
    fs.flush(handle, true).await.unwrap();
    assert_eq!(replace().await, Ok(()), "the file was written again");
}

async fn a_file_is_usable_after_its_last_commit_failed(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, &content(5000)).await;
    client.fs.release(handle).await;
    assert_eq!(join!(client.refuse_commits(TOO_OFTEN), client.fs.sync_all()).1, Err(Errno::Io));
    soon(async {
        let handle = client.open(ino).await;
        client.fs.flush(handle, false).await.expect_err("close reports the loss");
        client.fs.fsync(handle).await.expect_err("that close may have been a child's");
        client.write(handle, 0, b"again").await;
        client.fs.fsync(handle).await.unwrap();
        client.close(ino, handle).await;
    })
    .await;
}

async fn replayed_data_over_the_quota_is_parked(client: &Client<'_>) {
    let dir = client.volume_with_quota(4096).await;
    let (ino, handle) = client.create_in(dir, "file").await;
    client.write(handle, 0, b"accepted").await;
    client.evict_and(client.use_up_quota(dir, 4096)).await;
    assert_eq!(client.fs.fsync(handle).await, Err(Errno::OverQuota));
    assert_eq!(client.parked(ino), b"accepted");
}

async fn replayed_data_that_is_refused_too_often_is_parked(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, b"accepted").await;
    client.evict().await;
    client.fs.session.renew().await;
    assert_eq!(join!(client.refuse_commits(TOO_OFTEN), client.fs.fsync(handle)).1, Err(Errno::Io));
    assert_eq!(client.parked(ino), b"accepted");
}

/// Copies a file into `target` and removes the original, without saving either change. Returns the
/// original, and leaves the client's requests paused.
async fn move_unsaved(client: &Client<'_>, target: Ino) -> Ino {
    let (_, copy) = client.create_in(target, "copy").await;
    let dir = client.make_directory().await;
    let (original, handle) = client.create_in(dir, "original").await;
    client.write(handle, 0, b"content").await;
    client.close(original, handle).await;
    client.write(copy, 0, b"content").await;
    sleep(Duration::from_millis(1)).await;
    client.tap.is_paused.send_replace(true);
    assert_eq!(soon(client.fs.remove_deferred(dir, b"original", false)).await, Some(original));
    client.fs.forget(original);
    original
}

async fn a_replay_keeps_the_original_if_the_quota_refuses_its_copy(client: &Client<'_>) {
    let volume = client.volume_with_quota(4096).await;
    let original = move_unsaved(client, volume).await;
    client.evict_and(client.use_up_quota(volume, 4096)).await;
    assert_eq!(client.fs.sync_all().await, Err(Errno::Io));
    assert_eq!(client.stored(original).map(|attr| attr.nlink), Some(1));
}

/// Replays a move while the servers are paused for this long. Returns the original.
async fn replay_move_without_servers(client: &Client<'_>, seconds: u64) -> Ino {
    let original = move_unsaved(client, client.other().make_directory().await).await;
    let outage = async {
        client.evict().await;
        sleep(Duration::from_secs(seconds)).await;
    };
    Fault::new(Kind::Pause, &SERVERS).during(client.cluster, outage).await;
    original
}

async fn a_replayed_removal_waits_for_servers_that_return_late(client: &Client<'_>) {
    let original = replay_move_without_servers(client, 8).await;
    client.fs.session.when_reconnected().await;
    assert_eq!(client.fs.sync_all().await, Ok(()));
    assert!(client.stored(original).is_none_or(|attr| attr.nlink == 0));
}

async fn a_replay_keeps_the_original_while_its_copy_waits_for_servers(client: &Client<'_>) {
    let original = replay_move_without_servers(client, 65).await;
    assert_eq!(client.stored(original).map(|attr| attr.nlink), Some(1));
    assert_eq!(client.fs.sync_and_report(|| true).await, Err(Errno::Io));
    client.fs.sync_all().await.unwrap();
}

async fn a_batch_with_attributes_may_be_longer_than_a_chain(client: &Client<'_>) {
    let (mut files, mut stripes) = (Vec::new(), Vec::new());
    for seq in 101..=103 {
        let (ino, handle) = client.create().await;
        stripes.push(client.place(ino, handle, seq).await);
        client.set_mode(ino, 0o600).await.unwrap();
        assert_eq!(client.saved(ino).mode, 0o644, "the mode waits for the commit");
        files.push(ino);
    }
    client.commit(stripes).await;
    for ino in files {
        assert_eq!((client.saved(ino).size, client.saved(ino).mode), (4096, 0o600));
    }
}
