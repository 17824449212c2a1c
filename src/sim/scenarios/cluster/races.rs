//! Calls and background work that race. Random plans have found these bugs.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::wait_until_all_vote;
use crate::checks::check_leaks;
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_client::fs::SetAttr;
use okapifs_config::find;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{Incarnation, Ino};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::{decode, encode, metadata};
use okapifs_runtime::net::rpc::Connection;
use okapifs_runtime::sim::{marks, world};

/// The grant for the write brings attributes from before the chmod, and its reply may be handled
/// after that of the chmod.
#[test]
fn a_chmod_is_not_hidden_by_a_write_that_takes_the_grant() {
    scenario(Shape::SMALL, async |cluster| {
        let (racing, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        racing.write_synced("file", b"old").await.unwrap();
        let (ino, file) =
            (racing.stat("file").await.unwrap().ino, racing.open("file").await.unwrap());
        for mode in 0o600..0o700 {
            assert_eq!(other.stat("file").await.unwrap().size, 3, "it takes the grant away");
            let changes = SetAttr { mode: Some(mode), ..SetAttr::default() };
            let chmod = racing.call(move |fs| async move { fs.setattr(ino, changes).await });
            tokio::try_join!(racing.write_at(file, 0, b"new"), chmod).unwrap();
            assert_eq!(racing.stat("file").await.unwrap().mode, mode);
        }
    });
}

#[test]
fn fsync_waits_for_another_mounts_writes_while_a_write_waits_for_the_grant() {
    scenario(Shape::SMALL, async |cluster| {
        let (holder, racing) = (Files::on(cluster, 1), Files::on(cluster, 2));
        holder.write_synced("file", b"old").await.unwrap();
        let (file, held) = (racing.open("file").await.unwrap(), holder.open("file").await.unwrap());
        holder.write_at(held, 0, b"new").await.unwrap();
        let fsync = async {
            sleep(Duration::from_millis(100)).await;
            timeout(Duration::from_secs(2), racing.fsync(file)).await
        };
        let cut = Fault::new(Kind::Cut, &["mount-1"]);
        let (synced, written) =
            tokio::join!(cut.during(cluster, fsync), racing.write_at(file, 3, b"er"));
        assert!(synced.is_err(), "fsync has returned although the first write was not durable");
        written.unwrap();
        assert_eq!(racing.read_all(file).await.unwrap(), b"newer");
    });
}

/// The server has carried out the order to delete the shard by the time that it stores it.
#[test]
fn a_shard_that_is_rebuilt_after_its_file_was_removed_is_deleted() {
    scenario(Shape::SMALL, async |cluster| {
        let no_history = Request::SetHistory { directory: Ino::ROOT, days: 0 };
        cluster.admin.have_done(&no_history).await.unwrap();
        let (files, names) = (Files::on(cluster, 1), (0..12).map(|number| number.to_string()));
        for name in names.clone() {
            files.write_synced(&name, &[7; 300_000]).await.unwrap();
        }
        // This closes the range of stripe IDs, which the servers then list for the last time.
        files.0.call(|fs| async move { fs.shutdown().await }).await;
        cluster.host("mount-1").restart().await;
        sleep(Duration::from_secs(5)).await;
        Fault::new(Kind::Wipe, &["server-3"])
            .during(cluster, sleep(Duration::from_millis(10)))
            .await;
        world::get().marks.next("a shard is rebuilt").await;
        let remove = async {
            sleep(Duration::from_millis(100)).await;
            for name in names {
                Files::on(cluster, 2).unlink(&name).await.unwrap();
            }
            sleep(Duration::from_secs(4)).await;
        };
        Fault::new(Kind::CutOutgoing, &["server-1"])
            .from(&["server-3"])
            .during(cluster, remove)
            .await;
        sleep(Duration::from_secs(5)).await;
        check_leaks(cluster).await;
    });
}

/// The put is delayed in the network, so the mount stores the shard elsewhere and closes the range.
/// The leader dies before it can ask the server for that range, and the put arrives after the full
/// listing for the next leader.
#[test]
fn a_shard_that_arrives_after_the_listing_for_a_new_leader_is_deleted() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        files.write_synced("connects", &[7; 300_000]).await.unwrap();
        let write = async {
            sleep(Duration::from_millis(10)).await;
            files.write_synced("file", &[7; 20_000]).await.unwrap();
            files.0.call(|fs| async move { fs.shutdown().await }).await;
            cluster.host("mount-1").restart().await;
            cluster.host("monitor-1").restart().await;
        };
        let list = async {
            Fault::new(Kind::Cut, &["server-3"]).from(&["monitor-1"]).during(cluster, write).await;
            sleep(Duration::from_secs(5)).await;
        };
        Fault::new(Kind::CutOutgoing, &["mount-1"]).from(&["server-3"]).during(cluster, list).await;
        sleep(Duration::from_secs(30)).await;
        check_leaks(cluster).await;
    });
}

#[test]
fn a_deposed_leader_that_wakes_up_does_not_report_its_old_status() {
    scenario(Shape { monitors: 3, ..Shape::SMALL }, async |cluster| {
        wait_until_all_vote(cluster).await;
        let leader = world::get().marks.last(marks::LEADS).unwrap();
        let (credentials, any) =
            (find::credentials(&cluster.dir.client()).unwrap(), Incarnation(0));
        let (address, patience) = (cluster.host(&leader).address(), Duration::from_secs(60));
        let opened = Connection::open(&address, &credentials, Role::Monitor, any, patience);
        let (connection, _notices) = opened.await.unwrap();

        let status = metadata::Request::Admin(Request::Status { node: String::new() });
        let (pause, files) = (Fault::new(Kind::Pause, &[&leader]), Files::on(cluster, 1));
        let write = pause.during(cluster, async {
            sleep(Duration::from_secs(5)).await;
            files.fill("file", 4096).await;
        });
        let ask = async {
            sleep(Duration::from_secs(1)).await;
            connection.call(encode(&status), Vec::new(), patience).await
        };
        match decode(&tokio::join!(write, ask).1.unwrap().0).unwrap() {
            metadata::Response::Admin(Response::Status(status)) => {
                assert_eq!(status.stripes.total, 1);
            }
            other => assert_eq!(other, metadata::Response::Refused(metadata::Refusal::NoLeader)),
        }
    });
}

/// The author of a change keeps its lease, and the cut delays the reply that updates its cache.
#[test]
fn a_mount_does_not_show_the_old_state_once_others_see_its_unanswered_change() {
    scenario(Shape::SMALL, async |cluster| {
        let (author, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        other.write_synced("file", b"old").await.unwrap();
        let mode = async |files: &Files| files.stat("file").await.map(|attr| attr.mode);
        for is_rename in [false, true] {
            let (ino, old) = (author.stat("file").await.unwrap().ino, mode(&author).await);
            let change = async {
                sleep(Duration::from_millis(1)).await;
                if is_rename {
                    return author.rename("file", "renamed").await;
                }
                let changes = SetAttr { mode: Some(0o400), ..SetAttr::default() };
                author.call(move |fs| async move { fs.setattr(ino, changes).await.map(drop) }).await
            };
            let look = async {
                while mode(&other).await == old {
                    sleep(Duration::from_millis(10)).await;
                }
                timeout(Duration::from_millis(100), mode(&author)).await
            };
            let cut = Fault::new(Kind::CutIncoming, &["mount-1"]);
            let (seen, changed) = tokio::join!(cut.during(cluster, look), change);
            changed.unwrap();
            assert_ne!(seen, Ok(old), "is_rename: {is_rename}");
        }
    });
}
