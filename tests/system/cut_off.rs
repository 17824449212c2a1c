//! Tests in which a mount is cut off until it loses its session, while another mount keeps working.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::common::cluster::text;
use crate::common::hosts::{CLIENT, Hosts};
use crate::common::mounts::{finish, read_line, spawn};
use crate::common::parked;
use crate::common::runner::{long, only_if_long, tests};
use crate::common::wait_for;
use crate::common::workloads::Workloads;
use crate::posix::calls::Mapping;

tests![
    programs_continue_after_an_outage_and_a_restart_of_the_monitors: Waits,
    waiting_calls_succeed_and_see_the_present: Waits,
    data_is_not_replayed_under_a_lost_lock: Waits,
    a_released_lock_still_protects_unsaved_data: Waits,
    a_job_is_claimed_by_one_machine_only: Waits,
    a_process_group_that_lost_its_lock_file_is_stopped: Waits,
    originals_stay_when_their_copies_are_lost: Waits,
    data_that_the_quota_refuses_is_parked: Waits,
];

const HANGS: Duration = Duration::from_secs(60);

/// A cluster, the mount that is going to be cut off, and the mount that stays.
fn start() -> (Hosts, PathBuf, PathBuf) {
    let mut hosts = Hosts::of(CLIENT, 3);
    let (here, there) = (hosts.mnt(), hosts.mount(4));
    (hosts, here, there)
}

fn open(path: &Path) -> File {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).open(path).expect("opened")
}

fn synced(path: &Path, content: &str) -> File {
    let file = open(path);
    file.write_all_at(content.as_bytes(), 0).and_then(|()| file.sync_all()).expect("written");
    file
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("read")
}

fn errno<T>(outcome: io::Result<T>) -> Option<i32> {
    outcome.err().map(|error| error.raw_os_error().expect("a system call has failed"))
}

fn parked(hosts: &Hosts, ino: u64) -> String {
    String::from_utf8(parked::copies(&hosts.parked(), ino).concat()).expect("it is text")
}

fn ino(file: &File) -> u64 {
    file.metadata().expect("there").ino()
}

/// Makes changes that the mount accepts but cannot send, in a new directory that `prepare` has
/// filled, and returns that directory's name. The mount is cut off afterwards.
///
/// A mount defers changes of names only while they follow one another closely. So the program keeps
/// busy until the cable is out, and starts again if it was held up and had to wait for the
/// monitors.
fn change_while_cut_off(
    hosts: &Hosts,
    prepare: impl Fn(&Path) + Sync,
    change: impl Fn(&Path) + Sync,
) -> String {
    let attempt = |number: u32| {
        let name = format!("attempt-{number}");
        let (dir, is_cut) = (hosts.mnt().join(&name), AtomicBool::new(false));
        let (progress, told) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(|| {
                fs::create_dir(&dir).expect("made");
                prepare(&dir);
                File::open(&dir).and_then(|dir| dir.sync_all()).expect("synced");
                let mut busy =
                    (0..).map(|number| fs::create_dir(dir.join(format!("busy-{number}"))));
                busy.next().expect("endless").expect("made");
                progress.send(()).expect("the test listens");
                while !is_cut.load(Ordering::SeqCst) {
                    busy.next().expect("endless").expect("made");
                    // This paces the loop, because a mount defers at most 1,024 changes.
                    thread::sleep(Duration::from_millis(2));
                }
                change(&dir);
                progress.send(()).expect("the test listens");
            });
            told.recv_timeout(HANGS).expect("the directory is prepared");
            hosts.net.cut(CLIENT);
            is_cut.store(true, Ordering::SeqCst);
            let is_deferred = told.recv_timeout(Duration::from_secs(2)).is_ok();
            if !is_deferred {
                hosts.net.heal();
            }
            is_deferred.then_some(name)
        })
    };
    (0..10).find_map(attempt).expect("the mount defers changes")
}

/// With `--long`, each program has its own mount, and the outage lasts two minutes.
fn programs_continue_after_an_outage_and_a_restart_of_the_monitors() {
    let (mounts, outage) = if long() { (4, Duration::from_secs(120)) } else { (1, Duration::ZERO) };
    let mut hosts = Hosts::of(CLIENT + mounts, 3);
    let absent = CLIENT + 1..=CLIENT + mounts;
    let mountpoints = Vec::from_iter(absent.clone().map(|host| hosts.mount(host)));
    let mut programs = Workloads::with_locks(hosts.scratch(), &mountpoints, &hosts.mnt());
    (0..5).for_each(|_| programs.none_is_stuck());

    absent.for_each(|host| hosts.net.cut(host));
    let since = Instant::now();
    wait_for("only the connected mount has a session", HANGS, || {
        (hosts.status()?["clients"].as_array()?.len() == 1).then_some(())
    });
    hosts.restart_monitors();
    thread::sleep(outage.saturating_sub(since.elapsed()));
    hosts.net.heal();

    (0..5).for_each(|_| programs.none_is_stuck());
    programs.finish();
    assert!(!hosts.parked().exists(), "data was parked");
    hosts.wait_healthy();
    hosts.assert_clean();
}

/// Keeps a dirty page under a lock until its input ends. This runs in its own process, because a
/// lost page would kill it with SIGBUS.
pub(crate) fn change_a_locked_mapping(path: &Path) {
    let file = synced(path, "old old");
    file.lock().expect("locked");
    let mapping = Mapping::of(&file, 7, libc::MAP_SHARED).expect("mapped");
    mapping.write(0, b"one");
    println!("dirty");
    io::read_to_string(io::stdin()).expect("read");
    mapping.write(4, b"two");
    mapping.sync().expect("the page is written back");
}

fn waiting_calls_succeed_and_see_the_present() {
    type Call = fn(&Path) -> io::Result<()>;
    let calls: [(&str, Call); 9] = [
        ("unlink", |dir| fs::remove_file(dir.join("f"))),
        ("replace", |dir| fs::rename(dir.join("g"), dir.join("f"))),
        ("mkdir", |dir| fs::create_dir(dir.join("new"))),
        ("rmdir", |dir| fs::remove_dir(dir.join("empty"))),
        ("create", |dir| fs::write(dir.join("new"), "new")),
        ("chmod", |dir| fs::set_permissions(dir.join("f"), Permissions::from_mode(0o600))),
        ("link", |dir| fs::hard_link(dir.join("f"), dir.join("new"))),
        ("truncate", |dir| File::create(dir.join("f")).map(drop)),
        ("flock", |dir| File::open(dir.join("f"))?.lock()),
    ];
    let (hosts, here, there) = start();
    // Made elsewhere, so that the mount under test holds none of these directories.
    for (name, _) in calls {
        fs::create_dir_all(there.join(name).join("empty")).expect("made");
        for file in ["f", "g"] {
            synced(&there.join(name).join(file), "old");
            assert_eq!(read(&here.join(name).join(file)), "old");
        }
    }
    let (mut log, lock) = (synced(&here.join("log"), "first"), open(&here.join("lock")));
    let guarded = synced(&here.join("guarded"), "old");
    lock.lock().expect("locked");
    let mut mapper = spawn(&here, "exec /proc/$PPID/exe --program map mapped");
    assert_eq!(read_line(&mut mapper), "dirty\n");

    hosts.net.cut(CLIENT);
    guarded.write_all_at(b"new", 0).expect("buffered");
    let begin = |(name, call): (&'static str, Call)| {
        let dir = here.join(name);
        (name, thread::spawn(move || call(&dir)))
    };
    let waiting = calls.map(begin);
    // This waits until the session has ended.
    let mut appending = File::options().append(true).open(there.join("log")).expect("opened");
    appending.write_all(b" second").and_then(|()| appending.sync_all()).expect("appended");
    let (began, has_begun) = mpsc::channel();
    let at_end: JoinHandle<io::Result<()>> = thread::spawn(move || {
        began.send(()).expect("the test listens");
        log.seek(SeekFrom::End(0))?;
        log.write_all(b" third").and_then(|()| log.sync_all())
    });
    has_begun.recv().expect("it begins");
    hosts.net.heal();

    at_end.join().expect("no panic").expect("appended");
    assert_eq!(read(&there.join("log")), "first second third");
    for (name, call) in waiting {
        assert_eq!(errno(call.join().expect("no panic")), None, "{name}");
    }
    guarded.sync_all().expect("no other machine has taken the lock");
    assert_eq!(read(&there.join("guarded")), "new");
    lock.set_len(0).expect("the handle still works");
    for name in ["lock", "mapped"] {
        let refusal = open(&there.join(name)).try_lock();
        assert!(matches!(refusal, Err(TryLockError::WouldBlock)), "{name} is no longer locked");
    }
    finish(mapper);
    assert_eq!(read(&there.join("mapped")), "one two");
}

fn data_is_not_replayed_under_a_lost_lock() {
    let (hosts, here, there) = start();
    let [locked, beside] = ["locked", "beside"].map(|name| synced(&here.join(name), "5"));
    let inos = [&locked, &beside].map(ino);
    synced(&here.join("draft"), "draft");
    locked.lock().expect("locked");
    let uncontested = open(&here.join("uncontested"));
    uncontested.lock().expect("locked");
    hosts.net.cut(CLIENT);
    [&locked, &beside].iter().for_each(|file| file.write_all_at(b"6", 0).expect("buffered"));
    let syncing = [locked, beside].map(|file| thread::spawn(move || errno(file.sync_all())));
    let publishing =
        thread::spawn(move || errno(fs::hard_link(here.join("draft"), here.join("final"))));

    let theirs = open(&there.join("locked"));
    theirs.lock().expect("it is free once the session has ended");
    hosts.net.heal();
    assert_eq!(syncing.map(|call| call.join().expect("no panic")), [Some(libc::EIO); 2]);
    assert_eq!(publishing.join().expect("no panic"), Some(libc::EIO));
    assert_eq!(["locked", "beside"].map(|name| read(&there.join(name))), ["5"; 2]);
    assert_eq!(inos.map(|ino| parked(&hosts, ino)), ["6"; 2]);
    assert!(!there.join("final").exists());
    assert_eq!(errno(uncontested.set_len(0)), Some(libc::EIO), "one conflict costs all locks");
    open(&there.join("uncontested")).try_lock().expect("it is free");
}

fn a_released_lock_still_protects_unsaved_data() {
    let (hosts, here, there) = start();
    let [count, later] = ["count", "later"].map(|name| synced(&here.join(name), "5"));
    let lock = open(&here.join("lock"));
    let attempt = |_| {
        lock.lock().expect("locked");
        count.write_all_at(b"6", 0).expect("buffered");
        lock.unlock().expect("unlocked");
        hosts.net.cut(CLIENT);
        later.write_all_at(b"7", 0).expect("buffered");
        let theirs = open(&there.join("lock"));
        theirs.lock().expect("it is free");
        let seen = read(&there.join("count"));
        hosts.net.heal();
        if seen == "5" {
            return Some(theirs);
        }
        // The data was committed before the cable came out.
        count.write_all_at(b"5", 0).and_then(|()| count.sync_all()).expect("written");
        None
    };
    let _theirs = (0..5).find_map(attempt).expect("the data is unsaved at the cut");
    assert_eq!(errno(count.sync_all()), Some(libc::EIO));
    later.sync_all().expect("it was written without a lock");
    assert_eq!(["count", "later"].map(|name| read(&there.join(name))), ["5", "7"]);
}

fn a_job_is_claimed_by_one_machine_only() {
    let (hosts, here, there) = start();
    let prepare = |dir: &Path| drop(open(&dir.join("job")));
    let claim = |dir: &Path| fs::rename(dir.join("job"), dir.join("job.taken")).expect("claimed");
    let name = change_while_cut_off(&hosts, prepare, |dir| {
        claim(dir);
        fs::write(dir.join("result"), "done").expect("written");
    });
    claim(&there.join(&name));
    hosts.net.heal();
    let job = here.join(&name).join("job.taken");
    assert_eq!(read(&job), "", "a reader does not use up the error");
    assert_eq!(errno(File::open(job).and_then(|job| job.sync_all())), Some(libc::EIO));
    assert!(!there.join(&name).join("result").exists(), "it has followed a lost claim");
}

fn a_process_group_that_lost_its_lock_file_is_stopped() {
    let (hosts, here, there) = start();
    // timeout(1) runs its command in a process group of its own.
    let work = "while read dir; do (set -C; : > $dir/lock); echo locked; done; timeout 60 touch result 2>&1; true";
    let job = Mutex::new(spawn(&here, &format!("exec setsid -w sh -c '{work}'")));
    let lock = |dir: &Path| {
        let job = &mut *job.lock().expect("no thread has panicked");
        writeln!(job.stdin.as_mut().expect("piped"), "{}", dir.display()).expect("written");
        assert_eq!(read_line(job).trim(), "locked");
    };
    let dir = change_while_cut_off(&hosts, |_| {}, lock);
    File::create_new(there.join(dir).join("lock")).expect("the other machine gets the lock");
    hosts.net.heal();
    wait_for("other programs may write", HANGS, || File::create(here.join("probe")).ok());
    let said = finish(job.into_inner().expect("no thread has panicked"));
    assert!(said.contains("Input/output error"), "{said}");
    assert!(!there.join("result").exists());
}

fn originals_stay_when_their_copies_are_lost() {
    only_if_long("a scenario of the simulator tells the same story");
    let (hosts, here, there) = start();
    let originals = ["a", "b", "c"];
    for name in originals {
        synced(&there.join(name), name);
        assert_eq!(read(&here.join(name)), name);
    }
    let copy = |dir: &Path| {
        fs::create_dir(dir.join("copies")).expect("made");
        for name in originals {
            fs::write(dir.join("copies").join(name), name).expect("copied");
        }
    };
    let name = change_while_cut_off(&hosts, |_| {}, copy);
    let removing =
        thread::spawn(move || originals.map(|name| errno(fs::remove_file(here.join(name)))));
    fs::create_dir(there.join(name).join("copies")).expect("the name is free");
    hosts.net.heal();
    assert_eq!(removing.join().expect("no panic"), [Some(libc::EIO); 3]);
    assert_eq!(originals.map(|name| read(&there.join(name))), originals);

    let root = File::open(hosts.mnt()).expect("opened");
    assert_eq!([(); 2].map(|()| errno(root.sync_data())), [Some(libc::EIO), None]);
    let sync = |()| hosts.okapifs(&["sync", &hosts.mnt().to_string_lossy()]).status.code();
    assert_eq!([(); 2].map(sync), [Some(1), Some(0)], "no other call uses up the report");
}

fn data_that_the_quota_refuses_is_parked() {
    only_if_long("a scenario of the simulator tells the same story");
    let (hosts, here, there) = start();
    let volume = there.join("volume");
    let created =
        hosts.okapifs(&["volume", "create", volume.to_str().expect("text"), "--quota", "2M"]);
    assert!(created.status.success(), "{}", text(&created));
    let (file, content) = (open(&here.join("volume/ours")), "new".repeat(100_000));
    let ino = ino(&file);
    let attempt = |_| {
        file.set_len(0).and_then(|()| file.write_all_at(content.as_bytes(), 0)).expect("buffered");
        hosts.net.cut(CLIENT);
        // This waits until the session has ended.
        let is_unsaved = read(&volume.join("ours")).is_empty();
        if !is_unsaved {
            hosts.net.heal();
        }
        is_unsaved
    };
    assert!((0..5).any(attempt), "the data is always committed before the cut");
    let mut theirs = open(&volume.join("theirs"));
    while theirs.write_all(&[7; 65_536]).is_ok() {}
    theirs.sync_all().expect("it fits");
    hosts.net.heal();
    assert_eq!(errno(file.sync_all()), Some(libc::EDQUOT));
    assert!(parked(&hosts, ino) == content, "other bytes are parked");
}
