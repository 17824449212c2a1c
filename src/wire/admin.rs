//! The requests that administrative commands send to the monitors, and their replies.
//!
//! The JSON form of [`Status`] is a public interface that scripts and dashboards read.
//! `docs/reference.md` describes it.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::containers;
use super::events::Event;
use super::lending::Away;
use super::mirrors::{self, Mirror};
use super::queries::MapSlice;
use super::registry::Registry;
use super::retention::Protection;
use super::scan::{ScanProgress, TroubleJson};
use super::servers::{Description, Scrubbed};
use super::shards::ShardId;
use super::trust;
use crate::types::{
    ClusterId, DiskRoom, Health, Ino, MonitorId, MonitorRole, PlacementMap, Program, Sealing,
    Secret, ServerChanges, ServerDuty, ServerId, ServerState, SessionId, SignedTicket,
    StorageClass, StripeId, StripeRecord, VolumeChanges, VolumeId, Weight, Width,
};

/// A question of an administrator.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// How is everything? Answered by [`Response::Status`].
    Status {
        /// The asker's node (machine id): processes of that node are answered with their pid.
        node: String,
    },
    /// A part of a file's map, whoever holds it. Answered by [`Response::Map`].
    Where {
        ino: Ino,
        /// First byte.
        offset: u64,
    },
    /// Where are the servers? Answered by [`Response::Placement`].
    Placement,
    /// What shows the servers that the asker may read all shards. Answered by [`Response::Tickets`].
    Tickets,
    /// Live stripes in ascending order. Answered by [`Response::Stripes`].
    Stripes {
        /// Only those above this one.
        after: StripeId,
        /// At most this many, at most 1,024.
        limit: u32,
    },
    /// Check references, link counts and maps of a part of the namespace. Answered by [`Response::Checked`].
    Check {
        /// Where the part before ended; empty at the beginning.
        cursor: Vec<u8>,
    },
    /// Paths of inodes. Answered by [`Response::Paths`].
    Paths(Vec<Ino>),
    /// Let a monitor go. Answered by [`Response::Done`]: it will, and [`Request::Status`] shows when it has.
    RemoveMonitor {
        name: String,
        /// Not before another can take its place.
        once_replaced: bool,
    },
    /// Make a new or empty directory a volume, with the policy of the volume it lies in but for the changes.
    /// Answered by [`Response::Done`].
    CreateVolume { directory: Ino, changes: VolumeChanges },
    /// Change the policy of a volume. Answered by [`Response::Done`].
    SetVolume { directory: Ino, changes: VolumeChanges },
    /// All volumes. Answered by [`Response::Volumes`].
    Volumes,
    /// What has happened. Answered by [`Response::Events`].
    Events {
        /// Only events with higher numbers.
        after: u64,
    },
    /// About tokens and clients. Answered by [`Response::Trust`].
    Trust(trust::Request),
    /// Say what a server is there for. Answered by [`Response::Done`].
    SetServer { name: String, changes: ServerChanges },
    /// Let a server go for good, which has no shards any more. Answered by [`Response::Done`].
    RemoveServer { name: String },
    /// Have a server delete what it is told to, although it has seen a later state of the metadata, or that is a good part of
    /// what it has. Answered by [`Response::Done`] when it says that it does.
    AllowDeleting { name: String },
    /// What would be lost, or be at risk, if these servers were away too? Answered by [`Response::Losses`].
    Losses {
        /// Their names.
        servers: Vec<String>,
    },
    /// Which shards of these stripes are damaged or gone on servers that answer? Answered by [`Response::Lost`].
    Lost(Vec<StripeId>),
    /// What can be spared, now or without these servers? Answered by [`Response::Outlook`]. Level 3.
    Outlook {
        /// Their names.
        without: Vec<String>,
    },
    /// Make a snapshot of a volume. Answered by [`Response::Done`]. Level 3.
    CreateSnapshot {
        /// The volume's directory.
        directory: Ino,
        /// The snapshot's name.
        name: String,
    },
    /// Delete a snapshot. Answered by [`Response::Done`]. Level 3.
    DeleteSnapshot {
        /// The volume's directory.
        directory: Ino,
        /// The snapshot's name.
        name: String,
    },
    /// Have snapshots of a volume made by themselves, and kept for so many days; none for 0. Answered by [`Response::Done`]. Level 3.
    SetHistory {
        /// The volume's directory.
        directory: Ino,
        /// That.
        days: u32,
    },
    /// All snapshots. Answered by [`Response::Snapshots`]. Level 3.
    Snapshots,
    /// The master key, which is drawn when it is first asked for. Answered by [`Response::MasterKey`]. Level 3, as those below.
    MasterKey,
    /// The asker has this master key in a safe place. Monitors that have lost too many of its parts take it. Answered by
    /// [`Response::Done`].
    KeyIsSaved(Secret),
    /// [`CreateVolume`](Self::CreateVolume), encrypted. Answered by [`Response::Done`].
    CreateEncrypted { directory: Ino, changes: VolumeChanges, sealing: Sealing },
    /// Encrypt the contents of a volume that has none yet. Answered by [`Response::Done`].
    Encrypt { directory: Ino },
    /// Seal the contents of a volume with another key. Answered by [`Response::Done`].
    NewKey { directory: Ino },
    /// Protect the daily snapshots of a volume for this many days; 0 ends that. Answered by
    /// [`Response::SnapshotCreated`]. Level 4.
    Protect { directory: Ino, days: u32 },
    /// All protected volumes. Answered by [`Response::Protections`]. Level 4.
    Protections,
    /// The servers' own descriptions. Answered by [`Response::Descriptions`]. Level 4.
    Descriptions,
    /// Have a node without a monitor start one that replaces this monitor. Answered by
    /// [`Response::Done`] once it has been enrolled, or by [`Response::NotFound`] if no node is
    /// willing. Level 4.
    ReplaceMonitor { name: String },
    /// About mirrors and temporary snapshots. Answered by [`Response::Mirrors`],
    /// [`Response::SnapshotCreated`] or [`Response::Done`]. Level 4.
    Mirror(mirrors::Request),
    /// About container volumes. Answered by [`Response::Containers`] or [`Response::Done`]. Level 4.
    Containers(containers::Request),
    /// Like [`Self::Status`], but answered by [`Response::Overview`]. Level 5.
    Overview { node: String },
}

/// A snapshot.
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
    /// See [`Request::Tickets`]: one a server.
    Tickets(Vec<SignedTicket>),
    Stripes {
        /// The stripes, each with the inodes of files that have bytes in it (at most 16).
        stripes: Vec<(StripeRecord, Vec<Ino>)>,
        /// Whether there are no more after them.
        end: bool,
    },
    Checked {
        /// Records looked at.
        records: u64,
        /// What is wrong, a sentence each.
        problems: Vec<String>,
        /// Where to go on; `None` at the end.
        cursor: Option<Vec<u8>>,
    },
    /// By inode asked for: its path from the root, `None` when it has no name.
    Paths(Vec<Option<Vec<u8>>>),
    /// See [`Request::Volumes`]: by path.
    Volumes(Vec<VolumeStatus>),
    /// See [`Request::Events`]: the oldest first.
    Events(Vec<Event>),
    Trust(trust::Response),
    Losses(Losses),
    Lost(Vec<ShardId>),
    /// It does not exist.
    NotFound,
    /// It is decided.
    Done,
    Outlook(Outlook),
    /// See [`Request::Snapshots`]: volume by volume, the oldest first.
    Snapshots(Vec<SnapshotStatus>),
    MasterKey(Secret),
    /// Answers a [`Request::CreateSnapshot`] that was sent with an id. Level 4.
    SnapshotCreated {
        /// Mounts that were out of reach, as `host:mountpoint`. The snapshot may lack their unsaved writes.
        absent_mounts: Vec<String>,
    },
    /// See [`Request::Protections`]. Level 4.
    Protections(Vec<Protection>),
    /// Level 4.
    Descriptions(Vec<(ServerId, Description)>),
    /// Level 4.
    Mirrors(Vec<Mirror>),
    /// Level 4.
    Containers(containers::Listing),
    /// Level 5.
    Overview(Box<Overview>),
    /// Seconds since 1970. Level 5.
    Created(i64),
}

/// What can be spared, everything taken together that is away or may be at any moment.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Outlook {
    /// How many failure domains of servers can be lost, whichever they are, and everything can still be read.
    pub domains_to_spare: u8,
    /// How many monitors can fail, whichever they are, and names and data can still be changed.
    pub monitors_to_spare: u8,
    /// Names of the monitors that run on the machines of the servers that were asked about, if no majority would be left without
    /// them: these machines are not to be stopped as a whole.
    pub monitors_beside: Vec<String>,
    /// How the volumes are, by id.
    pub volumes: Vec<VolumeOutlook>,
    /// Servers that have yet to say what they have: it is taken to be what it was.
    pub unsure: Vec<String>,
    /// Lent servers that are expected back.
    pub away: Vec<Away>,
}

/// What can be written to a volume.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct VolumeOutlook {
    /// Inode number of its directory.
    pub id: VolumeId,
    /// Bytes of files that still fit: what is left of its quota, or of the servers' room where that is less.
    pub free_bytes: u64,
    /// Whether writes are taken; else they wait for servers.
    pub takes_writes: bool,
    /// Snapshots are made by themselves, and the oldest is kept for so many days; 0: none are made.
    pub history_days: u32,
    /// Bytes of files that only snapshots show.
    pub kept_bytes: u64,
    /// When the oldest of the snapshots was made that were made by themselves, in seconds since 1970.
    pub history_since: Option<i64>,
    /// What of it is encrypted.
    pub encrypted: Option<Sealing>,
    /// Stripes that are sealed with another than its newest key.
    pub old_key_stripes: u64,
}

/// Begins the refusal of a request whose answer needs more time. The progress follows, up to a
/// semicolon. The leader resumes the work if the request is repeated on the same connection.
pub(crate) const STILL_COUNTING: &str = "the monitors are still counting the affected stripes";

/// What would be lost without some servers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Losses {
    /// Stripes that could not be read.
    pub unreadable: u64,
    /// Stripes that could be read, and not without another server.
    pub at_risk: u64,
    /// Some of the files with unreadable stripes.
    pub files_unreadable: Vec<Ino>,
    /// Some of the files with stripes at risk.
    pub files_at_risk: Vec<Ino>,
    /// Servers that have not yet said what they have: they were taken to have nothing.
    pub unsure: Vec<String>,
    /// Paths of volumes to which writes would wait: too few failure domains would be left for them.
    pub volumes_waiting: Vec<String>,
    /// Paths of volumes to which writes would be refused: the servers that would be left for them are full.
    pub volumes_full: Vec<String>,
}

impl Losses {
    /// Why that is too much, and what helps; `None` when everything could be read and written.
    pub fn objection(&self) -> Option<String> {
        self.objection_given(true)
    }

    /// Like [`Self::objection`], but advises waiting only if some redundancy is missing now.
    pub(crate) fn objection_given(&self, is_degraded: bool) -> Option<String> {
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
        (!reasons.is_empty()).then(|| reasons.join("; and "))
    }

    /// Why a server is not to be changed like that, if these would be lost without it. What is so already (`now`) is no reason
    /// to keep it.
    pub fn objection_to(&self, name: &str, changes: ServerChanges, now: &Self) -> Option<String> {
        let are_writes_missed = self.volumes_full != now.volumes_full
            || self.volumes_waiting.iter().any(|volume| !now.volumes_waiting.contains(volume));
        // As long as somebody has yet to report, both numbers are too high.
        let is_unsure = self.unreadable > 0 && !self.unsure.is_empty();
        match changes.duty {
            Some(ServerDuty::Maintenance) => {
                let is_missed = are_writes_missed || is_unsure || self.unreadable > now.unreadable;
                let is_degraded = now.at_risk + now.unreadable > 0;
                let why = self.objection_given(is_degraded).filter(|_| is_missed)?;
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
        (!reasons.is_empty()).then(|| reasons.join("; and "))
    }
}

/// A number of things as people say it: `1 stripe`, `2 stripes`.
pub(crate) fn counted(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// Names as people list them: `a, b and c`.
pub(crate) fn listed(names: &[impl Borrow<str>]) -> String {
    joined(names, "and")
}

/// Names as a choice: `a, b or c`.
pub(crate) fn any_of(names: &[impl Borrow<str>]) -> String {
    joined(names, "or")
}

fn joined(names: &[impl Borrow<str>], word: &str) -> String {
    match names {
        [] => String::new(),
        [name] => name.borrow().to_owned(),
        [first @ .., last] => format!("{} {word} {}", first.join(", "), last.borrow()),
    }
}

/// How everything is.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Status {
    /// The cluster's id, 32 hex digits.
    #[serde(with = "cluster_hex")]
    pub cluster: ClusterId,
    /// The worst of what follows.
    pub health: Health,
    /// Why it is not `ok`, a sentence each, worst first.
    pub reasons: Vec<String>,
    /// Width of stripes when every server is up.
    pub width: StatusWidth,
    /// The level of the cluster.
    pub level: u32,
    /// Who is to be upgraded before it rises; `None` when nobody can do more.
    pub rise: Option<RiseStatus>,
    pub monitors: Vec<MonitorStatus>,
    pub servers: Vec<ServerStatus>,
    /// The mounts.
    pub clients: Vec<ClientStatus>,
    pub stripes: StripesStatus,
    /// What is being made anew; `None` when there is nothing to do.
    pub rebuild: Option<RebuildStatus>,
    /// What moves from fuller servers to emptier ones; `None` when they are even, or something else comes first.
    pub balance: Option<BalanceStatus>,
}

/// A [`Status`] with the additions of level 5.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Overview {
    pub status: Status,
    /// The severity, kind and subject of each reason. A key stays the same while its problem lasts.
    pub reason_keys: BTreeSet<String>,
    pub registry: Registry,
}

/// How far rebuilding is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct RebuildStatus {
    /// Shards that are to be made anew or moved, those without a place included.
    pub shards_left: u64,
    /// Of them, those for which there is no server: each that is up has another shard of the stripe in its failure domain,
    /// or no room.
    pub shards_without_place: u64,
    /// Shards that were made since it began.
    pub shards_done: u64,
    /// Bytes made a second, lately.
    pub bytes_per_second: u64,
    /// How long it will take at this pace; `None` when that cannot be told.
    pub seconds_left: Option<u64>,
}

/// How far evening out is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct BalanceStatus {
    /// About how many bytes have yet to move.
    pub bytes_left: u64,
    /// Bytes that have moved since it began.
    pub bytes_done: u64,
    /// Bytes moved a second, lately.
    pub bytes_per_second: u64,
    /// How long it will take at this pace; `None` when that cannot be told.
    pub seconds_left: Option<u64>,
}

/// What the cluster's level could rise to.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct RiseStatus {
    /// The highest level that somebody can do.
    pub to: u32,
    /// Who cannot, a few words each.
    pub waits_for: Vec<String>,
}

/// k and m of the root volume.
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
    /// What it does in the group.
    pub role: MonitorRole,
    /// Whether it answers the leader.
    pub state: ServerState,
    /// The last entry of the log that it has applied, as far as the leader knows.
    pub applied: u64,
    /// How many entries that is behind the leader.
    pub lag: u64,
    /// How much room its disk has, as far as the leader knows.
    pub room: DiskRoom,
    /// Its process, when it runs on the asker's node.
    pub pid: Option<u32>,
    /// What it runs.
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
    /// How it is doing.
    pub state: ServerState,
    pub duty: ServerDuty,
    /// How much of the data it is to get, in per cent of what its size gives it.
    pub weight: Weight,
    /// Which kind of storage it is, if it was said.
    pub class: Option<String>,
    /// Shards that it still has, if all are to be elsewhere.
    pub shards_left: Option<u64>,
    /// Its process, when it runs on the asker's node.
    pub pid: Option<u32>,
    /// What it runs.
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
    /// Whether it deletes what it is told to. Not when it has seen a later state of the metadata than the monitors have, or
    /// was told to delete a good part of what it has.
    pub deletes: bool,
    /// What it has found by reading all that it has.
    pub scrub: Scrubbed,
}

impl ServerStatus {
    /// Its class, as a value.
    pub fn storage_class(&self) -> StorageClass {
        self.class.as_ref().and_then(|name| name.parse().ok()).unwrap_or_default()
    }

    /// Returns the progress of its scan, if it is up and has not finished that.
    pub(crate) fn scan(&self) -> Option<ScanProgress> {
        let trouble = self.trouble.as_deref().filter(|_| self.state == ServerState::Up);
        ScanProgress::from_trouble(trouble?)
    }

    /// Returns true if it is up, and neither being drained nor in maintenance.
    pub(crate) fn is_in_service(&self) -> bool {
        self.state == ServerState::Up && self.duty == ServerDuty::Serve
    }

    /// Whether it is on a computer that comes and goes.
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
    /// Its process, when it runs on the asker's node.
    pub pid: Option<u32>,
    /// What it runs.
    pub program: Program,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// Inode number of its directory.
    pub id: VolumeId,
    /// Its directory's path from the root; bytes that are no UTF-8 are replaced.
    pub path: String,
    /// Data shards of new stripes.
    pub data: u8,
    /// Parity shards of new stripes.
    pub parity: u8,
    /// Fewest copies with which a write is taken.
    pub min_copies: u8,
    /// Its data lie on servers of this class; `None`: on any.
    pub class: Option<String>,
    /// Most bytes of content; `None`: no quota.
    pub quota_bytes: Option<u64>,
    /// Most inodes; `None`: no quota.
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
    /// Of them, those with a shard that is missing or on a server that is not up, or written with less
    /// parity than the volume asks for.
    pub at_risk: u64,
    /// Shards missing or on servers that are not up.
    pub missing_shards: u64,
    /// Stripes of which more shards are so than there is parity.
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
