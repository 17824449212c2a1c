//! Mounts are killed, paused or cut off while they have deferred metadata operations.

use std::time::Duration;

use tokio::time::sleep;

use crate::checks::{check_at_rest, wait_until_healthy};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_client::fs::SetAttr;
use okapifs_protocol::types::{Errno, Timestamp};

/// The most operations that a mount defers.
const DEFERRED_MAX: usize = 1024;
const MTIME: Timestamp = Timestamp { seconds: 0, nanos: 0 };

/// Writes the file `d/NUMBER`, which contains its number, as tar does.
async fn extract(files: &Files, number: usize) {
    let path = format!("d/{number}");
    files.write(&path, number.to_string().as_bytes()).await.unwrap();
    let ino = files.stat(&path).await.unwrap().ino;
    let changes = SetAttr { mode: Some(0o775), mtime: Some(MTIME), ..SetAttr::default() };
    files.call(move |fs| async move { fs.setattr(ino, changes).await }).await.unwrap();
}

/// Kills the first mount, and returns its successor.
async fn kill_mount(cluster: &Cluster) -> Files {
    cluster.host("mount-1").restart().await;
    wait_until_healthy(cluster).await;
    Files::on(cluster, 1)
}

/// Fills the directory `d`, and returns a new mount, which has no delegation for it.
async fn fill_and_remount(cluster: &Cluster, count: usize) -> Files {
    let files = Files::on(cluster, 1);
    files.mkdir("d").await.unwrap();
    for number in 0..count {
        extract(&files, number).await;
    }
    files.0.call(|fs| async move { fs.shutdown().await }).await;
    kill_mount(cluster).await
}

async fn remove(files: &Files, numbers: std::ops::Range<usize>) {
    for number in numbers {
        files.unlink(&format!("d/{number}")).await.unwrap();
    }
}

/// Returns the numbers of the files in `d`, in ascending order.
async fn numbers(files: &Files) -> Vec<usize> {
    let names = files.list("d").await.unwrap();
    let mut numbers = Vec::from_iter(names.iter().map(|name| name.parse::<usize>().unwrap()));
    numbers.sort_unstable();
    numbers
}

#[test]
fn a_paused_mount_completes_its_tree_after_its_eviction() {
    scenario(Shape::SMALL, async |cluster| {
        let (paused, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        paused.mkdir("d").await.unwrap();
        for number in 0..100 {
            extract(&paused, number).await;
        }
        let pause = Fault::new(Kind::Pause, &["mount-1"]);
        pause.during(cluster, other.write("d/other", b"other")).await.unwrap();
        assert!(!cluster.has_session(paused.0.first_session));
        for number in 100..120 {
            extract(&paused, number).await;
        }
        paused.sync().await.unwrap();
        for number in 0..120 {
            let path = format!("d/{number}");
            let attr = other.stat(&path).await.unwrap();
            assert_eq!((attr.mode & 0o777, attr.mtime), (0o775, MTIME), "{path}");
            assert_eq!(other.read(&path).await.unwrap(), number.to_string().as_bytes());
        }
        assert_eq!(other.list("d").await.unwrap().len(), 121);
        check_at_rest(cluster).await;
    });
}

/// Programs use `mkdir` as a lock. The mount has acknowledged one that another mount then gets.
#[test]
fn a_lost_lock_directory_is_reported_once() {
    scenario(Shape::SMALL, async |cluster| {
        let (cut_off, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        let dir = cut_off.mkdir("d").await.unwrap();
        for number in 0..10 {
            cut_off.mkdir(&format!("d/{number}")).await.unwrap();
        }
        let cut = Fault::new(Kind::Cut, &["mount-1"]);
        cut.during(cluster, other.mkdir("d/9")).await.unwrap();
        // This waits for the replay, and fails only if the replay is still running.
        cut_off.sync().await.ok();
        let sync = || cut_off.call(move |fs| async move { fs.sync_directory(dir).await });
        assert_eq!([sync().await, sync().await], [Err(Errno::Io), Ok(())]);
        let unlock = || cut_off.rmdir("d/9");
        assert_eq!([unlock().await, unlock().await], [Err(Errno::Io), Ok(())]);
    });
}

#[test]
fn a_killed_mount_loses_only_its_last_names() {
    // More than may be deferred, so that a mount that loses all of them fails.
    const WRITTEN: usize = DEFERRED_MAX + 100;
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        files.mkdir("d").await.unwrap();
        for number in 0..WRITTEN {
            extract(&files, number).await;
        }
        let saved = numbers(&kill_mount(cluster).await).await;
        assert!(saved.iter().copied().eq(0..saved.len()), "there is a gap: {saved:?}");
        assert!((WRITTEN - DEFERRED_MAX..WRITTEN).contains(&saved.len()), "{}", saved.len());
        check_at_rest(cluster).await;
    });
}

#[test]
fn synced_names_and_lone_lock_files_survive_a_crash_of_all_machines() {
    scenario(Shape::SMALL, async |cluster| {
        for case in ["file", "directory", "lock"] {
            let (files, path) = (Files::on(cluster, 1), format!("{case}/below/f"));
            let dir = files.mkdir(case).await.unwrap();
            files.mkdir(&format!("{case}/below")).await.unwrap();
            if case == "lock" {
                // The first change after a pause is not deferred.
                sleep(Duration::from_millis(200)).await;
            }
            let file = files.open(&path).await.unwrap();
            match case {
                "file" => files.fsync(file).await,
                "directory" => {
                    files.call(move |fs| async move { fs.sync_directory(dir).await }).await
                }
                _ => Ok(()),
            }
            .unwrap();
            cluster.hosts.iter().for_each(|host| host.begin_outage());
            cluster.hosts.iter().for_each(|host| host.end_outage());
            wait_until_healthy(cluster).await;
            assert!(Files::on(cluster, 1).stat(&path).await.is_ok(), "{path} is lost");
        }
    });
}

/// Machines that claim jobs by removing their files have all listed the directory.
#[test]
fn removals_are_not_deferred_in_a_directory_that_others_read() {
    scenario(Shape::SMALL, async |cluster| {
        let (files, other) = (fill_and_remount(cluster, 100).await, Files::on(cluster, 2));
        assert_eq!(numbers(&other).await.len(), 100);
        remove(&files, 0..100).await;
        kill_mount(cluster).await;
        assert!(numbers(&other).await.is_empty());
    });
}

#[test]
fn a_killed_mount_loses_only_its_last_removals() {
    scenario(Shape::SMALL, async |cluster| {
        let files = fill_and_remount(cluster, 200).await;
        let dir = files.stat("d").await.unwrap().ino;
        assert_eq!(numbers(&files).await.len(), 200);
        remove(&files, 0..100).await;
        files.call(move |fs| async move { fs.sync_directory(dir).await }).await.unwrap();
        remove(&files, 100..200).await;
        let files = kill_mount(cluster).await;
        let left = numbers(&files).await;
        assert!((1..=100).contains(&left.len()), "{left:?}");
        assert!(left.iter().copied().eq(200 - left.len()..200), "there is a gap: {left:?}");
        for number in left.iter().map(usize::to_string) {
            assert_eq!(files.read(&format!("d/{number}")).await.unwrap(), number.as_bytes());
        }
        check_at_rest(cluster).await;
    });
}
