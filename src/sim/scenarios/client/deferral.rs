//! Scenarios of the limits on deferred operations: synchronous callers, quotas and mapped IDs.

use std::time::Duration;

use tokio::join;
use tokio::time::sleep;

use super::harness::{Client, calm_down, soon, until};
use crate::cluster::Shape;
use crate::mount_setup::{MAPPED, MountSetup};
use crate::programs::{ROOT, new_inode};
use crate::run::scenario;
use crate::setup;
use okapifs_client::fs::{Requester, SetAttr};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::acl::{Acl, DEFAULT_ACL};
use okapifs_protocol::types::{Errno, FileKind, Limit, NOBODY, VolumeChanges, VolumeId};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::mutations::{RenameMode, XattrMode};

stories! { some_operations_are_never_deferred:
    the_nfs_server_defers_nothing,
    noreplace_is_synchronous_in_an_existing_directory,
    a_file_quota_that_is_set_during_an_untar_holds,
    a_removed_file_frees_its_quota_at_once,
    a_replay_without_the_default_acl_keeps_a_file_private,
}

async fn the_nfs_server_defers_nothing(client: &Client<'_>) {
    let dir = client.make_directory().await;
    client.make_deferred(dir, "local").await;
    let calls = async {
        let (ino, handle) = client.create_in(dir, "file").await;
        assert!(client.stored(ino).is_some());
        client.write(handle, 0, b"dirty").await;
        client.set_mode(ino, 0o600).await.unwrap();
        assert_eq!(client.saved(ino).mode, 0o600);
        client.fs.rename(dir, b"file", dir, b"new", RenameMode::Replace).await.unwrap();
        assert_eq!(client.fs.session.deferred.lock().unsaved(), 0);
        assert_eq!(client.fs.remove_deferred(dir, b"local", false).await, None);
    };
    Requester { thread: 7, is_nfs_server: true, ..Requester::default() }.run(calls).await;
}

async fn noreplace_is_synchronous_in_an_existing_directory(client: &Client<'_>) {
    let dir = client.make_directory().await;
    client.make_deferred(dir, "a").await;
    let is_deferred = async |name: u8, mode| {
        assert_eq!(client.fs.lookup(dir, &[name + 1]).await, Err(Errno::NotFound));
        client.fs.rename(dir, &[name], dir, &[name + 1], mode).await.unwrap();
        client.fs.session.deferred.lock().unsaved() > 0
    };
    assert!(is_deferred(b'a', RenameMode::NoReplace).await);
    until(|| !client.is_held(dir)).await;
    for name in b'b'..b'h' {
        is_deferred(name, RenameMode::Replace).await;
    }
    assert!(is_deferred(b'h', RenameMode::Replace).await);
    assert!(!is_deferred(b'i', RenameMode::NoReplace).await);
}

async fn a_removed_file_frees_its_quota_at_once(client: &Client<'_>) {
    let dir = client.volume_with_file_quota(2).await;
    for _ in 0..3 {
        client.fs.release(client.create_in(dir, "file").await.1).await;
        client.fs.unlink(dir, b"file").await.unwrap();
    }
}

async fn a_replay_without_the_default_acl_keeps_a_file_private(client: &Client<'_>) {
    let (dir, acl) = (client.make_directory().await, Acl::of_mode(0o700).to_bytes());
    assert_eq!(client.fs.removexattr(dir, DEFAULT_ACL).await, Ok(()), "as on a local disk");
    client.fs.setxattr(dir, DEFAULT_ACL, &acl, XattrMode::Set, false).await.unwrap();
    client.fs.getattr(dir).await.unwrap();
    client.fs.getxattr(dir, DEFAULT_ACL).await.unwrap();
    client.tap.is_paused.send_replace(true);
    let ino = client.make_deferred(dir, "file").await;
    let other = client.other();
    client.evict_and(async { other.fs.removexattr(dir, DEFAULT_ACL).await.unwrap() }).await;
    client.fs.sync_all().await.unwrap();
    assert_eq!(client.saved(ino).mode & 0o077, 0);
}

async fn a_file_quota_that_is_set_during_an_untar_holds(client: &Client<'_>) {
    const QUOTA: u64 = 200;
    let directory = client.volume(VolumeChanges::default()).await;
    let usage = || client.cluster.newest(|state| query::usage(state, VolumeId::of(directory)));
    let untar = async {
        // The mount keeps getting new delegations, for trees that are four directories deep.
        let mut dir = directory;
        for number in 0..2 * QUOTA {
            dir = if number % 20 == 0 { directory } else { dir };
            let kind = if number % 5 == 0 { FileKind::Directory } else { FileKind::Regular };
            let made =
                client.fs.make(ROOT, dir, number.to_string().as_bytes(), new_inode(kind)).await?;
            dir = if kind == FileKind::Directory { made.ino } else { dir };
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    };
    let limit = async {
        until(|| usage().unwrap().inodes > 10).await;
        let changes =
            VolumeChanges { files_max: Some(Limit::AtMost(QUOTA)), ..VolumeChanges::default() };
        soon(client.administer(Request::SetVolume { directory, changes })).await;
        assert!(usage().unwrap().inodes < QUOTA, "the command has waited for the untar");
    };
    assert_eq!(join!(untar, limit).0, Err(Errno::OverQuota));
    client.fs.sync_all().await.unwrap();
    assert_eq!(usage().unwrap().inodes, QUOTA);
}

#[test]
fn a_replay_squashes_root_and_maps_ids_once() {
    scenario(Shape { mounts: 1, ..Shape::SMALL }, async |cluster| {
        let mapped = MountSetup { maps_ids: true, squashes_root: true, ..MountSetup::default() };
        setup::apply(cluster, &[mapped]).await.unwrap();
        calm_down(cluster).await;
        Client::with_policy_of(cluster, "mount-1", "squashed", async |client| {
            let dir = client.make_directory().await;
            client.tap.is_paused.send_replace(true);
            let ino = client.make_deferred(dir, "file").await;
            for (uid, gid) in [(MAPPED.local, ROOT.gid), (ROOT.uid, MAPPED.local)] {
                let chown = SetAttr { uid: Some(uid), gid: Some(gid), ..SetAttr::default() };
                soon(client.fs.setattr(ino, chown)).await.unwrap();
            }
            let shown = async || client.fs.getattr(ino).await.map(|attr| (attr.uid, attr.gid));
            assert_eq!(shown().await, Ok((NOBODY, MAPPED.local)));
            client.evict().await;
            client.fs.sync_all().await.unwrap();
            assert_eq!((client.saved(ino).uid, client.saved(ino).gid), (NOBODY, MAPPED.cluster));
            assert_eq!(shown().await, Ok((NOBODY, MAPPED.local)));
        })
        .await;
    });
}
