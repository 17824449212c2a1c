//! Quotas for users and groups, at their limits and during their first count.

use std::time::Duration;

use tokio::time::sleep;

use super::wait_until_all_vote;
use crate::checks::{check_at_rest, check_leaks};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_client::fs::{Allocate, SetAttr};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Errno, Ino, Levels, Limit, VolumeChanges};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::quotas::{Account, Amount, QuotaChange};
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::world;
use okapifs_tools::admin::quotas;

const KIB: usize = 1 << 10;
const FULL: Result<(), Errno> = Err(Errno::OverQuota);
/// [`Files`] works as root, who has no default limit but can get one.
const ROOT: Account = Account::User(0);

async fn set(cluster: &Cluster, subject: (Ino, Account), [bytes, files]: [Option<usize>; 2]) {
    let limit = |most: Option<usize>| Some(most.map(|most| Limit::AtMost(most as u64)));
    let change = QuotaChange { bytes: limit(bytes), files: limit(files) };
    quotas::set(&cluster.admin, subject, change, |_| {}).await.unwrap();
}

async fn used(cluster: &Cluster, account: Account) -> Option<Amount> {
    let rows = quotas::list(&cluster.admin, Levels::OURS.newest, Ino::ROOT).await.unwrap();
    rows.iter().find(|row| row.account == account)?.used
}

async fn chown(files: &Files, path: &str, uid: u32) {
    let (ino, changes) =
        (files.stat(path).await.unwrap().ino, SetAttr { uid: Some(uid), ..SetAttr::default() });
    files.call(move |fs| async move { fs.setattr(ino, changes).await }).await.unwrap();
}

#[test]
fn a_user_at_the_limit_can_overwrite_and_rename_and_writes_again_after_a_removal() {
    scenario(Shape::SMALL, async |cluster| {
        let (one, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        set(cluster, (Ino::ROOT, ROOT), [Some(400 * KIB), None]).await;
        for name in ["a", "b", "c", "d"] {
            one.write(name, &[1; 100 * KIB]).await.unwrap();
        }
        assert_eq!(one.write("e", &[1]).await, FULL, "unsaved data counts");
        assert_eq!(other.write("e", &[1]).await, FULL);

        let file = one.open("e").await.unwrap();
        let reserve = Allocate::Reserve { keep_size: false };
        assert_eq!(
            one.call(move |fs| async move { fs.fallocate(file, 0, 1, reserve).await }).await,
            FULL
        );
        let (ino, size) = (one.stat("e").await.unwrap().ino, Some(1));
        let grow = one.call(move |fs| async move {
            fs.setattr(ino, SetAttr { size, ..SetAttr::default() }).await
        });
        assert_eq!(grow.await.map(drop), FULL);
        let source = one.open("a").await.unwrap();
        let clone =
            one.call(move |fs| async move { fs.copy_range(source, 0, file, 0, 4096).await });
        assert_eq!(clone.await.map(drop), FULL);
        one.close(source).await.and(one.close(file).await).unwrap();

        one.fill("a", 100 * KIB).await;
        one.rename("a", "moved").await.unwrap();
        other.unlink("b").await.unwrap();
        one.fill("e", 100 * KIB).await;
        assert_eq!(used(cluster, ROOT).await.unwrap().bytes, 400 << 10);

        sleep(Duration::from_secs(4)).await;
        let events = cluster.admin.events(0).await.unwrap().into_iter();
        let reached = events.filter(|event| event.kind == EventKind::QuotaReached);
        assert_eq!(Vec::from_iter(reached.map(|event| event.subject)), ["user 0 in /"]);
        check_leaks(cluster).await;
    });
}

#[test]
fn deferred_creations_stop_exactly_at_the_limit() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        set(cluster, (Ino::ROOT, ROOT), [None, Some(50)]).await;
        files.mkdir("new").await.unwrap();
        let mut created = 0;
        while files.write(&format!("new/{created}"), b"").await.is_ok() {
            created += 1;
        }
        assert_eq!((created, files.write("more", b"").await), (48, FULL));
        files.unlink("new/7").await.unwrap();
        files.write_synced("more", b"text").await.unwrap();
        assert_eq!(used(cluster, ROOT).await, Some(Amount { bytes: 4, files: 50 }));
    });
}

#[test]
fn a_user_cannot_move_files_into_a_full_group_but_root_can() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        set(cluster, (Ino::ROOT, Account::Group(7)), [Some(150 * KIB), None]).await;
        let mut inos = Vec::new();
        for name in ["a", "b"] {
            files.fill(name, 100 * KIB).await;
            inos.push(files.stat(name).await.unwrap().ino);
        }
        let changes = SetAttr { gid: Some(7), ..SetAttr::default() };
        let chgrp =
            |ino| files.call(move |fs| async move { fs.setattr_as_user(None, ino, changes).await });
        let (a, b) = tokio::join!(chgrp(inos[0]), chgrp(inos[1]));
        assert_eq!([a.is_ok(), b.is_ok()].into_iter().filter(|is_ok| *is_ok).count(), 1);
        for ino in inos {
            files.call(move |fs| async move { fs.setattr(ino, changes).await }).await.unwrap();
        }
        files.sync().await.unwrap();
        assert_eq!(
            used(cluster, Account::Group(7)).await,
            Some(Amount { bytes: 200 << 10, files: 2 })
        );
    });
}

#[test]
fn a_lowered_limit_refuses_no_accepted_data() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        let file = files.open("file").await.unwrap();
        files.write_at(file, 0, &[1; 100 * KIB]).await.unwrap();
        set(cluster, (Ino::ROOT, ROOT), [Some(KIB), Some(1)]).await;
        assert_eq!(files.write_at(file, 100 * KIB, &[1]).await, FULL);
        files.fsync(file).await.and(files.close(file).await).unwrap();
        assert_eq!(Files::on(cluster, 2).read("file").await.unwrap(), [1; 100 * KIB]);
    });
}

#[test]
fn a_count_survives_its_leader_and_follows_changes_on_both_sides_of_its_cursor() {
    scenario(Shape { monitors: 3, ..Shape::SMALL }, async |cluster| {
        const FILES: usize = 2500;
        let files = Files::on(cluster, 1);
        files.mkdir("tree").await.unwrap();
        for number in 0..FILES {
            files.write(&format!("tree/{number}"), b"").await.unwrap();
        }
        files.sync().await.unwrap();
        wait_until_all_vote(cluster).await;
        let kill = async {
            world::get().marks.next("the files of a volume's owners are counted").await;
            let leader = world::get().marks.last(LEADS).unwrap();
            Fault::new(Kind::Kill, &[&leader]).during(cluster, sleep(Duration::from_secs(5))).await;
        };
        let change = async {
            for number in 0..20 {
                chown(&files, &format!("tree/{number}"), 5).await;
                files.unlink(&format!("tree/{}", FILES - 1 - number)).await.unwrap();
            }
            files.sync().await.unwrap();
        };
        tokio::join!(kill, change, set(cluster, (Ino::ROOT, Account::EachUser), [Some(KIB), None]));
        assert_eq!(used(cluster, Account::User(5)).await.unwrap().files, 20);
        assert_eq!(used(cluster, ROOT).await.unwrap().files, FILES as u64 + 2 - 40);
        check_at_rest(cluster).await;
    });
}

#[test]
fn the_counters_go_with_the_last_limit_and_the_limits_with_their_volume() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        let records = || {
            cluster.newest(|state| {
                state.scan(b"UC/", b"UI/").chain(state.scan(b"UO/", b"UR/")).count()
            })
        };
        let directory = files.mkdir("v").await.unwrap();
        files.sync().await.unwrap();
        let changes = VolumeChanges::default();
        cluster.admin.have_done(&Request::CreateVolume { directory, changes }).await.unwrap();
        files.fill("v/file", KIB).await;
        set(cluster, (directory, Account::EachUser), [Some(KIB), None]).await;
        assert_eq!(records(), 4);
        set(cluster, (directory, Account::EachUser), [None, None]).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(records(), 0);

        set(cluster, (directory, Account::Group(3)), [Some(KIB), None]).await;
        files.unlink("v/file").await.and(files.rmdir("v").await).unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(records(), 0);
        assert_eq!(
            cluster.newest(|state| query::quota_rows(state, (Ino::ROOT, None), None)).unwrap(),
            []
        );
    });
}

#[test]
fn a_small_file_can_be_rewritten_with_less_than_a_block_left() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        let directory = files.mkdir("v").await.unwrap();
        files.sync().await.unwrap();
        let changes =
            VolumeChanges { bytes_max: Some(Limit::AtMost(12)), ..VolumeChanges::default() };
        cluster.admin.have_done(&Request::CreateVolume { directory, changes }).await.unwrap();
        set(cluster, (Ino::ROOT, ROOT), [Some(12), None]).await;
        for path in ["of-a-user", "v/of-a-volume"] {
            files.fill(path, 12).await;
            let (ino, size) = (files.stat(path).await.unwrap().ino, Some(0));
            let empty = files.call(move |fs| async move {
                fs.setattr(ino, SetAttr { size, ..SetAttr::default() }).await
            });
            empty.await.unwrap();
            files.write_synced(path, b"short").await.unwrap();
            assert_eq!(files.write(path, &[1; 13]).await, FULL);
        }
    });
}
