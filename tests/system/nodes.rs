//! Tests that a multi-machine cluster forms with one command per machine, and survives the loss of
//! a machine.

use serde_json::Value;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{OKAPIFS, parse_json, success, text};
use crate::common::files::Random;
use crate::common::nodes::{Machines, SLOW};
use crate::common::runner::tests;
use crate::common::{stays, wait_for, wait_until};

tests![
    three_commands_make_a_cluster_that_survives_any_machine: Quick,
    a_lost_monitor_is_replaced_by_one_spare: Waits,
    a_node_gets_a_monitor_later,
    a_dead_machine_is_retired_and_its_namesake_kept,
    a_machine_is_removed_in_one_step,
    a_stolen_machine_is_locked_out,
    a_program_is_told_when_the_health_changes,
];

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("it is there")
}

fn three_commands_make_a_cluster_that_survives_any_machine() {
    let mut machines = Machines::new(600);
    let command = machines.init();
    let said = machines.join(&command, &[]);
    assert!(said.contains(&format!("monitor  {}:7001", machines.host(2))), "{said}");
    let up = Command::new(OKAPIFS).arg("up").arg(machines.home(2)).output();
    let up = text(&up.expect("the program can be run"));
    assert!(up.contains("okapifs agent"), "a node is not what `up` makes: {up}");
    let command = machines.token(&[]);
    let disks = ["a", "b"].map(|name| machines.scratch().join("disks").join(name));
    let [a, b] = disks.each_ref().map(|disk| disk.to_str().expect("a path in UTF-8"));
    let mut join = Command::new(OKAPIFS);
    join.args(&command).args(["--disk", a, "--dir"]).arg(machines.scratch().join("refused"));
    let missing = join.output().expect("the program can be run");
    assert!(text(&missing).contains("mount the disk"), "{}", text(&missing));
    disks.iter().for_each(|disk| fs::create_dir_all(disk).expect("made"));
    machines.join(&command, &["--disk", a, "--disk", b]);
    machines.wait_for(2, &["monitor-1", "monitor-host2", "monitor-host3"], 4);
    assert!(disks[0].join("server-host3/shards").exists(), "its data are on the disk");
    assert!(disks[1].join("server-host3-2/shards").exists(), "its data are on the disk");
    let status = machines.status(1).expect("it answers");
    assert_eq!(status["health"], "ok", "{status}");
    // There are three now. The fourth says so, and has none.
    let command = machines.token(&[]);
    let said = machines.join(&command, &[]);
    assert!(said.contains("no monitor:") && !machines.has_monitor(4), "{said}");
    machines.wait_for(4, &["monitor-1", "monitor-host2", "monitor-host3"], 5);

    // Who joined through machine 1 finds the others without it.
    machines.wait_until_known("host4/server-host4", &[2, 3]);
    machines.kill(1);
    machines.kill(4);
    machines.start(4);
    wait_for("the rest goes on", SLOW, || {
        let status = machines.status(4)?;
        let up = status["servers"].as_array()?.iter().filter(|server| server["state"] == "up");
        let led = status["monitors"].as_array()?.iter().any(|one| one["role"] == "leader");
        (led && up.count() == 4).then_some(())
    });
    machines.start(1);
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host3"], 5);
}

fn a_lost_monitor_is_replaced_by_one_spare() {
    let mut machines = Machines::new(8);
    let command = machines.init();
    machines.join(&command, &[]);
    for more in [&[][..], &[], &[]] {
        let command = machines.token(&[]);
        machines.join(&command, more);
    }
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host3"], 5);
    assert!(!machines.has_monitor(4) && !machines.has_monitor(5));
    machines.wait_until_known("host1/server-1", &[2, 3]);
    machines.kill(1);
    let replaced = wait_for("a spare takes its place", SLOW, || {
        (4..=5).find(|number| machines.has_monitor(*number))
    });
    let name = format!("monitor-host{replaced}");
    let monitors = ["monitor-host2", "monitor-host3", name.as_str()];
    machines.wait_for(2, &monitors, 4);
    // Longer than another one would take.
    let spare = 9 - replaced;
    stays("one is enough", Duration::from_secs(12), || !machines.has_monitor(spare));
    machines.wait_for(3, &monitors, 4);

    // The lost one comes back: its server is welcome, its monitor is told that it was replaced.
    machines.start(1);
    machines.wait_for(2, &monitors, 5);
    wait_for("its monitor knows", SLOW, || {
        let log = machines.home(1).join("logs/monitor-1.log");
        read(&log).contains("monitor-1 was removed from the cluster").then_some(())
    });
    let unit = || {
        let status = machines.status(1)?;
        status["units"].as_array()?.iter().find(|unit| unit["name"] == "monitor-1").cloned()
    };
    let removed =
        wait_for("its agent lets it be", SLOW, || unit().filter(|unit| unit["state"] == "removed"));
    assert!(removed["trouble"].to_string().contains("may be removed"), "{removed}");
}

fn a_node_gets_a_monitor_later() {
    let mut machines = Machines::new(600);
    let command = machines.init();
    let said = machines.join(&command, &["--no-monitor"]);
    assert!(said.contains("no monitor:"), "{said}");
    let command = machines.token(&["--monitor", "never"]);
    machines.join(&command, &[]);
    machines.wait_for(1, &["monitor-1"], 3);
    for number in 2..=3 {
        let mut command = Command::new(OKAPIFS);
        let said = success(command.args(["monitor", "add"]).arg(machines.home(number)));
        assert!(said.contains("its agent starts it"), "{said}");
    }
    machines.wait_for(3, &["monitor-1", "monitor-host2", "monitor-host3"], 3);
    assert!(read(&machines.home(3).join("monitor-host3/monitor.toml")).contains(":7001"));

    // A second server of a machine fails with the first.
    success(Command::new(OKAPIFS).args(["server", "add"]).arg(machines.home(1)));
    let domain = |server: &str| {
        let file = read(&machines.home(1).join(server).join("server.toml"));
        file.lines().find(|line| line.starts_with("domain")).expect("it has one").to_owned()
    };
    assert_eq!(domain("server-2"), domain("server-1"));

    // A client that may not administrate adds none.
    let command = machines.token(&["--admin=no"]);
    machines.join(&command, &[]);
    let mut command = Command::new(OKAPIFS);
    let output = command.args(["monitor", "add"]).arg(machines.home(4)).output();
    let output = output.expect("the program can be run");
    assert!(!output.status.success() && text(&output).contains("does not allow this"));
}

fn a_dead_machine_is_retired_and_its_namesake_kept() {
    let mut machines = Machines::new(600);
    let command = machines.init();
    // The first machine has the host name that the fifth will join with.
    machines.kill(1);
    let rename = ["-i", "s/^domain = .*/domain = \"host5\"/"];
    success(Command::new("sed").args(rename).arg(machines.home(1).join("server-1/server.toml")));
    machines.start(1);
    machines.join(&command, &[]);
    for _ in 3..=4 {
        let command = machines.token(&[]);
        machines.join(&command, &[]);
    }
    machines.wait_for(2, &["monitor-1", "monitor-host2", "monitor-host3"], 4);
    machines.wait_until_known("host2/server-host2", &[2, 3]);
    machines.wait_until_known("host4/server-host4", &[2, 3]);
    let mut rejoin = machines.token(&["--monitor", "never"]);
    rejoin[1] = machines.host(2);

    machines.kill(1);
    let said = wait_for("status says that the machine is down", SLOW, || {
        let (_, said) = machines.run(2, &["status"]);
        (said.contains("machine host5 (") && said.contains("the cluster stops")).then_some(said)
    });
    assert!(said.contains("`okapifs machine remove "), "{said}");
    assert!(said.contains("if host2 or host3 fails") && !said.contains("any 1 of"), "{said}");
    let (is_done, said) = machines.run(2, &["monitor", "replace", "monitor-1"]);
    assert!(!is_done && said.contains("Run this command on host4"), "{said}");
    let (is_done, said) = machines.run(4, &["monitor", "replace", "host5"]);
    assert!(is_done && said.contains("monitor-1 is removed"), "{said}");

    machines.join(&rejoin, &[]);
    machines.wait_for(2, &["monitor-host2", "monitor-host3", "monitor-host4"], 4);
    machines.wait_until_said(2, "okapifs machine remove id:admin");
    let (is_done, said) = machines.run(2, &["client", "revoke", "host5"]);
    assert!(!is_done && said.contains("id:admin (silent"), "{said}");
    let (is_done, said) = machines.run(2, &["client", "revoke", "admin"]);
    assert!(is_done && said.contains("okapifs machine remove id:admin"), "{said}");
    let (is_done, said) = machines.run(2, &["server", "remove", "host5"]);
    assert!(
        is_done && said.contains("server-1 at") && said.contains("kept server-host5"),
        "{said}"
    );
    let (is_done, said) = machines.run(2, &["server", "remove", "host5"]);
    assert!(!is_done && said.contains("id:host5 (running"), "{said}");
    let (_, events) = machines.run(2, &["events"]);
    assert!(events.contains("host5: it joined") && events.contains("client-revoked"), "{events}");

    // A second monitor stays within the ports that the firewall lets through.
    let (is_done, said) = machines.run(2, &["monitor", "add", "--force"]);
    assert!(is_done, "{said}");
    let file = read(&machines.home(2).join("monitor-host2-2/monitor.toml"));
    assert!(file.contains(&format!("listen = \"{}:7004\"", machines.host(2))), "{file}");
}

/// Returns four machines, of which the first three have a monitor.
fn four_machines() -> Machines {
    let mut machines = Machines::new(600);
    machines.init();
    for _ in 2..=4 {
        let command = machines.token(&[]);
        machines.join(&command, &[]);
    }
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host3"], 4);
    machines
}

fn listed(machines: &Machines, name: &str) -> Option<Value> {
    let list = parse_json(&machines.output(1, &["machine", "list", "--json"]));
    list.as_array().expect("a list").iter().find(|machine| machine["name"] == name).cloned()
}

fn a_machine_is_removed_in_one_step() {
    let machines = four_machines();
    let (mnt, data) = (machines.mount(1), Random::new(1).bytes(40 << 20));
    fs::write(mnt.join("file"), &data).expect("written");
    success(Command::new(OKAPIFS).arg("sync").arg(&mnt));
    let host3 = wait_for("the disk is described", SLOW, || {
        listed(&machines, "host3").filter(|machine| machine["disks"][0]["device"].is_string())
    });
    assert_eq!(host3["roles"], serde_json::json!(["monitor", "storage"]), "{host3}");
    let mountpoint = host3["disks"][0]["mountpoint"].as_str().expect("text");
    assert!(machines.home(3).starts_with(mountpoint) && host3["state"] == "up", "{host3}");
    assert!(machines.have_done(1, &["machine", "list"]).contains("server-host3"));

    let refusals =
        [(3, "host3", "is this machine"), (1, "host9", "no machine host9"), (1, "host3", "--yes")];
    for (on, name, why) in refusals {
        let (is_done, said) = machines.run(on, &["machine", "remove", name]);
        assert!(!is_done && said.contains(why), "{said}");
    }
    machines.have_done(1, &["machine", "remove", "host3", "--yes"]);
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host4"], 3);
    assert_eq!(listed(&machines, "host3"), None);
    assert!(!machines.run(3, &["events"]).0, "its client is revoked");
    machines.have_done(1, &["check", "--data"]);
    assert!(fs::read(machines.mount(2).join("file")).expect("read") == data);
}

fn a_stolen_machine_is_locked_out() {
    let mut machines = four_machines();
    let (mnt, data) = (machines.mount(1), Random::new(2).bytes(8 << 20));
    let (key, secret) = (machines.scratch().join("master.key"), mnt.join("secret"));
    machines.have_done(1, &["key", "save", "--yes", &key.to_string_lossy()]);
    machines.have_done(1, &["volume", "create", &secret.to_string_lossy(), "--encrypt"]);
    fs::write(secret.join("file"), &data).expect("written");
    success(Command::new(OKAPIFS).arg("sync").arg(&mnt));
    wait_for("the machine is described", SLOW, || {
        listed(&machines, "host3").filter(|machine| machine["disks"][0]["device"].is_string())
    });

    machines.kill(3);
    let said = machines.wait_until_said(1, "machine host3 (");
    assert_eq!(said.matches("is down").count(), 1, "{said}");
    let events = wait_for("an event says so", SLOW, || {
        Some(machines.have_done(1, &["events"])).filter(|events| events.contains("machine-down"))
    });
    assert!(!events.contains("server-down") && !events.contains("monitor-down"), "{events}");
    assert_eq!(listed(&machines, "host3").expect("it is listed")["state"], "down");

    let said = machines.have_done(1, &["machine", "remove", "host3", "--stolen", "--yes"]);
    assert!(said.contains("/secret has a new key") && said.contains("remains exposed"), "{said}");
    machines.start(3);
    assert!(!machines.run(3, &["events"]).0, "its client is revoked");
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host4"], 3);
    machines.have_done(1, &["check", "--data"]);
    assert!(fs::read(machines.mount(2).join("secret/file")).expect("read") == data);
}

fn a_program_is_told_when_the_health_changes() {
    let mut machines = Machines::new(600);
    machines.init();
    for _ in 2..=3 {
        let command = machines.token(&[]);
        machines.join(&command, &[]);
    }
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host3"], 3);
    wait_for("all is well", SLOW, || machines.status(1).filter(|status| status["health"] == "ok"));
    let (program, inbox) = (machines.scratch().join("notify"), machines.scratch().join("inbox"));
    fs::write(&program, format!("#!/bin/sh\ncat >> {}\n", inbox.display())).expect("written");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("changed");
    let file = machines.home(1).join("agent/agent.toml");
    fs::write(&file, format!("notify = {program:?}\n{}", read(&file))).expect("written");
    let wait_until_told = |expected: &[&str]| {
        wait_until("the program is told", SLOW, || {
            let inbox = fs::read(&inbox).unwrap_or_default();
            let messages = serde_json::Deserializer::from_slice(&inbox).into_iter::<Value>();
            let mut told =
                Vec::from_iter(messages.flatten().map(|status| status["health"].clone()));
            // Each new reason is a message of its own.
            told.dedup();
            if told == expected { Ok(()) } else { Err(Value::from(told)) }
        });
    };

    machines.kill(2);
    wait_until_told(&["warn"]);
    machines.kill(3);
    wait_until_told(&["warn", "unknown"]);
}
