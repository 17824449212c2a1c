//! Resolves each kind of label for each destructive command.

use super::*;
use okapifs_protocol::types::ServerId;
use okapifs_protocol::wire::machines::samples::{self, cluster};
use okapifs_protocol::wire::registry::{Entry, Registry};

/// Machine `at` joins as `id`, with a server and a monitor.
fn join(fleet: &mut Fleet, at: u8, id: &str) {
    let name = |role| format!("{role}-{}", if id == "admin" { "1" } else { id });
    let members = [name("server"), name("monitor")];
    fleet.status.servers.push(samples::server(&members[0], at));
    fleet.status.monitors.push(samples::monitor(&members[1], at));
    fleet.registry.described.insert(ServerId(at.into()), Some(id.to_owned()));
    let entry = fleet.registry.machines.entry(id.to_owned()).or_default();
    (entry.is_node, entry.facts.members) = (true, members.into());
    entry.facts.host_name = Some(format!("host{at}"));
}

fn three_machines() -> Fleet {
    let mut fleet = Fleet {
        notes: Vec::new(),
        status: cluster(0),
        reason_keys: BTreeSet::new(),
        registry: Registry::default(),
        own_id: "host2".to_owned(),
    };
    (1..).zip(["admin", "host2", "host3"]).for_each(|(at, id)| join(&mut fleet, at, id));
    fleet
}

fn entry<'a>(fleet: &'a mut Fleet, id: &str) -> &'a mut Entry {
    fleet.registry.machines.get_mut(id).unwrap()
}

fn rename(fleet: &mut Fleet, id: &str, name: &str) {
    entry(fleet, id).facts.host_name = Some(name.to_owned());
}

fn readdress(fleet: &mut Fleet, machine: usize, at: u8) {
    fleet.status.servers[machine - 1].address = format!("192.0.2.{at}:7002");
    fleet.status.monitors[machine - 1].address = format!("192.0.2.{at}:7001");
}

fn kill(fleet: &mut Fleet, machine: usize) {
    fleet.status.servers[machine - 1].state = ServerState::Down;
    fleet.status.monitors[machine - 1].state = ServerState::Down;
}

/// A fourth machine has the host name and the address of the third.
fn clone_third(fleet: &mut Fleet) {
    join(fleet, 4, "host3-2");
    rename(fleet, "host3-2", "host3");
    readdress(fleet, 4, 3);
}

fn replace_third(fleet: &mut Fleet) {
    kill(fleet, 3);
    clone_third(fleet);
}

fn remove_third(fleet: &mut Fleet) {
    replace_third(fleet);
    fleet.status.servers.remove(2);
    fleet.status.monitors.remove(2);
    let old = entry(fleet, "host3");
    (old.is_revoked, old.is_node) = (true, false);
    old.facts.former_labels = ["192.0.2.3".to_owned()].into();
}

fn remove_third_without_labels(fleet: &mut Fleet) {
    remove_third(fleet);
    *entry(fleet, "host3") = Entry { is_node: true, is_revoked: true, ..Entry::default() };
}

fn replace_first(fleet: &mut Fleet) {
    kill(fleet, 1);
    join(fleet, 4, "host1");
}

fn swap(fleet: &mut Fleet) {
    for (machine, other) in [(2, 3), (3, 2)] {
        rename(fleet, &format!("host{machine}"), &format!("host{other}"));
        readdress(fleet, machine, other);
    }
}

/// Returns the machines that `machine remove`, the same with `--stolen`, `server drain`,
/// `server remove`, `monitor remove` or `replace`, and `client revoke` would harm.
fn victims(fleet: &Fleet, typed: &str) -> [Option<String>; 6] {
    let owner = |member: &str| member.split_once('-').unwrap().1.to_owned();
    let whole = |is_stolen| {
        let Target(machine) = target(fleet, typed, is_stolen).ok()?;
        let monitors = machine.monitors.iter().map(|one| &one.name);
        let members = machine.disks().map(|one| &one.name).chain(monitors);
        let owners = BTreeSet::from_iter(members.map(|name| owner(name)));
        Some(String::from_iter(owners)).filter(|owners| !owners.is_empty())
    };
    let servers = |intent| Some(owner(&to_change(fleet, typed, intent).ok()?.get().concat()));
    let monitor = monitor(fleet, typed).ok().map(|chosen| owner(&chosen.get().name));
    let client = client_to_revoke(fleet, typed).ok().map(|it| it.get().id.replace("admin", "1"));
    [whole(false), whole(true), servers(Intent::Drain), servers(Intent::Remove), monitor, client]
}

/// An event, a label, the intended machine, and a `y` for each command that accepts the label.
type Case = (fn(&mut Fleet), &'static str, &'static str, &'static str);

const CASES: &[Case] = &[
    (|_| {}, "host3", "host3", "yyyyyy"),
    (|_| {}, "192.0.2.1", "1", "yyyyyy"),
    (|_| {}, "id:host1", "", "------"),
    (|fleet| rename(fleet, "host3", "attic"), "attic", "host3", "yyyyyy"),
    (|fleet| readdress(fleet, 3, 9), "192.0.2.9", "host3", "yyyyyy"),
    (|fleet| readdress(fleet, 3, 9), "192.0.2.3", "", "------"),
    (swap, "192.0.2.3", "host2", "yyyyyy"),
    (swap, "host3", "host3", "-----y"),
    (clone_third, "host3", "host3", "-----y"),
    (clone_third, "192.0.2.3", "", "------"),
    (replace_third, "host3", "host3", "y-yyyy"),
    (replace_third, "192.0.2.3", "host3", "y-yyyy"),
    (replace_third, "id:host3", "host3", "yyyyyy"),
    (replace_third, "id:host3-2", "host3-2", "yyyyyy"),
    (remove_third, "host3", "host3", "------"),
    (remove_third, "192.0.2.3", "", "------"),
    (remove_third_without_labels, "192.0.2.3", "", "------"),
    (replace_first, "host1", "1", "y-yyy-"),
];

#[test]
fn no_label_selects_another_machine() {
    for (number, (happens, typed, meant, accepted)) in CASES.iter().enumerate() {
        let mut fleet = three_machines();
        happens(&mut fleet);
        let expected =
            Vec::from_iter(accepted.chars().map(|c| (c == 'y').then(|| meant.to_string())));
        assert_eq!(victims(&fleet, typed)[..], expected, "case {number}: {typed}");
    }
}

#[test]
fn a_machine_stands_for_its_servers_and_a_rack_for_its_machines() {
    let mut fleet = three_machines();
    fleet.status.servers.push(samples::server("server-2", 1));
    let changed =
        |fleet: &Fleet, typed, intent| to_change(fleet, typed, intent).unwrap().get().join(" ");
    assert_eq!(changed(&fleet, "host1", Intent::Remove), "server-1 server-2");
    fleet.status.servers[3].state = ServerState::Down;
    assert_eq!(changed(&fleet, "host1", Intent::Drain), "server-1 server-2");
    assert_eq!(changed(&fleet, "host1", Intent::Remove), "server-2");
    fleet.status.servers[1..3].iter_mut().for_each(|one| one.domain = "rack".to_owned());
    assert_eq!(changed(&fleet, "rack", Intent::Drain), "server-host2 server-host3");
    kill(&mut fleet, 3);
    assert_eq!(changed(&fleet, "rack", Intent::Drain), "server-host2 server-host3");
}

#[test]
fn a_member_whose_machine_is_a_guess_is_removed_only_by_its_name() {
    let mut fleet = three_machines();
    clone_third(&mut fleet);
    let lent = samples::server("lent-host3-2", 8);
    fleet.status.servers.push(ServerStatus { class: Some("lent".to_owned()), ..lent });
    to_change(&fleet, "id:host3-2", Intent::Remove).expect_err("it may be the second of host3");
    to_change(&fleet, "lent-host3-2", Intent::Remove).expect("its own name");
}

#[test]
fn a_laptop_that_is_switched_off_still_has_its_host_name() {
    for is_revoked in [false, true] {
        let mut fleet = three_machines();
        fleet.registry.machines.insert("pc".to_owned(), Entry { is_revoked, ..Entry::default() });
        target(&fleet, "pc", true).expect("there is only one");
        fleet.registry.machines.insert("pc-2".to_owned(), Entry::default());
        assert!(target(&fleet, "pc", true).is_err() && target(&fleet, "pc", false).is_err());
    }
}

#[test]
fn a_new_monitor_does_not_crowd_a_machine() {
    let (mut fleet, old) = (three_machines(), Some("monitor-1"));
    assert!(crowding(&fleet, None, old).is_some_and(|why| why.contains("Add a machine")));
    assert_eq!(crowding(&fleet, None, None), None, "five monitors on three machines");
    assert_eq!(crowding(&fleet, None, Some("monitor-host2")), None);
    assert_eq!(crowding(&fleet, Some("192.0.2.9:7001"), old), None, "it is for another host");
    join(&mut fleet, 4, "host4");
    fleet.status.monitors.pop();
    assert!(crowding(&fleet, None, None).is_some_and(|why| why.ends_with("on host4")));
    readdress(&mut fleet, 1, 4);
    fleet.own_id = "host4".to_owned();
    assert_eq!(crowding(&fleet, None, None), None, "another machine has had its address");
}

#[test]
fn the_name_of_a_reinstalled_machine_never_selects_its_old_client() {
    let mut fleet = three_machines();
    replace_third(&mut fleet);
    client(&fleet, "host3").expect_err("both clients are valid");
    assert_eq!(client(&fleet, "id:host3").unwrap(), "host3");
    entry(&mut fleet, "host3").is_revoked = true;
    assert_eq!(client(&fleet, "host3").unwrap(), "host3-2");
}
