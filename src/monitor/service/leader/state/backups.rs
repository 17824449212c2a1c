//! Chooses the servers that keep metadata backups, and tracks the age of each backup.
//!
//! A backup is needed when the monitors are lost, possibly along with some servers. So there is one
//! more backup than the number of servers that may be lost, and at least [`COPIES_MIN`], each in a
//! different failure domain. A server that has a backup keeps it, because a replacement would have
//! to copy everything. The assignment exists only in the leader's memory, so a new leader briefly
//! waits for the servers' reports before it lets any server start a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::types::ServerId;

/// Backups that there are at least, where there are as many failure domains.
pub(crate) const COPIES_MIN: usize = 3;
/// How long a new leader listens before anybody begins a backup.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// A newest backup that is older than this is worth a warning.
const AGE_MAX: Duration = Duration::from_secs(5 * 60);

/// What the leader knows of the backups. Times are its monotonic clock.
#[derive(Debug)]
pub(crate) struct Backups {
    begun: Duration,
    /// Who has one, and until when it was up to date, as far as it is known.
    holders: BTreeMap<ServerId, Option<Duration>>,
}

/// What a server has to do with backups.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Duty {
    Keep,
    Wait,
    Remove,
}

impl Backups {
    /// Of a leadership that begins now.
    pub(crate) fn new(now: Duration) -> Self {
        Self { begun: now, holders: BTreeMap::new() }
    }

    /// A server says whether it has a backup, whole or not, and until when that was up to date.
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

    /// What that server is to do. `present` are the servers that answer, with their failure domains.
    pub(crate) fn duty(
        &self,
        server: ServerId,
        present: &[(ServerId, &str)],
        copies: usize,
        now: Duration,
    ) -> Duty {
        let keepers = self.keepers(present, copies);
        let is_holder = self.holders.contains_key(&server);
        let is_whole = |keeper: &ServerId| matches!(self.holders.get(keeper), Some(Some(_)));
        match keepers.contains(&server) {
            true if is_holder || now >= self.begun + SETTLE_TIME => Duty::Keep,
            false if is_holder && keepers.iter().all(is_whole) => Duty::Remove,
            _ => Duty::Wait,
        }
    }

    /// One server a domain, those that have a backup first.
    fn keepers(&self, present: &[(ServerId, &str)], copies: usize) -> BTreeSet<ServerId> {
        let mut candidates = present.to_vec();
        candidates.sort_by_key(|(server, _)| (!self.holders.contains_key(server), *server));
        let mut domains = BTreeSet::new();
        let keepers = candidates.into_iter().filter(|(_, domain)| domains.insert(*domain));
        keepers.map(|(server, _)| server).take(copies).collect()
    }

    /// How old the newest backup is, if that is worth a warning.
    pub(crate) fn complaint(&self, now: Duration) -> Option<String> {
        let newest = self.holders.values().flatten().max().copied().unwrap_or(self.begun);
        let age = now.saturating_sub(newest);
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
    use crate::env::fixtures::at;

    const COPIES: usize = 2;

    fn id(server: u64) -> ServerId {
        ServerId(server)
    }

    #[test]
    fn one_server_a_domain_begins_when_the_leader_has_heard_everybody() {
        let present = [(id(1), "a"), (id(2), "a"), (id(3), "b"), (id(4), "c")];
        let backups = Backups::new(at(10));
        let duties =
            |now| [1, 2, 3, 4].map(|server| backups.duty(id(server), &present, COPIES, now));
        assert_eq!(duties(at(11)), [Duty::Wait; 4]);
        assert_eq!(duties(at(13)), [Duty::Keep, Duty::Wait, Duty::Keep, Duty::Wait]);
    }

    #[test]
    fn who_has_a_backup_keeps_it_and_who_has_one_too_many_removes_it_when_the_others_are_whole() {
        let present = [(id(1), "a"), (id(2), "b"), (id(3), "c"), (id(4), "d")];
        let mut backups = Backups::new(at(0));
        backups.heard(id(3), true, Some(at(1)));
        backups.heard(id(4), true, Some(at(1)));
        assert_eq!(backups.duty(id(1), &present, COPIES, at(60)), Duty::Wait);
        assert_eq!(backups.duty(id(4), &present, COPIES, at(0)), Duty::Keep, "it need not wait");

        // One was away, and another has begun meanwhile.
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
        // A copy that is begun anew says nothing of the one that is there.
        backups.heard(id(1), true, None);
        assert!(backups.complaint(at(1000)).unwrap().contains("for 10 minutes"));
    }
}
