//! Table-driven tests of the health report, for single problems and for pairs of problems.

use super::*;
use okapifs_protocol::types::{DiskRoom, MonitorRole, VolumeId, VolumePolicy, Width};
use okapifs_protocol::wire::machines::samples;
use okapifs_protocol::wire::scan::{ScanProgress, ScanStage};
use okapifs_protocol::wire::servers::{Description, Drive};

/// Machine `a` is number 1, and so on.
fn number(machine: &str) -> u8 {
    machine.as_bytes()[0] - b'a' + 1
}

fn server(name: &str) -> Server {
    Server {
        status: samples::server(name, number(name)),
        absence: None,
        doubt: None,
        runs_without_disk: false,
        is_stop_announced: false,
        failing_paths: BTreeMap::new(),
        other_time: None,
        disk: disk_label("/a", None, None),
        is_presumed: false,
        is_away: false,
        spares: false,
        is_revoked: false,
    }
}

fn monitor(name: &str, node: &str) -> MonitorStatus {
    samples::monitor(&format!("monitor-{name}"), number(node))
}

fn start_scan(server: &mut Server) {
    let scan = ScanProgress { stage: ScanStage::Heads, done: 1, total: 9, seconds_left: None };
    server.status.trouble = Some(scan.to_trouble());
}

fn switch_off_b(now: &mut Snapshot) {
    now.servers[1].status.state = ServerState::Down;
    now.monitors[1].state = ServerState::Down;
}

fn lose_a(now: &mut Snapshot, shards_left: u64) {
    now.servers[0].status.state = ServerState::Down;
    now.servers[0].absence = Some(Absence::Lost);
    now.servers[0].status.shards_left = Some(shards_left);
}

fn add_lent_volume(now: &mut Snapshot, lenders: &[&str]) {
    for mut lender in lenders.iter().copied().map(server) {
        lender.status.class = StorageClass::LENT.name();
        now.servers.push(lender);
    }
    let mut scratch = volume("/scratch", 4, 4);
    (scratch.entry.class, scratch.is_full) = (StorageClass::LENT, lenders.is_empty());
    now.volumes.push(scratch);
}

fn volume(path: &str, data: u8, parity: u8) -> Volume {
    let policy = VolumePolicy::of_width(Width { data, parity });
    let entry = VolumeEntry::new(VolumeId::ROOT, &policy);
    Volume { path: path.to_owned(), entry, is_full: false, awaited: Vec::new() }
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

/// A problem's name, the change that causes it, its severity, and the start of every expected
/// reason.
type Case = (&'static str, fn(&mut Snapshot), Health, &'static [&'static str]);

const CASES: &[Case] = &[
    ("nothing", |_| {}, Health::Ok, &[]),
    (
        "a server is down",
        |now| now.servers[0].status.state = ServerState::Down,
        Health::Warn,
        &[
            "server a is down: check its log, and whether its disk is full, frozen or unplugged; start the process if it has exited (its directory is /a on machine host1)",
        ],
    ),
    (
        "its disk is failing",
        |now| now.servers[0].doubt = Some(Doubt::FailingDisk),
        Health::Warn,
        &["the disk of server a on machine host1 (used for /a) is failing: check its cable"],
    ),
    (
        "the machine of a failing disk is switched off",
        |now| {
            now.servers[1].doubt = Some(Doubt::FailingDisk);
            switch_off_b(now);
        },
        Health::Warn,
        &[
            "machine host2 (192.0.2.2) is down",
            "the disk of server b on machine host2 (used for /a) is failing",
            "no other monitor may fail",
        ],
    ),
    (
        "the agent finds its disk dead",
        |now| {
            now.servers[0].status.state = ServerState::Down;
            now.servers[0].absence = Some(Absence::disk_failure("EIO"));
        },
        Health::Warn,
        &["the disk of server a on machine host1 (used for /a) has failed: add a new disk"],
    ),
    (
        "a monitor's disk is dead",
        |now| {
            (now.monitors[1].id, now.monitors[1].state) = (MonitorId(9), ServerState::Down);
            now.monitors_without_disk.insert(MonitorId(9));
        },
        Health::Warn,
        &["no other monitor may fail", "the disk of monitor monitor-b on machine host2 has failed"],
    ),
    (
        "a monitor reaches no server",
        |now| {
            now.monitors[0].id = MonitorId(9);
            for server in &mut now.servers[1..] {
                server.failing_paths.insert(MonitorId(9), "no answer".to_owned());
            }
        },
        Health::Warn,
        &[
            "monitor monitor-a on machine host1 reaches no server",
            "monitor-a on machine host1 cannot reach server b at 192.0.2.2",
            "monitor-a on machine host1 cannot reach server c at 192.0.2.3",
        ],
    ),
    (
        "the leader has yet to count the stripes",
        |now| (now.is_counting, now.stripes.at_risk) = (true, 9),
        Health::Warn,
        &["the leading monitor is still counting the stripes"],
    ),
    (
        "its directory is gone",
        |now| lose_a(now, 7),
        Health::Warn,
        &[
            "server a is lost, because its directory /a on machine host1 is gone: its data is rebuilt",
        ],
    ),
    (
        "and all is rebuilt",
        |now| lose_a(now, 0),
        Health::Warn,
        &[
            "server a is lost, because its directory /a on machine host1 is gone; all its data has been rebuilt: remove it",
        ],
    ),
    (
        "its disk is not mounted",
        |now| {
            now.servers[0].status.state = ServerState::Down;
            now.servers[0].absence = Some(Absence::DiskAway("/mnt/1".to_owned()));
        },
        Health::Warn,
        &["server a is down: its disk is missing; mount it on machine host1 (/mnt/1)"],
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
            "writes to the volume / wait: it needs 2 copies, but only 1 failure domain takes data",
            "9 of 9 stripes are at risk",
            "b must not be stopped, though in maintenance",
            "server a is down",
            "server b is in maintenance",
        ],
    ),
    (
        "a scan has stalled",
        |now| {
            start_scan(&mut now.servers[0]);
            now.servers[0].status.state = ServerState::Down;
        },
        Health::Warn,
        &["server a is down: its scan has stopped; check its disk"],
    ),
    (
        "shards wait for a scanning server",
        |now| {
            start_scan(&mut now.servers[0]);
            now.rebuild =
                Some(RebuildStatus { shards_without_place: 2, ..RebuildStatus::default() });
        },
        Health::Warn,
        &["2 shards cannot be rebuilt or moved: wait until", "server a is still scanning"],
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
            "writes to the volume / wait: it needs 2 copies, but only 1 failure domain takes data",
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
        &["the disk of server b (/b) keeps failing: it lost 4 shards"],
    ),
    (
        "all servers are of one rack but one, which is drained",
        |now| {
            now.servers[1].status.domain = "host1".to_owned();
            now.servers[2].status.duty = ServerDuty::Drain;
            now.servers[2].status.shards_left = Some(3);
        },
        Health::Error,
        &["writes to the volume / wait: it needs 2 copies, but only 1 failure domain takes data"],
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
            "new data in /safe and /safer has less than its 2 parity shards, because only 2 failure domains of class ssd take data; give that class",
        ],
    ),
    (
        "there is no server",
        |now| now.servers.clear(),
        Health::Error,
        &["writes to the volume / wait: it needs 2 copies, but no failure domain takes data"],
    ),
    (
        "its servers are full",
        |now| now.volumes[0].is_full = true,
        Health::Error,
        &["the servers are full: new data is refused"],
    ),
    (
        "only one of two volumes is full",
        |now| {
            now.volumes.push(Volume {
                path: "/v".to_owned(),
                is_full: true,
                ..now.volumes[0].clone()
            });
        },
        Health::Error,
        &[
            "the servers are full: new data is refused; delete files and named snapshots (okapifs snapshot list), or add a disk on each full machine (okapifs server add --disk DIR); this affects only /v",
        ],
    ),
    (
        "an absent server has the remaining space",
        |now| (now.volumes[0].is_full, now.volumes[0].awaited) = (true, vec!["c".to_owned()]),
        Health::Error,
        &["writes wait for c, because the other servers are full"],
    ),
    (
        "the leader is new",
        |now| now.servers[2].is_presumed = true,
        Health::Warn,
        &["the monitors have a new leader, and c has yet to report"],
    ),
    (
        "an agent is dead",
        |now| now.without_agent = ["192.0.2.2".to_owned()].into(),
        Health::Warn,
        &["the agent of b and monitor-b does not answer"],
    ),
    (
        "a machine is off, agent and all",
        |now| {
            now.without_agent = ["192.0.2.2".to_owned()].into();
            switch_off_b(now);
        },
        Health::Warn,
        &[
            "machine host2 (192.0.2.2) is down or cut off: no answer from b and monitor-b. Start it, or check its network and its agent. If it is gone for good, run `okapifs machine remove host2`",
            "no other monitor may fail: of the 3 that vote, 2 must answer",
        ],
    ),
    (
        "it was stolen, and its data has no other place yet",
        |now| {
            (now.servers[1].status.state, now.servers[1].is_revoked) = (ServerState::Down, true);
            now.monitors[1] = monitor("d", "d");
        },
        Health::Warn,
        &["server b was revoked"],
    ),
    (
        "it is off for maintenance",
        |now| {
            switch_off_b(now);
            now.servers[1].status.duty = ServerDuty::Maintenance;
        },
        Health::Warn,
        &["machine host2 (192.0.2.2) is down for maintenance", "no other monitor may fail"],
    ),
    (
        "a monitor is dead on a machine that runs",
        |now| now.monitors[1].state = ServerState::Down,
        Health::Warn,
        &[
            "no other monitor may fail",
            "monitor monitor-b does not answer at 192.0.2.2:7001: check its log, and whether its disk is full, frozen or unplugged; start the process if it has exited. If it is gone for good, run `okapifs monitor replace monitor-b` on host2",
        ],
    ),
    (
        "a lent volume has one lender",
        |now| add_lent_volume(now, &["d"]),
        Health::Warn,
        &[
            "writes to the volume /scratch wait: it needs 2 copies, but only 1 failure domain of class lent takes data; lend space on more computers",
        ],
    ),
    (
        "it has none",
        |now| add_lent_volume(now, &[]),
        Health::Warn,
        &["writes to the volume /scratch wait"],
    ),
    (
        "it has fewer than its parity needs",
        |now| add_lent_volume(now, &["d", "e"]),
        Health::Warn,
        &["new data in /scratch has less than its 4 parity shards"],
    ),
    (
        "one stripe lacks one shard",
        |now| {
            now.stripes = StripesStatus { total: 1, at_risk: 1, missing_shards: 1, unreadable: 0 }
        },
        Health::Warn,
        &["1 of 1 stripe is at risk: 1 shard missing"],
    ),
    (
        "one of two machines has the only vote",
        |now| {
            now.servers.truncate(2);
            now.monitors.truncate(2);
            now.monitors[1].role = MonitorRole::Learner;
        },
        Health::Warn,
        &[
            "only one monitor has a vote: nothing works while it is down, and the loss of its disk needs `okapifs recover`; add a machine",
        ],
    ),
    (
        "two of three votes are on one machine",
        |now| now.monitors[1] = monitor("b", "a"),
        Health::Warn,
        &[
            "monitor-a and monitor-b are on one machine, host1: without it the monitors have no majority, and nothing works; run `okapifs monitor replace monitor-b` on host2",
        ],
    ),
    (
        "everything is on one machine, as `okapifs up` has it",
        |now| {
            for server in &mut now.servers {
                server.status.address = "192.0.2.1:7002".to_owned();
            }
            now.monitors.truncate(1);
        },
        Health::Ok,
        &[],
    ),
];

#[test]
fn all_problems_are_reported_with_the_worst_first() {
    for (what, happens, health, expected) in CASES {
        let mut now = well();
        happens(&mut now);
        let (worst, reasons, _) = judge(&now);
        let are_said = reasons.iter().zip(*expected).all(|(said, begins)| said.starts_with(begins));
        assert!(
            worst == *health && reasons.len() == expected.len() && are_said,
            "{what}: {worst:?} {reasons:#?}"
        );
    }
}

#[test]
fn the_maintenance_of_a_draining_server_is_reported_in_every_state() {
    let check = |happens: fn(&mut Snapshot), expected: &str| {
        let (mut now, key) = (well(), reason_key(Health::Warn, SERVER_MAINTENANCE, "b"));
        now.servers[1].status.duty = ServerDuty::Drain;
        happens(&mut now);
        assert!(!judge(&now).2.contains(&key), "{expected}");
        now.servers[1].is_stop_announced = true;
        let (_, reasons, keys) = judge(&now);
        assert!(keys.contains(&key), "{keys:?}");
        assert!(reasons.iter().any(|said| said.contains(expected)), "{reasons:#?}");
    };
    let lose_disk = |now: &mut Snapshot| {
        now.servers[1].status.state = ServerState::Down;
        now.servers[1].doubt = Some(Doubt::DeadDisk);
    };
    check(|_| {}, "may be stopped for maintenance");
    check(|now| now.servers[1].status.state = ServerState::Down, "b is down, for maintenance");
    check(switch_off_b, "machine host2 (192.0.2.2) is down for maintenance");
    check(lose_disk, "has failed");
}

#[test]
fn advice_about_a_fast_server_names_the_right_kind_of_server() {
    let says = |now: &Snapshot, text: &str| judge(now).1.iter().any(|said| said.contains(text));
    let mut now = well();
    let fast = &mut now.servers[0].status;
    (fast.class, fast.used_bytes) = (StorageClass::FAST.name(), fast.capacity_bytes + 1);
    assert!(says(&now, "cannot give space back"));
    now.servers.push(server("d"));
    assert!(!says(&now, "cannot give space back"));
    now.servers[0].status.state = ServerState::Down;
    now.servers[0].absence = Some(Absence::DiskAway("/mnt/1".to_owned()));
    assert!(says(&now, "server add --fast --disk"));
}

#[test]
fn a_machine_is_needed_when_it_has_the_majority_of_the_monitors() {
    let beside = |now: &Snapshot, names: &[&str]| {
        needed_beside(now, &names.iter().map(|name| (*name).to_owned()).collect::<Vec<String>>())
    };
    let mut now = well();
    assert_eq!(beside(&now, &["a"]), [""; 0]);
    assert_eq!(beside(&now, &["a", "b"]), ["monitor-a", "monitor-b"]);
    now.monitors[2].state = ServerState::Down;
    assert_eq!(beside(&now, &["a"]), ["monitor-a"], "another is away already");
    assert_eq!(to_spare(&now), 0);
    now.monitors.truncate(1);
    assert_eq!(beside(&now, &["b"]), [""; 0]);
    assert_eq!(beside(&now, &["a"]), ["monitor-a"]);
}

#[test]
fn a_machine_is_needed_while_the_other_two_cannot_reach_each_other() {
    let mut now = well();
    (now.monitors[1].id, now.monitors[2].id) = (MonitorId(8), MonitorId(9));
    now.broken_monitor_paths.insert((MonitorId(8), MonitorId(9)), "no answer".to_owned());
    assert!(judge(&now).1[0].starts_with("monitor-b on machine host2 cannot reach monitor-c at "));
    assert_eq!(to_spare(&now), 0);
    let is_needed = |name: &str| !needed_beside(&now, &[name.to_owned()]).is_empty();
    assert_eq!(["a", "b", "c"].map(is_needed), [true, false, false]);
}

#[test]
fn a_voter_that_may_stop_or_lacks_space_is_not_counted_on() {
    let changes: [fn(&mut Snapshot); 3] = [
        |now| now.servers[2].status.duty = ServerDuty::Maintenance,
        |now| now.monitors[2].room = DiskRoom::Reserve,
        |now| now.monitors[2].room = DiskRoom::Full,
    ];
    assert_eq!(objection_to_maintenance(&well(), "a"), None);
    for change in changes {
        let mut now = well();
        change(&mut now);
        assert_eq!(needed_beside(&now, &["a".to_owned()]), ["monitor-a"]);
        assert!(objection_to_maintenance(&now, "a").is_some_and(|why| why.starts_with("host1 ")));
        assert_eq!(objection_to_maintenance(&now, "c"), None);
    }
}

#[test]
fn a_monitor_can_be_asked_about_by_its_own_name() {
    let (mut now, named) = (well(), ["monitor-a".to_owned()]);
    assert_eq!(needed_beside(&now, &named), [""; 0]);
    now.monitors[2].state = ServerState::Down;
    assert_eq!(needed_beside(&now, &named), named);
}

#[test]
fn a_machine_in_maintenance_is_warned_of_once_its_vote_is_needed() {
    let mut now = well();
    now.servers[0].status.duty = ServerDuty::Maintenance;
    now.monitors[2].state = ServerState::Down;
    assert!(judge(&now).1.iter().any(|it| it.starts_with("host1 must not be stopped: ")));
}

#[test]
fn a_machine_that_answers_with_a_wrong_time_is_not_called_down() {
    let mut now = well();
    switch_off_b(&mut now);
    now.servers[1].other_time = Some("its clock says noon".to_owned());
    let said = judge(&now).1.join("\n");
    assert!(said.contains("it runs on machine host2, but its clock says noon"), "{said}");
    assert!(!said.contains("down or cut off") && !said.contains("monitor replace"), "{said}");
}

#[test]
fn no_voter_is_removed_while_another_is_in_maintenance() {
    let mut now = well();
    assert_eq!(objection_to_removal(&now, "monitor-b"), None);
    now.servers[0].status.duty = ServerDuty::Maintenance;
    assert!(objection_to_removal(&now, "monitor-b").is_some_and(|why| why.contains("host1 --end")));
    assert_eq!(objection_to_removal(&now, "monitor-a"), None);
}

#[test]
fn a_voter_that_is_behind_is_not_counted_on() {
    let mut now = well();
    now.monitors[2].id = MonitorId(9);
    now.monitors_behind.insert(MonitorId(9));
    assert_eq!(to_spare(&now), 0);
    assert_eq!(needed_beside(&now, &["a".to_owned()]), ["monitor-a"]);
    assert_eq!(needed_beside(&now, &["c".to_owned()]), [""; 0]);
    assert!(judge(&now).1[1].starts_with("monitor monitor-c on machine host3 answers, but"));
}

#[test]
fn a_dead_disk_is_named_even_if_it_has_been_unmounted_and_nothing_else_runs_there() {
    let (mountpoint, device) = ("/mnt/1".to_owned(), "/dev/sdb".to_owned());
    let place = Description { mountpoint, device, ..Description::default() };
    let drive = Drive { model: Some("Red".to_owned()), serial: Some("W123".to_owned()) };
    for absence in [None, Some(Absence::DiskAway("/mnt/1".to_owned()))] {
        let (mut now, disk) = (well(), disk_label("/d", Some(&place), Some(&drive)));
        now.servers.push(Server {
            disk,
            doubt: Some(Doubt::DeadDisk),
            runs_without_disk: absence.is_none(),
            absence,
            ..server("d")
        });
        now.servers[3].status.state = ServerState::Down;
        let [said] = &judge(&now).1[..] else { panic!("{:?}", judge(&now)) };
        let named = "host4 (mounted at /mnt/1, device /dev/sdb, model Red, serial number W123)";
        assert!(said.contains(&format!("{named} has failed: add a new disk")), "{said}");
    }
}

#[test]
fn a_successor_is_placed_on_a_machine_without_a_vote() {
    let mut now = well();
    now.monitors[1].state = ServerState::Down;
    now.servers.extend(["d", "e"].map(server));
    now.servers[4].status.duty = ServerDuty::Drain;
    let advice = |now: &Snapshot| judge(now).1.join("\n");
    assert!(advice(&now).contains("replace monitor-b` on host2 or host4"), "{}", advice(&now));
    now.monitors.push(monitor("d", "d"));
    now.monitors[3].role = MonitorRole::Learner;
    assert!(advice(&now).contains("remove monitor-b`, and monitor-d takes"), "{}", advice(&now));
}

#[test]
fn machines_are_told_apart_despite_reused_and_second_addresses() {
    let mut now = well();
    now.monitors.truncate(1);
    now.registry = samples::registry(&[("host1", &["a", "monitor-a"]), ("host2", &["b"])]);
    now.servers[0].status.address = "198.51.100.1:7002".to_owned();
    now.servers[1].status.address = "192.0.2.1:7002".to_owned();
    assert!(judge(&now).1[0].ends_with("`okapifs monitor add` on host2 and host3"));
    assert_eq!(needed_beside(&now, &["a".to_owned()]), ["monitor-a"]);
    assert_eq!(needed_beside(&now, &["b".to_owned()]), [""; 0]);
}

#[test]
fn the_keys_change_with_a_new_problem_but_not_with_a_count() {
    let mut now = well();
    (now.stripes.at_risk, now.servers[0].status.used_bytes) = (9, 86 << 30);
    let before = judge(&now);
    now.stripes.at_risk = 1;
    assert!(judge(&now).1 != before.1 && judge(&now).2 == before.2);
    now.servers[1].status.used_bytes = 86 << 30;
    assert_eq!(judge(&now).2.difference(&before.2).count(), 1);
}
