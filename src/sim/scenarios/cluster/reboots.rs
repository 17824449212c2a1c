//! One of three servers is full. When another is absent too, no stripe can be placed.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{MIB, wait_for_status};
use crate::cluster::{Cluster, Shape};
use crate::files::Files;
use crate::run::scenario;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::space::reboot_grace;
use okapifs_protocol::types::{Ino, scale};
use okapifs_runtime::sim::world;

const SHAPE: Shape = Shape { mounts: 1, ..Shape::SMALL };

/// Leaves a deleted file in the history, and fills the disk of server-2.
async fn prepare(cluster: &Cluster) -> Files {
    let files = Files::on(cluster, 1);
    files.fill("deleted", 2 * MIB).await;
    sleep(Duration::from_secs(15)).await;
    files.unlink("deleted").await.unwrap();
    let hardware = cluster.host("server-2").machine.hardware.lock();
    hardware.disks.values().for_each(|disk| disk.fill(true));
    files
}

/// Stops server-3, and waits until the mount has no credit left.
async fn stop_a_server(cluster: &Cluster) {
    cluster.host("server-3").begin_outage();
    sleep(Duration::from_secs(30)).await;
}

fn has_lost_history(cluster: &Cluster) -> bool {
    !cluster.newest(query::shortened).unwrap().is_empty()
}

/// Each refused attempt leaves useless shards on the other servers.
#[test]
fn an_outdated_map_sends_only_one_stripe_to_a_full_server() {
    scenario(SHAPE, async |cluster| {
        let files = prepare(cluster).await;
        for number in 0..8 {
            files.fill(&number.to_string(), MIB).await;
        }
        assert_eq!(world::get().marks.count("a server is full", "mount-1"), 1);
    });
}

#[test]
fn a_writer_waits_for_a_reboot_and_the_history_stays() {
    scenario(SHAPE, async |cluster| {
        let files = prepare(cluster).await;
        stop_a_server(cluster).await;
        let mut write = Box::pin(files.fill("new", MIB));
        assert!(timeout(Duration::from_secs(90), &mut write).await.is_err());
        wait_for_status(cluster, "the wait is explained", |status| {
            status.reasons.iter().any(|reason| reason.contains("writes wait for server-3"))
        })
        .await;
        let space = files.call(|fs| async move { fs.space(Ino::ROOT).await }).await.unwrap();
        assert!(space.free_bytes > 1 << 30, "fallocate would fail");
        cluster.host("server-3").end_outage();
        write.await;
        assert!(!has_lost_history(cluster));
    });
}

#[test]
fn history_gives_way_to_accepted_data_if_the_server_stays_away() {
    scenario(SHAPE, async |cluster| {
        // The history keeps such a young file for less time than the real grace.
        scale::shrink();
        // On these disks, the file does not fit in the history's reserve.
        for name in cluster.shape.main_servers() {
            cluster.host(&name).machine.disk(&cluster.dir.of(&name)).resize(16 << 20);
        }
        let files = prepare(cluster).await;
        let file = files.open("new").await.unwrap();
        files.write_at(file, 0, &vec![1; MIB / 4]).await.unwrap();
        stop_a_server(cluster).await;
        assert!(!has_lost_history(cluster));
        sleep(reboot_grace()).await;
        assert!(has_lost_history(cluster));
        cluster.host("server-3").end_outage();
        files.fsync(file).await.unwrap();
    });
}

#[test]
fn a_reader_does_not_get_a_waiting_writer_evicted() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, reader) = (prepare(cluster).await, Files::on(cluster, 2));
        let (file, data) = (writer.open("new").await.unwrap(), vec![1; MIB / 4]);
        writer.write_at(file, 0, &data).await.unwrap();
        stop_a_server(cluster).await;
        let mut read = Box::pin(reader.read("new"));
        assert!(timeout(Duration::from_secs(40), &mut read).await.is_err());
        cluster.host("server-3").end_outage();
        assert!(read.await.unwrap() == data);
        assert!(cluster.has_session(cluster.mount(1).first_session));
    });
}
