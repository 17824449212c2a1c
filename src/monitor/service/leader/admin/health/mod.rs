//! Assesses the health of the cluster as a whole. All health reports come from this module.
//!
//! Problems are seldom dangerous alone, but often in combination. A server in maintenance may be
//! stopped at any moment, even if another server has died since. Three monitors do not help if two
//! of them are on one machine. So the caller takes a [`Snapshot`] of everything that is known at
//! one moment, and a pure function assesses it.
//!
//! Every reason states what is wrong and what to do next. [`servers`] and [`monitors`] report
//! single members, [`machines`] whole machines, and [`paths`] the network between them. [`votes`]
//! decides which monitors the cluster can do without.

mod clients;
mod disks;
mod history;
mod machines;
mod monitors;
mod paths;
mod recovery;
mod rewrites;
mod servers;
mod stalls;
mod votes;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use disks::disk_label;
pub(crate) use history::{Dropped, is_recent_drop};
pub(crate) use votes::{
    needed_beside, objection_to_maintenance, objection_to_removal, stopped_and_remaining, to_spare,
};

use crate::namespace::records::Recovery;
use crate::service::leader::state::BrokenPaths;
use crate::service::leader::state::rebuild::{Shortfall, Stall};
use crate::service::leader::state::servers::Doubt;
use crate::service::leader::state::servers::full::full_bytes;
use crate::service::vault;
use okapifs_protocol::types::space::reboot_grace;
use okapifs_protocol::types::{
    Health, MonitorId, ServerDuty, ServerId, ServerState, StorageClass, VolumeEntry, VolumeId,
    Weight,
};
use okapifs_protocol::wire::admin::{
    MONITORS_FULL, MonitorStatus, NEW_LEADER, ONE_COPY, RebuildStatus, SERVER_MAINTENANCE,
    SERVERS_FULL, ServerStatus, StripesStatus, counted, listed, reason_key,
};
use okapifs_protocol::wire::machines::Machine;
use okapifs_protocol::wire::metadata::{Absence, MountTroubles};
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_protocol::wire::registry::Registry;
use okapifs_protocol::wire::retention::Protection;
use okapifs_protocol::wire::servers::Usage;

/// A server is nearly full when its space for new data is below its capacity divided by this.
const NEARLY_FULL_PART: u64 = 10;
/// A disk counts as failing if damage was found on this many of the last 30 days.
const FAILING_DAYS: u32 = 3;

/// The leader's knowledge of the cluster at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) servers: Vec<Server>,
    pub(crate) monitors: Vec<MonitorStatus>,
    /// The monitors that do not keep up with the log, although they may answer heartbeats.
    pub(crate) monitors_behind: BTreeSet<MonitorId>,
    /// The monitors whose disks have failed, according to their agents.
    pub(crate) monitors_without_disk: BTreeSet<MonitorId>,
    pub(crate) broken_monitor_paths: BrokenPaths,
    pub(crate) registry: Registry,
    pub(crate) volumes: Vec<Volume>,
    /// The stripe counts, computed as if the lent servers that are away were back.
    pub(crate) stripes: StripesStatus,
    /// How many of the unreadable stripes are readable if the scanning servers have their shards.
    pub(crate) unconfirmed: u64,
    /// Whether the stripes at risk and the missing shards are only upper bounds.
    pub(crate) is_estimate: bool,
    /// True if the leader is still counting the stripes, and so does not know their parity.
    pub(crate) is_counting: bool,
    /// How many more stripes with parity would be unreadable without the servers in maintenance.
    pub(crate) unreadable_in_maintenance: u64,
    pub(crate) rebuild: Option<RebuildStatus>,
    pub(crate) stalls: Vec<(ServerId, Stall)>,
    /// The raw bytes that each volume lacks, if its re-encoding is paused.
    pub(crate) paused_rewrites: BTreeMap<VolumeId, u64>,
    pub(crate) shortfall: Shortfall,
    /// True if no majority of the monitors has free disk space.
    pub(crate) monitors_lack_room: bool,
    /// True if the monitors have too few parts of the master key.
    pub(crate) monitors_lack_key: bool,
    /// True if no other disk gets the changes of a sole voter before an fsync returns.
    pub(crate) has_one_copy: bool,
    /// The problem with the servers' metadata backups, if any.
    pub(crate) backups: Option<String>,
    /// The IDs of the machines whose agent is silent, although it should run.
    pub(crate) without_agent: BTreeSet<String>,
    /// The troubles that agents report, by machine and subject.
    pub(crate) troubles: BTreeMap<String, BTreeMap<String, String>>,
    /// The addresses of each machine and server that runs more than once.
    pub(crate) clones: BTreeMap<String, Vec<String>>,
    pub(crate) dropped: Vec<Dropped>,
    /// The names of the servers on which deleting frees nothing, although their space is needed.
    pub(crate) freeing_nothing: BTreeSet<String>,
    pub(crate) protections: Vec<Protection>,
    /// The volumes that Kubernetes has recently tried to delete.
    pub(crate) released_claims: BTreeSet<VolumeId>,
    pub(crate) overdue_mirrors: Vec<Mirror>,
    /// The scheduled mirrors of removed machines.
    pub(crate) abandoned_mirrors: Vec<Mirror>,
    pub(crate) recovery: Option<Recovery>,
    /// The clients whose subtree does not exist, each with its path.
    pub(crate) missing_subtrees: BTreeMap<String, Vec<u8>>,
    /// The hosts with a wrong clock, and the seconds by which each is ahead of the leader's.
    pub(crate) skews: BTreeMap<String, i64>,
    /// The host name and the reported troubles of each mount.
    pub(crate) mount_troubles: Vec<(String, MountTroubles)>,
}

#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) status: ServerStatus,
    /// The reason why the server is not running, according to its agent.
    pub(crate) absence: Option<Absence>,
    pub(crate) doubt: Option<Doubt>,
    /// True if it still answers that its disk is dead.
    pub(crate) runs_without_disk: bool,
    /// The monitors that cannot reach it although it is up, each with the reason.
    pub(crate) failing_paths: BTreeMap<MonitorId, String>,
    /// The two clocks, if its machine answers pings with another time.
    pub(crate) other_time: Option<String>,
    /// Its [`disk_label`].
    pub(crate) disk: String,
    /// True if the server is assumed to have its shards, but has yet to list them for this leader,
    /// or to answer its ping.
    pub(crate) is_presumed: bool,
    /// True if the server has announced its shutdown, so that its absence needs no action.
    pub(crate) is_away: bool,
    /// True if the server was granted maintenance during its drain.
    pub(crate) is_stop_announced: bool,
    /// True if the server keeps all shards from before the recovery.
    pub(crate) spares: bool,
    /// Whether its certificate was revoked, so that it can never return.
    pub(crate) is_revoked: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Volume {
    pub(crate) path: String,
    pub(crate) entry: VolumeEntry,
    /// Whether its servers are full.
    pub(crate) is_full: bool,
    /// The names of the rebooting servers that writers wait for, because it is full without them.
    pub(crate) awaited: Vec<String>,
}

/// The monitors cannot tell a stopped process from one that its disk keeps from answering.
const SILENCE_ADVICE: &str = "check its log, and whether its disk is full, frozen or unplugged; start the process if it has exited";

/// A problem. Its severity, kind and subjects identify it, while the figures in its text change.
struct Reason {
    health: Health,
    kind: &'static str,
    /// Empty if it concerns the whole cluster.
    subjects: Vec<String>,
    text: String,
}

impl Reason {
    fn new(health: Health, kind: &'static str, text: impl Into<String>) -> Self {
        Self { health, kind, subjects: Vec::new(), text: text.into() }
    }

    fn warn(kind: &'static str, text: impl Into<String>) -> Self {
        Self::new(Health::Warn, kind, text)
    }

    fn about(self, subjects: impl IntoIterator<Item = impl ToString>) -> Self {
        Self { subjects: subjects.into_iter().map(|subject| subject.to_string()).collect(), ..self }
    }

    fn keys(&self) -> impl Iterator<Item = String> {
        let cluster = self.subjects.is_empty().then_some("cluster");
        let subjects = self.subjects.iter().map(String::as_str).chain(cluster);
        subjects.map(|subject| reason_key(self.health, self.kind, subject))
    }
}

impl Snapshot {
    pub(crate) fn machines(&self) -> Vec<Machine<'_>> {
        let servers = self.servers.iter().map(|server| &server.status);
        Machine::group(&self.registry, servers, &self.monitors, &[])
    }

    /// Returns true if a machine was granted maintenance, and none of its servers is in service.
    pub(crate) fn is_in_maintenance(&self, machine: &Machine<'_>) -> bool {
        let is_own = |one: &&Server| machine.servers.iter().any(|it| it.name == one.status.name);
        self.servers.iter().filter(is_own).any(Server::may_stop)
            && machine.servers.iter().all(|one| one.duty != ServerDuty::Serve)
    }

    pub(crate) fn serving_machines(&self) -> Vec<Machine<'_>> {
        self.machines().into_iter().filter(Machine::serves).collect()
    }
}

/// Returns the health, its reasons with the worst first, and their keys.
pub(crate) fn judge(snapshot: &Snapshot) -> (Health, Vec<String>, BTreeSet<String>) {
    let (all, serving) = (snapshot.machines(), snapshot.serving_machines());
    let down = machines::down(snapshot, &serving);
    let mut reasons = recovery::reasons(snapshot);
    reasons.extend(writes(snapshot));
    reasons.extend(down.iter().map(|machine| machines::is_down(snapshot, machine, &all)));
    reasons.extend(snapshot.servers.iter().filter_map(|server| disks::reason(server, &all)));
    reasons.extend(paths::reasons(snapshot, &all));
    reasons.extend(stripes(snapshot));
    reasons.extend(stalls::reasons(snapshot));
    reasons.extend(stalls::lack_of_space(snapshot, &all));
    reasons.extend(rewrites::reasons(snapshot, &all));
    reasons.extend(servers::reasons(snapshot, &all, &down));
    reasons.extend(monitors::reasons(snapshot, &serving, &down));
    reasons.extend(machines::reasons(snapshot, &all));
    reasons.extend(snapshot.backups.iter().map(|why| Reason::warn("backups", why)));
    reasons.extend(history::reasons(snapshot));
    reasons.extend(clients::reasons(snapshot));
    reasons.extend(clients::wrong_clocks(snapshot));
    reasons.extend(clients::parked(snapshot));
    reasons.extend(clients::refusing_nfs(snapshot));
    reasons.sort_by_key(|reason| std::cmp::Reverse(reason.health));
    let worst = reasons.first().map_or(Health::Ok, |reason| reason.health);
    // Only this key shows a draining server's maintenance, so no other reason may displace it.
    let announced = snapshot.servers.iter().filter(|server| server.is_stop_announced);
    let announced =
        announced.map(|it| reason_key(Health::Warn, SERVER_MAINTENANCE, &it.status.name));
    // A cluster on one disk is healthy, although it cannot have a second copy.
    let one_copy = snapshot.has_one_copy.then(|| reason_key(Health::Ok, ONE_COPY, "cluster"));
    let keys = reasons.iter().flat_map(Reason::keys).chain(announced).chain(one_copy);
    let keys = keys.chain(clients::without_sentinel(snapshot)).collect();
    (worst, reasons.into_iter().map(|reason| reason.text).collect(), keys)
}

/// Names a member's machine, for use after the member's name.
fn on_machine(member: &str, machines: &[Machine<'_>]) -> String {
    let machine = machines.iter().find(|machine| machine.has_member(member));
    machine.map_or_else(String::new, |machine| format!(" on machine {}", machine.name))
}

/// Returns the reasons why new writes are refused, wait, or get too little redundancy.
fn writes(snapshot: &Snapshot) -> Vec<Reason> {
    let mut reasons = Vec::new();
    if snapshot.monitors_lack_key {
        reasons.push(Reason::new(Health::Error, "locked", vault::LOCKED));
    }
    if snapshot.monitors_lack_room {
        let why = "the disks of a majority of the monitors are full: new names and data are refused, deleting works";
        reasons.push(Reason::new(Health::Error, MONITORS_FULL, why));
    }
    // Lent space is expected to be short or absent at times, and other volumes do not depend on it.
    let severity = |class| if class == StorageClass::LENT { Health::Warn } else { Health::Error };
    // Without a server that takes data there is no free space, but nothing is full.
    let is_full = |one: &&Volume| one.is_full && Domains::of(snapshot, one.entry.class).up > 0;
    let full = snapshot.volumes.iter().filter(is_full);
    let full = BTreeSet::from_iter(full.map(|volume| (volume.entry.class, &volume.awaited)));
    for (class, awaited) in full {
        let mut why = servers_full(class, awaited);
        why.extend(stalls::end_of_drain(snapshot).map(|advice| format!(", or {advice}")));
        let volumes = snapshot.volumes.iter().filter(|volume| volume.entry.class == class);
        let (full, roomy): (Vec<_>, Vec<_>) = volumes.partition(is_full);
        if !roomy.is_empty() {
            let paths = Vec::from_iter(full.iter().map(|volume| volume.path.as_str()));
            why = format!(
                "{why}; this affects only {}, whose parity you could lower",
                listed(&paths)
            );
        }
        reasons.push(Reason::new(severity(class), SERVERS_FULL, why).about(class.name()));
    }
    let mut less_safe: BTreeMap<(StorageClass, u8), Vec<String>> = BTreeMap::new();
    for Volume { path, entry, .. } in &snapshot.volumes {
        let (domains, parity) = (Domains::of(snapshot, entry.class), entry.width.parity);
        if !entry.takes_writes(domains.expected) {
            let why = waits(path, entry, &domains);
            reasons.push(Reason::new(severity(entry.class), "writes-wait", why).about([path]));
        } else if domains.expected <= parity.into() {
            less_safe.entry((entry.class, parity)).or_default().push(path.clone());
        }
    }
    for ((class, parity), paths) in less_safe {
        let domains = Domains::of(snapshot, class);
        let why = format!(
            "new data in {} has less than its {}, because {}; {}",
            listed(&paths),
            counted(parity.into(), "parity shard"),
            domains.available(),
            domains.remedy(usize::from(parity) + 1),
        );
        reasons.push(Reason::new(severity(class), "less-parity", why).about(paths));
    }
    reasons
}

/// Explains what happens to writes while the servers of a class are full, and how to end that.
fn servers_full(class: StorageClass, awaited: &[String]) -> String {
    let class = of_class(class);
    let remedy = "delete files and named snapshots (okapifs snapshot list), or add a disk on each full machine (okapifs server add --disk DIR)";
    match awaited {
        [] => format!("the servers{class} are full: new data is refused; {remedy}"),
        _ => format!(
            "writes wait for {}, because the other servers{class} are full; after {} minutes of absence, history is dropped or writes fail: bring the absent servers back into service, {remedy}",
            listed(awaited),
            reboot_grace().as_secs() / 60
        ),
    }
}

/// Returns true if a server has so little free space that the status warns of it.
pub(crate) fn is_nearly_full(usage: Usage) -> bool {
    usage.room_bytes() < full_bytes().max(usage.capacity_bytes / NEARLY_FULL_PART)
}

/// Whether writes to a volume wait.
pub(crate) fn is_waiting(snapshot: &Snapshot, volume: &Volume) -> bool {
    !volume.awaited.is_empty()
        || !volume.entry.takes_writes(Domains::of(snapshot, volume.entry.class).up)
}

/// Counts of the failure domains that have servers of one class.
struct Domains {
    class: StorageClass,
    /// The domains that accept data now.
    up: usize,
    /// The domains that accept data now, or whose servers are away.
    expected: usize,
    /// The domains that accept data now, or will when their servers have scanned their disks.
    after_scans: usize,
    all: usize,
}

impl Domains {
    fn of(snapshot: &Snapshot, class: StorageClass) -> Self {
        let count = |counts: &dyn Fn(&Server) -> bool| {
            let servers = snapshot.servers.iter();
            let found =
                servers.filter(|one| class.takes(one.status.storage_class()) && counts(one));
            found.map(|server| &server.status.domain).collect::<BTreeSet<_>>().len()
        };
        Self {
            class,
            up: count(&|server| takes_data(&server.status)),
            expected: count(&|server| server.is_away || takes_data(&server.status)),
            after_scans: count(&|server| {
                takes_data(&server.status) || server.status.scan().is_some()
            }),
            all: count(&|_| true),
        }
    }

    fn available(&self) -> String {
        let class = of_class(self.class);
        match self.expected {
            0 => format!("no failure domain{class} takes data"),
            1 => format!("only 1 failure domain{class} takes data"),
            count => format!("only {count} failure domains{class} take data"),
        }
    }

    /// Says how to get `needed` domains.
    fn remedy(&self, needed: usize) -> &'static str {
        match self.class {
            _ if self.after_scans >= needed => "wait until the servers have scanned their disks",
            _ if self.all >= needed => "bring the other servers back into service",
            StorageClass::LENT => "lend space on more computers (okapifs lend SIZE)",
            StorageClass::NONE => "add a machine (okapifs join)",
            _ => "give that class to servers on more machines (okapifs server class)",
        }
    }
}

fn takes_data(server: &ServerStatus) -> bool {
    let is_up = server.state == ServerState::Up && server.trouble.is_none();
    is_up && server.duty == ServerDuty::Serve && server.weight > Weight(0)
}

fn of_class(class: StorageClass) -> String {
    class.name().map_or_else(String::new, |name| format!(" of class {name}"))
}

/// Explains why writes to a volume wait, and how to fix that.
fn waits(path: &str, entry: &VolumeEntry, domains: &Domains) -> String {
    let copies = entry.min_copies;
    let fewer = match domains.expected {
        0 => String::new(),
        count => format!(
            ", or accept less redundancy (okapifs volume set MOUNT{path} --min-copies {count})"
        ),
    };
    format!(
        "writes to the volume {path} wait: it needs {copies} {}, but {}; {}{fewer}",
        if copies == 1 { "copy" } else { "copies" },
        domains.available(),
        domains.remedy(copies.into()),
    )
}

/// Reports the stripes that are unreadable or at risk.
fn stripes(snapshot: &Snapshot) -> Vec<Reason> {
    let StripesStatus { total, at_risk, missing_shards, unreadable } = snapshot.stripes;
    let mut reasons = Vec::new();
    let unreadable = unreadable - snapshot.unconfirmed;
    if snapshot.unconfirmed > 0 {
        let why = format!(
            "the shards of {} are not confirmed until the servers have scanned their disks",
            counted(snapshot.unconfirmed, "stripe")
        );
        reasons.push(Reason::warn("unconfirmed", why));
    }
    if unreadable > 0 {
        let remedy = match snapshot.servers.iter().any(Server::has_bad_disk) {
            true => {
                "keep the bad disks and check their cables, and start any other servers that are down"
            }
            false => "start the servers that are down",
        };
        let why = format!(
            "{} may not be readable, because too many shards are missing or damaged: {remedy}; if they are gone for good, `okapifs check` lists the lost files and the snapshots that show them: restore the files from a backup or remove them, and only then delete those snapshots",
            counted(unreadable, "stripe")
        );
        reasons.push(Reason::new(Health::Error, "unreadable", why));
    }
    if snapshot.is_counting {
        let why = "the leading monitor is still counting the stripes, and reports all of them as at risk until it knows their parity: run `okapifs status` again later";
        reasons.push(Reason::warn("counting", why));
    } else if at_risk > 0 {
        let is_doubted = |one: &Server| one.doubt.is_some() && one.status.state == ServerState::Up;
        let cause = match missing_shards {
            0 => "written with too little parity, while servers were missing or before the volume's parity was raised; the janitor re-encodes such stripes if enough failure domains have free space".to_owned(),
            _ if snapshot.servers.iter().any(is_doubted) => format!(
                "{} missing or on servers that are failing or out of reach",
                counted(missing_shards, "shard")
            ),
            _ => format!(
                "{} missing or on servers that are not up",
                counted(missing_shards, "shard")
            ),
        };
        let are = if at_risk == 1 { "is" } else { "are" };
        let why = format!("{at_risk} of {} {are} at risk: {cause}", counted(total, "stripe"));
        reasons.push(Reason::warn("at-risk", why));
        if snapshot.is_estimate {
            let why = "these figures are upper bounds, and unreadable stripes may not be reported yet, because an exact count takes longer: run `okapifs status` again later";
            reasons.push(Reason::warn("at-risk", why));
        }
    }
    let presumed = snapshot.servers.iter().filter(|server| server.is_presumed);
    let presumed: Vec<String> = presumed.map(|server| server.status.name.clone()).collect();
    if !presumed.is_empty() {
        let have = if presumed.len() == 1 { "has" } else { "have" };
        let why = format!(
            "{NEW_LEADER}, and {} {have} yet to report: more shards may be missing than shown",
            listed(&presumed)
        );
        reasons.push(Reason::warn("new-leader", why));
    }
    let placeless = snapshot.rebuild.map_or(0, |rebuild| rebuild.shards_without_place);
    let placeless = placeless.saturating_sub(snapshot.shortfall.shards);
    if placeless > 0 {
        let remedy = match snapshot.servers.iter().any(|server| server.status.scan().is_some()) {
            true => "wait until the servers have scanned their disks",
            false if snapshot.servers.iter().any(Server::has_bad_disk) => {
                "no other server can take them; replace the bad disk, and give the new server the same class, if any"
            }
            false if snapshot.volumes.iter().any(|one| one.entry.class != StorageClass::NONE) => {
                "every other failure domain has a shard of the same stripe, no free space, or no server of the volume's class; add a server of that class in a new failure domain"
            }
            false if snapshot.servers.iter().any(|server| server.status.is_fast()) => {
                "every other failure domain has a shard of the same stripe, no free space, or only a fast server; add a server without --fast in a domain that has none"
            }
            false => {
                "every other failure domain has a shard of the same stripe, or no free space; add a server in a new failure domain, usually another machine, or a disk in the machine that has lost one"
            }
        };
        let why = format!("{} cannot be rebuilt or moved: {remedy}", counted(placeless, "shard"));
        reasons.push(Reason::warn("no-place", why));
    }
    reasons
}

#[cfg(test)]
mod tests;
