//! Tests that grow a single-machine cluster from `okapifs up` by adding hosts with their own
//! networks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::common::cluster::{OKAPIFS, need_fuse, pids_in, print_logs, text};
use crate::common::daemons::{abort_mounts_in, kill_all};
use crate::common::net::Net;
use crate::common::runner::{runs_in, tests};
use crate::common::{stays, wait_until};

/// For what takes some seconds on a machine that has nothing else to do.
const SLOW: Duration = Duration::from_secs(120);

tests![
    a_cluster_of_one_machine_gets_others,
    the_first_machine_avoids_the_domain_of_one_that_has_not_started,
    no_server_is_restarted_for_a_merge_while_another_is_dead: Waits,
    three_monitors_move_at_once,
];

/// Hosts with a directory each; the first has a mount. All of it ends with this value.
struct Site {
    dir: TempDir,
    net: Net,
}

impl Site {
    fn new(hosts: usize) -> Self {
        need_fuse();
        let net = Net::new(hosts);
        let dir = tempfile::Builder::new().prefix("okapifs-").tempdir().expect("a directory");
        runs_in(dir.path());
        Self { dir, net }
    }

    fn home(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("host{host}"))
    }

    fn mnt(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    /// What a command says on a host, with its directory behind it.
    fn say(&self, host: usize, before: &[&str], after: &[&str]) -> Output {
        let mut command = self.net.command(host, OKAPIFS);
        command.args(before).arg(self.home(host)).args(after).output().expect("it can be run")
    }

    fn done(&self, host: usize, before: &[&str], after: &[&str]) -> String {
        let output = self.say(host, before, after);
        assert!(output.status.success(), "{before:?} {after:?}: {}", text(&output));
        text(&output)
    }

    fn refused(&self, host: usize, before: &[&str], after: &[&str]) -> String {
        let output = self.say(host, before, after);
        assert!(!output.status.success(), "{before:?} {after:?}: {}", text(&output));
        text(&output)
    }

    /// A host joins the first one. All hosts here have the same name.
    fn join(&self, host: usize, flags: &[&str]) {
        let token = self.done(1, &["token", "new", "--role", "node", "--cluster"], &[]);
        let token = token.lines().next().expect("a token").to_owned();
        self.done(host, &["join", &self.net.ip(1), &token, "--dir"], flags);
    }

    fn start_agent(&self, host: usize) {
        let log = File::create(self.dir.path().join(format!("host{host}.log"))).expect("made");
        let mut agent = self.net.command(host, OKAPIFS);
        agent.arg("agent").arg(self.home(host)).stderr(log);
        // It ends when its host does.
        std::thread::spawn(move || agent.status());
    }

    fn status(&self, host: usize) -> Value {
        let output = self.say(host, &["status", "--json", "--cluster"], &[]);
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// What all members of a kind say of themselves.
    fn all(&self, kind: &str, key: &str) -> Vec<String> {
        let status = self.status(1);
        let members = status[kind].as_array().into_iter().flatten();
        members.filter_map(|member| member[key].as_str().map(str::to_owned)).collect()
    }

    /// The first host becomes one that others reach.
    fn listen(&self) -> String {
        self.done(1, &["up", "--detach", "--listen", &self.net.ip(1)], &[])
    }

    fn wait_for_domains(&self, servers: usize, domains: usize) {
        wait_until(&format!("{servers} servers are in {domains} failure domains"), SLOW, || {
            let all = self.all("servers", "domain");
            let counts = (all.len(), BTreeSet::from_iter(&all).len());
            if counts == (servers, domains) { Ok(()) } else { Err(format!("{all:?}")) }
        });
    }

    fn assert_reachable(&self) {
        for kind in ["monitors", "servers"] {
            let addresses = self.all(kind, "address");
            let is_here = |address: &String| address.starts_with(&format!("{}:", self.net.ip(1)));
            assert!(!addresses.is_empty() && addresses.iter().all(is_here), "{addresses:?}");
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            fs::read_dir(self.dir.path())
                .into_iter()
                .flatten()
                .flatten()
                .for_each(|home| print_logs(&home.path()));
        }
        kill_all(|| pids_in(self.dir.path()));
        abort_mounts_in(self.dir.path());
    }
}

fn a_cluster_of_one_machine_gets_others() {
    let site = Site::new(3);
    let mnt = site.mnt();
    let at = mnt.to_str().expect("an ordinary path");
    site.done(1, &["up", "--detach", "--mount", at], &[]);
    let content: Vec<u8> = (0..3 << 20).map(|number: u32| (number / 7).to_le_bytes()[0]).collect();
    fs::write(mnt.join("before"), &content).expect("written");

    // Nobody could join there, and nothing has happened to what runs.
    let before = site.all("servers", "address");
    let elsewhere = site.refused(1, &["up", "--detach", "--listen", &site.net.ip(2)], &[]);
    assert!(elsewhere.contains("is not an address of this machine"), "{elsewhere}");
    let lonely = site.refused(1, &["up", "--detach", "--listen", "localhost"], &[]);
    assert!(lonely.contains("no other machine can reach localhost"), "{lonely}");
    assert_eq!(site.all("servers", "address"), before);

    let said = site.listen();
    let invitation = format!("okapifs join {}:7001 ", site.net.ip(1));
    assert!(said.contains(&invitation), "{said}");
    site.assert_reachable();
    assert_eq!(fs::read(mnt.join("before")).expect("read"), content);
    // Once more: nothing is started again.
    let pids = pids_in(&site.home(1));
    site.listen();
    assert_eq!(pids_in(&site.home(1)), pids);

    for host in [2, 3] {
        site.join(host, &[]);
        site.start_agent(host);
    }
    wait_until("every machine has a monitor and is one failure domain", SLOW, || {
        let (votes, mut domains) = (site.all("monitors", "role"), site.all("servers", "domain"));
        domains.sort_unstable();
        domains.dedup();
        let is_formed = votes.len() == 3 && votes.iter().all(|role| role != "learner");
        match is_formed && domains.len() == 3 {
            true => Ok(()),
            false => Err(format!("{votes:?} {domains:?}")),
        }
    });
    fs::write(mnt.join("after"), &content).expect("written");
    // Data that were there before have a shard on each machine, too.
    let here = ["server-1", "server-2", "server-3"];
    wait_until("the first machine may go", SLOW, || {
        let output = site.say(2, &["safe-to-stop", "--cluster"], &here);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    for name in ["before", "after"] {
        assert_eq!(fs::read(mnt.join(name)).expect("read"), content, "{name}");
    }
    // `up` on a machine of several leaves all addresses as they are.
    let known = || fs::read_to_string(site.home(1).join("client/okapifs.toml")).expect("read");
    site.done(1, &["up", "--detach"], &[]);
    assert!((1..=3).all(|host| known().contains(&site.net.ip(host))), "{}", known());
}

fn the_first_machine_avoids_the_domain_of_one_that_has_not_started() {
    let site = Site::new(3);
    site.listen();
    site.join(2, &[]);
    site.join(3, &[]);
    for (host, servers, machines) in [(3, 4, 2), (2, 5, 3)] {
        site.start_agent(host);
        site.wait_for_domains(servers, machines);
    }
}

fn no_server_is_restarted_for_a_merge_while_another_is_dead() {
    let site = Site::new(3);
    site.listen();
    for host in [2, 3] {
        site.join(host, &["--no-monitor"]);
        site.start_agent(host);
    }
    site.wait_for_domains(5, 3);

    // The first machine was switched off before its last server was merged. It returns with a new
    // leader, which assumes that the third machine is up.
    site.done(1, &["down"], &[]);
    kill_all(|| pids_in(&site.home(3)));
    let file = site.home(1).join("server-3/server.toml");
    let read = || fs::read_to_string(&file).expect("read").parse::<toml::Table>().expect("TOML");
    let mut config = read();
    config["domain"] = "server-3".into();
    fs::write(&file, config.to_string()).expect("written");
    site.start_agent(1);
    site.wait_for_domains(5, 4);
    stays("the merge waits", Duration::from_secs(15), || read()["domain"] == config["domain"]);

    site.start_agent(3);
    site.wait_for_domains(5, 3);
}

/// An agent that was told where it is, and nobody else: so an interruption may leave it.
fn three_monitors_move_at_once() {
    let site = Site::new(1);
    let mnt = site.mnt();
    let at = mnt.to_str().expect("an ordinary path");
    site.done(1, &["up", "--detach", "--monitors", "3", "--mount", at], &[]);
    fs::write(mnt.join("file"), "content").expect("written");
    site.done(1, &["down"], &[]);
    let file = site.home(1).join("agent/agent.toml");
    fs::write(&file, format!("listen = \"{}:7003\"\n", site.net.ip(1))).expect("written");
    site.done(1, &["up", "--detach"], &[]);
    site.assert_reachable();
    assert_eq!(site.all("monitors", "address").len(), 3);
    assert_eq!(fs::read_to_string(mnt.join("file")).expect("read"), "content");
    let said = site.listen();
    assert!(said.contains("okapifs monitor replace monitor-3"), "{said}");
}
