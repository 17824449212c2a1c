//! Tests that `machine remove` and a recovery deal with everything that a machine holds.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::mounts::shell;
use crate::common::nodes::{Machines, SLOW};
use crate::common::runner::tests;
use crate::common::wait_for;

tests![
    a_removal_that_cannot_finish_changes_nothing_and_its_advice_works,
    a_removed_machine_saves_its_closed_files_first,
    a_stolen_machine_loses_its_tokens_and_its_lent_server,
    a_lender_and_an_absent_disk_return_under_a_new_authority,
];

/// Runs a command with the client configuration of that name.
fn on(cluster: &Cluster, config: &str, line: &str) -> Command {
    let mut command = Command::new(OKAPIFS);
    command.args(line.split_whitespace()).current_dir(cluster.scratch());
    command.env("OKAPIFS_CLUSTER", cluster.scratch().join(config));
    command
}

fn monitor(cluster: &Cluster) -> String {
    cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned()
}

fn join(cluster: &Cluster, token: &str, name: &str) -> Output {
    let line = format!("join {} {token} --name {name} --dir {name}", monitor(cluster));
    on(cluster, name, &line).output().expect("run")
}

/// Returns a cluster, the mount of the client `laptop`, and the reusable token that it has used.
fn with_laptop() -> (Cluster, PathBuf, String) {
    let mut cluster = Cluster::new(3, 2, 1);
    let token = cluster.okapifs(&["token", "new", "--role", "client", "--reusable"]).stdout;
    let token = String::from_utf8(token).expect("UTF-8");
    assert!(join(&cluster, &token, "laptop").status.success());
    let config = cluster.scratch().join("laptop").display().to_string();
    let laptop = cluster.mount_as(&config, &format!("{}:/", monitor(&cluster)));
    (cluster, laptop, token)
}

/// The laptop lends a disk. The new volume `v` needs it, so the monitors would object to a drain.
fn lend(cluster: &Cluster) {
    shell(cluster.scratch(), "mkdir disk");
    success(&mut on(cluster, "laptop", "lend 1G disk"));
    let create = "volume create --class lent --data 1 --parity 0 --min-copies 1";
    wait_for("the server is lent", SLOW, || {
        let created =
            Command::new(OKAPIFS).args(create.split(' ')).arg(cluster.mnt().join("v")).output();
        created.expect("run").status.success().then_some(())
    });
}

fn a_removal_that_cannot_finish_changes_nothing_and_its_advice_works() {
    let mut machines = Machines::new(600);
    machines.init();
    for _ in 2..=4 {
        machines.join(&machines.token(&[]), &[]);
    }
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host3"], 4);
    let mnt = machines.mount(1);
    let set =
        |data| ["volume", "set", mnt.to_str().expect("UTF-8"), "--data", data, "--parity", "2"];
    machines.have_done(1, &set("2"));
    shell(&mnt, "head -c 2M /dev/urandom > file; sync file");

    let remove = ["machine", "remove", "host4", "--yes"];
    let (is_done, said) = machines.run(1, &remove);
    assert!(!is_done && said.contains("MOUNT/ --data 1 --parity 2"), "{said}");
    assert!(!machines.status(1).expect("it answers")["servers"].to_string().contains("drain"));
    machines.have_done(1, &set("1"));
    let copy = machines.scratch().join("copy");
    machines.mirror(4, &machines.mount(4), &copy, &["--every", "1d"]);
    machines.have_done(1, &remove);
    // Its backup must not end unnoticed.
    machines.wait_until_said(1, "copy --every 1d");
}

fn a_removed_machine_saves_its_closed_files_first() {
    let (cluster, laptop, _) = with_laptop();
    success(on(&cluster, "laptop", "mirror").arg(&laptop).arg("copy"));
    let question = text(&cluster.okapifs(&["machine", "remove", "laptop"]));
    assert!(question.contains("the mount ") && question.contains("its mirror"), "{question}");

    let signal = |signal| ["server-1", "server-2"].map(|name| cluster.signal_server(name, signal));
    cluster.kill_agent();
    signal(libc::SIGSTOP);
    fs::write(laptop.join("first"), "data").expect("buffered");
    let refused = text(&cluster.okapifs(&["machine", "remove", "laptop", "--yes"]));
    assert!(refused.contains("has not saved its changes"), "{refused}");
    signal(libc::SIGCONT);
    shell(&laptop, "sync first; mkdir new");

    let closed = std::thread::scope(|scope| {
        let removal = scope.spawn(|| cluster.have_done(&["machine", "remove", "laptop", "--yes"]));
        let write =
            |number: &usize| fs::write(laptop.join(format!("new/{number}")), "data").is_ok();
        (0..).take_while(|number| !removal.is_finished() && write(number)).count()
    });
    for name in (0..closed).map(|number| format!("new/{number}")).chain(["first".to_owned()]) {
        assert_eq!(fs::read(cluster.mnt().join(&name)).ok(), Some(b"data".to_vec()), "{name}");
    }
    assert_eq!(cluster.status()["mirrors"], serde_json::json!([]));
}

fn a_stolen_machine_loses_its_tokens_and_its_lent_server() {
    let (cluster, _, used) = with_laptop();
    cluster.have_done(&["client", "set", "laptop", "--admin"]);
    let new_token = |by| success(&mut on(&cluster, by, "token new --role client --admin"));
    let created = new_token("laptop");
    assert!(join(&cluster, &new_token("laptop"), "friend").status.success());
    assert!(join(&cluster, &new_token("friend"), "stranger").status.success());
    lend(&cluster);

    let said = text(&cluster.okapifs(&["machine", "remove", "laptop", "--stolen", "--yes"]));
    for words in ["id:friend and id:stranger", "the files in /v,", "removed lent-laptop"] {
        assert!(said.contains(words), "{words}: {said}");
    }
    for token in [used, created] {
        assert!(text(&join(&cluster, &token, "thief")).contains("it was revoked"));
    }
}

fn a_lender_and_an_absent_disk_return_under_a_new_authority() {
    let (mut cluster, laptop, _) = with_laptop();
    let (root, scratch) = (cluster.root().display().to_string(), cluster.scratch().to_owned());
    lend(&cluster);
    shell(&laptop, "echo lent > v/file; sync v/file");
    cluster.have_done(&["up", &root, "--servers", "4", "--detach"]);
    success(Command::new(OKAPIFS).arg("umount").arg(&laptop));
    // This waits for the metadata backups.
    cluster.have_done(&["client", "set", "laptop", "--rw"]);
    cluster.down();
    shell(
        &scratch,
        &format!("mkdir away; mv {root}/server-4 away; rm -r {root}/monitor-* {root}/ca"),
    );

    cluster.have_done(&["recover", &root, "--yes", "--lost", "server-4"]);
    cluster.have_done(&["up", &root, "--detach"]);
    success(&mut on(&cluster, &root, "server add --disk away"));
    cluster.wait_server("server-4", true);
    let joined =
        join(&cluster, &success(&mut on(&cluster, &root, "token new --role client")), "laptop");
    assert!(joined.status.success(), "{}", text(&joined));
    let config = scratch.join("laptop").display().to_string();
    let laptop = cluster.mount_as(&config, &format!("{}:/", monitor(&cluster)));
    cluster.wait_server("lent-laptop", true);
    assert_eq!(shell(&laptop, "cat v/file"), "lent\n");
}
