//! The pure logic that decides when a member starts an election and when a leader steps down.
//!
//! openraft's election timer never makes an isolated leader step down, and its pre-vote needs a
//! message that the previous release lacks. So that timer is disabled, and this module decides instead. It
//! adds three things to the rules of the Raft paper:
//!
//! * **Heartbeats.** The leader sends dedicated heartbeat messages, which wait neither for a disk
//!   nor behind entries in flight. A follower that receives none within a timeout, drawn at random
//!   each time, seeks an election.
//! * **The poll** (pre-vote in Ongaro's thesis, §9.6). The follower first asks the others whether
//!   they would vote for it. A member says no if it has heard from a leader recently or its own log
//!   is ahead. The follower raises the term only if a majority says yes. A member promises its vote
//!   to one candidate at a time, so two rarely stand at once. It waits for each candidate only
//!   once, because a member that can send but not receive would poll forever and never stand.
//! * **Stepping down** (§6.2 of the thesis). If a majority has not answered the leader's heartbeats
//!   for a while, the leader steps down for the rest of its term. This covers partitions, including
//!   one-way partitions. The others may have elected a new leader by then, and callers of this
//!   member are correctly told that it has no leader.
//!
//! One more rule is our own: a leader whose disk is nearly full **yields** if a majority has free
//! space, because they can continue when it cannot. A member that is short of space lets the others
//! stand first. On slow disks, [`Patience`] keeps the members from interrupting an election.
//!
//! All times come from a monotonic clock. A long gap between two steps is treated as a pause of
//! this process (a suspended virtual machine, for example), and does not count as silence of the
//! other members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::patience::{Patience, Progress};
use okapifs_protocol::types::{DiskRoom, Position};
use okapifs_runtime::random::Random;

/// The intervals and timeouts of heartbeats and elections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// How often a leader sends heartbeats.
    pub(super) heartbeat_interval: Duration,
    /// A member that has received a heartbeat within this time supports no other candidate.
    pub(super) loyal: Duration,
    /// The range of the random election timeout, after which a follower without heartbeats polls.
    pub(super) silence: (Duration, Duration),
    /// How long a member waits for the answers to its poll, and how long a promised vote holds.
    pub(super) poll: Duration,
    /// How long a candidate waits for votes, unless its [`Patience`] lasts longer.
    pub(super) vote: Duration,
    /// A leader that no majority has answered for this long steps down.
    pub(super) deaf: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(150),
            loyal: Duration::from_millis(500),
            silence: (Duration::from_millis(700), Duration::from_millis(1100)),
            poll: Duration::from_millis(250),
            vote: Duration::from_millis(500),
            deaf: Duration::from_millis(1000),
        }
    }
}

/// The current Raft state, as far as elections depend on it.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    /// Whether this member leads.
    pub(super) leads: bool,
    /// The sets of voters: two during a membership change. A quorum needs a majority of each.
    pub(super) voters: Vec<BTreeSet<u64>>,
    /// This member votes in the last committed membership. It may stand even if a newer entry takes
    /// its vote, because the remaining voters may lack that entry and be unable to win (§4.2.2).
    pub(super) was_voter: bool,
    /// The free space on this member's disk. A leader with a full disk remains the leader, because
    /// stepping down requires a write.
    pub(super) room: DiskRoom,
    /// The other members that answer this leader and have enough free space.
    pub(super) roomy: BTreeSet<u64>,
    /// The members that answer this leader's heartbeats, but that its entries do not reach.
    pub(super) unreached: BTreeSet<u64>,
    pub(super) progress: Progress,
}

impl View {
    pub(super) fn may_lead(&self, me: u64) -> bool {
        self.was_voter || self.voters.iter().any(|set| set.contains(&me))
    }

    /// Returns true if `members` includes a majority of every set of voters.
    pub(super) fn is_majority(&self, members: &BTreeSet<u64>) -> bool {
        !self.voters.is_empty()
            && self.voters.iter().all(|set| 2 * set.intersection(members).count() > set.len())
    }
}

/// An action that the caller must carry out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    /// Ask the other voters whether they would vote for this member.
    Poll,
    /// Raise the term and ask for votes.
    Stand,
    /// Give up the leadership.
    StepDown,
}

/// ```text
///            silence               majority would             votes
/// Waiting ─────────────► Polling ─────────────────► Standing ──────► Leading
///    ▲ heartbeat,           │              heartbeat, │                 │
///    │ or no answers        │              or no votes│        deaf     │
///    └──────────────────────┴─────────────────────────┴─────────────────┘
/// ```
#[derive(Debug)]
enum State {
    /// The member follows a leader, or lets other members stand first.
    Waiting { until: Duration },
    /// The member has asked the others whether they would vote for it.
    Polling { yes: BTreeSet<u64>, until: Duration },
    /// The member is a candidate, and has requested votes.
    Standing { until: Duration },
    /// The member leads, and records when it last heard from each other member.
    Leading { heard: BTreeMap<u64, Duration> },
}

/// The election timer of one member.
pub(super) struct Elections {
    me: u64,
    timing: Timing,
    random: Box<dyn Random>,
    state: State,
    last_step: Duration,
    last_heartbeat: Option<Duration>,
    /// The candidate to which this member has promised its vote, and when the promise expires.
    promised: Option<(u64, Duration)>,
    /// The candidates that have received such a promise since there last was a leader.
    had_turn: BTreeSet<u64>,
    patience: Patience,
}

impl Elections {
    /// Creates the timer of member `me`, starting at `now`.
    pub(super) fn new(me: u64, timing: Timing, random: Box<dyn Random>, now: Duration) -> Self {
        let state = State::Waiting { until: now };
        let mut elections = Self {
            me,
            timing,
            random,
            state,
            last_step: now,
            last_heartbeat: None,
            promised: None,
            had_turn: BTreeSet::new(),
            patience: Patience::default(),
        };
        elections.wait_for_silence(now);
        elections
    }

    /// Returns the action that is due now, if any. Must be called frequently.
    pub(super) fn step(&mut self, now: Duration, view: &View) -> Option<Decision> {
        self.excuse_pause(now);
        self.patience.observe(now, view.progress);
        match (&self.state, view.leads) {
            (State::Leading { .. }, false) => self.wait_for_silence(now),
            (State::Leading { .. }, true) | (_, false) => {}
            (_, true) => {
                self.state = State::Leading { heard: BTreeMap::new() };
                self.had_turn.clear();
            }
        }
        if let State::Leading { heard } = &mut self.state {
            self.patience.end();
            // A new voter also gets the full timeout to answer.
            for voter in view.voters.iter().flatten() {
                heard.entry(*voter).or_insert(now);
            }
            let yields = view.room == DiskRoom::Reserve && view.is_majority(&view.roomy);
            let is_unfit = yields || !view.may_lead(self.me) || self.is_deaf(now, view);
            let leaves = view.room != DiskRoom::Full && is_unfit;
            return leaves.then(|| self.step_down(now, view));
        }
        if !view.may_lead(self.me) {
            self.wait_for_silence(now);
            return None;
        }
        self.seek(now, view)
    }

    /// Records a heartbeat from a leader of this term or a newer one.
    pub(super) fn on_heartbeat(&mut self, now: Duration) {
        self.last_heartbeat = Some(now);
        self.patience.end();
        self.had_turn.clear();
        if !matches!(self.state, State::Leading { .. }) {
            self.wait_for_silence(now);
        }
    }

    /// Returns true if the leader's heartbeats have stopped for longer than any election timeout.
    pub(super) fn misses_leader(&self, now: Duration) -> bool {
        self.last_heartbeat.is_some_and(|last| now > last + self.timing.silence.1)
    }

    /// A member has answered the heartbeat of this leader.
    pub(super) fn on_heartbeat_reply(&mut self, now: Duration, from: u64) {
        if let State::Leading { heard } = &mut self.state {
            heard.insert(from, now);
        }
    }

    /// A member has answered the poll.
    pub(super) fn poll_answered(&mut self, from: u64, would: bool) {
        if let State::Polling { yes, .. } = &mut self.state
            && would
        {
            yes.insert(from);
        }
    }

    /// Returns true if this member would vote for `from`. `theirs` is the last entry of the
    /// candidate's log, and `mine` the last entry of this member's log.
    pub(super) fn would_vote(
        &mut self,
        now: Duration,
        from: u64,
        theirs: Option<Position>,
        mine: Option<Position>,
    ) -> bool {
        let is_loyal = self.last_heartbeat.is_some_and(|last| now < last + self.timing.loyal);
        let is_promised = self.promised.is_some_and(|(other, until)| other != from && now < until);
        let stands = match &self.state {
            State::Leading { .. } => return false,
            State::Polling { .. } | State::Standing { .. } => true,
            State::Waiting { .. } => false,
        };
        // If two members poll each other at the same time, one must give way.
        let gives_way = !stands || (theirs, from) > (mine, self.me);
        if is_loyal || is_promised || theirs < mine || !gives_way || self.patience.waits(now) {
            return false;
        }
        if !self.had_turn.insert(from) {
            // This member's own poll is no reason to refuse a candidate that will refuse it.
            return !matches!(self.state, State::Standing { .. });
        }
        self.promised = Some((from, now + self.timing.poll));
        self.state = State::Waiting { until: now + self.timing.poll + self.timing.vote };
        true
    }

    /// Postpones all deadlines if this process was paused since the last step.
    fn excuse_pause(&mut self, now: Duration) {
        let pause = now.saturating_sub(self.last_step);
        self.last_step = now;
        if pause < self.timing.loyal {
            return;
        }
        match &mut self.state {
            State::Waiting { .. } => self.wait_for_silence(now),
            State::Polling { until, .. } | State::Standing { until } => *until += pause,
            State::Leading { heard } => heard.values_mut().for_each(|at| *at += pause),
        }
    }

    /// Decides whether a voter that does not lead should poll or stand for election.
    fn seek(&mut self, now: Duration, view: &View) -> Option<Decision> {
        let alone = view.is_majority(&BTreeSet::from([self.me]));
        let turn =
            if view.room != DiskRoom::Enough { self.timing.silence.1 * 2 } else { Duration::ZERO };
        match &self.state {
            State::Waiting { until } if now < *until + turn && !alone => None,
            State::Waiting { .. } | State::Polling { .. } if self.patience.waits(now) => {
                self.wait_a_little(now);
                None
            }
            State::Waiting { .. } if alone => Some(self.stand(now)),
            State::Waiting { .. } => {
                let yes = BTreeSet::from([self.me]);
                self.state = State::Polling { yes, until: now + self.timing.poll };
                Some(Decision::Poll)
            }
            State::Polling { yes, .. } if view.is_majority(yes) => Some(self.stand(now)),
            State::Polling { until, .. } | State::Standing { until } if now >= *until => {
                self.wait_a_little(now);
                None
            }
            State::Polling { .. } | State::Standing { .. } | State::Leading { .. } => None,
        }
    }

    fn stand(&mut self, now: Duration) -> Decision {
        self.state = State::Standing { until: now + self.timing.vote };
        Decision::Stand
    }

    fn is_deaf(&self, now: Duration, view: &View) -> bool {
        let State::Leading { heard } = &self.state else { return false };
        let answering = heard.iter().filter(|(_, at)| now < **at + self.timing.deaf);
        let mut members: BTreeSet<u64> = answering.map(|(id, _)| *id).collect();
        members.retain(|id| !view.unreached.contains(id));
        members.insert(self.me);
        // A leader that is being removed from the voters leads until that change is committed. Only
        // the other members count towards its majority.
        !view.is_majority(&members)
    }

    fn step_down(&mut self, now: Duration, view: &View) -> Decision {
        // A member whose entries are lost could still win the next election, so it goes last.
        let turn = if view.unreached.is_empty() { Duration::ZERO } else { self.timing.silence.1 };
        self.wait_for_silence(now + turn);
        Decision::StepDown
    }

    fn wait_for_silence(&mut self, now: Duration) {
        let (least, most) = self.timing.silence;
        let until = now + self.between(least, most);
        self.state = State::Waiting { until };
    }

    /// Backs off after a failed attempt, for long enough that another member can try.
    fn wait_a_little(&mut self, now: Duration) {
        let until = now + self.between(Duration::ZERO, self.timing.poll * 2);
        self.state = State::Waiting { until };
    }

    fn between(&self, least: Duration, most: Duration) -> Duration {
        let range = (most - least).as_micros().max(1);
        let drawn = u128::from(self.random.u64()) % range;
        least + Duration::from_micros(u64::try_from(drawn).expect("below a range of seconds"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::ms;
    use okapifs_runtime::sim::SeededRandom;

    fn at(index: u64) -> Option<Position> {
        Some(Position { term: 1, index })
    }

    fn member(me: u64) -> Elections {
        Elections::new(me, Timing::default(), Box::new(SeededRandom::new(me)), ms(0))
    }

    fn view(leads: bool, voters: &[u64]) -> View {
        View { leads, voters: vec![voters.iter().copied().collect()], ..View::default() }
    }

    /// Steps every 50 ms from `from` until something is decided.
    fn until_decided(one: &mut Elections, from: u64, view: &View) -> (u64, Decision) {
        let decided = (from..from + 5000)
            .step_by(50)
            .find_map(|now| one.step(ms(now), view).map(|decision| (now, decision)));
        decided.expect("something within five seconds")
    }

    #[test]
    fn a_single_voter_stands_at_once_and_a_learner_never() {
        assert_eq!(member(1).step(ms(0), &view(false, &[1])), Some(Decision::Stand));
        let mut learner = member(4);
        for now in (0..60_000).step_by(50) {
            assert_eq!(learner.step(ms(now), &view(false, &[1, 2, 3])), None);
        }
    }

    #[test]
    fn silence_leads_to_a_poll_and_a_majority_to_an_election() {
        let (view, mut one) = (view(false, &[1, 2, 3]), member(1));
        let (now, decision) = until_decided(&mut one, 0, &view);
        assert_eq!(decision, Decision::Poll);
        assert!((700..=1150).contains(&now), "{now}");
        one.poll_answered(2, false);
        assert_eq!(one.step(ms(now + 50), &view), None);
        one.poll_answered(3, true);
        assert_eq!(one.step(ms(now + 100), &view), Some(Decision::Stand));
    }

    #[test]
    fn an_unanswered_poll_is_repeated_and_never_raises_the_term() {
        let (view, mut one) = (view(false, &[1, 2, 3]), member(1));
        let decided: Vec<_> =
            (0..10_000).step_by(50).filter_map(|now| one.step(ms(now), &view)).collect();
        assert!(decided.len() > 8, "{decided:?}");
        assert!(decided.iter().all(|decision| *decision == Decision::Poll));
    }

    #[test]
    fn a_member_that_hears_a_leader_neither_votes_nor_polls() {
        let (view, mut one) = (view(false, &[1, 2, 3]), member(1));
        for now in (0..20_000).step_by(50) {
            if now % 150 == 0 {
                one.on_heartbeat(ms(now));
            }
            assert_eq!(one.step(ms(now), &view), None);
            assert!(!one.would_vote(ms(now), 2, at(9), at(1)), "at {now}");
        }
        assert!(one.would_vote(ms(20_600), 2, at(9), at(1)));
    }

    #[test]
    fn the_shorter_log_gets_no_vote_and_a_promise_is_for_one() {
        let mut one = member(1);
        assert!(!one.would_vote(ms(0), 2, at(4), at(5)));
        assert!(!one.would_vote(ms(0), 2, None, at(5)));
        assert!(one.would_vote(ms(0), 2, at(5), at(5)));
        assert!(!one.would_vote(ms(100), 3, at(5), at(5)), "promised to 2");
        assert!(one.would_vote(ms(100), 2, at(5), at(5)), "the same asks again");
        assert!(one.would_vote(ms(600), 3, at(5), at(5)));
    }

    #[test]
    fn of_two_that_poll_at_the_same_time_one_gives_way() {
        let view = view(false, &[1, 2, 3]);
        let (mut one, mut two) = (member(1), member(2));
        assert_eq!(until_decided(&mut one, 0, &view).1, Decision::Poll);
        assert_eq!(until_decided(&mut two, 0, &view).1, Decision::Poll);
        let now = ms(1100);
        let answers = (one.would_vote(now, 2, at(5), at(5)), two.would_vote(now, 1, at(5), at(5)));
        assert_eq!(answers, (true, false));
        two.poll_answered(1, true);
        one.poll_answered(2, false);
        assert_eq!(two.step(now, &view), Some(Decision::Stand));
        assert_eq!(one.step(now, &view), None);
    }

    #[test]
    fn a_hopeless_poll_does_not_block_the_second_attempt_of_a_better_candidate() {
        let (view, mut behind) = (view(false, &[1, 2, 3]), member(3));
        assert!(behind.would_vote(ms(0), 2, at(6), at(5)));
        let (now, decision) = until_decided(&mut behind, 0, &view);
        assert_eq!(decision, Decision::Poll);
        assert!(behind.would_vote(ms(now), 2, at(6), at(5)));
    }

    #[test]
    fn a_member_with_a_slow_disk_leaves_an_election_alone_until_it_has_a_winner() {
        let (idle, mut one) = (view(false, &[1, 2, 3]), member(1));
        for now in (50..5000).step_by(50) {
            let saving_vote = ms(if now <= 2000 { now } else { 0 });
            let view = View { progress: Progress { saving_vote, ..idle.progress }, ..idle.clone() };
            assert_eq!(one.step(ms(now), &view), None);
            assert!(!one.would_vote(ms(now), 2, at(5), at(5)), "at {now}");
        }
        one.on_heartbeat(ms(5000));
        assert!(one.would_vote(ms(5500), 2, at(5), at(5)), "the winner has died");
    }

    #[test]
    fn a_leader_that_no_majority_answers_steps_down() {
        let (view, mut one) = (view(true, &[1, 2, 3]), member(1));
        for now in (0..5000).step_by(50) {
            one.on_heartbeat_reply(ms(now), 3);
            assert_eq!(one.step(ms(now), &view), None, "one of two others is enough");
        }
        let (now, decision) = until_decided(&mut one, 5000, &view);
        assert_eq!(decision, Decision::StepDown);
        assert!((5900..=6050).contains(&now), "{now}");
    }

    #[test]
    fn a_leader_yields_while_it_can_write_that_down() {
        let decided = |room| {
            let view = View { room, roomy: [2, 3].into(), ..view(true, &[1, 2, 3]) };
            member(1).step(ms(0), &view)
        };
        assert_eq!(decided(DiskRoom::Enough), None);
        assert_eq!(decided(DiskRoom::Reserve), Some(Decision::StepDown));
        assert_eq!(decided(DiskRoom::Full), None);
    }

    #[test]
    fn while_the_group_changes_both_majorities_are_needed() {
        let sets = [[1, 2, 3].into(), [1, 4, 5].into()];
        let (view, mut one) =
            (View { leads: true, voters: sets.to_vec(), ..View::default() }, member(1));
        for now in (0..900).step_by(50) {
            one.on_heartbeat_reply(ms(now), 2);
            assert_eq!(one.step(ms(now), &view), None);
        }
        one.on_heartbeat_reply(ms(950), 2);
        assert_eq!(until_decided(&mut one, 950, &view).1, Decision::StepDown);
    }

    #[test]
    fn a_member_may_lead_until_the_loss_of_its_vote_is_committed() {
        let uncommitted = |leads| View { was_voter: true, ..view(leads, &[2]) };
        let mut one = member(1);
        let (now, _) = until_decided(&mut one, 0, &uncommitted(false));
        assert_eq!(one.step(ms(now), &uncommitted(false)), None, "its own vote does not count");
        one.poll_answered(2, true);
        assert_eq!(one.step(ms(now), &uncommitted(false)), Some(Decision::Stand));
        assert_eq!(one.step(ms(now), &uncommitted(true)), None);
        assert_eq!(one.step(ms(now), &view(true, &[2])), Some(Decision::StepDown));
    }

    #[test]
    fn a_pause_of_this_process_is_nobodys_silence() {
        let (following, leading) = (view(false, &[1, 2, 3]), view(true, &[1, 2, 3]));
        let mut one = member(1);
        assert_eq!(one.step(ms(0), &following), None);
        assert_eq!(one.step(ms(60_000), &following), None);
        let (now, _) = until_decided(&mut one, 60_050, &following);
        assert!(now >= 60_700, "{now}");

        let mut leader = member(1);
        assert_eq!(leader.step(ms(0), &leading), None);
        assert_eq!(leader.step(ms(60_000), &leading), None);
    }

    /// Returns the time in milliseconds at which member 1 or 2 stands, if their leader, member 3,
    /// falls silent at time 0 and messages take 20 ms. With `is_deaf`, member 3 keeps running and
    /// polling, but receives no answers.
    fn first_to_stand(seed: u64, is_deaf: bool) -> Option<u64> {
        let view = view(false, &[1, 2, 3]);
        let mut members: Vec<_> = (1..=2 + u64::from(is_deaf))
            .map(|me| {
                let random = Box::new(SeededRandom::new(seed * 3 + me));
                Elections::new(me, Timing::default(), random, ms(0))
            })
            .collect();
        members.iter_mut().for_each(|member| member.on_heartbeat(ms(0)));
        let mut polls: Vec<(u64, usize)> = Vec::new();
        (0..30_000).step_by(10).find(|&now| {
            for (_, from) in polls.extract_if(.., |(sent, _)| now == *sent + 20) {
                for to in (0..2).filter(|to| *to != from) {
                    let (from_id, to_id) = (members[from].me, members[to].me);
                    let would = members[to].would_vote(ms(now), from_id, at(5), at(5));
                    if from_id != 3 {
                        members[from].poll_answered(to_id, would);
                    }
                }
            }
            (0..members.len()).any(|each| {
                let decision = members[each].step(ms(now), &view);
                if decision == Some(Decision::Poll) {
                    polls.push((now, each));
                }
                decision == Some(Decision::Stand)
            })
        })
    }

    #[test]
    fn three_members_elect_one_in_time() {
        for seed in 0..300 {
            let elected = first_to_stand(seed, false);
            assert!(elected.is_some_and(|now| now <= 1400), "seed {seed}: {elected:?}");
        }
    }

    #[test]
    fn a_polling_member_that_hears_no_replies_delays_an_election_only_once() {
        for seed in 0..300 {
            let elected = first_to_stand(seed, true);
            assert!(elected.is_some_and(|now| now <= 3000), "seed {seed}: {elected:?}");
        }
    }
}
