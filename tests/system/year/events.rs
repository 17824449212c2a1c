//! The events of the year, each with the operator's response from docs/upgrading.md or
//! docs/servers.md.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use super::programs::{Program, Work, is_no_space};
use super::site::{DATABASE_MACHINE, DISK_MIB, LAPTOP, MACHINES, PHOTO_MACHINE, Site, install_on};
use crate::common::cluster::{OKAPIFS, pids_in, send, success};
use crate::common::daemons::kill_all;
use crate::common::disks::{remount, shut_down, unmount};
use crate::common::mounts::shell;
use crate::common::nodes::SLOW;
use crate::common::releases::LEVEL;
use crate::common::wait_until;

pub(super) const TROUBLES: [fn(&mut Site); 6] = [
    shut_down_offline,
    replace_a_dead_disk,
    block_a_port,
    suspend_a_mount,
    reboot_a_machine,
    cut_the_power,
];

const SLEEP: Duration = Duration::from_secs(60);

pub(super) fn upgrade(site: &mut Site) {
    let first = site.random.below(MACHINES.len() as u64) as usize;
    for number in MACHINES.into_iter().cycle().skip(first).take(MACHINES.len()) {
        site.wait_until_healthy();
        site.announce(&format!("machine {number} is upgraded"));
        let machines = &mut site.machines;
        install_on(machines, number, Path::new(OKAPIFS));
        machines.restart_agent(number);
        success(machines.okapifs(number).arg("upgrade").arg(machines.home(number)));
        site.check_programs();
    }
    wait_until("the level rises", SLOW, || {
        let status = site.machines.status(1).unwrap_or_default();
        if status["level"] == LEVEL { Ok(()) } else { Err(status) }
    });
}

pub(super) fn fill_four_fifths(site: &mut Site) {
    site.announce("the cluster is filled to 80 %");
    let mnt = site.machines.mountpoint(PHOTO_MACHINE);
    let used_percent = || {
        let space = rustix::fs::statvfs(&mnt).expect("statvfs");
        let used = space.f_blocks - space.f_bfree;
        100 * used / (used + space.f_bavail)
    };
    while used_percent() < 80 {
        site.films.round().expect("the film fits");
    }
    site.wait_until_healthy();
}

fn shut_down_offline(site: &mut Site) {
    site.announce("the laptop leaves the network, and shuts down");
    let mnt = site.mount_laptop();
    shell(&mnt, "mkdir trip; seq 50000 > trip/notes");
    site.machines.net().cut(LAPTOP);
    site.announce(site.unmount_laptop().trim());
    site.check_programs();
    // The seed draws the length of the absence. Nothing is awaited here.
    std::thread::sleep(Duration::from_secs(site.random.below(SLEEP.as_secs())));
    site.machines.net().heal();
    site.mount_laptop();
    shell(&site.machines.mountpoint(PHOTO_MACHINE), "seq 50000 | cmp - trip/notes");
    site.unmount_laptop();
}

fn replace_a_dead_disk(site: &mut Site) {
    let number = site.random.one_of(&MACHINES);
    site.announce(&format!("the disk of machine {number} dies"));
    let (server, name) = (server_of(site, number), format!("disk{number}"));
    let disk = site.machines.scratch().join(&name).display().to_string();
    site.until_alerted(&format!("the disk of server {server} "), |_| shut_down(&disk));
    fs::remove_file(site.machines.home(number).join(&server)).expect("removed");
    unmount(&disk);
    site.machines.format_disk_of(&name, "ext4", DISK_MIB[number - 1]);
    site.machines.have_done(number, &["server", "add", "--disk", &disk]);
    site.wait_until_said(", 0 shards missing");
    site.machines.have_done(number, &["server", "remove", &server]);
    site.wait_until_space_is_back();
}

fn block_a_port(site: &mut Site) {
    let number = site.random.one_of(&MACHINES);
    site.announce(&format!("a firewall blocks the server of machine {number}"));
    let (name, status) = (server_of(site, number), site.machines.status(1).expect("a status"));
    let server = status["servers"].as_array().into_iter().flatten().find(|it| it["name"] == name);
    let address: SocketAddr =
        server.and_then(|it| it["address"].as_str()?.parse().ok()).expect("it has an address");
    let alert = format!("cannot reach server {name} at {address}");
    site.until_alerted(&alert, |site| site.machines.net().block_port(number, address.port()));
    site.machines.net().heal();
}

/// Stops a mount's daemon and its keeper for longer than its session lasts.
fn suspend_a_mount(site: &mut Site) {
    let number = site.random.one_of(&[DATABASE_MACHINE, PHOTO_MACHINE]);
    site.announce(&format!("the mount of machine {number} sleeps"));
    let pids = pids_in(&site.machines.mountpoint(number));
    assert!(pids.len() >= 2, "{pids:?}");
    pids.iter().for_each(|pid| send(*pid, libc::SIGSTOP));
    std::thread::sleep(SLEEP);
    pids.iter().for_each(|pid| send(*pid, libc::SIGCONT));
}

fn reboot_a_machine(site: &mut Site) {
    let number = site.random.one_of(&MACHINES);
    site.announce(&format!("machine {number} reboots"));
    let work = site.programs.remove(&number).map(Program::stop);
    let (host, machines) = (site.machines.host(number), &mut site.machines);
    wait_until("it is safe to stop", SLOW, || {
        let (is_safe, said) = machines.run(number, &["safe-to-stop", &host]);
        if is_safe { Ok(()) } else { Err(said) }
    });
    machines.have_done(number, &["server", "maintenance", &host]);
    success(machines.okapifs(number).arg("down").arg(machines.home(number)));
    machines.kill(number);
    wait_until("the others miss its server", SLOW, || {
        let status = machines.status(number % MACHINES.len() + 1).unwrap_or_default();
        let mut servers = status["servers"].as_array().into_iter().flatten();
        if servers.any(|server| server["state"] == "down") { Ok(()) } else { Err(status) }
    });
    machines.start(number);
    machines.have_done(number, &["server", "maintenance", &host, "--end"]);
    if let Some(work) = work {
        site.resume(number, work);
    }
}

fn cut_the_power(site: &mut Site) {
    site.announce("all machines lose power");
    std::thread::sleep(Duration::from_millis(site.random.below(1000)));
    // All processes stop first, so that none of them sees its disk fail.
    let pids = pids_in(site.machines.scratch());
    pids.iter().for_each(|pid| send(*pid, libc::SIGSTOP));
    site.disks.iter().for_each(|disk| shut_down(disk));
    kill_all(|| pids_in(site.machines.scratch()));
    MACHINES.into_iter().for_each(|number| site.machines.kill(number));
    // A program may get any error when its own machine loses power.
    let programs = std::mem::take(&mut site.programs).into_iter();
    let works: Vec<_> = programs.map(|(number, program)| (number, program.join().0)).collect();

    site.disks.iter().for_each(|disk| remount(disk));
    MACHINES.into_iter().for_each(|number| site.machines.start(number));
    works.into_iter().for_each(|(number, work)| site.resume(number, work));
}

pub(super) fn fill_up_and_add_a_disk(site: &mut Site) {
    site.announce("the cluster is filled completely");
    site.until_alerted(" is full", |site| {
        let error = std::iter::repeat_with(|| site.films.round()).find_map(Result::err);
        assert!(error.as_deref().is_some_and(is_no_space), "{error:?}");
    });
    site.announce("a disk is added");
    let disk = site.machines.format_disk("disk5", "ext4");
    site.machines.have_done(1, &["server", "add", "--disk", &disk]);
    site.wait_until_space_is_back();
}

/// Returns the name of a machine's only server.
fn server_of(site: &Site, number: usize) -> String {
    shell(&site.machines.home(number), "printf %s server-*")
}
