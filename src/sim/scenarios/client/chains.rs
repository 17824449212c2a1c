//! Scenarios of dependent mutations that share one request.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::join;
use tokio::time::timeout;

use super::harness::{Client, calm_down, soon};
use super::tap::{Stage, is_chain};
use crate::cluster::Shape;
use crate::mount_setup::MountSetup;
use crate::programs::{ROOT, new_inode};
use crate::run::scenario;
use crate::setup;
use okapifs_client::Fs;
use okapifs_client::fs::{Prepare, SetAttr};
use okapifs_protocol::types::{Errno, FileKind, Ino};
use okapifs_protocol::wire::metadata::Response;
use okapifs_protocol::wire::mutations::{AttrChanges, Op, RenameMode};

stories! { a_chain_applies_each_link_at_most_once:
    two_mounts_change_each_others_delegated_directories,
    a_duplicate_applies_no_link_that_was_not_tried,
    setuid_is_cleared_before_a_truncation,
    an_eviction_neither_loses_nor_repeats_a_truncation,
}

async fn two_mounts_change_each_others_delegated_directories(client: &Client<'_>) {
    let other = &client.other();
    for renames in [true, false] {
        let (ours, theirs) = join!(client.make_directory(), other.make_directory());
        let cross = async |mount: &Client<'_>, own, foreign| {
            mount.make_deferred(own, "own").await;
            match renames {
                true => mount.fs.rename(own, b"own", foreign, b"new", RenameMode::Replace).await,
                false => mount.set_mode(foreign, 0o700).await,
            }
        };
        let both = async { join!(cross(client, ours, theirs), cross(other, theirs, ours)) };
        assert_eq!(timeout(Duration::from_millis(200), both).await, Ok((Ok(()), Ok(()))));
    }
}

async fn a_duplicate_applies_no_link_that_was_not_tried(client: &Client<'_>) {
    let (foreign, own) = (client.other().make_directory().await, client.make_directory().await);
    client.make_deferred(own, "own").await;
    let held = client.tap.hold(Stage::Reply, is_chain);
    let duplicate = async {
        let held = held.await;
        // This recalls the other mount's delegation and lease, so the link could be applied now.
        client.set_mode_at_once(foreign, 0o711).await;
        let response = client.tap.link().call(&held.request).await.in_full();
        let Response::CommonMutated(replies, ..) = response else { panic!("{response:?}") };
        assert!(matches!(replies[..], [Ok(_), Err(Errno::NotTried)]), "{replies:?}");
        assert_eq!(client.stored(foreign).unwrap().mode, 0o711);
    };
    soon(async { join!(duplicate, client.set_mode(foreign, 0o700)) }).await.1.unwrap();
    assert_eq!(client.stored(foreign).unwrap().mode, 0o700);
}

impl Client<'_> {
    /// Sends a chmod that does not wait for the deferred operations.
    async fn set_mode_at_once(&self, ino: Ino, mode: u16) {
        let changes = AttrChanges { mode: Some(mode), ..AttrChanges::default() };
        let ops = vec![Op::SetAttr { ino, changes }];
        self.fs.session.mutate_for_replay(self.fs.session_id(), ops).await.remove(0).unwrap();
    }
}

/// Clears setuid as the FUSE adapter does, and checks that the file still has its content.
struct ClearSetuid<'a>(&'a Fs, Ino);

impl Prepare for ClearSetuid<'_> {
    fn run(&self) -> BoxFuture<'_, Result<(), Errno>> {
        let cleared = self.0.setattr(self.1, SetAttr { mode: Some(0o755), ..SetAttr::default() });
        cleared.map(|cleared| cleared.map(|attr| assert_ne!(attr.size, 0))).boxed()
    }
}

async fn setuid_is_cleared_before_a_truncation(client: &Client<'_>) {
    let ino = client.closed(b"program").await;
    client.other().set_mode(ino, 0o4755).await.unwrap();
    let truncation = SetAttr { size: Some(0), ..SetAttr::default() };
    client.fs.setattr_after(Some(&ClearSetuid(&client.fs, ino)), ino, truncation).await.unwrap();
    assert_eq!((client.saved(ino).mode, client.saved(ino).size), (0o755, 0));
    assert_eq!(client.tap.count(is_chain), 1);
}

async fn an_eviction_neither_loses_nor_repeats_a_truncation(client: &Client<'_>) {
    for (stage, size) in [(Stage::Request, 0), (Stage::Reply, 3)] {
        let (ino, other) = (client.closed(b"old content").await, client.other());
        let held = client.tap.hold(stage, is_chain);
        let write = async {
            let handle = other.open(ino).await;
            other.write(handle, 0, b"new").await;
            other.close(ino, handle).await;
        };
        let evict = async {
            let held = held.await;
            client.evict_and(write).await;
            held.lose();
        };
        soon(async { join!(evict, client.truncate(ino, 0)) }).await.1.unwrap();
        assert_eq!(
            (client.saved(ino).size, client.fs.getattr(ino).await.unwrap().size),
            (size, size)
        );
    }
}

/// The first link creates the file, so the leader cannot tell from the second where it is.
#[test]
fn a_chain_changes_no_new_file_outside_the_subtree() {
    scenario(Shape::SMALL, async |cluster| {
        let restricted = MountSetup { has_subtree: true, ..MountSetup::default() };
        let home = setup::apply(cluster, &[MountSetup::default(), restricted]).await.unwrap();
        calm_down(cluster).await;
        Client::with_policy_of(cluster, "mount-2", "restricted", async |client| {
            let (other, directory) = (client.other(), || new_inode(FileKind::Directory));
            let outer = other.fs.make(ROOT, home, b"outer", directory()).await.unwrap().ino;
            let inner = client.fs.make(ROOT, outer, b"inner", directory()).await.unwrap().ino;
            let ino = client.make_deferred(inner, "file").await;
            let chain = client.tap.hold(Stage::Request, is_chain);
            let move_out = async {
                let _chain = chain.await;
                other.fs.rename(home, b"outer", Ino::ROOT, b"outer", RenameMode::Replace).await
            };
            let both = soon(async { join!(move_out, client.set_mode(ino, 0o4755)) }).await;
            assert_eq!(both, (Ok(()), Err(Errno::AccessDenied)));
            assert_eq!(client.saved(ino).mode, 0o755);
        })
        .await;
    });
}
