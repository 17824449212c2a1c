//! Chooses the servers that keep metadata backups (the custodians), and tracks the age of each
//! backup.
//!
//! A backup is needed when the monitors are lost, possibly along with some servers. So there is one
//! more backup than the number of servers that may be lost, and at least [`COPIES_MIN`], each in a
//! different failure domain. A server that has a backup keeps it, because a replacement would have
//! to copy everything. The assignment exists only in the leader's memory, so a new leader briefly
//! waits for the servers' reports before it lets any server start a backup.
//!
//! A backup is of use only if the shards that it names still exist. So a deletion waits until the
//! backups have the command that ordered it ([`Backups::may_delete`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use okapifs_protocol::types::{OpSeq, ServerId};

/// The minimum number of backups, if there are enough failure domains.
pub(crate) const COPIES_MIN: usize = 3;
/// How long a new leader collects reports before it lets any server begin a backup.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// `status` warns if the newest backup is older than this.
const AGE_MAX: Duration = Duration::from_secs(5 * 60);

/// Deletions do not wait for a custodian that has not asked for this long. Custodians ask every
/// second.
const CUSTODIAN_TIMEOUT: Duration = Duration::from_secs(4);

/// Deletions wait for a first copy only while it has advanced within this time.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Deletions that the backups have lacked for this long are worth a warning.
const UNCOVERED_MAX: Duration = Duration::from_secs(10);

/// The leader's view of the backups. Times are its monotonic clock.
#[derive(Debug)]
pub(crate) struct Backups {
    begun: Duration,
    /// The servers that have a backup, each with the last time at which it was current, if known.
    holders: BTreeMap<ServerId, Option<Duration>>,
    /// The state that each custodian with a complete backup has synced, and when it said so.
    synced: BTreeMap<ServerId, (OpSeq, Duration)>,
    /// The servers that can be the second place of a sole voter.
    apart: BTreeSet<ServerId>,
    /// When a custodian last worked on a new copy.
    copied: Duration,
    /// The latest state that a deletion or a command needs the backups to have.
    wanted: OpSeq,
    /// The latest deletion order that was sent before the backups had it, and the time since which
    /// they have lagged behind such orders.
    uncovered: Option<(OpSeq, Duration)>,
}

/// The action that a server must take for its backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Duty {
    Keep,
    Wait,
    Remove,
}

impl Backups {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            begun: now,
            holders: BTreeMap::new(),
            synced: BTreeMap::new(),
            apart: BTreeSet::new(),
            copied: now,
            wanted: OpSeq(0),
            uncovered: None,
        }
    }

    /// Records that a custodian has synced a complete backup of `state`, or is making a new copy
    /// (`None`).
    pub(crate) fn kept(&mut self, server: ServerId, state: Option<OpSeq>, now: Duration) {
        if let Some(state) = state {
            self.synced.insert(server, (state, now));
        } else {
            self.synced.remove(&server);
            self.copied = now;
        }
        let covered = self.covered(now);
        self.uncovered.take_if(|(order, _)| covered >= Some(*order));
    }

    /// Returns the latest state that all custodians that answer have synced.
    fn covered(&self, now: Duration) -> Option<OpSeq> {
        let answering = self.synced.values().filter(|(_, at)| now < *at + CUSTODIAN_TIMEOUT);
        answering.map(|(state, _)| *state).min()
    }

    /// Returns the state that the backups need. A backup that lacks it must be updated at once.
    pub(crate) fn wanted(&self) -> OpSeq {
        self.wanted
    }

    /// Asks for that state in the backups. Returns true if that is news.
    pub(crate) fn want(&mut self, state: OpSeq) -> bool {
        let is_new = state > self.wanted;
        self.wanted = self.wanted.max(state);
        is_new
    }

    pub(crate) fn set_apart(&mut self, server: ServerId, is_apart: bool) {
        match is_apart {
            true => self.apart.insert(server),
            false => self.apart.remove(&server),
        };
    }

    /// Returns true if the backups have that state, or if there are none. Otherwise they get it
    /// soon.
    pub(crate) fn have(&mut self, state: OpSeq, now: Duration) -> bool {
        self.want(state);
        self.covered(now) >= Some(state)
            || (self.holders.is_empty() && now >= self.begun + SETTLE_TIME)
    }

    /// Decides whether the deletion that the command `order` has ordered may go ahead. It does not
    /// wait if no backup is being made, or if its server `is_short` of space.
    pub(crate) fn may_delete(&mut self, order: OpSeq, is_short: bool, now: Duration) -> bool {
        let covered = self.covered(now);
        if covered >= Some(order) {
            return true;
        }
        self.want(order);
        let is_copying = now < self.copied + COPY_TIMEOUT && self.age(now) < AGE_MAX;
        if !is_short && (covered.is_some() || is_copying) {
            return false;
        }
        let (latest, _) = self.uncovered.get_or_insert((order, now));
        *latest = order.max(*latest);
        true
    }

    fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.holders.values().flatten().max().copied().unwrap_or(self.begun))
    }

    /// Records whether a server has a backup, complete or not, and when that backup was last
    /// current.
    pub(crate) fn heard(
        &mut self,
        server: ServerId,
        has_any: bool,
        up_to_date_until: Option<Duration>,
    ) {
        if has_any {
            let known = self.holders.entry(server).or_default();
            *known = up_to_date_until.or(*known);
        } else {
            self.holders.remove(&server);
        }
    }

    /// Returns a server's duty. `present` lists the servers that answer, with their failure
    /// domains.
    pub(crate) fn duty(
        &self,
        server: ServerId,
        present: &[(ServerId, &str)],
        copies: usize,
        now: Duration,
    ) -> Duty {
        let custodians = self.custodians(present, copies);
        let is_holder = self.holders.contains_key(&server);
        let is_whole = |custodian: &ServerId| matches!(self.holders.get(custodian), Some(Some(_)));
        match custodians.contains(&server) {
            true if is_holder || now >= self.begun + SETTLE_TIME => Duty::Keep,
            false if is_holder && custodians.iter().all(is_whole) => Duty::Remove,
            _ => Duty::Wait,
        }
    }

    /// Chooses at most one server per failure domain, preferring those that a sole voter needs, and
    /// then those that already have a backup.
    fn custodians(&self, present: &[(ServerId, &str)], copies: usize) -> BTreeSet<ServerId> {
        let mut candidates = present.to_vec();
        candidates.sort_by_key(|(server, _)| {
            (!self.apart.contains(server), !self.holders.contains_key(server), *server)
        });
        let mut domains = BTreeSet::new();
        let custodians = candidates.into_iter().filter(|(_, domain)| domains.insert(*domain));
        custodians.map(|(server, _)| server).take(copies).collect()
    }

    /// Returns a warning if the newest backup is too old, or if the backups lag behind deletions.
    pub(crate) fn complaint(&self, now: Duration) -> Option<String> {
        let age = self.age(now);
        if age < AGE_MAX && self.uncovered.is_some_and(|(_, since)| now >= since + UNCOVERED_MAX) {
            return Some("shards are deleted before the servers' metadata backups record that, so `okapifs recover` could miss data: free some space, or look at the logs of the servers".to_owned());
        }
        (age >= AGE_MAX).then(|| {
            format!(
                "the metadata was not backed up on any server for {} minutes: look at the logs of the servers",
                age.as_secs() / 60
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::at;

    const COPIES: usize = 2;

    fn id(server: u64) -> ServerId {
        ServerId(server)
    }

    #[test]
    fn one_server_per_domain_starts_a_backup_after_the_leaders_initial_wait() {
        let present = [(id(1), "a"), (id(2), "a"), (id(3), "b"), (id(4), "c")];
        let backups = Backups::new(at(10));
        let duties =
            |now| [1, 2, 3, 4].map(|server| backups.duty(id(server), &present, COPIES, now));
        assert_eq!(duties(at(11)), [Duty::Wait; 4]);
        assert_eq!(duties(at(13)), [Duty::Keep, Duty::Wait, Duty::Keep, Duty::Wait]);
    }

    #[test]
    fn a_surplus_backup_is_removed_only_when_the_others_are_complete() {
        let present = [(id(1), "a"), (id(2), "b"), (id(3), "c"), (id(4), "d")];
        let mut backups = Backups::new(at(0));
        backups.heard(id(3), true, Some(at(1)));
        backups.heard(id(4), true, Some(at(1)));
        assert_eq!(backups.duty(id(1), &present, COPIES, at(60)), Duty::Wait);
        assert_eq!(backups.duty(id(4), &present, COPIES, at(0)), Duty::Keep, "it need not wait");

        // Server 4 is away, so server 1 begins a backup.
        let without = &present[..3];
        assert_eq!(backups.duty(id(1), without, COPIES, at(60)), Duty::Keep);
        backups.heard(id(1), true, None);
        assert_eq!(backups.duty(id(4), &present, COPIES, at(60)), Duty::Wait, "1 is not whole");
        backups.heard(id(1), true, Some(at(70)));
        assert_eq!(backups.duty(id(4), &present, COPIES, at(71)), Duty::Remove);
        backups.heard(id(4), false, None);
        assert_eq!(backups.duty(id(4), &present, COPIES, at(71)), Duty::Wait);
    }

    #[test]
    fn only_an_old_backup_is_complained_about() {
        let mut backups = Backups::new(at(100));
        assert_eq!(backups.complaint(at(399)), None);
        assert!(backups.complaint(at(400)).unwrap().contains("for 5 minutes"));
        backups.heard(id(1), true, Some(at(400)));
        backups.heard(id(2), true, Some(at(200)));
        assert_eq!(backups.complaint(at(699)), None);
        // Starting a new copy does not change the age of the existing backup.
        backups.heard(id(1), true, None);
        assert!(backups.complaint(at(1000)).unwrap().contains("for 10 minutes"));
    }

    #[test]
    fn a_deletion_waits_for_every_custodian_that_answers() {
        let (mut backups, at) = (Backups::new(Duration::ZERO), Duration::from_secs);
        backups.kept(ServerId(1), Some(OpSeq(9)), at(20));
        backups.kept(ServerId(2), Some(OpSeq(5)), at(20));
        assert!(backups.may_delete(OpSeq(5), false, at(21)));
        assert!(!backups.may_delete(OpSeq(7), false, at(21)));
        assert_eq!(backups.wanted(), OpSeq(7));
        backups.kept(ServerId(1), Some(OpSeq(9)), at(25));
        assert!(backups.may_delete(OpSeq(7), false, at(25)), "the second custodian is silent");
        assert_eq!(backups.complaint(at(60)), None);
    }

    #[test]
    fn a_deletion_that_cannot_wait_causes_a_warning_until_the_backups_have_it() {
        let (mut backups, at) = (Backups::new(Duration::ZERO), Duration::from_secs);
        backups.kept(ServerId(1), None, at(20));
        assert!(!backups.may_delete(OpSeq(7), false, at(21)), "a copy is under way");
        assert!(backups.may_delete(OpSeq(7), true, at(21)), "space is short");
        assert!(backups.may_delete(OpSeq(8), false, at(31)), "the copy has stalled");
        assert!(backups.complaint(at(31)).unwrap().contains("could miss data"));
        backups.kept(ServerId(1), Some(OpSeq(8)), at(32));
        assert_eq!(backups.complaint(at(32)), None);
    }
}
