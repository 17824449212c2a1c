//! The agent's pure state machine: decides which processes should run, and what to do about those
//! that are not running.
//!
//! # Lifecycle of a unit
//!
//! Take server-2. After it is started, its process exists but is not ready until it has read its
//! directory. From then on the agent probes it every second. If the server is killed, the agent
//! restarts it at once, or after a growing delay if that happens often
//! ([`restarts`](super::restarts)). If the server hangs, the process exists but does not respond. To
//! its callers that looks the same as a crash, so after ten seconds of silence the agent kills it
//! and restarts it in the same way.
//!
//! ```text
//!           tick                ready
//!   Due ──────────► Starting ──────────► Up
//!    ▲                 │ silent           │ silent, or silent for a moment and a peer asks  
//!    │                 └────────► Killed ◄┘
//!    └──────── died, in any of these three states. A mount that exits on request becomes Ended.
//!              A unit removed from the cluster, such as a replaced monitor, becomes Retired.
//! ```
//!
//! # Failure detection
//!
//! * *Silence* counts only while the agent itself was running. After a pause of the agent or of the
//!   whole machine, every unit's timeout starts again. A unit counts as hung only after both
//!   elapsed time *and* missed probes.
//! * *A starting process* has no time limit, because a monitor may have a lot to load and a server
//!   waits for its monitor. It is not probed, and counts as silent only if it was stopped
//!   (SIGSTOP).
//! * *A peer's* restart request is refused while the process still answers its agent, which is
//!   closer to it.
//!
//! # Restarting only once
//!
//! Each start has a number, and the supervisor persists the number in [`Action::Start`] before it
//! starts the process. A restart request names the last start that the requester saw
//! ([`Plan::asked`]). If the unit is already past that start, or a new start is under way, there is
//! nothing to do. So a dead process is started once, however many peers ask. That holds even if the
//! agent dies between persisting the number and starting the process: the number is then never
//! used.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use super::restarts::Failures;
use super::stages::{Role, Unit};
use okapifs_protocol::wire::agent::{Outcome, UnitState};

/// The maximum interval between calls of [`Plan::tick`].
pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// A tick that is this late means that the agent or its machine was paused.
const STALL_MIN: Duration = Duration::from_secs(2);
/// A process that is silent for this long counts as hung.
const HUNG_TIMEOUT: Duration = Duration::from_secs(10);
/// A shorter silence that counts as a hang only if a peer has also lost contact with the process.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A process also has to miss at least this many probes to count as hung.
const MISSES_MIN: u32 = 3;
/// How long servers wait for monitors, and mounts for both, when a node starts. Any order would
/// work, but an ordered start is faster and logs fewer warnings.
const STAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The agent's response to the death of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Policy {
    /// A dead process is started again, and one that hangs is killed.
    Restart,
    /// A dead process stays dead until a restart is requested. Tests use this to observe the other
    /// members in the meantime.
    Leave,
}

/// An event that concerns a unit's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// The process is ready.
    Ready,
    Answered,
    /// The process did not answer.
    Missed,
    /// The process could not be started.
    NotStarted,
    /// The process is dead.
    Died {
        /// True if the process exited cleanly on request.
        orderly: bool,
    },
}

/// An action for the supervisor to carry out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Persist this start number for the unit, then start it.
    Start {
        unit: Unit,
        /// The unit's previous start number plus one.
        start: u64,
    },
    /// Kill the unit's process, because it does not respond.
    Kill(Unit),
}

/// The units of a node and their states.
#[derive(Debug)]
pub(crate) struct Plan {
    policy: Policy,
    /// When the latest ordered start began.
    began: Duration,
    ticked: Duration,
    units: BTreeMap<Unit, Machine>,
    actions: Vec<Action>,
}

#[derive(Debug)]
struct Machine {
    /// Number of its latest start.
    start: u64,
    state: State,
    /// True if the unit waits for earlier stages, which applies only to its first start.
    is_in_order: bool,
    /// False if the unit should no longer run. Its process may continue until it exits by itself.
    is_wanted: bool,
    failures: Failures,
}

#[derive(Debug)]
enum State {
    Due {
        at: Duration,
    },
    Starting {
        liveness: Liveness,
        /// True if an administrator has intervened since the process was started. It may have read
        /// the files from before, so its death is no failure, and it is started again at once.
        predates_refresh: bool,
    },
    Up(Liveness),
    Killed {
        by_request: bool,
    },
    Ended,
    Retired,
}

/// When a process last answered, and how many pings it has missed since.
#[derive(Clone, Copy, Debug)]
struct Liveness {
    heard: Duration,
    misses: u32,
}

impl Plan {
    /// Creates a plan without units.
    pub(crate) fn new(policy: Policy, now: Duration) -> Self {
        Self { policy, began: now, ticked: now, units: BTreeMap::new(), actions: Vec::new() }
    }

    /// Sets the units that should run, each with its latest start number. New units become due, in
    /// stage order. All other units are forgotten once they stop running.
    pub(crate) fn want(&mut self, units: impl IntoIterator<Item = (Unit, u64)>, now: Duration) {
        self.began = now;
        let wanted: BTreeMap<Unit, u64> = units.into_iter().collect();
        for (unit, machine) in &mut self.units {
            machine.is_wanted = wanted.contains_key(unit);
        }
        self.units.retain(|_, machine| machine.is_wanted || machine.has_process());
        for (unit, start) in wanted {
            self.units.entry(unit).or_insert_with(|| Machine {
                start,
                state: State::Due { at: now },
                is_in_order: true,
                is_wanted: true,
                failures: Failures::default(),
            });
        }
    }

    /// Records that a unit is already running, with this start number.
    pub(crate) fn found(&mut self, unit: &Unit, start: u64, is_ready: bool, now: Duration) {
        let Some(machine) = self.units.get_mut(unit) else { return };
        let liveness = Liveness { heard: now, misses: 0 };
        machine.start = start;
        machine.is_in_order = false;
        machine.state = if is_ready {
            State::Up(liveness)
        } else {
            State::Starting { liveness, predates_refresh: false }
        };
    }

    /// Schedules a new process for the unit. The old process keeps running, but no longer
    /// represents the unit.
    pub(crate) fn replace(&mut self, unit: &Unit, now: Duration) {
        if let Some(machine) = self.units.get_mut(unit) {
            machine.state = State::Due { at: now };
        }
    }

    /// Applies an event. `random` adds jitter to the restart delay.
    pub(crate) fn event(&mut self, unit: &Unit, event: Event, now: Duration, random: u64) {
        let Some(machine) = self.units.get_mut(unit) else { return };
        match (event, &mut machine.state) {
            (Event::Ready, State::Starting { .. }) => {
                machine.state = State::Up(Liveness { heard: now, misses: 0 });
            }
            (Event::Answered, State::Starting { liveness, .. } | State::Up(liveness)) => {
                *liveness = Liveness { heard: now, misses: 0 };
            }
            (Event::Missed, State::Starting { liveness, .. } | State::Up(liveness)) => {
                liveness.misses += 1;
            }
            (Event::Ready | Event::Answered | Event::Missed, _) => {}
            (Event::Died { orderly: true }, _) if unit.role == Role::Mount => {
                machine.state = State::Ended;
            }
            // This is how an administrator restarts a process.
            (Event::Died { orderly: true }, State::Up(_)) if self.policy == Policy::Restart => {
                machine.state = State::Due { at: now };
            }
            (Event::Died { .. }, State::Starting { predates_refresh: true, .. }) => {
                machine.state = State::Due { at: now };
            }
            (Event::Died { .. } | Event::NotStarted, _) => {
                machine.fail(self.policy, now, random);
            }
        }
        if !machine.is_wanted && !machine.has_process() {
            self.units.remove(unit);
        }
    }

    /// Handles a restart request for the unit `name`. `seen` is the last start number that the
    /// requester saw.
    pub(crate) fn asked(&mut self, name: &str, seen: u64, now: Duration) -> Outcome {
        let Some((unit, machine)) = self.units.iter_mut().find(|(unit, _)| unit.name == name)
        else {
            return Outcome::NotMine;
        };
        if machine.start > seen {
            return Outcome::Already(machine.start);
        }
        let next = machine.start.max(seen).saturating_add(1);
        match machine.state {
            State::Up(liveness) if !liveness.is_doubtful(now) => {
                return Outcome::Alive(machine.start);
            }
            State::Retired => return Outcome::NotMine,
            State::Starting { .. } => return Outcome::Already(machine.start),
            State::Killed { .. } => return Outcome::Already(next),
            // A unit that keeps failing is retried after its delay, regardless of requests.
            State::Due { .. } if machine.failures.is_failing() => return Outcome::Already(next),
            State::Up(_) => {
                self.actions.push(Action::Kill(unit.clone()));
                machine.state = State::Killed { by_request: true };
            }
            State::Due { .. } | State::Ended => {
                machine.is_in_order = false;
                machine.state = State::Due { at: now };
            }
        }
        // If the requester saw a later start than this agent knows, the agent's record was lost.
        machine.start = next - 1;
        Outcome::Started(next)
    }

    /// Clears all failures and makes every stopped unit due now, because an administrator has
    /// intervened.
    pub(crate) fn refresh(&mut self, now: Duration) {
        for machine in self.units.values_mut() {
            machine.failures.clear();
            machine.is_in_order |= matches!(machine.state, State::Ended);
            match &mut machine.state {
                State::Due { .. } | State::Ended => machine.state = State::Due { at: now },
                State::Starting { predates_refresh, .. } => *predates_refresh = true,
                State::Up(_) | State::Killed { .. } | State::Retired => {}
            }
        }
    }

    /// Returns the actions that are due now.
    pub(crate) fn tick(&mut self, now: Duration) -> Vec<Action> {
        self.excuse_pause(now);
        let due: Vec<Unit> =
            self.units.keys().filter(|unit| self.may_start(unit, now)).cloned().collect();
        for unit in due {
            let machine = self.units.get_mut(&unit).expect("it was just there");
            machine.start += 1;
            machine.is_in_order = false;
            let liveness = Liveness { heard: now, misses: 0 };
            machine.state = State::Starting { liveness, predates_refresh: false };
            self.actions.push(Action::Start { unit, start: machine.start });
        }
        for (unit, machine) in &mut self.units {
            machine.failures.forget(now);
            let (State::Starting { liveness, .. } | State::Up(liveness)) = machine.state else {
                continue;
            };
            if self.policy == Policy::Restart && liveness.has_hung(now) {
                machine.state = State::Killed { by_request: false };
                self.actions.push(Action::Kill(unit.clone()));
            }
        }
        std::mem::take(&mut self.actions)
    }

    /// Returns the time of the next tick, assuming that no event comes first.
    pub(crate) fn next(&self, now: Duration) -> Duration {
        let due = self.units.iter().filter_map(|(unit, machine)| match machine.state {
            State::Due { at } if machine.is_in_order && self.must_wait(unit, now) => {
                Some(at.max(self.began + STAGE_TIMEOUT))
            }
            State::Due { at } => Some(at),
            _ => None,
        });
        due.min().map_or(now + TICK_INTERVAL, |at| at.min(now + TICK_INTERVAL))
    }

    /// Returns true if every unit is up, has ended for good or has failed at least once, so there
    /// is no point in waiting longer for the node to become ready.
    pub(crate) fn is_settled(&self) -> bool {
        self.units.values().all(Machine::is_settled)
    }

    /// Returns the units in start order, each with its state, start number and number of remembered
    /// failures.
    pub(crate) fn units(&self) -> impl Iterator<Item = (&Unit, UnitState, u64, usize)> {
        self.units.iter().map(|(unit, machine)| {
            (unit, machine.state.for_others(), machine.start, machine.failures.count())
        })
    }

    /// Marks a unit as permanently removed from the cluster, so that it is never started again.
    /// Returns true if its state changed.
    pub(crate) fn retire(&mut self, unit: &Unit) -> bool {
        let idle = self.units.get_mut(unit).filter(|machine| !machine.has_process());
        idle.is_some_and(|machine| {
            machine.failures.clear();
            !matches!(std::mem::replace(&mut machine.state, State::Retired), State::Retired)
        })
    }

    /// Returns true if the unit has failed so often that an administrator should investigate.
    pub(crate) fn is_failing(&self, unit: &Unit) -> bool {
        self.units.get(unit).is_some_and(|machine| machine.failures.is_failing())
    }

    /// Returns when the unit will be started, if it is waiting for a start.
    pub(crate) fn due(&self, unit: &Unit) -> Option<Duration> {
        match self.units.get(unit)?.state {
            State::Due { at } => Some(at),
            _ => None,
        }
    }

    /// Resets all timeouts after a stall of the agent, which could not receive replies during that
    /// time.
    fn excuse_pause(&mut self, now: Duration) {
        let pause = now.saturating_sub(self.ticked);
        self.ticked = now;
        if pause <= TICK_INTERVAL + STALL_MIN {
            return;
        }
        log::warn!("this agent stalled for {:.1} s", pause.as_secs_f64());
        for machine in self.units.values_mut() {
            if let State::Starting { liveness, .. } | State::Up(liveness) = &mut machine.state {
                *liveness = Liveness { heard: now, misses: 0 };
            }
        }
    }

    fn may_start(&self, unit: &Unit, now: Duration) -> bool {
        let machine = &self.units[unit];
        let State::Due { at } = machine.state else { return false };
        at <= now && !(machine.is_in_order && self.must_wait(unit, now))
    }

    /// Returns true if a unit of an earlier stage is still starting, and the stage timeout has not
    /// expired.
    fn must_wait(&self, unit: &Unit, now: Duration) -> bool {
        let mut earlier = self.units.iter().filter(|(other, _)| other.role < unit.role);
        now < self.began + STAGE_TIMEOUT && earlier.any(|(_, machine)| !machine.is_settled())
    }
}

impl Machine {
    fn has_process(&self) -> bool {
        matches!(self.state, State::Starting { .. } | State::Up(_) | State::Killed { .. })
    }

    fn is_settled(&self) -> bool {
        matches!(self.state, State::Up(_) | State::Ended | State::Retired)
            || self.failures.count() > 0
    }

    fn fail(&mut self, policy: Policy, now: Duration, random: u64) {
        let pause = self.failures.failed(now, random);
        self.state = match (policy, &self.state) {
            (_, State::Killed { by_request: true }) => State::Due { at: now },
            (Policy::Restart, _) => State::Due { at: now + pause },
            (Policy::Leave, _) => State::Ended,
        };
    }
}

impl Liveness {
    fn has_hung(self, now: Duration) -> bool {
        self.misses >= MISSES_MIN && now.saturating_sub(self.heard) >= HUNG_TIMEOUT
    }

    fn is_doubtful(self, now: Duration) -> bool {
        self.misses > 0 && now.saturating_sub(self.heard) >= SUSPECT_TIMEOUT
    }
}

impl State {
    fn for_others(&self) -> UnitState {
        match self {
            Self::Due { .. } => UnitState::Due,
            Self::Starting { .. } => UnitState::Starting,
            Self::Up(_) => UnitState::Up,
            Self::Killed { .. } => UnitState::Killed,
            Self::Ended => UnitState::Ended,
            Self::Retired => UnitState::Retired,
        }
    }
}
