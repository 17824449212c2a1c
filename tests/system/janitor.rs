//! Tests that the janitor compacts and re-encodes stripes automatically while the cluster is in
//! use.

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

tests![
    what_was_written_without_a_server_is_widened,
    random_overwrites_take_bounded_room_and_are_read_fast,
    another_width_is_that_of_old_data_soon
];

/// How a file lies: how many extents it has, and the width of each of its stripes.
fn layout(file: &Path) -> (usize, Vec<String>) {
    let told = success(Command::new(OKAPIFS).arg("where").arg(file));
    let extents = told.lines().filter(|line| line.trim_start().starts_with("bytes ")).count();
    let stripes = told.lines().filter(|line| line.contains(" payload, "));
    let widths = stripes.map(|line| line.split(", ").nth(1).expect("a width").to_owned());
    (extents, widths.collect())
}

fn wait_for_width(file: &Path, width: &str) {
    wait_until(&format!("{} is {width}", file.display()), SOON, || {
        let (_, widths) = layout(file);
        let all = widths.iter().all(|is| is == width);
        if all { Ok(()) } else { Err(widths.join(" ")) }
    });
}

fn what_was_written_without_a_server_is_widened() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.signal_server("server-3", libc::SIGKILL);
    cluster.wait_server("server-3", false);
    let content = Random::new(1).bytes(20 * MIB);
    let big = cluster.mnt().join("big");
    fs::write(&big, &content).expect("written");
    for n in 0..100 {
        fs::write(cluster.mnt().join(format!("small{n}")), &content[..n * 500]).expect("written");
    }
    cluster.sync();
    let (_, widths) = layout(&big);
    assert!(widths.iter().all(|width| width == "1+1"), "{widths:?}");

    cluster.up();
    wait_for_width(&big, "2+1");
    wait_for_width(&cluster.mnt().join("small99"), "2+1");
    assert!(fs::read(&big).expect("read") == content);
    for n in 0..100 {
        let small = fs::read(cluster.mnt().join(format!("small{n}"))).expect("read");
        assert!(small == content[..n * 500], "small{n}");
    }
    cluster.assert_clean();
}

fn another_width_is_that_of_old_data_soon() {
    let cluster = Cluster::new(3, 2, 1);
    let content = Random::new(2).bytes(10 * MIB);
    let file = cluster.mnt().join("file");
    fs::write(&file, &content).expect("written");
    cluster.sync();
    wait_for_width(&file, "2+1");
    let set = ["volume", "set", "--data", "1", "--parity", "2"];
    success(Command::new(OKAPIFS).args(set).arg(cluster.mnt()));
    wait_for_width(&file, "1+2");
    assert!(fs::read(&file).expect("read") == content);
    cluster.assert_clean();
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
    let scattered = layout(&cluster.mnt().join("file")).0;

    let idle = Instant::now();
    let few = 4 + size / (2 * MIB);
    let at_most = SOON + time / 2;
    wait_until("the file is gathered", at_most, || {
        let (extents, _) = layout(&cluster.mnt().join("file"));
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
