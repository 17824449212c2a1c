//! Scenarios that count the syncs and calls that routine work costs.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::used_bytes;
use crate::cluster::{Cluster, Shape};
use crate::files::Files;
use crate::run::scenario;
use okapifs_config::find;
use okapifs_protocol::types::{Ino, StripeId};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::holders::STRIPES_MAX;
use okapifs_runtime::sim::process::Work;
use okapifs_tools::admin::check::{Check, lost};

/// Each line replaces the stripe with the previous one.
#[test]
fn a_log_costs_few_syncs_and_its_space_is_freed_promptly() {
    const LINES: usize = 120;
    scenario(Shape::SMALL, async |cluster| {
        let no_history = Request::SetHistory { directory: Ino::ROOT, days: 0 };
        cluster.admin.have_done(&no_history).await.unwrap();
        let disks = ["server-1", "server-2", "server-3"]
            .map(|name| cluster.host(name).machine.disk(&cluster.dir.of(name)));
        let syncs = || disks.iter().map(|disk| disk.syncs()).sum::<u64>() as usize / disks.len();
        let writer = Files::on(cluster, 1);
        let (log, before) = (writer.open("log").await.unwrap(), syncs());
        for line in 0..LINES {
            writer.write_at(log, 7 * line, b"a line\n").await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
        let syncs = syncs() - before;
        assert!(syncs < LINES * 3 / 2, "{syncs}");

        writer.close(log).await.and(writer.unlink("log").await).unwrap();
        sleep(Duration::from_secs(15)).await;
        assert_eq!(used_bytes(&cluster.admin.status().await.unwrap()), 0);
    });
}

/// Checks the stripes, and returns the verdict and the number of messages that `machine` sent.
async fn sends_for_check(cluster: &Cluster, machine: &str) -> (ExitCode, u64) {
    let config = find::configured(&cluster.dir.client()).unwrap();
    let mut check = Check::begin(&config, false).await.unwrap();
    check.disks().await.unwrap();
    let hardware = &cluster.host(machine).machine.hardware;
    hardware.lock().work = Some(Work::default());
    check.stripes().await.unwrap();
    (check.conclude(), hardware.lock().work.take().unwrap().sends)
}

const FRAGMENTS: usize = 400;

/// Writes a file whose first window has data in [`FRAGMENTS`] stripes.
async fn write_fragments(cluster: &Cluster) -> Ino {
    // The janitor would merge the stripes.
    cluster.host("monitor-1").state.lock().processes[1].kill();
    let writer = Files::on(cluster, 1);
    let file = writer.open("file").await.unwrap();
    for stripe in 0..FRAGMENTS {
        writer.write_at(file, stripe * 8192, b"x").await.and(writer.fsync(file).await).unwrap();
    }
    writer.stat("file").await.unwrap().ino
}

#[test]
fn check_makes_no_calls_for_each_stripe_of_unreachable_servers() {
    scenario(Shape::SMALL, async |cluster| {
        write_fragments(cluster).await;
        let (verdict, sends) = sends_for_check(cluster, "server-1").await;
        assert!(verdict == ExitCode::SUCCESS && sends < FRAGMENTS as u64 / 64, "{sends}");

        // Without the second server, the stripes are unreadable.
        for server in ["server-1", "server-2"] {
            cluster.host(server).begin_outage();
            let (verdict, sends) = sends_for_check(cluster, "monitor-1").await;
            assert!(verdict == ExitCode::FAILURE && sends < FRAGMENTS as u64 / 4, "{sends}");
        }
    });
}

#[test]
fn the_search_for_lost_files_does_not_read_a_window_for_each_request_of_stripes() {
    scenario(Shape::SMALL, async |cluster| {
        let file = write_fragments(cluster).await;
        // Unused IDs stand for the stripes of other files, and make 20 requests.
        let mut unused = (1 << 62..).map(StripeId);
        let mut stripes = Vec::new();
        for some in cluster.stripes().chunks(FRAGMENTS / 20) {
            stripes.extend(some.iter().map(|it| it.id).chain(&mut unused).take(STRIPES_MAX));
        }
        let scanned = cluster.host("monitor-1").state.lock().store.scanned.clone();
        scanned.store(0, Ordering::Relaxed);
        assert_eq!(lost::holders(&cluster.admin, &stripes).await.unwrap().files, [file].into());
        let scanned = scanned.load(Ordering::Relaxed);
        assert!((FRAGMENTS..5 * FRAGMENTS).contains(&scanned), "{scanned}");
    });
}

#[test]
fn the_search_for_lost_files_finds_more_files_than_one_request_has_references() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, mut files) = (Files::on(cluster, 1), BTreeSet::new());
        for number in 0..STRIPES_MAX + 100 {
            let name = number.to_string();
            writer.write(&name, b"x").await.unwrap();
            files.insert(writer.stat(&name).await.unwrap().ino);
        }
        writer.sync().await.unwrap();
        let stripes = Vec::from_iter(cluster.stripes().iter().map(|stripe| stripe.id));
        assert_eq!(lost::holders(&cluster.admin, &stripes).await.unwrap().files, files);
    });
}

#[test]
fn check_reconnects_to_servers_that_restart() {
    scenario(Shape::SMALL, async |cluster| {
        let writer = Files::on(cluster, 1);
        let file = writer.open("file").await.unwrap();
        writer.write_at(file, 0, b"x").await.and(writer.fsync(file).await).unwrap();
        let config = find::configured(&cluster.dir.client()).unwrap();
        let mut check = Check::begin(&config, true).await.unwrap();
        check.stripes().await.unwrap();
        for server in cluster.of_role("server") {
            server.restart().await;
        }
        check.stripes().await.unwrap();
        assert_eq!(check.conclude(), ExitCode::SUCCESS);
    });
}
