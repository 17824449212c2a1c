//! Pings the servers, and asks other monitors to do so, as `state::servers::doubts` decides.

use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::service::group::ping::{PING_TIMEOUT, ping_server};
use crate::service::leader::Leadership;
use crate::service::leader::state::servers::{Doubt, Round};
use okapifs_protocol::types::{MonitorId, ServerState};
use okapifs_protocol::wire::machines::Machine;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::peers::{Echo, Request, Response};
use okapifs_runtime::sometimes;

const TICK: Duration = Duration::from_secs(1);
/// The time between the starts of two rounds, which keeps a burst of pings from filling a link.
const SPACING: Duration = Duration::from_millis(10);
/// The most other monitors that repeat a ping.
const WITNESSES_MAX: usize = 2;
/// How long another monitor may take to report on its ping.
const WITNESS_TIMEOUT: Duration = PING_TIMEOUT.saturating_add(Duration::from_secs(2));

/// The other monitors that take part in a round.
#[derive(Default)]
struct Witnesses {
    monitors: Vec<(MonitorId, String)>,
    /// True if the server is on the leader's machine, so that the leader's ping crosses no network.
    is_server_local: bool,
}

impl Leadership {
    /// Pings the servers until the leadership is over.
    pub(crate) async fn ping_servers(&self) {
        let (mut running, mut ticks) = (FuturesUnordered::new(), interval(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(()) = running.next() => continue,
                _ = ticks.tick() => {}
                () = self.ping_wanted.notified() => {}
            }
            let rounds = self.state.lock().servers.begin_rounds(self.clock.monotonic());
            let chosen = self.choose_witnesses(&rounds).unwrap_or_else(|error| {
                log::warn!("only the leader pings the servers this time: {error}");
                Vec::new()
            });
            let mut chosen = chosen.into_iter();
            for (round, place) in rounds.into_iter().zip(0..) {
                let witnesses = chosen.next().unwrap_or_default();
                running.push(sleep(SPACING * place).then(|()| self.run_round(round, witnesses)));
            }
        }
    }

    /// Returns the witnesses of each round.
    fn choose_witnesses(&self, rounds: &[Round]) -> Result<Vec<Witnesses>, Refusal> {
        if rounds.is_empty() {
            return Ok(Vec::new());
        }
        let members = self.members("")?;
        let machines = members.machines();
        Ok(rounds.iter().map(|round| witnesses(round, self.member.id, &machines)).collect())
    }

    async fn run_round(&self, round: Round, witnesses: Witnesses) {
        let leader = self.member.id;
        let request =
            Request::PingServer { server: round.name.clone(), address: round.address.clone() };
        let own = ping_server(&self.member.credentials, &round.name, &round.address);
        let own = own.map(|echo| (leader, Some(echo))).left_future();
        let others = witnesses.monitors.iter().map(|(monitor, address)| {
            self.ping_from(address, &request).map(|echo| (*monitor, echo)).right_future()
        });
        let mut pings = FuturesUnordered::from_iter(others.chain([own]));
        let mut echoes = Vec::new();
        while let Some((monitor, echo)) = pings.next().await {
            let Some(echo) = echo else { continue };
            let is_local = monitor == leader && witnesses.is_server_local;
            if !(is_local && echo == Echo::Answered) {
                // An answer counts at once, because a witness that has just died delays the rest.
                self.state.lock().servers.echoed(&round, &echo);
                echoes.push((monitor, echo));
            }
        }
        let servers = &mut self.state.lock().servers;
        // If no witness has reported, the answer on the leader's own machine has to do. It must not
        // overrule what witnesses have found earlier.
        let needs_witness = servers.doubt(round.server) == Some(Doubt::Unreachable)
            && !witnesses.monitors.is_empty();
        if echoes.is_empty() && !needs_witness {
            servers.echoed(&round, &Echo::Answered);
            echoes.push((leader, Echo::Answered));
        }
        servers.end_round(&round, echoes);
    }

    /// Asks the monitor at `witness` for a ping. Returns `None` if that monitor fails.
    pub(crate) async fn ping_from(&self, witness: &str, request: &Request) -> Option<Echo> {
        match self.member.links.call(witness, request, WITNESS_TIMEOUT).await {
            Ok(Response::Pinged(echo)) => {
                if matches!(request, Request::PingServer { .. }) {
                    sometimes!("another monitor has pinged a server");
                }
                Some(echo)
            }
            other => {
                log::debug!("the monitor at {witness} did not answer {request:?}: {other:?}");
                None
            }
        }
    }
}

/// Chooses monitors that share a machine with neither the leader nor the server.
fn witnesses(round: &Round, leader: MonitorId, machines: &[Machine<'_>]) -> Witnesses {
    let has_leader = |machine: &Machine<'_>| machine.monitors.iter().any(|one| one.id == leader);
    let has_server = |machine: &Machine<'_>| machine.disks().any(|one| one.id == round.server);
    let is_server_local = machines.iter().any(|machine| has_leader(machine) && has_server(machine));
    // The paths between the few machines with monitors are tested in every round.
    let is_beside_monitor = machines.iter().any(|it| has_server(it) && !it.monitors.is_empty());
    let wanted = if is_beside_monitor || round.is_repeated { WITNESSES_MAX } else { 0 };
    let others = machines.iter().filter(|machine| !has_leader(machine) && !has_server(machine));
    let mut others = Vec::from_iter(others.flat_map(|machine| &machine.monitors));
    // A new leader may not have heard from any of them yet.
    let is_any_heard = others.iter().any(|one| one.state != ServerState::Down);
    others
        .retain(|one| !one.address.is_empty() && (one.state != ServerState::Down || !is_any_heard));
    let monitors = others.iter().take(wanted).map(|one| (one.id, one.address.clone())).collect();
    Witnesses { monitors, is_server_local }
}
