//! Tests of self-healing. Servers are lost permanently, drained, added and moved to other failure
//! domains, and the cluster returns to full redundancy automatically.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, OKAPIFS, status_of, success, text};
use crate::common::files::{Random, assert_same, make_tree};
use crate::common::runner::{long, tests};
use crate::common::wait_for;
use serde_json::Value;

/// How long healing may take on a machine that is busy with other things. A server counts as gone after 15 s.
const HEALED: Duration = Duration::from_secs(300);

tests![
    two_of_six_are_lost_while_files_are_copied,
    one_of_three_is_lost,
    one_of_a_rack_is_lost,
    a_server_is_emptied_and_removed,
    a_new_server_gets_its_share,
    data_follow_a_server_s_weight,
    no_domain_has_two_shards_whatever_is_changed
];

fn two_of_six_are_lost_while_files_are_copied() {
    let cluster = Cluster::supervised(6, 4, 2);
    // A stripe that was written between the two deaths lacks one shard, and could lose another: that may wait.
    cluster.configure_monitor("monitor-1", "rebuild_after_s", "20");
    lose_and_heal(&cluster, &["server-2", "server-5"], 6);
}

fn one_of_three_is_lost() {
    let cluster = Cluster::supervised(3, 2, 1);
    lose_and_heal(&cluster, &["server-3"], 3);
}

/// 3+1 over four racks, one of which has two servers.
fn one_of_a_rack_is_lost() {
    let cluster = Cluster::supervised(5, 3, 1);
    for (name, rack) in [("server-1", "rack-1"), ("server-2", "rack-1")] {
        cluster.configure_server(name, "domain", &format!("\"{rack}\""));
        cluster.wait_server_domain(name, rack);
    }
    lose_and_heal(&cluster, &["server-1"], 5);
    assert_eq!(crowded(&cluster), BTreeSet::new());
}

/// Servers are lost in the middle of `cp -a`, disks and all, and as many new ones are added.
fn lose_and_heal(cluster: &Cluster, lost: &[&str], servers: usize) {
    let source = cluster.scratch().join("source");
    make_tree(&source, if long() { 3000 } else { 200 }, if long() { 300 } else { 20 }, 7);
    let (before, during) = (cluster.mnt().join("before"), cluster.mnt().join("during"));
    success(Command::new("cp").arg("-a").arg(&source).arg(&before));
    cluster.sync();
    let mut copying = Command::new("cp").arg("-a").arg(&source).arg(&during).spawn().expect("cp");
    wait_for("it copies", HEALED, || during.exists().then_some(()));
    cluster.destroy_servers(lost);
    let since = Instant::now();
    let added = Command::new(OKAPIFS)
        .arg("up")
        .arg(cluster.root())
        .args(["--detach", "--servers", &servers.to_string()])
        .output()
        .expect("it can be run");
    assert!(added.status.success(), "{}", text(&added));
    assert!(copying.wait().expect("it ends").success(), "the copy failed");
    cluster.sync();
    wait_for("they are missed", HEALED, || (down(cluster) == lost.len()).then_some(()));
    cluster.wait_redundant(HEALED);
    println!("whole again {:.0} s after the loss", since.elapsed().as_secs_f32());
    assert_same(&source, &before);
    assert_same(&source, &during);
    for name in lost {
        let removed = cluster.okapifs(&["server", "remove", name]);
        assert!(removed.status.success(), "{}", text(&removed));
    }
    cluster.wait_redundant(HEALED);
    cluster.assert_clean();
}

fn down(cluster: &Cluster) -> usize {
    let status = cluster.status();
    let servers = status["servers"].as_array().expect("a list").iter();
    servers.filter(|server| server["state"] == "down").count()
}

fn a_server_is_emptied_and_removed() {
    let cluster = Cluster::supervised(4, 2, 1);
    let source = cluster.scratch().join("source");
    make_tree(&source, 200, 20, 8);
    let copied = cluster.mnt().join("copy");
    success(Command::new("cp").arg("-a").arg(&source).arg(&copied));
    cluster.sync();

    let early = cluster.okapifs(&["server", "remove", "server-4"]);
    assert!(!early.status.success() && text(&early).contains("okapifs server drain server-4"));
    let safe = cluster.okapifs(&["safe-to-stop", "server-4"]);
    assert!(safe.status.success() && text(&safe).starts_with("yes"), "{}", text(&safe));
    let two = cluster.okapifs(&["safe-to-stop", "server-3", "server-4"]);
    assert!(!two.status.success() && text(&two).contains("/copy/"), "{}", text(&two));

    let root = cluster.root().display().to_string();
    let disk = cluster.scratch().join("disk");
    fs::create_dir(&disk).expect("made");
    let disk = disk.display().to_string();
    cluster.have_done(&["server", "add", &root, "--disk", &disk]);
    cluster.wait_server("server-5", true);
    cluster.have_done(&["server", "drain", "server-4"]);
    wait_for("it is empty", HEALED, || {
        let status = cluster.status();
        (server(&status, "server-4")["shards_left"] == 0).then_some(())
    });
    cluster.have_done(&["server", "remove", "server-4"]);
    wait_for("its process is let be", HEALED, || {
        (cluster.unit("server-4")["state"] == "removed").then_some(())
    });
    cluster.wait_redundant(HEALED);
    assert_eq!(cluster.status()["servers"].as_array().expect("a list").len(), 4);
    assert_same(&source, &copied);
    cluster.assert_clean();
}

/// Servers that can hold so much each.
const SMALL: u64 = 256 << 20;

/// Four small servers, somewhat full, and what was copied there.
fn small_cluster() -> (Cluster, PathBuf) {
    let cluster = Cluster::supervised(4, 2, 1);
    for number in 1..=4 {
        make_small(&cluster, &format!("server-{number}"));
    }
    let source = cluster.scratch().join("source");
    make_tree(&source, 100, 200, 10);
    success(Command::new("cp").arg("-a").arg(&source).arg(cluster.mnt().join("copy")));
    cluster.sync();
    (cluster, source)
}

fn a_new_server_gets_its_share() {
    let (cluster, source) = small_cluster();
    let before = levels(&cluster);
    add_server(&cluster, 5);
    make_small(&cluster, "server-5");
    wait_for("they are even", HEALED, || {
        let status = status_of(&cluster.root())?;
        let levels = levels_in(&status);
        let spread = levels.values().max()? - levels.values().min()?;
        (spread < 8 && status["balance"].is_null()).then_some(())
    });
    println!("in per cent: {before:?} became {:?}", levels(&cluster));
    wait_for("that is told", HEALED, || {
        let events = cluster.events();
        (events.contains("rebalancing ") && events.contains("rebalanced ")).then_some(())
    });
    cluster.wait_redundant(HEALED);
    assert_eq!(crowded(&cluster), BTreeSet::new());
    assert_same(&source, &cluster.mnt().join("copy"));
    cluster.assert_clean();
}

fn data_follow_a_server_s_weight() {
    let (cluster, source) = small_cluster();
    let before = levels(&cluster);
    cluster.have_done(&["server", "weight", "server-1", "40"]);
    wait_for("it has less than half of what others have", HEALED, || {
        let status = status_of(&cluster.root())?;
        let mut levels = levels_in(&status);
        let lighter = levels.remove("server-1")?;
        (2 * lighter < *levels.values().min()? && status["balance"].is_null()).then_some(())
    });
    println!("in per cent: {before:?} became {:?}", levels(&cluster));
    cluster.have_done(&["server", "weight", "server-1", "0"]);
    let used = || server(&cluster.status(), "server-1")["used_bytes"].as_u64();
    // Mounts hear of it within seconds, and place as before until then.
    let mut files = (1..).map(|number| cluster.mnt().join(format!("more-{number}")));
    wait_for("it gets nothing new", HEALED, || {
        let before = used();
        fs::write(files.next()?, Random::new(11).bytes(16 << 20)).expect("written");
        cluster.sync();
        (used() <= before).then_some(())
    });
    assert_same(&source, &cluster.mnt().join("copy"));
    cluster.assert_clean();
}

fn make_small(cluster: &Cluster, name: &str) {
    cluster.configure_server(name, "capacity_bytes", &SMALL.to_string());
    wait_for("it is small", HEALED, || {
        let status = status_of(&cluster.root())?;
        let server = server(&status, name);
        (server["capacity_bytes"] == SMALL && server["state"] == "up").then_some(())
    });
}

fn add_server(cluster: &Cluster, number: usize) {
    let root = cluster.root().display().to_string();
    cluster.have_done(&["up", &root, "--detach", "--servers", &number.to_string()]);
    cluster.wait_server(&format!("server-{number}"), true);
}

/// How full each server is, in per cent.
fn levels(cluster: &Cluster) -> BTreeMap<String, u64> {
    levels_in(&cluster.status())
}

fn levels_in(status: &Value) -> BTreeMap<String, u64> {
    let servers = status["servers"].as_array().expect("a list").iter();
    let level = |server: &Value| {
        let number = |key: &str| server[key].as_u64().expect("a number");
        let name = server["name"].as_str().expect("a name").to_owned();
        (name, 100 * number("used_bytes") / number("capacity_bytes"))
    };
    servers.map(level).collect()
}

/// Servers change their failure domains, are emptied, and take data again, at random; whatever it was, in the end no stripe
/// has two shards in one domain.
fn no_domain_has_two_shards_whatever_is_changed() {
    let cluster = Cluster::supervised(6, 2, 1);
    let source = cluster.scratch().join("source");
    make_tree(&source, 100, 20, 9);
    success(Command::new("cp").arg("-a").arg(&source).arg(cluster.mnt().join("copy")));
    cluster.sync();
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let mut random = Random::new(seed);
    for change in 0..if long() { 100 } else { 4 } {
        let name = format!("server-{}", 1 + random.below(6));
        match random.below(3) {
            0 => {
                let drained = cluster.okapifs(&["server", "drain", &name]);
                let is_needed = text(&drained).contains("must keep accepting new data");
                assert!(drained.status.success() || is_needed, "{}", text(&drained));
            }
            1 => cluster.have_done(&["server", "drain", &name, "--undo"]),
            // Four racks, so that a stripe has its three whoever of them moves.
            _ => {
                let rack = format!("\"rack-{}\"", random.below(4));
                cluster.configure_server(&name, "domain", &rack);
                // To its agent, who ends so often fails: somebody has to say that all is well.
                cluster.up();
                cluster.wait_server_domain(&name, rack.trim_matches('"'));
            }
        }
        println!("change {change}: {name}");
    }
    for number in 1..=6 {
        cluster.have_done(&["server", "drain", &format!("server-{number}"), "--undo"]);
        // At least four domains in the end: else there would be stripes without a place.
        if number <= 4 {
            let (name, rack) = (format!("server-{number}"), format!("rack-{number}"));
            cluster.configure_server(&name, "domain", &format!("\"{rack}\""));
            cluster.wait_server_domain(&name, &rack);
        }
    }
    cluster.wait_redundant(HEALED);
    wait_for("no domain has two shards of a stripe", HEALED, || {
        crowded(&cluster).is_empty().then_some(())
    });
    assert_same(&source, &cluster.mnt().join("copy"));
    cluster.assert_clean();
}

/// Stripes with two shards in one domain, as `where` tells it of every file.
fn crowded(cluster: &Cluster) -> BTreeSet<String> {
    let status = cluster.status();
    let servers = status["servers"].as_array().expect("a list").iter();
    let domains: BTreeMap<String, String> =
        servers.map(|server| (server["id"].to_string(), server["domain"].to_string())).collect();
    let find = Command::new("find").arg(cluster.mnt()).args(["-name", "*.dat"]).output();
    let files = String::from_utf8(find.expect("find").stdout).expect("text");
    let told = cluster.okapifs(&[&["where"], &files.lines().collect::<Vec<_>>()[..]].concat());
    let told = text(&told);
    let (mut stripe, mut taken, mut crowded) = (String::new(), BTreeSet::new(), BTreeSet::new());
    for line in told.lines().map(str::trim) {
        if let Some(next) = line.strip_prefix("stripe ") {
            (stripe, taken) = (next.to_owned(), BTreeSet::new());
        } else if let Some((_, server)) = line.split_once("server ") {
            let id = server.split(' ').next().expect("an id");
            if !taken.insert(domains[id].clone()) {
                crowded.insert(stripe.clone());
            }
        }
    }
    assert!(!taken.is_empty(), "{told}");
    crowded
}

fn server<'a>(status: &'a Value, name: &str) -> &'a Value {
    let mut servers = status["servers"].as_array().expect("a list").iter();
    servers.find(|server| server["name"] == name).expect("it is there")
}
