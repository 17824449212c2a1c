//! Servers that need a long time to scan their disks after a start.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{MIB, assert_stays, server, wait_for_status};
use crate::checks::{check_at_rest, check_leaks};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_config::find;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Health, Incarnation, ServerChanges, ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{Request, Response, Status};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::metadata;
use okapifs_runtime::net::monitors::MonitorLinks;

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// Makes each step of these servers' scans take this long.
fn pace_scans(cluster: &Cluster, names: &[&str], seconds: u64) {
    for name in names {
        cluster.host(name).machine.hardware.lock().scan_delay = Duration::from_secs(seconds);
    }
}

async fn restart(cluster: &Cluster, names: &[&str]) {
    join_all(names.iter().map(|name| cluster.host(name).restart())).await;
}

fn scanning(status: &Status) -> usize {
    status.servers.iter().filter(|server| server.scan().is_some()).count()
}

#[test]
fn while_all_servers_scan_reads_work_and_writes_wait() {
    const PACKED: usize = 200_000;
    scenario(Shape::SMALL, async |cluster| {
        let (writer, reader) = (Files::on(cluster, 1), Files::on(cluster, 2));
        writer.fill("large", MIB).await;
        for number in 0..12 {
            writer.fill(&number.to_string(), PACKED).await;
        }
        pace_scans(cluster, &SERVERS, 25);
        restart(cluster, &SERVERS).await;
        let since = Instant::now();
        reader.assert_filled("large", MIB).await;
        assert!(since.elapsed() < Duration::from_secs(10), "{:?}", since.elapsed());
        reader.assert_filled("11", PACKED).await;
        assert!(since.elapsed() > Duration::from_secs(60), "the last pack is scanned last");

        let status = cluster.admin.status().await.unwrap();
        let reasons = status.reasons.join("\n");
        assert_eq!((scanning(&status), status.health), (3, Health::Error), "writes wait");
        assert!(reasons.contains("wait until the servers have scanned their disks"), "{reasons}");
        assert!(!reasons.contains("cannot write") && !reasons.contains("lost files"), "{reasons}");
        let now = cluster.admin.losses(&[]).await.unwrap();
        let then = cluster.admin.losses(&["server-2".to_owned()]).await.unwrap();
        let drain = ServerChanges { duty: Some(ServerDuty::Drain), ..ServerChanges::default() };
        let objection = then.objection_to("server-2", drain, &now).expect("a drain is refused");
        assert!(objection.contains("try again when"), "{objection}");
        let mut write = Box::pin(writer.fill("new", MIB));
        assert!(timeout(Duration::from_secs(120), &mut write).await.is_err());
        pace_scans(cluster, &SERVERS, 0);
        write.await;
        reader.assert_filled("new", MIB).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn beside_a_scanning_server_writes_go_on_and_deletions_wait() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        files.fill("old", MIB).await;
        pace_scans(cluster, &["server-1"], 5);
        restart(cluster, &["server-1"]).await;
        wait_for_status(cluster, "server-1 scans", |status| scanning(status) == 1).await;
        timeout(Duration::from_secs(2), files.fill("new", MIB)).await.unwrap();
        files.unlink("old").await.unwrap();
        assert_stays(cluster, 30, |status| status.health == Health::Warn && scanning(status) == 1)
            .await;
        let losses = cluster.admin.losses(&["server-2".to_owned()]).await.unwrap();
        assert_eq!(losses.unsure, ["server-1"], "no other server may be stopped yet");
        pace_scans(cluster, &["server-1"], 0);
        check_at_rest(cluster).await;
        let events = cluster.admin.ask(&Request::Events { after: 0 }).await.unwrap();
        let Response::Events(events) = events else { panic!("{events:?}") };
        let starts = events.iter().filter(|event| event.kind == EventKind::ServerStarted);
        assert_eq!(starts.count(), SERVERS.len() + 1, "the scan's end is not another start");
        check_leaks(cluster).await;
    });
}

#[test]
fn a_server_whose_scan_stalls_counts_as_down_until_it_advances() {
    scenario(Shape::SMALL, async |cluster| {
        Files::on(cluster, 1).fill("file", MIB).await;
        pace_scans(cluster, &["server-1"], 100);
        restart(cluster, &["server-1"]).await;
        wait_for_status(cluster, "server-1 scans", |status| scanning(status) == 1).await;
        pace_scans(cluster, &["server-1"], 0);
        wait_for_status(cluster, "server-1 is down", |status| {
            server(status, "server-1").unwrap().state == ServerState::Down
        })
        .await;
        check_at_rest(cluster).await;
    });
}

/// A server registers during its scan, and again after it. If a monitor forwards the first request
/// late, the leader raises the epoch once more, and the server learns of that only with its next
/// heartbeat.
#[test]
fn writes_survive_a_registration_that_arrives_late() {
    const PATIENCE: Duration = Duration::from_secs(1);
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        files.fill("old", MIB).await;
        let id = server(&cluster.admin.status().await.unwrap(), "server-1").unwrap().id;
        let record = || cluster.newest(|state| query::server(state, id)).unwrap().unwrap();
        let (epoch, mut late) = (record().epoch, record().info);
        late.instance = late.instance.wrapping_sub(1);
        let credentials = find::credentials(&cluster.dir.of("server-1")).unwrap();
        let monitors = [cluster.host("monitor-1").address()];
        let (links, _notices) = MonitorLinks::start(&monitors, credentials, Incarnation(0));
        let write = async {
            links.ask(&metadata::Request::Register(late), PATIENCE, PATIENCE).await.unwrap();
            assert!(record().epoch > epoch);
            files.fill("new", 100_000).await;
        };
        Fault::new(Kind::Cut, &["server-1"]).from(&["monitor-1"]).during(cluster, write).await;
        Files::on(cluster, 2).assert_filled("new", 100_000).await;
        check_at_rest(cluster).await;
    });
}

#[test]
fn a_server_that_restarts_twice_is_not_taken_for_its_own_copy() {
    scenario(Shape::SMALL, async |cluster| {
        for pause_ms in (100..1000).step_by(57) {
            for kind in [Kind::PowerCut, Kind::Kill] {
                Fault::new(kind, &["server-1"])
                    .during(cluster, sleep(Duration::from_millis(10)))
                    .await;
                sleep(Duration::from_millis(pause_ms)).await;
            }
            sleep(Duration::from_secs(15)).await;
            assert_stays(cluster, 1, |status| {
                server(status, "server-1").is_some_and(|it| it.state == ServerState::Up)
            })
            .await;
        }
    });
}
