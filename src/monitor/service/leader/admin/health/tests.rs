//! One thing that is wrong, and two: a row of a table each.

use super::*;
use crate::types::{
    DiskRoom, MonitorId, MonitorRole, Program, ServerId, VolumeId, VolumePolicy, Width,
};
use crate::wire::servers::Scrubbed;

fn server(name: &str) -> Server {
    let status = ServerStatus {
        id: ServerId(1),
        name: name.to_owned(),
        address: "127.0.0.1:1".to_owned(),
        domain: name.to_owned(),
        state: ServerState::Up,
        duty: ServerDuty::Serve,
        weight: Weight::default(),
        class: None,
        shards_left: None,
        pid: None,
        program: Program::this(),
        dir: format!("/{name}"),
        used_bytes: 10 << 30,
        capacity_bytes: 100 << 30,
        trouble: None,
        deletes: true,
        scrub: Scrubbed::default(),
    };
    Server {
        status,
        node: format!("node-{name}"),
        absence: None,
        is_presumed: false,
        is_away: false,
    }
}

fn monitor(name: &str, node: &str) -> Monitor {
    let status = MonitorStatus {
        id: MonitorId(1),
        name: format!("monitor-{name}"),
        pid: None,
        program: Program::this(),
        address: "127.0.0.1:1".to_owned(),
        role: MonitorRole::Follower,
        state: ServerState::Up,
        applied: 1,
        lag: 0,
        room: DiskRoom::Enough,
    };
    Monitor { status, node: format!("node-{node}") }
}

fn volume(path: &str, data: u8, parity: u8) -> Volume {
    let policy = VolumePolicy::of_width(Width { data, parity });
    let entry = VolumeEntry::new(VolumeId::ROOT, &policy);
    Volume { path: path.to_owned(), entry, is_full: false }
}

/// Three machines, each with a server and a monitor, and nothing is wrong.
fn well() -> Snapshot {
    Snapshot {
        servers: ["a", "b", "c"].map(server).into(),
        monitors: ["a", "b", "c"].map(|name| monitor(name, name)).into(),
        volumes: vec![volume("/", 2, 1)],
        stripes: StripesStatus { total: 9, ..StripesStatus::default() },
        ..Snapshot::default()
    }
}

/// What is wrong, how bad that is, and how the sentences about it begin, all of them.
type Case = (&'static str, fn(&mut Snapshot), Health, &'static [&'static str]);

const CASES: &[Case] = &[
    ("nothing", |_| {}, Health::Ok, &[]),
    (
        "a server is down",
        |now| now.servers[0].status.state = ServerState::Down,
        Health::Warn,
        &["server a is down: start it again (its directory is /a)"],
    ),
    (
        "its directory is gone",
        |now| {
            now.servers[0].status.state = ServerState::Down;
            now.servers[0].absence = Some(Absence::Lost);
            now.servers[0].status.shards_left = Some(7);
        },
        Health::Warn,
        &["server a is lost, for its directory /a is gone: what it had is made anew"],
    ),
    (
        "and all is rebuilt",
        |now| {
            now.servers[0].status.state = ServerState::Down;
            now.servers[0].absence = Some(Absence::Lost);
            now.servers[0].status.shards_left = Some(0);
        },
        Health::Warn,
        &[
            "server a is lost, for its directory /a is gone; all that it had is elsewhere: remove it",
        ],
    ),
    (
        "its disk is not mounted",
        |now| {
            now.servers[0].status.state = ServerState::Down;
            now.servers[0].absence = Some(Absence::DiskAway("/mnt/1".to_owned()));
        },
        Health::Warn,
        &["server a is down: its disk is not there; mount it (/mnt/1)"],
    ),
    (
        "one is down, and another that is in maintenance is needed now",
        |now| {
            now.servers[0].status.state = ServerState::Down;
            now.servers[1].status.duty = ServerDuty::Maintenance;
            now.stripes.at_risk = 9;
            now.stripes.missing_shards = 9;
            now.unreadable_in_maintenance = 9;
        },
        Health::Error,
        &[
            "writes to the volume / wait: it needs 2 copies, but only 1 failure domain is up",
            "9 of 9 stripes are at risk",
            "b must not be stopped, though in maintenance",
            "server a is down",
            "server b is in maintenance",
        ],
    ),
    (
        "a disk takes no writes",
        |now| now.servers[0].status.trouble = Some("Read-only file system".to_owned()),
        Health::Warn,
        &["server a cannot write to its disk (/a): Read-only file system"],
    ),
    (
        "two do not",
        |now| {
            for server in &mut now.servers[..2] {
                server.status.trouble = Some("Read-only file system".to_owned());
            }
        },
        Health::Error,
        &[
            "writes to the volume / wait: it needs 2 copies, but only 1 failure domain is up",
            "server a cannot",
            "server b cannot",
        ],
    ),
    (
        "two servers are full, or nearly",
        |now| {
            now.servers[0].status.used_bytes = 86 << 30;
            now.servers[1].status.used_bytes = 95 << 30;
        },
        Health::Warn,
        &["server a is nearly full: ", "server b is full: "],
    ),
    (
        "a disk keeps failing",
        |now| {
            let scrub = &mut now.servers[1].status.scrub;
            (scrub.damaged_lately, scrub.damaged_days) = (4, 3);
            now.servers[0].status.scrub.damaged_lately = 900;
        },
        Health::Warn,
        &["the disk of server b (/b) keeps failing: 4 shards"],
    ),
    (
        "all servers are of one rack but one, which is drained",
        |now| {
            now.servers[1].status.domain = "a".to_owned();
            now.servers[2].status.duty = ServerDuty::Drain;
            now.servers[2].status.shards_left = Some(3);
        },
        Health::Error,
        &["writes to the volume / wait: it needs 2 copies, but only 1 failure domain is up"],
    ),
    (
        "a volume asks for more than its class has",
        |now| {
            let class = "ssd".parse().unwrap();
            for server in &mut now.servers[..2] {
                server.status.class = Some("ssd".to_owned());
            }
            for (path, parity) in [("/fast", 1), ("/safe", 2), ("/safer", 2)] {
                let mut volume = volume(path, 1, parity);
                volume.entry.class = class;
                now.volumes.push(volume);
            }
        },
        Health::Error,
        &[
            "only 2 of 2 failure domains of class ssd are up: new data in /safe and /safer cannot survive the loss of 2 of them",
        ],
    ),
    (
        "there is no server",
        |now| now.servers.clear(),
        Health::Error,
        &["writes to the volume / wait: it needs 2 copies, but no failure domain is up"],
    ),
    (
        "its servers are full",
        |now| now.volumes[0].is_full = true,
        Health::Error,
        &["the servers are full: new data is refused"],
    ),
    (
        "the leader is new",
        |now| now.servers[2].is_presumed = true,
        Health::Warn,
        &["the monitors have a new leader, and c has yet to report"],
    ),
    (
        "an agent is dead",
        |now| now.without_agent = ["node-b".to_owned()].into(),
        Health::Warn,
        &["the agent of b and monitor-b does not answer"],
    ),
    (
        "a machine is off, agent and all",
        |now| {
            now.without_agent = ["node-b".to_owned()].into();
            now.servers[1].status.state = ServerState::Down;
            now.monitors[1].status.state = ServerState::Down;
        },
        Health::Warn,
        &[
            "server b is down",
            "no other monitor may fail: of 3 that vote, 2 must answer",
            "monitor monitor-b does not answer",
        ],
    ),
    (
        "one of two machines has the only vote",
        |now| {
            now.servers.truncate(2);
            now.monitors.truncate(2);
            now.monitors[1].status.role = MonitorRole::Learner;
        },
        Health::Warn,
        &[
            "only one monitor has a vote: nothing works while it is away, and if its disk is lost, so is the cluster; have a third machine",
        ],
    ),
    (
        "two of three votes are on one machine",
        |now| now.monitors[1].node = now.monitors[0].node.clone(),
        Health::Warn,
        &["monitor-a and monitor-b are on one machine"],
    ),
    (
        "everything is on one machine, as `okapifs up` has it",
        |now| {
            now.servers.iter_mut().for_each(|server| server.node.clear());
            now.monitors.truncate(1);
            now.monitors[0].node.clear();
        },
        Health::Ok,
        &[],
    ),
];

#[test]
fn what_is_wrong_is_said_all_of_it_and_the_worst_first() {
    for (what, happens, health, expected) in CASES {
        let mut now = well();
        happens(&mut now);
        let (worst, reasons) = judge(&now);
        let are_said = reasons.iter().zip(*expected).all(|(said, begins)| said.starts_with(begins));
        assert!(
            worst == *health && reasons.len() == expected.len() && are_said,
            "{what}: {worst:?} {reasons:#?}"
        );
    }
}

#[test]
fn a_machine_is_needed_when_it_has_the_majority_of_the_monitors() {
    let beside = |now: &Snapshot, names: &[&str]| {
        needed_beside(now, &names.iter().map(|name| (*name).to_owned()).collect::<Vec<String>>())
    };
    let mut now = well();
    assert_eq!(beside(&now, &["a"]), [""; 0]);
    assert_eq!(beside(&now, &["a", "b"]), ["monitor-a", "monitor-b"]);
    now.monitors[2].status.state = ServerState::Down;
    assert_eq!(beside(&now, &["a"]), ["monitor-a"], "another is away already");
    assert_eq!(to_spare(&now.monitors), 0);
    now.monitors.truncate(1);
    assert_eq!(beside(&now, &["b"]), [""; 0]);
    assert_eq!(beside(&now, &["a"]), ["monitor-a"]);
}
