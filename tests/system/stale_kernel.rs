//! Tests of calls that the kernel prepares from cached sizes and names, or sends in pieces.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{iter, thread};

use io_uring::{IoUring, opcode, squeue, types};
use rustix::fs::{FlockOperation, flock, sendfile};

use crate::common::files::Random;
use crate::common::mounts::{shell, two_mounts};
use crate::common::runner::{skip, tests};
use crate::posix::calls::{Mapping, copy_range, open, write_with};

tests![
    a_lock_brings_the_current_size,
    followers_of_a_local_log_read_no_zeros,
    an_append_by_flag_overwrites_nothing,
    lines_stay_whole_beside_a_mappable_handle,
    an_asynchronous_append_keeps_its_order,
    a_rename_through_io_uring_has_one_winner,
    a_change_to_no_owner_clears_setuid,
    a_copy_is_an_access,
];

/// Opens a file with one line on the first mount, and adds a line on the second.
fn grown_elsewhere(mounts: [&Path; 2], name: &str, append: bool) -> File {
    let [here, there] = mounts.map(|mount| mount.join(name));
    fs::write(&here, "first\n").expect("written");
    let file = File::options().read(!append).write(true).append(append).open(here);
    let mut other = File::options().append(true).open(there).expect("opened");
    other.write_all(b"other\n").and_then(|()| other.sync_all()).expect("appended");
    file.expect("opened")
}

/// Runs one operation through io_uring, and returns its result.
///
/// # Safety
///
/// Everything that the operation points to must be alive.
unsafe fn submit(operation: &squeue::Entry) -> i32 {
    let mut ring = IoUring::new(1).unwrap_or_else(|error| skip(&format!("no io_uring: {error}")));
    // SAFETY: the operation ends before this function returns.
    unsafe { ring.submission().push(operation) }.expect("the queue is empty");
    ring.submit_and_wait(1).expect("submitted");
    ring.completion().next().expect("completed").result()
}

fn a_lock_brings_the_current_size() {
    let (_cluster, one, two) = two_mounts();
    let mut appender = grown_elsewhere([&one, &two], "appended", true);
    let sent = grown_elsewhere([&one, &two], "sent", false);
    flock(&appender, FlockOperation::LockExclusive).expect("locked");
    appender.write_all(b"mine\n").expect("appended");
    assert_eq!(appender.stream_position().expect("it has one"), 17);
    assert_eq!(sendfile(tempfile::tempfile().expect("made"), &sent, None, 100), Ok(12));
}

fn followers_of_a_local_log_read_no_zeros() {
    let (_cluster, one, _) = two_mounts();
    let path = one.join("log");
    fs::write(&path, "first\n").expect("written");
    let followers = [(); 3].map(|()| File::open(&path).expect("opened"));
    let mut appender = File::options().append(true).open(&path).expect("opened");
    let (is_done, pause) = (AtomicBool::new(false), || thread::sleep(Duration::from_micros(200)));
    let rounds = || iter::repeat_with(pause).take_while(|()| !is_done.load(Relaxed));
    thread::scope(|scope| {
        for mut follower in followers {
            scope.spawn(|| rounds().for_each(|()| assert!(path.is_file())));
            scope.spawn(move || {
                let mut read = [0; 4096];
                for () in rounds() {
                    let length = follower.read(&mut read).expect("read");
                    assert!(!read[..length].contains(&0), "a follower has read zeros");
                }
            });
        }
        let appended = rounds().take(5000).try_for_each(|()| appender.write_all(&[b'x'; 100]));
        is_done.store(true, Relaxed);
        appended.expect("appended");
    });
}

fn an_append_by_flag_overwrites_nothing() {
    let (_cluster, one, two) = two_mounts();
    let file = grown_elsewhere([&one, &two], "log", false);
    write_with(&file, b"mine\n", 0, libc::RWF_APPEND).expect("appended");
    for mount in [&one, &two] {
        assert_eq!(shell(mount, "cat log"), "first\nother\nmine\n");
    }
    let file = grown_elsewhere([&one, &two], "table", false);
    write_with(&file, b"OTHER", 6, 0).expect("overwritten");
    assert_eq!(shell(&two, "cat table"), "first\nOTHER\n");
}

fn lines_stay_whole_beside_a_mappable_handle() {
    let (_cluster, one, two) = two_mounts();
    File::create(one.join("log")).expect("created");
    let lines = b"ab".map(|letter| [vec![letter; 5000], vec![b'\n']].concat());
    thread::scope(|scope| {
        for (mount, line) in [&one, &two].into_iter().zip(&lines) {
            let path = mount.join("log");
            let mappable = File::options().read(true).write(true).open(&path).expect("opened");
            let mut file = File::options().append(true).open(&path).expect("opened");
            scope.spawn(move || {
                (0..100).try_for_each(|_| file.write_all(line)).expect("appended");
                drop(mappable);
            });
        }
    });
    let log = fs::read(one.join("log")).expect("read");
    let whole = log.chunks(5001).filter(|found| lines.iter().any(|line| line == found));
    assert_eq!(whole.count(), 200);
}

fn an_asynchronous_append_keeps_its_order() {
    const LENGTH: usize = 8 << 20;
    let (_cluster, one, two) = two_mounts();
    let (content, mut buffer) = (Random::new(1).bytes(LENGTH), Mapping::anonymous(LENGTH));
    buffer.slice().copy_from_slice(&content);
    let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND | libc::O_DIRECT;
    let file = open(&one.join("file"), flags).expect("created");
    let write =
        opcode::Write::new(types::Fd(file.as_raw_fd()), buffer.slice().as_ptr(), LENGTH as u32);
    let write = write.build();
    for _ in 0..6 {
        // SAFETY: the buffer is alive.
        assert_eq!(unsafe { submit(&write) }, LENGTH as i32);
    }
    assert!(fs::read(two.join("file")).expect("read") == content.repeat(6));
}

fn a_rename_through_io_uring_has_one_winner() {
    let (_cluster, one, two) = two_mounts();
    shell(&one, "mkdir new taken");
    for job in 0..300 {
        File::create(one.join(format!("new/{job}"))).expect("created");
        let start = Barrier::new(2);
        let claim = |mount: &Path| {
            let [from, to] = ["new", "taken"].map(|dir| mount.join(format!("{dir}/{job}")));
            let [from, to] =
                [from, to].map(|path| CString::new(path.as_os_str().as_bytes()).expect("no zero"));
            let here = types::Fd(libc::AT_FDCWD);
            let rename = opcode::RenameAt::new(here, from.as_ptr(), here, to.as_ptr()).build();
            start.wait();
            // SAFETY: both names are alive.
            unsafe { submit(&rename) }
        };
        let mut results = thread::scope(|scope| {
            let other = scope.spawn(|| claim(&two));
            [claim(&one), other.join().expect("no panic")]
        });
        results.sort_unstable();
        assert!(matches!(results, [..0, 0]), "job {job}: {results:?}");
    }
}

fn a_change_to_no_owner_clears_setuid() {
    let (_cluster, one, two) = two_mounts();
    shell(&one, "echo > program; chmod 6755 program");
    std::os::unix::fs::chown(one.join("program"), None, None).expect("changed");
    assert_eq!(shell(&two, "stat -c %a program"), "755\n");
}

fn a_copy_is_an_access() {
    let (_cluster, one, _) = two_mounts();
    shell(&one, "echo text > source; sync source; touch -a -d @1000 source");
    let source = File::open(one.join("source")).expect("opened");
    let copy = File::create(one.join("copy")).expect("created");
    copy_range((&source, 0), (&copy, 0), 5).expect("copied");
    assert!(source.metadata().expect("open").atime() > 1000);
}
