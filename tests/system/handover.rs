//! Tests of upgrades in which a mount's new process continues on the old one's kernel connection.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::mem::MaybeUninit;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock, inotify};

use crate::common::cluster::{Cluster, OKAPIFS, pids_in, send, success};
use crate::common::mounts::shell;
use crate::common::runner::{long, tests};
use crate::common::tools::need;
use crate::common::{ledger, wait_for};
use crate::posix::calls::Mapping;
use crate::posix::suites::fsx;
use crate::upgrade::{ends, is_alive};

tests![
    programs_run_through_upgrades,
    what_programs_hold_survives_an_upgrade,
    locks_and_their_waiters_survive_an_upgrade,
    a_failed_upgrade_leaves_the_mount_as_it_was,
    a_mount_without_agent_is_guarded_after_an_upgrade,
];

const SOON: Duration = Duration::from_secs(60);

/// Upgrades the first mount, and checks that the old process exits and the device number stays.
pub(crate) fn upgrade(cluster: &Cluster) {
    let device = || fs::metadata(cluster.mnt()).expect("it is mounted").dev();
    let (old, before) = (cluster.mount_pid(0), device());
    send(old, libc::SIGUSR2);
    wait_for("another process takes over", SOON, || (cluster.mount_pid(0) != old).then_some(()));
    ends(old);
    assert_eq!(device(), before);
}

fn spawn(dir: &Path, script: &str) -> Child {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh can be run")
}

fn read_line(child: &mut Child) -> String {
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut line).expect("read");
    line
}

/// Closes the input of a script, and returns the rest of its output.
fn finish(child: Child) -> String {
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn programs_run_through_upgrades() {
    need(&["sqlite3"]);
    let mut cluster = Cluster::supervised(3, 2, 1);
    let (mnt, other) = (cluster.mnt(), cluster.add_mount());
    let programs = ledger::start(&mnt, "ledger");
    shell(&mnt, "sqlite3 db 'create table t(x)'");
    let insert = "n=0; until [ -e enough ]; do \
        sqlite3 -cmd '.timeout 60000' db 'insert into t values(1)'; n=$((n + 1)); done; echo $n";
    let writers = [&mnt, &mnt].map(|dir| spawn(dir, insert));
    thread::scope(|scope| {
        let checked = scope.spawn(|| fsx(&cluster, [&mnt, &mnt], 41));
        for _ in 0..if long() { 100 } else { 3 } {
            programs.work_on(20);
            upgrade(&cluster);
        }
        checked.join().expect("fsx has found no error");
    });
    fs::write(mnt.join("enough"), "").expect("written");
    let rows: u64 =
        writers.map(|it| finish(it).trim().parse::<u64>().expect("a number")).iter().sum();
    println!("through upgrades: {}", programs.finish());
    let found = shell(&other, "sqlite3 db 'pragma integrity_check; select count(*) from t'");
    assert_eq!(found, format!("ok\n{rows}\n"));
    cluster.assert_clean();
}

fn what_programs_hold_survives_an_upgrade() {
    need(&["unshare"]);
    let mut cluster = Cluster::supervised(3, 2, 1);
    let (mnt, other) = (cluster.mnt(), cluster.add_mount());
    shell(
        &mnt,
        "mkdir app inner many watched; echo old | tee shared app/file single target; cd many; touch $(seq 1000)",
    );
    shell(&mnt, &format!("{OKAPIFS} snapshot create S ."));
    let open =
        |name: &str| File::options().read(true).write(true).open(mnt.join(name)).expect("opened");
    let (shared, past) =
        (open("shared"), File::open(mnt.join(".snapshot/S/shared")).expect("opened"));
    let seen = Mapping::of(&shared, 4, libc::MAP_SHARED).expect("mapped");
    assert_eq!(seen.bytes(0, 4), b"old\n");
    fs::write(mnt.join("mapped"), "......").expect("written");
    let mapped = Mapping::of(&open("mapped"), 6, libc::MAP_SHARED).expect("mapped");
    mapped.write(0, b"one");
    let mut listing = fs::read_dir(mnt.join("many")).expect("opened");
    listing.next().expect("an entry").expect("read");
    let watcher = inotify::init(inotify::CreateFlags::CLOEXEC).expect("made");
    inotify::add_watch(&watcher, mnt.join("watched"), inotify::WatchFlags::CREATE).expect("added");
    // A container with bind mounts, a mount inside the mount, and a nameless file.
    let script = "mount -t tmpfs none inner; echo inner > inner/file; mount --bind single target; mount --bind app /mnt; cd /mnt; \
        exec 3> gone 4< gone; rm gone; echo before >&3; echo ready; cat > /dev/null; \
        echo after >&3; cat - file \"$OLDPWD/inner/file\" \"$OLDPWD/target\" <&4";
    let mut container = spawn(&mnt, &format!("exec unshare --mount sh -ec '{script}'"));
    assert_eq!(read_line(&mut container), "ready\n");

    upgrade(&cluster);
    upgrade(&cluster);

    fs::remove_file(other.join("single")).expect("removed");
    assert_eq!(finish(container), "before\nafter\nold\ninner\nold\n");
    mapped.write(3, b"two");
    mapped.sync().expect("synced");
    assert_eq!(fs::read_to_string(other.join("mapped")).expect("read"), "onetwo");
    File::options()
        .write(true)
        .open(other.join("shared"))
        .and_then(|it| it.write_all_at(b"new", 0))
        .expect("written");
    assert_eq!(seen.bytes(0, 4), b"new\n");
    assert_eq!(std::io::read_to_string(past).expect("read"), "old\n");
    assert_eq!(listing.count(), 999);
    fs::write(mnt.join("watched/new"), "").expect("written");
    let mut buffer = [MaybeUninit::uninit(); 512];
    assert_eq!(
        inotify::Reader::new(&watcher, &mut buffer).next().expect("an event").file_name(),
        Some(c"new")
    );
    let pid = cluster.mount_pid(0);
    wait_for("the monitors know the new process", SOON, || {
        let status = cluster.status();
        let mut sessions = status["clients"].as_array().expect("a list").iter();
        (sessions.len() == 2 && sessions.any(|session| session["pid"] == pid)).then_some(())
    });
    cluster.assert_clean();
}

fn locks_and_their_waiters_survive_an_upgrade() {
    need(&["flock"]);
    let mut cluster = Cluster::supervised(3, 2, 1);
    let (mnt, other) = (cluster.mnt(), cluster.add_mount());
    let [mut held, ranged] =
        ["held", "ranged"].map(|name| File::create(mnt.join(name)).expect("made"));
    held.lock().expect("free");
    fcntl_lock(&ranged, FlockOperation::LockExclusive).expect("free");
    let waits_for_it = |script: &str| {
        let waiter = spawn(&mnt, script);
        wait_for("it waits", SOON, || {
            let call = fs::read_to_string(format!("/proc/{}/syscall", waiter.id())).ok()?;
            call.starts_with(&format!("{} ", libc::SYS_flock)).then_some(())
        });
        waiter
    };
    let (waiter, mut killed) =
        (waits_for_it("exec flock held cat held"), waits_for_it("exec flock held true"));
    let mut impatient = waits_for_it("exec flock --timeout 600 --conflict-exit-code 7 held true");

    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let [held, ranged] =
                ["held", "ranged"].map(|name| File::create(other.join(name)).expect("opened"));
            while !is_over.load(Ordering::Relaxed) {
                assert!(held.try_lock().is_err(), "another mount has got the flock");
                fcntl_lock(&ranged, FlockOperation::NonBlockingLockExclusive)
                    .expect_err("it is held");
            }
        });
        let upgraded = scope.spawn(|| (0..2).for_each(|_| upgrade(&cluster))).join();
        is_over.store(true, Ordering::Relaxed);
        upgraded.expect("it is upgraded");
    });

    // Signals still end the waits.
    killed.kill().and_then(|()| killed.wait()).expect("it ends");
    assert!(impatient.try_wait().expect("ours").is_none());
    send(impatient.id(), libc::SIGTERM);
    impatient.wait().expect("it ends");
    held.write_all(b"written under the lock").expect("written");
    drop((held, ranged));
    assert_eq!(finish(waiter), "written under the lock");
    let ranged = File::create(other.join("ranged")).expect("opened");
    fcntl_lock(&ranged, FlockOperation::NonBlockingLockExclusive).expect("it is free");
}

fn a_failed_upgrade_leaves_the_mount_as_it_was() {
    let cluster = Cluster::installed(3, 2, 1);
    let (mnt, old) = (cluster.mnt(), cluster.mount_pid(0));
    let mut file = File::create(mnt.join("file")).expect("made");
    file.lock().expect("free");
    // A successor that accepts the offer and then hangs: it sends the format and `true`.
    cluster.install(|path| {
        let (format, accepts) = (r"\4\0\0\0\0\0\0\0\1\0\0\0", r"\1\0\0\0\0\0\0\0\1");
        fs::write(path, format!("#!/bin/sh\nprintf '{format}{accepts}' >&0\nexec sleep 600\n"))?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))
    });
    send(old, libc::SIGUSR2);
    let mut written = 0;
    wait_for("the upgrade is given up", SOON, || {
        file.write_all(b"x").expect("written");
        written += 1;
        cluster.mount_log().contains("the new process does not answer").then_some(())
    });
    cluster.install(|path| fs::copy(OKAPIFS, path).map(drop));
    file.sync_all().expect("the lock is still held");
    assert_eq!(cluster.mount_pid(0), old);
    upgrade(&cluster);
    assert_eq!(file.metadata().expect("it is open").len(), written);
    cluster.assert_clean();
}

fn a_mount_without_agent_is_guarded_after_an_upgrade() {
    let mut cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mount_root_with("noatime");
    let pid = || {
        let running = fs::read(cluster.root().join("run/mount-other1.json")).ok()?;
        let running: serde_json::Value = serde_json::from_slice(&running).ok()?;
        u32::try_from(running["pid"].as_u64()?).ok()
    };
    let replace = |signal| {
        let old = pid().expect("it runs");
        send(old, signal);
        wait_for("another process serves the mount", SOON, || pid().filter(|new| *new != old));
        ends(old);
    };
    let (mut file, before) = (File::create(mnt.join("file")).expect("made"), pids_in(&mnt));
    replace(libc::SIGUSR2);
    assert!(!before.into_iter().any(is_alive), "the old guard is still there");
    file.write_all(b"kept").and_then(|()| file.sync_all()).expect("written");
    drop(file);

    replace(libc::SIGKILL);
    replace(libc::SIGUSR2);
    fs::write(mnt.join("last"), "saved by umount").expect("written");
    success(Command::new(OKAPIFS).arg("umount").arg(&mnt));
    assert_eq!(shell(&cluster.mnt(), "cat file last"), "keptsaved by umount");
}
