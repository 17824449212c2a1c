//! The holder of an exclusive claim is cut off or recalled while it has unsaved changes.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use crate::claims::{Claim, Mounted, WRITE, mkdir};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_client::fs::{Caller, Handle, Place};
use okapifs_protocol::types::Errno;
use okapifs_runtime::sim::marks::DATA_PARKED;
use okapifs_runtime::sim::process::Process;
use okapifs_runtime::sim::world;

const EVICTION: Duration = Duration::from_secs(20);
const FILE: &str = "containers/claim/file";

async fn mount(cluster: &Cluster, claim: &Claim<'_>, number: u64) -> Option<Mounted> {
    let host = cluster.host(&format!("mount-{number}"));
    claim.mount(host, &Process::new(&host.machine), number).await
}

/// Returns the first holder, which has just written one byte and deferred a directory.
async fn with_unsaved_changes(cluster: &Cluster) -> (Claim<'_>, Mounted, Handle) {
    let claim = Claim::prepare(cluster).await;
    claim.provision().await;
    let holder = mount(cluster, &claim, 1).await.unwrap();
    assert!(mount(cluster, &claim, 2).await.is_none());
    let file = holder.call(async |fs| {
        let caller = Caller { uid: 1, gid: 0, umask: 0 };
        let (_, file) = fs.create(caller, fs.root(), b"file", 0o644, WRITE).await.unwrap();
        let dir = mkdir(&fs, 1, fs.root(), "dir").await.unwrap();
        fs.write(file, Place::At(0), Bytes::from_static(b"x"), false).await.unwrap();
        mkdir(&fs, 1, dir, "deferred").await.unwrap();
        file
    });
    let file = file.await.unwrap();
    (claim, holder, file)
}

async fn assert_fenced(holder: &Mounted, file: Handle) {
    sleep(EVICTION).await;
    let errors = holder.call(async move |fs| {
        [
            fs.write(file, Place::At(1), Bytes::from_static(b"y"), false).await.err(),
            fs.fsync(file).await.err(),
            fs.lookup(fs.root(), b"file").await.err(),
            mkdir(&fs, 1, fs.root(), "late").await.err(),
        ]
    });
    assert_eq!(errors.await.unwrap(), [Some(Errno::Io); 4]);
}

#[test]
fn an_evicted_holder_continues_if_no_other_node_has_had_the_claim() {
    scenario(Shape::SMALL, async |cluster| {
        let (claim, holder, file) = with_unsaved_changes(cluster).await;
        Fault::new(Kind::Cut, &["mount-1"]).during(cluster, sleep(EVICTION)).await;
        assert_eq!(holder.call(async move |fs| fs.fsync(file).await).await, Some(Ok(())));
        assert_eq!(Files::on(cluster, 2).read(FILE).await.unwrap(), b"x");
        assert!(mount(cluster, &claim, 2).await.is_none());
    });
}

#[test]
fn an_evicted_holder_is_fenced_even_if_the_next_one_has_left_again() {
    scenario(Shape::SMALL, async |cluster| {
        let (claim, holder, file) = with_unsaved_changes(cluster).await;
        let take_over = async {
            sleep(EVICTION).await;
            mount(cluster, &claim, 2).await.unwrap().call(async |fs| fs.shutdown().await).await
        };
        assert_eq!(
            Fault::new(Kind::Cut, &["mount-1"]).during(cluster, take_over).await,
            Some(None)
        );
        assert_fenced(&holder, file).await;
        claim.check();
        assert_eq!(Files::on(cluster, 2).read(FILE).await.unwrap(), b"");
        assert_eq!(world::get().marks.count(DATA_PARKED, "mount-1"), 1);
    });
}

#[test]
fn a_late_renewal_does_not_retake_the_hold_of_a_mount_that_has_ended() {
    scenario(Shape::SMALL, async |cluster| {
        let (claim, holder, _) = with_unsaved_changes(cluster).await;
        let ended = holder.call(async |fs| (fs.shutdown().await, fs.session.renew().await));
        assert_eq!(ended.await, Some((None, ())));
        assert!(mount(cluster, &claim, 2).await.is_some());
    });
}

#[test]
fn a_recall_waits_until_the_servers_can_take_the_unsaved_changes() {
    scenario(Shape::SMALL, async |cluster| {
        let (claim, holder, file) = with_unsaved_changes(cluster).await;
        let outage = Fault::new(Kind::Kill, &["server-1", "server-2"]);
        tokio::join!(outage.during(cluster, sleep(3 * EVICTION)), claim.recall(1));
        mount(cluster, &claim, 2).await.unwrap();
        assert_fenced(&holder, file).await;
        claim.check();
        assert_eq!(Files::on(cluster, 2).read(FILE).await.unwrap(), b"x");
    });
}
