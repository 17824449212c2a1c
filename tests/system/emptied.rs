//! Tests of delegations of existing directories, in which a mount defers removals and renames.
//! Other mounts must see the usual behavior under any failure.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, send};
use crate::common::mounts::{count, shell};
use crate::common::runner::tests;
use crate::common::wait_for;

tests![
    a_run_of_removals_and_renames_is_sent_in_batches,
    the_directories_of_a_removed_tree_are_delegated_many_at_a_time,
    open_files_stay_readable_after_a_run_of_removals,
    a_mount_that_slept_removes_nothing_of_others: Waits,
    a_run_goes_on_while_leaders_die,
];

const HANGS: Duration = Duration::from_secs(60);
const FILES: u64 = 1000;
/// What a mount logs when the monitors do not take its steps.
const REFUSED: &str = "metadata operations were refused";

/// Fills the directory `d` with numbered files that say their numbers, and mounts anew.
fn fill(cluster: &Cluster, files: u64) -> PathBuf {
    let dir = cluster.mnt().join("d");
    fs::create_dir(&dir).expect("made");
    for number in (0..files).map(|number| number.to_string()) {
        fs::write(dir.join(&number), number).expect("written");
    }
    cluster.down();
    cluster.up();
    dir
}

fn remove(dir: &Path, number: u64) {
    fs::remove_file(dir.join(number.to_string())).expect("removed");
}

/// How many messages a mount sends for something.
fn calls(mount: &Path, work: impl FnOnce()) -> u64 {
    let before = count(mount, "monitor_calls ");
    work();
    count(mount, "monitor_calls ") - before
}

fn a_run_of_removals_and_renames_is_sent_in_batches() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (dir, two) = (fill(&cluster, FILES), cluster.add_mount());
    let look = "find d -printf '%p %i %n %s %T@ %C@\n' | sort";
    shell(&cluster.mnt(), look);
    let sent = calls(&cluster.mnt(), || {
        for number in 0..FILES {
            match number % 2 {
                0 => remove(&dir, number),
                _ => fs::rename(dir.join(number.to_string()), dir.join(format!("new {number}")))
                    .expect("renamed"),
            }
        }
    });
    println!("{sent} messages for {FILES} changes");
    assert!(sent < FILES / 2, "{sent} messages for {FILES} changes");
    let shown = |dir: &Path| {
        let both = [dir.to_owned(), dir.join(format!("new {}", FILES - 1))];
        both.map(|path| {
            fs::metadata(path).map(|is| (is.mtime_nsec(), is.ctime_nsec())).expect("there")
        })
    };
    assert_eq!(shown(&dir), shown(&two.join("d")));
    assert_eq!(shell(&cluster.mnt(), look), shell(&two, look));

    shell(
        &cluster.mnt(),
        "for d in t/a/b t/a/c t/d; do mkdir -p $d; touch $d/1 $d/2; done; rm -r t d",
    );
    assert_eq!(shell(&two, "ls"), "");
    assert!(!cluster.mount_log().contains(REFUSED));
    cluster.assert_clean();
}

fn the_directories_of_a_removed_tree_are_delegated_many_at_a_time() {
    let (mut cluster, dirs) = (Cluster::new(3, 2, 1), 200);
    let make = format!("for d in $(seq -f t/%g {dirs}); do mkdir -p $d; touch $d/1 $d/2; done");
    shell(&cluster.mnt(), &format!("{make}; mkdir t/a t/b; touch t/a/1 t/b/1; ln t/a/1 link"));
    cluster.down();
    cluster.up();
    let (one, two) = (cluster.mnt(), cluster.add_mount());
    // So `a` is refused, and `b` is held in vain.
    shell(&two, "stat link");
    shell(&one, "ls -lR");
    let sent = calls(&one, || {
        shell(&one, "find t -mindepth 1 ! -path 't/[ab]*' -delete");
    });
    println!("{sent} messages for {dirs} directories");
    assert!(sent < dirs, "{sent} messages for {dirs} directories");
    shell(&two, "rm t/a/1; mv t/b/1 t/b/2");
    assert_eq!([one, two].map(|mount| shell(&mount, "find t | sort")), ["t\nt/a\nt/b\nt/b/2\n"; 2]);
    assert!(!cluster.mount_log().contains(REFUSED));
    cluster.assert_clean();
}

fn open_files_stay_readable_after_a_run_of_removals() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (dir, two) = (fill(&cluster, 200), cluster.add_mount());
    fs::rename(dir.join("199"), cluster.mnt().join("f")).expect("moved");
    let elsewhere = File::open(two.join("f")).expect("opened");
    // So the other keeps it open, and believes nothing of it or of its directory.
    fs::rename(cluster.mnt().join("f"), dir.join("199")).expect("moved");
    let here = File::open(dir.join("100")).expect("opened");
    let path = File::options().read(true).custom_flags(libc::O_PATH).open(dir.join("150"));
    let path = path.expect("opened");
    shell(&dir, "ls -l");
    let sent = calls(&cluster.mnt(), || {
        (0..200).for_each(|number| remove(&dir, number));
        assert_eq!(elsewhere.metadata().expect("open").nlink(), 0);
    });
    assert!(sent < 150, "{sent} messages");
    cluster.sync();
    let again = File::open(format!("/proc/self/fd/{}", path.as_raw_fd())).expect("opened");
    let read = [here, again, elsewhere].map(|file| io::read_to_string(file).expect("read"));
    assert_eq!(read, ["100", "150", "199"]);
    drop(path);
    wait_for("all are freed", HANGS, || {
        (shell(&two, "df --output=iused . | tail -1").trim() == "2").then_some(())
    });
    assert!(!cluster.mount_log().contains(REFUSED));
    cluster.assert_clean();
}

fn a_mount_that_slept_removes_nothing_of_others() {
    let mut cluster = Cluster::new(3, 2, 1);
    let two = cluster.add_mount();
    let attempt = |_| {
        let (dir, mount) = (fill(&cluster, 50), cluster.mount_pid(0));
        shell(&dir, "ls -l");
        (0..40).for_each(|number| remove(&dir, number));
        fs::rename(dir.join("40"), dir.join("renamed")).expect("renamed");
        (41..50).for_each(|number| remove(&dir, number));
        send(mount, libc::SIGSTOP);
        // That waits until the session of the sleeper has ended.
        let was_unsaved = two.join("d/40").exists();
        if was_unsaved {
            let mut file = File::options().append(true).open(two.join("d/45")).expect("opened");
            file.write_all(b" is wanted").expect("written");
        }
        send(mount, libc::SIGCONT);
        if !was_unsaved {
            shell(&cluster.mnt(), "rm -r d");
        }
        was_unsaved.then_some(dir)
    };
    let dir = (0..10).find_map(attempt).expect("removals were answered and not saved");
    let sync = |dir: &Path| File::open(dir).and_then(|dir| dir.sync_all()).is_ok();
    // It returns when the replay is over, and fails if that was not before.
    sync(&cluster.mnt());
    assert_eq!([sync(&dir), sync(&dir)], [false, true]);
    for mount in [cluster.mnt(), two] {
        assert_eq!(shell(&mount, "ls d | xargs; cat d/45"), "45 46 47 48 49 renamed\n45 is wanted");
    }
    assert!(cluster.mount_log().contains("\"45\" in directory"));
    cluster.assert_clean();
}

fn a_run_goes_on_while_leaders_die() {
    let mut cluster = Cluster::of_monitors(3);
    let (dir, two) = (fill(&cluster, 200), cluster.add_mount());
    let name = |number: u64, round: u64| match round {
        0 => dir.join(number.to_string()),
        _ => dir.join(format!("{number}.{round}")),
    };
    cluster.kill_leaders(Duration::from_secs(2), 1);
    let (began, mut round) = (Instant::now(), 0);
    while round < 100 && began.elapsed() < Duration::from_secs(8) {
        fs::remove_file(name(round, round)).expect("removed");
        for number in round + 1..200 {
            fs::rename(name(number, round), name(number, round + 1)).expect("renamed");
        }
        round += 1;
    }
    println!("{} leaders were killed in {round} rounds", cluster.relieve());
    let expected: String =
        (round..200).map(|number| format!("{number}.{round}:{number}\n")).collect();
    assert_eq!(shell(&two.join("d"), "grep '' * | sort -n"), expected);
    assert!(!cluster.mount_log().contains(REFUSED));
    cluster.assert_clean();
}
