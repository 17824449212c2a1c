//! Temporary snapshots while a mount cannot save its writes.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::{metadata, mirrors};

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// Always uses one request ID. Returns the absent mounts, and the time that the answer took.
async fn take_snapshot(cluster: &Cluster, name: &str) -> (Vec<String>, Duration) {
    let request = mirrors::Request::Snapshot { directory: Ino::ROOT, name: name.to_owned() };
    let request = metadata::Request::AdminOnce { id: 1, request: Request::Mirror(request) };
    let asked = Instant::now();
    match cluster.admin.call(&request).await.unwrap() {
        metadata::Response::Admin(Response::SnapshotCreated { absent_mounts }) => {
            (absent_mounts, asked.elapsed())
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_stalled_mount_keeps_its_session_and_is_named_even_if_the_first_answer_is_lost() {
    scenario(Shape::SMALL, async |cluster| {
        let (stalled, healthy) = (Files::on(cluster, 1), Files::on(cluster, 2));
        stalled.fill("saved", 100).await;
        let open = healthy.open("other").await.unwrap();
        let sessions = cluster.admin.status().await.unwrap().clients;
        let backup = async {
            stalled.mkdir("dir").await.unwrap();
            stalled.write("dir/file", b"unsaved").await.unwrap();
            healthy.write_at(open, 0, b"unsaved").await.unwrap();
            take_snapshot(cluster, "_test").await
        };
        let cut = Fault::new(Kind::Cut, &["mount-1"]).from(&SERVERS);
        let (absent, took) = cut.during(cluster, backup).await;
        assert!(absent.len() == 1 && absent[0].ends_with(mirrors::STALLED), "{absent:?}");
        assert_eq!(took.as_secs(), 20);

        stalled.sync().await.unwrap();
        assert_eq!(healthy.read("dir/file").await.unwrap(), b"unsaved");
        assert_eq!(cluster.admin.status().await.unwrap().clients, sessions);
        assert!(take_snapshot(cluster, "_test").await.0.contains(&absent[0]));
    });
}
