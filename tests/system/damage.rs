//! Tests of bit rot and of read-only disks, on a real filesystem.
//!
//! `src/sim/scenarios/cluster/damage.rs` covers crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::cluster::{Cluster, send, text};
use crate::common::disks::ReadOnly;
use crate::common::files::{Random, files_below};
use crate::common::runner::{long, tests};
use crate::common::wait_for;

/// How long healing may take on a machine that is busy with other things.
const HEALED: Duration = Duration::from_secs(120);
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const BLOCK: usize = 4096;

tests![all_corrupted_shards_are_found_and_rebuilt, a_disk_that_takes_no_writes_is_read];

/// So filesystems become when their disk fails, and then their shards may be those that are needed.
fn a_disk_that_takes_no_writes_is_read() {
    let mut cluster = Cluster::new(3, 2, 1);
    let elsewhere = cluster.add_mount();
    let contents: Vec<Vec<u8>> = (0..20).map(|seed| Random::new(seed).bytes(1 << 20)).collect();
    for (number, content) in contents.iter().enumerate() {
        fs::write(cluster.mnt().join(number.to_string()), content).expect("written");
    }
    cluster.sync();
    let _failing = ReadOnly::turn(&cluster.root().join("server-1"));
    // It is started again as it is. (What it had open it could read in any case.)
    cluster.signal_server("server-1", libc::SIGKILL);
    cluster.up();
    cluster.wait_server("server-1", true);
    cluster.signal_server("server-3", libc::SIGKILL);
    for (number, content) in contents.iter().enumerate() {
        let read = fs::read(elsewhere.join(number.to_string())).expect("read");
        assert!(read == *content, "file {number} has wrong bytes");
    }
}

/// One shard of every stripe is damaged, in all ways that a disk knows; all of them are named, no
/// wrong byte is read, and all are made anew.
fn all_corrupted_shards_are_found_and_rebuilt() {
    let mut cluster = Cluster::new(3, 2, 1);
    let elsewhere = cluster.add_mount();
    // It would move what is damaged here. (With another mount it is started again.)
    send(cluster.unit_pid("janitor"), libc::SIGKILL);
    let (count, rounds) = if long() { (500, 20) } else { (40, 1) };
    let mut random = Random::new(11);
    let mut content = |_| {
        let size = random.below(700_000) + 1;
        random.bytes(usize::try_from(size).expect("small"))
    };
    let contents: Vec<Vec<u8>> = (0..count).map(&mut content).collect();
    for (number, content) in contents.iter().enumerate() {
        // Each in a stripe of its own.
        let mut file = File::create(cluster.mnt().join(number.to_string())).expect("made");
        file.write_all(content).and_then(|()| file.sync_all()).expect("written");
    }
    cluster.assert_clean();
    let mut damaged = 0;
    for _ in 0..rounds {
        let stripes = damage_each(&cluster.root(), &mut random);
        assert!(stripes.len() >= count, "{} stripes of {count} files", stripes.len());
        damaged += stripes.len();
        let said = std::thread::scope(|scope| {
            scope.spawn(|| {
                for (number, content) in contents.iter().enumerate() {
                    let read = fs::read(elsewhere.join(number.to_string())).expect("read");
                    assert!(read == *content, "file {number} has wrong bytes");
                }
            });
            text(&cluster.okapifs(&["check", "--data"]))
        });
        // What a reader has found and a server mended before the check came there is in that
        // server's log.
        let logs = SERVERS.map(|name| {
            let log = cluster.root().join(format!("logs/{name}.log"));
            fs::read_to_string(log).expect("there is a log")
        });
        for stripe in stripes {
            let name = format!("stripe {stripe}");
            let is_named = said.contains(&name) || logs.iter().any(|log| log.contains(&name));
            assert!(is_named, "nobody names {name}: {said}");
        }
        wait_for("all is made anew", HEALED, || {
            cluster.okapifs(&["check", "--data"]).status.success().then_some(())
        });
    }
    println!("{damaged} shards were damaged, found and made anew");
}

/// A shard as it lies on a disk: the file, where in it, and how long its head and all of it are.
struct Image {
    path: PathBuf,
    offset: usize,
    head: usize,
    bytes: usize,
    is_alone: bool,
}

/// Damages one shard of each stripe; which stripes.
fn damage_each(root: &Path, random: &mut Random) -> BTreeSet<u64> {
    let mut stripes: BTreeMap<u64, Vec<Image>> = BTreeMap::new();
    for name in SERVERS {
        for file in files_below(&root.join(name)) {
            for (stripe, image) in images(&file) {
                stripes.entry(stripe).or_default().push(image);
            }
        }
    }
    for images in stripes.values() {
        let image = &images[usize::try_from(random.below(images.len() as u64)).expect("few")];
        damage(image, random);
    }
    stripes.into_keys().collect()
}

fn damage(image: &Image, random: &mut Random) {
    let Image { path, offset, head, bytes, is_alone } = image;
    let within = |random: &mut Random, from: usize, to: usize| {
        offset + from + usize::try_from(random.below((to - from) as u64)).expect("small")
    };
    let at = match random.below(if *is_alone { 4 } else { 2 }) {
        0 => within(random, *head, *bytes),
        // Among the pieces and checksums.
        1 => within(random, 80, 84),
        2 => {
            let file = File::options().write(true).open(path).expect("opened");
            return file.set_len((bytes / 2) as u64).expect("cut");
        }
        _ => return fs::remove_file(path).expect("removed"),
    };
    let file = File::options().read(true).write(true).open(path).expect("opened");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).expect("read");
    byte[0] ^= 1 << random.below(8);
    file.write_all_at(&byte, at as u64).expect("written");
}

/// The shards in a file of a server, by stripe. (How they look is drawn in `src/protocol/codec/shard.rs`.)
fn images(path: &Path) -> Vec<(u64, Image)> {
    let bytes = fs::read(path).expect("read");
    let mut found = Vec::new();
    for (block, head) in bytes.chunks(BLOCK).enumerate() {
        if !head.starts_with(b"OKAPISHD") {
            continue;
        }
        let number = |at: usize| {
            let four = head[at..at + 4].try_into().expect("four bytes");
            u32::from_le_bytes(four) as usize
        };
        let stripe = u64::from_le_bytes(head[32..40].try_into().expect("eight bytes"));
        let (data, pieces) = (number(48), number(52));
        let head = (80 + pieces * 24 + data / BLOCK * 4).next_multiple_of(BLOCK);
        let (path, offset) = (path.to_owned(), block * BLOCK);
        let is_alone = head + data == bytes.len();
        found.push((stripe, Image { path, offset, head, bytes: head + data, is_alone }));
    }
    found
}
