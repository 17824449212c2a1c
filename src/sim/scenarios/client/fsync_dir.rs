//! Scenarios of a directory's fsync beside a copy, and on a mount with `fsync_dir=names`.

use super::harness::{Client, SERVERS, calm_down, soon, waits};
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::mount_setup::MountSetup;
use crate::run::scenario;
use crate::setup;
use okapifs_protocol::types::Errno;
use okapifs_protocol::wire::mutations::RenameMode;

#[test]
fn with_fsync_dir_names_a_directory_saves_only_names() {
    scenario(Shape { mounts: 1, ..Shape::SMALL }, async |cluster| {
        let options = vec!["fsync_dir=names".to_owned()];
        setup::apply(cluster, &[MountSetup { options, ..MountSetup::default() }]).await.unwrap();
        calm_down(cluster).await;
        Box::pin(Client::with_policy_of(cluster, "mount-1", "loser", a_lost_name_is_reported))
            .await;
        Box::pin(Client::with_policy_of(cluster, "mount-1", "saver", a_save_waits_for_no_copy))
            .await;
    });
}

#[test]
fn a_directory_waits_for_a_copy_only_once_it_is_closed() {
    scenario(Shape { mounts: 1, ..Shape::SMALL }, async |cluster| {
        calm_down(cluster).await;
        Box::pin(Client::with_policy_of(cluster, "mount-1", "copier", a_running_copy_is_skipped))
            .await;
    });
}

async fn a_running_copy_is_skipped(client: &Client<'_>) {
    let ((copy, copying), dir) = (client.synced(b"").await, client.make_directory().await);
    let append = async |mib: u64| client.write(copying, mib << 20, &vec![7; 1 << 20]).await;
    for mib in 0..5 {
        append(mib).await;
    }
    let (small, handle) = client.create_in(dir, "small").await;
    client.write(handle, 0, b"unclosed").await;
    soon(client.fs.sync_directory(dir)).await.unwrap();
    assert_eq!(client.saved(small).size, 8);
    client.fs.sync_all().await.unwrap();
    let outage = async {
        append(5).await;
        soon(client.fs.sync_directory(dir)).await.unwrap();
        client.fs.flush(copying, false).await.unwrap();
        waits(client.fs.sync_directory(dir)).await;
    };
    Fault::new(Kind::Pause, &SERVERS).during(client.cluster, outage).await;
    client.fs.sync_directory(dir).await.unwrap();
    assert_eq!(client.saved(copy).size, 6 << 20);
}

async fn a_lost_name_is_reported(client: &Client<'_>) {
    let (dir, other) = (client.make_directory().await, client.other());
    client.tap.is_paused.send_replace(true);
    client.make_deferred(dir, "lock").await;
    client.evict_and(other.create_in(dir, "lock")).await;
    assert_eq!(client.fs.sync_directory(dir).await, Err(Errno::Io));
    assert_eq!(client.fs.sync_directory(dir).await, Ok(()));
    // Commands such as `restore` make this call, which must leave the loss to `okapifs sync`.
    assert_eq!(client.fs.sync_all().await, Ok(()));
    assert_eq!(client.fs.sync_and_report(|| true).await, Err(Errno::Io));
}

async fn a_save_waits_for_no_copy(client: &Client<'_>) {
    let (copy, copying) = client.synced(b"begun").await;
    let dir = client.make_directory().await;
    for name in ["document", "temporary"] {
        let (_, handle) = client.create_in(dir, name).await;
        client.write(handle, 0, name.as_bytes()).await;
        client.fs.fsync(handle).await.unwrap();
        client.fs.release(handle).await;
    }
    let outage = async {
        client.write(copying, 1 << 20, b"ended").await;
        let rename = client.fs.rename(dir, b"temporary", dir, b"document", RenameMode::Replace);
        soon(rename).await.unwrap();
        let deferred = client.make_deferred(client.make_directory().await, "name").await;
        soon(client.fs.sync_directory(dir)).await.unwrap();
        assert!(client.stored(deferred).is_some(), "a deferred operation is not saved");
        waits(client.fs.sync_all()).await;
        assert_eq!(client.saved(copy).size, 5);
    };
    Fault::new(Kind::Pause, &SERVERS).during(client.cluster, outage).await;
    client.fs.sync_all().await.unwrap();
    assert_eq!(client.saved(copy).size, (1 << 20) + 5);
}
