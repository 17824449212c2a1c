//! Deleting frees space on full servers, even if the deleted files share stripes or packs with
//! other files.

use std::fs;
use std::process::Command;
use std::time::Duration;

use super::{available_bytes, with_capacities, write_synced};
use crate::common::cluster::{Cluster, success};
use crate::common::disks::SmallDisk;
use crate::common::files::Random;
use crate::common::runner::tests;
use crate::common::wait_for;

tests![
    full_servers_are_compacted_but_get_no_more_parity: Waits,
    a_server_deletes_small_shards_on_a_full_btrfs: Waits,
];

const PATIENCE: Duration = Duration::from_secs(60);
const FILE_BYTES: usize = 100 << 10;

fn full_servers_are_compacted_but_get_no_more_parity() {
    // Only the reserve of the small server lets the stripes stay 2+1. Copies would free nothing.
    let cluster = with_capacities(&[8, 10, 10]);
    cluster.without_history();
    let mount = cluster.mnt();
    let path = |number: u64| mount.join(number.to_string());
    let content = |number| Random::new(number).bytes(FILE_BYTES);
    // Each stripe gets four files, so deleting every fourth file ends no stripe.
    let is_refused = |number: &u64| {
        if number.is_multiple_of(4) {
            cluster.sync();
        }
        fs::write(path(*number), content(*number)).is_err()
    };
    let count = (0..1000).find(is_refused).expect("the cluster fills up");
    cluster.sync();
    let (deleted, kept): (Vec<u64>, Vec<u64>) = (0..count).partition(|it| it.is_multiple_of(4));
    deleted.iter().for_each(|number| fs::remove_file(path(*number)).expect("deleted"));

    // The writer waits for the janitor.
    write_synced(&mount.join("new"), &vec![1; 4 * FILE_BYTES]).expect("there is space again");
    wait_for("the janitor frees as much again", PATIENCE, || {
        (available_bytes(&mount) as usize > 4 * FILE_BYTES).then_some(())
    });
    assert!(kept.iter().all(|it| fs::read(path(*it)).expect("readable") == content(*it)));

    cluster.have_done(&["volume", "set", &mount.to_string_lossy(), "--parity", "2"]);
    wait_for("`status` explains the pause", PATIENCE, || {
        cluster.status()["reasons"].to_string().contains("re-encoding the volume /").then_some(())
    });
    cluster.assert_clean();
}

fn a_server_deletes_small_shards_on_a_full_btrfs() {
    let cluster = Cluster::new(1, 1, 0);
    cluster.without_history();
    cluster.down();
    let (dir, before) = (cluster.root().join("server-1"), cluster.scratch().join("before"));
    fs::rename(&dir, &before).expect("renamed");
    fs::create_dir(&dir).expect("created");
    // The cluster is dropped before its disk.
    let (_disk, cluster) = (SmallDisk::formatted(&dir, "btrfs", 4096), cluster);
    success(Command::new("cp").arg("-a").arg(before.join(".")).arg(&dir));
    cluster.up();
    let content = Random::new(1).bytes(FILE_BYTES);
    for name in ["deleted", "kept"] {
        write_synced(&cluster.mnt().join(name), &content).expect("written");
    }
    cluster.down();
    let (ballast, mut end) = (fs::File::create(dir.join("ballast")).expect("created"), 0);
    for step in [256 << 20, 16 << 20, 1 << 20, 64 << 10, 4 << 10] {
        while rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), end, step)
            .is_ok()
        {
            end += step;
        }
    }
    cluster.up();

    fs::remove_file(cluster.mnt().join("deleted")).expect("deleted");
    wait_for("only one shard is left", PATIENCE, || {
        let used = cluster.status()["servers"][0]["used_bytes"].as_u64()?;
        (used as usize / FILE_BYTES == 1).then_some(())
    });
    assert!(fs::read(cluster.mnt().join("kept")).expect("readable") == content);
}
