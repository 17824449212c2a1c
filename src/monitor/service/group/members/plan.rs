//! Chooses the next step from the actual Raft membership towards the desired one.
//!
//! The rules, in order of priority:
//!
//! 1. A change that is in progress is finished first.
//! 2. A member votes only after it has caught up, and a change starts only if there is a healthy
//!    majority both before and after it.
//! 3. There are 1, 3 or 5 voters. An even number tolerates no more failures than the odd number
//!    below it, but must wait for more replies. So the second monitor replicates everything, and
//!    votes only when there is a third.
//! 4. A voter stays a voter while other members come and go: a monitor that is down for an hour is
//!    not a reason to move votes. Only a member that is being removed loses its vote.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::namespace::records::MonitorState;
use crate::raft::Group;
use okapifs_protocol::types::MonitorId;

const VOTERS_MAX: usize = 5;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Start replicating the log to this monitor.
    AddLearner(MonitorId),
    /// Make exactly these monitors the voters.
    SetVoters(BTreeSet<MonitorId>),
    /// Stop replicating the log to this monitor.
    RemoveLearner(MonitorId),
    /// Record that a monitor that was being removed has left the Raft group.
    Forget(MonitorId),
}

/// Returns the next step, if any. `me` is the leader, and `wish` is the desired membership from the
/// records. A member is unhealthy if it is far behind, or has not answered for `silent`.
pub(crate) fn next(
    me: MonitorId,
    wish: &BTreeMap<MonitorId, MonitorState>,
    group: &Group,
    silent: Duration,
) -> Option<Step> {
    let voters = match group.voters.as_slice() {
        [voters] => voters,
        [.., last] => return Some(Step::SetVoters(last.clone())),
        [] => return None,
    };
    let plan = Plan { me, wish, group, silent, voters };
    let is_member = |id: &MonitorId| voters.contains(id) || group.learners.contains(id);
    let mut leaving = wish.iter().filter(|(_, state)| is_leaving(**state));
    if let Some((id, _)) = leaving.find(|(id, _)| !is_member(id)) {
        return Some(Step::Forget(*id));
    }
    let mut members = wish.iter().filter(|(_, state)| **state == MonitorState::Member);
    if let Some((id, _)) = members.find(|(id, _)| !is_member(id)) {
        return Some(Step::AddLearner(*id));
    }
    let wanted = plan.wanted_voters();
    if wanted != *voters && plan.is_healthy(voters) && plan.is_healthy(&wanted) {
        return Some(Step::SetVoters(wanted));
    }
    let unwanted = group.learners.iter().find(|id| !plan.stays(**id));
    unwanted.map(|id| Step::RemoveLearner(*id))
}

fn is_leaving(state: MonitorState) -> bool {
    matches!(state, MonitorState::Leaving | MonitorState::Replaced)
}

struct Plan<'a> {
    me: MonitorId,
    wish: &'a BTreeMap<MonitorId, MonitorState>,
    group: &'a Group,
    silent: Duration,
    voters: &'a BTreeSet<MonitorId>,
}

impl Plan<'_> {
    fn stays(&self, id: MonitorId) -> bool {
        self.wish.get(&id) == Some(&MonitorState::Member)
    }

    fn answers(&self, id: MonitorId) -> bool {
        let heard = self.group.heard.get(&id);
        id == self.me || heard.is_some_and(|heard| heard.silent < self.silent && !heard.is_behind())
    }

    fn is_healthy(&self, voters: &BTreeSet<MonitorId>) -> bool {
        2 * voters.iter().filter(|id| self.answers(**id)).count() > voters.len()
    }

    /// Chooses an odd number of eligible members as voters, preferring those with the lowest rank.
    fn wanted_voters(&self) -> BTreeSet<MonitorId> {
        let rank = |id: MonitorId| -> Option<u8> {
            let votes = self.voters.contains(&id);
            let ready = self.answers(id) && self.group.caught_up.contains(&id);
            match (votes, self.stays(id)) {
                (true, true) if id == self.me => Some(0),
                (true, true) if self.answers(id) => Some(1),
                (true, true) => Some(2),
                (false, true) if ready => Some(3),
                // A monitor that is being replaced votes until there are enough other voters.
                (true, false) if self.wish.get(&id) == Some(&MonitorState::Replaced) => Some(4),
                _ => None,
            }
        };
        let members = self.voters.iter().chain(&self.group.learners);
        let mut ranked: Vec<_> =
            members.filter_map(|id| rank(*id).map(|rank| (rank, *id))).collect();
        ranked.sort_unstable();
        let most = ranked.len().min(VOTERS_MAX);
        let odd = most - usize::from(most > 0 && most.is_multiple_of(2));
        ranked.truncate(odd);
        ranked.into_iter().map(|(_, id)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use MonitorState::{Gone, Joining, Leaving, Member, Replaced};

    use super::*;
    use crate::raft::heartbeats::Heard;
    use okapifs_protocol::types::DiskRoom;

    fn ids(ids: &[u64]) -> BTreeSet<MonitorId> {
        ids.iter().copied().map(MonitorId).collect()
    }

    fn wish(wish: &[(u64, MonitorState)]) -> BTreeMap<MonitorId, MonitorState> {
        wish.iter().map(|(id, state)| (MonitorId(*id), *state)).collect()
    }

    /// Builds a group in which the members in `answer` respond and have caught up.
    fn group(voters: &[u64], learners: &[u64], answer: &[u64]) -> Group {
        let heard = Heard {
            applied: 5,
            behind: Duration::ZERO,
            silent: Duration::ZERO,
            room: DiskRoom::Enough,
        };
        Group {
            voters: vec![ids(voters)],
            learners: ids(learners),
            caught_up: ids(answer),
            heard: answer.iter().map(|id| (MonitorId(*id), heard)).collect(),
            applied: 5,
            room: DiskRoom::Enough,
        }
    }

    fn step(wished: &[(u64, MonitorState)], group: &Group) -> Option<Step> {
        next(MonitorId(1), &wish(wished), group, Duration::from_secs(2))
    }

    #[test]
    fn the_second_waits_for_the_third_and_both_vote_at_once() {
        let two = [(1, Member), (2, Member)];
        let add = Some(Step::AddLearner(MonitorId(2)));
        assert_eq!(step(&two, &group(&[1], &[], &[])), add);
        assert_eq!(step(&two, &group(&[1], &[2], &[2])), None);
        let three = [(1, Member), (2, Member), (3, Member)];
        assert_eq!(step(&three, &group(&[1], &[2, 3], &[2])), None, "3 has not caught up");
        let all = Some(Step::SetVoters(ids(&[1, 2, 3])));
        assert_eq!(step(&three, &group(&[1], &[2, 3], &[2, 3])), all);
        assert_eq!(step(&three, &group(&[1, 2, 3], &[], &[2])), None, "one may be away");
    }

    #[test]
    fn a_monitor_that_is_far_behind_does_not_become_the_only_voter() {
        let mut now = group(&[1, 2, 3], &[], &[2, 3]);
        now.heard.get_mut(&MonitorId(2)).unwrap().behind = Duration::from_secs(15);
        let wished = [(1, Leaving), (2, Member), (3, Member)];
        assert_eq!(step(&wished, &now), Some(Step::SetVoters(ids(&[3]))));
    }

    #[test]
    fn a_monitor_that_has_not_started_is_not_added_to_the_group() {
        assert_eq!(step(&[(1, Member), (2, Joining)], &group(&[1], &[], &[])), None);
    }

    #[test]
    fn a_voter_is_replaced_only_when_another_has_caught_up() {
        let wished = [(1, Member), (2, Member), (3, Replaced)];
        assert_eq!(step(&wished, &group(&[1, 2, 3], &[], &[2])), None);
        let wished = [(1, Member), (2, Member), (3, Replaced), (4, Member)];
        let mut now = group(&[1, 2, 3], &[4], &[2]);
        assert_eq!(step(&wished, &now), None, "4 has not caught up");
        now = group(&[1, 2, 3], &[4], &[2, 4]);
        assert_eq!(step(&wished, &now), Some(Step::SetVoters(ids(&[1, 2, 4]))));
        now = group(&[1, 2, 4], &[3], &[2, 4]);
        assert_eq!(step(&wished, &now), Some(Step::RemoveLearner(MonitorId(3))));
        now = group(&[1, 2, 4], &[], &[2, 4]);
        assert_eq!(step(&wished, &now), Some(Step::Forget(MonitorId(3))));
        let wished = [(1, Member), (2, Member), (3, Gone), (4, Member)];
        assert_eq!(step(&wished, &now), None);
    }

    #[test]
    fn a_leaving_voter_loses_its_vote_without_waiting_for_a_replacement() {
        let wished = [(1, Member), (2, Member), (3, Leaving)];
        let now = group(&[1, 2, 3], &[], &[2]);
        assert_eq!(step(&wished, &now), Some(Step::SetVoters(ids(&[1]))));
        let wished = [(1, Leaving), (2, Member), (3, Member), (4, Member)];
        let now = group(&[1, 2, 3], &[4], &[2, 3, 4]);
        assert_eq!(step(&wished, &now), Some(Step::SetVoters(ids(&[2, 3, 4]))));
    }

    #[test]
    fn nothing_is_changed_without_a_healthy_majority_before_and_after() {
        let wished = [(1, Member), (2, Leaving), (3, Member), (4, Member)];
        assert_eq!(
            step(&wished, &group(&[1, 2, 3], &[], &[])),
            Some(Step::AddLearner(MonitorId(4)))
        );
        assert_eq!(step(&wished, &group(&[1, 2, 3], &[4], &[])), None);
        assert_eq!(step(&wished, &group(&[1, 2, 3], &[4], &[4])), None, "1 alone decides nothing");
        let now = group(&[1, 2, 3], &[4], &[3, 4]);
        assert_eq!(step(&wished, &now), Some(Step::SetVoters(ids(&[1, 3, 4]))));
    }

    #[test]
    fn a_change_that_was_begun_is_ended() {
        let mut now = group(&[1], &[], &[]);
        now.voters = vec![ids(&[1]), ids(&[1, 2, 3])];
        assert_eq!(step(&[(1, Member)], &now), Some(Step::SetVoters(ids(&[1, 2, 3]))));
    }

    #[test]
    fn there_are_five_voters_at_most_and_the_rest_copies() {
        let wished: Vec<_> = (1..=7).map(|id| (id, Member)).collect();
        let now = group(&[1, 2, 3], &[4, 5, 6, 7], &[2, 3, 4, 5, 6, 7]);
        assert_eq!(step(&wished, &now), Some(Step::SetVoters(ids(&[1, 2, 3, 4, 5]))));
        let now = group(&[1, 2, 3, 4, 5], &[6, 7], &[2, 6, 7, 3]);
        assert_eq!(step(&wished, &now), None, "who is away keeps its vote");
    }

    /// For any desired membership and any set of responding members, the plan terminates with an
    /// odd number of eligible voters, and takes no step on which the group could get stuck.
    #[test]
    fn every_wish_is_reached_in_safe_steps() {
        use okapifs_runtime::random::Random;
        for seed in 0..2000 {
            let random = okapifs_runtime::sim::SeededRandom::new(seed);
            let below = |n: u64| random.u64() % n;
            let mut wished: BTreeMap<MonitorId, MonitorState> = wish(&[(1, Member)]);
            for id in 2..=1 + below(6) {
                let states = [Member, Member, Member, Leaving, Replaced, Joining, Gone];
                wished.insert(MonitorId(id), states[below(7) as usize]);
            }
            let answer: Vec<u64> = (2..=7).filter(|_| below(4) > 0).collect();
            let mut now = group(&[1, 2, 3][..if below(2) == 0 { 1 } else { 3 }], &[], &answer);
            for steps in 0.. {
                assert!(steps < 40, "seed {seed}: it never ends: {wished:?} {now:?}");
                let step = next(MonitorId(1), &wished, &now, Duration::from_secs(2));
                let Some(step) = step else { break };
                match step {
                    Step::AddLearner(id) => assert!(now.learners.insert(id), "seed {seed}"),
                    Step::RemoveLearner(id) => assert!(now.learners.remove(&id), "seed {seed}"),
                    Step::Forget(id) => assert!(wished.insert(id, Gone).is_some(), "seed {seed}"),
                    Step::SetVoters(voters) => {
                        let healthy =
                            voters.iter().filter(|id| id.0 == 1 || now.heard.contains_key(id));
                        assert!(2 * healthy.count() > voters.len(), "seed {seed}");
                        assert_eq!(voters.len() % 2, 1, "seed {seed}");
                        for old in now.voters[0].difference(&voters) {
                            now.learners.insert(*old);
                        }
                        now.learners.retain(|id| !voters.contains(id));
                        now.voters = vec![voters];
                    }
                }
            }
            assert!(now.voters[0].contains(&MonitorId(1)), "seed {seed}: it stays");
        }
    }
}
