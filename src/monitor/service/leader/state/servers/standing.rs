//! Sums up what the leader knows about a server, and says what it may expect of the server.
//!
//! `Server::standing` in [`liveness`](super::liveness) computes it. A server's
//! duty is a separate matter, because an administrator sets it.

use okapifs_protocol::wire::scan::ScanProgress;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Standing {
    /// It counts as up only because this leader is new, and has yet to hear from it.
    Assumed,
    /// It has registered, and its first heartbeat is still to come.
    Registered,
    /// It sends heartbeats.
    Up(Disk),
    /// Its connection has closed, or it has been silent for some seconds.
    Suspect(Disk),
    /// It is down as announced: in maintenance, or lent and shut down.
    Excused,
    /// It is down unexpectedly. [`grace`](super::grace) tells a reboot from a loss.
    Missing,
}

/// What a server's last heartbeat said about its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Disk {
    Writable,
    /// The server is reading its directory after a start, and accepts writes afterwards.
    Scanning,
    /// The disk refuses writes.
    Failing,
}

impl Disk {
    /// Interprets the text in a heartbeat.
    pub(super) fn of(trouble: Option<&str>) -> Self {
        match trouble.map(ScanProgress::from_trouble) {
            None => Self::Writable,
            Some(Some(_)) => Self::Scanning,
            Some(None) => Self::Failing,
        }
    }
}

impl Standing {
    /// Returns true if clients may send it requests.
    pub(super) fn is_up(self) -> bool {
        matches!(self, Self::Assumed | Self::Registered | Self::Up(_))
    }

    /// Returns true if its reports are current.
    pub(super) fn is_heard(self) -> bool {
        matches!(self, Self::Up(_))
    }

    /// Returns true if it has told this leader that its disk accepts writes.
    pub(super) fn is_writable(self) -> bool {
        self == Self::Up(Disk::Writable)
    }

    /// Returns true if it is up, and not known to refuse writes.
    pub(super) fn may_be_writable(self) -> bool {
        matches!(self, Self::Assumed | Self::Registered | Self::Up(Disk::Writable))
    }

    /// Returns true if its free space counts. Writers wait for a scan to end and for a suspicion
    /// to be cleared, so they must not be told meanwhile that there is no space.
    pub(super) fn offers_space(self) -> bool {
        match self {
            Self::Assumed | Self::Registered => true,
            Self::Up(disk) | Self::Suspect(disk) => disk != Disk::Failing,
            Self::Excused | Self::Missing => false,
        }
    }

    /// Returns true if it can carry out orders to delete shards.
    pub(super) fn can_delete(self) -> bool {
        matches!(self, Self::Up(Disk::Writable | Disk::Failing))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Servers;
    use super::super::tests::{EPOCH, ONE, on, record, volumes};
    use super::*;
    use okapifs_protocol::types::ServerDuty;
    use okapifs_protocol::wire::scan::ScanStage;
    use okapifs_runtime::fixtures::at;

    type Event = fn(&mut Servers);

    const REGISTERS: Event = |it| it.registered(ONE, &record(EPOCH), at(0));
    const REPORTS: Event = |it| _ = it.says_deletes(ONE, true);
    const FAILS: Event = |it| it.troubled(ONE, Some("Read-only file system".to_owned()));
    const SCANS: Event = |it| {
        let scan = ScanProgress { stage: ScanStage::Heads, done: 1, total: 2, seconds_left: None };
        it.troubled(ONE, Some(scan.to_trouble()));
    };
    const DISCONNECTS: Event = |it| it.disconnected(ONE, EPOCH);
    const IS_SILENT: Event = |it| it.tick(at(60));
    const IS_IN_MAINTENANCE: Event = |it| it.set(ONE, on(ServerDuty::Maintenance));

    #[test]
    fn each_standing_has_its_cause_and_its_rights() {
        use Disk::{Failing, Scanning, Writable};
        use Standing::{Assumed, Excused, Missing, Registered, Suspect, Up};
        let table: [(&[Event], Standing, &str); 10] = [
            (&[], Assumed, "up may-write space"),
            (&[REGISTERS], Registered, "up may-write space"),
            (&[REPORTS], Up(Writable), "up heard writes may-write space deletes"),
            (&[REPORTS, SCANS], Up(Scanning), "up heard space"),
            (&[REPORTS, FAILS], Up(Failing), "up heard deletes"),
            (&[REPORTS, DISCONNECTS], Suspect(Writable), "space"),
            (&[REPORTS, SCANS, DISCONNECTS], Suspect(Scanning), "space"),
            (&[REPORTS, FAILS, DISCONNECTS], Suspect(Failing), ""),
            (&[REPORTS, IS_IN_MAINTENANCE, IS_SILENT], Excused, ""),
            (&[REPORTS, IS_SILENT], Missing, ""),
        ];
        for (events, standing, expected) in table {
            let mut servers = Servers::new(volumes(), 1);
            servers.known(ONE, &record(EPOCH), at(0));
            events.iter().for_each(|event| event(&mut servers));
            assert_eq!(servers.servers[&ONE].standing(), standing);
            let rights = [
                standing.is_up().then_some("up"),
                standing.is_heard().then_some("heard"),
                standing.is_writable().then_some("writes"),
                standing.may_be_writable().then_some("may-write"),
                standing.offers_space().then_some("space"),
                standing.can_delete().then_some("deletes"),
            ];
            assert_eq!(Vec::from_iter(rights.into_iter().flatten()).join(" "), expected);
        }
    }
}
