//! Tests in which two mounts race on the same names. Each call must have a
//! result that is possible on a single machine, and removed files must be freed.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use rustix::fs::{
    Advice, AtFlags, CWD, FallocateFlags, RenameFlags, StatxFlags, copy_file_range, fadvise,
    fallocate, renameat_with, statx,
};

use crate::activity::shows;
use crate::common::cluster::{Cluster, send};
use crate::common::daemons::Mount;
use crate::common::mounts::{shell, two_mounts};
use crate::common::runner::{skip, tests};
use crate::common::{has_linux, wait_for};
use crate::crashes::{waits_for_a_page, without_servers};

tests![
    only_one_of_two_equal_renames_succeeds,
    racing_with_a_removal_gives_no_stale_handle,
    a_removed_file_is_freed_after_its_last_use,
    a_rename_works_after_an_exchange,
    a_directory_that_another_mount_has_moved_can_be_moved_again,
    a_listing_that_waits_installs_no_old_mode,
    setuid_that_is_set_just_before_a_change_is_cleared,
    a_file_in_use_outlives_its_lease_and_its_handles,
    a_file_in_use_outlives_a_handle_that_is_closed_during_its_removal,
    a_file_that_comes_into_use_during_its_removal_keeps_its_content,
];

/// Runs `work` on both mounts at the same time.
fn on_both<T: Send>(mounts: [&Path; 2], work: impl Fn(&Path) -> T + Sync) -> [T; 2] {
    let start = Barrier::new(2);
    thread::scope(|scope| {
        let threads = mounts.map(|mount| {
            scope.spawn(|| {
                start.wait();
                work(mount)
            })
        });
        threads.map(|thread| thread.join().expect("no panic"))
    })
}

/// Whether a call succeeded. It may fail only because something is missing.
fn found<T>(result: io::Result<T>) -> bool {
    match result {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        Err(error) => panic!("a local filesystem would not say: {error}"),
    }
}

fn only_one_of_two_equal_renames_succeeds() {
    const JOBS: usize = 120;
    let (_cluster, one, two) = two_mounts();
    for dir in ["new", "taken"] {
        fs::create_dir(one.join(dir)).expect("made");
    }
    for job in 0..JOBS {
        let path = one.join(format!("new/{job}"));
        if job.is_multiple_of(3) { fs::create_dir(path) } else { fs::write(path, "") }
            .expect("made");
        if job % 6 == 2 {
            fs::write(one.join(format!("taken/{job}")), "to be replaced").expect("written");
        }
    }
    let won = on_both([&one, &two], |mount| {
        let claim = |job: &usize| {
            let target =
                if job.is_multiple_of(2) { format!("taken/{job}") } else { format!("new/{job}~") };
            found(fs::rename(mount.join(format!("new/{job}")), mount.join(target)))
        };
        (0..JOBS).filter(claim).collect::<Vec<_>>()
    });
    let mut won = won.concat();
    won.sort_unstable();
    assert_eq!(won, (0..JOBS).collect::<Vec<_>>());

    // Two real hard links still make a rename that succeeds and changes nothing.
    let [a, b, c] = ["a", "b", "c"].map(|name| two.join(name));
    fs::write(one.join("a"), "first").expect("written");
    fs::hard_link(one.join("a"), one.join("b")).expect("linked");
    fs::rename(&a, &b).expect("renamed");
    assert_eq!([&a, &b].map(|path| fs::metadata(path).expect("there").nlink()), [2, 2]);

    // A file that has moved to the target earlier is replaced like any other, as when logs rotate.
    fs::rename(one.join("a"), one.join("c")).expect("renamed");
    fs::write(one.join("a"), "second").expect("written");
    renameat_with(CWD, &a, CWD, &c, RenameFlags::EXCHANGE).expect("exchanged");
    fs::rename(&c, &a).expect("renamed");
    assert_eq!(fs::read_to_string(one.join("a")).expect("there"), "second");
}

fn racing_with_a_removal_gives_no_stale_handle() {
    let (_cluster, one, two) = two_mounts();
    on_both([&one, &two], |mount| {
        for _ in 0..60 {
            fs::write(mount.join("file"), "x").expect("created or opened");
            found(fs::remove_file(mount.join("file")));
        }
    });

    thread::scope(|scope| {
        let remover = scope.spawn(|| {
            for _ in 0..25 {
                fs::create_dir_all(one.join("tree/dir")).expect("made");
                fs::write(one.join("tree/dir/file"), "x").expect("written");
                fs::remove_dir_all(one.join("tree")).expect("removed");
            }
        });
        while !remover.is_finished() {
            for dir in ["tree", "tree/dir"] {
                found(
                    fs::read_dir(two.join(dir)).and_then(Iterator::collect::<io::Result<Vec<_>>>),
                );
            }
        }
    });

    fs::create_dir(one.join("open")).expect("made");
    let dir = File::open(two.join("open")).expect("opened");
    fs::remove_dir(one.join("open")).expect("removed");
    rustix::fs::fstatvfs(&dir).expect("it is still on the filesystem");
    let mut buffer = [0_u8; 64];
    assert_eq!(rustix::fs::flistxattr(&dir, &mut buffer), Ok(0));
    assert_eq!(rustix::fs::fgetxattr(&dir, "user.a", &mut buffer), Err(rustix::io::Errno::NODATA));
}

fn a_removed_file_is_freed_after_its_last_use() {
    let (cluster, one, two) = two_mounts();
    cluster.without_history();
    let refer = |name: &str| {
        fs::write(one.join(name), "content").expect("written");
        let mut options = File::options();
        options.read(true).custom_flags(libc::O_PATH).open(two.join(name)).expect("opened")
    };
    // The second mount's kernel uses each file when its lease ends, and keeps the name cached.
    let closed_early = refer("early");
    fs::write(one.join("early"), "changed").expect("written");
    drop(closed_early);
    let closed_late = refer("late");
    cluster.sync();
    assert_ne!(cluster.status()["stripes"]["total"], 0);
    for name in ["early", "late"] {
        fs::remove_file(one.join(name)).expect("removed");
    }
    // Before Linux 6.18 the file is gone at once.
    if let Ok(mut file) = File::open(format!("/proc/self/fd/{}", closed_late.as_raw_fd())) {
        let mut content = String::new();
        file.read_to_string(&mut content).expect("read");
        assert_eq!(content, "content");
    }
    drop(closed_late);
    wait_for("no stripe is left", Duration::from_secs(30), || {
        (cluster.status()["stripes"]["total"] == 0).then_some(())
    });
}

fn a_rename_works_after_an_exchange() {
    let (_cluster, one, two) = two_mounts();
    for round in 0..10 {
        let names = |mount: &Path| ["a", "b"].map(|name| mount.join(format!("{name}{round}")));
        let ([a, b], [first, second]) = (names(&one), names([&one, &two][round / 5]));
        fs::write(&a, "a").and_then(|()| fs::write(&b, "b")).expect("written");
        assert!(b.exists() && a.exists());
        renameat_with(CWD, second, CWD, first, RenameFlags::EXCHANGE).expect("exchanged");
        fs::rename(&b, &a).expect("renamed");
        assert_eq!(fs::read_to_string(&a).expect("read"), "a");
    }
}

fn a_directory_that_another_mount_has_moved_can_be_moved_again() {
    let (_cluster, one, two) = two_mounts();
    shell(&one, "mkdir -p old/closed/child old/open old/left old/right new last");
    shell(&two, "ls -lR");
    let [root, last, open] =
        ["", "last", "old/open"].map(|name| File::open(two.join(name)).expect("opened"));
    shell(&one, "mv old/closed old/left new; mv old/open .; mv old/right last");

    fs::rename(two.join("new/closed"), two.join("last/closed")).expect("moved");
    // The kernel has no path to walk again, and has the attributes of both directories.
    root.metadata().and(last.metadata()).expect("there");
    renameat_with(&root, "open", &last, "open", RenameFlags::empty()).expect("moved");
    let path = fs::read_link(format!("/proc/self/fd/{}", open.as_raw_fd())).expect("read");
    assert_eq!(path, two.join("last/open"));
    fs::rename(two.join("new/left"), two.join("last/right")).expect("both names have moved");
    assert_eq!(shell(&one, "echo */*"), "last/closed last/open last/right\n");
}

fn a_file_in_use_outlives_its_lease_and_its_handles() {
    if !has_linux([6, 18]) {
        skip("pruning the kernel's inodes needs Linux 6.18");
    }
    let (cluster, one, two) = two_mounts();
    cluster.without_history();
    let refer = |name: &str| {
        fs::write(one.join(name), name).expect("written");
        cluster.sync();
        File::options().read(true).custom_flags(libc::O_PATH).open(two.join(name)).expect("opened")
    };
    let closed = [("remote", &one), ("local", &two), ("truncated", &one)].map(|(name, remover)| {
        let used = refer(name);
        let open = File::options().write(true).open(two.join(name)).expect("opened");
        fs::remove_file(remover.join(name)).expect("removed");
        open.metadata().expect("the mount may lease the file again");
        if name == "truncated" {
            // This drops the link count from the mount's cache.
            let length = name.len() as u64;
            open.set_len(length + 1).and_then(|()| open.set_len(length)).expect("truncated");
        }
        (name, used)
    });
    let (silent, daemon) = (refer("silent"), Mount::of(&cluster, &two).daemon());
    drop(refer("unused"));
    let stripes = || cluster.status()["stripes"]["total"].as_u64().expect("a number");
    let before = stripes();
    // The first change waits until the monitors have detached the mount, so no recall follows.
    send(daemon, libc::SIGSTOP);
    let changed = fs::create_dir(one.join("dir"));
    let removed = ["silent", "unused"].map(|name| fs::remove_file(one.join(name)));
    send(daemon, libc::SIGCONT);
    removed.into_iter().fold(changed, Result::and).expect("changed");
    assert!(two.join("dir").exists());
    wait_for("the unused file is freed", Duration::from_secs(60), || {
        (stripes() < before).then_some(())
    });
    let read = |(name, used): &(&str, File)| {
        fs::read_to_string(format!("/proc/self/fd/{}", used.as_raw_fd()))
            .is_ok_and(|it| it == *name)
    };
    assert_eq!([&closed[0], &closed[1], &closed[2], &("silent", silent)].map(read), [true; 4]);
}

/// One mount keeps setting the bit. If it has stopped while the file was unchanged, the change came
/// last and must have cleared the bit.
fn setuid_that_is_set_just_before_a_change_is_cleared() {
    let (_cluster, one, two) = two_mounts();
    fs::write(one.join("source"), [1; 4096]).expect("written");
    let source = File::open(one.join("source")).expect("opened");
    for round in 0..24 {
        let name = round.to_string();
        let (file, other) = (File::create(one.join(&name)).expect("made"), two.join(&name));
        fs::set_permissions(&other, fs::Permissions::from_mode(0o4777)).expect("set");
        let other = File::open(other).expect("opened");
        let start = Barrier::new(2);
        let came_first = thread::scope(|scope| {
            scope.spawn(|| {
                if round % 4 != 0 {
                    // SAFETY: setfsuid(2) takes a number, and affects only this thread.
                    unsafe { libc::setfsuid(1000) };
                }
                start.wait();
                match round % 4 {
                    0 => fchown(&file, Some(7), None).expect("given away"),
                    1 => file.set_len(4096).expect("extended"),
                    2 => fallocate(&file, FallocateFlags::empty(), 0, 4096).expect("allocated"),
                    _ => {
                        _ = copy_file_range(&source, Some(&mut 0), &file, None, 4096)
                            .expect("copied");
                    }
                }
            });
            start.wait();
            for _ in 0..=round % 3 {
                other.set_permissions(fs::Permissions::from_mode(0o4777)).expect("set");
            }
            // These are the attributes from the reply to the last chmod.
            let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
            let then = statx(&other, "", cached, StatxFlags::BASIC_STATS).expect("cached");
            (then.stx_uid, then.stx_size) == (0, 0)
        });
        let mode = other.metadata().expect("there").mode();
        assert!(!came_first || mode & libc::S_ISUID == 0, "round {round} has left the bit set");
    }
}

fn a_listing_that_waits_installs_no_old_mode() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (one, two) = (cluster.mnt(), cluster.add_mount());
    let daemon = Mount::of(&cluster, &two).daemon();
    // The kernel caches no names from a directory whose lease was just recalled.
    let (one, two) = (one.join("dir"), two.join("dir"));
    fs::create_dir(&one).expect("made");
    shell(&one, "touch first; yes | head -c 300000 > grows; touch last; sync grows");
    let file = File::open(two.join("grows")).expect("opened");
    shell(&one, "echo >> grows; sync grows");
    let listing = without_servers(&cluster, || {
        // This read keeps the last page locked, so the kernel cannot be told the new size.
        fadvise(&file, 280_000, None, Advice::WillNeed).expect("advised");
        let dir = two.clone();
        let listing = thread::spawn(move || fs::read_dir(dir).expect("opened").count());
        wait_for("the listing waits or ends", Duration::from_secs(60), || {
            (listing.is_finished() || waits_for_a_page(daemon)).then_some(())
        });
        for name in ["first", "last"] {
            fs::set_permissions(one.join(name), fs::Permissions::from_mode(0o600)).expect("set");
        }
        listing
    });
    assert_eq!(listing.join().expect("no panic"), 3);
    let mode = |name| fs::metadata(two.join(name)).expect("there").mode() & 0o777;
    assert_eq!(["first", "last"].map(mode), [0o600; 2]);
}

fn a_file_in_use_outlives_a_handle_that_is_closed_during_its_removal() {
    check_replaced_file(|file| {
        let (used, handle) = (open_path(file), File::open(file).expect("opened"));
        move || {
            drop(handle);
            used
        }
    });
}

fn a_file_that_comes_into_use_during_its_removal_keeps_its_content() {
    check_replaced_file(|file| {
        let file = file.to_owned();
        move || open_path(&file)
    });
}

fn open_path(file: &Path) -> File {
    File::options().read(true).custom_flags(libc::O_PATH).open(file).expect("opened")
}

/// Replaces a file. `before` returns a function that runs during the rename, and whose descriptor
/// must still have the old content afterwards.
fn check_replaced_file<F: FnOnce() -> File>(before: impl FnOnce(&Path) -> F) {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let (file, new) = (cluster.mnt().join("file"), cluster.mnt().join("new"));
    fs::write(&file, "old").expect("written");
    cluster.sync();
    let stripes = || cluster.status()["stripes"]["total"].as_u64().expect("a number");
    let during = before(&file);
    // The rename waits until the new file's data is stored.
    let (renaming, used) = without_servers(&cluster, || {
        fs::write(&new, "new").expect("written");
        let renaming = thread::spawn(move || fs::rename(new, file));
        shows(&cluster, &["who"], &["to make a change"]);
        (renaming, during())
    });
    renaming.join().expect("no panic").expect("renamed");
    // The mount releases this file after the replaced one, so its end shows that both were decided.
    let before = stripes();
    shell(&cluster.mnt(), "echo > other; sync other; exec 3< other; rm other");
    wait_for("the other file is freed", Duration::from_secs(60), || {
        (stripes() <= before).then_some(())
    });
    let content = fs::read_to_string(format!("/proc/self/fd/{}", used.as_raw_fd()));
    assert_eq!(content.expect("read"), "old");
}
