//! Tests of bit rot, of processes that die between two steps, and of monitors restored to an older
//! state. Incomplete or damaged data must be detected, and needed data must never be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{Cluster, send, status_of, success, text};
use crate::common::disks::ReadOnly;
use crate::common::files::{Random, files_below};
use crate::common::runner::{long, tests};
use crate::common::{stays, wait_for};

/// How long healing may take on a machine that is busy with other things.
const HEALED: Duration = Duration::from_secs(120);
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const BLOCK: usize = 4096;

tests![
    all_that_rots_is_found_and_made_anew,
    what_all_servers_have_lost_some_of_is_made_anew,
    a_disk_that_takes_no_writes_is_read,
    what_dies_in_the_middle_leaves_nothing,
    monitors_from_an_older_backup_delete_nothing
];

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

/// One shard of every stripe is damaged, in all ways that a disk knows; all of them are named, no wrong byte is read, and
/// all are made anew.
fn all_that_rots_is_found_and_made_anew() {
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
        // What a reader has found and a server mended before the check came there is in that server's log.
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

/// No shard of a stripe is whole, but each lacks another block: nothing is lost.
fn what_all_servers_have_lost_some_of_is_made_anew() {
    let mut cluster = Cluster::new(3, 2, 1);
    let elsewhere = cluster.add_mount();
    send(cluster.unit_pid("janitor"), libc::SIGKILL);
    let content = Random::new(5).bytes(3 << 20);
    let mut file = File::create(cluster.mnt().join("file")).expect("made");
    file.write_all(&content).and_then(|()| file.sync_all()).expect("written");
    drop(file);
    cluster.assert_clean();
    let mut row = 0;
    for name in SERVERS {
        for file in files_below(&cluster.root().join(name)) {
            for (_, Image { path, offset, head, .. }) in images(&file) {
                let file = File::options().write(true).open(path).expect("opened");
                file.write_all_at(&[7; 8], (offset + head + row * BLOCK) as u64).expect("written");
                row += 1;
            }
        }
    }
    let read = fs::read(elsewhere.join("file")).expect("enough is left");
    assert!(read == content, "wrong bytes");
    wait_for("all is made anew", HEALED, || {
        cluster.okapifs(&["check", "--data"]).status.success().then_some(())
    });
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

/// The shards in a file of a server, by stripe. (How they look is drawn in `src/codec/shard.rs`.)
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

/// Mounts and servers are killed while files are written and synced. What was synced is there, and of what was not nothing
/// is left on any disk.
fn what_dies_in_the_middle_leaves_nothing() {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let victim = cluster.add_mount();
    cluster.without_history();
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut synced: Vec<(String, Vec<u8>)> = Vec::new();
    for round in 0..if long() { 20 } else { 4 } {
        let (writes, is_mount) = (random.below(60) + 1, round % 2 == 0);
        let content = random.bytes(200_000);
        let mut written = 0;
        for number in 0.. {
            let name = format!("{round}-{number}");
            let done = File::create(victim.join(&name)).and_then(|mut file| {
                file.write_all(&content)?;
                if written == writes {
                    // On its way to the servers, or to the monitors, or there.
                    let pid = match is_mount {
                        true => cluster.mount_pid(1),
                        false => cluster.server_pid(SERVERS[round % 3]),
                    };
                    send(pid, libc::SIGKILL);
                }
                file.sync_all()
            });
            written += 1;
            match done {
                Ok(()) => synced.push((name, content.clone())),
                // The mount is dead.
                Err(_) => break,
            }
            if written > writes + 5 {
                break;
            }
        }
        cluster.wait_healthy();
    }
    for (name, content) in &synced {
        assert!(fs::read(cluster.mnt().join(name)).expect("read") == *content, "{name}");
    }
    println!("{} files were synced", synced.len());
    cluster.wait_redundant(HEALED);
    cluster.assert_clean();
    success(Command::new("sh").arg("-c").arg(r#"rm -f "$0"/*"#).arg(cluster.mnt()));
    wait_for("nothing is left on any disk", HEALED, || (used(&cluster) == 0).then_some(()));
}

/// Bytes of shards on all servers.
fn used(cluster: &Cluster) -> u64 {
    let status = cluster.status();
    let servers = status["servers"].as_array().expect("a list").iter();
    servers.map(|server| server["used_bytes"].as_u64().expect("a number")).sum()
}

/// The monitor's directory is put back to what it was before files were written, while everything else goes on: it does not
/// know their stripes, and gives their numbers to no other.
fn monitors_from_an_older_backup_delete_nothing() {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let elsewhere = cluster.add_mount();
    let mut random = Random::new(3);
    let content = random.bytes(3 << 20);
    for name in ["old", "grows"] {
        fs::write(cluster.mnt().join(name), &content).expect("written");
    }
    cluster.sync();
    cluster.down();
    let (monitor, backup) = (cluster.root().join("monitor-1"), cluster.scratch().join("backup"));
    success(Command::new("cp").arg("-a").arg(&monitor).arg(&backup));
    cluster.up();
    let forgotten = random.bytes(3 << 20);
    fs::write(cluster.mnt().join("new"), &forgotten).expect("written");
    let mut grows = File::options().append(true).open(cluster.mnt().join("grows")).expect("opened");
    grows.write_all(&forgotten).expect("written");
    drop(grows);
    cluster.sync();
    // Younger than these monitors will be, and known here.
    let known = File::open(elsewhere.join("grows")).expect("opened");
    assert_eq!(known.metadata().expect("open").len(), 6 << 20);
    assert!(fs::read(elsewhere.join("new")).expect("read") == forgotten);
    let before = used(&cluster);
    let pid = cluster.unit_pid("monitor-1");
    fs::rename(&monitor, cluster.scratch().join("abandoned")).expect("put aside");
    fs::rename(&backup, &monitor).expect("put back");
    send(pid, libc::SIGKILL);

    // Nothing while the monitor is away.
    let deletes = |cluster: &Cluster| {
        let status = status_of(&cluster.root())?;
        let servers = status["servers"].as_array()?.iter();
        Some(servers.filter(|server| server["deletes"] == true).count())
    };
    wait_for("servers notice", HEALED, || (deletes(&cluster) == Some(0)).then_some(()));
    assert_eq!(known.metadata().expect("nobody waits for what is forgotten").len(), 3 << 20);
    let mounts = [cluster.mnt(), elsewhere];
    for mount in &mounts {
        assert!(fs::read(mount.join("old")).expect("read") == content);
        wait_for("the new file is forgotten", HEALED, || {
            (!mount.join("new").exists()).then_some(())
        });
    }
    let mut write_and_read = |name: &str| {
        let content = random.bytes(3 << 20);
        fs::write(mounts[0].join(name), &content).expect("written");
        cluster.sync();
        for mount in &mounts {
            assert!(fs::read(mount.join(name)).expect("read") == content, "{name} has wrong bytes");
        }
    };
    write_and_read("newer");
    stays("nothing is deleted", Duration::from_secs(5), || used(&cluster) >= before);
    assert!(cluster.status()["reasons"].to_string().contains("okapifs server allow-deleting"));
    for name in SERVERS {
        cluster.have_done(&["server", "allow-deleting", name]);
    }
    assert_eq!(deletes(&cluster), Some(3), "they delete again");
    write_and_read("newest");
    wait_for("what was forgotten is deleted", HEALED, || {
        // There were as many bytes as four files have that are there now, and half as many are forgotten.
        (used(&cluster) < before * 5 / 4).then_some(())
    });
    cluster.assert_clean();
}
