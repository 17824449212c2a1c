//! Watches the members of the cluster, and records changes of their status in the event log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Leadership;
use super::admin::status::MONITOR_DOWN;
use super::state::events::{Now, presence};
use super::state::servers::full::full_bytes;
use crate::namespace::command::Action;
use crate::namespace::query;
use okapifs_protocol::types::{SessionId, StorageClass};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::metadata::Refusal;

/// How often the leader checks for changes of status.
const TICK: Duration = Duration::from_secs(1);

/// An ordinary election takes less than this.
const OUTAGE_MIN: Duration = Duration::from_secs(10);

/// Records events until the leadership is over.
pub(crate) async fn run(leader: &Leadership) {
    loop {
        tokio::time::sleep(TICK).await;
        if let Err(error) = write(leader).await {
            log::debug!("what has happened could not be written down: {error}");
        }
    }
}

impl Leadership {
    /// Records the election. This monitor has known no leader for the time `leaderless`, which is
    /// `None` if it has known none since it started.
    pub(crate) fn note_election(&self, leaderless: Option<Duration>) {
        let mut text = format!("it leads the monitors, in term {}", self.term);
        match leaderless {
            Some(time) if time >= OUTAGE_MIN => {
                text +=
                    &format!("; they had no leader for {} s, so all mounts waited", time.as_secs());
            }
            None if self.term > 1 => text += "; they had no leader when it started",
            _ => {}
        }
        let name = &self.member.credentials.identity().name;
        self.state.lock().event_log.note(EventKind::MonitorLeads, name, text);
    }

    /// Records the eviction of a mount.
    pub(crate) fn note_eviction(&self, session: SessionId, why: &str) {
        // Only a mount has data that a user could miss.
        if let Ok(Some(record)) = query::session(&*self.store, session)
            && record.client.is_mount()
        {
            let subject = format!("{}:{}", record.client.host, record.client.mountpoint);
            let text = format!("its session was closed: {why}");
            self.state.lock().event_log.note(EventKind::ClientEvicted, &subject, text);
        }
    }
}

async fn write(leader: &Leadership) -> Result<(), Refusal> {
    let (machines, others) = present(leader)?;
    let news = {
        let mut state = leader.state.lock();
        for (name, is_planned, processes) in machines {
            state.event_log.observe_machine(&name, is_planned, processes);
        }
        others.into_iter().for_each(|now| state.event_log.observe(now));
        state.event_log.take()
    };
    for (kind, subject, text) in news {
        leader.submit(Action::AddEvent { kind, subject, text }).await?;
    }
    Ok(())
}

/// Each machine's name, whether it is in maintenance, and the presence of its servers and monitors.
type Machines = Vec<(String, bool, Vec<Now>)>;

/// Returns the members' states: first grouped by machine, then the ones that are reported singly.
fn present(leader: &Leadership) -> Result<(Machines, Vec<Now>), Refusal> {
    let servers = query::servers(&*leader.store)?;
    let monitors = query::monitors(&*leader.store)?;
    let members = leader.members("")?;
    let machines = members.serving_machines();
    let machine_of = |member: &str| machines.iter().position(|machine| machine.has_member(member));
    let (state, group) = (leader.state.lock(), leader.group());
    let (mut by_machine, mut others) = (BTreeMap::<Option<usize>, Vec<Now>>::new(), Vec::new());
    // A machine is not reported as a whole while it is uncertain whether all of it is silent.
    let mut uncertain = BTreeSet::new();
    let now = |subject: &str, (kind, text): (EventKind, &'static str)| Now {
        kind,
        subject: subject.to_owned(),
        text: text.into(),
    };

    for (id, server) in &servers {
        let (machine, is_heard) = (machine_of(&server.name), state.servers.is_heard(*id));
        let away =
            state.servers.away_since(*id).map(|_| (EventKind::ServerAway, "it shut down cleanly"));
        let lacks_disk = state.servers.runs_without_disk(*id);
        let presence = match presence(state.servers.state(*id), is_heard) {
            Some((kind @ EventKind::ServerDown, _)) if lacks_disk => {
                Some((kind, "its disk has failed"))
            }
            other => other,
        };
        match away.or(presence) {
            Some(presence) if server.class == StorageClass::LENT => {
                others.push(now(&server.name, presence));
            }
            // The server or its agent has explained the silence, so the machine is up.
            Some(presence)
                if lacks_disk
                    || state.servers.absence(*id).is_some()
                    || state.servers.other_time(*id).is_some() =>
            {
                by_machine
                    .entry(machine)
                    .or_default()
                    .push(now("agent", (EventKind::ServerBack, "")));
                others.push(now(&server.name, presence));
            }
            Some(presence) => {
                by_machine.entry(machine).or_default().push(now(&server.name, presence));
            }
            None => drop(uncertain.insert(machine)),
        }
        let room = state.servers.usage(*id).room_bytes();
        if is_heard && room < full_bytes() && server.class != StorageClass::FAST {
            others.push(now(
                &server.name,
                (EventKind::DiskFull, "its disk is full: it gets no new data"),
            ));
        // Hysteresis: a disk stops being full only at twice the threshold.
        } else if is_heard && room >= 2 * full_bytes() {
            others
                .push(now(&server.name, (EventKind::DiskHasRoom, "its disk has free space again")));
        }
    }
    for (id, monitor) in &monitors {
        let machine = machine_of(&monitor.name);
        let silent = group.heard.get(id).map(|heard| heard.silent);
        let presence = match silent.or((*id == leader.member.id).then_some(Duration::ZERO)) {
            None => continue,
            Some(silent) if silent >= MONITOR_DOWN => {
                (EventKind::MonitorMissed, "it does not answer")
            }
            Some(silent) => {
                uncertain.extend((silent >= TICK).then_some(machine));
                (EventKind::MonitorBack, "it answers again")
            }
        };
        by_machine.entry(machine).or_default().push(now(&monitor.name, presence));
    }
    others.push(now(
        "servers",
        match state.rebuild.is_balancing() {
            true => (
                EventKind::Rebalancing,
                "some servers are much fuller than the rest: data moves to emptier ones",
            ),
            false => (EventKind::Rebalanced, "rebalancing has finished"),
        },
    ));

    others.extend(by_machine.remove(&None).into_iter().flatten());
    let certain = by_machine.into_iter().filter(|(machine, _)| !uncertain.contains(machine));
    let named = |(machine, processes): (Option<usize>, Vec<Now>)| {
        let machine = &machines[machine?];
        Some((machine.selector(&machines), members.is_in_maintenance(machine), processes))
    };
    Ok((certain.filter_map(named).collect(), others))
}
