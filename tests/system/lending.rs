//! Tests of `okapifs lend` and `okapifs suspend`, and of the lent server that runs beside a mount.
//!
//! `src/sim/scenarios/cluster/lending.rs` covers the cluster while all lenders are away.

use std::fs::{self, File};
use std::io::Write;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::common::cluster::{OKAPIFS, pids_in, send, success, text};
use crate::common::files::{assert_same, copy, files_below, make_tree};
use crate::common::hosts::Hosts;
use crate::common::runner::tests;
use crate::common::{wait_for, wait_until};

tests![a_suspended_computer_does_not_delay_other_mounts, a_computer_that_stops_lending_is_drained];

const PATIENCE: Duration = Duration::from_secs(60);
/// Less than it takes to give up a mount that has fallen silent.
const NO_EVICTION: Duration = Duration::from_secs(8);

/// A computer with a client that may not administrate.
struct Pc {
    host: usize,
    config: PathBuf,
    mount: PathBuf,
}

impl Pc {
    fn join(hosts: &mut Hosts, host: usize, options: &[&str]) -> Self {
        let name = format!("pc{host}");
        let token = admin(
            hosts,
            &[&["token", "new", "--role", "client", "--name", &name], options].concat(),
        );
        let token = token.split_whitespace().max_by_key(|word| word.len()).expect("a token");
        let config = hosts.scratch().join(name);
        let mut join = hosts.net.command(host, OKAPIFS);
        success(join.args(["join", &hosts.monitors()[0], token, "--dir"]).arg(&config));
        fs::create_dir(config.with_extension("disk")).expect("made");
        Self { host, mount: hosts.mount_as(host, &config), config }
    }

    fn okapifs(&self, hosts: &Hosts, arguments: &[&str]) -> Command {
        let mut command = hosts.net.command(self.host, OKAPIFS);
        command.arg("--cluster").arg(&self.config).args(arguments);
        command
    }

    fn lend(&self, hosts: &Hosts, size: &str) -> Command {
        self.okapifs(hosts, &["lend", size, &self.disk().to_string_lossy()])
    }

    fn disk(&self) -> PathBuf {
        self.config.with_extension("disk")
    }

    fn shard_files(&self) -> usize {
        files_below(&self.disk().join("lent/shards")).len()
    }

    /// What the monitors say of its server.
    fn server(&self, hosts: &Hosts) -> Value {
        let (status, name) = (hosts.status().unwrap_or_default(), format!("lent-pc{}", self.host));
        let mut servers = status["servers"].as_array().into_iter().flatten();
        servers.find(|server| server["name"] == name.as_str()).cloned().unwrap_or_default()
    }

    fn wait_up(&self, hosts: &Hosts) {
        wait_for("it is up", PATIENCE, || (self.server(hosts)["state"] == "up").then_some(()));
    }
}

fn admin(hosts: &Hosts, arguments: &[&str]) -> String {
    let output = hosts.okapifs(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    text(&output)
}

/// Five hosts that stay, and these that lend.
fn with_lenders(lenders: RangeInclusive<usize>) -> (Hosts, Vec<Pc>) {
    let mut hosts = Hosts::of(*lenders.end(), 5);
    let pcs: Vec<Pc> = lenders.map(|host| Pc::join(&mut hosts, host, &[])).collect();
    pcs.iter().for_each(|pc| drop(success(&mut pc.lend(&hosts, "1G"))));
    pcs.iter().for_each(|pc| pc.wait_up(&hosts));
    (hosts, pcs)
}

/// A lent volume with a tree, the original of that, and what was said.
fn scratch(hosts: &Hosts, width: [&str; 2]) -> (PathBuf, PathBuf, String) {
    let (volume, source) = (hosts.mnt().join("scratch"), hosts.scratch().join("source"));
    let path = volume.to_str().expect("text");
    let policy = ["--class", "lent", "--data", width[0], "--parity", width[1], "--history", "off"];
    let said = admin(hosts, &[&["volume", "create", path], &policy[..]].concat());
    make_tree(&source, 40, 3, 24);
    copy(&source, &volume.join("tree"));
    sync(&volume);
    (volume, source, said)
}

fn sync(dir: &Path) {
    File::open(dir).and_then(|dir| dir.sync_all()).expect("synced");
}

fn wait_away(hosts: &Hosts, count: usize) {
    wait_until("they are away", PATIENCE, || {
        let status = hosts.status().unwrap_or_default();
        let is_so = status["outlook"]["away"].as_array().is_some_and(|away| away.len() == count);
        if is_so && status["health"] == "ok" { Ok(()) } else { Err(status) }
    });
}

fn a_suspended_computer_does_not_delay_other_mounts() {
    let (mut hosts, pcs) = with_lenders(6..=6);
    let (pc, other) = (&pcs[0], hosts.mnt());
    fs::write(other.join("read"), "before").expect("written");
    let read = File::open(pc.mount.join("read")).expect("opened");
    assert_eq!(std::io::read_to_string(&read).expect("read"), "before");
    fs::create_dir(pc.mount.join("new")).expect("made");
    let mut open = File::create(pc.mount.join("new/open")).expect("made");
    open.write_all(b"unsaved").expect("written");

    success(&mut pc.okapifs(&hosts, &["suspend"]));
    hosts.net.cut(pc.host);
    let since = Instant::now();
    assert_eq!(fs::read_to_string(other.join("new/open")).expect("read"), "unsaved");
    for name in ["read", "new/open", "new/other", "other"] {
        fs::write(other.join(name), "others").expect("written");
    }
    assert!(since.elapsed() < NO_EVICTION, "others have waited for {:?}", since.elapsed());
    wait_away(&hosts, 1);

    // The next leader knows it, too.
    hosts.kill(&format!("monitor-{}", hosts.leader()));
    wait_for("it is away still", PATIENCE, || {
        (hosts.status()?["outlook"]["away"][0]["name"] == "lent-pc6").then_some(())
    });
    hosts.net.heal();
    success(&mut pc.okapifs(&hosts, &["suspend", "--end"]));
    pc.wait_up(&hosts);
    assert_eq!(fs::read_to_string(pc.mount.join("read")).expect("read"), "others");
    open.write_all(b"!").and_then(|()| open.sync_all()).expect("it can be used on");
}

fn a_computer_that_stops_lending_is_drained() {
    let (mut hosts, pcs) = with_lenders(6..=8);
    // Each has a shard of each stripe, which has no other place.
    let (volume, source, said) = scratch(&hosts, ["4", "4"]);
    assert!(said.contains("2 of the 3 lending computers may be away"), "{said}");
    assert!(said.contains("lent-pc6") && said.contains("--encrypt"), "{said}");
    let pc = &pcs[0];

    success(pc.okapifs(&hosts, &["umount"]).arg(&pc.mount));
    // Three lenders cannot give four parity shards, so the health is not "ok" here.
    wait_for("it is away", PATIENCE, || {
        (hosts.status()?["outlook"]["away"][0]["name"] == "lent-pc6").then_some(())
    });
    for command in [&["why", &volume.join("tree/large").to_string_lossy()][..], &["status"]] {
        let said = admin(&hosts, command);
        assert!(said.contains("lent-pc6 has been away for"), "{said}");
    }
    hosts.mount_as(pc.host, &pc.config);
    pc.wait_up(&hosts);

    hosts.start_janitor();
    let volume = volume.to_str().expect("text");
    for mixing in [
        ["volume", "set", volume, "--class=none"],
        ["server", "class", "lent-pc6", "ssd"],
        ["server", "class", "server-1", "lent"],
    ] {
        let said = text(&hosts.okapifs(&mixing));
        assert!(said.contains("the class lent"), "{said}");
    }
    let (file, aside) = (pc.config.join("lent/server.toml"), pc.config.join("aside"));
    let shards = pc.shard_files();
    fs::rename(&file, &aside).expect("moved");
    assert!(!pc.lend(&hosts, "1G").output().expect("it can be run").status.success());
    assert!(shards > 0 && pc.shard_files() == shards, "the cluster counts on them");
    fs::rename(aside, file).expect("moved");
    success(&mut pc.lend(&hosts, "500M"));
    wait_for("it is smaller", PATIENCE, || {
        pc.server(&hosts)["capacity_bytes"].as_u64().filter(|bytes| *bytes < 600 << 20)
    });
    let killed = wait_for("it runs", PATIENCE, || {
        let server = pc.server(&hosts);
        let pid = server["pid"].as_u64().filter(|_| server["state"] == "up")? as u32;
        pids_in(&pc.config).contains(&pid).then_some(pid)
    });
    send(killed, libc::SIGKILL);
    wait_for("its mount starts it again", PATIENCE, || {
        pc.server(&hosts)["pid"].as_u64().filter(|pid| *pid != u64::from(killed))
    });

    success(&mut pc.lend(&hosts, "0"));
    assert!(pc.server(&hosts).is_null() && files_below(&pc.disk()).is_empty());
    assert_same(&source, &hosts.mount(4).join("scratch/tree"));
    hosts.assert_clean();
    assert!(success(&mut pc.lend(&hosts, "1G")).contains(&format!("lent-pc{}-2", pc.host)));

    let guest = Pc::join(&mut hosts, 3, &["--ro"]);
    let refused = guest.lend(&hosts, "1G").output().expect("it can be run");
    assert!(!refused.status.success() && text(&refused).contains("--rw"), "{}", text(&refused));
}
