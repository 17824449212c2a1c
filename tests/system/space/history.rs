//! Tests that history is not dropped for a shortage that passes, or if that frees nothing.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use super::{with_capacities, write_synced};
use crate::common::cluster::{Cluster, success};
use crate::common::disks::SmallDisk;
use crate::common::runner::{only_if_long, tests};
use crate::common::{stays, wait_for};

tests![
    a_job_that_fills_the_cluster_spares_small_recent_history: Waits,
    a_reboot_beside_a_full_disk_costs_no_history_and_no_write: Waits,
    history_stays_while_the_filesystems_retain_deleted_shards: Waits,
    a_write_right_after_deleting_a_snapshot_gets_its_space: Waits,
];

const SOON: Duration = Duration::from_secs(60);
/// Long enough for the leader to drop history three times.
const SEVERAL_ROUNDS: Duration = Duration::from_secs(12);

/// Creates a volume whose history holds one removed file, and returns the file's path.
fn removed_file(cluster: &Cluster, volume: &str, mib: usize) -> PathBuf {
    let volume = cluster.mnt().join(volume);
    let (file, volume) = (volume.join("thesis"), volume.to_str().expect("UTF-8"));
    cluster.have_done(&["volume", "create", volume, "--history", "off"]);
    write_synced(&file, &vec![7; mib << 20]).expect("written");
    // The first change after history is turned on gets a snapshot at once.
    cluster.have_done(&["volume", "set", volume, "--history", "30d"]);
    fs::remove_file(&file).expect("removed");
    cluster.sync();
    file
}

fn volumes_that_lost_history(cluster: &Cluster) -> usize {
    cluster.events().matches("history-dropped").count()
}

fn a_reboot_beside_a_full_disk_costs_no_history_and_no_write() {
    only_if_long("a scenario of the simulator tells the same story");
    let cluster = with_capacities(&[200, 200, 1]);
    let file = removed_file(&cluster, "v", 2);
    cluster.signal_server("server-2", libc::SIGKILL);
    cluster.wait_server("server-2", false);
    let new = cluster.mnt().join("new");
    let writer = thread::spawn(move || write_synced(&new, &vec![1; 4 << 20]));
    stays("the history is kept, and the writer waits", SEVERAL_ROUNDS, || {
        volumes_that_lost_history(&cluster) == 0 && !writer.is_finished()
    });
    cluster.up();
    writer.join().expect("no panic").expect("the write ends after the reboot");
    cluster.have_done(&["restore", file.to_str().expect("UTF-8")]);
    assert!(fs::read(file).expect("restored") == vec![7; 2 << 20]);
}

fn a_job_that_fills_the_cluster_spares_small_recent_history() {
    let cluster = with_capacities(&[150, 150, 150]);
    let (small, _large) = (removed_file(&cluster, "small", 1), removed_file(&cluster, "large", 40));
    let output = cluster.mnt().join("output");
    let error = write_synced(&output, &vec![1; 400 << 20]).expect_err("it does not fit");
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    assert!(volumes_that_lost_history(&cluster) > 0);
    fs::remove_file(output).expect("removed");
    cluster.have_done(&["restore", small.to_str().expect("UTF-8")]);
    assert!(fs::read(small).expect("restored") == vec![7; 1 << 20]);
}

fn history_stays_while_the_filesystems_retain_deleted_shards() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.down();
    let dirs = [1, 2, 3].map(|number| cluster.root().join(format!("server-{number}")));
    let _disks = dirs.each_ref().map(|dir| SmallDisk::under(dir, 96));
    cluster.up();
    cluster.wait_healthy();
    for volume in ["a", "b", "c", "d"] {
        removed_file(&cluster, volume, 12);
    }
    // Hard links retain the shards, as a snapshot of ZFS or btrfs would.
    for dir in &dirs {
        success(Command::new("cp").args(["-al", "shards", "retained"]).current_dir(dir));
    }
    write_synced(&cluster.mnt().join("film"), &vec![1; 64 << 20]).expect("it still fits");

    let warns = || cluster.status()["reasons"].to_string().contains("ZFS and btrfs snapshots");
    wait_for("`status` gives the advice", SOON, || warns().then_some(()));
    stays("only one volume loses history", SEVERAL_ROUNDS, || {
        volumes_that_lost_history(&cluster) == 1
    });
    dirs.iter().for_each(|dir| fs::remove_dir_all(dir.join("retained")).expect("removed"));
    wait_for("history gives way again", SOON, || {
        (!warns() && volumes_that_lost_history(&cluster) > 1).then_some(())
    });
    cluster.down();
}

fn a_write_right_after_deleting_a_snapshot_gets_its_space() {
    let cluster = with_capacities(&[16; 3]);
    cluster.without_history();
    let (mnt, content) = (cluster.mnt(), vec![7; 1 << 20]);
    let (old, volume) = (mnt.join("old"), mnt.to_str().expect("UTF-8"));
    write_synced(&old, &content.repeat(8)).expect("written");
    cluster.have_done(&["snapshot", "create", "keep", volume]);
    fs::remove_file(old).expect("removed");
    let error = (0..99).find_map(|it| write_synced(&mnt.join(it.to_string()), &content).err());
    assert_eq!(error.and_then(|error| error.raw_os_error()), Some(libc::ENOSPC));
    cluster.have_done(&["snapshot", "delete", "keep", volume]);
    write_synced(&mnt.join("new"), &content).expect("the writer waits for the space");
}
