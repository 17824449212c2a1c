//! Tests that only one mount at a time runs PostgreSQL in a data directory.
//!
//! A shell with the server's name stands in for it. With `--long`, `programs` runs the real one.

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
/// each line of its input to `table`.
const SERVER: &str = r#"
    { rm -f postmaster.pid && set -C && echo $$ > postmaster.pid; } 2>&1 || exit 0
    echo started
    while read line; do sh -c "echo $line >> table && sync table && echo saved" 2>&1; done"#;

/// Returns the server, and the first line that it has printed.
fn start(cluster: &Cluster, dir: &Path) -> (Child, String) {
    let program = cluster.scratch().join("postgres");
    if !program.exists() {
        std::os::unix::fs::symlink("/bin/sh", &program).expect("linked");
    }
    let mut server = spawn(dir, &format!("exec {} -c '{SERVER}'", program.display()));
    let said = read_line(&mut server);
    (server, said)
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
        let (second, said) = start(&cluster, &b);
        assert!(said.contains("Device or resource busy"), "{said}");
        finish(second);
        assert_eq!(insert(&mut first, "row"), "saved\n");
    }
    // A copy of the file belongs to no server.
    fs::create_dir(a.join("copy")).expect("made");
    fs::File::create_new(a.join("copy/postmaster.pid")).expect("created");
    shell(&b, "rm -r copy");

    finish(first);
    let second = wait_for("the other machine takes over", SOON, || match start(&cluster, &b) {
        (server, said) if said == "started\n" => Some(server),
        (refused, _) => Some(finish(refused)).and(None),
    });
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
