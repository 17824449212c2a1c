//! A plan: the cluster, the programs and the faults of one run, as plain data.
//!
//! Each seed switches off about half of the kinds of calls and faults, so that the others meet more
//! often (swarm testing; Groce et al., 2012).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::cluster::Shape;
use super::faults::{Fault, Kind};
use crate::env::random::Random;
use crate::env::sim::SeededRandom;

/// Faults begin within this time after the cluster is ready.
const FAULTS_MS: u64 = 60_000;
/// Durations of faults, around the timeouts for servers (3 s), leases (12 s) and sessions (15 s).
const DURATIONS_MS: [u64; 8] = [100, 1000, 3000, 6000, 12_000, 15_000, 20_000, 40_000];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    /// Decides the keys, the latencies, the order of tasks and what a power cut tears.
    pub(super) seed: u64,
    pub(super) shape: Shape,
    /// See [`crate::env::knob`].
    pub(super) has_small_sizes: bool,
    pub(super) programs: Vec<Program>,
    pub(super) faults: Vec<Timed>,
}

/// A program that makes one call at a time, each on any mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Program {
    pub(super) seed: u64,
    pub(super) calls: Vec<Call>,
    /// The largest size of its file, in sectors.
    pub(super) sectors: u64,
    /// The longest pause between two calls.
    pub(super) pause_ms: u64,
    /// It changes to another mount before one call in this many.
    pub(super) moves_one_in: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Call {
    Write,
    Read,
    Truncate,
    Fsync,
    /// Releases the file's lock if this mount has it, and otherwise tries to take it.
    Lock,
    /// Replaces the program's snapshot by a new one, or reads the file in it.
    Snapshot,
    Lookup,
    Rename,
    /// Removes the file while it is open, and continues with a new one.
    Unlink,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Timed {
    pub(super) at_ms: u64,
    pub(super) lasts_ms: u64,
    pub(super) fault: Fault,
}

impl Plan {
    pub(super) fn of(seed: u64) -> Self {
        let random = SeededRandom::new(seed);
        let (data, parity) = pick(&random, &[(1, 1), (2, 1), (2, 1), (2, 2), (3, 2)]);
        let mut plan = Self {
            seed,
            shape: Shape {
                monitors: pick(&random, &[1, 3, 3, 3, 5]),
                servers: u16::from(data + parity) + pick(&random, &[0, 1, 2]),
                mounts: pick(&random, &[2, 3, 4]),
                data,
                parity,
                is_encrypted: random.below(4) == 0,
                ..Shape::SMALL
            },
            has_small_sizes: random.below(2) == 0,
            programs: (0..=2 + random.below(4)).map(|_| Program::new(&random)).collect(),
            faults: Vec::new(),
        };
        plan.add_faults(&random);
        plan
    }

    /// The time at which the last fault is healed.
    pub(super) fn healed_ms(&self) -> u64 {
        self.faults.iter().map(|fault| fault.at_ms + fault.lasts_ms).fold(FAULTS_MS, u64::max)
    }

    fn add_faults(&mut self, random: &SeededRandom) {
        use Kind::*;
        let all = [
            Kill,
            PowerCut,
            PowerCutInJob,
            Pause,
            Cut,
            CutOutgoing,
            CutIncoming,
            Reset,
            Flaky,
            SlowDisk,
            FailedSync,
            ClockAhead,
        ];
        let kinds = about_half(random, &all);
        let of_role = |role: &str| {
            Vec::from_iter(self.shape.machines().into_iter().filter(|name| name.starts_with(role)))
        };
        let roles = ["monitor", "server", "mount"].map(of_role);
        let any = || pick(random, &pick(random, &roles));
        let fault = |kind, machines| Timed {
            at_ms: random.below(FAULTS_MS),
            lasts_ms: pick(random, &DURATIONS_MS) * (80 + random.below(41)) / 100,
            fault: Fault { kind, machines, peers: Vec::new() },
        };
        let mut faults = Vec::new();
        for _ in 0..=random.below(12) {
            let kind = pick(random, &kinds);
            let mut machines = match random.below(10) {
                0 => self.shape.machines(),
                1 => pick(random, &roles),
                2 | 3 => vec![any(), any()],
                _ => vec![any()],
            };
            machines.dedup();
            faults.push(fault(kind, machines));
        }
        // Every write has at least two copies, so one lost disk never loses data.
        if random.below(3) == 0 {
            faults.push(fault(Wipe, vec![pick(random, &roles[1])]));
        }
        faults.sort_by_key(|fault| fault.at_ms);
        self.faults = faults;
    }
}

impl Program {
    pub(super) fn new(random: &SeededRandom) -> Self {
        let mut calls = about_half(
            random,
            &[
                Call::Truncate,
                Call::Lock,
                Call::Snapshot,
                Call::Fsync,
                Call::Lookup,
                Call::Rename,
                Call::Unlink,
            ],
        );
        calls.extend([Call::Write, Call::Write, Call::Read, Call::Read]);
        let (sectors, pause_ms) =
            pick(random, &[(4, 300), (40, 300), (40, 2000), (400, 1000), (3000, 3000)]);
        Self {
            seed: random.u64(),
            calls,
            sectors,
            pause_ms,
            moves_one_in: pick(random, &[1, 3, 10]),
        }
    }
}

pub(super) fn pick<T: Clone>(random: &SeededRandom, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

/// Returns at least one of the choices.
fn about_half<T: Copy>(random: &SeededRandom, choices: &[T]) -> Vec<T> {
    let kept = choices.iter().copied().filter(|_| random.below(2) == 0).collect::<Vec<T>>();
    if kept.is_empty() { vec![pick(random, choices)] } else { kept }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seed, Shape { monitors, servers, mounts, data, parity, .. }) = (self.seed, self.shape);
        let encrypted = if self.shape.is_encrypted { ", encrypted" } else { "" };
        let sizes = if self.has_small_sizes { ", small Raft log" } else { "" };
        writeln!(
            f,
            "seed {seed}: monitors {monitors}, servers {servers}, mounts {mounts}, stripes {data}+{parity}{sizes}{encrypted}"
        )?;
        for Program { calls, sectors, .. } in &self.programs {
            writeln!(f, "  a program on a file of up to {sectors} sectors: {calls:?}")?;
        }
        for Timed { at_ms, lasts_ms, fault } in &self.faults {
            let [at, lasts] = [at_ms, lasts_ms].map(|ms| *ms as f64 / 1e3);
            writeln!(f, "  {at:.3} s after the start: {fault} for {lasts:.3} s")?;
        }
        Ok(())
    }
}
