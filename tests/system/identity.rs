//! Tests that machines and disks keep their identities when host names, addresses and paths change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;

use crate::common::cluster::{OKAPIFS, need_fuse, pids_in, pids_of, print_logs, success, text};
use crate::common::daemons::{abort_mounts_in, kill_all};
use crate::common::mounts::shell;
use crate::common::net::Net;
use crate::common::nodes::SLOW;
use crate::common::runner::{runs_in, tests};
use crate::common::wait_until;

tests![no_label_harms_another_machine, disks_move_to_a_new_machine_with_their_data];

/// Machines that can be renamed, and plugged in at any address. Each has a directory named after
/// its ID. Commands run on the first machine, `admin`.
struct Room {
    dir: TempDir,
    net: Net,
    /// The program that the machines run.
    program: PathBuf,
    /// The number of each machine's address, and its host name.
    labels: BTreeMap<&'static str, (usize, &'static str)>,
}

impl Room {
    fn new(program: &Path) -> Self {
        need_fuse();
        let dir = tempfile::Builder::new().prefix("okapifs-").tempdir().expect("a directory");
        runs_in(dir.path());
        let labels = [("admin", (1, "one"))].into();
        let room = Self { dir, net: Net::new(5), program: program.to_owned(), labels };
        success(room.on("admin", "init admin --listen").arg(room.net.ip(1)));
        room.start("admin");
        room.wait_until_said("status", "server-1");
        room
    }

    fn on(&self, id: &str, line: &str) -> Command {
        let (address, name) = self.labels[id];
        let mut command = self.net.command(address, "unshare");
        command.args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#, name]);
        command.arg(&self.program).args(line.split_whitespace()).current_dir(&self.dir);
        command.env("OKAPIFS_CLUSTER", self.dir.path().join(id));
        command
    }

    /// Runs today's program on the first machine.
    fn run(&self, line: &str) -> Output {
        let mut command = self.net.command(1, OKAPIFS);
        command.args(["--cluster", "admin"]).args(line.split_whitespace()).current_dir(&self.dir);
        command.output().expect("the program can be run")
    }

    fn done(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", text(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    fn wait_until_said(&self, line: &str, words: &str) -> String {
        wait_until(&format!("`{line}` says {words:?}"), SLOW, || {
            let said = text(&self.run(line));
            if said.contains(words) { Ok(said) } else { Err(said) }
        })
    }

    fn join(&mut self, id: &'static str, labels: (usize, &'static str), more: &str) {
        self.labels.insert(id, labels);
        let token = self.done("token new --role node");
        success(&mut self.on(id, &format!("join {} {token} --dir {id} {more}", self.net.ip(1))));
        self.start(id);
    }

    fn start(&self, id: &str) {
        let log = File::create(self.dir.path().join(format!("{id}.log"))).expect("created");
        let mut agent = self.on(id, "agent");
        agent.arg(self.dir.path().join(id)).stderr(log);
        std::thread::spawn(move || agent.status());
    }

    fn kill(&self, id: &str) {
        kill_all(|| pids_of(&self.dir.path().join(id)));
    }

    /// Starts a stopped machine with another address or host name.
    fn start_as(&mut self, id: &'static str, labels: (usize, &'static str)) {
        let edit = format!(r#"/^listen/s/"[0-9.]*:/"{}:/"#, self.net.ip(labels.0));
        shell(self.dir.path(), &format!("sed -i '{edit}' {id}/agent/*.toml {id}/server-*/*.toml"));
        self.labels.insert(id, labels);
        self.start(id);
    }

    /// Reboots machines with new labels, and waits until the monitors know those.
    fn relabel(&mut self, changes: &[(&'static str, usize, &'static str)]) {
        changes.iter().for_each(|(id, ..)| self.kill(id));
        changes.iter().for_each(|(id, address, name)| self.start_as(id, (*address, name)));
        changes.iter().for_each(|(id, ..)| self.wait_until_known(id));
    }

    fn wait_until_known(&self, id: &str) {
        let (address, name) = self.labels[id];
        wait_until(&format!("{id} is up and has described its disk"), SLOW, || {
            let list = self.run("machine list --json");
            let all: Vec<Value> = serde_json::from_slice(&list.stdout).unwrap_or_default();
            let is_known = all.iter().any(|it| {
                let is_there = it["id"] == id && it["address"] == self.net.ip(address);
                is_there && it["state"] == "up" && it["disks"][0]["device"].is_string()
            });
            is_known.then_some(()).ok_or(text(&list))
        });
        // The command is refused without --yes, but names the machines that match.
        self.wait_until_said(&format!("machine remove {name} --stolen"), id);
    }

    /// Returns the names of the monitors, of the servers in service, and of the valid clients.
    fn members(&self) -> BTreeSet<String> {
        let status: Value = serde_json::from_str(&self.done("status --json")).expect("JSON");
        let list = |kind: &str| status[kind].as_array().expect("a list").iter();
        let members = list("servers").filter(|it| it["duty"] == "serve").chain(list("monitors"));
        let clients = self.done("client list");
        let valid = clients.lines().filter(|line| !line.contains("revoked"));
        let valid = valid.filter_map(|line| line.split(' ').next());
        members.filter_map(|it| it["name"].as_str()).chain(valid).map(str::to_owned).collect()
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.labels.keys().for_each(|id| print_logs(&self.dir.path().join(id)));
        }
        kill_all(|| pids_in(self.dir.path()));
        abort_mounts_in(self.dir.path());
    }
}

const COMMANDS: [&str; 7] = [
    "server drain",
    "server remove --yes",
    "monitor replace --yes --force",
    "monitor remove --yes",
    "client revoke --yes",
    "machine remove --yes",
    "machine remove --yes --stolen",
];

/// An event, the label that every command then gets, and the only machine that may lose members.
type Case = (fn(&mut Room), &'static str, Option<&'static str>);

const CASES: [Case; 8] = [
    (replace_the_third, "10.77.7.3", Some("three")),
    // The commands are repeated, while the successor has both labels.
    (|_| {}, "10.77.7.3", Some("three")),
    (|_| {}, "three", Some("three")),
    (|room| room.relabel(&[("three-2", 3, "debian"), ("four", 4, "debian")]), "debian", None),
    (
        |room| room.relabel(&[("three-2", 4, "four"), ("four", 3, "attic")]),
        "10.77.7.4",
        Some("three-2"),
    ),
    (|_| {}, "debian", None),
    (clone_the_fourth, "10.77.7.5", None),
    (|_| {}, "attic", Some("four")),
];

fn replace_the_third(room: &mut Room) {
    room.kill("three");
    room.wait_until_said("status", "is down or cut off");
    room.join("three-2", (3, "three"), "--no-monitor");
    room.wait_until_known("three-2");
    room.wait_until_said("machine remove 10.77.7.3", "server-three");
}

fn clone_the_fourth(room: &mut Room) {
    shell(room.dir.path(), "mkdir copy; cp -a four/agent four/client four/server-four copy");
    room.start_as("copy", (5, "attic"));
    room.wait_until_said("status", "runs at 10.77.7.3:7002 and 10.77.7.5:7002");
    assert!(!room.done("server list").contains("10.77.7.5"));
}

fn no_label_harms_another_machine() {
    run_commands_with_labels(Path::new(OKAPIFS));
}

/// `founder` forms the cluster, which then runs this program.
pub(crate) fn run_commands_with_labels(founder: &Path) {
    let (mut room, program) = (Room::new(founder), Path::new(OKAPIFS));
    room.join("two", (2, "two"), "");
    room.join("three", (3, "three"), "");
    room.join("four", (4, "four"), "--no-monitor");
    room.wait_until_said("status", "any 1 of 4 machines");
    if founder != program {
        room.labels.keys().for_each(|id| drop(success(room.on(id, "down").arg(id))));
        room.program = program.to_owned();
        room.labels.keys().for_each(|id| room.start(id));
        room.wait_until_said(
            "status",
            &format!("health ok  level {}", crate::common::releases::LEVEL),
        );
    }
    ["two", "three", "four"].iter().for_each(|id| room.wait_until_known(id));

    for (happens, label, victim) in CASES {
        happens(&mut room);
        let doomed = victim.map(|id| ["", "server-", "monitor-"].map(|role| format!("{role}{id}")));
        let doomed = BTreeSet::from_iter(doomed.into_iter().flatten());
        let (bystanders, mut said) = (&room.members() - &doomed, String::new());
        for command in COMMANDS {
            let line = format!("{command} {label}");
            said += &format!("$ {line}\n{}", text(&room.run(&line)));
            assert_eq!(&bystanders - &room.members(), BTreeSet::new(), "{said}");
        }
        assert!(room.members().is_disjoint(&doomed), "{said}");
    }
}

fn disks_move_to_a_new_machine_with_their_data() {
    let mut room = Room::new(Path::new(OKAPIFS));
    let dir = room.dir.path().to_owned();
    shell(&dir, "mkdir a b mnt");
    room.join("two", (2, "two"), "");
    room.join("three", (3, "three"), "--disk a --disk b");
    room.wait_until_said("status", "server-three-2");
    room.wait_until_said("status", "health ok");
    let options = format!("config={0}/admin/client,run_dir={0}", dir.display());
    room.done(&format!("mount 10.77.7.1:/ {}/mnt -o {options}", dir.display()));
    shell(&dir, "for n in $(seq 12); do head -c 1M /dev/urandom > mnt/$n; sync mnt/$n; done");
    let shards = || shell(&dir, "find ?/server-*/shards -type f -printf '%i %f\n' | sort");
    let before = shards();

    let refused = text(&room.run("machine remove three --yes"));
    assert!(
        refused.contains("add a machine") && room.members().contains("monitor-three"),
        "{refused}"
    );
    room.done("server drain three --undo");

    room.kill("three");
    room.wait_until_said("status", "okapifs machine remove three");
    shell(&dir, "mv a c; mv b d; cp -a c copy");
    let token = room.done("token new --role node");
    let refused =
        text(&room.run(&format!("join 10.77.7.1 {token} --dir four --disk c --disk copy")));
    assert!(refused.contains("hold server-three"), "{refused}");
    room.join("four", (4, "four"), "--disk c --disk d");
    room.done("machine remove id:three --yes");
    room.wait_until_said("status", "any 1 of 3 machines");
    room.wait_until_said("status", "health ok");
    let refused = room.on("two", "server add --disk c").output().expect("run");
    assert!(text(&refused).contains("must not run twice"), "{}", text(&refused));

    // The two disks swap their mountpoints.
    success(&mut room.on("four", "down four"));
    shell(&dir, "mv c e; mv d c; mv e d");
    room.start("four");
    let said = room.wait_until_said("status", "/c, where the disk of server-three-2 is now");
    assert!(!said.contains("is lost"), "{said}");
    room.done("server maintenance four");
    for disk in ["c", "d"] {
        success(room.on("four", "server add --disk").arg(disk));
    }
    room.wait_until_known("four");
    room.done("server maintenance four --end");
    room.wait_until_said("status", "health ok");
    assert!(!before.is_empty() && shards() == before, "shards were rebuilt");
    room.done("check --data");

    // A disk that moves into another running machine joins its failure domain.
    success(&mut room.on("four", "down four"));
    shell(&dir, "mv c e");
    room.wait_until_said("status", "machine four (");
    success(&mut room.on("two", "server add --disk e"));
    room.wait_until_said("server list", "10.77.7.2:7004  two");
    assert!(fs::read_dir(dir.join("e")).expect("listed").count() == 1, "a second server was made");

    room.start("four");
    success(&mut room.on("two", "down two"));
    shell(&dir, "mv e c");
    wait_until("the disk returns to its old link", SLOW, || {
        let output = room.on("four", "server add --disk c").output().expect("run");
        output.status.success().then_some(()).ok_or(text(&output))
    });
    room.start("two");
    wait_until("both disks serve there", SLOW, || {
        let list = text(&room.run("server list"));
        (list.matches("10.77.7.4:").count() == 2).then_some(()).ok_or(list)
    });
}
