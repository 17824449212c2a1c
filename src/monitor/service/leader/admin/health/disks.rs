//! Names a server's failing or dead disk, and says how to replace it.

use super::{Reason, Server, on_machine};
use crate::service::leader::state::servers::Doubt;
use okapifs_protocol::types::{ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{DISK_ERRORS, ServerStatus};
use okapifs_protocol::wire::machines::Machine;
use okapifs_protocol::wire::metadata::Absence;
use okapifs_protocol::wire::servers::{Description, Drive};

/// Lists everything known that helps to find a server's disk. `dir` is the server's directory.
pub(crate) fn disk_label(dir: &str, place: Option<&Description>, drive: Option<&Drive>) -> String {
    let facts = [
        ("mounted at", place.map(|place| &place.mountpoint)),
        ("device", place.map(|place| &place.device)),
        ("model", drive.and_then(|drive| drive.model.as_ref())),
        ("serial number", drive.and_then(|drive| drive.serial.as_ref())),
    ];
    let known = facts.into_iter().filter_map(|(name, value)| {
        value.filter(|value| !value.is_empty()).map(|value| format!("{name} {value}"))
    });
    match Vec::from_iter(known).as_slice() {
        [] => format!("used for {dir}"),
        known => known.join(", "),
    }
}

impl Server {
    /// Returns true if the server or its agent has found its disk to be failing or dead.
    pub(super) fn has_bad_disk(&self) -> bool {
        let is_doubted = matches!(self.doubt, Some(Doubt::FailingDisk | Doubt::DeadDisk));
        self.has_dead_disk() || (is_doubted && !self.has_other_cause())
    }

    /// Returns true if its disk is the reason why the server is not up.
    pub(crate) fn has_dead_disk(&self) -> bool {
        let is_dead = self.doubt == Some(Doubt::DeadDisk)
            || self.absence.as_ref().is_some_and(Absence::is_disk_failure);
        is_dead && self.status.state != ServerState::Up && !self.has_other_cause()
    }

    /// Returns true if the server has left, or if the dead disk is its machine's boot disk.
    fn has_other_cause(&self) -> bool {
        let is_misled = self.absence == Some(Absence::node_disk_failure());
        self.is_revoked || self.is_away || self.absence == Some(Absence::Lost) || is_misled
    }
}

pub(super) fn reason(server: &Server, machines: &[Machine<'_>]) -> Option<Reason> {
    if !server.has_bad_disk() {
        return None;
    }
    let ServerStatus { name, duty, shards_left, .. } = &server.status;
    let fast = if server.status.is_fast() { " --fast" } else { "" };
    let add = format!("add a new disk with `okapifs server add{fast} --disk DIR` on that machine");
    let remove = format!("`okapifs server remove {name}`");
    let is_failing = !server.has_dead_disk();
    let advice = match (duty, shards_left) {
        (_, Some(0)) => format!("all its data is on other servers, so run {remove}"),
        (ServerDuty::Drain, _) if is_failing => format!("run {remove} when it has been drained"),
        _ if server.status.is_lent() => format!(
            "check its cable and the kernel's log. To give it up, run `okapifs server drain {name}`"
        ),
        _ if is_failing => format!(
            "check its cable and the kernel's log. To replace it, {add}, and run `okapifs server drain {name}`"
        ),
        (ServerDuty::Maintenance, _) => format!(
            "end its maintenance, so that its data is rebuilt (okapifs server maintenance {name} --end), and {add}"
        ),
        _ => format!(
            "{add}, and run {remove} when its data has been rebuilt (see \"Replace a dead disk\" in docs/servers.md)"
        ),
    };
    let (kind, verdict) =
        if is_failing { (DISK_ERRORS, "is failing") } else { ("disk-dead", "has failed") };
    let (machine, disk) = (on_machine(name, machines), &server.disk);
    let text = format!("the disk of server {name}{machine} ({disk}) {verdict}: {advice}");
    Some(Reason::warn(kind, text).about([name]))
}
