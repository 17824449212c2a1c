//! A plan: the cluster, the programs and the faults of one run, as plain data.
//!
//! Each seed switches off about half of the kinds of calls and faults, so that the others meet more
//! often (swarm testing; Groce et al., 2012). It also picks one kind of day: a storm of
//! overlapping faults, mounts that stay away with or without conflicts, single faults that must not
//! delay any call for long, clients that become read-only, a reader that falls silent, or an
//! upgrade. Every third seed has fast servers. A quarter of the seeds have one
//! [lasting](super::lasting) fault instead of all others, and a tenth run out of
//! [space](super::space). Some check the [past](super::past), or an operator's [stops](super::stops).

use std::fmt;
use std::iter::repeat_with;

use serde::{Deserialize, Serialize};

use super::choices::{about_half, disk_errors, pick};
use super::cluster::{FastServers, Shape};
use super::faults::{Fault, FlushFault, Kind, LEADER, MARKED};
use super::lasting::Lasting;
use super::mount_setup::MountSetup;
use super::past::Past;
use super::programs::{Spec, Work};
use super::setup::VolumeSetup;
use super::space::SmallDisks;
use super::stops::Stops;
use okapifs_protocol::types::Levels;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;
use okapifs_runtime::sim::marks::{
    BORROWS_LOCKS, BUFFERED, DATA_REPLAYED, DERIVE, KEEPS_LOCKS, LOSES_LOCKS, MARKS, MOVES_DOWN,
    OLD_REPLIES, OWNER_QUOTA, PLACED, REBUILT, RECONNECTS, SENT, UNFLUSHED, UNSAVED, VOTERS_CHANGE,
};
use okapifs_runtime::sim::net::Flaw;

/// Faults begin within this time after the cluster is ready.
pub(super) const FAULTS_MS: u64 = 20_000;
/// Durations of faults, around the timeouts for servers (3 s), leases (12 s) and sessions (15 s).
const DURATIONS_MS: [u64; 8] = [100, 1000, 3000, 6000, 12_000, 15_000, 20_000, 40_000];
/// Long enough for a process to restart, and too short for a session to end.
const STALL_MS: u64 = 5000;
/// Longer than any timeout that is counted in minutes.
const LONG_ABSENCE_MS: u64 = 12 * 60_000;
/// docs/reference/guarantees.md promises "about 3 s" for a monitor, a server or a link.
const SINGLE_FAULT_BOUND_MS: u64 = 4000;
/// The promises for a mount that had only read, alone and together with the leader.
pub(super) const DEAD_READER_BOUND_MS: u64 = 3500;
pub(super) const DEAD_LEADER_BOUND_MS: u64 = 4500;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    /// Decides the keys, the latencies, the order of tasks and what a power cut tears.
    pub(super) seed: u64,
    pub(super) shape: Shape,
    /// See [`okapifs_runtime::knob`].
    pub(super) has_small_sizes: bool,
    /// How long a call may take.
    pub(super) bound_ms: Option<u64>,
    pub(super) mounts: Vec<MountSetup>,
    pub(super) programs: Vec<Spec>,
    pub(super) faults: Vec<Timed>,
    pub(super) lasting: Option<Lasting>,
    pub(super) small_disks: Option<SmallDisks>,
    #[serde(default)]
    pub(super) past: Option<Past>,
    #[serde(default)]
    pub(super) stops: Option<Stops>,
    /// The machine that follows the change feed, while an administrator runs `who` and `top`.
    pub(super) observer: Option<String>,
    /// Whether the mounts' machines also compete for an exclusive claim.
    #[serde(default)]
    pub(super) has_claim: bool,
    /// Whether the mounts' machines also run mounts that end with unsaved changes.
    #[serde(default)]
    pub(super) has_shutdowns: bool,
    /// These servers are full for a while after the programs, whose writes could otherwise fail.
    pub(super) full_at_the_end: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Timed {
    pub(super) at_ms: u64,
    /// From that time on, the fault waits until a process reaches this mark.
    pub(super) mark: Option<String>,
    pub(super) lasts_ms: u64,
    pub(super) fault: Fault,
}

/// Draws the faults for a cluster.
struct Weather<'a> {
    random: &'a SeededRandom,
    shape: Shape,
}

impl Plan {
    pub(super) fn of(seed: u64) -> Self {
        let random = &SeededRandom::new(seed);
        if SeededRandom::new(!seed).below(10) == 0 {
            return Self::with_small_disks(seed, random);
        }
        if SeededRandom::new(seed.rotate_left(32)).below(16) == 0 {
            let shape = Shape { monitors: 3, ..Shape::SMALL };
            return Self {
                past: Some(Past::new(random, shape)),
                ..Self::calm(seed, random, shape)
            };
        }
        if SeededRandom::new(seed.rotate_left(16)).below(12) == 0 {
            let shape = Stops::shape(random);
            return Self {
                stops: Some(Stops::new(random, shape)),
                ..Self::calm(seed, random, shape)
            };
        }
        let (data, parity) = pick(random, &[(1, 1), (1, 2), (2, 1), (2, 1), (2, 2), (3, 2)]);
        let (monitors, spares) = (pick(random, &[1, 3, 3, 3, 5]), pick(random, &[0, 1, 2]));
        let (servers, mounts) = (u16::from(data + parity) + spares, pick(random, &[2, 3, 4]));
        let is_encrypted = random.below(4) == 0;
        let day = random.below(10);
        let (has_reader, held_level) = (day >= 8, (day == 9).then_some(Levels::OURS.oldest));
        let shape = Shape { monitors, servers, mounts, data, parity, is_encrypted, ..Shape::SMALL };
        let mut shape = Shape { has_reader, held_level, ..shape };
        if seed % 3 == 1 {
            shape.fast = FastServers {
                count: pick(random, &[1, 2, 3, 3, servers, servers, servers + 1]),
                capacity_bytes: pick(random, &[512 << 10, 2 << 20, 4 << 20, 64 << 20]),
                packs_bytes: pick(random, &[256 << 10, 1 << 20, 1 << 20, 64 << 20]),
            };
            shape.has_janitor = random.below(3) > 0;
        }
        if random.below(4) == 0 {
            for extra in shape.extra_servers.iter_mut().take(servers.into()) {
                *extra = pick(random, &[0, 1, 1, 2]);
            }
        }
        if random.below(4) == 0 {
            return Self::with_lasting_fault(seed, random, shape);
        }
        shape.avoids_conflicts = day == 3;
        let weather = Weather { random, shape };
        let (mut faults, bound_ms) = match day {
            0 if monitors > 1 && servers > 2 => {
                (weather.single_faults(), Some(SINGLE_FAULT_BOUND_MS))
            }
            0..4 => (weather.absences(), None),
            4..7 => (weather.storm(), None),
            7 => (weather.read_only(), None),
            8 if monitors > 1 && random.below(2) == 0 => {
                (weather.silent_reader(&[LEADER]), Some(DEAD_LEADER_BOUND_MS))
            }
            8 => (weather.silent_reader(&[]), Some(DEAD_READER_BOUND_MS)),
            _ => (weather.upgrade(), None),
        };
        let count = 2 + random.below(3) as usize;
        let fits = |spec: &Spec| !shape.avoids_conflicts || spec.takes_locks();
        let suits_level = |spec: &Spec| held_level.is_none() || !spec.needs_newest_level();
        let drawn = repeat_with(|| Spec::new(random)).filter(fits).filter(suits_level);
        let programs = Vec::from_iter(drawn.take(count));
        let has_stream = programs.iter().any(|spec| matches!(spec.work, Work::Stream));
        let has_small_sizes = random.below(2) == 0 || has_stream;
        if has_stream {
            faults.extend(weather.spoiled_derives(bound_ms.is_none() && day != 7));
        }
        // A mount has only 10 s to save its changes before it becomes read-only (docs/access.md).
        let may_stall = bound_ms.is_none() && day != 7;
        for marks in programs.iter().filter_map(Spec::marks) {
            if may_stall {
                faults.extend(weather.ambushes(marks));
            } else if day == 7 {
                weather.redirect(&mut faults, marks);
            }
        }
        if may_stall && programs.iter().any(Spec::has_byte_quota) {
            faults.push(weather.absence_while_a_quota_fills());
        }
        if may_stall && programs.iter().any(Spec::takes_locks) {
            faults.extend(weather.setbacks(&faults));
        }
        if may_stall && random.below(2) == 0 {
            faults.extend(weather.handovers());
        }
        if may_stall && random.below(3) > 0 {
            faults.extend(weather.crashes());
        }
        if may_stall && random.below(8) == 0 {
            faults.extend(weather.torn_logs());
        }
        if may_stall && random.below(3) == 0 {
            faults.extend(weather.scans());
        }
        let mounts = (0..mounts).map(|at| MountSetup::new(random, at == 0)).collect();
        if (4..7).contains(&day) {
            faults.extend(weather.reorganization(&faults));
            faults.extend((0..random.below(4)).flat_map(|_| weather.partial_failure()));
        }
        if may_stall && monitors > 1 && random.below(3) == 0 {
            faults.extend(weather.unflushed_entries((4..7).contains(&day)));
        }
        faults.iter_mut().for_each(|timed| weather.spread(&mut timed.fault));
        let mut full_at_the_end = Vec::new();
        if shape.fast.count > 0 {
            if may_stall {
                faults.extend(weather.descents());
            }
            let all = shape.all("server");
            full_at_the_end = pick(random, &[Vec::new(), about_half(random, &all), all]);
        }
        if may_stall && random.below(6) == 0 {
            let fault = Fault::new(Kind::LargeCache, &[&weather.one("mount")]);
            faults.push(Timed { fault, ..weather.any_fault(Kind::LargeCache) });
        }
        faults.sort_by_key(|fault| fault.at_ms);
        let observer = (random.below(3) == 0).then(|| weather.one("mount"));
        Self {
            seed,
            shape,
            has_small_sizes,
            bound_ms,
            mounts,
            programs,
            faults,
            lasting: None,
            small_disks: None,
            past: None,
            stops: None,
            observer,
            has_claim: may_stall && random.below(3) == 0,
            has_shutdowns: may_stall && shape.held_level.is_none() && random.below(2) == 0,
            full_at_the_end,
        }
    }

    /// The cluster is small, because the run has to fill each of its disks.
    fn with_small_disks(seed: u64, random: &SeededRandom) -> Self {
        let (data, parity) = pick(random, &[(1, 1), (1, 2), (2, 1), (2, 1), (2, 1), (2, 2)]);
        let shape = Shape {
            monitors: pick(random, &[1, 1, 3]),
            servers: u16::from(data + parity) + pick(random, &[0, 1]),
            extra_servers: [pick(random, &[0, 0, 0, 1]), 0, 0],
            data,
            parity,
            is_encrypted: random.below(4) == 0,
            ..Shape::SMALL
        };
        let calm = Self::calm(seed, random, shape);
        Self { small_disks: Some(SmallDisks::new(random, shape)), ..calm }
    }

    /// Several files are mapped on all mounts, whose caches have room for few extents.
    pub(super) fn with_crowded_mappings(seed: u64) -> Self {
        let (volume, threads, pause_ms, moves_one_in) = (None, 3, 300, 1);
        let program =
            |seed| Spec { seed, work: Work::Mapping, volume, threads, pause_ms, moves_one_in };
        let calm = Self::calm(seed, &SeededRandom::new(seed), Shape { mounts: 4, ..Shape::SMALL });
        Self { has_small_sizes: true, programs: (0..3).map(program).collect(), ..calm }
    }

    /// Users fill their quotas, while leaders and mounts fail during counts and near the limits.
    pub(super) fn with_filled_quotas(seed: u64) -> Self {
        let (random, shape) = (&SeededRandom::new(seed), Shape { monitors: 3, ..Shape::SMALL });
        let (work, volume) = (Work::Quota, Some(VolumeSetup::default()));
        let program = Spec { seed, work, volume, threads: 3, pause_ms: 500, moves_one_in: 3 };
        let mut faults = Weather { random, shape }.ambushes(OWNER_QUOTA);
        let (mark, fault) = (Some(OWNER_QUOTA[0].to_owned()), Fault::new(Kind::Kill, &[LEADER]));
        faults.push(Timed { at_ms: 3000, mark, lasts_ms: 1000, fault });
        let calm = Self::calm(seed, random, shape);
        Self { has_small_sizes: true, programs: vec![program], faults, ..calm }
    }

    /// Returns a plan without programs or faults.
    fn calm(seed: u64, random: &SeededRandom, shape: Shape) -> Self {
        Self {
            seed,
            shape,
            has_small_sizes: random.below(2) == 0,
            bound_ms: None,
            mounts: Vec::new(),
            programs: Vec::new(),
            faults: Vec::new(),
            lasting: None,
            small_disks: None,
            past: None,
            stops: None,
            observer: None,
            has_claim: false,
            has_shutdowns: false,
            full_at_the_end: Vec::new(),
        }
    }

    /// The run is several times as long as others, so it has fewer and slower programs.
    fn with_lasting_fault(seed: u64, random: &SeededRandom, shape: Shape) -> Self {
        let shape =
            Shape { mounts: 2, has_janitor: true, has_reader: false, held_level: None, ..shape };
        let slow = |spec: Spec| Spec { pause_ms: 4 * spec.pause_ms, ..spec };
        let calm = Self::calm(seed, random, shape);
        Self {
            mounts: (0..shape.mounts).map(|at| MountSetup::new(random, at == 0)).collect(),
            programs: (0..=random.below(2)).map(|_| slow(Spec::new(random))).collect(),
            lasting: Some(Lasting::new(random, shape)),
            ..calm
        }
    }
}

impl Weather<'_> {
    /// Faults of any kind that overlap freely, and at most one that destroys data.
    fn storm(&self) -> Vec<Timed> {
        use Kind::*;
        let all = [
            Kill,
            PowerCut,
            PowerCutInJob,
            Pause,
            Sleep,
            Cut,
            CutOutgoing,
            CutIncoming,
            Reset,
            Flaky,
            SlowDisk,
            FailedSync,
            ClockAhead,
            Drain,
        ];
        let (random, kinds) = (self.random, about_half(self.random, &all));
        let fault = |_| match pick(random, &kinds) {
            Drain => self.on_a_server(Drain),
            kind => self.any_fault(kind),
        };
        let mut faults = Vec::from_iter((0..=random.below(10)).map(fault));
        // Every write has at least two copies, so one damaged disk never loses data.
        if random.below(3) > 0 {
            faults.push(self.on_a_server(pick(random, &[Wipe, Wipe, Rot])));
        }
        for at in 0..faults.len() {
            if faults[at].lasts_ms < STALL_MS && random.below(2) == 0 {
                let stall = self.stall_during(&mut faults[at]);
                faults.push(stall);
            }
        }
        faults
    }

    /// A disk or a link fails in part for a while, possibly during a scan or a rebuild.
    fn partial_failure(&self) -> Vec<Timed> {
        use Kind::*;
        let random = self.random;
        let eio = Eio(disk_errors(random));
        let disk = pick(random, &[eio, eio, SlowFlush(pick(random, &[300, 1000])), HungDisk]);
        let link = Link(pick(random, &[Flaw::BlockedPort, Flaw::LostLargePackets]));
        let (monitor, server) = (self.one("monitor"), self.one("server"));
        let start_ms = random.below(FAULTS_MS);
        let timed = |kind, machines: &[String], after_ms: u64, lasts_ms| {
            let fault = Fault { kind, machines: machines.to_vec(), peers: Vec::new() };
            Timed { at_ms: start_ms + after_ms, mark: None, lasts_ms, fault }
        };
        let lasts_ms = pick(random, &DURATIONS_MS[..7]);
        match random.below(6) {
            0 => vec![self.any_fault(link)],
            1 => vec![self.on_a_server(disk)],
            2 => {
                let kind = pick(random, &[disk, disk, NoInodes, Link(Flaw::Bandwidth(1000))]);
                vec![timed(kind, &[monitor], 0, lasts_ms)]
            }
            3 => {
                let second = timed(
                    pick(random, &[disk, disk, link]),
                    &[self.one("server")],
                    10_000,
                    lasts_ms,
                );
                vec![
                    timed(Kill, &[server], 0, 20_000),
                    Timed { mark: Some(REBUILT.to_owned()), ..second },
                ]
            }
            // If only one server lost data in its scan, the rebuild would hide that. The second
            // restart finds out what is left on the disks.
            _ => {
                let servers = &pick(random, &[vec![server], self.shape.all("server")]);
                let kind = pick(random, &[disk, UnreadablePacks]);
                let lasts_ms = pick(random, &[110, 1000, 6000]);
                let mut faults =
                    vec![timed(Kill, servers, 0, 100), timed(kind, servers, 0, lasts_ms)];
                faults.extend((random.below(2) == 0).then(|| timed(Kill, servers, 10_000, 100)));
                faults
            }
        }
    }

    /// The volumes get another parity, or a class that may have too few servers for their parity,
    /// and a server that the cluster can spare is removed. `others` are the faults so far.
    fn reorganization(&self, others: &[Timed]) -> Vec<Timed> {
        let (random, mut faults, mut servers) =
            (self.random, Vec::new(), self.shape.main_servers());
        let of_kind = |kind| others.iter().map(|it| &it.fault).filter(move |it| it.kind == kind);
        let has_spare = self.shape.servers > u16::from(self.shape.data + self.shape.parity);
        // At most one fault destroys data.
        let may_lose = of_kind(Kind::Wipe).chain(of_kind(Kind::Rot)).count() == 0;
        let removal = self.on_a_server(if may_lose { Kind::Lose } else { Kind::Remove });
        // Undoing a drain of the same server would cancel the removal.
        let is_drained = of_kind(Kind::Drain).any(|it| it.machines == removal.fault.machines);
        let is_fast = !servers.contains(&removal.fault.machines[0]);
        if (has_spare || is_fast) && !is_drained && random.below(2) == 0 {
            servers.retain(|name| !removal.fault.machines.contains(name));
            faults.push(Timed { lasts_ms: pick(random, &[10, 3000, 16_000]), ..removal });
        }
        if random.below(3) == 0 {
            servers.truncate(pick(random, &[2, 2, 3, 4]));
            let fault = Fault { machines: servers, ..Fault::new(Kind::Class, &[]) };
            let lasts_ms = pick(random, &[3000, 12_000, 20_000]);
            faults.push(Timed { at_ms: random.below(FAULTS_MS), mark: None, lasts_ms, fault });
        }
        if random.below(3) == 0 {
            let parity = if self.shape.parity == 1 { 2 } else { pick(random, &[1, 3]) };
            let fault = Fault::new(Kind::Parity(parity), &[]);
            let lasts_ms = pick(random, &[3000, 12_000, 20_000]);
            faults.push(Timed { at_ms: random.below(FAULTS_MS), mark: None, lasts_ms, fault });
        }
        faults
    }

    /// May extend a fault of one server to the other servers of its failure domain.
    fn spread(&self, fault: &mut Fault) {
        use Kind::*;
        if !matches!(fault.kind, Class | Drain | Remove | Lose) && self.random.below(2) == 0 {
            let is_hit = |domain: &Vec<String>| domain.iter().any(|it| fault.machines.contains(it));
            let hit = Vec::from_iter(self.shape.domains().into_iter().filter(is_hit).flatten());
            fault.machines.retain(|name| !hit.contains(name));
            fault.machines.extend(hit);
        }
    }

    /// Fast servers fill up or hang, and machines crash while shards move down.
    fn descents(&self) -> Vec<Timed> {
        use Kind::*;
        let random = self.random;
        let fault = |_| {
            let kind = pick(random, &[FullDisk, NoInodes, Pause, Kill, PowerCut, PowerCutInJob]);
            let (mark, machines) = match kind {
                FullDisk | NoInodes | Pause => {
                    (None, about_half(random, &self.shape.fast_servers()))
                }
                _ => (
                    Some(MOVES_DOWN.to_owned()),
                    vec![pick(random, &[LEADER.to_owned(), self.one("server")])],
                ),
            };
            let (at_ms, lasts_ms) = (random.below(FAULTS_MS), pick(random, &DURATIONS_MS[..5]));
            Timed { at_ms, mark, lasts_ms, fault: Fault { kind, machines, peers: Vec::new() } }
        };
        (0..random.below(4)).map(fault).collect()
    }

    /// Moves a short fault into a window in which a mount has something unsaved, and returns a
    /// second fault that holds this mount back until the first is over.
    fn stall_during(&self, short: &mut Timed) -> Timed {
        let random = self.random;
        short.mark = Some(pick(random, &[pick(random, UNSAVED), PLACED]).to_owned());
        let fault = Fault::new(pick(random, &[Kind::Pause, Kind::CutOutgoing]), &[MARKED]);
        Timed { lasts_ms: STALL_MS, fault, ..short.clone() }
    }

    /// Mounts lose their sessions while they have unsaved changes, beside a few other faults.
    fn absences(&self) -> Vec<Timed> {
        use Kind::*;
        let random = self.random;
        let absence = |at_ms, kind, lasts_ms| {
            // A mount that is still heard loses replies, so it should be waiting for one.
            let marks = if matches!(kind, CutIncoming | AwayForDays) { &[SENT] } else { UNSAVED };
            let mark = Some(pick(random, &[pick(random, marks), pick(random, UNSAVED)]).to_owned());
            Timed { at_ms, mark, lasts_ms, fault: Fault::new(kind, &[MARKED]) }
        };
        let kind = || pick(random, &[Cut, Cut, CutIncoming, CutOutgoing, Sleep, PowerCut]);
        let short = |_| absence(random.below(FAULTS_MS), kind(), 16_000 + random.below(6000));
        let mut faults = Vec::from_iter((0..1 + random.below(3)).map(short));
        let others = [Kill, PowerCut, Pause, Cut, Flaky];
        let count = random.below(3);
        faults.extend((0..count).map(|_| self.any_fault(pick(random, &others))));
        // While the other servers are up and can take every stripe, a full disk fails no write.
        if count == 0 && self.shape.can_spare_space() {
            faults.push(self.on_a_server(pick(random, &[FullDisk, FullDisk, NoInodes])));
        }
        match random.below(24) {
            // All machines sleep through those days, so the record of a released lock can expire
            // before the data that was written under it is saved.
            1..6 if self.shape.avoids_conflicts => {}
            0 => faults.push(absence(
                FAULTS_MS,
                pick(random, &[Cut, CutIncoming, Sleep]),
                LONG_ABSENCE_MS,
            )),
            1..6 => faults.push(absence(FAULTS_MS, AwayForDays, 20_000)),
            _ => {}
        }
        faults
    }

    /// One host, or its links to some others, fails at a time. A host has a monitor and a server.
    fn single_faults(&self) -> Vec<Timed> {
        use Kind::*;
        let random = self.random;
        let fault = |at_ms| {
            let kind =
                pick(random, &[Kill, PowerCut, Pause, Cut, Cut, Cut, CutOutgoing, CutIncoming]);
            let machines = about_half(
                random,
                &[pick(random, &[LEADER.to_owned(), self.one("monitor")]), self.one("server")],
            );
            let peers = pick(
                random,
                &[Vec::new(), about_half(random, &[self.one("monitor"), self.one("mount")])],
            );
            let lasts_ms = 1000 + random.below(9000);
            Timed { at_ms, mark: None, lasts_ms, fault: Fault { kind, machines, peers } }
        };
        [2000, 28_000].map(fault).into()
    }

    /// The mount that only reads fails twice, each time together with these machines.
    fn silent_reader(&self, others: &[&str]) -> Vec<Timed> {
        use Kind::*;
        let (random, reader) = (self.random, self.shape.reader().expect("the shape has one"));
        let fault = |at_ms| {
            let kind = pick(random, &[PowerCut, Pause, Sleep, Cut]);
            let fault = Fault::new(kind, &[others, &[&reader]].concat());
            let (at_ms, lasts_ms) = (at_ms + random.below(4000), 2000 + random.below(16_000));
            Timed { at_ms, mark: None, lasts_ms, fault }
        };
        [2000, 30_000].map(fault).into()
    }

    /// The monitors are upgraded at any time, also while the reader is silent.
    fn upgrade(&self) -> Vec<Timed> {
        let random = self.random;
        let upgrade = |monitor: &String| Timed {
            at_ms: random.below(FAULTS_MS),
            mark: None,
            lasts_ms: pick(random, &[100, 1000]),
            fault: Fault::new(Kind::Upgrade, &[monitor]),
        };
        let upgrades = Vec::from_iter(self.shape.all("monitor").iter().map(upgrade));
        [upgrades, self.silent_reader(&[])].concat()
    }

    /// A mount is killed, upgraded or evicted at one of these marks, or the leader fails.
    fn ambushes(&self, marks: &[&str]) -> Vec<Timed> {
        use Kind::*;
        let random = self.random;
        let ambush = |_| {
            let (kind, machine, lasts_ms) = match random.below(6) {
                0 | 1 => (Crash, MARKED, 2000),
                2 => (Handover, MARKED, 0),
                3 => (Kill, pick(random, &[LEADER, LEADER, MARKED]), 1000),
                4 => (Reset, MARKED, 0),
                _ => (pick(random, &[Cut, CutIncoming, Sleep]), MARKED, 17_000),
            };
            let (at_ms, mark) = (random.below(FAULTS_MS / 2), Some(pick(random, marks).to_owned()));
            Timed { at_ms, mark, lasts_ms, fault: Fault::new(kind, &[machine]) }
        };
        (0..=random.below(3)).map(ambush).collect()
    }

    /// A mount with unsaved data is cut off before a volume is full. It stays away until the other
    /// mounts have used up the space that it had reserved, so that its replay is refused.
    fn absence_while_a_quota_fills(&self) -> Timed {
        let (at_ms, mark) = (self.random.below(2000), Some(BUFFERED.to_owned()));
        Timed { at_ms, mark, lasts_ms: 40_000, fault: Fault::new(Kind::Cut, &[MARKED]) }
    }

    /// Links between servers fail, and a server damages the shards that others fetch. Neither may
    /// delay a call. If calls `may_stall`, servers also die or hang in the middle of a derive.
    fn spoiled_derives(&self, may_stall: bool) -> Vec<Timed> {
        use Kind::*;
        let kinds = [Cut, Link(Flaw::LostLargePackets), BadMemory, Kill, Pause];
        let (random, kinds) = (self.random, &kinds[..if may_stall { 5 } else { 3 }]);
        let fault = |_| {
            let timed = self.on_a_server(pick(random, kinds));
            let fault = Fault { peers: self.shape.all("server"), ..timed.fault };
            Timed { mark: Some(pick(random, &DERIVE).to_owned()), fault, ..timed }
        };
        (0..=random.below(3)).map(fault).collect()
    }

    /// An election, a crash or a second outage interrupts the reconnects after these faults.
    fn setbacks(&self, faults: &[Timed]) -> Vec<Timed> {
        use Kind::*;
        let random = self.random;
        let is_absence = |Timed { fault, lasts_ms, .. }: &&Timed| {
            matches!(fault.kind, Cut | CutIncoming | CutOutgoing | Sleep)
                && fault.machines == [MARKED]
                && *lasts_ms >= 16_000
        };
        let verdict = if self.shape.avoids_conflicts { KEEPS_LOCKS } else { LOSES_LOCKS };
        let steps = [RECONNECTS, OLD_REPLIES, BORROWS_LOCKS, DATA_REPLAYED, KEEPS_LOCKS, verdict];
        let setback = |absence: &Timed| {
            let (kind, machine, lasts_ms) = match random.below(5) {
                0 | 1 => (Crash, MARKED, 2000),
                2 | 3 => (Kill, LEADER, 1000),
                _ => (pick(random, &[Cut, CutIncoming]), MARKED, 17_000),
            };
            let (at_ms, mark) = (absence.at_ms + absence.lasts_ms, pick(random, &steps).to_owned());
            Timed { at_ms, mark: Some(mark), lasts_ms, fault: Fault::new(kind, &[machine]) }
        };
        faults.iter().filter(is_absence).filter(|_| random.below(2) == 0).map(setback).collect()
    }

    /// Makes a group of simultaneous faults strike at one of these marks instead.
    fn redirect(&self, faults: &mut [Timed], marks: &[&str]) {
        let (at_ms, mark) = (pick(self.random, faults).at_ms, pick(self.random, marks));
        for fault in faults.iter_mut().filter(|fault| fault.at_ms == at_ms) {
            fault.mark = Some(mark.to_owned());
        }
    }

    /// Mounts are upgraded at any time, and some upgrades meet a fault at their worst moment.
    fn handovers(&self) -> Vec<Timed> {
        use Kind::*;
        let (random, mut faults) = (self.random, Vec::new());
        for _ in 0..=random.below(4) {
            let (at_ms, fault) =
                (random.below(FAULTS_MS), Fault::new(Handover, &[&self.one("mount")]));
            faults.push(Timed { at_ms, mark: None, lasts_ms: 0, fault });
            if random.below(3) == 0 {
                let mark = pick(random, &["a mount is frozen", "a mount takes over a session"]);
                let kind = pick(random, &[Kill, Pause, Cut, CutIncoming, Reset, Flaky]);
                let fault = Fault::new(kind, &[pick(random, &[MARKED, LEADER])]);
                let lasts_ms = pick(random, &DURATIONS_MS);
                faults.push(Timed { at_ms, mark: Some(mark.to_owned()), lasts_ms, fault });
            }
        }
        faults
    }

    /// Daemons are killed with something unsaved, or while they reconnect or restart.
    fn crashes(&self) -> Vec<Timed> {
        let rare = [
            "a mount restarts",
            "a mutation is cancelled",
            "a mount is frozen",
            DATA_REPLAYED,
            "a name is replayed",
            RECONNECTS,
        ];
        let crash = |_| Timed {
            at_ms: self.random.below(2 * FAULTS_MS),
            mark: Some(pick(self.random, pick(self.random, &[UNSAVED, UNSAVED, &rare])).to_owned()),
            lasts_ms: 2000,
            fault: Fault::new(Kind::Crash, &[MARKED]),
        };
        (0..2 + self.random.below(10)).map(crash).collect()
    }

    /// Clients become read-only while their mounts have something unsaved. Those mounts may crash
    /// or lose their sessions just then.
    fn read_only(&self) -> Vec<Timed> {
        let (random, mut faults) = (self.random, Vec::new());
        for at_ms in [2000, 9000, 16_000] {
            let mark = Some(pick(random, UNSAVED).to_owned());
            let read_only = (Kind::ReadOnly, pick(random, &[3000, 3000, 15_000]));
            let crash = Some((Kind::Crash, 2000));
            let other = pick(random, &[None, crash, crash, Some((Kind::Cut, 20_000))]);
            for (kind, lasts_ms) in [read_only].into_iter().chain(other) {
                let fault = Fault::new(kind, &[MARKED]);
                faults.push(Timed { at_ms, mark: mark.clone(), lasts_ms, fault });
            }
        }
        faults
    }

    /// One server or all of them restart with a slow scan, or without a usable cache of heads.
    fn scans(&self) -> Vec<Timed> {
        let restart = |_| {
            let mut timed =
                self.on_a_server(pick(self.random, &[Kind::SlowScan, Kind::SpoilCache]));
            if self.random.below(4) == 0 {
                timed.fault.machines = self.shape.all("server");
            }
            timed
        };
        (0..1 + self.random.below(3)).map(restart).collect()
    }

    /// All monitors lose power while they log a change. Few power cuts tear an entry, because it
    /// must span two sectors, so a storm alone almost never does.
    fn torn_logs(&self) -> Vec<Timed> {
        let cut = |_| Timed {
            at_ms: self.random.below(FAULTS_MS),
            mark: Some(SENT.to_owned()),
            lasts_ms: 100,
            fault: Fault {
                machines: self.shape.all("monitor"),
                ..Fault::new(Kind::PowerCutInJob, &[])
            },
        };
        (0..4).map(cut).collect()
    }

    /// The leader's disk fails while its followers have entries that it has not flushed. With
    /// `may_remove`, it may also fail while the voters change.
    fn unflushed_entries(&self, may_remove: bool) -> Vec<Timed> {
        let random = self.random;
        let at_mark = |mark: &str| Timed {
            at_ms: random.below(FAULTS_MS),
            mark: Some(mark.to_owned()),
            lasts_ms: pick(random, &[100, 1000, 3500, 6000]),
            fault: Fault::new(Kind::BeforeFlush(pick(random, &FlushFault::ALL)), &[MARKED]),
        };
        let mut faults = Vec::from_iter((0..=random.below(3)).map(|_| at_mark(UNFLUSHED)));
        if may_remove && random.below(3) > 0 {
            let during = at_mark(pick(random, &VOTERS_CHANGE));
            let leaving = pick(random, &[LEADER.to_owned(), self.one("monitor")]);
            let fault = Fault::new(Kind::RemoveMonitor, &[&leaving]);
            faults.extend([Timed { at_ms: during.at_ms, mark: None, lasts_ms: 0, fault }, during]);
        }
        faults
    }

    fn any_fault(&self, kind: Kind) -> Timed {
        let random = self.random;
        let mark = (random.below(2) == 0)
            .then(|| pick(random, pick(random, &[MARKS, UNSAVED])).to_owned());
        let role = || pick(random, &["monitor", "server", "mount"]);
        let any = || match random.below(4) {
            0 => LEADER.to_owned(),
            1 if mark.is_some() => MARKED.to_owned(),
            _ => self.one(role()),
        };
        let machines = match random.below(10) {
            0 => self.shape.machines(),
            1 => self.shape.all(role()),
            2..5 => vec![any(), any()],
            _ => vec![any()],
        };
        let is_cut =
            matches!(kind, Kind::Cut | Kind::CutOutgoing | Kind::CutIncoming | Kind::Link(_));
        let peers = Vec::from_iter((is_cut && random.below(3) == 0).then(any));
        let lasts_ms = pick(random, &DURATIONS_MS) * (80 + random.below(41)) / 100;
        Timed {
            at_ms: random.below(FAULTS_MS),
            mark,
            lasts_ms,
            fault: Fault { kind, machines, peers },
        }
    }

    fn on_a_server(&self, kind: Kind) -> Timed {
        let (timed, fault) = (self.any_fault(kind), Fault::new(kind, &[&self.one("server")]));
        Timed { fault, lasts_ms: pick(self.random, &[10, timed.lasts_ms]), ..timed }
    }

    fn one(&self, role: &str) -> String {
        pick(self.random, &self.shape.all(role))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seed, Shape { monitors, servers, mounts, data, parity, .. }) = (self.seed, self.shape);
        let encrypted = if self.shape.is_encrypted { ", encrypted" } else { "" };
        let sizes = if self.has_small_sizes { ", small sizes" } else { "" };
        writeln!(
            f,
            "seed {seed}: monitors {monitors}, servers {servers}, mounts {mounts}, stripes {data}+{parity}{sizes}{encrypted}"
        )?;
        if let Shape { fast: fast @ FastServers { count: 1.., .. }, has_janitor, .. } = self.shape {
            let full = &self.full_at_the_end;
            writeln!(f, "  {fast:?}, janitor: {has_janitor}, full at the end: {full:?}")?;
        }
        for servers in self.shape.domains().iter().filter(|servers| servers.len() > 1) {
            writeln!(f, "  one failure domain: {}", servers.join(", "))?;
        }
        if let Some(reader) = self.shape.reader() {
            writeln!(f, "  {reader} only reads")?;
        }
        for (setup, number) in self.mounts.iter().zip(1..) {
            writeln!(f, "  mount-{number}: {setup:?}")?;
        }
        if self.shape.avoids_conflicts {
            writeln!(f, "  the programs avoid conflicts between mounts")?;
        }
        if self.has_shutdowns {
            writeln!(f, "  further mounts park their journals, and later ones replay them")?;
        }
        if self.has_claim {
            writeln!(f, "  the mounts' machines compete for a claim")?;
        }
        for program in &self.programs {
            writeln!(f, "  a program: {:?}", program.work)?;
            if let Some(volume) = program.volume {
                writeln!(f, "    in its own volume: {volume:?}")?;
            }
        }
        if let Some(Lasting { fault, moment }) = &self.lasting {
            writeln!(f, "  for two minutes: {fault} ({moment:?})")?;
        }
        if let Some(past) = &self.past {
            writeln!(f, "  {past:?}")?;
        }
        if let Some(stops) = &self.stops {
            writeln!(f, "  {stops:?}")?;
        }
        if let Some(small_disks) = &self.small_disks {
            writeln!(f, "  {small_disks:?}")?;
        }
        for Timed { at_ms, mark, lasts_ms, fault } in &self.faults {
            let [at, lasts] = [at_ms, lasts_ms].map(|ms| *ms as f64 / 1e3);
            let when = mark.as_ref().map_or(String::new(), |mark| format!(", as soon as {mark}"));
            writeln!(f, "  {at:.3} s after the start{when}: {fault} for {lasts:.3} s")?;
        }
        Ok(())
    }
}
