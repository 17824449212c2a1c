//! Decides from the monitors' pings which servers the cluster cannot count on.
//!
//! A heartbeat shows only that a server can call the leader. So the leader also calls each server,
//! in *rounds*, in which other monitors may take part. A server is *doubted* at once if it reports
//! a bad disk, and after three rounds in which no monitor has reached it. One good answer ends the
//! doubt.
//!
//! A doubt only adds warnings and refusals. It never changes placement or starts a rebuild, because
//! the fault may be at the monitors' end. A dead disk does end the [`grace`](super::grace).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Server, Servers};
use okapifs_protocol::types::{MonitorId, ServerId, ServerState};
use okapifs_protocol::wire::peers::Echo;

/// The time between the starts of two rounds.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same after a round in which a ping has failed.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A server that has been silent for this long is pinged at once. If its disk is the cause, the
/// leader then knows that before `status` reports the silence.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A path or a server fails after this many unanswered rounds in a row.
const MISSES_MAX: u32 = 3;

/// Why the cluster does not count on a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Doubt {
    /// It has reported a bad disk while it sent heartbeats.
    FailingDisk,
    /// It has reported a bad disk while it sent no heartbeats.
    DeadDisk,
    Unreachable,
}

/// One test of one server.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) server: ServerId,
    pub(crate) name: String,
    pub(crate) address: String,
    /// True if a ping of the previous round went unanswered, although the server is up.
    pub(crate) is_repeated: bool,
    /// True if the server's heartbeats had stopped when the round began.
    is_silent: bool,
    number: u64,
}

/// The results of the pings to one server.
#[derive(Debug, Default)]
pub(super) struct Pings {
    pub(super) doubt: Option<Doubt>,
    /// True once the server has answered this leader, or has been doubted, since it registered.
    is_tested: bool,
    /// True until the first verdict on a server that an earlier leader may have doubted.
    is_inherited: bool,
    /// The number of the only round whose results count.
    number: u64,
    begun: Option<Duration>,
    is_running: bool,
    /// True if any monitor got an answer in the last round.
    was_answered: bool,
    /// The number of consecutive rounds without an answer, while the server was up.
    misses: u32,
    /// The two clocks, if the last round has failed because of them.
    other_time: Option<String>,
    /// For each monitor whose last ping failed: how many have failed in a row, and why.
    paths: BTreeMap<MonitorId, (u32, String)>,
}

impl Pings {
    pub(super) fn inherited() -> Self {
        Self { is_inherited: true, ..Self::default() }
    }

    /// Makes a round due at once. A doubt stays, because a restart repairs no firewall or disk.
    pub(super) fn after_registration(self) -> Self {
        Self { is_tested: false, number: self.number + 1, begun: None, is_running: false, ..self }
    }

    fn judge(&mut self, server: &str, doubt: Option<Doubt>) {
        (self.is_tested, self.is_inherited) = (true, false);
        match doubt {
            _ if doubt == self.doubt => {}
            Some(Doubt::DeadDisk) => log::error!("server {server} reports that its disk is dead"),
            Some(Doubt::FailingDisk) => {
                log::error!("server {server} reports that its disk is failing");
            }
            Some(Doubt::Unreachable) => log::error!("server {server} is up, but cannot be reached"),
            None => log::info!("server {server} answers pings again"),
        }
        self.doubt = doubt;
    }
}

impl Server {
    fn is_round_due(&self, now: Duration) -> bool {
        let Pings { doubt, begun, is_running, paths, .. } = &self.pings;
        let interval = if doubt.is_none() && paths.is_empty() { INTERVAL } else { REPEAT_INTERVAL };
        let silent_from = self.heartbeat + SILENCE_MAX;
        let is_due = |begun| now >= begun + interval || (begun < silent_from && now >= silent_from);
        !is_running && self.goodbye.is_none() && begun.is_none_or(is_due)
    }
}

impl Servers {
    /// Begins the rounds that are due. The caller must end each with [`Self::end_round`]. Servers
    /// that are down are pinged too, because a server with a dead disk sends no heartbeats.
    pub(crate) fn begin_rounds(&mut self, now: Duration) -> Vec<Round> {
        let begin = |Server { entry, name, pings, heartbeat, .. }: &mut Server| {
            (pings.number, pings.begun, pings.is_running) = (pings.number + 1, Some(now), true);
            Round {
                server: entry.id,
                name: name.clone(),
                address: entry.address.clone(),
                is_repeated: entry.state == ServerState::Up && !pings.paths.is_empty(),
                is_silent: entry.state == ServerState::Down || now >= *heartbeat + SILENCE_MAX,
                number: pings.number,
            }
        };
        self.servers.values_mut().filter(|it| it.is_round_due(now)).map(begin).collect()
    }

    /// Returns a round's server, unless it has registered again or was removed meanwhile.
    fn subject(&mut self, round: &Round) -> Option<&mut Server> {
        self.servers.get_mut(&round.server).filter(|server| server.pings.number == round.number)
    }

    /// Draws the conclusion from an answer, without waiting for the round's other pings.
    pub(crate) fn echoed(&mut self, round: &Round, echo: &Echo) {
        let Some(Server { pings, .. }) = self.subject(round) else { return };
        match echo {
            Echo::Answered => pings.judge(&round.name, None),
            Echo::BadDisk if round.is_silent => pings.judge(&round.name, Some(Doubt::DeadDisk)),
            Echo::BadDisk => pings.judge(&round.name, Some(Doubt::FailingDisk)),
            Echo::Unanswered(_) | Echo::OtherTime(_) => {}
        }
    }

    /// Counts a round's unanswered pings. They mean nothing while the server is not up.
    pub(crate) fn end_round(&mut self, round: &Round, echoes: Vec<(MonitorId, Echo)>) {
        let Some(Server { pings, entry, .. }) = self.subject(round) else { return };
        pings.is_running = false;
        if echoes.is_empty() {
            return;
        }
        let was_answered =
            echoes.iter().any(|(_, it)| matches!(it, Echo::Answered | Echo::BadDisk));
        pings.other_time = echoes.iter().find_map(|(_, echo)| match echo {
            Echo::OtherTime(why) => Some(why.clone()),
            _ => None,
        });
        let failed = echoes.into_iter().filter_map(|(monitor, echo)| {
            let (Echo::Unanswered(why) | Echo::OtherTime(why)) = echo else { return None };
            let before = pings.paths.get(&monitor).map_or(0, |(misses, _)| *misses);
            // A round that no monitor gets through counts against the server, not against a path.
            Some((monitor, (before + u32::from(was_answered), why)))
        });
        let failed = BTreeMap::from_iter(failed);
        pings.was_answered = was_answered;
        if entry.state != ServerState::Up && !failed.is_empty() {
            return;
        }
        pings.misses = if pings.was_answered { 0 } else { pings.misses + 1 };
        pings.paths = failed;
        if pings.misses >= MISSES_MAX {
            pings.judge(&round.name, Some(Doubt::Unreachable));
        }
    }

    pub(crate) fn doubt(&self, id: ServerId) -> Option<Doubt> {
        self.servers.get(&id)?.pings.doubt
    }

    /// Returns true if a server still answers that its disk is dead, so that its machine is up.
    pub(crate) fn runs_without_disk(&self, id: ServerId) -> bool {
        let runs = |it: &Server| it.pings.doubt == Some(Doubt::DeadDisk) && it.pings.was_answered;
        self.servers.get(&id).is_some_and(runs)
    }

    /// Returns what is wrong with the clocks, if a server's machine answers with another time.
    pub(crate) fn other_time(&self, id: ServerId) -> Option<String> {
        self.servers.get(&id)?.pings.other_time.clone()
    }

    /// Returns the doubted servers, except the lent ones that are away.
    pub(crate) fn doubted(&self) -> BTreeSet<ServerId> {
        let is_doubted = |it: &&Server| it.pings.doubt.is_some() && it.goodbye.is_none();
        self.servers.values().filter(is_doubted).map(|server| server.entry.id).collect()
    }

    /// Returns the servers that are up, but have yet to list their shards or to get a verdict.
    pub(crate) fn unconfirmed(&self) -> BTreeSet<ServerId> {
        let is_untested = |it: &&Server| {
            it.entry.state == ServerState::Up && !it.pings.is_tested && it.pings.doubt.is_none()
        };
        let untested = self.servers.values().filter(is_untested).map(|server| server.entry.id);
        untested.chain(self.unlisted()).collect()
    }

    /// Returns true if a server is up, and this new leader has yet to find out whether it answers.
    pub(crate) fn awaits_first_verdict(&self, id: ServerId) -> bool {
        let awaits = |it: &Server| it.entry.state == ServerState::Up && it.pings.is_inherited;
        self.servers.get(&id).is_some_and(awaits)
    }

    /// Returns the monitors that cannot reach a server which is up, each with the reason.
    pub(crate) fn failing_paths(&self, id: ServerId) -> BTreeMap<MonitorId, String> {
        let up = self.servers.get(&id).filter(|server| server.entry.state == ServerState::Up);
        let Some(Server { pings, .. }) = up else { return BTreeMap::new() };
        let fails = |misses| misses >= MISSES_MAX || pings.doubt == Some(Doubt::Unreachable);
        let failing = pings.paths.iter().filter(|(_, (misses, _))| fails(*misses));
        failing.map(|(monitor, (_, why))| (*monitor, why.clone())).collect()
    }
}
