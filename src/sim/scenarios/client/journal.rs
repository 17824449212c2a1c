//! Scenarios in which the journal could differ from the live state. Every story ends with an audit.

use std::collections::BTreeSet;
use std::pin::pin;

use super::harness::{Client, content, until};
use super::locks::posix;
use super::tap::{Stage, is_commit, ops};
use okapifs_client::journal::Table;
use okapifs_client::journal::audit::Audit;
use okapifs_client::losses::Loss;
use okapifs_protocol::types::LockMode::Exclusive;
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::{Op, XattrMode};
use okapifs_runtime::sim::{marks, world};

stories! { the_journal_matches_the_mount:
    an_idle_mount_is_audited,
    forgotten_rows_are_noticed,
    replayed_data_is_recorded_under_its_new_grant,
    a_write_does_not_bring_saved_attributes_back,
}

async fn an_idle_mount_is_audited(client: &Client<'_>) {
    let audits = || world::get().marks.count(marks::AUDITED, "mount-1");
    let (before, mount) = (audits(), client.cluster.mount(1));
    mount.thread().request(|fs| async move { fs.sync_all().await }).await.unwrap();
    assert_eq!(audits(), before + 1);
}

async fn forgotten_rows_are_noticed(client: &Client<'_>) {
    // The first client would fail the audit at the end of the story.
    let client = client.successor().await;
    let (ino, handle) = client.create().await;
    client.try_lock(handle, posix(1, Exclusive)).await.unwrap();
    client.fs.refers(ino);
    client.fs.session.losses().record(Loss::File(ino));
    client.write(handle, 0, &content(5000)).await;
    let differences = || Audit::of(&client.fs).unwrap().differences;
    assert_eq!(differences(), [""; 0]);

    // A changed byte is noticed, not only a missing row.
    let now = client.fs.session.monotonic();
    client.fs.files.get(ino).change().buffer.write(4500, b"unrecorded", now);
    assert!(matches!(&differences()[..], [only] if only.starts_with("Data,")));

    use Table::{DirtyFiles, Files, Handles, Locks, Losses, Root, Slots};
    for table in [DirtyFiles, Files, Handles, Locks, Losses, Root, Slots] {
        let before = BTreeSet::from_iter(differences());
        client.fs.journal().update(|rows| rows.remove_groups(table, 0..=u64::MAX));
        let new = differences().into_iter().find(|difference| !before.contains(difference));
        assert!(new.is_some_and(|new| new.starts_with(&format!("{table:?},"))), "{table:?}");
    }
}

/// Otherwise the next process would release the grant, and another mount could overtake the data.
async fn replayed_data_is_recorded_under_its_new_grant(client: &Client<'_>) {
    let (_, handle) = client.create().await;
    client.write(handle, 0, b"unsaved").await;
    let commit = client.tap.hold(Stage::Request, is_commit);
    client.evict().await;
    client.fs.session.renew().await;
    let _commit = commit.await;
    let unsaved = client.fs.journal().unsaved_data();
    assert_eq!(unsaved[0].2.held_by, Some(client.fs.session_id()));
}

/// Otherwise the next process would set them again, and could undo a later chmod.
async fn a_write_does_not_bring_saved_attributes_back(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.write(handle, 0, b"first").await;
    client.set_mode(ino, 0o666).await.unwrap();
    let are_recorded = || client.fs.journal().unsaved_data()[0].2.attrs.is_some();
    assert!(are_recorded());

    // This call saves the mode first. The journal gets the reply while the call is not polled.
    let mut setting = pin!(client.fs.setxattr(ino, b"user.a", b"", XattrMode::Set, false));
    let saves_attrs = |request: &Request| ops(request).any(|op| matches!(op, Op::SetHeld(_)));
    tokio::select! {
        _ = client.tap.hold(Stage::Reply, saves_attrs) => {}
        _ = &mut setting => panic!("the mode was not saved first"),
    }
    until(|| !are_recorded()).await;
    client.write(handle, 5, b"second").await;
    setting.await.unwrap();
    assert!(!are_recorded());
}
