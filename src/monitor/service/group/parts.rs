//! Secret sharing of the master key, with one part on each voting monitor. Any set of monitors that
//! can elect a leader can reconstruct the key, and a smaller set cannot.
//!
//! * A new leader asks all monitors for their parts, and keeps the key in memory.
//! * Before the voters change, the leader deals new parts to the future voters. The change happens
//!   only when each of them has its part on disk.
//! * Old parts are deleted only when all voters have a part from a later dealing. So a delayed
//!   order never deletes a part that is still needed.
//! * If the parts yield no key and no file depends on it, `okapifs key save` gets a new key. Its
//!   parts are dealt first. The state machine then checks again that the old key is unused.
//!
//! All of this runs sequentially in the task that changes the voters ([`members`](super::members)).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::peers::Peers;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::raft::{Group, Transport};
use crate::service::vault::LOCKED;
use okapifs_protocol::codec::threshold;
use okapifs_protocol::crypto::random;
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::types::MonitorId;
use okapifs_protocol::wire::keys::{Dealing, Part, PartsOrder};
use okapifs_protocol::wire::peers::{Request, Response};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the leader checks for missing and obsolete parts.
const TIDY_INTERVAL: Duration = Duration::from_secs(10);

/// The parts of the monitors that have answered.
type Hands = BTreeMap<MonitorId, Vec<Part>>;
type Hand = (MonitorId, Vec<Part>);
type Voters = BTreeSet<MonitorId>;

/// Manages the master key for the leader of one term.
pub(super) struct Dealer<'a> {
    peers: &'a Peers,
    last: Dealing,
    /// The parts of the last dealing, until every voter has stored its own. Retries send the same
    /// parts: otherwise, while one voter's disk is full, new parts would pile up on the others.
    undelivered: Vec<Part>,
    tidies_at: Instant,
}

impl<'a> Dealer<'a> {
    pub(super) fn new(peers: &'a Peers, term: u64) -> Self {
        peers.vault.is_locked.store(false, Ordering::Relaxed);
        peers.vault.given_up.lock().clear();
        Self {
            peers,
            last: Dealing { term, number: 0 },
            undelivered: Vec::new(),
            tidies_at: Instant::now(),
        }
    }

    /// Drops the key from memory, because this monitor is not the leader.
    pub(super) fn forget_key(&mut self) {
        self.peers.vault.key.send_replace(None);
        self.undelivered.clear();
    }

    pub(super) fn term(&self) -> u64 {
        self.last.term
    }

    /// Generates the key if one is wanted, reconstructs it, and keeps its parts up to date.
    pub(super) async fn tend(&mut self, group: &Group) -> Result<(), String> {
        if let [voters] = &group.voters[..]
            && self.peers.vault.is_wanted.load(Ordering::Relaxed)
        {
            self.draw_if_missing(group, voters).await?;
        }
        let Some(key) = self.open(group).await? else { return Ok(()) };
        if let [voters] = &group.voters[..]
            && Instant::now() >= self.tidies_at
        {
            self.tidies_at = Instant::now() + TIDY_INTERVAL;
            self.tidy(&key, voters, &members(group)).await?;
        }
        Ok(())
    }

    /// Generates the cluster's first key, or replaces a lost one.
    async fn draw_if_missing(&mut self, group: &Group, voters: &Voters) -> Result<(), String> {
        let _alone = self.peers.vault.changing.lock().await;
        if self.open(group).await?.is_some() {
            return Ok(());
        }
        let key = MasterKey(random::secret());
        self.deal(&key, voters).await?;
        // The key is later reconstructed from its parts, as after any start, which verifies them.
        self.name_in_state(&key).await
    }

    /// Deals parts to the future voters. The voters may change only after this succeeds.
    pub(super) async fn prepare(&mut self, group: &Group, voters: &Voters) -> Result<(), String> {
        // After a recovery there are no parts that a change of the voters could lose. Monitors are
        // added before the key is loaded, so that no single disk gets the whole key.
        let recovery = query::recovery(&*self.peers.store).map_err(|error| error.to_string())?;
        let awaits_key = recovery.is_some_and(|recovery| recovery.awaits_key);
        // A change that is in progress was prepared by the leader that began it.
        if group.voters.len() == 1
            && !awaits_key
            && let Some(key) = self.open(group).await?
        {
            self.deal(&key, voters).await?;
        }
        self.tidies_at = Instant::now();
        Ok(())
    }

    fn fingerprint(&self) -> Result<Option<u128>, String> {
        let master = query::master(&*self.peers.store).map_err(|error| error.to_string())?;
        Ok(master.map(|master| master.fingerprint))
    }

    /// Returns `None` if the cluster has no key, or has lost one that can be replaced.
    async fn open(&self, group: &Group) -> Result<Option<MasterKey>, String> {
        let Some(fingerprint) = self.fingerprint()? else { return Ok(None) };
        let known = &self.peers.vault.key;
        known.send_if_modified(|key| key.take_if(|key| key.fingerprint() != fingerprint).is_some());
        if let Some(key) = &*known.borrow() {
            return Ok(Some(key.clone()));
        }
        let mut answers = self.order(members(group).into_iter().map(|id| (id, PartsOrder::Tell)));
        let mut hands = Hands::new();
        // Stop waiting for answers as soon as there are enough parts.
        while let Some(answer) = answers.next().await {
            hands.extend(answer);
            if let Some(key) = join(&hands, fingerprint) {
                self.peers.vault.key.send_replace(Some(key.clone()));
                return Ok(Some(key));
            }
        }
        self.peers.vault.is_locked.store(true, Ordering::Relaxed);
        match query::may_replace_master(&*self.peers.store).map_err(|error| error.to_string())? {
            true => Ok(None),
            false => Err(LOCKED.to_owned()),
        }
    }

    async fn tidy(
        &mut self,
        key: &MasterKey,
        voters: &Voters,
        members: &Voters,
    ) -> Result<(), String> {
        let hands = self.order_all(members.iter().map(|id| (*id, PartsOrder::Tell))).await;
        if !voters.iter().all(|id| hands.contains_key(id)) {
            return Ok(());
        }
        let kept = match complete(&hands, voters, key.fingerprint()) {
            Some(dealing) => dealing,
            None => self.deal(key, voters).await?,
        };
        if hands.values().flatten().any(|part| part.dealing < kept)
            && self.are_still(voters, key).await?
        {
            self.order_all(hands.keys().map(|id| (*id, PartsOrder::DropBefore(kept)))).await;
        }
        Ok(())
    }

    /// Returns true if `voters` are still the voters. A membership change that timed out may still
    /// be pending, so this first commits a command, which follows any such change in the log.
    async fn are_still(&self, voters: &Voters, key: &MasterKey) -> Result<bool, String> {
        self.name_in_state(key).await?;
        Ok(self.peers.member.get().is_some_and(|(_, raft)| {
            raft.status().borrow().term == self.term() && raft.group().voters == [voters.clone()]
        }))
    }

    /// Records the key's fingerprint in the replicated state. This is idempotent.
    async fn name_in_state(&self, key: &MasterKey) -> Result<(), String> {
        let action = Action::SetMasterKey { fingerprint: key.fingerprint(), is_saved: false };
        match self.peers.propose(action).await.map_err(|error| error.to_string())? {
            Outcome::Refused(why) => Err(why),
            _ => Ok(()),
        }
    }

    async fn deal(&mut self, key: &MasterKey, voters: &Voters) -> Result<Dealing, String> {
        let all_answered = |hands: Hands| match voters.iter().find(|id| !hands.contains_key(id)) {
            Some(id) => Err(format!(
                "monitor {id} takes no part of the master key: start it, or replace it, too"
            )),
            None => Ok(()),
        };
        // Check first that all voters answer, or every attempt would leave useless parts on the
        // others.
        all_answered(self.order_all(voters.iter().map(|id| (*id, PartsOrder::Tell))).await)?;
        let is_for =
            |part: &Part| part.fingerprint == key.fingerprint() && part.holders.iter().eq(voters);
        if !self.undelivered.first().is_some_and(is_for) {
            self.last.number += 1;
            self.undelivered = split(key, self.last, voters);
        }
        let parts = self.undelivered.iter().cloned().map(PartsOrder::Keep);
        all_answered(self.order_all(voters.iter().copied().zip(parts)).await)?;
        self.undelivered.clear();
        Ok(self.last)
    }

    fn order_all(
        &self,
        orders: impl Iterator<Item = (MonitorId, PartsOrder)>,
    ) -> BoxFuture<'a, Hands> {
        Box::pin(self.order(orders).filter_map(std::future::ready).collect())
    }

    fn order(
        &self,
        orders: impl Iterator<Item = (MonitorId, PartsOrder)>,
    ) -> FuturesUnordered<BoxFuture<'a, Option<Hand>>> {
        orders.map(|(to, order)| ask(self.peers, to, order).boxed()).collect()
    }
}

async fn ask(peers: &Peers, to: MonitorId, order: PartsOrder) -> Option<Hand> {
    let request = Request::Parts { to, order };
    let answer = match peers.member.get() {
        Some((me, _)) if *me == to => Ok(peers.answer(&peers.name, request).await),
        _ => peers.links.call(&peers.links.address(to)?, &request, CALL_TIMEOUT).await,
    };
    match answer {
        Ok(Response::Parts(parts)) => Some((to, parts)),
        other => {
            log::debug!("monitor {to} says nothing of its parts: {other:?}");
            None
        }
    }
}

fn members(group: &Group) -> Voters {
    group.voters.iter().flatten().chain(&group.learners).copied().collect()
}

fn split(key: &MasterKey, dealing: Dealing, voters: &Voters) -> Vec<Part> {
    let holders = || voters.iter().copied().collect();
    let part =
        |secret| Part { dealing, holders: holders(), fingerprint: key.fingerprint(), secret };
    threshold::split(&key.0, voters.len(), random::secret).into_iter().map(part).collect()
}

fn part_of(hands: &Hands, id: MonitorId, dealing: Dealing) -> Option<&Part> {
    hands.get(&id)?.iter().find(|part| part.dealing == dealing)
}

/// Reconstructs the key, if there are enough parts from a single dealing.
fn join(hands: &Hands, fingerprint: u128) -> Option<MasterKey> {
    hands.values().flatten().find_map(|one| {
        let secret = |id: &MonitorId| Some(part_of(hands, *id, one.dealing)?.secret.clone());
        let key = threshold::join(&one.holders.iter().map(secret).collect::<Vec<_>>());
        key.map(MasterKey).filter(|key| key.fingerprint() == fingerprint)
    })
}

/// Returns the latest dealing, if it belongs to this key and exactly the voters hold its parts.
fn complete(hands: &Hands, voters: &Voters, fingerprint: u128) -> Option<Dealing> {
    let latest = hands.values().flatten().max_by_key(|part| part.dealing)?;
    let is_everywhere = voters.iter().all(|id| part_of(hands, *id, latest.dealing).is_some());
    let is_ours = latest.fingerprint == fingerprint && latest.holders.iter().eq(voters);
    (is_ours && is_everywhere).then_some(latest.dealing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parts_of_one_dealing_belong_together() {
        let key = MasterKey(random::secret());
        let [old, new]: [Voters; 2] = [[1, 2, 3], [1, 2, 4]].map(|ids| ids.map(MonitorId).into());
        let [first, second] = [1, 2].map(|term| Dealing { term, number: 1 });
        let mut hands = Hands::new();
        for (dealing, voters) in [(first, &old), (second, &new)] {
            for (id, part) in voters.iter().zip(split(&key, dealing, voters)) {
                hands.entry(*id).or_default().push(part);
            }
        }
        let of =
            |ids: &[u64]| hands.clone().into_iter().filter(|(id, _)| ids.contains(&id.0)).collect();
        let opens = |ids: &[u64]| join(&of(ids), key.fingerprint()) == Some(key.clone());
        assert!(opens(&[1, 3]) && opens(&[2, 4]));
        assert!(!opens(&[1]) && !opens(&[3, 4]), "neither one machine, nor one and its successor");
        assert_eq!(complete(&hands, &new, key.fingerprint()), Some(second));
        assert_eq!(complete(&hands, &old, key.fingerprint()), None, "a change that was given up");
        assert_eq!(complete(&of(&[1, 2, 3]), &new, key.fingerprint()), None);
        assert_eq!(complete(&hands, &new, 7), None, "a key that never became the cluster's");
    }
}
