//! Tests that grow a single-machine cluster from `okapifs up` by adding hosts with their own
//! networks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::common::cluster::{OKAPIFS, need_fuse, pids_in, print_logs, success, text};
use crate::common::daemons::{abort_mounts_in, kill_all};
use crate::common::net::Net;
use crate::common::runner::{only_if_long, runs_in, tests};
use crate::common::{stays, wait_until};

/// For what takes some seconds on a machine that has nothing else to do.
const SLOW: Duration = Duration::from_secs(120);

tests![
    a_cluster_of_one_machine_gets_others,
    the_first_machine_avoids_the_domain_of_one_that_has_not_started,
    no_server_is_restarted_for_a_merge_while_another_is_dead: Waits,
    a_merge_pauses_when_a_server_dies_between_its_restarts: Waits,
    three_monitors_move_at_once,
    a_node_gets_an_address_that_others_can_reach,
    a_moved_disk_leaves_the_domain_of_its_old_machine,
    concurrent_commands_keep_each_others_changes,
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

    /// Creates and starts a cluster on the first host. Returns its first token.
    fn init(&self, flags: &[&str]) -> String {
        let said = self.done(1, &["init", "--listen", &self.net.ip(1)], flags);
        self.start_agent(1);
        wait_until("a server has registered", SLOW, || {
            self.all("servers", "name").pop().ok_or("none")
        });
        said.split_whitespace().find(|word| word.starts_with("okapi1")).expect("a token").to_owned()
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

fn a_merge_pauses_when_a_server_dies_between_its_restarts() {
    only_if_long("it waits for a server's timeout");
    let site = Site::new(3);
    site.listen();
    site.join(2, &["--no-monitor"]);
    site.join(3, &["--no-monitor"]);
    // This lock holds the merge up when it changes the first server's configuration.
    let lock = File::open(site.home(1).join("server-1")).expect("opened");
    lock.lock().expect("locked");
    let inode = format!(":{} ", lock.metadata().expect("it exists").ino());
    site.start_agent(2);
    site.start_agent(3);
    site.wait_for_domains(5, 5);
    wait_until("the merge has begun", SLOW, || {
        let locks = fs::read_to_string("/proc/locks").expect("read");
        let waits = locks.lines().any(|line| line.contains("->") && line.contains(&inode));
        waits.then_some(()).ok_or(locks)
    });
    kill_all(|| pids_in(&site.home(3)));
    wait_until("the dead server is noticed", SLOW, || {
        site.all("servers", "state").iter().any(|state| state != "up").then_some(()).ok_or("all up")
    });
    drop(lock);
    stays("the merge pauses", Duration::from_secs(10), || {
        let file = fs::read_to_string(site.home(1).join("server-2/server.toml")).expect("read");
        file.contains("domain = \"server-2\"")
    });
    site.start_agent(3);
    site.wait_for_domains(5, 3);
}

fn a_node_gets_an_address_that_others_can_reach() {
    let site = Site::new(3);
    let (first, second) = (site.net.ip(1), site.net.ip(2));
    let shell = |host, script: &str| {
        let mut command = site.net.command(host, "unshare");
        success(command.args(["--mount", "sh", "-ec", script, OKAPIFS]).current_dir(&site.dir))
    };
    let refuses = |host, command: &[&str], listen: &str, why: &str| {
        let said = site.refused(host, command, &["--listen", listen]);
        assert!(said.contains(why), "{command:?} {listen}: {said}");
    };
    refuses(1, &["init"], "0.0.0.0", "cannot reach");
    refuses(1, &["init"], &second, "not an address of this machine");
    let token = site.init(&[]);
    for command in [["server", "add"], ["monitor", "add"]] {
        refuses(1, &command, &first, "write HOST:PORT");
        refuses(1, &command, &format!("{first}:7001"), "is taken");
        refuses(1, &command, &format!("{second}:7001"), "not an address of this machine");
    }
    let join = ["join", &first, &token, "--dir"];
    refuses(2, &join, "127.0.1.1", "a loopback address");
    refuses(2, &join, "[::0]", "cannot reach");
    refuses(2, &join, &first, "not an address of this machine");
    shell(2, "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind");
    refuses(2, &join, "127.0.1.1", "a loopback address");
    let said = shell(1, &format!(r#"! "$0" join {first} {token} --dir beside 2>&1"#));
    assert!(said.contains("is taken"), "{said}");

    // The token is still unused. The resolver prefers an address at which no monitor listens.
    for host in 1..=3 {
        shell(host, &format!("ip address add 2001:db8::{host}/64 dev eth0 nodad"));
    }
    fs::write(site.dir.path().join("hosts"), format!("2001:db8::1 one\n{first} one\n"))
        .expect("written");
    let said =
        shell(2, &format!(r#"mount --bind hosts /etc/hosts; "$0" join one {token} --dir host2"#));
    assert!(said.contains(&format!("{second}:7003")), "{said}");

    shell(3, "ip -4 address flush dev eth0; ip -6 route add default via 2001:db8::1");
    let said = site.done(3, &["init"], &[]);
    assert!(said.contains("join [2001:db8::3]:7001"), "{said}");
}

fn a_moved_disk_leaves_the_domain_of_its_old_machine() {
    let site = Site::new(2);
    site.init(&["--servers", "3"]);
    site.wait_for_domains(3, 1);
    let disk = site.dir.path().join("disk");
    fs::create_dir(&disk).expect("made");
    kill_all(|| pids_in(&site.home(1)));
    for name in ["server-2", "server-3"] {
        fs::rename(site.home(1).join(name), disk.join(name)).expect("moved");
    }
    site.start_agent(1);
    site.wait_for_domains(3, 1);
    site.join(2, &["--no-monitor", "--disk", disk.to_str().expect("UTF-8")]);
    let domain = |home: PathBuf| {
        let file = fs::read_to_string(home.join("server.toml")).expect("read");
        file.parse::<toml::Table>().expect("TOML")["domain"].clone()
    };
    assert_ne!(domain(disk.join("server-2")), domain(site.home(1).join("server-1")));
    assert_eq!(domain(disk.join("server-2")), domain(disk.join("server-3")));
}

fn concurrent_commands_keep_each_others_changes() {
    let site = &Site::new(1);
    let path = |name: &str| site.dir.path().join(name).display().to_string();
    let said = site.refused(1, &["up", "--detach", "--mount", &path("host1")], &[]);
    assert!(said.contains("would hide"), "{said}");
    std::thread::scope(|scope| {
        for at in ["a", "b"].map(path) {
            scope.spawn(move || {
                let flags = ["--servers=1", "--parity=0", "--mount", &at, "--mount", &at];
                site.done(1, &["up", "--detach"], &flags)
            });
        }
    });
    let mounts = fs::read_to_string(site.home(1).join("mounts.toml")).expect("read");
    assert_eq!(mounts.matches("\nat = ").count(), 2, "{mounts}");

    let said = site.refused(1, &["server", "add"], &["--disk", &path("a")]);
    assert!(said.contains("is on OkapiFS"), "{said}");
    fs::create_dir(path("disk")).expect("made");
    let add = || site.say(1, &["server", "add"], &["--disk", &path("disk")]).status.success();
    std::thread::scope(|scope| {
        let other = scope.spawn(add);
        assert_ne!(add(), other.join().expect("it ends"), "a disk gets exactly one server");
    });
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
