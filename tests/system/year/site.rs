//! The four machines, the laptop, their programs, and the checks between events.
//!
//! Each machine has a boot disk for its node directory, and a small data disk. One machine runs
//! SQLite. Another copies photos and films, and mirrors everything to a USB disk. After the upgrade,
//! the other two write one page through mappings, and a user has a quota.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::programs::{Album, Counter, Database, Program, Work};
use crate::common::cluster::{install, parse_json, pids_in, success, text};
use crate::common::files::Random;
use crate::common::mounts::{shell, shell_as};
use crate::common::nodes::{Machines, SLOW};
use crate::common::{wait_for, wait_until};

pub(super) const MACHINES: [usize; 4] = [1, 2, 3, 4];
pub(super) const DISK_MIB: [u64; 4] = [600, 700, 800, 900];
pub(super) const DATABASE_MACHINE: usize = 2;
pub(super) const PHOTO_MACHINE: usize = 4;
const MAPPING_MACHINES: [usize; 2] = [1, 3];
/// It only mounts the cluster, now and then.
pub(super) const LAPTOP: usize = 5;
const USER: u32 = 1000;
/// How long a rebuild or a rebalancing may take.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(240);

const MONITORS: [&str; 3] = ["monitor-1", "monitor-host2", "monitor-host3"];
const SNAPSHOT: &str = "january";

pub(super) struct Site {
    pub(super) random: Random,
    /// The running program of each machine that has a mount.
    pub(super) programs: BTreeMap<usize, Program>,
    /// The files that fill the cluster.
    pub(super) films: Album,
    /// The mountpoints of all disks.
    pub(super) disks: Vec<String>,
    pub(super) machines: Machines,
    seed: u64,
    began: Instant,
}

impl Site {
    /// Creates the cluster with a released program, and starts its programs and its mirror.
    pub(super) fn start(release: &Path, seed: u64) -> Self {
        let mut machines = Machines::in_namespaces(LAPTOP);
        let mut disks = vec![machines.format_disk_of("usb", "ext4", 8192)];
        let notify = format!("#!/bin/sh\ncat >> {}/alerts", machines.scratch().display());
        fs::write(machines.scratch().join("notify"), notify).expect("written");
        for (number, mib) in MACHINES.into_iter().zip(DISK_MIB) {
            install_on(&machines, number, release);
            let boot = machines.format_disk(&format!("host{number}"), "xfs");
            let data = machines.format_disk_of(&format!("disk{number}"), "ext4", mib);
            if number == 1 {
                machines.init_with(&["--disk", &data]);
            } else {
                machines.join(&machines.token(&[]), &["--disk", &data]);
            }
            machines.wait_until_said(number, "health");
            let setting = format!(r#"echo "notify = '$PWD/notify'" >> {boot}/agent/agent.toml"#);
            shell(machines.scratch(), &format!("chmod +x notify; {setting}; sync -f {boot}"));
            disks.extend([boot, data]);
        }
        machines.wait_for(1, &MONITORS, MACHINES.len());

        let mut random = Random::scrambled(seed);
        let journal_mode = random.one_of(&["wal", "delete"]);
        let database = Database::create(&machines.mount(DATABASE_MACHINE), journal_mode);
        let mnt = machines.mount(PHOTO_MACHINE);
        let programs = BTreeMap::from([
            (DATABASE_MACHINE, Program::start(Box::new(database))),
            (PHOTO_MACHINE, Program::start(Box::new(Album::create(&mnt, "photos", 128 << 10, 40)))),
        ]);
        let films = Album::create(&mnt, "films", 30 << 20, usize::MAX);
        let site = Self { random, programs, films, disks, machines, seed, began: Instant::now() };
        site.announce(&format!(
            "the previous release runs, with SQLite's journal mode {journal_mode}"
        ));
        site.mirror(&["--every", "20s"]);
        site.check_programs();
        site
    }

    /// Sets a quota, starts the mapped writers, and admits the laptop.
    pub(super) fn use_new_features(&mut self) {
        let (machines, mnt) = (&self.machines, self.machines.mountpoint(PHOTO_MACHINE));
        shell(&mnt, &format!("install -d -o {USER} home; head -c 4K /dev/zero > counters; sync ."));
        machines.have_done(1, &["quota", "set", &mnt.display().to_string(), "--each-user", "2M"]);
        for number in MAPPING_MACHINES {
            let counter = Counter::new(&machines.mount(number), number);
            self.programs.insert(number, Program::start(Box::new(counter)));
        }
        let token = machines.output(1, &["token", "new", "--role", "client"]).stdout;
        let token = String::from_utf8(token).expect("text");
        let mut join = machines.okapifs(LAPTOP);
        success(
            join.args(["join", &machines.host(1), token.trim(), "--dir"])
                .arg(machines.home(LAPTOP)),
        );
    }

    /// Checks that the user gets no more than the quota, and can use it again after a removal.
    pub(super) fn check_quota(&self) {
        let home = self.machines.mountpoint(PHOTO_MACHINE).join("home");
        let run = |line: &str| text(&shell_as(USER, &[USER], &home, line));
        let said = run("head -c 8M /dev/zero > large");
        assert!(said.contains("Disk quota exceeded"), "{said}");
        assert_eq!(run("rm large && head -c 1M /dev/zero > small && sync small && rm small"), "");
    }

    pub(super) fn mount_laptop(&self) -> PathBuf {
        let (home, mnt) = (self.machines.home(LAPTOP), self.machines.mountpoint(LAPTOP));
        fs::create_dir_all(&mnt).expect("created");
        let options = format!("config={0},run_dir={0}/run", home.display());
        let source = format!("{}:/", self.machines.host(1));
        success(
            self.machines.okapifs(LAPTOP).args(["mount", &source]).arg(&mnt).args(["-o", &options]),
        );
        mnt
    }

    /// Returns the command's output, once the mount's processes have ended.
    pub(super) fn unmount_laptop(&self) -> String {
        let mnt = self.machines.mountpoint(LAPTOP);
        let said = self.machines.have_done(LAPTOP, &["umount", &mnt.display().to_string()]);
        wait_for("the laptop's mount ends", SLOW, || pids_in(&mnt).is_empty().then_some(()));
        said
    }

    pub(super) fn announce(&self, event: &str) {
        println!("year seed {} after {} s: {event}", self.seed, self.began.elapsed().as_secs());
    }

    /// Takes the named snapshot, and returns the checksums of its files.
    pub(super) fn take_snapshot(&self) -> String {
        let mnt = self.machines.mountpoint(PHOTO_MACHINE);
        let path = mnt.display().to_string();
        self.machines.have_done(PHOTO_MACHINE, &["snapshot", "create", SNAPSHOT, &path]);
        let checksums = snapshot_checksums(&mnt);
        assert!(checksums.contains("photos/"), "{checksums}");
        checksums
    }

    /// Mounts the cluster on a machine that has booted, checks its program's data, and restarts it.
    pub(super) fn resume(&mut self, number: usize, work: Box<dyn Work>) {
        work.assert_intact(&self.machines.mount(number));
        self.programs.insert(number, Program::start(work));
    }

    pub(super) fn check_programs(&self) {
        self.programs.values().for_each(Program::assert_works);
    }

    /// Runs `trouble`, and waits for a new alert that contains these words.
    pub(super) fn until_alerted(&mut self, words: &str, trouble: impl FnOnce(&mut Self)) {
        let inbox = self.machines.scratch().join("alerts");
        fs::write(&inbox, "").expect("emptied");
        trouble(self);
        wait_until(&format!("an alert says {words:?}"), SLOW, || {
            let has_arrived = fs::read_to_string(&inbox).expect("read").contains(words);
            if has_arrived { Ok(()) } else { Err(self.machines.run(1, &["status"]).1) }
        });
    }

    pub(super) fn wait_until_said(&self, words: &str) {
        wait_until(&format!("status says {words:?}"), REPAIR_TIMEOUT, || {
            let (_, said) = self.machines.run(1, &["status"]);
            if said.contains(words) { Ok(()) } else { Err(said) }
        });
    }

    pub(super) fn wait_until_healthy(&self) {
        self.wait_until_said("health ok");
    }

    /// Like [`Self::wait_until_healthy`], after an event that may cost history. The operator
    /// dismisses the warning about that, and discards the mapped pages for which there was no space.
    pub(super) fn wait_until_space_is_back(&self) {
        let mnt = self.machines.mountpoint(PHOTO_MACHINE).display().to_string();
        wait_until("the health is ok", REPAIR_TIMEOUT, || {
            let (_, said) = self.machines.run(1, &["status"]);
            if said.contains("`okapifs volume set MOUNT/ --history 30d` dismisses") {
                self.machines
                    .have_done(PHOTO_MACHINE, &["volume", "set", &mnt, "--history", "30d"]);
            }
            if said.contains("`okapifs parked list --dir") {
                MAPPING_MACHINES.into_iter().for_each(|number| self.discard_counters(number));
            }
            if said.contains("health ok") { Ok(()) } else { Err(said) }
        });
    }

    fn discard_counters(&self, number: usize) {
        let dir = self.machines.home(number).join("run/parked").display().to_string();
        let listed = self.machines.output(number, &["parked", "list", "--json", "--dir", &dir]);
        for file in parse_json(&listed).as_array().expect("a list") {
            assert_eq!(file["path"], "/counters");
            let name = file["name"].as_str().expect("a name");
            self.machines.have_done(number, &["parked", "discard", name, "--yes", "--dir", &dir]);
        }
    }

    /// Stops the programs, and checks all data through a new mount, which has nothing cached.
    pub(super) fn check_everything(&mut self, checksums: &str) {
        self.announce("all data is checked");
        let mnt = self.mount_laptop();
        while let Some((_, program)) = self.programs.pop_first() {
            program.stop().assert_intact(&mnt);
        }
        self.films.assert_intact(&mnt);
        assert_eq!(snapshot_checksums(&mnt), checksums);
        self.mirror(&[]);
        let mut diff = Command::new("diff");
        success(diff.args(["-r", "--exclude=.okapifs-mirror"]).args([mnt, self.copy()]));
        self.unmount_laptop();
        self.machines.have_done(1, &["check", "--data"]);
        self.wait_until_healthy();
    }

    fn mirror(&self, flags: &[&str]) {
        self.machines.mirror(
            PHOTO_MACHINE,
            &self.machines.mountpoint(PHOTO_MACHINE),
            &self.copy(),
            flags,
        );
    }

    fn copy(&self) -> PathBuf {
        self.machines.scratch().join("usb/copy")
    }
}

pub(super) fn install_on(machines: &Machines, number: usize, program: &Path) {
    fs::create_dir_all(machines.programs(number)).expect("created");
    install(&machines.programs(number), |path| fs::copy(program, path).map(drop));
}

fn snapshot_checksums(mnt: &Path) -> String {
    shell(&mnt.join(".snapshot").join(SNAPSHOT), "find -type f | sort | xargs sha256sum")
}
