//! Tests in which disks fill up, first one at a time and then all of them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use okapifs_monitor::store::disk::DiskStore;
use okapifs_monitor::store::{Read, Store};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::common::cluster::{Cluster, need_fuse, success, text};
use crate::common::disks::SmallDisk;
use crate::common::files::Random;
use crate::common::runner::{long, tests};
use crate::common::wait_for;

/// How long the monitors may take to say what a disk has been for a while.
const TO_NOTICE: Duration = Duration::from_secs(20);
/// How long deleted space may take to come back.
const TO_COME_BACK: Duration = Duration::from_secs(60);
const FILE_BYTES: usize = 4 << 20;

tests![
    full_disks_lose_nothing,
    history_of_deleted_files_yields_space_to_new_writes,
    a_small_disk_that_has_everything_is_emptied_again,
    a_monitor_with_a_large_store_survives_a_full_disk,
    unfinished_files_do_not_keep_a_monitor_down,
    a_store_keeps_the_space_for_its_compactions
];

/// What histories hold gives way to what is written: nobody who has deleted enough is refused.
fn history_of_deleted_files_yields_space_to_new_writes() {
    const MIB: u32 = 128;
    let cluster = Cluster::new(3, 2, 1);
    cluster.down();
    let _disks =
        [1, 2, 3].map(|n| SmallDisk::under(&cluster.root().join(format!("server-{n}")), MIB));
    cluster.up();
    cluster.wait_healthy();
    let mut files = Files { dir: cluster.mnt(), synced: Vec::new(), next: 0 };
    // Of twice a disk's bytes, which is what fits, most.
    let count = MIB * 3 / 2 / 4;
    // Twenty take longer than one writer waits for room.
    for round in 0..if long() { 20 } else { 3 } {
        for number in 0..count {
            files.write().unwrap_or_else(|error| panic!("round {round}, file {number}: {error}"));
        }
        files.check();
        files.synced.drain(..).for_each(|number| {
            fs::remove_file(files.dir.join(format!("file {number}"))).expect("deleted");
        });
    }
    cluster.assert_clean();
    cluster.down();
}

fn full_disks_lose_nothing() {
    let cluster = Cluster::new(4, 2, 1);
    cluster.down();
    let names = ["server-1", "server-2", "server-3", "server-4"];
    let mib = if long() { 512 } else { 64 };
    let disks = names.map(|name| SmallDisk::under(&cluster.root().join(name), mib));
    cluster.up();
    cluster.wait_healthy();
    let mut files = Files { dir: cluster.mnt(), synced: Vec::new(), next: 0 };

    for (name, disk) in names.iter().zip(&disks) {
        disk.leave(0);
        files.write().expect("three others have room");
        let said = format!("server {name} is full");
        wait_for(&said, TO_NOTICE, || {
            cluster.status()["reasons"].to_string().contains(&said).then_some(())
        });
        files.write().expect("three others have room");
        disk.clear();
    }
    files.check();

    let refused = loop {
        if let Err(error) = files.write() {
            break error;
        }
    };
    assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
    let all = files.synced.len();
    println!("{all} files of 4 MiB fit on four disks of {mib} MiB");
    // As many as a disk has MiB would be all four disks. There is parity, and the last ones are
    // mirrored.
    assert!(all > mib as usize * 3 / 8, "much room was left");
    // What did not fit in one piece may still fit in small ones: they are written until nothing
    // does. (On disks as small as these, a sync may be refused before a write is: a single stripe
    // is more than what is kept for such cases.)
    let mut more = File::create(cluster.mnt().join("more")).expect("a name has room");
    wait_for("`write` itself refuses", TO_NOTICE, || {
        let written = more.write_all(&vec![1; 1 << 20]);
        more.sync_data().ok();
        written.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull).then_some(())
    });
    drop(more);
    fs::remove_file(cluster.mnt().join("more")).expect("deleting works");
    wait_for("`status` says so", TO_NOTICE, || {
        cluster.status()["reasons"].to_string().contains("the servers are full").then_some(())
    });
    files.check();
    let events = cluster.events();
    let is_told = |name| events.contains(&format!("disk-full       {name}: "));
    assert!(names.into_iter().all(is_told), "{events}");

    let since = Instant::now();
    files.remove_every_second();
    for _ in 0..all / 4 {
        wait_for("deleted space is there again", TO_COME_BACK, || files.write().ok());
    }
    let took = since.elapsed();
    println!("half was deleted, and a quarter written again after {:.1} s", took.as_secs_f32());
    assert!(took < TO_COME_BACK, "{took:?}");
    files.check();
    cluster.assert_clean();
    cluster.down();
}

/// Monitor and servers share a disk that is as fast as memory: whatever they promise one another,
/// it is written in a moment.
fn a_small_disk_that_has_everything_is_emptied_again() {
    const MIB: u32 = 400;
    let cluster = Cluster::new(3, 2, 1);
    cluster.down();
    let disk = SmallDisk::under(&cluster.root(), MIB);
    // Its processes end before it goes.
    let (disk, cluster) = (disk, cluster);
    cluster.up();
    cluster.wait_healthy();
    let big = cluster.mnt().join("big");
    for round in 0..2 {
        let content = Random::new(round).bytes(1 << 20);
        let mut file = File::create(&big).expect("a name has room");
        let written = (0..MIB).try_for_each(|_| file.write_all(&content));
        let refused = written.and_then(|()| file.sync_all()).expect_err("more than fits");
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
        drop(file);
        // A monitor keeps an eighth, of which it may have taken some itself by now.
        let left = disk.free() >> 20;
        println!("{left} MiB are left");
        assert!(left > u64::from(MIB) / 16, "{left} MiB");
        // A program of its own: it can be killed if it hangs.
        success(Command::new("timeout").args(["-s", "KILL", "60", "rm"]).arg(&big));
        wait_for("deleted space is there again", TO_COME_BACK, || {
            fs::write(cluster.mnt().join("after"), &content).ok()
        });
    }
    cluster.assert_clean();
    cluster.down();
    // Else the directory under it would stay.
    drop(disk);
}

/// A cluster whose monitor has a disk of its own. The cluster is to be dropped first.
fn with_small_monitor_disk(mib: u32) -> (SmallDisk, Cluster) {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    cluster.down();
    (SmallDisk::under(&cluster.root().join("monitor-1"), mib), cluster)
}

/// Each start adds a table, so a compaction becomes due that is larger than the free space.
fn a_monitor_with_a_large_store_survives_a_full_disk() {
    const FILES: u64 = 600;
    let (disk, cluster) = with_small_monitor_disk(256);
    cluster.up();
    let path = |number: u64| cluster.mnt().join(number.to_string());
    let value = |number: u64| Random::new(number).bytes(60_000);
    for number in 0..FILES {
        File::create(path(number)).expect("created");
        setxattr(path(number), "user.large", &value(number), XattrFlags::empty()).expect("set");
    }
    cluster.down();
    disk.leave(22 << 20);
    let mut read = vec![0; 60_000];
    for number in 0..5 {
        cluster.up();
        success(Command::new("timeout").args(["-s", "KILL", "30", "rm"]).arg(path(number)));
        getxattr(path(FILES - 1 - number), "user.large", &mut read).expect("read");
        assert!(read == value(FILES - 1 - number));
        cluster.down();
    }
    cluster.up();
    let log = || fs::read_to_string(cluster.root().join("logs/monitor-1.log")).expect("read");
    assert!(log().contains("too full to compact") && !log().contains("No space left"), "{}", log());
    disk.clear();
    wait_for("it compacts", TO_NOTICE, || log().contains("has space to compact").then_some(()));
    cluster.wait_healthy();
    cluster.assert_clean();
    cluster.down();
}

fn unfinished_files_do_not_keep_a_monitor_down() {
    let (disk, cluster) = with_small_monitor_disk(128);
    let monitor = cluster.root().join("monitor-1");
    fs::create_dir(monitor.join("store/state.2")).expect("made");
    let table = "store/state.1/keyspaces/1/tables/9999";
    for leftover in ["store/state.2/0.jnl", table, "raft/state.spool"] {
        disk.leave(0);
        fs::rename(monitor.join("ballast"), monitor.join(leftover)).expect("renamed");
        cluster.up();
        fs::write(cluster.mnt().join("file"), leftover).expect("written");
        cluster.down();
    }
}

/// Another program takes all that a server would, and then the store is rewritten.
fn a_store_keeps_the_space_for_its_compactions() {
    const PAIRS: u64 = 400;
    need_fuse();
    let scratch = tempfile::tempdir().expect("temporary directory");
    let dir = scratch.path().join("disk");
    fs::create_dir(&dir).expect("made");
    let disk = SmallDisk::under(&dir, 1024);
    let value = |round: u64, number: u64| Random::new(round * PAIRS + number).bytes(100_000);
    // In scattered order, so that all tables overlap.
    let key = |number: u64| (number * 37 % PAIRS).to_be_bytes();
    let write = |store: &DiskStore, round, number| {
        let pair = (key(number).into(), Some(value(round, number).into()));
        store.write(&[pair].into()).expect("written");
        store.persist().expect("persisted");
    };
    let first = DiskStore::open(&dir).expect("opened");
    (0..PAIRS).for_each(|number| write(&first, 0, number));
    drop(first);
    let store = DiskStore::open(&dir).expect("opened");
    let tables = dir.join("state.1/keyspaces/1/tables");
    wait_for("it holds as much as its tables take", TO_NOTICE, || {
        let du = Command::new("du").arg("-sk").arg(&dir).output().expect("it can be run");
        let named: u64 = text(&du).split_whitespace().next()?.parse().ok()?;
        ((1024 << 20) - disk.free() > (named << 10) + (30 << 20)).then_some(())
    });
    let old = fs::read_dir(tables).expect("listed").map(|entry| entry.expect("listed").path());
    let old: Vec<_> = old.collect();
    disk.leave(160 << 20);
    let mut rewritten = 0;
    wait_for("the old tables are replaced", TO_COME_BACK, || {
        let next = PAIRS.min(rewritten + 5);
        (rewritten..next).for_each(|number| write(&store, 1, number));
        rewritten = next;
        old.iter().any(|table| !table.exists()).then_some(())
    });
    for number in 0..PAIRS {
        let found = store.get(&key(number)).expect("read").expect("there");
        assert!(*found == value(u64::from(number < rewritten), number), "pair {number} differs");
    }
}

/// Files on a mount, and which of them were promised to be there.
struct Files {
    dir: PathBuf,
    synced: Vec<u64>,
    next: u64,
}

impl Files {
    /// Writes one more, and waits until it is durable. One that has no room is removed again.
    fn write(&mut self) -> io::Result<()> {
        self.next += 1;
        let path = self.path(self.next);
        let written = File::create(&path).and_then(|mut file| {
            file.write_all(&Random::new(self.next).bytes(FILE_BYTES))?;
            file.sync_all()
        });
        match written {
            Ok(()) => self.synced.push(self.next),
            Err(_) => fs::remove_file(path).expect("deleting works"),
        }
        written
    }

    fn remove_every_second(&mut self) {
        let (gone, kept) = self.synced.iter().partition(|number| **number % 2 == 0);
        self.synced = kept;
        let gone: Vec<u64> = gone;
        gone.iter().for_each(|number| fs::remove_file(self.path(*number)).expect("deleted"));
    }

    fn check(&self) {
        for number in &self.synced {
            let content = fs::read(self.path(*number)).expect("read");
            assert!(content == Random::new(*number).bytes(FILE_BYTES), "file {number} differs");
        }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("file {number}"))
    }
}
