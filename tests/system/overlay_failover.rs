//! The leader dies while an overlay keeps many files of a mount in use.

use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::time::Instant;

use crate::common::cluster::{Cluster, send};
use crate::common::mounts::{finish, read_line, spawn};
use crate::common::runner::{long, tests};

tests![a_lock_survives_a_failover_under_an_overlay: QuietIfLong];

fn a_lock_survives_a_failover_under_an_overlay() {
    let (dirs, files_each) = (if long() { 500 } else { 5 }, 1000);
    let mut cluster = Cluster::of_monitors(3);
    let (one, two) = (cluster.mnt(), cluster.add_mount());
    for dir in (0..dirs).map(|number| one.join(format!("lower/{number}"))) {
        fs::create_dir_all(&dir).expect("made");
        for number in 0..files_each {
            File::create_new(dir.join(number.to_string())).expect("made");
        }
    }
    cluster.sync();
    // The overlay ends with the script's input. A mount namespace would keep other tests' mounts.
    let script = format!(
        "mkdir empty merged
        mount -t overlay -o lowerdir={}/lower:empty overlay merged
        trap 'umount -l merged' EXIT
        find merged -type f -size 0 | wc -l
        cat > /dev/null",
        one.display()
    );
    let mut overlay = spawn(cluster.scratch(), &script);
    assert_eq!(read_line(&mut overlay).trim(), (dirs * files_each).to_string());
    let mut locked = File::create_new(one.join("locked")).expect("made");
    locked.lock().expect("locked");

    send(cluster.unit_pid(&cluster.leader()), libc::SIGKILL);
    let since = Instant::now();
    fs::create_dir(one.join("after")).expect("made");
    println!("with {} files in use, the failover took {:?}", dirs * files_each, since.elapsed());

    locked.write_all(b"x").and_then(|()| locked.sync_all()).expect("the lock is not lost");
    let rival = File::open(two.join("locked")).expect("opened");
    assert!(matches!(rival.try_lock(), Err(TryLockError::WouldBlock)));
    finish(overlay);
}
