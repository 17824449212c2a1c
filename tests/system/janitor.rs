//! Measures how the janitor compacts a file that is overwritten at random.
//!
//! `src/sim/scenarios/cluster/janitor.rs` covers re-encoding.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, OKAPIFS, success};
use crate::common::files::Random;
use crate::common::runner::{long, tests};
use crate::common::wait_until;

const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;
/// How long tidying up a few stripes may take on a slow machine.
const SOON: Duration = Duration::from_secs(300);

tests![random_overwrites_take_bounded_room_and_are_read_fast: QuietIfLong];

/// How many extents a file has.
fn extents(file: &Path) -> usize {
    let told = success(Command::new(OKAPIFS).arg("where").arg(file));
    told.lines().filter(|line| line.trim_start().starts_with("bytes ")).count()
}

/// Bytes that all servers have written to their disks so far.
fn written(cluster: &Cluster) -> u64 {
    let of = |name: &str| {
        let io = fs::read_to_string(format!("/proc/{}/io", cluster.server_pid(name)));
        let io = io.expect("it runs");
        let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        line.expect("the kernel counts").parse::<u64>().expect("a number")
    };
    ["server-1", "server-2", "server-3"].map(of).iter().sum()
}

/// Bytes that shards take.
fn used(cluster: &Cluster) -> u64 {
    let status = cluster.status();
    let servers = status["servers"].as_array().expect("a list").iter();
    servers.map(|server| server["used_bytes"].as_u64().expect("a number")).sum()
}

/// Reads a file on a mount that knows nothing of it.
fn read_anew(cluster: &mut Cluster, name: &str) -> (Vec<u8>, Duration) {
    let path = cluster.add_mount().join(name);
    let since = Instant::now();
    let mut content = Vec::new();
    File::open(path).and_then(|mut file| file.read_to_end(&mut content)).expect("read");
    (content, since.elapsed())
}

fn random_overwrites_take_bounded_room_and_are_read_fast() {
    let (size, time) = match long() {
        true => (256 * MIB, Duration::from_secs(600)),
        false => (16 * MIB, Duration::from_secs(4)),
    };
    let mut cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let mut random = Random::new(3);
    let mut content = random.bytes(size);
    for name in ["ordered", "file"] {
        fs::write(cluster.mnt().join(name), &content).expect("written");
    }
    cluster.sync();
    let (before, raw) = (written(&cluster), 3 * size as u64 / 2);
    let file = File::options().write(true).open(cluster.mnt().join("file")).expect("opened");
    let (since, mut program, mut most) = (Instant::now(), 0, 0);
    let mut looked = since;
    while since.elapsed() < time {
        for _ in 0..100 {
            let at = random.below((size / BLOCK) as u64) as usize * BLOCK;
            let block = random.bytes(BLOCK);
            file.write_all_at(&block, at as u64).expect("written");
            content[at..at + BLOCK].copy_from_slice(&block);
            program += BLOCK as u64;
        }
        if looked.elapsed() > Duration::from_secs(1) {
            looked = Instant::now();
            most = most.max(used(&cluster).saturating_sub(raw));
        }
    }
    drop(file);
    cluster.sync();
    let amplification = (written(&cluster) - before) as f64 / (program as f64 * 1.5);
    println!(
        "{} MiB overwritten; servers wrote {amplification:.2} times that with its parity, the file took up to {:.2} \
         times its room",
        program >> 20,
        most as f64 / raw as f64
    );
    assert!(amplification < 4.0, "{amplification}");
    let scattered = extents(&cluster.mnt().join("file"));

    let idle = Instant::now();
    let few = 4 + size / (2 * MIB);
    let at_most = SOON + time / 2;
    wait_until("the file is gathered", at_most, || {
        let extents = extents(&cluster.mnt().join("file"));
        if extents <= few { Ok(()) } else { Err(format!("{extents} extents")) }
    });
    println!("{scattered} extents became {few} or fewer within {:?}", idle.elapsed());
    wait_until("its room is given back", at_most, || {
        let used = used(&cluster);
        // Where servers stalled, some shards were stored in vain.
        let most = 3 * raw + (64 << 20);
        if used < most { Ok(()) } else { Err(format!("{used} bytes for {}", 2 * raw)) }
    });
    // In turns, for the machine may have other things to do at times.
    let (mut in_order, mut gathered) = (Duration::MAX, Duration::MAX);
    for _ in 0..if long() { 3 } else { 1 } {
        let (read, took) = read_anew(&mut cluster, "ordered");
        assert_eq!(read.len(), size);
        in_order = in_order.min(took);
        let (read, took) = read_anew(&mut cluster, "file");
        assert!(read == content);
        gathered = gathered.min(took);
    }
    let speed = in_order.as_secs_f64() / gathered.as_secs_f64();
    println!("read in {gathered:?}: {speed:.2} times as fast as a file that was written in order");
    assert!(speed >= 0.5 || !long(), "{speed}");
    cluster.assert_clean();
}
