//! Detects changes in the status of cluster members, and turns them into events for the event log.
//!
//! The leader always knows the status of every member, but only a *change* is worth logging. So it
//! keeps the last logged status of each subject, and compares the current status with it every
//! second. A new leader rebuilds that table from the logged events. It therefore does not repeat
//! its predecessor's events, but does log changes that happened between the two leaderships.
//!
//! Every event is a replicated command, and a rack that loses power causes many at once. So only a
//! few are written per second, and waiting events of the same kind are merged.

use std::borrow::Cow;
use std::collections::BTreeMap;

use okapifs_protocol::types::ServerState;
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::events::{Event, EventKind};

/// The maximum number of events written per second. Each is a command to all monitors.
const EVENTS_PER_TICK: usize = 3;

/// How many ticks the processes of a returning machine get to answer, one after the other.
const RETURN_TICKS: u32 = 20;

/// A part of a subject's status that changes independently of the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Aspect {
    Presence,
    Machine,
    Room,
    Balance,
}

/// The last logged status of each subject, and the events that have yet to be written.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    told: BTreeMap<(String, Aspect), EventKind>,
    waiting: BTreeMap<EventKind, BTreeMap<String, String>>,
    /// The machines that were down, with the number of further ticks for which their processes get
    /// no events of their own.
    returning: BTreeMap<String, u32>,
}

/// The current status of one member.
pub(crate) struct Now {
    pub(crate) kind: EventKind,
    pub(crate) subject: String,
    pub(crate) text: Cow<'static, str>,
}

fn aspect(kind: EventKind) -> Option<Aspect> {
    match kind {
        EventKind::ServerSilent
        | EventKind::ServerDown
        | EventKind::ServerAway
        | EventKind::ServerBack
        | EventKind::MonitorMissed
        | EventKind::MonitorBack => Some(Aspect::Presence),
        EventKind::MachineDown | EventKind::MachineBack => Some(Aspect::Machine),
        EventKind::DiskFull | EventKind::DiskHasRoom => Some(Aspect::Room),
        EventKind::Rebalancing | EventKind::Rebalanced => Some(Aspect::Balance),
        EventKind::ServerStarted
        | EventKind::ServerGivenUp
        | EventKind::ShardsDamaged
        | EventKind::MonitorLeads
        | EventKind::KeyGiven
        | EventKind::ClientJoined
        | EventKind::ClientRevoked
        | EventKind::HistoryDropped
        | EventKind::Protection
        | EventKind::Recovery
        | EventKind::VolumeDeleted
        | EventKind::ServerDuty
        | EventKind::ServerRemoved
        | EventKind::MonitorRemoved
        | EventKind::QuotaReached
        | EventKind::ClientEvicted => None,
    }
}

/// Returns true for a normal status, which is logged only after an abnormal one.
fn is_usual(kind: EventKind) -> bool {
    matches!(
        kind,
        EventKind::ServerBack
            | EventKind::MonitorBack
            | EventKind::MachineBack
            | EventKind::DiskHasRoom
            | EventKind::Rebalanced
    )
}

impl EventLog {
    /// Rebuilds the last status of each subject from the logged events.
    pub(crate) fn for_new_leader(events: &[Event]) -> Self {
        let mut event_log = Self::default();
        for Event { kind, subject, .. } in events {
            if let Some(aspect) = aspect(*kind) {
                event_log.told.insert((subject.clone(), aspect), *kind);
            }
        }
        event_log
    }

    /// Returns true if the log shows the start of a rebalancing, but not its end.
    pub(crate) fn shows_rebalancing(&self) -> bool {
        self.told.values().any(|kind| *kind == EventKind::Rebalancing)
    }

    /// Queues an event to be written.
    pub(crate) fn note(&mut self, kind: EventKind, subject: &str, text: String) {
        self.waiting.entry(kind).or_default().insert(subject.to_owned(), text);
    }

    /// Queues an event if a subject's status differs from the last one logged.
    pub(crate) fn observe(&mut self, Now { kind, subject, text }: Now) {
        let Some(aspect) = aspect(kind) else { return };
        let key = (subject, aspect);
        let is_known = match self.told.get(&key) {
            Some(told) => *told == kind,
            None => is_usual(kind),
        };
        if !is_known {
            self.note(kind, &key.0, text.into_owned());
            self.told.insert(key, kind);
        }
    }

    /// Observes the servers and monitors of one machine. If none of them answers, that makes one
    /// event about the machine, and none about its processes.
    pub(crate) fn observe_machine(&mut self, machine: &str, is_planned: bool, processes: Vec<Now>) {
        let answers = |one: &Now| is_usual(one.kind);
        let subject = machine.to_owned();
        if processes.iter().any(answers) {
            let text = "the machine answers again".into();
            self.observe(Now { kind: EventKind::MachineBack, subject, text });
            let ticks = self.returning.remove(machine).unwrap_or(0);
            if ticks > 0 && !processes.iter().all(answers) {
                self.returning.insert(machine.to_owned(), ticks - 1);
                return;
            }
            return processes.into_iter().for_each(|one| self.observe(one));
        }
        if processes.iter().any(|one| one.kind != EventKind::ServerSilent) {
            let names = listed(&Vec::from_iter(processes.iter().map(|one| one.subject.as_str())));
            let text = match is_planned {
                true => format!("the machine is down for maintenance, with {names}"),
                false => format!(
                    "the machine is down or cut off, with {names}: start it, or run `okapifs machine remove {machine}` if it is gone for good"
                ),
            };
            self.returning.insert(subject.clone(), RETURN_TICKS);
            self.observe(Now { kind: EventKind::MachineDown, subject, text: text.into() });
        }
    }

    /// Takes the events to write now, each as its kind, subject and text.
    pub(crate) fn take(&mut self) -> Vec<(EventKind, String, String)> {
        let mut taken = Vec::new();
        while taken.len() < EVENTS_PER_TICK
            && let Some((kind, mut subjects)) = self.waiting.pop_first()
        {
            if subjects.len() > 1 && taken.len() + subjects.len() > EVENTS_PER_TICK {
                let (subject, text) = merged(subjects);
                taken.push((kind, subject, text));
                continue;
            }
            while let Some((subject, text)) = subjects.pop_first() {
                taken.push((kind, subject, text));
            }
        }
        taken
    }
}

/// Returns the subject and the text of one event that stands for several.
fn merged(events: BTreeMap<String, String>) -> (String, String) {
    let mut names = Vec::from_iter(events.keys().take(EVENTS_PER_TICK).cloned());
    let others = events.len() - names.len();
    names.extend((others > 0).then(|| format!("{others} more")));
    let text = match events.first_key_value() {
        Some((_, first)) if events.values().all(|text| text == first) => {
            format!("for each, {first}")
        }
        Some((name, first)) => format!("{name} is one example: {first}"),
        None => String::new(),
    };
    (listed(&names), text)
}

/// Returns the event for a server's state. A new leader assumes that servers are up until they time
/// out, so an up server that it has not heard from gets no event.
pub(crate) fn presence(state: ServerState, is_heard: bool) -> Option<(EventKind, &'static str)> {
    match state {
        ServerState::Up => is_heard.then_some((EventKind::ServerBack, "it answers again")),
        ServerState::Suspect => {
            Some((EventKind::ServerSilent, "it does not answer: new data goes to others"))
        }
        ServerState::Down => Some((EventKind::ServerDown, "it is down")),
    }
}

#[cfg(test)]
mod tests {
    use EventKind::{ClientEvicted, DiskFull, ServerBack, ServerDown, ServerSilent};

    use super::*;

    fn now(kind: EventKind, subject: &str) -> Now {
        Now { kind, subject: subject.to_owned(), text: "".into() }
    }

    fn kinds(event_log: &mut EventLog) -> Vec<EventKind> {
        event_log.take().into_iter().map(|(kind, ..)| kind).collect()
    }

    #[test]
    fn only_changes_are_told_and_by_one_leader_only() {
        let mut event_log = EventLog::default();
        event_log.observe(now(ServerBack, "a"));
        assert_eq!(kinds(&mut event_log), [], "it was never away");
        for _ in 0..3 {
            event_log.observe(now(ServerSilent, "a"));
            event_log.observe(now(DiskFull, "a"));
        }
        assert_eq!(kinds(&mut event_log), [ServerSilent, DiskFull]);
        let event =
            |kind| Event { number: 1, time: 1, kind, subject: "a".to_owned(), text: String::new() };
        let mut next = EventLog::for_new_leader(&[event(ServerSilent), event(DiskFull)]);
        next.observe(now(DiskFull, "a"));
        next.observe(now(ServerDown, "a"));
        assert_eq!(kinds(&mut next), [ServerDown]);
        next.observe(now(ServerBack, "a"));
        assert_eq!(kinds(&mut next), [ServerBack]);
    }

    #[test]
    fn a_new_leader_does_not_say_that_a_dead_server_is_back() {
        assert_eq!(presence(ServerState::Up, false), None);
        let kind = |state, is_heard| presence(state, is_heard).map(|(kind, _)| kind);
        assert_eq!(kind(ServerState::Up, true), Some(ServerBack));
        assert_eq!(kind(ServerState::Down, false), Some(ServerDown));
    }

    #[test]
    fn many_at_once_are_told_together() {
        let mut event_log = EventLog::default();
        for number in 0..12 {
            event_log.note(ClientEvicted, &format!("host-{number:02}"), "it was closed".into());
            event_log.observe(now(ServerDown, &format!("server-{number:02}")));
        }
        let told = event_log.take();
        assert_eq!(told.len(), 2);
        assert_eq!(told[0].0, ServerDown);
        assert_eq!(told[1].1, "host-00, host-01, host-02 and 9 more");
        assert_eq!(told[1].2, "for each, it was closed");
    }

    #[test]
    fn a_machine_that_goes_down_and_returns_makes_two_events() {
        use EventKind::*;
        let mut log = EventLog::default();
        let mut tick = |server, monitor| {
            let now = |kind, name: &str| Now { kind, subject: name.to_owned(), text: "".into() };
            log.observe_machine(
                "host",
                false,
                vec![now(server, "server"), now(monitor, "monitor")],
            );
            Vec::from_iter(log.take().into_iter().map(|(kind, ..)| kind))
        };
        assert_eq!(tick(ServerBack, MonitorBack), []);
        assert_eq!(tick(ServerSilent, MonitorMissed), [MachineDown]);
        assert_eq!(tick(ServerDown, MonitorMissed), []);
        assert_eq!(tick(ServerDown, MonitorBack), [MachineBack]);
        assert_eq!(tick(ServerBack, MonitorBack), []);
        assert_eq!(tick(ServerDown, MonitorBack), [ServerDown], "one process has died");
    }
}
