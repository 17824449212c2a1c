//! Tests of health reporting for a cluster with one or several faults.

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, parse_json, send, success, text};
use crate::common::files::Random;
use crate::common::runner::tests;
use crate::common::wait_for;

/// How long monitors may take to notice something, and servers to make a few shards anew.
const NOTICED: Duration = Duration::from_secs(60);

tests![
    of_all_that_ask_for_maintenance_one_gets_it,
    a_volume_without_parity_is_named_and_forbids_no_stop,
    a_server_without_its_directory_is_lost: Waits,
    lost_monitors_are_named_with_the_way_out: Waits,
    a_dead_agent_is_a_warning: Waits,
    df_shows_the_usable_space_of_a_disk_that_servers_share,
];

fn write_some(cluster: &Cluster) {
    let mut random = Random::new(1);
    for name in ["a", "b", "c", "d"] {
        fs::write(cluster.mnt().join(name), random.bytes(1 << 20)).expect("written");
    }
    cluster.sync();
}

fn a_volume_without_parity_is_named_and_forbids_no_stop() {
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, scratch) = (cluster.mnt(), cluster.mnt().join("scratch"));
    success(
        Command::new(OKAPIFS)
            .args(["volume", "create", "--data", "3", "--parity", "0"])
            .arg(&scratch),
    );
    fs::write(scratch.join("file"), Random::new(1).bytes(8 << 20)).expect("written");
    cluster.sync();
    for words in [&["safe-to-stop", "server-2"][..], &["server", "maintenance", "server-2"]] {
        let output = cluster.okapifs(words);
        assert!(
            output.status.success() && text(&output).contains("files in /scratch"),
            "{}",
            text(&output)
        );
    }
    let said = text(&cluster.okapifs(&["status"]));
    assert!(!said.contains("must not be stopped"), "{said}");
    let said = text(&cluster.okapifs(&["simulate-loss", "server-2"]));
    assert!(!said.starts_with("0 stripes lost"), "{said}");
    let codes =
        ["monitor-1", "srever-2"].map(|it| cluster.okapifs(&["safe-to-stop", it]).status.code());
    assert_eq!(codes, [Some(1), Some(2)]);

    success(
        Command::new(OKAPIFS).args(["volume", "set", "--parity", "2", "--recursive"]).arg(&mnt),
    );
    let volumes = parse_json(&cluster.okapifs(&["volume", "list", "--json"]));
    assert_eq!([&volumes[0]["parity"], &volumes[1]["parity"]], [2, 2]);
    let said = text(&cluster.okapifs(&["status"]));
    assert!(said.contains("stripes 2+2, stored as 1+2"), "{said}");
}

/// The exit code and the only line of `status --check`.
fn check(root: &Path) -> (Option<i32>, String) {
    let asked =
        Command::new(OKAPIFS).arg("--cluster").arg(root).args(["status", "--check"]).output();
    let Output { status, stdout, stderr } = asked.expect("the program can be run");
    let said = String::from_utf8(stdout).expect("UTF-8");
    assert!(said.lines().count() == 1 && stderr.is_empty(), "{said}{stderr:?}");
    (status.code(), said)
}

fn of_all_that_ask_for_maintenance_one_gets_it() {
    let cluster = Cluster::new(3, 2, 1);
    write_some(&cluster);
    // Writes go on with a single server: only what has been written speaks against the second one.
    let mnt = cluster.mnt().display().to_string();
    cluster.have_done(&["volume", "set", &mnt, "--min-copies", "1"]);
    wait_for("all is well", NOTICED, || (check(&cluster.root()).0 == Some(0)).then_some(()));
    // Three administrators, each on a machine of its own, have read the same manual.
    let ask = |name: &&str| {
        let mut command = Command::new(OKAPIFS);
        command.arg("--cluster").arg(cluster.root()).args(["server", "maintenance", name]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("started")
    };
    let asked: Vec<_> = ["server-1", "server-2", "server-3"].iter().map(ask).collect();
    let answers = asked.into_iter().map(|asked| asked.wait_with_output().expect("it ends"));
    let (granted, refused): (Vec<Output>, Vec<Output>) =
        answers.partition(|answer| answer.status.success());
    assert_eq!((granted.len(), refused.len()), (1, 2));
    for answer in refused {
        assert!(text(&answer).contains("could not be read"), "{}", text(&answer));
    }
    let said = text(&cluster.okapifs(&["status"]));
    assert!(said.contains("without data loss (servers in maintenance count as absent)"), "{said}");
    let said = text(&cluster.okapifs(&["safe-to-stop", "server-1", "server-2"]));
    assert!(said.starts_with("no: without server-1 and server-2, "), "{said}");
    assert!(said.contains("could not be read"), "{said}");
    let said = text(&cluster.okapifs(&["safe-to-stop", "id:admin"]));
    assert!(said.contains("where all the data is") && !said.contains("wait until"), "{said}");
    assert_eq!(check(&cluster.root()).0, Some(1));
}

fn a_server_without_its_directory_is_lost() {
    let cluster = Cluster::supervised(4, 2, 2);
    write_some(&cluster);
    let reasons = || cluster.status()["reasons"].to_string();
    let shards_left = || {
        let status = cluster.status();
        let mut servers = status["servers"].as_array()?.iter();
        servers.find(|server| server["name"] == "server-4")?["shards_left"].as_u64()
    };
    cluster.destroy_servers(&["server-4"]);
    wait_for("it is known", NOTICED, || {
        reasons().contains("server server-4 is lost, because its directory").then_some(())
    });
    assert!(!reasons().contains("start the process"), "{}", reasons());
    // With two parity shards it would be waited for for a quarter of an hour, if it could come
    // back.
    wait_for("nobody waits for it", NOTICED, shards_left);
    let said = success(Command::new(OKAPIFS).arg("up").arg(cluster.root()).arg("--detach"));
    assert!(said.contains("any 1 of 3 servers can fail without data loss"), "{said}");
    assert_eq!(check(&cluster.root()).0, Some(1));
}

fn lost_monitors_are_named_with_the_way_out() {
    let cluster = Cluster::of_monitors(3);
    cluster.wait_healthy();
    cluster.down();
    let places = |name: &str| (cluster.root().join(name), cluster.scratch().join(name));
    let addresses =
        || fs::read_to_string(cluster.root().join("client/okapifs.toml")).expect("read");
    let (before, root) = (addresses(), cluster.root().display().to_string());
    for lost in [&["monitor-2", "monitor-3"][..], &["monitor-1"]] {
        for (home, away) in lost.iter().copied().map(places) {
            fs::rename(home, away).expect("moved");
        }
        for command in [&["up", &root, "--detach"][..], &["status"]] {
            let output = cluster.okapifs(command);
            let said = text(&output);
            assert!(!output.status.success() && said.contains("`okapifs rescue`"), "{said}");
            assert!(said.contains(&format!("{root}/{}", lost[0])), "{said}");
        }
        assert_eq!(addresses(), before);
    }
    for (home, away) in ["monitor-1", "monitor-2", "monitor-3"].map(places) {
        fs::rename(away, home).expect("moved");
    }
    cluster.up();
    cluster.wait_healthy();
}

fn a_dead_agent_is_a_warning() {
    let cluster = Cluster::new(3, 2, 1);
    wait_for("all is well", NOTICED, || (check(&cluster.root()).0 == Some(0)).then_some(()));
    send(cluster.agent_pid(), libc::SIGKILL);
    wait_for("it is missed", NOTICED, || {
        let (code, said) = check(&cluster.root());
        (code == Some(1) && said.contains("the agent of server-")).then_some(())
    });
    cluster.down();
    let (code, said) = check(&cluster.root());
    assert!(code == Some(3) && said.starts_with("OKAPIFS UNKNOWN: "), "{code:?} {said}");
}

fn df_shows_the_usable_space_of_a_disk_that_servers_share() {
    let cluster = Cluster::new(3, 2, 1);
    let free = |path: &Path| {
        let said = success(Command::new("df").args(["-B1", "--output=avail"]).arg(path));
        let number = said.lines().nth(1).and_then(|line| line.trim().parse::<f64>().ok());
        number.expect("a number of bytes")
    };
    // Others fill and empty the disk meanwhile.
    wait_for("two thirds of the disk are for files", NOTICED, || {
        let part = free(&cluster.mnt()) / free(&cluster.root());
        (0.5..0.67).contains(&part).then_some(())
    });
    let volume = cluster.mnt().join("large").display().to_string();
    success(Command::new(OKAPIFS).args(["volume", "create", &volume, "--quota", "100P"]));
    let used = success(Command::new("df").args(["--output=pcent"]).arg(&volume));
    assert!(used.contains(" 0%"), "it is empty: {used}");
}
