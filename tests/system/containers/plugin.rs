//! The volume plugin, with Docker and with Podman.

use super::site::{Site, TOOLS};
use crate::common::daemons::need_resend;
use crate::common::runner::{only_if_long, tests};

tests![
    the_docker_manual_leads_to_a_shared_volume,
    the_podman_manual_leads_to_a_shared_volume,
    a_docker_container_survives_restarts_and_kills,
    a_podman_container_survives_restarts_and_kills,
    docker_waits_for_the_cluster_after_a_reboot,
    the_plugin_applies_options_and_explains_mistakes,
    an_interrupted_deletion_is_finished,
];

const WHY_LONG: &str = "one test for each engine is enough for every change";

/// Follows the engine's page, which leaves the volume `photos`.
fn with_volume(engine: &str) -> Site {
    let site = Site::new();
    for host in [2, 3] {
        let token = site.run(1, "okapifs token new --role client");
        site.run(host, &format!("okapifs join host1 {token}"));
        start_engine(&site, host, engine);
        site.run(host, &format!("{engine} tag {TOOLS} docker.io/library/busybox"));
    }
    assert_eq!(site.follow(engine), "hello");
    assert_eq!(site.run(1, "cat /mnt/okapi/containers/photos/greeting"), "hello");
    site
}

fn start_engine(site: &Site, host: u8, engine: &str) {
    let options = if engine == "docker" { " --live-restore" } else { "" };
    site.script(&format!("engine {host} {engine}{options}"));
}

fn the_docker_manual_leads_to_a_shared_volume() {
    only_the_last_user_deletes_a_volume("docker");
}

fn the_podman_manual_leads_to_a_shared_volume() {
    only_the_last_user_deletes_a_volume("podman");
}

fn only_the_last_user_deletes_a_volume(engine: &str) {
    let site = with_volume(engine);
    let mounts =
        format!("{engine} run --rm --network none -v photos:/photos busybox cat /proc/mounts");
    site.run(2, &format!("{mounts} | grep ' /photos .*nosuid,nodev'"));
    site.fails(
        2,
        &format!("{engine} volume create --driver okapifs -o siez=1G other"),
        "is invalid: use size",
    );
    site.run(3, &format!("{engine} volume create --driver okapifs unused"));
    match engine {
        "podman" => site.run(2, "podman volume reload"),
        _ => site.run(2, "test $(date +%s -d $(docker volume inspect -f {{.CreatedAt}} unused)) -gt $(date +%s -d -1hour)"),
    };
    site.fails(2, &format!("{engine} volume rm unused"), "is also used by host3");
    site.run(3, &format!("{engine} volume rm unused"));
    site.fails(2, &format!("{engine} volume rm photos"), "is also used by host3");
    site.run(1, "test -s /mnt/okapi/containers/photos/greeting");
    site.run(3, &format!("{engine} volume rm photos"));
    site.eventually(1, "test ! -e /mnt/okapi/containers/photos");
    site.run(1, "okapifs events | grep 'host3 deleted it with 1 file'");
    if engine == "podman" {
        site.run(2, "podman volume reload");
    }
    assert_eq!(site.run(2, &format!("{engine} volume ls -q")), "");
}

fn a_docker_container_survives_restarts_and_kills() {
    a_container_survives_restarts_and_kills("docker");
}

fn a_podman_container_survives_restarts_and_kills() {
    a_container_survives_restarts_and_kills("podman");
}

fn a_container_survives_restarts_and_kills(engine: &str) {
    only_if_long(WHY_LONG);
    need_resend();
    let site = with_volume(engine);
    let run = |line: &str| site.run(2, &format!("{engine} {line}"));
    run("volume create --driver okapifs -o size=8M small");
    site.fails(
        2,
        &format!(
            "{engine} run --rm -v small:/data busybox dd if=/dev/zero of=/data/big bs=1M count=9"
        ),
        "quota exceeded",
    );
    run("run --rm -v small:/data busybox truncate -s 6M /data/big");
    let count = "exec 3>> /data/numbers; flock 3; until [ -e /data/stop ]; do n=$((n + 1)); echo $n >&3; ls /data > /dev/null; usleep 10000; done; echo $n";
    run(&format!(
        "run -d --name writer -v /usr/bin/flock:/bin/flock:ro -v small:/data busybox sh -ec '{count}'"
    ));
    let numbers = "/mnt/okapi/containers/small/numbers";
    let keeps_writing = || {
        site.eventually(1, &format!("test -s {numbers}"));
        let before = site.run(1, &format!("wc -l < {numbers}"));
        site.eventually(1, &format!("test $(wc -l < {numbers}) -gt $(({before} + 10))"));
        site.run(1, &format!("! flock --nonblock {numbers} true"));
    };
    keeps_writing();
    run("cp writer:/data/big /run/copy");
    site.kill(2, "plugin");
    site.start_plugin(2);
    if engine == "docker" {
        site.kill(2, "dockerd");
        start_engine(&site, 2, engine);
    }
    for _ in 0..5 {
        site.kill_mount(2);
        keeps_writing();
    }
    run("exec writer touch /data/stop");
    assert_eq!(run("wait writer"), "0");
    site.run(1, &format!("seq {} | cmp - {numbers}", run("logs writer 2>&1")));

    site.kill_mount_and_keeper(2);
    assert_eq!(run("run --rm -v photos:/data busybox cat /data/greeting"), "hello");
    // Podman has no daemon, so only a reboot restarts it.
    reboot(&site, engine);
    run("start --attach writer");
    run("rm writer");
    run("volume rm small");
    site.wait_until_servers_hold_less_than(1 << 20);
}

fn reboot(site: &Site, engine: &str) {
    site.script("host off 2");
    site.script("host boot 2");
    site.start_plugin(2);
    start_engine(site, 2, engine);
}

fn docker_waits_for_the_cluster_after_a_reboot() {
    only_if_long(WHY_LONG);
    let site = with_volume("docker");
    site.run(1, "okapifs down /var/lib/okapifs");
    reboot(&site, "docker");
    site.run(2, "docker volume inspect photos | grep '\"error\"'");
    assert_eq!(site.run(2, "docker volume ls --format '{{.Driver}} {{.Name}}'"), "okapifs photos");
    site.run(2, "docker create --name reader -v photos:/data:nocopy busybox cat /data/greeting");
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| site.run(2, "docker start --attach reader"));
        site.fails(2, "docker volume create -d okapifs other", "the cluster cannot be reached");
        assert!(!reader.is_finished());
        site.start_cluster();
        assert_eq!(reader.join().expect("it has waited"), "hello");
    });
}

fn the_plugin_applies_options_and_explains_mistakes() {
    only_if_long(WHY_LONG);
    let site = with_volume("docker");
    site.run(1, "cd /mnt/okapi/containers; mkdir -p full/inner; ln -s .. link");
    for (arguments, words) in [
        ("../outside", "not a valid volume name"),
        (".snapshot", "not a valid volume name"),
        ("link", "is not a directory"),
        ("full", "only an empty directory"),
        ("-o size=lots new", "size=lots"),
        ("-o class=ssd new", "no server is of class ssd"),
        ("-o encrypt new", "okapifs key save"),
    ] {
        site.fails(2, &format!("docker volume create -d okapifs {arguments}"), words);
    }
    assert_eq!(
        site.run(1, "cd /mnt/okapi; echo *; cd containers; echo *"),
        "containers\nfull link photos"
    );

    site.run(1, "okapifs key save --yes /run/key");
    let create = "docker volume create -d okapifs -o encrypt-names -o uid=1000 -o mode=700 -o protect=1d safe";
    std::thread::scope(|scope| {
        scope.spawn(|| site.run(2, create));
        site.run(3, create);
    });
    site.run(
        2,
        "docker run --rm -u 1000 -v safe:/data busybox sh -c 'echo confidential > /data/file'",
    );
    assert_eq!(site.run(1, "cat /mnt/okapi/containers/safe/file"), "confidential");
    site.run(1, "! grep -rq confidential /var/lib/okapifs/server-*");
    site.fails(3, "docker volume rm safe", "also used by host2");
    site.fails(2, "docker volume rm safe", "is protected");

    site.fails(1, "okapifs client set host2 --volumes /missing", "mkdir");
    site.fails(1, "okapifs token new --role node --reusable", "only for ordinary clients");
    site.run(1, "okapifs client set host2 --volumes none; okapifs client list | grep 'host3 .*volumes=/containers'");
    site.fails(2, "docker volume create -d okapifs new", "okapifs client set host2 --volumes");
    site.run(1, "okapifs volume delete --yes /mnt/okapi/containers/photos; okapifs check");
    assert_eq!(site.run(3, "docker volume ls -q"), "safe");
}

fn an_interrupted_deletion_is_finished() {
    only_if_long(WHY_LONG);
    let site = with_volume("docker");
    site.run(2, "docker volume create -d okapifs large");
    site.run(1, "cd /mnt/okapi/containers/large; ln -s ../photos link; mkdir -p $(seq -s / 100) many; cd many; seq 5000 | xargs touch");
    site.run(2, "docker volume rm large; kill -STOP $(cat /run/plugin.pid)");
    site.run(1, "test -d /mnt/okapi/containers/large");
    assert_eq!(site.run(3, "docker volume ls -q"), "photos");
    reboot(&site, "docker");
    // The speed depends on the machine's load, so each step has its own deadline.
    for left in (1..10).rev().map(|step| step * 500) {
        site.eventually(
            1,
            &format!("test $(stat -c %s /mnt/okapi/containers/large/many || echo 0) -le {left}"),
        );
    }
    site.eventually(1, "test ! -e /mnt/okapi/containers/large");
    site.run(1, "test -s /mnt/okapi/containers/photos/greeting; okapifs check");
}
