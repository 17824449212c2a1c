//! The requests that administrative commands send to the monitors, and their replies.
//!
//! The JSON form of [`Status`] is a public interface that scripts and dashboards read.
//! `docs/reference/json.md` describes it.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::activity;
use super::claims;
use super::containers;
use super::events::Event;
use super::holders::{Cursor, Holders, Reference};
use super::lending::Away;
use super::mirrors::{self, Mirror};
use super::queries::MapSlice;
use super::quotas;
use super::registry::Registry;
use super::retention::Protection;
use super::scan::{ScanProgress, TroubleJson};
use super::servers::{Description, Drive, Scrubbed};
use super::shards::ShardId;
use super::trust;
use crate::types::{
    ClusterId, DiskRoom, Health, Ino, MonitorId, MonitorRole, PlacementMap, Program, Sealing,
    Secret, ServerChanges, ServerDuty, ServerId, ServerState, SessionId, SignedTicket,
    StorageClass, StripeId, StripeRecord, VolumeChanges, VolumeId, Weight, Width,
};

/// An administrator's query or command.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Get the cluster's status. Answered by [`Response::Status`].
    Status {
        /// The caller's node (machine id). The reply includes the pids of that node's processes.
        node: String,
    },
    /// Read part of a file's extent map, even if a client holds the file's grant. Answered by
    /// [`Response::Map`].
    Where {
        ino: Ino,
        /// First byte.
        offset: u64,
    },
    /// Get the placement map, which has the servers' addresses. Answered by
    /// [`Response::Placement`].
    Placement,
    /// Get tickets that let the caller read all shards. Answered by [`Response::Tickets`].
    Tickets,
    /// Live stripes in ascending order. Answered by [`Response::Stripes`].
    Stripes {
        /// Only stripes with a higher id are listed.
        after: StripeId,
        /// The maximum number of stripes to return, up to 1,024.
        limit: u32,
    },
    /// Check references, link counts and maps of a part of the namespace. Answered by
    /// [`Response::Checked`].
    Check {
        /// The cursor from the previous reply; empty in the first request.
        cursor: Vec<u8>,
    },
    /// Paths of inodes. Answered by [`Response::Paths`].
    Paths(Vec<Ino>),
    /// Remove a monitor. Answered by [`Response::Done`] as soon as the request is accepted.
    /// [`Request::Status`] shows when the monitor has left.
    RemoveMonitor {
        name: String,
        /// Delay the removal until another monitor can take its place.
        once_replaced: bool,
    },
    /// Turn a new or empty directory into a volume. It gets the enclosing volume's policy, with
    /// `changes` applied. Answered by [`Response::Done`].
    CreateVolume { directory: Ino, changes: VolumeChanges },
    /// Change the policy of a volume. Answered by [`Response::Done`].
    SetVolume { directory: Ino, changes: VolumeChanges },
    /// All volumes. Answered by [`Response::Volumes`].
    Volumes,
    /// Read the event log. Answered by [`Response::Events`].
    Events {
        /// Only events with higher numbers.
        after: u64,
    },
    /// Manage tokens and clients. Answered by [`Response::Trust`].
    Trust(trust::Request),
    /// Change a server's duty, weight or class. Answered by [`Response::Done`].
    SetServer { name: String, changes: ServerChanges },
    /// Permanently remove a server that no longer has any shards. Answered by [`Response::Done`].
    RemoveServer { name: String },
    /// Make a server obey deletion orders, even though it has seen newer metadata than the monitors
    /// have, or the orders cover a large share of its shards. Answered by [`Response::Done`] once
    /// the server confirms.
    AllowDeleting { name: String },
    /// Count the data that would be unreadable or at risk if these servers were also down. Answered
    /// by [`Response::Losses`].
    Losses {
        /// The servers' names.
        servers: Vec<String>,
    },
    /// List the shards of these stripes that are damaged or missing on reachable servers. Answered
    /// by [`Response::Lost`].
    Lost(Vec<StripeId>),
    /// Ask which failures the cluster can tolerate, now or without these servers. Answered by
    /// [`Response::Outlook`].
    Outlook {
        /// The servers' names.
        without: Vec<String>,
    },
    /// Make a snapshot of a volume. Answered by [`Response::Done`].
    CreateSnapshot {
        /// The volume's directory.
        directory: Ino,
        /// The snapshot's name.
        name: String,
    },
    /// Delete a snapshot. Answered by [`Response::Done`].
    DeleteSnapshot {
        /// The volume's directory.
        directory: Ino,
        /// The snapshot's name.
        name: String,
    },
    /// Configure a volume's automatic snapshots. Answered by [`Response::Done`].
    SetHistory {
        /// The volume's directory.
        directory: Ino,
        /// The number of days to keep them; 0 turns them off.
        days: u32,
    },
    /// All snapshots. Answered by [`Response::Snapshots`].
    Snapshots,
    /// Get the master key, which is generated on the first request. Answered by
    /// [`Response::MasterKey`].
    MasterKey,
    /// Confirm that the caller has stored this master key safely. If the monitors have lost too
    /// many of the key's shares, they restore it from this request. Answered by [`Response::Done`].
    KeyIsSaved(Secret),
    /// Like [`CreateVolume`](Self::CreateVolume), but the volume is encrypted. Answered by
    /// [`Response::Done`].
    CreateEncrypted { directory: Ino, changes: VolumeChanges, sealing: Sealing },
    /// Turn on content encryption for a volume that has no file contents yet. Answered by
    /// [`Response::Done`].
    Encrypt { directory: Ino },
    /// Rotate the key that encrypts a volume's contents. Answered by [`Response::Done`].
    NewKey { directory: Ino },
    /// Protect the daily snapshots of a volume for this many days; 0 ends that. Answered by
    /// [`Response::SnapshotCreated`].
    Protect { directory: Ino, days: u32 },
    /// All protected volumes. Answered by [`Response::Protections`].
    Protections,
    /// The servers' own descriptions. Answered by [`Response::Descriptions`].
    Descriptions,
    /// Have a node without a monitor start one that replaces this monitor. Answered by
    /// [`Response::Done`] once it has been enrolled, or by [`Response::NotFound`] if no node is
    /// willing.
    ReplaceMonitor { name: String },
    /// Manage mirrors and temporary snapshots. Answered by [`Response::Mirrors`],
    /// [`Response::SnapshotCreated`] or [`Response::Done`].
    Mirror(mirrors::Request),
    /// Manage container volumes. Answered by [`Response::Containers`] or [`Response::Done`].
    Containers(containers::Request),
    /// Like [`Self::Status`], but answered by [`Response::Overview`].
    Overview { node: String },
    /// Ask what the programs on all mounts are doing. Answered by [`Response::Activity`].
    Activity(activity::Request),
    /// Manage the volumes of Kubernetes claims. Answered by [`Response::Claims`].
    Claims(claims::Request),
    /// The servers' drives. Answered by [`Response::Drives`].
    Drives,
    /// List the files and snapshots that have data in up to 1,024 stripes. Answered by
    /// [`Response::Holders`].
    Holders {
        stripes: BTreeSet<StripeId>,
        /// The first window to search.
        from: Cursor,
    },
    /// Like [`Self::CreateSnapshot`], but the snapshot also covers the volumes below. Answered by
    /// [`Response::SnapshotCreated`].
    CreateNestedSnapshot { directory: Ino, name: String },
    /// Ask what would stop working without these servers and monitors. Answered by
    /// [`Response::Stoppage`].
    Stoppage { members: Vec<String> },
    /// Manage the quotas of users and groups.
    Quotas(quotas::Request),
    /// List the references of up to 1,024 stripes, in the order of the stripes. Answered by
    /// [`Response::References`].
    References {
        stripes: BTreeSet<StripeId>,
        /// The last reference of the previous response.
        after: Option<Reference>,
    },
}

/// An entry in the list of snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Path of the volume, from the root.
    pub volume: String,
    /// Its name.
    pub name: String,
    /// When it was made, in seconds since 1970.
    pub time: i64,
}

/// The answer to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    Status(Box<Status>),
    Map(MapSlice),
    Placement(PlacementMap),
    /// See [`Request::Tickets`]: one ticket per server.
    Tickets(Vec<SignedTicket>),
    Stripes {
        /// The stripes, each with the inodes of files that have bytes in it (at most 16).
        stripes: Vec<(StripeRecord, Vec<Ino>)>,
        /// True if no more stripes follow.
        end: bool,
    },
    Checked {
        /// The number of records checked.
        records: u64,
        /// One sentence for each problem found.
        problems: Vec<String>,
        /// The cursor for the next request; `None` at the end.
        cursor: Option<Vec<u8>>,
    },
    /// The path from the root of each requested inode; `None` for an inode without a name.
    Paths(Vec<Option<Vec<u8>>>),
    /// See [`Request::Volumes`]: sorted by path.
    Volumes(Vec<VolumeStatus>),
    /// See [`Request::Events`]: the oldest first.
    Events(Vec<Event>),
    Trust(trust::Response),
    Losses(Losses),
    Lost(Vec<ShardId>),
    /// The subject of the request does not exist.
    NotFound,
    /// The monitors have accepted the change.
    Done,
    Outlook(Outlook),
    /// See [`Request::Snapshots`]: volume by volume, the oldest first.
    Snapshots(Vec<SnapshotStatus>),
    MasterKey(Secret),
    /// Answers a [`Request::CreateSnapshot`] that was sent with an id.
    SnapshotCreated {
        /// Mounts that were out of reach, as `host:mountpoint`. The snapshot may lack their unsaved
        /// writes.
        absent_mounts: Vec<String>,
    },
    /// See [`Request::Protections`].
    Protections(Vec<Protection>),
    Descriptions(Vec<(ServerId, Description)>),
    Mirrors(Vec<Mirror>),
    Containers(containers::Listing),
    Overview(Box<Overview>),
    /// When a container volume was created, in seconds since 1970.
    Created(i64),
    Activity(activity::Response),
    Claims(claims::Response),
    Drives(Vec<(ServerId, Drive)>),
    Holders {
        found: Holders,
        /// The cursor for the next request; `None` at the end.
        next: Option<Cursor>,
    },
    Stoppage(Stoppage),
    Quotas(quotas::Response),
    /// If the list has the maximum length, more references may follow.
    References(Vec<Reference>),
}

/// What would stop working if some members were switched off, together with all that are down or
/// in maintenance. A server stands for the monitors of its machine too.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Stoppage {
    /// Without the unreadable stripes and the waiting writes of `volumes_without_parity`.
    pub losses: Losses,
    /// Paths of the volumes that would be partly unavailable, and have accepted that risk.
    pub volumes_without_parity: Vec<String>,
    /// The monitors that would stop, if the others could not go on without them.
    pub needed_monitors: Vec<String>,
    /// Other servers that count as stopped, because they reach none of the remaining monitors.
    pub cut_off_servers: Vec<String>,
}

impl Stoppage {
    /// Returns the end of an objection, which names the servers that are cut off.
    pub fn explain_cut_off(&self) -> String {
        match &self.cut_off_servers[..] {
            [] => String::new(),
            names => format!(
                "{NEXT_REASON}{} would be down too, for lack of a connection to the other monitors: check the firewalls",
                listed(names)
            ),
        }
    }
}

/// The further failures that the cluster can tolerate, if members that are down or may stop at any
/// moment count as failed already.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Outlook {
    /// All data stays readable after the loss of this many failure domains, whichever they are.
    pub domains_to_spare: u8,
    /// The filesystem stays writable after the failure of this many monitors, whichever they are.
    pub monitors_to_spare: u8,
    /// The monitors that share a machine with the servers in the request, if the cluster would lose
    /// its quorum without them. Those machines must not be shut down.
    pub monitors_beside: Vec<String>,
    /// The state of each volume, sorted by id.
    pub volumes: Vec<VolumeOutlook>,
    /// Servers that have not listed their shards yet. Their shards are assumed to be unchanged.
    pub unsure: Vec<String>,
    /// Lent servers that are expected back.
    pub away: Vec<Away>,
}

/// A volume's free space, writability, history and encryption.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct VolumeOutlook {
    /// Inode number of its directory.
    pub id: VolumeId,
    /// Bytes of file data that still fit: the rest of the quota or the servers' free space,
    /// whichever is less.
    pub free_bytes: u64,
    /// True if the volume accepts writes; false if writes are waiting for servers.
    pub takes_writes: bool,
    /// The number of days for which automatic snapshots are kept; 0 if they are turned off.
    pub history_days: u32,
    /// Bytes of file data that only snapshots hold.
    pub kept_bytes: u64,
    /// The time of the oldest automatic snapshot, in seconds since 1970.
    pub history_since: Option<i64>,
    /// The parts of the volume that are encrypted, if any.
    pub encrypted: Option<Sealing>,
    /// The number of stripes that are still encrypted with an older key.
    pub old_key_stripes: u64,
}

/// The prefix of the refusal that the leader sends when it needs more time to answer. The progress
/// follows, up to a semicolon. The leader resumes the work if the request is repeated on the same
/// connection.
pub const STILL_COUNTING: &str = "the monitors are still counting the affected stripes";

/// The consequences of losing some servers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Losses {
    /// The number of stripes that would be unreadable.
    pub unreadable: u64,
    /// The number of stripes that would be readable, but would not survive the loss of another
    /// server.
    pub at_risk: u64,
    /// Some of the files with unreadable stripes.
    pub files_unreadable: Vec<Ino>,
    /// Some of the files with stripes at risk.
    pub files_at_risk: Vec<Ino>,
    /// Servers that have not listed their shards yet. They were counted as empty.
    pub unsure: Vec<String>,
    /// Paths of volumes to which writes would wait: too few failure domains would be left for them.
    pub volumes_waiting: Vec<String>,
    /// Paths of volumes to which writes would be refused: the servers that would be left for them
    /// are full.
    pub volumes_full: Vec<String>,
}

/// Separates the reasons in an objection.
pub const NEXT_REASON: &str = "; and ";

impl Losses {
    /// Explains why these losses are unacceptable, and suggests a remedy. Returns `None` if all
    /// data would stay readable and writable. Advises waiting only if the cluster `is_degraded`.
    pub fn objection(&self, is_degraded: bool) -> Option<String> {
        let unsure = (self.unreadable > 0 && !self.unsure.is_empty()).then(|| {
            let have = if self.unsure.len() == 1 { "has" } else { "have" };
            format!(
                "the remaining data is unknown: {} {have} yet to report; try again later (`okapifs status` shows how long a scan takes)",
                listed(&self.unsure)
            )
        });
        let unreadable = (self.unreadable > 0 && self.unsure.is_empty()).then(|| {
            let advice = match is_degraded {
                true => {
                    "wait until `okapifs status` has none at risk and no server in maintenance, or"
                }
                false => {
                    "their parity does not cover that loss, so stop fewer servers at a time, or"
                }
            };
            format!(
                "{} could not be read: {advice} empty a server first (okapifs server drain)",
                counted(self.unreadable, "stripe")
            )
        });
        let reasons = [unsure, unreadable, self.writes_objection()];
        let reasons: Vec<String> = reasons.into_iter().flatten().collect();
        (!reasons.is_empty()).then(|| reasons.join(NEXT_REASON))
    }

    /// Returns the reason to refuse `changes` to a server, given that `self` describes the losses
    /// without that server. Losses that exist already (`now`) are not a reason.
    pub fn objection_to(&self, name: &str, changes: ServerChanges, now: &Self) -> Option<String> {
        let are_writes_missed = self.volumes_full != now.volumes_full
            || self.volumes_waiting.iter().any(|volume| !now.volumes_waiting.contains(volume));
        // Until every server has listed its shards, both counts of unreadable stripes are too high.
        let is_unsure = self.unreadable > 0 && !self.unsure.is_empty();
        match changes.duty {
            Some(ServerDuty::Maintenance) => {
                let is_missed = are_writes_missed || is_unsure || self.unreadable > now.unreadable;
                let is_degraded = now.at_risk + now.unreadable > 0;
                let why = self.objection(is_degraded).filter(|_| is_missed)?;
                Some(format!("{name} must not be stopped: without it, {why}"))
            }
            _ if changes.takes_less() => {
                let why = self.writes_objection().filter(|_| are_writes_missed)?;
                Some(format!("{name} must keep accepting new data: without it, {why}"))
            }
            _ => None,
        }
    }

    fn writes_objection(&self) -> Option<String> {
        let waiting = (!self.volumes_waiting.is_empty()).then(|| {
            let remedy = match &self.unsure[..] {
                [] => "add a server, or accept fewer copies, which is less safe (okapifs volume set PATH --min-copies N)".to_owned(),
                unsure => format!("try again when `okapifs status` shows no scan for {}", listed(unsure)),
            };
            format!(
                "writes to {} would wait, because too few failure domains would be left for their copies: {remedy}",
                listed(&self.volumes_waiting)
            )
        });
        let full = (!self.volumes_full.is_empty()).then(|| {
            format!(
                "nothing more could be written to {}, because the other servers are full: add a server, or remove files",
                listed(&self.volumes_full)
            )
        });
        let reasons: Vec<String> = [waiting, full].into_iter().flatten().collect();
        (!reasons.is_empty()).then(|| reasons.join(NEXT_REASON))
    }
}

/// Explains why the machine of these monitors cannot stop.
pub fn without_majority(monitors: &[String]) -> String {
    format!(
        "nothing would work while the machine is off, because {} would be down too, leaving no majority of the monitors: `okapifs status` says which other machine is down, full, cut off or in maintenance, or which monitors to add",
        listed(monitors)
    )
}

/// Formats a count with its noun: `1 stripe`, `2 stripes`.
pub fn counted(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// Formats names as a list: `a, b and c`.
pub fn listed(names: &[impl Borrow<str>]) -> String {
    joined(names, "and")
}

/// Formats a size for people: `1.5 GiB`.
pub fn sized(count: u64) -> String {
    const UNITS: [&str; 6] = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit = 0;
    let mut scaled = count as f64;
    while scaled >= 1024.0 && unit + 1 < UNITS.len() {
        scaled /= 1024.0;
        unit += 1;
    }
    match unit {
        0 => counted(count, "byte"),
        _ => format!("{scaled:.1} {}", UNITS[unit]),
    }
}

/// Formats names as alternatives: `a, b or c`.
pub fn any_of(names: &[impl Borrow<str>]) -> String {
    joined(names, "or")
}

fn joined(names: &[impl Borrow<str>], word: &str) -> String {
    match names {
        [] => String::new(),
        [name] => name.borrow().to_owned(),
        [first @ .., last] => format!("{} {word} {}", first.join(", "), last.borrow()),
    }
}

/// The state of the whole cluster, as `okapifs status` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Status {
    /// The cluster's id, 32 hex digits.
    #[serde(with = "cluster_hex")]
    pub cluster: ClusterId,
    /// The severity of the cluster's worst problem.
    pub health: Health,
    /// One sentence for each reason why the health is not `ok`, worst first.
    pub reasons: Vec<String>,
    /// Width of stripes when every server is up.
    pub width: StatusWidth,
    /// The cluster's compatibility level.
    pub level: u32,
    /// The upgrades that are needed before the level can rise; `None` if no member supports a
    /// higher level.
    pub rise: Option<RiseStatus>,
    pub monitors: Vec<MonitorStatus>,
    pub servers: Vec<ServerStatus>,
    /// The mounts.
    pub clients: Vec<ClientStatus>,
    pub stripes: StripesStatus,
    /// The progress of rebuilding; `None` if no shard has to be rebuilt or moved.
    pub rebuild: Option<RebuildStatus>,
    /// The progress of rebalancing; `None` if the servers are balanced, or other work has priority.
    pub balance: Option<BalanceStatus>,
}

/// A [`Status`] with the records of the machines.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Overview {
    pub status: Status,
    /// The severity, kind and subject of each reason. A key stays the same while its problem lasts.
    pub reason_keys: BTreeSet<String>,
    pub registry: Registry,
}

/// The kinds of the warnings about a server that is up, but whose shards do not count.
pub const DISK_ERRORS: &str = "disk-errors";
pub const SERVER_UNREACHABLE: &str = "server-unreachable";
/// The kind of the warning about a server that an administrator may stop. A draining server has
/// this key throughout its maintenance, even if another reason replaces the warning.
pub const SERVER_MAINTENANCE: &str = "server-maintenance";
/// The kinds of the reasons that say that new data does not fit.
pub const SERVERS_FULL: &str = "servers-full";
pub const MONITORS_FULL: &str = "monitors-full";
/// The kinds of the warnings about one server's space.
pub const SERVER_FULL: &str = "server-full";
pub const SERVER_NEARLY_FULL: &str = "server-nearly-full";
/// The kind of a key without a reason: only one disk has the latest changes of the metadata.
pub const ONE_COPY: &str = "one-copy";
/// The kind of a key without a reason: sync(2) does not reach a mount on this host.
pub const NO_SENTINEL: &str = "no-sentinel";
/// Why a mount refuses the kernel's NFS server, and what helps.
pub const NFS_LEASES: &str = "with file leases, the clients of NFS version 4 could read stale data for good: set the sysctl fs.leases-enable=0 there, and restart the NFS server";
/// The words by which the simulator finds the reason about parked changes.
pub const PARKED: &str = "with parked changes that the cluster lacks";

/// The words by which commands find the reason about work that has paused for lack of space.
pub const LACKS_SPACE: &str = "cannot be rebuilt or moved until there is more free space";
/// The start of the reason that names the servers which have yet to report after an election.
pub const NEW_LEADER: &str = "the monitors have a new leader";

/// Returns an element of [`Overview::reason_keys`].
pub fn reason_key(health: Health, kind: &str, subject: &str) -> String {
    format!("{health:?} {kind} {subject:?}")
}

/// Returns the kind in a [`reason_key`].
pub fn reason_kind(key: &str) -> Option<&str> {
    key.split(' ').nth(1)
}

/// The progress of rebuilding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct RebuildStatus {
    /// Shards that still have to be rebuilt or moved, including `shards_without_place`.
    pub shards_left: u64,
    /// Shards that no server can take. Each server that is up is full, or its failure domain
    /// already has another shard of the stripe.
    pub shards_without_place: u64,
    /// Shards completed since rebuilding began.
    pub shards_done: u64,
    /// The recent rebuild rate.
    pub bytes_per_second: u64,
    /// The estimated time left at this rate; `None` if there is no estimate.
    pub seconds_left: Option<u64>,
}

/// The progress of rebalancing, which moves data from fuller servers to emptier ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct BalanceStatus {
    /// An estimate of the bytes that still have to move.
    pub bytes_left: u64,
    /// Bytes moved since rebalancing began.
    pub bytes_done: u64,
    /// The recent transfer rate.
    pub bytes_per_second: u64,
    /// The estimated time left at this rate; `None` if there is no estimate.
    pub seconds_left: Option<u64>,
}

/// A pending rise of the cluster's compatibility level.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct RiseStatus {
    /// The highest level that any member supports.
    pub to: u32,
    /// A short description of each member that does not support that level.
    pub waits_for: Vec<String>,
}

/// The stripe width (k+m) of the root volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct StatusWidth {
    /// Data shards.
    pub data: u8,
    /// Parity shards.
    pub parity: u8,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct MonitorStatus {
    pub id: MonitorId,
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// The monitor's role in the Raft group.
    pub role: MonitorRole,
    /// Whether the monitor responds to the leader.
    pub state: ServerState,
    /// The last entry of the log that it has applied, as far as the leader knows.
    pub applied: u64,
    /// The number of log entries by which the monitor trails the leader.
    pub lag: u64,
    /// The free space on the monitor's disk, as far as the leader knows.
    pub room: DiskRoom,
    /// The monitor's process id, if it runs on the caller's node.
    pub pid: Option<u32>,
    /// The monitor's release and level.
    pub program: Program,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ServerStatus {
    pub id: ServerId,
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Its failure domain.
    pub domain: String,
    /// Whether the server responds to the leader.
    pub state: ServerState,
    pub duty: ServerDuty,
    /// The server's share of the data, as a percentage of the normal share for its size.
    pub weight: Weight,
    /// The server's storage class, if it has one.
    pub class: Option<String>,
    /// The number of shards that the server still holds, if it is being emptied.
    pub shards_left: Option<u64>,
    /// The server's process id, if it runs on the caller's node.
    pub pid: Option<u32>,
    /// The server's release and level.
    pub program: Program,
    pub dir: String,
    /// Bytes that its shards take.
    pub used_bytes: u64,
    /// Bytes of shards that it could hold.
    pub capacity_bytes: u64,
    /// Why it accepts no writes, unless it is merely full: its disk's error, or the progress of its
    /// scan. JSON has the latter in a separate field, `scan`.
    #[serde(
        flatten,
        serialize_with = "TroubleJson::serialize_from",
        deserialize_with = "TroubleJson::deserialize_into"
    )]
    pub trouble: Option<String>,
    /// True if the server obeys deletion orders. It stops when it has seen newer metadata than the
    /// monitors have, or is told to delete a large share of its shards.
    pub deletes: bool,
    /// The results of the server's scrubs.
    pub scrub: Scrubbed,
}

impl ServerStatus {
    /// Returns the parsed form of `class`.
    pub fn storage_class(&self) -> StorageClass {
        let chosen = self.class.as_ref().and_then(|name| name.parse().ok());
        if self.is_fast() { StorageClass::FAST } else { chosen.unwrap_or_default() }
    }

    pub fn is_fast(&self) -> bool {
        self.class == StorageClass::FAST.name()
    }

    /// Returns the progress of the server's scan, if the server is up and still scanning.
    pub fn scan(&self) -> Option<ScanProgress> {
        let trouble = self.trouble.as_deref().filter(|_| self.state == ServerState::Up);
        ScanProgress::from_trouble(trouble?)
    }

    /// Returns true if it is up, and neither being drained nor in maintenance.
    pub fn is_in_service(&self) -> bool {
        self.state == ServerState::Up && self.duty == ServerDuty::Serve
    }

    /// Returns true if this is a lent server, whose computer is sometimes switched off.
    pub fn is_lent(&self) -> bool {
        self.storage_class() == StorageClass::LENT
    }
}

/// A mount.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ClientStatus {
    pub id: SessionId,
    /// Its name, as in its certificate.
    pub name: String,
    /// Host name.
    pub host: String,
    /// Where it is mounted.
    pub mountpoint: String,
    /// The mount's process id, if it runs on the caller's node.
    pub pid: Option<u32>,
    /// The mount's release and level.
    pub program: Program,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// Inode number of its directory.
    pub id: VolumeId,
    /// The directory's path from the root. Bytes that are not valid UTF-8 are replaced.
    pub path: String,
    /// Data shards of new stripes.
    pub data: u8,
    /// Parity shards of new stripes.
    pub parity: u8,
    /// The minimum number of copies with which a write is accepted.
    pub min_copies: u8,
    /// The class of the servers that store the volume's data; `None` for any server that is not
    /// lent.
    pub class: Option<String>,
    /// The quota for bytes of content, if there is one.
    pub quota_bytes: Option<u64>,
    /// The quota for inodes, if there is one.
    pub quota_files: Option<u64>,
    /// Bytes of content, holes not counted.
    pub used_bytes: u64,
    /// Bytes reserved by mounts that are writing.
    pub reserved_bytes: u64,
    /// Inodes, its own directory included.
    pub used_files: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct StripesStatus {
    /// Live stripes.
    pub total: u64,
    /// Live stripes that have a shard missing or on a server that is not up, or that have less
    /// parity than their volume requires.
    pub at_risk: u64,
    /// Shards missing or on servers that are not up.
    pub missing_shards: u64,
    /// Stripes with more missing or unreachable shards than parity shards.
    pub unreadable: u64,
}

impl From<Width> for StatusWidth {
    fn from(width: Width) -> Self {
        Self { data: width.data, parity: width.parity }
    }
}

mod cluster_hex {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    use crate::types::ClusterId;

    pub(super) fn serialize<S: Serializer>(id: &ClusterId, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(id)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ClusterId, D::Error> {
        ClusterId::parse(&String::deserialize(from)?)
            .ok_or_else(|| D::Error::custom("not a cluster id"))
    }
}
