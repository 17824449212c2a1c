//! Tests that this program refuses to upgrade a running cluster from before the previous release,
//! and that both ways in its message work.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use crate::common::cluster::{Cluster, DETECTION, OKAPIFS, pids_in, send, success, text};
use crate::common::daemons::Mount;
use crate::common::releases::{
    LEVEL, PREVIOUS_LEVEL, previous_program, released_program, upgrade_machine, wait_for_level,
};
use crate::common::runner::tests;
use crate::common::wait_for;

tests![
    it_is_upgraded_by_way_of_the_previous_release,
    it_is_stopped_and_migrated,
    a_new_monitor_does_not_start_beside_it,
    a_mount_that_outlives_it_stops_the_migration,
];

/// Returns a cluster of 0.3.0 with an open file, after each kind of upgrade has been refused.
fn after_refusals() -> (Cluster, File) {
    let cluster = Cluster::of_older_release(&released_program("c3197f61"));
    wait_until_healthy(&cluster);
    let mut file = File::create(cluster.mnt().join("log")).expect("created");
    file.write_all(b"before\n").expect("written");
    let (mount, processes) = (Mount::of(&cluster, &cluster.mnt()), pids_in(cluster.scratch()));
    let refuses = |command: &mut Command| {
        let output = command.output().expect("it can be run");
        let said = text(&output);
        assert!(!output.status.success(), "{said}");
        assert!(said.contains("runs at level 5. Upgrade it to 0.4.0 first"), "{said}");
    };
    let preinst = Path::new(env!("CARGO_MANIFEST_DIR")).join(".ci/debian/preinst");
    let path = format!("{}:/usr/bin:/bin", cluster.scratch().display());
    let mut package = Command::new("sh");
    package.arg(preinst).arg("upgrade").env("PATH", path).env("OKAPIFS_CLUSTER", cluster.root());
    refuses(&mut package);

    cluster.install(|path| fs::copy(OKAPIFS, path).map(drop));
    refuses(Command::new(cluster.scratch().join("okapifs")).arg("upgrade").arg(cluster.root()));
    let after = pids_in(cluster.scratch());
    assert!(processes.iter().all(|pid| after.contains(pid)), "{processes:?}, then {after:?}");

    let daemon = mount.daemon();
    send(daemon, libc::SIGUSR2);
    wait_for("the new daemon gives up", DETECTION, || {
        cluster.mount_log().contains("no process took over").then_some(())
    });
    assert_eq!(mount.daemon(), daemon);
    file.write_all(b"after\n").expect("written");
    (cluster, file)
}

/// Asks the installed program for the status.
fn wait_until_healthy(cluster: &Cluster) {
    wait_for("the old cluster is healthy", DETECTION, || {
        let mut status = Command::new(cluster.scratch().join("okapifs"));
        let output = status.arg("status").env("OKAPIFS_CLUSTER", cluster.root()).output().ok()?;
        text(&output).contains("health ok").then_some(())
    });
}

fn assert_whole(cluster: &Cluster) {
    assert_eq!(fs::read_to_string(cluster.mnt().join("log")).expect("read"), "before\nafter\n");
    cluster.wait_healthy();
    cluster.assert_clean();
}

fn it_is_upgraded_by_way_of_the_previous_release() {
    let (cluster, file) = after_refusals();
    for (program, level) in [(previous_program(), PREVIOUS_LEVEL), (OKAPIFS.into(), LEVEL)] {
        cluster.install_program(&program);
        upgrade_machine(&cluster, level);
    }
    file.sync_all().expect("no write has failed");
    assert_whole(&cluster);
}

fn it_is_stopped_and_migrated() {
    let (cluster, file) = after_refusals();
    drop(file);
    cluster.down();
    success(Command::new(cluster.scratch().join("okapifs")).arg("upgrade").arg(cluster.root()));
    cluster.up();
    wait_for_level(&cluster, LEVEL);
    assert_whole(&cluster);
}

/// The agent restarts a monitor from an executable that was replaced by hand.
fn a_new_monitor_does_not_start_beside_it() {
    let (cluster, file) = after_refusals();
    send(pids_in(&cluster.root().join("monitor-3"))[0], libc::SIGTERM);
    wait_for("the monitor names an older process", DETECTION, || {
        let log = fs::read_to_string(cluster.root().join("logs/monitor-3.log")).ok()?;
        log.contains("older okapifs").then_some(())
    });
    file.sync_all().expect("the other monitors still serve");
    cluster.install_program(&released_program("c3197f61"));
    wait_until_healthy(&cluster);
}

/// The mount has a write that only an older cluster can take.
fn a_mount_that_outlives_it_stops_the_migration() {
    let (cluster, mut file) = after_refusals();
    let mount = pids_in(&cluster.mnt());
    cluster.kill_agent();
    for pid in pids_in(cluster.scratch()).into_iter().filter(|pid| !mount.contains(pid)) {
        send(pid, libc::SIGKILL);
    }
    file.write_all(b"unsaved\n").expect("written");
    let mut up = Command::new(cluster.scratch().join("okapifs"));
    let output = up.arg("up").arg(cluster.root()).arg("--detach").output().expect("it can be run");
    let reason = format!("the mount at {} still runs an older okapifs", cluster.mnt().display());
    assert!(!output.status.success() && text(&output).contains(&reason), "{}", text(&output));

    cluster.install(|path| fs::copy(previous_program(), path).map(drop));
    cluster.up();
    file.sync_all().expect("the write is saved");
}
