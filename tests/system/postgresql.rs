//! Tests that only one mount at a time runs PostgreSQL in a data directory.
//!
//! A shell and an `rm` with the server's name stand in for it. With `--long`, `programs` runs the real one.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use crate::common::cluster::{Cluster, send};
use crate::common::daemons::{Mount, need_resend};
use crate::common::mounts::{finish, read_line, shell, spawn, two_mounts};
use crate::common::runner::tests;
use crate::common::wait_for;

tests![
    a_second_server_is_refused_while_the_first_one_runs: Waits,
    a_server_that_was_replaced_during_an_outage_changes_nothing: Waits,
];

const SOON: Duration = Duration::from_secs(60);
/// Starts as the server does on a machine that lacks the process in the PID file. It then appends
/// each line of its input to `table`, except that `fork` starts a backend.
const SERVER: &str = r#"
    { "$0" -f postmaster.pid && set -C && echo $$ > postmaster.pid; } 2>&1 || exit 0
    echo started
    while read line; do
        if [ $line = fork ]; then
            while sleep 0.1 && [ -e postmaster.pid ]; do :; done & echo $!
        else
            sh -c "echo $line >> table && sync table && echo saved" 2>&1
        fi
    done"#;

/// Returns the server, and the first line that it has printed.
fn start(cluster: &Cluster, dir: &Path) -> (Child, String) {
    shell(cluster.scratch(), "mkdir -p rm; ln -sf /bin/sh postgres; ln -sf /bin/rm rm/postgres");
    let mut server = spawn(
        dir,
        &format!("exec {0}/postgres -c '{SERVER}' {0}/rm/postgres", cluster.scratch().display()),
    );
    let said = read_line(&mut server);
    (server, said)
}

fn assert_refused(cluster: &Cluster, dir: &Path) {
    let (server, said) = start(cluster, dir);
    assert!(said.contains("Device or resource busy"), "{said}");
    finish(server);
}

fn insert(server: &mut Child, line: &str) -> String {
    writeln!(server.stdin.as_mut().expect("piped"), "{line}").expect("sent");
    read_line(server)
}

fn a_second_server_is_refused_while_the_first_one_runs() {
    need_resend();
    let (cluster, a, b) = two_mounts();
    let (mut first, said) = start(&cluster, &a);
    assert_eq!(said, "started\n");
    for replace in [|_: &Mount| {}, Mount::crash, Mount::upgrade] {
        replace(&Mount::of(&cluster, &a));
        assert_refused(&cluster, &b);
        assert_eq!(insert(&mut first, "row"), "saved\n");
    }
    let said = shell(&b, "echo > x; mv postmaster.pid y 2>&1; mv x postmaster.pid 2>&1; rm x");
    assert_eq!(said.matches("Device or resource busy").count(), 2, "{said}");
    // A server in another container cannot see the first one either.
    assert_refused(&cluster, &a);
    // A copy of the file belongs to no server.
    fs::create_dir(a.join("copy")).expect("made");
    fs::File::create_new(a.join("copy/postmaster.pid")).expect("created");
    shell(&b, "rm -r copy");

    // A backend outlives the server's main process.
    let backend = insert(&mut first, "fork").trim().parse().expect("its process ID");
    first.kill().and_then(|()| first.wait()).expect("killed");
    assert_refused(&cluster, &b);
    send(backend, libc::SIGKILL);
    let (second, said) = start(&cluster, &b);
    assert_eq!(said, "started\n");
    // The server's own machine may remove the file, as on a local disk.
    shell(&b, "rm postmaster.pid");
    finish(second);
}

fn a_server_that_was_replaced_during_an_outage_changes_nothing() {
    let mut cluster = Cluster::new(3, 2, 1);
    let at = cluster.mount_root_with("nonempty");
    let (mut first, _) = start(&cluster, &at);
    assert_eq!(insert(&mut first, "early"), "saved\n");
    let daemon = Mount::of(&cluster, &at).daemon();
    send(daemon, libc::SIGSTOP);
    let mut second = wait_for("the first server's session ends", SOON, || {
        match start(&cluster, &cluster.mnt()) {
            (server, said) if said == "started\n" => Some(server),
            (refused, _) => Some(finish(refused)).and(None),
        }
    });
    assert_eq!(insert(&mut second, "new"), "saved\n");
    send(daemon, libc::SIGCONT);
    wait_for("the mount takes changes", SOON, || fs::File::create(at.join("probe")).ok());

    let said = insert(&mut first, "late");
    assert!(said.contains("I/O error"), "{said}");
    assert_eq!(shell(&at, "cat table"), "early\nnew\n");
    drop(first.stdin.take());
    first.wait().expect("it ends");
    finish(second);
}
