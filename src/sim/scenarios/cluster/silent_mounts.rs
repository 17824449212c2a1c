//! A mount falls silent while it has shared leases, or waits for a grant.

use std::time::Duration;

use futures::future::join_all;
use tokio::join;
use tokio::time::{Instant, sleep};

use super::wait_until_all_vote;
use crate::checks::wait_for_newest_level;
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::kernel::Eviction;
use crate::plan::{DEAD_LEADER_BOUND_MS, DEAD_READER_BOUND_MS};
use crate::programs::READ_WRITE;
use crate::run::scenario;
use okapifs_client::fs::{OpenMode, Place};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::metadata::Request;
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::world;

const SHAPE: Shape = Shape { monitors: 3, mounts: 3, ..Shape::SMALL };
const SECOND: Duration = Duration::from_secs(1);

/// Returns how long a call takes, which must succeed.
async fn timed<T>(call: impl Future<Output = Result<T, Errno>>) -> Duration {
    let since = Instant::now();
    call.await.unwrap();
    since.elapsed()
}

/// Returns mounts 1 and 2, after both have cached a file.
async fn writer_and_reader(cluster: &Cluster) -> (Files, Files) {
    let (writer, reader) = (Files::on(cluster, 1), Files::on(cluster, 2));
    writer.write_synced("file", b"old").await.unwrap();
    assert_eq!(reader.read("file").await.unwrap(), b"old");
    (writer, reader)
}

async fn counter(mount: &Files, name: &str) -> u64 {
    let stats = mount.call(|fs| async move { fs.getxattr(Ino::ROOT, b"user.okapifs.stats").await });
    let stats = String::from_utf8(stats.await.unwrap()).unwrap();
    stats.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse().unwrap()
}

#[test]
fn a_silent_reader_delays_a_change_briefly_and_never_sees_old_data() {
    scenario(SHAPE, async |cluster| {
        for (with_leader, bound) in [(false, DEAD_READER_BOUND_MS), (true, DEAD_LEADER_BOUND_MS)] {
            let (writer, reader) = writer_and_reader(cluster).await;
            let (session, leader) = (reader.0.session(), world::get().marks.last(LEADS).unwrap());
            let fault = Fault::new(Kind::Cut, &["mount-2", &leader][..=usize::from(with_leader)]);
            let mut read = Box::pin(reader.read("file"));
            let outage = async {
                let waited = timed(writer.write_synced("file", b"new")).await;
                assert!(waited <= Duration::from_millis(bound), "the write took {waited:?}");
                assert!(tokio::time::timeout(SECOND, &mut read).await.is_err(), "it must wait");
            };
            fault.during(cluster, outage).await;
            assert_eq!(read.await.unwrap(), b"new");
            assert_eq!(reader.0.session(), session);
            sleep(3 * SECOND).await;
        }
    });
}

/// Returns the names of the three monitors, the leader's first.
async fn leader_and_followers(cluster: &Cluster) -> [&'static str; 3] {
    wait_until_all_vote(cluster).await;
    wait_for_newest_level(cluster).await;
    let leader = world::get().marks.last(LEADS).unwrap();
    let mut monitors = ["monitor-1", "monitor-2", "monitor-3"];
    monitors.sort_by_key(|name| *name != leader);
    monitors
}

/// Cuts off the leader and the reader, which has just renewed its leases, and changes the file.
/// Checks that the change takes no longer than promised, and that the reader has stopped using its
/// cache by then. `meanwhile` begins together with the cut.
async fn change_without_leader_and_reader(
    cluster: &Cluster,
    leader: &str,
    (writer, reader): &(Files, Files),
    meanwhile: impl Future,
) {
    reader.stat("file").await.unwrap();
    reader.0.call(|fs| async move { fs.session.renew().await }).await;
    let change = async {
        let waited = timed(writer.write_synced("file", b"new")).await;
        assert!(waited <= Duration::from_millis(DEAD_LEADER_BOUND_MS), "the write took {waited:?}");
        assert!(tokio::time::timeout(SECOND, reader.stat("file")).await.is_err(), "it must wait");
    };
    let cut = Fault::new(Kind::Cut, &["mount-2", leader]);
    cut.during(cluster, async { join!(change, meanwhile) }).await;
}

#[test]
fn a_slow_election_does_not_prolong_the_wait_for_a_silent_reader() {
    scenario(SHAPE, async |cluster| {
        let [leader, one, other] = leader_and_followers(cluster).await;
        let mounts = writer_and_reader(cluster).await;
        let cut = Fault::new(Kind::Cut, &[one]).from(&[other]);
        let first_poll_fails = cut.during(cluster, async { sleep(SECOND * 3 / 2).await });
        change_without_leader_and_reader(cluster, leader, &mounts, first_poll_fails).await;
    });
}

/// One follower has not heard from the leader for seconds, but the other has confirmed renewals.
#[test]
fn a_new_leader_waits_for_leases_that_were_renewed_without_it() {
    scenario(SHAPE, async |cluster| {
        let [leader, isolated, _] = leader_and_followers(cluster).await;
        let mounts = writer_and_reader(cluster).await;
        // The isolated follower can win only if the log has stopped growing.
        sleep(15 * SECOND).await;
        let failover = async {
            sleep(3 * SECOND).await;
            change_without_leader_and_reader(cluster, leader, &mounts, async {}).await;
        };
        Fault::new(Kind::Cut, &[isolated]).from(&[leader]).during(cluster, failover).await;
    });
}

#[test]
fn a_detached_mount_keeps_the_files_that_it_has_open_and_no_others() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, reader) = writer_and_reader(cluster).await;
        // The file is opened under the lease, so the monitors do not learn of it.
        let (open, ino) =
            (reader.open("file").await.unwrap(), reader.stat("file").await.unwrap().ino);
        let kept = || cluster.newest(|state| query::orphans(state, reader.0.session())).unwrap();
        let outage = async {
            // The write revokes the lease, so the removal finds nothing to recall.
            writer.write_synced("file", b"new").await.unwrap();
            writer.write_synced("other", b"unseen").await.unwrap();
            assert!(timed(writer.unlink("file")).await < SECOND);
            writer.unlink("other").await.unwrap();
            assert_eq!(kept().len(), 2);
        };
        Fault::new(Kind::Sleep, &["mount-2"]).during(cluster, outage).await;
        sleep(4 * SECOND).await;
        assert_eq!(kept(), [ino]);
        assert_eq!(reader.read_all(open).await.unwrap(), b"new");
    });
}

#[test]
fn a_replayed_removal_waits_for_a_detached_mount() {
    scenario(Shape { mounts: 3, ..Shape::SMALL }, async |cluster| {
        let [remover, reader, writer] = [1, 2, 3].map(|number| Files::on(cluster, number));
        writer.write_synced("shared", b"old").await.unwrap();
        remover.mkdir("dir").await.unwrap();
        remover.write("dir/file", b"").await.unwrap();
        let removes = async {
            assert!(timed(remover.unlink("dir/file")).await < SECOND, "it is deferred");
            sleep(21 * SECOND).await;
        };
        let is_detached_meanwhile = async {
            sleep(16 * SECOND).await;
            reader.read("shared").await.unwrap();
            let write = timed(writer.write_synced("shared", b"new"));
            let outage = async { join!(write, sleep(11 * SECOND)) };
            Fault::new(Kind::Sleep, &["mount-2"]).during(cluster, outage).await;
        };
        let cut = Fault::new(Kind::Cut, &["mount-1"]);
        join!(cut.during(cluster, removes), is_detached_meanwhile);
        remover.sync().await.unwrap();
        assert_eq!(writer.stat("dir/file").await, Err(Errno::NotFound));
    });
}

#[test]
fn a_mount_keeps_its_session_while_it_empties_a_large_cache() {
    scenario(SHAPE, async |cluster| {
        let [leader, ..] = leader_and_followers(cluster).await;
        for (killed, bound) in [(&[][..], DEAD_READER_BOUND_MS), (&[leader], DEAD_LEADER_BOUND_MS)]
        {
            let (writer, reader) = writer_and_reader(cluster).await;
            let (session, mut read) = (reader.0.session(), Box::pin(reader.read("file")));
            let change = async {
                let waited = timed(writer.write_synced("file", b"new")).await;
                assert!(waited <= Duration::from_millis(bound), "the write took {waited:?}");
                assert!(
                    tokio::time::timeout(40 * SECOND, &mut read).await.is_err(),
                    "it must wait"
                );
            };
            let kill = Fault::new(Kind::Kill, killed);
            let failover = kill.during(cluster, change);
            Fault::new(Kind::LargeCache, &["mount-2"]).during(cluster, failover).await;
            assert_eq!(read.await.unwrap(), b"new");
            assert_eq!(reader.0.session(), session);
        }
    });
}

#[test]
fn a_mount_that_makes_no_progress_in_emptying_its_cache_loses_its_grants() {
    scenario(Shape::SMALL, async |cluster| {
        let (writer, stuck) = writer_and_reader(cluster).await;
        stuck.write("file", b"unsaved").await.unwrap();
        stuck.0.kernel().set_eviction(Eviction::Stuck);
        let write = timed(writer.write_synced("file", b"new"));
        let waited = Fault::new(Kind::Reset, &["mount-2"]).during(cluster, write).await;
        assert!((12 * SECOND..16 * SECOND).contains(&waited), "the write took {waited:?}");
        stuck.0.kernel().set_eviction(Eviction::Instant);
        assert_eq!(stuck.read("file").await.unwrap(), b"new");
    });
}

#[test]
fn a_new_session_is_renewed_while_the_cache_of_the_old_one_is_emptied() {
    scenario(Shape::SMALL, async |cluster| {
        let (_, reader) = writer_and_reader(cluster).await;
        let old = reader.0.session();
        reader.0.kernel().set_eviction(Eviction::Slow);
        let close = Request::CloseSession(old);
        reader.0.call(|fs| async move { fs.session.tell(&close).await }).await;
        sleep(5 * SECOND).await;
        let new = reader.0.session();
        assert_ne!(new, old);
        sleep(20 * SECOND).await;
        reader.0.kernel().set_eviction(Eviction::Instant);
        assert_eq!(reader.read("file").await.unwrap(), b"old");
        assert_eq!(reader.0.session(), new);
    });
}

#[test]
fn a_lapse_without_a_conflict_keeps_the_cache() {
    scenario(Shape::SMALL, async |cluster| {
        let (_, reader) = writer_and_reader(cluster).await;
        sleep(3 * SECOND).await;
        let calls = counter(&reader, "monitor_calls").await;
        Fault::new(Kind::Pause, &["mount-2"]).during(cluster, sleep(8 * SECOND)).await;
        for stat in join_all((0..20).map(|_| reader.stat("file"))).await {
            assert_eq!(stat.unwrap().size, 3);
        }
        assert_eq!(counter(&reader, "monitor_calls").await, calls);
    });
}

#[test]
fn mounts_that_append_to_one_file_take_turns() {
    const LINES: u32 = 12;
    scenario(Shape { mounts: 20, ..Shape::SMALL }, async |cluster| {
        let first = Files::on(cluster, 1);
        first.write_synced("log", b"").await.unwrap();
        let ino = first.stat("log").await.unwrap().ino;
        let append = async |mount: &Files| {
            let line = mount.call(move |fs| async move {
                fs.lookup(Ino::ROOT, b"log").await?;
                let log = fs.open(ino, OpenMode { append: true, ..READ_WRITE }).await?;
                let written = fs
                    .write(log, Place::End { offset: 0, known: None }, vec![b'\n'].into(), true)
                    .await;
                fs.release(log).await;
                written
            });
            timed(line).await
        };
        let longest_wait = async |mount| {
            let (mount, mut longest) = (Files(mount), Duration::ZERO);
            for _ in 0..LINES {
                longest = longest.max(append(&mount).await);
            }
            longest
        };
        let since = Instant::now();
        let longest = join_all(cluster.mounts().into_iter().map(longest_wait)).await;
        let (longest, round) = (longest.into_iter().max().unwrap(), since.elapsed() / LINES);
        assert!(longest <= SECOND / 2 + 2 * round, "a line took {longest:?}, a round {round:?}");
        assert_eq!(first.stat("log").await.unwrap().size, u64::from(20 * LINES));
    });
}

#[test]
fn a_mount_that_dies_while_it_waits_for_a_grant_is_passed_over() {
    scenario(Shape { mounts: 3, ..Shape::SMALL }, async |cluster| {
        let [holder, dead, next] = [1, 2, 3].map(|number| Files::on(cluster, number));
        holder.write_synced("file", b"old").await.unwrap();
        let ino = holder.stat("file").await.unwrap().ino;
        let files = join!(dead.open("file"), next.open("file"));
        let (of_dead, of_next) = (files.0.unwrap(), files.1.unwrap());
        let holding = holder.call(move |fs| async move {
            let _grant = fs.hold(ino).await?;
            sleep(4 * SECOND).await;
            Ok(())
        });
        let dies = async {
            sleep(SECOND / 2).await;
            let write = async {
                let waited = timed(next.write_at(of_next, 0, b"new")).await;
                assert!(waited < 4 * SECOND, "the write took {waited:?}");
            };
            Fault::new(Kind::Sleep, &["mount-2"]).during(cluster, write).await;
        };
        let waits = async {
            sleep(SECOND / 4).await;
            dead.write_at(of_dead, 3, b"er").await
        };
        let (held, (), written) = join!(holding, dies, waits);
        held.and(written).unwrap();
        assert_eq!(holder.read("file").await.unwrap(), b"newer");
    });
}
