//! Tests the order of a machine's shutdown without systemd. `tests/installed/power` uses a real one.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::thread;
use std::time::Duration;

use crate::common::cluster::{need_fuse, success};
use crate::common::nodes::Machines;
use crate::common::runner::tests;
use crate::common::stays;
use crate::common::tools::need;

tests![
    a_node_stops_after_the_mounts_of_other_machines_that_shut_down,
    fstab_mounts_are_ordered_between_the_vpn_and_their_users,
];

fn begin_shutdown(machines: &Machines, number: usize) {
    fs::create_dir(machines.programs(number)).expect("made");
    let systemctl = machines.programs(number).join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\necho stopping\nexit 1\n").expect("written");
    fs::set_permissions(systemctl, fs::Permissions::from_mode(0o755)).expect("set");
}

fn a_node_stops_after_the_mounts_of_other_machines_that_shut_down() {
    need_fuse();
    let mut machines = Machines::new(0);
    let command = machines.init();
    machines.join(&command, &["--no-monitor"]);
    // The warning about this file shows that the leader has heard from the second agent.
    fs::write(machines.home(2).join("mirrors.toml"), "invalid").expect("written");
    let at = machines.mount(2);
    machines.wait_until_said(1, "mirrors.toml");
    begin_shutdown(&machines, 1);
    begin_shutdown(&machines, 2);
    thread::scope(|scope| {
        let first = scope.spawn(|| machines.have_done(1, &["down"]));
        stays("the monitor's node waits", Duration::from_secs(2), || !first.is_finished());
        fs::write(at.join("last"), "unsynced").expect("written");
        let second = machines.have_done(2, &["down"]);
        assert!(second.starts_with("stopped") && second.trim().lines().count() == 1, "{second}");
        let first = first.join().expect("it has stopped");
        assert!(first.contains(&format!("waiting for {}:", machines.host(2))), "{first}");
        assert!(!first.contains("although"), "{first}");
    });
}

fn fstab_mounts_are_ordered_between_the_vpn_and_their_users() {
    need(&["findmnt", "systemd-escape"]);
    let dir = tempfile::tempdir().expect("temporary directory");
    let fstab = dir.path().join("fstab");
    let lines = "a:/ /remote okapifs _netdev,nofail 0 0\na:/ /local okapifs defaults 0 0\n\
        a:/ /late okapifs _netdev,nofail,x-systemd.after=libvirtd.service 0 0\n";
    std::os::unix::fs::symlink("/var/mnt", dir.path().join("mnt")).expect("linked");
    let linked = format!("a:/ {}/mnt/caf\u{e9} okapifs _netdev 0 0\n", dir.path().display());
    fs::write(&fstab, format!("{lines}{linked}")).expect("written");
    let generator = concat!(env!("CARGO_MANIFEST_DIR"), "/mount-helpers/okapifs-generator");
    success(
        Command::new("sh")
            .arg(generator)
            .arg(dir.path())
            .env("LIBMOUNT_FSTAB", fstab)
            .env("LANG", "C"),
    );
    assert!(dir.path().join(r"var-mnt-caf\xc3\xa9.mount.d").exists(), "systemd resolves links");
    let order = fs::read_to_string(dir.path().join("remote.mount.d/okapifs.conf")).expect("there");
    assert!(order.contains("After=okapifs-agent.service tailscaled.service\n"), "{order}");
    assert!(order.contains("Before=remote-fs.target\n"), "{order}");
    assert!(!dir.path().join("local.mount.d").exists(), "that would be a cycle");
    let order = fs::read_to_string(dir.path().join("late.mount.d/okapifs.conf")).expect("there");
    assert!(!order.contains("Before="), "libvirtd starts after remote-fs.target: {order}");
}
