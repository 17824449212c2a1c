//! Scenarios in which a mount's daemon is killed, and its keeper starts another.

use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use tokio::join;
use tokio::time::sleep;

use crate::cluster::{Cluster, Mount, Shape};
use crate::faults::{Fault, Kind};
use crate::programs::{READ_WRITE, ROOT, new_inode};
use crate::run::scenario;
use okapifs_client::fs::{Allocate, Handle, Lock, Place, SetAttr};
use okapifs_client::journal::requests::{is_resent, without_receipts};
use okapifs_client::{Fs, WalFile};
use okapifs_protocol::types::{Errno, FileKind, Ino, LockKind, LockMode, LockOwner, LockRange};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::mutations::{RenameMode, XattrMode};
use okapifs_runtime::sim::process;

const END: Place = Place::End { offset: 0, known: None };

/// Makes one request on a mount.
macro_rules! request {
    ($mount:expr, $($call:tt)*) => {
        $mount.thread().request(move |fs: Arc<Fs>| async move { fs.$($call)* }).await
    };
}

async fn create(mount: &Mount, dir: Ino, name: &str) -> (Ino, Handle) {
    mount.thread().create(ROOT, dir, name.to_owned()).await.unwrap()
}

async fn append(mount: &Mount, handle: Handle, data: &[u8], syncs: bool) -> u64 {
    mount.thread().write(handle, END, Bytes::copy_from_slice(data), syncs).await.unwrap()
}

async fn read(mount: &Mount, ino: Ino) -> Vec<u8> {
    let handle = request!(mount, open(ino, READ_WRITE).await).unwrap();
    let parts = request!(mount, read(handle, 0, 1 << 20).await).unwrap();
    mount.thread().release(handle).await;
    parts.concat()
}

async fn lock(mount: &Mount, handle: Handle, waits: bool) -> Result<(), Errno> {
    let (owner, mode) = (LockOwner(handle.0), Some(LockMode::Exclusive));
    let lock = Lock { kind: LockKind::Flock, owner, pid: 1, range: LockRange::WHOLE, mode };
    request!(mount, set_lock(handle, lock, waits).await.map(|granted| granted.keep()))
}

/// Runs `script` again and again, and kills the daemon one kill point later each time.
async fn at_every_kill_point(cluster: &Cluster, script: impl AsyncFn(&Mount, &Mount, Ino)) {
    let (mount, other) = (cluster.mount(1), cluster.mount(2));
    for point in 0.. {
        log::warn!("kill point {point}");
        let new = || new_inode(FileKind::Directory);
        let dir =
            request!(mount, make(ROOT, Ino::ROOT, format!("{point}").as_bytes(), new()).await);
        let daemon = mount.daemon();
        daemon.kill_after(Some(point));
        script(&mount, &other, dir.unwrap().ino).await;
        daemon.kill_after(None);
        assert!(cluster.has_session(mount.first_session));
        if !daemon.is_dead() {
            return assert!(point > 20, "the script has only {point} kill points");
        }
    }
}

#[test]
fn a_kill_at_any_point_changes_content_once() {
    scenario(Shape::SMALL, async |cluster| {
        at_every_kill_point(cluster, async |mount, other, dir| {
            let (ino, handle) = create(mount, dir, "file").await;
            assert_eq!(append(mount, handle, &[1; 5000], false).await, 0);
            request!(
                mount,
                setattr(ino, SetAttr { mode: Some(0o600), ..SetAttr::default() }).await
            )
            .unwrap();
            assert_eq!(append(mount, handle, &[2; 100], true).await, 5000);
            assert_eq!(append(mount, handle, &[3; 9000], false).await, 5100);
            request!(mount, setattr(ino, SetAttr { size: Some(9000), ..SetAttr::default() }).await)
                .unwrap();
            request!(mount, fallocate(handle, 10, 8290, Allocate::Punch).await).unwrap();
            mount.thread().release(handle).await;
            assert!(read(other, ino).await == [&[1; 10][..], &[0; 8290], &[3; 700]].concat());
            assert_eq!(request!(other, getattr(ino).await).unwrap().mode, 0o600);
        })
        .await;
    });
}

#[test]
fn a_kill_at_any_point_keeps_a_wal_database_on_one_mount() {
    async fn join(mount: &Mount, ino: Ino) -> (Handle, Result<(), Errno>) {
        let open = move |fs: Arc<Fs>| async move {
            fs.locks.wal.mark(ino, Some(WalFile::Index));
            fs.open(ino, READ_WRITE).await
        };
        let handle = mount.thread().request(open).await.unwrap();
        let (owner, range) = (LockOwner(handle.0), LockRange { start: 128, end: 128 });
        let lock =
            Lock { kind: LockKind::Posix, owner, pid: 1, range, mode: Some(LockMode::Shared) };
        (handle, request!(mount, set_lock(handle, lock, false).await.map(|granted| granted.keep())))
    }
    scenario(Shape::SMALL, async |cluster| {
        at_every_kill_point(cluster, async |mount, other, dir| {
            let (ino, _) = create(other, dir, "db-shm").await;
            let (theirs, joined) = join(other, ino).await;
            assert_eq!((joined, join(mount, ino).await.1), (Ok(()), Err(Errno::WouldBlock)));
            other.thread().release(theirs).await;
            other.fs().unwrap().locks.settle(ino).await;
            join(mount, ino).await.1.expect("the database is free");
            join(mount, ino).await.1.expect("the first lock was downgraded");
            assert_eq!(join(other, ino).await.1, Err(Errno::WouldBlock));
        })
        .await;
    });
}

#[test]
fn a_kill_at_any_point_changes_names_once() {
    scenario(Shape { is_encrypted: true, ..Shape::SMALL }, async |cluster| {
        at_every_kill_point(cluster, async |mount, other, dir| {
            let fifo = || new_inode(FileKind::Fifo);
            let first = request!(mount, make(ROOT, dir, b"a", fifo()).await).unwrap().ino;
            request!(mount, rename(dir, b"a", dir, b"b", RenameMode::NoReplace).await).unwrap();
            // The changes after this one are no longer deferred.
            request!(other, lookup(dir, b"b").await).unwrap();
            let (second, handle) = create(mount, dir, "a").await;
            request!(mount, rename(dir, b"a", dir, b"b", RenameMode::Exchange).await).unwrap();
            request!(mount, link(second, dir, b"c").await).unwrap();
            request!(mount, unlink(dir, b"b").await).unwrap();
            request!(mount, setxattr(second, b"user.x", b"", XattrMode::Create, false).await)
                .unwrap();
            mount.thread().release(handle).await;
            let entries = request!(other, readdir(dir, 0, 10, false).await).unwrap().entries;
            let mut names = Vec::from_iter(entries.iter().map(|entry| (entry.name[0], entry.ino)));
            names.sort_unstable();
            assert_eq!(names, [(b'a', first), (b'c', second)]);
            assert!(mount.fs().is_none_or(|fs| fs.files.all_open().is_empty()));
        })
        .await;
    });
}

#[test]
fn a_kill_at_any_point_neither_frees_nor_leaks_a_lock() {
    scenario(Shape::SMALL, async |cluster| {
        at_every_kill_point(cluster, async |mount, other, dir| {
            let (ino, handle) = create(mount, dir, "file").await;
            lock(mount, handle, true).await.unwrap();
            let theirs = request!(other, open(ino, READ_WRITE).await).unwrap();
            assert_eq!(lock(other, theirs, false).await, Err(Errno::WouldBlock));
            mount.thread().release(handle).await;
            lock(other, theirs, true).await.unwrap();
        })
        .await;
    });
}

#[test]
fn a_snapshot_during_a_restart_has_the_unsaved_writes() {
    scenario(Shape::SMALL, async |cluster| {
        let (mount, other) = (&cluster.mount(1), &cluster.mount(2));
        let (_, handle) = create(mount, Ino::ROOT, "file").await;
        append(mount, handle, b"saved", true).await;
        // The lookup recalls the directory, so the snapshot waits only for the file.
        request!(other, lookup(Ino::ROOT, b"file").await).unwrap();
        append(mount, handle, b", unsaved", false).await;
        mount.daemon().kill();
        let snapshot = Request::CreateSnapshot { directory: Ino::ROOT, name: "s".to_owned() };
        cluster.admin.change(snapshot).await.unwrap();
        let mut ino = Ino::ROOT;
        for name in [".snapshot", "s", "file"] {
            ino = request!(other, lookup(ino, name.as_bytes()).await).unwrap().ino;
        }
        assert_eq!(request!(other, getattr(ino).await).unwrap().size, 14);
    });
}

#[test]
fn a_poisonous_request_fails_alone() {
    scenario(Shape::SMALL, async |cluster| {
        let mount = &cluster.mount(1);
        let ((ino, handle), thread) = (create(mount, Ino::ROOT, "file").await, mount.thread());
        let poison = thread.request(|_| async {
            sleep(Duration::from_millis(1)).await;
            process::current().unwrap().kill();
            Ok(())
        });
        let appends = async {
            for byte in 0..10 {
                append(mount, handle, &[byte], true).await;
            }
        };
        assert_eq!(join!(poison, appends).0, Err(Errno::Io));
        assert!(thread.may_fail.get());
        assert_eq!(read(&cluster.mount(2), ino).await, Vec::from_iter(0..10));
    });
}

#[test]
fn a_crash_with_an_expired_session_ends_in_a_replay_or_an_error() {
    scenario(Shape::SMALL, async |cluster| {
        let (mount, other) = (&cluster.mount(1), &cluster.mount(2));
        let (unchanged, kept) = create(mount, Ino::ROOT, "unchanged").await;
        let (changed, lost) = create(mount, Ino::ROOT, "changed").await;
        let away = async {
            join!(append(mount, kept, b"kept", false), append(mount, lost, b"lost", false));
            mount.daemon().kill();
            let theirs = request!(other, open(changed, READ_WRITE).await).unwrap();
            append(other, theirs, b"theirs", true).await;
        };
        Fault::new(Kind::Cut, &["mount-1"]).during(cluster, away).await;
        request!(mount, fsync(kept).await).unwrap();
        // The error must survive one crash before it is reported, and one in the middle.
        mount.daemon().kill();
        request!(mount, fsync(kept).await).unwrap();
        mount.daemon().kill_after(Some(7));
        assert_eq!(request!(mount, fsync(lost).await), Err(Errno::Io));
        assert_eq!(read(other, unchanged).await, b"kept");
        assert_eq!(read(other, changed).await, b"theirs");
    });
}

#[test]
fn a_resent_request_fails_if_its_deferred_change_was_lost() {
    scenario(Shape::SMALL, async |cluster| {
        let (mount, other) = (&cluster.mount(1), &cluster.mount(2));
        let (new_dir, fifo) = (|| new_inode(FileKind::Directory), || new_inode(FileKind::Fifo));
        let dir = request!(mount, make(ROOT, Ino::ROOT, b"dir", new_dir()).await).unwrap().ino;
        request!(mount, make(ROOT, dir, b"first", fifo()).await).unwrap();
        request!(mount, sync_directory(dir).await).unwrap();
        // The first daemon defers the change and dies before its reply. The second dies at once, so
        // the third runs the request only after its replay.
        let runs = Arc::new(AtomicU8::new(0));
        let make = move |fs: Arc<Fs>| async move {
            let run = runs.fetch_add(1, Relaxed);
            if run != 1 {
                fs.make(ROOT, dir, b"name", fifo()).await?;
            }
            if run < 2 {
                process::current().unwrap().kill();
                std::future::pending::<()>().await;
            }
            Ok(())
        };
        let ours = async {
            sleep(Duration::from_millis(1)).await;
            mount.thread().request(make).await
        };
        let theirs = async {
            sleep(Duration::from_secs(1)).await;
            request!(other, make(ROOT, dir, b"name", new_dir()).await).unwrap();
        };
        let cut = Fault::new(Kind::Cut, &["mount-1"]);
        assert_eq!(join!(cut.during(cluster, theirs), ours).1, Err(Errno::Io));
    });
}

#[test]
fn a_kill_while_an_unsaved_file_is_removed_is_not_a_loss() {
    scenario(Shape::SMALL, async |cluster| {
        at_every_kill_point(cluster, async |mount, _, dir| {
            let (ino, handle) = create(mount, dir, "file").await;
            append(mount, handle, b"unsaved", false).await;
            mount.thread().release(handle).await;
            let unlink = move |fs: Arc<Fs>| async move {
                // A new daemon finds that the kernel refers to the file of the pending call.
                if is_resent() {
                    fs.refers(ino);
                }
                fs.unlink(dir, b"file").await
            };
            mount.thread().request(unlink).await.unwrap();
            request!(mount, sync_directory(dir).await).unwrap();
        })
        .await;
    });
}

#[test]
fn a_write_during_a_restart_does_not_split_a_hole_punch() {
    scenario(Shape::SMALL, async |cluster| {
        at_every_kill_point(cluster, async |mount, other, dir| {
            let (ino, handle) = create(mount, dir, "file").await;
            append(mount, handle, &[1; 10_000], false).await;
            let punch = move |fs: Arc<Fs>| async move {
                if is_resent() {
                    let data = Bytes::from_static(&[2; 10_000]);
                    without_receipts(fs.write(handle, Place::At(0), data, false)).await?;
                }
                fs.fallocate(handle, 4000, 5000, Allocate::Punch).await
            };
            mount.thread().request(punch).await.unwrap();
            let hole = &read(other, ino).await[4000..9000];
            assert!(hole == [0; 5000] || hole == [2; 5000]);
        })
        .await;
    });
}

#[test]
fn a_removed_file_in_use_outlives_its_last_handle() {
    scenario(Shape::SMALL, async |cluster| {
        let (mount, other) = (&cluster.mount(1), &cluster.mount(2));
        for is_leased_again in [false, true] {
            let (ino, handle) = create(mount, Ino::ROOT, "file").await;
            append(mount, handle, b"content", true).await;
            let bound = async {
                request!(other, unlink(Ino::ROOT, b"file").await).unwrap();
                sleep(Duration::from_secs(5)).await;
                if is_leased_again {
                    request!(mount, getattr(ino).await).unwrap();
                }
                mount.thread().release(handle).await;
                sleep(Duration::from_secs(30)).await;
                assert_eq!(read(mount, ino).await, b"content");
            };
            mount.referring_to(ino, bound).await;
        }
    });
}
