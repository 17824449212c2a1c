//! Tests of a mount with the smallest memory budget.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use crate::common::cluster::{Cluster, success, text};
use crate::common::files::Random;
use crate::common::runner::{skip, tests};
use crate::common::{has_linux, wait_for};

tests![a_walk_leaves_few_inodes_and_keeps_those_in_use];

/// The limit that `memory=128M` gives.
const INODES_MAX: u64 = 18_000;
const FILES: usize = 1000;
/// Each snapshot shows the files under new inode numbers, which is quicker than creating more
/// files.
const SNAPSHOTS: usize = 22;

fn kernel_inodes(cluster: &Cluster, mount: &Path) -> u64 {
    let page = text(&cluster.okapifs(&["metrics"]));
    let name = format!("okapifs_kernel_inodes{{unit=\"{}\"}} ", mount.display());
    let value = page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in {page}"))
}

fn a_walk_leaves_few_inodes_and_keeps_those_in_use() {
    if !has_linux([6, 18]) {
        skip("pruning needs Linux 6.18");
    }
    let mut cluster = Cluster::new(3, 2, 1);
    // `okapifs metrics` finds the mounts in the cluster's run directory.
    let run_dir = cluster.root().join("run");
    let at = cluster.mount_root_with(&format!("memory=128M,run_dir={}", run_dir.display()));
    let large = Random::new(1).bytes(40 << 20);
    fs::write(at.join("large"), &large).expect("more than the buffer holds is written");
    for dir in ["tree", "watched", "covered"] {
        fs::create_dir(at.join(dir)).expect("made");
    }
    (0..FILES).for_each(|name| fs::write(at.join(format!("tree/{name}")), "").expect("created"));
    let snapshots = Vec::from_iter((0..SNAPSHOTS).map(|number| format!("s{number}")));
    for name in &snapshots {
        cluster.have_done(&["snapshot", "create", name, at.to_str().expect("plain")]);
    }

    let mut open = File::open(at.join(".snapshot/s0/large")).expect("opened");
    let mut listing = fs::read_dir(at.join(".snapshot/s0/tree")).expect("opened");
    listing.next().expect("an entry").expect("read");
    let watches = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).expect("inotify");
    inotify::add_watch(watches.as_fd(), at.join("watched"), WatchFlags::CREATE).expect("watched");
    success(Command::new("mount").args(["-t", "tmpfs", "none"]).arg(at.join("covered")));
    fs::write(at.join("covered/marker"), "").expect("written");

    let count_files = |entries: fs::ReadDir| {
        let metadata =
            entries.map(|entry| entry.and_then(|entry| entry.metadata()).expect("there"));
        metadata.filter(fs::Metadata::is_file).count()
    };
    for name in snapshots.iter().chain(&snapshots[..2]) {
        let tree = at.join(".snapshot").join(name).join("tree");
        assert_eq!(count_files(fs::read_dir(tree).expect("opened")), FILES, "in {name}");
    }
    // Pruning waits until an eighth of the limit has been added since the last time.
    wait_for("the kernel has dropped inodes", Duration::from_secs(30), || {
        (kernel_inodes(&cluster, &at) <= INODES_MAX + INODES_MAX / 8).then_some(())
    });

    let is_still_mounted = at.join("covered/marker").exists();
    success(Command::new("umount").arg(at.join("covered")));
    assert!(is_still_mounted);
    assert_eq!(count_files(listing), FILES - 1);
    let mut content = Vec::new();
    assert!(open.read_to_end(&mut content).is_ok() && content == large);
    fs::write(at.join("watched/new"), "").expect("created");
    let mut event = [0; 256];
    let length = File::from(watches).read(&mut event).expect("an event");
    assert!(event[..length].windows(3).any(|name| name == b"new"));
}
