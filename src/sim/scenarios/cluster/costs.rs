//! Scenarios that count the syncs and calls that routine work costs.

use std::process::ExitCode;
use std::time::Duration;

use tokio::time::sleep;

use super::used_bytes;
use crate::cluster::{Cluster, Shape};
use crate::files::Files;
use crate::run::scenario;
use okapifs_config::find;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::admin::Request;
use okapifs_runtime::sim::process::Work;
use okapifs_tools::admin::check::Check;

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
    let hardware = &cluster.host(machine).machine.hardware;
    hardware.lock().work = Some(Work::default());
    check.stripes().await.unwrap();
    (check.conclude(), hardware.lock().work.take().unwrap().sends)
}

#[test]
fn check_makes_no_calls_for_each_stripe_of_an_unreachable_server() {
    const STRIPES: usize = 400;
    scenario(Shape::SMALL, async |cluster| {
        // The janitor would merge the stripes.
        cluster.host("monitor-1").state.lock().processes[1].kill();
        let writer = Files::on(cluster, 1);
        let file = writer.open("file").await.unwrap();
        for stripe in 0..STRIPES {
            writer.write_at(file, stripe * 8192, b"x").await.and(writer.fsync(file).await).unwrap();
        }
        let (verdict, sends) = sends_for_check(cluster, "server-1").await;
        assert!(verdict == ExitCode::SUCCESS && sends < STRIPES as u64 / 64, "{sends}");

        cluster.host("server-1").begin_outage();
        let (verdict, sends) = sends_for_check(cluster, "monitor-1").await;
        assert!(verdict == ExitCode::FAILURE && sends < STRIPES as u64, "{sends}");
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
