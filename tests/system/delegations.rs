//! Tests of delegations of new directories, in which the creating mount defers its operations.
//! Other mounts must see the usual behavior under any failure.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use crate::common::cluster::{Cluster, send};
use crate::common::files::{Random, assert_same, make_tree};
use crate::common::mounts::{count, shell, two_mounts};
use crate::common::runner::{long, tests};
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    random_names_are_as_on_a_local_disk,
    a_tree_is_saved_as_it_was_shown,
    everyday_programs_need_few_requests,
    others_see_each_name_at_once,
    a_file_moved_into_a_delegated_directory_stays_open_on_another_mount,
    a_killed_move_is_not_overtaken_by_a_removal,
    admin_commands_see_files_that_were_just_created,
    a_listing_finishes_while_another_mount_keeps_creating_files
];

const HANGS: Duration = Duration::from_secs(60);
/// What a mount logs when the monitors do not take its steps.
const REFUSED: &str = "metadata operations were refused";

/// The simulator has the exact counts. These bounds leave space for background requests, and show
/// that real programs reach the fast paths through the kernel.
fn everyday_programs_need_few_requests() {
    need(&["sqlite3", "setfacl"]);
    let mut cluster = Cluster::new(3, 2, 1);
    let one = cluster.mnt();
    let assert_at_most = |most: u64, line: &str| {
        let before = count(&one, "monitor_calls ");
        shell(&one, line);
        let sent = count(&one, "monitor_calls ") - before;
        assert!(sent <= most, "{sent} requests for `{line}`");
    };
    shell(&one, "setfacl -d -m g:100:rwx .");
    assert_at_most(150, "mkdir new; for n in $(seq 200); do : > new/$n; done");
    // The root is never a new directory.
    shell(&one, "touch $(seq 100)");
    assert_at_most(75, "chmod g-w,o= $(seq 100)");
    let two = cluster.add_mount();
    let look = "getfacl * new/*; stat -c '%n %a %z' * new/*";
    assert_eq!(shell(&one, look), shell(&two, look));

    let inserts = "INSERT INTO t VALUES(1);".repeat(50);
    assert_at_most(
        150,
        &format!("sqlite3 db 'PRAGMA journal_mode=WAL; CREATE TABLE t(x); {inserts}'"),
    );
    assert_eq!(shell(&two, "sqlite3 db 'SELECT count(*) FROM t'").trim(), "50");
    assert!(!cluster.mount_log().contains(REFUSED));
}

fn a_tree_is_saved_as_it_was_shown() {
    let (cluster, one, two) = two_mounts();
    let source = cluster.scratch().join("tree");
    make_tree(&source, 300, 1, 3);
    shell(&one, "tar -c --format=posix --xattrs -C .. tree | tar -x --xattrs");
    let look = "find tree -printf '%p %i %M %n %U %G %s %T@ %C@ %l\n' | sort";
    assert_eq!(shell(&one, look), shell(&two, look));
    assert_same(&source, &two.join("tree"));

    let (files, before) = (1000, count(&one, "monitor_calls "));
    let shown = |path: PathBuf| {
        let is = fs::symlink_metadata(path).expect("there");
        (is.mode(), is.nlink(), is.size(), is.mtime_nsec(), is.ctime_nsec())
    };
    fs::create_dir(one.join("d")).expect("made");
    let make = |number: u64| {
        let name = format!("d/{number}");
        File::create_new(one.join(&name)).expect("made");
        (shown(one.join(&name)), name)
    };
    let mut all: Vec<_> = (0..files).map(make).collect();
    all.push((shown(one.join("d")), "d".to_owned()));
    let sent = count(&one, "monitor_calls ") - before;
    println!("{sent} messages for {files} files");
    assert!(sent < files * 3 / 4, "{sent} messages for {files} files");
    all.iter().for_each(|(was, name)| assert_eq!(shown(two.join(name)), *was, "{name}"));
    assert!(!cluster.mount_log().contains(REFUSED));
    cluster.assert_clean();
}

fn others_see_each_name_at_once() {
    let (cluster, one, two) = two_mounts();
    // Each in a directory of its own: one that was looked at is not delegated again.
    for number in 0..if long() { 10_000 } else { 60 } {
        let [here, there] = [&one, &two].map(|mount| mount.join(number.to_string()));
        fs::create_dir(&here).and_then(|()| File::create_new(here.join("a"))).expect("made");
        if number % 3 > 0 {
            fs::rename(here.join("a"), here.join("b")).expect("renamed");
        }
        if number % 3 > 1 {
            fs::remove_file(here.join("b")).expect("removed");
        }
        let seen = ["a", "b"].map(|name| fs::exists(there.join(name)).expect("asked"));
        assert_eq!(seen, [number % 3 == 0, number % 3 == 1], "{number}");
    }
    assert!(!cluster.mount_log().contains(REFUSED));
}

/// Writes numbered files as tar does, until `last` or an error. `done` counts them.
fn write_numbered(dir: &Path, done: &AtomicU64, last: &AtomicU64) -> io::Result<()> {
    fs::create_dir(dir)?;
    while done.load(Ordering::SeqCst) < last.load(Ordering::SeqCst) {
        let number = done.load(Ordering::SeqCst).to_string();
        let mut file = File::create_new(dir.join(&number))?;
        file.set_permissions(Permissions::from_mode(0o600))?;
        io::Write::write_all(&mut file, number.as_bytes())?;
        file.set_modified(SystemTime::UNIX_EPOCH)?;
        file.set_permissions(Permissions::from_mode(0o775))?;
        done.fetch_add(1, Ordering::SeqCst);
    }
    Ok(())
}

/// Does something while [`write_numbered`] is in full swing. How many files were written in the
/// end, and how it ended.
fn while_writing(dir: &Path, meanwhile: impl FnOnce()) -> (u64, io::Result<()>) {
    let (done, last) = (AtomicU64::new(0), AtomicU64::new(100_000));
    let written = || done.load(Ordering::SeqCst);
    let ended = thread::scope(|scope| {
        let writer = scope.spawn(|| write_numbered(dir, &done, &last));
        wait_for("files are written", HANGS, || (written() > 100).then_some(()));
        meanwhile();
        last.store(written() + 20, Ordering::SeqCst);
        writer.join().expect("no panic")
    });
    (written(), ended)
}

fn a_file_moved_into_a_delegated_directory_stays_open_on_another_mount() {
    let (_cluster, one, two) = two_mounts();
    fs::write(one.join("f"), "to its end").expect("written");
    let (open, moved) = (File::open(two.join("f")).expect("opened"), one.join("d/f"));
    fs::create_dir(one.join("d")).and_then(|()| fs::rename(one.join("f"), &moved)).expect("moved");
    for mode in [0o600, 0o640] {
        fs::set_permissions(&moved, Permissions::from_mode(mode)).expect("changed");
        assert_eq!(open.metadata().expect("open").mode() & 0o777, mode);
    }
    // As getfacl reads it: owner, user 7, group, mask, others.
    let acl = |mask| {
        format!(
            "0x0200000001000600ffffffff0200060007000000040004\
        00ffffffff10000{mask}00ffffffff20000000ffffffff"
        )
    };
    let name = "-n system.posix_acl_access d/f";
    shell(&one, &format!("setfattr -v {} {name}", acl(6)));
    for mask in [4, 0] {
        fs::set_permissions(&moved, Permissions::from_mode(0o600 | mask << 3)).expect("changed");
        let told = shell(&two, &format!("getfattr -e hex {name}"));
        assert!(told.contains(&acl(mask)), "{told}");
    }
    fs::remove_file(moved).expect("removed");
    assert_eq!(io::read_to_string(open).expect("read"), "to its end");
}

/// The kernel lets go of the directories when `mv` is killed, although its change is still on its
/// way.
fn a_killed_move_is_not_overtaken_by_a_removal() {
    let (cluster, one, two) = two_mounts();
    shell(&two, "mkdir e && ls e");
    let other = cluster.mount_pid(1);
    send(other, libc::SIGSTOP);
    let script = "mkdir d && touch d/x d/y; timeout -s KILL 1 mv d/x e/; touch d/z && rm d/x && echo removed";
    let said = shell(&one, &format!("{script} || echo moved"));
    send(other, libc::SIGCONT);
    cluster.sync();
    let expected = if said.trim() == "removed" { "d/y d/z" } else { "d/y d/z e/x" };
    let found = |mount| shell(mount, "find d e -type f | sort | xargs");
    assert_eq!([&one, &two].map(|mount| found(mount).trim().to_owned()), [expected; 2]);
    assert!(!cluster.mount_log().contains(REFUSED));
    cluster.assert_clean();
}

fn admin_commands_see_files_that_were_just_created() {
    let cluster = Cluster::new(3, 2, 1);
    let volume = cluster.mnt().join("a/b");
    let path = volume.to_str().expect("UTF-8");
    fs::create_dir_all(&volume).expect("made");
    cluster.have_done(&["volume", "create", path]);
    let (_, ended) = while_writing(&volume.join("d"), || {
        cluster.have_done(&["snapshot", "create", "s", path]);
    });
    ended.expect("written");
    assert_eq!(fs::read_to_string(volume.join(".snapshot/s/d/100")).expect("shown"), "100");
    let (_, ended) = while_writing(&volume.join("e"), || {
        cluster.have_done(&["volume", "set", path, "--quota-files", "10"]);
    });
    assert_eq!(ended.expect_err("there are too many").kind(), ErrorKind::QuotaExceeded);
    assert!(!cluster.mount_log().contains(REFUSED));
}

fn a_listing_finishes_while_another_mount_keeps_creating_files() {
    let (_cluster, one, two) = two_mounts();
    let (written, ended) = while_writing(&one.join("d"), || {
        for _ in 0..3 {
            let since = Instant::now();
            let listed = shell(&two, "ls -l d").lines().count();
            println!("{listed} files were listed in {:?}", since.elapsed());
        }
    });
    ended.expect("written");
    assert!(written < 100_000, "it has waited until all were written");
}

/// One change or look below `root`, and what the program sees of it.
fn random_call(root: &Path, seed: u64) -> Result<String, ErrorKind> {
    let mut random = Random::new(seed);
    let [path, other] = [(); 2].map(|()| {
        let depth = 1 + random.below(2);
        (0..depth).fold(root.to_owned(), |path, _| path.join(random.below(3).to_string()))
    });
    let mode = Permissions::from_mode(0o700 | random.below(0o100) as u32);
    let done = match random.below(14) {
        0..=2 => fs::create_dir(&path),
        3 | 4 => File::create_new(&path).map(drop),
        5 => fs::write(&path, seed.to_string()),
        6 => symlink("no/where", &path),
        7 | 8 => fs::set_permissions(&path, mode),
        9 => fs::rename(&other, &path),
        10 => fs::hard_link(&other, &path),
        11 => fs::remove_file(&other),
        12 => fs::remove_dir(&other),
        _ => Ok(()),
    };
    done.and_then(|()| described(&path, 0)).map_err(|error| error.kind())
}

fn described(path: &Path, depth: u32) -> io::Result<String> {
    let is = fs::symlink_metadata(path)?;
    let mut lines = vec![format!("{:o}", is.mode())];
    if !is.is_dir() {
        lines.push(format!("{} bytes, {} names", is.len(), is.nlink()));
    } else if depth > 0 {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            lines.push(format!(
                "{:?}: {}",
                entry.file_name(),
                described(&entry.path(), depth - 1)?
            ));
        }
    }
    lines.sort();
    Ok(format!("({})", lines.join(" ")))
}

fn random_names_are_as_on_a_local_disk() {
    let mut cluster = Cluster::of_monitors(3);
    let mounts = [cluster.mnt(), cluster.add_mount(), cluster.add_mount()];
    cluster.kill_leaders(Duration::from_secs(2), 1);
    for seed in 1..=if long() { 1000 } else { 40 } {
        let (mut random, name) = (Random::new(seed), format!("seed-{seed}"));
        let (model, mut mount) = (cluster.scratch().join(&name), &mounts[0]);
        fs::create_dir(&model).and_then(|()| fs::create_dir(mount.join(&name))).expect("made");
        for call in 0..60 {
            // Seldom, so that directories are delegated in between.
            if random.below(20) == 0 {
                mount = &mounts[random.below(3) as usize];
            }
            let drawn = random.next();
            let seen = random_call(&mount.join(&name), drawn);
            assert_eq!(seen, random_call(&model, drawn), "seed {seed}, call {call}");
        }
        let all = |root: &Path| described(root, u32::MAX).expect("read");
        mounts
            .iter()
            .rev()
            .for_each(|mount| assert_eq!(all(&mount.join(&name)), all(&model), "{name}"));
    }
    println!("{} leaders were killed", cluster.relieve());
    assert!(!cluster.mount_log().contains(REFUSED));
    cluster.assert_clean();
}
