//! Scenarios of dirty attributes, which are sent with a file's first commit.

use std::time::Duration;

use tokio::join;
use tokio::time::sleep;

use super::harness::{Client, until};
use super::tap::{Stage, is_commit, ops};
use okapifs_client::fs::{Changed, Handle, SetAttr};
use okapifs_protocol::types::gates::{READ, User};
use okapifs_protocol::types::{Attr, Errno, Ino, Timestamp};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::{Op, RenameMode};
use okapifs_protocol::wire::queries::Query;

const LONG_AGO: Timestamp = Timestamp { seconds: 1000, nanos: 7 };
/// The mode, the owner and the mtime that [`unpack`] sets.
const UNPACKED: (u16, u32, Timestamp) = (0o400, 7, LONG_AGO);

stories! { dirty_attributes_reach_the_monitors_in_order:
    attributes_survive_any_outcome_of_the_first_commit,
    a_replay_keeps_the_owner_that_another_mount_has_set,
    a_replay_widens_no_mode_and_gives_no_file_away,
    fsync_or_the_release_saves_the_attributes_of_lost_data,
    an_mtime_that_is_set_during_a_replay_stays,
    attributes_survive_the_truncation_of_their_data,
    attributes_overtake_no_later_change,
    a_late_rename_reply_does_not_restore_old_attributes,
    a_late_reply_does_not_hide_a_later_chmod,
    attributes_of_committed_content_are_saved_at_once,
    special_mode_bits_are_saved_at_once,
    a_chmod_during_the_first_commit_is_saved,
    a_chmod_that_keeps_a_new_files_mode_is_sent_later,
    the_holder_looks_up_a_committed_file_without_asking,
    a_lookup_finds_the_file_that_replaced_the_one_in_its_outdated_reply,
}

stories! { a_replayed_write_respects_later_times:
    a_replayed_write_keeps_the_mtime_that_another_mount_has_set,
    a_replayed_write_sets_the_mtime_after_another_mounts_chmod,
}

stories! { dirty_attributes_guard_old_versions:
    a_chmod_that_is_not_sent_yet_locks_a_user_out,
}

async fn a_chmod_that_is_not_sent_yet_locks_a_user_out(client: &Client<'_>) {
    let (ino, handle) = client.create_in(Ino::ROOT, "file").await;
    let snapshot = admin::Request::CreateSnapshot { directory: Ino::ROOT, name: "old".to_owned() };
    client.cluster.admin.change(snapshot).await.unwrap();
    let mut old = Ino::ROOT;
    for name in [".snapshot", "old", "file"] {
        old = client.fs.lookup(old, name.as_bytes()).await.unwrap().ino;
    }
    client.write(handle, 0, b"secret").await;
    client.fs.setattr(ino, chmod(0o600)).await.unwrap();
    assert_eq!(client.saved(ino).mode, 0o644);
    let user = User { uid: 1000, groups: Some(Vec::new()) };
    assert!(!client.fs.gates(old).await.unwrap().iter().any(|gates| gates.admit(&user, READ)));
}

/// Creates a file as tar does.
async fn unpack(client: &Client<'_>) -> (Ino, Handle) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, b"secret").await;
    let first = SetAttr { mtime: Some(LONG_AGO), uid: Some(7), ..SetAttr::default() };
    client.fs.setattr(ino, first).await.unwrap();
    assert_eq!(fields(&client.fs.setattr(ino, chmod(0o400)).await.unwrap()), UNPACKED);
    (ino, handle)
}

fn chmod(mode: u16) -> SetAttr {
    SetAttr { mode: Some(mode), ..SetAttr::default() }
}

fn fields(attr: &Attr) -> (u16, u32, Timestamp) {
    (attr.mode, attr.uid, attr.mtime)
}

async fn attributes_survive_any_outcome_of_the_first_commit(client: &Client<'_>) {
    let cases = [(false, 0, false), (true, 0, false), (false, 1, false), (false, 0, true)];
    for (is_evicted, refusals, loses_reply) in cases.into_iter().chain([(false, 1, true)]) {
        let (ino, handle) = unpack(client).await;
        assert_ne!(client.saved(ino).mode, 0o400, "chmod has not waited for the monitors");
        if is_evicted {
            client.evict().await;
        }
        let evict = async {
            if loses_reply {
                client.evict_at(Stage::Reply, is_commit).await;
            }
        };
        join!(client.refuse_commits(refusals), evict, client.fs.fsync(handle)).2.unwrap();
        assert_eq!(fields(&client.saved(ino)), UNPACKED);
        assert_eq!(fields(&client.fs.getattr(ino).await.unwrap()), UNPACKED);
        client.close(ino, handle).await;
    }
}

async fn a_replay_keeps_the_owner_that_another_mount_has_set(client: &Client<'_>) {
    for keeps_owner in [false, true] {
        let (ino, handle) = unpack(client).await;
        let owner = if keeps_owner { client.saved(ino).uid } else { 8 };
        let chown = SetAttr { uid: Some(owner), ..SetAttr::default() };
        client.evict_and(client.other().fs.setattr(ino, chown)).await;
        assert_eq!(client.fs.fsync(handle).await, Err(Errno::Io), "our owner is lost");
        assert_eq!(fields(&client.saved(ino)), (0o400, owner, LONG_AGO));
    }
}

/// Replays a write after another mount has made `change`. Returns the time of the write, and the
/// mtime that the monitors have in the end.
async fn mtimes_of_replay(client: &Client<'_>, change: SetAttr) -> (Timestamp, Timestamp) {
    let (ino, handle) = client.synced(b"old").await;
    client.write(handle, 0, b"new").await;
    let written = client.fs.getattr(ino).await.unwrap().mtime;
    assert_ne!(written, client.saved(ino).mtime);
    client.evict_and(client.other().fs.setattr(ino, change)).await;
    client.fs.fsync(handle).await.unwrap();
    client.other().check(ino, b"new").await;
    let saved = client.saved(ino).mtime;
    assert_eq!(client.fs.getattr(ino).await.unwrap().mtime, saved);
    (written, saved)
}

async fn a_replayed_write_keeps_the_mtime_that_another_mount_has_set(client: &Client<'_>) {
    let utimes = SetAttr { mtime: Some(LONG_AGO), ..SetAttr::default() };
    assert_eq!(mtimes_of_replay(client, utimes).await.1, LONG_AGO);
}

async fn a_replayed_write_sets_the_mtime_after_another_mounts_chmod(client: &Client<'_>) {
    let (written, saved) = mtimes_of_replay(client, chmod(0o600)).await;
    assert_eq!(saved, written);
}

async fn a_replay_widens_no_mode_and_gives_no_file_away(client: &Client<'_>) {
    for mode in [0o644, 0o4755] {
        let (ino, handle) = unpack(client).await;
        let owner = client.saved(ino).uid;
        client.fs.setattr(ino, chmod(0o666)).await.unwrap();
        client.evict_and(client.other().fs.setattr(ino, chmod(mode))).await;
        assert_eq!(client.fs.fsync(handle).await, Err(Errno::Io), "our mode is lost");
        let saved = client.saved(ino);
        assert_eq!((saved.mode, saved.uid), (mode, owner));
    }
}

async fn fsync_or_the_release_saves_the_attributes_of_lost_data(client: &Client<'_>) {
    for is_synced in [true, false] {
        let (ino, handle) = unpack(client).await;
        let file = client.fs.files.get(ino);
        client.fs.flusher.discard(&file, &mut file.change());
        match is_synced {
            true => client.fs.fsync(handle).await.unwrap(),
            false => client.close(ino, handle).await,
        }
        assert_eq!(fields(&client.saved(ino)), UNPACKED);
    }
}

async fn an_mtime_that_is_set_during_a_replay_stays(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, b"content").await;
    client.evict().await;
    client.fs.session.renew().await;
    client.fs.setattr(ino, SetAttr { mtime: Some(LONG_AGO), ..SetAttr::default() }).await.unwrap();
    client.fs.fsync(handle).await.unwrap();
    assert_eq!(client.saved(ino).mtime, LONG_AGO);
}

async fn attributes_survive_the_truncation_of_their_data(client: &Client<'_>) {
    let (ino, _) = unpack(client).await;
    client.truncate(ino, 0).await.unwrap();
    let saved = client.saved(ino);
    assert!(saved.mode == 0o400 && saved.mtime > LONG_AGO, "{saved:?}");
}

async fn attributes_overtake_no_later_change(client: &Client<'_>) {
    let (ino, handle) = unpack(client).await;
    client.write(handle, 0, b"later").await;
    client.fs.setattr(ino, chmod(0o4755)).await.unwrap();
    client.fs.fsync(handle).await.unwrap();
    let saved = client.saved(ino);
    assert!((saved.mode, saved.uid) == (0o4755, 7) && saved.mtime > LONG_AGO, "{saved:?}");
}

async fn a_late_rename_reply_does_not_restore_old_attributes(client: &Client<'_>) {
    let (ino, handle) = unpack(client).await;
    let reply = client.saved(ino);
    client.fs.fsync(handle).await.unwrap();
    client.fs.told(client.fs.session_id(), &reply, Changed::Names);
    assert_eq!(fields(&client.fs.getattr(ino).await.unwrap()), UNPACKED);
}

async fn a_late_reply_does_not_hide_a_later_chmod(client: &Client<'_>) {
    for first in [chmod(0o600), SetAttr { size: Some(1), ..SetAttr::default() }] {
        let (ino, _) = client.synced(b"content").await;
        let reply = client.tap.hold(Stage::Reply, |call| {
            ops(call).any(|op| matches!(op, Op::SetAttr { .. } | Op::Truncate { .. }))
        });
        let second = async {
            let _reply = reply.await;
            client.fs.setattr(ino, chmod(0o400)).await
        };
        tokio::try_join!(client.fs.setattr(ino, first), second).unwrap();
        assert_eq!(client.fs.getattr(ino).await.unwrap().mode, 0o400);
    }
}

async fn attributes_of_committed_content_are_saved_at_once(client: &Client<'_>) {
    let (ino, handle) = unpack(client).await;
    client.fs.fsync(handle).await.unwrap();
    client.write(handle, 6, b"more").await;
    client.fs.setattr(ino, chmod(0o200)).await.unwrap();
    assert_eq!(client.saved(ino).mode, 0o200);
}

/// A replay could give setuid to a file whose owner another mount has changed.
async fn special_mode_bits_are_saved_at_once(client: &Client<'_>) {
    for mode in [0o4755, 0o2755, 0o1755] {
        let (ino, _) = unpack(client).await;
        client.set_mode(ino, mode).await.unwrap();
        assert_eq!(client.saved(ino).mode, mode);
    }
}

/// The commit's reply marks all dirty attributes as saved.
async fn a_chmod_during_the_first_commit_is_saved(client: &Client<'_>) {
    let (ino, handle) = unpack(client).await;
    let reply = client.tap.hold(Stage::Reply, is_commit);
    let change = async {
        let reply = reply.await;
        let deliver = async move {
            sleep(Duration::from_millis(100)).await;
            drop(reply);
        };
        join!(client.set_mode(ino, 0o200), deliver).0
    };
    assert_eq!(join!(change, client.fs.fsync(handle)), (Ok(()), Ok(())));
    client.close(ino, handle).await;
    assert_eq!(client.saved(ino).mode, 0o200);
}

async fn a_chmod_that_keeps_a_new_files_mode_is_sent_later(client: &Client<'_>) {
    let (ino, _) = client.create().await;
    let created = client.saved(ino);
    let same = client.fs.setattr(ino, chmod(created.mode)).await.unwrap();
    assert!(same.ctime > created.ctime && client.saved(ino) == created);
    assert!(client.other().fs.getattr(ino).await.unwrap().ctime >= same.ctime);

    let (ino, _) = client.create().await;
    client.fs.setattr(ino, chmod(0o600)).await.unwrap();
    assert_eq!(client.saved(ino).mode, 0o600, "no commit is due that could carry a new mode");
}

async fn the_holder_looks_up_a_committed_file_without_asking(client: &Client<'_>) {
    client.fs.getattr(Ino::ROOT).await.unwrap();
    let (_, handle) = client.create_in(Ino::ROOT, "held").await;
    client.write(handle, 0, b"content").await;
    client.fs.fsync(handle).await.unwrap();
    let queries = || {
        client
            .tap
            .count(|request| matches!(request, Request::Query { .. } | Request::Glimpse { .. }))
    };
    let before = queries();
    assert_eq!(client.fs.lookup(Ino::ROOT, b"held").await.unwrap().size, 7);
    assert_eq!(queries(), before);
}

/// The session ends during the lookup, so the mount asks for the file's attributes again.
async fn a_lookup_finds_the_file_that_replaced_the_one_in_its_outdated_reply(client: &Client<'_>) {
    let (other, dir, session) = (client.other(), Ino::ROOT, client.fs.session_id());
    let (old, new) = (other.create_in(dir, "old").await, other.create_in(dir, "new").await);
    join!(other.close(old.0, old.1), other.close(new.0, new.1));
    let reply = client.tap.hold(Stage::Reply, |call| {
        matches!(call, Request::Glimpse { queries, .. } if matches!(queries[..], [Query::Lookup { .. }]))
    });
    let replace = async {
        let _reply = reply.await;
        client.evict().await;
        other.fs.rename(dir, b"new", dir, b"old", RenameMode::Replace).await.unwrap();
        other.fs.forget(old.0);
        until(|| client.fs.session_id() != session).await;
        while client.fs.getattr(old.0).await.is_ok() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    let (found, ()) = join!(client.fs.lookup(dir, b"old"), replace);
    assert_eq!(found.map(|attr| attr.ino), Ok(new.0));
}
