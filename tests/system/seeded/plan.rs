//! Draws a seed's setup and faults.

use crate::common::files::Random;

/// Marks that a busy daemon soon reaches.
const WORK_MARKS: &[&str] = &[
    "a write is buffered",
    "a stripe is placed",
    "a change is sent",
    "a rename is deferred",
    "deferred operations are sent",
];
/// Marks that a daemon may reach while it restarts.
const RESTART_MARKS: &[&str] =
    &["a mutation is cancelled", "a resent request finds a receipt", "data is replayed"];
/// Every mark in this code is a step of an upgrade.
const HANDOVER: &str = include_str!("../../../src/mount/handover.rs");

/// A mount with `ro` is remounted as writable before the calls begin.
const OPTIONS: &[&str] =
    &["dirsync", "sync", "sync_on_close", "noatime", "inode32", "memory=128M", "nosuid", "ro"];
const VOLUME_SETTINGS: &[&str] =
    &["--quota=20G", "--quota-files=100000", "--history=off", "--data=1"];

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) monitors: u32,
    /// The flags of `volume create`.
    pub(super) volume: Vec<&'static str>,
    /// The volume has a named snapshot, which a user tries to read.
    pub(super) has_snapshot: bool,
    pub(super) mounts: [MountPlan; 2],
    /// Each fault with the index of the mount that it concerns.
    pub(super) faults: Vec<(usize, Fault)>,
}

#[derive(Debug)]
pub(super) struct MountPlan {
    pub(super) client: Client,
    pub(super) options: Vec<&'static str>,
}

/// How a mount is started, and where its credentials come from.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Client {
    /// The agent runs it on the cluster's host, without options.
    Agent,
    /// It finds the only cluster that is running.
    Discovered,
    /// `config=` names the cluster's own client.
    Named,
    /// It has joined with a token that is restricted to a subtree.
    Subtree,
    /// It has joined with a token that maps user IDs.
    Mapped,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Fault {
    Crash,
    CrashAt(&'static str),
    /// The daemon is killed, and its successor dies at the mark.
    CrashAgainAt(&'static str),
    /// The daemon dies after the monitors have applied its requests, and before it reads the
    /// replies.
    CrashBeforeReplies,
    CrashDuringMirror {
        after_ms: u64,
    },
    Upgrade,
    UpgradeDiesAt(&'static str),
    KillKeeper,
    KillLeader,
    /// The daemon is stopped for longer than its leases last, but keeps its session.
    Pause,
    /// The same with a cut cable.
    Cut,
    PauseUntilEvicted,
    CutUntilEvicted,
    Remount,
    SetVolume(&'static str),
    /// Another mount moves a directory with unsaved data out of the subtree.
    MoveOut,
    SecondCluster,
}

impl Plan {
    pub(super) fn draw(seed: u64) -> Self {
        let random = &mut Random::scrambled(seed);
        let mut volume = some_of(random, VOLUME_SETTINGS);
        let names = Some("--encrypt-names");
        volume.extend(random.one_of(&[None, Some("--encrypt"), names, names]));
        let mounts = [random.below(2) == 0, false].map(|agent| MountPlan::draw(random, agent));
        let mut faults = Vec::new();
        if mounts.iter().any(|mount| mount.client == Client::Discovered) && random.below(2) == 0 {
            faults.push((0, Fault::SecondCluster));
        }
        while faults.iter().map(|(_, fault)| fault.seconds()).sum::<u32>() < 12 {
            let target = random.below(2) as usize;
            faults.push((target, Fault::draw(random, &mounts[target])));
        }
        let monitors = random.one_of(&[1, 1, 1, 3]);
        Self { seed, monitors, volume, has_snapshot: random.below(2) == 0, mounts, faults }
    }

    pub(super) fn has_mirror(&self, mount: usize) -> bool {
        let mut faults = self.faults.iter().filter(|(target, _)| *target == mount);
        faults.any(|(_, fault)| matches!(fault, Fault::CrashDuringMirror { .. }))
    }

    pub(super) fn has(&self, fault: Fault) -> bool {
        self.faults.iter().any(|(_, planned)| *planned == fault)
    }
}

impl MountPlan {
    fn draw(random: &mut Random, has_agent: bool) -> Self {
        use Client::{Agent, Discovered, Mapped, Named, Subtree};
        if has_agent {
            return Self { client: Agent, options: Vec::new() };
        }
        let client = random.one_of(&[Discovered, Discovered, Named, Subtree, Subtree, Mapped]);
        Self { client, options: some_of(random, OPTIONS) }
    }
}

impl Fault {
    fn draw(random: &mut Random, mount: &MountPlan) -> Self {
        let has_cable = mount.client != Client::Agent;
        match random.below(28) {
            0..=2 => Self::CrashAt(random.one_of(WORK_MARKS)),
            3 | 4 => Self::CrashAgainAt(random.one_of(RESTART_MARKS)),
            5..=7 => Self::CrashBeforeReplies,
            8 | 9 => Self::CrashDuringMirror { after_ms: random.below(400) },
            10 => Self::Upgrade,
            11..=13 => Self::UpgradeDiesAt(random.one_of(&marks_in(HANDOVER))),
            14 => Self::KillKeeper,
            15 => Self::KillLeader,
            16 | 17 if has_cable => Self::Cut,
            16..=18 => Self::Pause,
            19 if has_cable => Self::CutUntilEvicted,
            19 => Self::PauseUntilEvicted,
            20 => Self::Remount,
            21 => Self::SetVolume(random.one_of(VOLUME_SETTINGS)),
            22..=25 if mount.client == Client::Subtree => Self::MoveOut,
            _ => Self::Crash,
        }
    }

    /// Roughly how long the fault takes.
    fn seconds(self) -> u32 {
        match self {
            Self::PauseUntilEvicted | Self::CutUntilEvicted => 17,
            Self::Pause | Self::Cut | Self::KillLeader => 5,
            Self::KillKeeper | Self::Remount | Self::SetVolume(_) | Self::MoveOut => 1,
            _ => 2,
        }
    }
}

fn some_of(random: &mut Random, all: &[&'static str]) -> Vec<&'static str> {
    all.iter().copied().filter(|_| random.below(6) == 0).collect()
}

fn marks_in(code: &str) -> Vec<&str> {
    code.split("sometimes!(\"").skip(1).filter_map(|rest| rest.split('"').next()).collect()
}
