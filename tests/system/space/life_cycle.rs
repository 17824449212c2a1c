//! Three unequal machines with history and a scheduled mirror fill up, reboot, are half emptied,
//! fill up again, and get another disk.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use super::{available_bytes, write_synced};
use crate::common::cluster::{need_fuse, success};
use crate::common::files::Random;
use crate::common::nodes::{Machines, SLOW};
use crate::common::runner::{long, tests};
use crate::common::wait_for;

tests![unequal_machines_fill_up_twice_and_lose_nothing];

const MONITORS: [&str; 3] = ["monitor-1", "monitor-host2", "monitor-host3"];

fn unequal_machines_fill_up_twice_and_lose_nothing() {
    need_fuse();
    let divisor = if long() { 1 } else { 10 };
    let mut machines = start([300, 600, 900].map(|mib| (mib << 20) / divisor));
    let (mountpoint, copy) = (machines.mount(1), machines.scratch().join("copy"));
    let mut files = Files::new(mountpoint.join("files"), (20 << 20) / divisor);
    machines.mirror(1, &files.dir, &copy, &["--every", "10s"]);

    let promised = available_bytes(&mountpoint);
    let written = files.fill();
    assert!(written >= promised / 10 * 9, "{written} of {promised} bytes fit");
    println!("df had promised {} MiB", promised >> 20);

    for number in 1..=3 {
        reboot(&mut machines, number);
    }
    machines.mount(1);
    files.assert_intact();

    let deleted = files.delete_half();
    let written = files.fill();
    assert!(written >= deleted / 2, "{written} bytes fit after {deleted} were deleted");
    println!("{} MiB had been deleted", deleted >> 20);

    machines.have_done(1, &["server", "add"]);
    machines.wait_for(1, &MONITORS, 4);
    for _ in 0..2 * LARGE_EVERY {
        files.write().expect("the new disk makes space");
    }

    files.assert_intact();
    machines.mirror(1, &files.dir, &copy, &[]);
    let mut diff = Command::new("diff");
    success(diff.args(["-r", "--exclude=.okapifs-mirror"]).args([&files.dir, &copy]));
    assert!(!machines.home(1).join("run/parked").exists(), "accepted data was parked");
    machines.have_done(1, &["check", "--data"]);
}

/// Starts machines whose servers hold this many bytes.
fn start(capacities: [u64; 3]) -> Machines {
    let mut machines = Machines::new(0);
    machines.init();
    for _ in 2..=3 {
        machines.join(&machines.token(&[]), &[]);
    }
    machines.wait_for(1, &MONITORS, 3);
    for (number, bytes) in (1..).zip(capacities) {
        machines.kill(number);
        let entries = fs::read_dir(machines.home(number)).expect("listed");
        let mut paths = entries.map(|entry| entry.expect("listed").path().join("server.toml"));
        let path = paths.find(|path| path.exists()).expect("the machine has a server");
        let rest = fs::read_to_string(&path).expect("read");
        fs::write(path, format!("capacity_bytes = {bytes}\n{rest}")).expect("written");
        machines.start(number);
    }
    wait_for("the servers report their capacities", SLOW, || {
        let status = machines.status(1)?;
        let servers = status["servers"].as_array()?.iter();
        let sum: u64 = servers.filter_map(|server| server["capacity_bytes"].as_u64()).sum();
        (sum == capacities.iter().sum::<u64>()).then_some(())
    });
    machines.wait_for(1, &MONITORS, 3);
    machines
}

/// Cuts a machine's power until the others miss its server. At full size, the server is even down.
fn reboot(machines: &mut Machines, number: usize) {
    let witness = number % 3 + 1;
    let missed: &[&str] = if long() { &["down"] } else { &["suspect", "down"] };
    machines.kill(number);
    wait_for("the server is missed", SLOW, || {
        let status = machines.status(witness)?;
        let mut states = status["servers"].as_array()?.iter().filter_map(|it| it["state"].as_str());
        states.any(|state| missed.contains(&state)).then_some(())
    });
    machines.start(number);
    machines.wait_for(witness, &MONITORS, 3);
}

/// One in this many files is large.
const LARGE_EVERY: u64 = 3;

/// Numbered files, whose sizes and contents follow from their numbers.
struct Files {
    dir: PathBuf,
    bytes_max: u64,
    synced: Vec<u64>,
    last: u64,
}

impl Files {
    fn new(dir: PathBuf, bytes_max: u64) -> Self {
        fs::create_dir(&dir).expect("created");
        Self { dir, bytes_max, synced: Vec::new(), last: 0 }
    }

    /// Writes files until the first ENOSPC, and returns the bytes of the complete ones.
    fn fill(&mut self) -> u64 {
        let (mut written, began) = (0, Instant::now());
        let error = loop {
            match self.write() {
                Ok(()) => written += self.size(self.last),
                Err(error) => break error,
            }
        };
        assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
        println!("{} MiB were written in {:.0?}", written >> 20, began.elapsed());
        written
    }

    fn write(&mut self) -> io::Result<()> {
        self.last += 1;
        write_synced(&self.path(self.last), &self.content(self.last))?;
        self.synced.push(self.last);
        Ok(())
    }

    /// Deletes a random half of the files, and returns their bytes.
    fn delete_half(&mut self) -> u64 {
        let (mut random, mut deleted) = (Random::scrambled(0), 0);
        for _ in 0..self.synced.len() / 2 {
            let number = self.synced.swap_remove(random.below(self.synced.len() as u64) as usize);
            fs::remove_file(self.path(number)).expect("deleted");
            deleted += self.size(number);
        }
        deleted
    }

    fn assert_intact(&self) {
        for &number in &self.synced {
            let content = fs::read(self.path(number)).expect("read");
            assert!(content == self.content(number), "file {number} differs");
        }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    fn size(&self, number: u64) -> u64 {
        let mut random = Random::scrambled(number);
        let halvings = if number.is_multiple_of(LARGE_EVERY) { 0 } else { 4 + random.below(10) };
        random.below(self.bytes_max >> halvings).max(1 << 10)
    }

    fn content(&self, number: u64) -> Vec<u8> {
        Random::scrambled(number).bytes(self.size(number) as usize)
    }
}
