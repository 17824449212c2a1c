//! Tests of leases with two mounts of one tree: cached queries are not repeated, and each mount
//! sees the other's changes immediately.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, RenameFlags, StatxFlags, fstat, open, renameat_with, statx,
};

use crate::common::cluster::{Cluster, is_stopped, send};
use crate::common::files::{Random, copy, make_tree};
use crate::common::mounts::{count, messages, shell, two_mounts, xattr};
use crate::common::parked;
use crate::common::runner::{long, skip, tests};
use crate::common::stopped_thread::StoppedThread;
use crate::common::{wait_for, wait_until};
use crate::posix::calls::Mapping;

/// A change that waits for another client's kernel waits for its second at most; beyond this
/// something hangs.
const HANGS: Duration = Duration::from_secs(10);
/// Length of a record that readers look at as a whole.
const RECORD: usize = 8192;

tests![
    reading_a_cached_tree_again_sends_no_requests,
    a_change_is_one_message,
    attributes_of_new_files_go_with_their_content,
    small_files_are_fetched_together,
    attributes_and_maps_are_fetched_ahead,
    the_next_files_of_a_listing_are_fetched_ahead,
    a_long_read_fetches_each_byte_once,
    changes_on_one_mount_are_visible_on_another_at_once: Quick,
    a_name_moved_into_a_shared_directory_vanishes_when_another_mount_renames_it,
    a_mapping_shows_writes_from_another_mount,
    an_open_file_stays_readable_after_its_own_mount_removes_it,
    a_removed_file_lives_on_where_it_is_open,
    getcwd_works_while_another_mount_changes_the_parent_directory,
    tail_follows_the_other_mount,
    two_mounts_work_in_one_directory,
    two_mounts_begin_in_new_directories,
    concurrent_readers_never_see_overwritten_data,
    readers_of_a_growing_file_see_all_completed_appends,
    the_kernel_is_notified_when_an_open_file_has_grown,
    a_chmod_applies_at_once_to_an_open_file_that_has_grown,
    a_size_notification_leaves_no_empty_page,
    a_reader_sees_no_zeros_before_a_local_append_returns,
    a_reply_that_the_kernel_applies_late_leaves_no_old_size,
    leases_outlive_no_leader,
    a_stopped_reader_keeps_its_session_and_shows_no_old_data: Waits,
    a_mount_that_was_stopped_overwrites_nothing: Waits,
];

fn reading_a_cached_tree_again_sends_no_requests() {
    let (cluster, one, two) = two_mounts();
    let source = cluster.scratch().join("source");
    make_tree(&source, if long() { 5000 } else { 300 }, 1, 7);
    copy(&source, &one.join("tree"));
    shell(&one, "mkdir work && cp -r 'tree/dir 0' work && cd work && git init -q . && git add .");
    shell(&one, "cd work && git -c user.name=a -c user.email=a@localhost commit -qm all");
    cluster.sync();
    let looks = [
        "ls -lR .",
        // But for when they were read last: the next look reads them.
        "find . -type f -exec stat -c '%n %i %f %h %u %g %s %b %y %z %w' {} +",
        "grep -rc . . || true",
        "ls nothing || true",
        // Without the lock file that it otherwise makes and removes each time.
        "git -C work --no-optional-locks status --porcelain",
    ];
    for mount in [one, two] {
        let told: Vec<String> = looks.iter().map(|look| shell(&mount, look)).collect();
        // The long run's tree exceeds the mount's own cache, and some machines evict pages even
        // though memory is free.
        let _locked = long().then(|| lock_in_memory(&mount));
        // Readahead may still be running, and the writer returns its reserved space after a second
        // or two.
        wait_until("the mount sends no request for three seconds", 6 * HANGS, || {
            let stats = xattr(&mount, "user.okapifs.stats");
            let (before, since) = (messages(&mount), Instant::now());
            while since.elapsed() < Duration::from_secs(3) {
                let again: Vec<String> = looks.iter().map(|look| shell(&mount, look)).collect();
                assert_eq!(told, again);
            }
            let changes = || format!("from\n{stats}to\n{}", xattr(&mount, "user.okapifs.stats"));
            (messages(&mount) == before).then_some(()).ok_or_else(changes)
        });
    }
}

/// Keeps the content of all files below `dir` in the page cache.
fn lock_in_memory(dir: &Path) -> Vec<Mapping> {
    let mut locked = Vec::new();
    for entry in fs::read_dir(dir).expect("opened") {
        let path = entry.expect("listed").path();
        let is = path.symlink_metadata().expect("found");
        if is.is_dir() {
            locked.extend(lock_in_memory(&path));
        } else if is.is_file() && is.len() > 0 {
            let file = File::open(path).expect("opened");
            locked.push(Mapping::locked(&file, is.len() as usize).expect("mapped"));
        }
    }
    locked
}

/// Also of a file that is larger than what the mount caches.
fn a_long_read_fetches_each_byte_once() {
    let (cluster, one, two) = two_mounts();
    let (size, mut random) = (256, Random::new(3));
    let piece = random.bytes(1 << 20);
    let mut file = File::create(one.join("long")).expect("made");
    (0..size).for_each(|_| file.write_all(&piece).expect("written"));
    cluster.sync();
    let before = count(&two, "server_calls ");
    let mut file = File::open(two.join("long")).expect("opened");
    let mut read = vec![0; 1 << 20];
    for _ in 0..size {
        file.read_exact(&mut read).expect("read");
        assert!(read == piece);
    }
    // Of 1 MiB each; it begins with shorter ones, and what was written slowly lies in shorter
    // shards.
    let calls = count(&two, "server_calls ") - before;
    assert!(calls <= size * 130 / 100, "{calls} calls for {size} MiB");
}

fn small_files_are_fetched_together() {
    let (cluster, one, two) = two_mounts();
    // All are made first, so that their contents are written at one time also on a busy machine.
    let files: Vec<_> =
        (0..200).map(|name| File::create(one.join(name.to_string())).expect("made")).collect();
    for (name, mut file) in files.into_iter().enumerate() {
        file.write_all(&[name as u8; 5000]).expect("written");
    }
    cluster.sync();
    let before = count(&two, "server_calls ");
    for name in (0..200).map(|turn| turn * 77 % 200) {
        assert_eq!(fs::read(two.join(name.to_string())).expect("read"), [name as u8; 5000]);
    }
    let calls = count(&two, "server_calls ") - before;
    assert!(calls < 100, "{calls} calls for 200 files");
}

/// A program that makes, looks at, renames and removes files costs a message a change, and little
/// else.
fn a_change_is_one_message() {
    let (_cluster, one, two) = two_mounts();
    let dir = one.join("d");
    fs::create_dir(&dir).expect("made");
    let count = 200;
    let name = |what: &str, number: u64| dir.join(format!("{what} {number}"));
    let before = messages(&one);
    for number in 0..count {
        drop(File::create_new(name("new", number)).expect("made"));
        assert_eq!(fs::metadata(name("new", number)).expect("there").len(), 0);
    }
    for number in 0..count {
        fs::rename(name("new", number), name("old", number)).expect("renamed");
        assert_eq!(
            fs::metadata(name("new", number)).expect_err("gone").kind(),
            ErrorKind::NotFound
        );
    }
    (0..count).for_each(|number| fs::remove_file(name("old", number)).expect("removed"));
    let (sent, changes) = (messages(&one) - before, 3 * count);
    println!("{sent} messages for {changes} changes");
    // Numbers of inodes, grants and pins go and come many at a time, but not how many at a time is
    // certain.
    assert!(sent <= changes + changes / 4, "{sent} messages for {changes} changes");
    assert_eq!(fs::read_dir(two.join("d")).expect("there").count(), 0);
}

fn attributes_and_maps_are_fetched_ahead() {
    let (cluster, one, two) = two_mounts();
    let files = 500;
    shell(&one, &format!("mkdir d; for n in $(seq {files}); do echo $n > d/$n; done"));
    cluster.sync();
    let before = count(&two, "monitor_calls ");
    assert_eq!(
        shell(&two, &format!("cd d; cat $(seq {files})")),
        shell(&two, &format!("seq {files}"))
    );
    let sent = count(&two, "monitor_calls ") - before;
    // A lookup and a map for each would be two.
    assert!(sent < files / 4, "{sent} messages for {files} files");
}

fn the_next_files_of_a_listing_are_fetched_ahead() {
    let (cluster, one, two) = two_mounts();
    // Each file stays in a stripe of its own: none comes as a neighbour.
    let janitor = cluster.unit_pid("janitor");
    send(janitor, libc::SIGSTOP);
    shell(&one, "mkdir d; cd d; for n in $(seq 300); do echo $n > $n; sync $n; done");
    cluster.have_done(&["snapshot", "create", "s", &one.to_string_lossy()]);
    let (dir, read) = (two.join("d"), 100);
    shell(&dir, "ls -l");
    let names: Vec<_> = shell(&dir, "ls -U").lines().map(str::to_owned).collect();
    let cat = |dir: &Path, names: &[String]| shell(dir, &format!("cat {}", names.join(" ")));
    let before = count(&two, "server_calls ");
    assert_eq!(cat(&dir, &names[..read]), names[..read].join("\n") + "\n");
    wait_for("more is fetched than was read", HANGS, || {
        (count(&two, "server_calls ") - before >= read as u64 + 30).then_some(())
    });
    send(janitor, libc::SIGCONT);
    fs::write(one.join("d").join(&names[read]), "changed\n").expect("written");
    assert_eq!(cat(&dir, &names[read..]), format!("changed\n{}\n", names[read + 1..].join("\n")));
    let past = shell(&two.join(".snapshot/s/d"), "cat $(ls -U)");
    assert_eq!(past, names.join("\n") + "\n");
}

fn attributes_of_new_files_go_with_their_content() {
    let (cluster, one, two) = two_mounts();
    let count = 100;
    let make = format!("for n in $(seq {count}); do echo $n > $n; done");
    let source = cluster.scratch().join("source");
    fs::create_dir(&source).expect("made");
    shell(&source, &format!("{make}; chown 7:8 *; chmod 751 *; touch -d 2001-02-03 *"));
    for (name, line) in
        [("tar", "tar -cC ../../source . | tar -x"), ("cp", "cp -a ../../source/* .")]
    {
        fs::create_dir(one.join(name)).expect("made");
        let before = messages(&one);
        shell(&one.join(name), line);
        let sent = messages(&one) - before;
        // One makes a file; owner, mode and times would be three more.
        assert!(sent < 3 * count, "{name}: {sent} messages for {count} files");
        let shown = shell(&one.join(name), "stat -c '%a %u %g %y %z' *");
        assert!(shown.lines().all(|line| line.starts_with("751 7 8 2001-02-03 ")), "{shown}");
        assert_eq!(shell(&two.join(name), "stat -c '%a %u %g %y %z' *"), shown);
    }
}

fn changes_on_one_mount_are_visible_on_another_at_once() {
    let (_cluster, one, two) = two_mounts();
    for round in 0..20 {
        // Both have looked, and believe what they saw.
        let (here, there) = if round % 2 == 0 { (&one, &two) } else { (&two, &one) };
        let names = || {
            let entries = fs::read_dir(there).expect("listed").map(|entry| entry.expect("read"));
            let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
            names.sort();
            names
        };
        assert!(names().is_empty());
        assert_eq!(
            fs::metadata(there.join("f")).expect_err("not there").kind(),
            ErrorKind::NotFound
        );
        fs::write(here.join("f"), format!("round {round}")).expect("written");
        assert_eq!(fs::read_to_string(there.join("f")).expect("there"), format!("round {round}"));
        assert_eq!(names(), ["f"]);

        fs::set_permissions(here.join("f"), fs::Permissions::from_mode(0o600)).expect("changed");
        assert_eq!(fs::metadata(there.join("f")).expect("there").mode() & 0o777, 0o600);
        fs::hard_link(here.join("f"), here.join("g")).expect("linked");
        assert_eq!(fs::metadata(there.join("f")).expect("there").nlink(), 2);
        assert_eq!(names(), ["f", "g"]);
        fs::remove_file(here.join("g")).expect("removed");
        assert_eq!(fs::metadata(there.join("f")).expect("there").nlink(), 1);

        fs::create_dir(here.join("d")).expect("made");
        assert!(fs::read_dir(there.join("d")).expect("there").next().is_none());
        fs::rename(here.join("f"), here.join("d/h")).expect("renamed");
        assert_eq!(names(), ["d"]);
        assert_eq!(fs::metadata(there.join("f")).expect_err("moved").kind(), ErrorKind::NotFound);
        assert_eq!(
            fs::read(there.join("d/h")).expect("there").len(),
            format!("round {round}").len()
        );

        let file = OpenOptions::new().append(true).open(here.join("d/h")).expect("opened");
        for length in 1..5 {
            (&file).write_all(b"x").expect("appended");
            let size = fs::metadata(there.join("d/h")).expect("there").len();
            assert_eq!(size as usize, format!("round {round}").len() + length);
        }
        fs::remove_file(here.join("d/h")).expect("removed");
        fs::remove_dir(here.join("d")).expect("removed");
        assert!(names().is_empty());
    }
}

/// The kernel caches no names in `shared`, but a name from `own` keeps its timeout of a second.
fn a_name_moved_into_a_shared_directory_vanishes_when_another_mount_renames_it() {
    let (_cluster, one, two) = two_mounts();
    let renames = [
        ("own/a", "shared/b", RenameFlags::empty()),
        ("own/a", "shared/b", RenameFlags::WHITEOUT),
        ("own/a", "shared/b", RenameFlags::EXCHANGE),
        ("shared/b", "own/a", RenameFlags::EXCHANGE),
    ];
    let stale = renames.iter().enumerate().filter(|(round, (from, to, flags))| {
        let [here, there] = [&one, &two].map(|mount| mount.join(round.to_string()));
        fs::create_dir_all(here.join("shared")).expect("made");
        fs::create_dir(there.join("shared/b")).expect("made");
        fs::create_dir_all(here.join("own/a")).expect("made");
        renameat_with(CWD, here.join(from), CWD, here.join(to), *flags).expect("renamed");
        fs::rename(there.join("shared/b"), there.join("shared/c")).expect("renamed");
        fs::exists(here.join("shared/b")).expect("looked up")
    });
    assert_eq!(Vec::from_iter(stale), [], "the old name is visible after these renames");
}

fn a_mapping_shows_writes_from_another_mount() {
    let (_cluster, one, two) = two_mounts();
    fs::write(one.join("f"), vec![0; RECORD]).expect("written");
    let file = File::open(two.join("f")).expect("opened");
    // SAFETY: a new mapping of an open file; it is read inside of its length only.
    let mapped = unsafe {
        let (read, shared) = (libc::PROT_READ, libc::MAP_SHARED);
        libc::mmap(ptr::null_mut(), RECORD, read, shared, file.as_raw_fd(), 0)
    };
    assert_ne!(mapped, libc::MAP_FAILED);
    let byte = |at: usize| {
        // SAFETY: `at` is inside of the mapping, which lives; others may change it, so it is read
        // each time.
        unsafe { mapped.cast::<u8>().add(at).read_volatile() }
    };
    let write =
        |mount: &Path| OpenOptions::new().write(true).open(mount.join("f")).expect("opened");
    let (there, here) = (write(&one), write(&two));
    for round in 1..100_u8 {
        there.write_all_at(&[round; RECORD], 0).expect("written");
        assert_eq!((byte(0), byte(RECORD - 1)), (round, round));
        // What it shows then was read under an exclusive grant, by somebody who had no lease
        // before.
        if round % 3 == 0 {
            there.write_all_at(&[0; RECORD], 0).expect("written");
            here.write_all_at(&[100 + round; RECORD], 0).expect("written");
            assert_eq!((byte(0), byte(RECORD - 1)), (100 + round, 100 + round));
        }
    }
    // SAFETY: nobody looks at it any more.
    unsafe { libc::munmap(mapped, RECORD) };
}

fn a_removed_file_lives_on_where_it_is_open() {
    let (_cluster, one, two) = two_mounts();
    fs::write(one.join("f"), b"old").expect("written");
    // Opened under a lease: nobody was told.
    let mut file = OpenOptions::new().read(true).write(true).open(two.join("f")).expect("opened");
    fs::write(one.join("f"), b"newer").expect("written");
    fs::remove_file(one.join("f")).expect("removed");
    let since = Instant::now();
    let mut text = String::new();
    file.read_to_string(&mut text).expect("read");
    assert_eq!(text, "newer", "what was written before it was removed");
    file.write_all(b" and more").expect("written");
    assert_eq!(file.metadata().expect("open").len(), 14);
    assert_eq!(file.metadata().expect("open").nlink(), 0);
    assert!(since.elapsed() < HANGS, "{:?}", since.elapsed());
}

/// The reader's own mount removes or replaces the file, as in `exec 3<old; rm old; cat <&3`, or
/// when an installer replaces a running program.
fn an_open_file_stays_readable_after_its_own_mount_removes_it() {
    let (_cluster, one, two) = two_mounts();
    let content = Random::new(4).bytes(3 << 20);
    for (round, replace) in [false, true].into_iter().enumerate() {
        let name = format!("f{round}");
        fs::write(one.join(&name), &content).expect("written");
        // Known, and then opened under a lease: nobody was told.
        fs::metadata(two.join(&name)).expect("there");
        let mut file = File::open(two.join(&name)).expect("opened");
        if replace {
            fs::write(two.join("new"), b"new").expect("written");
            fs::rename(two.join("new"), two.join(&name)).expect("renamed");
        } else {
            fs::remove_file(two.join(&name)).expect("removed");
        }
        let mut read = Vec::new();
        file.read_to_end(&mut read).expect("read");
        assert!(read == content, "wrong bytes");
    }
}

/// getcwd(2) is answered by the kernel alone, from what it believes.
fn getcwd_works_while_another_mount_changes_the_parent_directory() {
    let (_cluster, one, two) = two_mounts();
    fs::create_dir(one.join("d")).expect("made");
    let mut program = Command::new("sh")
        .args(["-c", "while read line; do env pwd -P; done"])
        .current_dir(two.join("d"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("sh runs");
    let mut answers = BufReader::new(program.stdout.take().expect("a pipe")).lines();
    let mut stdin = program.stdin.take().expect("a pipe");
    for round in 0..20 {
        // It has looked the name up a moment ago, and something else in the same directory is
        // changed.
        fs::metadata(two.join("d")).expect("there");
        fs::write(one.join(format!("beside {round}")), "new").expect("written");
        stdin.write_all(b"where?\n").expect("asked");
        let answer = answers.next().expect("an answer").expect("read");
        assert_eq!(Path::new(&answer), two.join("d"), "after round {round}");
    }
    drop(stdin);
    assert!(program.wait().expect("ended").success());
}

fn tail_follows_the_other_mount() {
    let (cluster, one, two) = two_mounts();
    let mut log = File::create(one.join("log")).expect("made");
    let seen = cluster.scratch().join("seen");
    let mut tail = Command::new("tail")
        .args(["-n", "+1", "-s", "0.1", "-f"])
        .arg(two.join("log"))
        .stdout(File::create(&seen).expect("made"))
        .spawn()
        .expect("tail runs");
    let mut said = String::new();
    for number in 0..20 {
        let line = format!("line {number}\n");
        log.write_all(line.as_bytes()).expect("written");
        said.push_str(&line);
        wait_for("tail says it", HANGS, || {
            (fs::read_to_string(&seen).expect("read") == said).then_some(())
        });
    }
    tail.kill().expect("killed");
    tail.wait().expect("ended");
}

/// The jobs of a cluster do that: all make the same path at the same time, and each a file of its
/// own in it. None waits until a kernel believes a name no longer, which takes a second.
fn two_mounts_begin_in_new_directories() {
    const ROUNDS: usize = 15;
    let (_cluster, one, two) = two_mounts();
    let barrier = Barrier::new(4);
    let work = &|mount: &Path, me: usize| {
        let round = |round: usize| {
            let path = mount.join(format!("run {round}/step/{me}"));
            let common = path.parent().expect("it has one");
            // What is not there is remembered, too.
            assert!(!common.exists());
            barrier.wait();
            let since = Instant::now();
            fs::create_dir_all(common).expect("made, by whomever");
            fs::write(&path, "mine").expect("written");
            let took = since.elapsed();
            barrier.wait();
            assert_eq!(fs::read_dir(common).expect("there").count(), 4);
            took
        };
        (0..ROUNDS).map(round).collect::<Vec<_>>()
    };
    let mut took = thread::scope(|scope| {
        let mounts = [&one, &two, &one, &two].into_iter().enumerate();
        let workers: Vec<_> =
            mounts.map(|(me, mount)| scope.spawn(move || work(mount, me))).collect();
        let took = workers.into_iter().flat_map(|worker| worker.join().expect("no panic"));
        took.collect::<Vec<_>>()
    });
    took.sort_unstable();
    let (median, slowest) = (took[took.len() / 2], took[took.len() - 1]);
    println!("    half of them took up to {median:?}, the slowest {slowest:?}");
    assert!(median < Duration::from_millis(900), "{took:?}");
}

fn two_mounts_work_in_one_directory() {
    let (_cluster, one, two) = two_mounts();
    fs::create_dir(one.join("d")).expect("made");
    let until = Instant::now() + Duration::from_secs(if long() { 600 } else { 8 });
    let work = |mount: &Path, own: &str| {
        let (mut slowest, mut rounds) = (Duration::ZERO, 0);
        while Instant::now() < until {
            let since = Instant::now();
            let (own, common) = (mount.join("d").join(own), mount.join("d/common"));
            fs::write(&own, b"own").expect("written");
            assert_eq!(fs::read(&own).expect("it is ours"), b"own");
            // The other does the same: either may be faster.
            drop(fs::write(&common, b"common"));
            drop(fs::rename(&common, mount.join("d/moved")));
            drop(fs::remove_file(mount.join("d/moved")));
            fs::remove_file(&own).expect("it is ours");
            assert!(!own.exists());
            slowest = slowest.max(since.elapsed());
            rounds += 1;
        }
        (slowest, rounds)
    };
    thread::scope(|scope| {
        let workers =
            [(&one, "a"), (&two, "b")].map(|(mount, own)| scope.spawn(|| work(mount, own)));
        for worker in workers {
            let (slowest, rounds) = worker.join().expect("no wrong answer");
            println!("    {rounds} rounds, the slowest took {slowest:?}");
            assert!(slowest < HANGS);
        }
    });
}

fn concurrent_readers_never_see_overwritten_data() {
    const WRITES_MIN: u32 = 30;
    let (_cluster, one, two) = two_mounts();
    fs::write(one.join("f"), vec![0; 2 * RECORD]).expect("written");
    let duration = Duration::from_secs(if long() { 600 } else { 10 });
    // The number of the last write of each writer that has returned.
    let written = [AtomicU64::new(0), AtomicU64::new(0)];
    let has_served_all = || written.iter().all(|it| it.load(Ordering::SeqCst) >= WRITES_MIN.into());
    let began = Instant::now();
    // The readers go on until both writers have had their turns, however slow the machine is.
    let has_ended = || {
        began.elapsed() >= if has_served_all() { duration } else { duration + HANGS * WRITES_MIN }
    };
    let write = |mount: &Path, which: usize| {
        let file = OpenOptions::new().write(true).open(mount.join("f")).expect("opened");
        let mut slowest = Duration::ZERO;
        for number in 1_u64.. {
            let since = Instant::now();
            let record = number.to_le_bytes().repeat(RECORD / 8);
            file.write_all_at(&record, (which * RECORD) as u64).expect("written");
            written[which].store(number, Ordering::SeqCst);
            slowest = slowest.max(since.elapsed());
            if has_ended() {
                break;
            }
        }
        slowest
    };
    let read = |mount: &Path| {
        let file = File::open(mount.join("f")).expect("opened");
        let (mut slowest, mut record) = (Duration::ZERO, vec![0; RECORD]);
        for which in (0..2).cycle() {
            let at_least = written[which].load(Ordering::SeqCst);
            let since = Instant::now();
            file.read_exact_at(&mut record, (which * RECORD) as u64).expect("read");
            slowest = slowest.max(since.elapsed());
            for number in record.as_chunks().0 {
                let number = u64::from_le_bytes(*number);
                assert!(number >= at_least, "{number} was read after {at_least} was written");
            }
            if has_ended() {
                break;
            }
        }
        slowest
    };
    thread::scope(|scope| {
        let mut workers = Vec::new();
        for (which, mount) in [&one, &two].into_iter().enumerate() {
            workers.push((format!("writer {which}"), scope.spawn(move || write(mount, which))));
            let readers = (0..8).map(|_| scope.spawn(|| read(mount)));
            workers
                .extend(readers.map(|reader| (format!("a reader beside writer {which}"), reader)));
        }
        for (name, worker) in workers {
            let slowest = worker.join().expect("nothing old was read");
            assert!(slowest < HANGS, "a call of {name} took {slowest:?}");
        }
    });
    assert!(has_served_all(), "a writer was starved: {written:?}");
}

/// A read, seek or stat sees all data that was appended before it began, even while older replies
/// are on their way to the kernel.
fn readers_of_a_growing_file_see_all_completed_appends() {
    let (_cluster, one, two) = two_mounts();
    fs::write(one.join("f"), b"").expect("written");
    let seconds = if long() { 600 } else { 10 };
    // Records whose append has returned; each is its number.
    let (appended, ended) = (AtomicU64::new(0), AtomicBool::new(false));
    let append = || {
        let mut file = OpenOptions::new().append(true).open(one.join("f")).expect("opened");
        for number in 0_u64.. {
            file.write_all(&number.to_le_bytes()).expect("appended");
            appended.store(number + 1, Ordering::SeqCst);
            if ended.load(Ordering::SeqCst) {
                break;
            }
        }
    };
    // How often it looked, and how often a read, a seek or a look at the attributes missed the end.
    let follow = || {
        let mut file = File::open(two.join("f")).expect("opened");
        let (mut looks, mut missed) = (0, [0; 3]);
        while !ended.load(Ordering::SeqCst) {
            let at_least = appended.load(Ordering::SeqCst);
            let (from, mut records) = (at_least.saturating_sub(100), [0; 8 * 200]);
            let read = file.read_at(&mut records, 8 * from).expect("read") as u64;
            missed[0] += u64::from(8 * from + read < 8 * at_least);
            for (number, record) in (from..at_least).zip(records[..read as usize].as_chunks().0) {
                assert_eq!(u64::from_le_bytes(*record), number);
            }
            let at_least = appended.load(Ordering::SeqCst);
            missed[1] += u64::from(file.seek(SeekFrom::End(0)).expect("sought") < 8 * at_least);
            let at_least = appended.load(Ordering::SeqCst);
            missed[2] += u64::from(file.metadata().expect("open").len() < 8 * at_least);
            looks += 1;
        }
        (looks, missed)
    };
    thread::scope(|scope| {
        scope.spawn(append);
        let readers: Vec<_> = (0..8).map(|_| scope.spawn(follow)).collect();
        thread::sleep(Duration::from_secs(seconds));
        ended.store(true, Ordering::SeqCst);
        let mut all = 0;
        for reader in readers {
            let (looks, missed) = reader.join().expect("it read what was written");
            assert_eq!(missed, [0; 3], "short reads, seeks and looks of {looks} each");
            all += looks;
        }
        println!("    {all} looks at {} records", appended.load(Ordering::SeqCst));
    });
    assert!(appended.into_inner() > 10, "the writer was starved");
}

/// If the kernel takes a larger size from a reply, it may zero data that another program is
/// reading. The test above rarely hits that race, so this one checks the cause: a kernel that was
/// notified of the size discards the reply, and keeps the old mtime.
fn the_kernel_is_notified_when_an_open_file_has_grown() {
    let (_cluster, one, two) = two_mounts();
    shell(&one, "mkdir d; echo > f; ln f g; ln f d/f");
    let file = File::open(two.join("f")).expect("opened");
    let cached = || {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let is = statx(&file, "", flags, StatxFlags::BASIC_STATS).expect("open");
        (is.stx_size, (is.stx_mtime.tv_sec, is.stx_mtime.tv_nsec))
    };
    let calls: [(&str, &dyn Fn() -> bool); 4] = [
        ("getattr", &|| fstat(&file).is_ok()),
        ("statx", &|| file.metadata().is_ok()),
        ("lookup", &|| open(two.join("g"), OFlags::PATH, Mode::empty()).is_ok()),
        ("readdirplus", &|| fs::read_dir(two.join("d")).is_ok_and(|names| names.count() == 1)),
    ];
    for (request, call) in calls {
        let (size, mtime) = cached();
        shell(&one, "echo >> f");
        assert!(call(), "{request}");
        assert_eq!(cached(), (size + 1, mtime), "{request}");
    }
    let modified = |mount: &Path| mount.join("f").metadata()?.modified();
    assert_eq!(modified(&two).expect("found"), modified(&one).expect("found"));
    // A late notification would undo a local truncation, so none is sent after one.
    shell(&two, "truncate -s 0 f");
    shell(&one, "echo >> f");
    let is = file.metadata().expect("open");
    assert_eq!(cached(), (1, (is.mtime(), is.mtime_nsec() as u32)));
}

/// A program's own thread applies a reply, and may have to wait for a CPU first. Here it waits for
/// its buffer instead, which is a mapping of a file on a stopped mount.
fn a_reply_that_the_kernel_applies_late_leaves_no_old_size() {
    let (mut cluster, one, two) = two_mounts();
    shell(&one, "mkdir d; touch d/f; truncate -s 4096 buffer");
    let file = File::open(cluster.add_mount().join("buffer")).expect("opened");
    let mut buffer = Mapping::of(&file, 4096, libc::MAP_PRIVATE).expect("mapped");
    drop(file);
    cluster.sync();
    let (dir, buffer) = (File::open(two.join("d")).expect("opened"), buffer.slice());
    let (stalling, (tell, told)) = (cluster.mount_pid(2), mpsc::channel());
    send(stalling, libc::SIGSTOP);
    wait_for("the mount has stopped", HANGS, || is_stopped(&stalling).then_some(()));
    thread::scope(|scope| {
        scope.spawn(|| {
            tell.send(rustix::thread::gettid()).expect("sent");
            let (fd, length) = (dir.as_raw_fd(), buffer.len());
            // SAFETY: the buffer is writable, and has this length.
            let listed =
                unsafe { libc::syscall(libc::SYS_getdents64, fd, buffer.as_mut_ptr(), length) };
            assert!(listed > 0);
        });
        let status = format!("/proc/self/task/{}/status", told.recv().expect("received"));
        wait_for("the listing waits for its buffer", HANGS, || {
            fs::read_to_string(&status).expect("read").contains("State:\tD").then_some(())
        });
        // The write must either wait for the listing, or make the kernel discard it.
        let (done, written) = mpsc::channel::<()>();
        scope.spawn(|| fs::write(one.join("d/f"), "new").map(|()| drop(done)).expect("written"));
        written.recv_timeout(Duration::from_millis(500)).expect_err("nothing is sent");
        send(stalling, libc::SIGCONT);
    });
    assert_eq!(rustix::fs::statat(&dir, "f", AtFlags::empty()).expect("found").st_size, 3);
}

/// The kernel discards a reply if it was notified of the size first, and would keep the old mode.
fn a_chmod_applies_at_once_to_an_open_file_that_has_grown() {
    let (_cluster, one, two) = two_mounts();
    shell(&one, "chmod 755 .; echo > f; chmod 600 f");
    let file = File::open(two.join("f")).expect("opened");
    for mode in ["644", "600", "644", "600"] {
        shell(&one, &format!("echo >> f; chmod {mode} f"));
        // This path needs no lookup, so the permission check is the kernel's only request.
        let mut cat = Command::new("cat");
        cat.arg("/proc/self/fd/0").stdin(file.try_clone().expect("cloned")).uid(1234).gid(1234);
        assert_eq!(cat.output().expect("run").status.success(), mode == "644", "mode {mode}");
    }
}

/// An empty page in the cache can make `tail -f` show zeros in place of a new line.
fn a_size_notification_leaves_no_empty_page() {
    const SYS_CACHESTAT: libc::c_long = 451;
    let (_cluster, one, two) = two_mounts();
    shell(&one, "echo > f");
    let mut file = File::open(two.join("f")).expect("opened");
    shell(&one, "echo >> f");
    assert_eq!(file.seek(SeekFrom::End(0)).expect("sought"), 2);
    let (range, mut pages) = ([0_u64; 2], [0_u64; 5]);
    // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`.
    let result = unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), pages.as_mut_ptr(), 0)
    };
    if result != 0 {
        skip(&format!("cachestat(2) needs Linux 6.5: {}", std::io::Error::last_os_error()));
    }
    assert_eq!(pages[0], 0, "cached pages");
}

/// The reader caches the last page while the append waits for the other mount's lease. It then
/// learns the new size before the append has dropped that page.
fn a_reader_sees_no_zeros_before_a_local_append_returns() {
    let (cluster, one, two) = two_mounts();
    fs::write(one.join("f"), "x").expect("written");
    let reader = File::open(one.join("f")).expect("opened");
    let mut writer = File::options().append(true).open(one.join("f")).expect("opened");
    let mut other = File::open(two.join("f")).expect("opened");
    other.read_exact(&mut [0]).expect("read");
    thread::scope(|scope| {
        let _stopped = StoppedThread::of(cluster.mount_pid(0), "okapifs-inval");
        scope.spawn(|| writer.write_all(&[b'x'; RECORD - 1]).expect("appended"));
        let (mut seen, began) = ([0; RECORD], Instant::now());
        while reader.read_at(&mut seen, 0).expect("read") < RECORD {
            assert!(began.elapsed() < HANGS, "the file has not grown");
        }
        assert_eq!(seen.iter().position(|byte| *byte != b'x'), None, "the first wrong byte");
    });
}

fn leases_outlive_no_leader() {
    let mut cluster = Cluster::of_monitors(3);
    let (one, two) = (cluster.mnt(), cluster.add_mount());
    fs::write(one.join("f"), b"0").expect("written");
    let held = File::open(two.join("f")).expect("opened");
    for round in 1..4 {
        assert_eq!(fs::read_to_string(two.join("f")).expect("read"), (round - 1).to_string());
        let leader = cluster.leader();
        send(cluster.unit_pid(&leader), libc::SIGKILL);
        // What the other believes it heard from a leader that is dead.
        fs::write(one.join("f"), round.to_string()).expect("written");
        assert_eq!(fs::read_to_string(two.join("f")).expect("read"), round.to_string());
        cluster.wait_healthy();
    }
    fs::remove_file(one.join("f")).expect("removed");
    assert_eq!(fs::metadata(two.join("f")).expect_err("gone").kind(), ErrorKind::NotFound);
    let mut byte = [0];
    held.read_exact_at(&mut byte, 0).expect("it is open");
    assert_eq!(&byte, b"3");
}

/// The reader's kernel has cached names, attributes and pages when its mount is detached.
fn a_stopped_reader_keeps_its_session_and_shows_no_old_data() {
    let (cluster, reader, writer) = two_mounts();
    for name in ["changed", "removed"] {
        fs::write(writer.join(name), "old").expect("written");
        assert_eq!(fs::read_to_string(reader.join(name)).expect("read"), "old");
    }
    let open = ["changed", "removed"].map(|name| File::open(reader.join(name)).expect("opened"));
    let content = |file: &File| {
        let mut bytes = [0; 3];
        file.read_exact_at(&mut bytes, 0).map(|()| bytes).expect("read")
    };
    assert_eq!(open.each_ref().map(content), [*b"old"; 2]);
    let mount = cluster.mount_pid(0);
    send(mount, libc::SIGSTOP);
    wait_for("the mount has stopped", HANGS, || is_stopped(&mount).then_some(()));
    fs::write(writer.join("changed"), "new").expect("written");
    fs::remove_file(writer.join("removed")).expect("removed");
    send(mount, libc::SIGCONT);

    assert_eq!(open.each_ref().map(content), [*b"new", *b"old"]);
    assert!(!reader.join("removed").exists());
    let log = cluster.mount_log();
    assert!(log.contains("has emptied its cache") && !log.contains("opening a new one"), "{log}");
}

/// A mount is stopped with data that is not committed, for so long that the monitors give it up.
/// When it goes on it writes what nobody has overtaken, and keeps the rest where people find it.
fn a_mount_that_was_stopped_overwrites_nothing() {
    let (cluster, one, two) = two_mounts();
    let open = |name: &str| {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(one.join(name));
        let file = file.expect("made");
        file.write_all_at(b"before", 0).and_then(|()| file.sync_all()).expect("written");
        file
    };
    let files = ["overtaken", "untouched"].map(open);
    let mount = cluster.mount_pid(0);
    // Without servers nothing can be committed.
    let servers = ["server-1", "server-2", "server-3"].map(|name| cluster.server_pid(name));
    servers.iter().for_each(|server| send(*server, libc::SIGSTOP));
    for file in &files {
        file.write_all_at(b"stopped", 0).expect("written");
    }
    send(mount, libc::SIGSTOP);
    servers.iter().for_each(|server| send(*server, libc::SIGCONT));
    let since = Instant::now();
    fs::write(two.join("overtaken"), "others").expect("written");
    println!("what a stopped mount held was had after {:?}", since.elapsed());
    assert!(since.elapsed() < Duration::from_secs(15) + HANGS, "{:?}", since.elapsed());
    send(mount, libc::SIGCONT);

    let [overtaken, untouched] = &files;
    let error = overtaken.sync_all().expect_err("others have changed it");
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    overtaken.sync_all().expect("it is said once");
    untouched.sync_all().expect("nobody has changed it");
    for mount in [&one, &two] {
        let read = |name: &str| fs::read_to_string(mount.join(name)).expect("read");
        assert_eq!(read("overtaken"), "others");
        assert_eq!(read("untouched"), "stopped");
    }
    let ino = overtaken.metadata().expect("there").ino();
    assert!(cluster.mount_log().contains(&format!("parked/file-{ino}-")), "the log names it");
    assert_eq!(parked::copies(&cluster.root().join("run/parked"), ino), [b"stopped"]);
    cluster.assert_clean();
}
