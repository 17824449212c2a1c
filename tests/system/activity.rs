//! Tests of `okapifs who`, `top --all` and `watch` with real programs on two mounts.

use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::common::cluster::{Cluster, OKAPIFS, parse_json, send, text};
use crate::common::daemons::{Mount, need_resend};
use crate::common::mounts::{messages, shell, two_mounts};
use crate::common::runner::tests;
use crate::common::tools::with_fake_clock;
use crate::common::{wait_for, wait_until};

tests![
    who_names_the_holder_and_the_waiter_even_if_a_mount_is_stopped,
    top_finds_the_busy_program_and_mounts_report_only_to_viewers,
    watch_prints_each_change_with_its_plain_name,
    touches_wake_a_watcher_and_change_nothing,
    a_gap_wakes_the_top_directory_even_if_no_ctime_is_recent,
    moved_directories_stay_visible_beside_touches,
    who_and_watch_find_the_files_of_a_mount_with_inode32,
];

const PATIENCE: Duration = Duration::from_secs(90);
/// The name of a program and of a file. Scripts have it as `$ODD`.
const ODD: &str = "<b>\x1b[2J\n";

/// A script that runs until this is dropped.
struct Script {
    child: Child,
    log: PathBuf,
}

impl Script {
    fn start(cluster: &Cluster, dir: &Path, script: &str) -> Self {
        Self::start_in(Command::new("sh"), cluster, dir, script)
    }

    fn start_in(mut sh: Command, cluster: &Cluster, dir: &Path, script: &str) -> Self {
        let (output, log) = tempfile::NamedTempFile::new_in(cluster.scratch())
            .expect("created")
            .keep()
            .expect("kept");
        sh.args(["-ec", &format!("exec 2>&1; {script}")]).current_dir(dir).stdout(output);
        sh.env("ODD", ODD).env("OKAPIFS", OKAPIFS).env("SCRATCH", cluster.scratch());
        sh.env("CLUSTER", cluster.root());
        Self { child: sh.process_group(0).spawn().expect("started"), log }
    }

    fn wait_for(&self, wanted: &str) -> String {
        wait_until(wanted, PATIENCE, || {
            let output = fs::read_to_string(&self.log).expect("read");
            if output.contains(wanted) { Ok(output) } else { Err(output) }
        })
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        kill_process_group(Pid::from_child(&self.child), Signal::KILL).expect("killed");
        self.child.wait().expect("ended");
    }
}

/// Returns two mounts' paths of the volume `/v`, which encrypts its names.
fn secret_volume() -> (Cluster, PathBuf, PathBuf) {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let (a, b) = (cluster.mnt(), cluster.add_mount());
    cluster.save_key();
    cluster.have_done(&["volume", "create", &a.join("v").to_string_lossy(), "--encrypt-names"]);
    (cluster, a.join("v"), b.join("v"))
}

/// Runs a command until its output has all these texts.
pub(crate) fn shows(cluster: &Cluster, command: &[&str], wanted: &[&str]) -> String {
    wait_until(&format!("{command:?} shows {wanted:?}"), PATIENCE, || {
        let output = text(&cluster.okapifs(command));
        assert!(!output.contains('\x1b'), "{output:?}");
        if wanted.iter().all(|it| output.contains(it)) { Ok(output) } else { Err(output) }
    })
}

fn who_names_the_holder_and_the_waiter_even_if_a_mount_is_stopped() {
    let (cluster, a, b) = secret_volume();
    let hold = r#"ln -s /usr/bin/flock "$SCRATCH/$ODD"; ln -s "../v/$ODD" link; exec 9> ../left; flock 9
        exec "$SCRATCH/$ODD" "$ODD" sh -c 'echo held; sleep 600'"#;
    let holder = Script::start(&cluster, &a, hold);
    holder.wait_for("held");
    let waiter = Script::start(&cluster, &b, "exec flock -s link true");
    let link = &*a.join("link").to_string_lossy().into_owned();
    let (holding, waiting) =
        (format!("{ODD:?} ({})", holder.child.id()), format!("flock ({})", waiter.child.id()));
    let all =
        [&holding, &waiting, "for a read lock", "holds a write lock", r#""/v/<b>\u{1b}[2J\n""#];
    assert!(!shows(&cluster, &["who", link], &all).contains("/left"));
    shows(&cluster, &["who"], &[", ended)", "/left"]);
    assert!(!shows(&cluster, &["who", &a.to_string_lossy()], &all).contains("/left"));
    shows(&cluster, &["who", &cluster.mnt().to_string_lossy()], &[&holding, "/left"]);
    let listed = wait_until("the JSON shows the read lock", PATIENCE, || {
        let listed = parse_json(&cluster.okapifs(&["who", "--json"]));
        let text = listed.to_string();
        if text.contains("read-lock") && text.contains("/v/") { Ok(listed) } else { Err(text) }
    });
    let first = &listed["rows"][0];
    assert_eq!((&first["kind"], &first["path"]), (&json!("wait"), &json!(format!("/v/{ODD}"))));
    shows(&cluster, &["who", &format!("{link}s")], &["does not exist"]);
    shows(&cluster, &["who", "/"], &["not on an OkapiFS mount"]);

    let renamed = format!(
        "mkdir d; cd d; exec 8> f; flock 8; mv {0}/d {0}/e; $OKAPIFS --cluster $CLUSTER who f; sleep 600",
        b.display()
    );
    Script::start(&cluster, &a, &renamed).wait_for("/v/e/f");

    let daemons = Mount::of(&cluster, &cluster.mount(0));
    daemons.upgrade();
    shows(&cluster, &["who", link], &all);
    let stopped = [daemons.daemon(), cluster.mount_pid(1)];
    stopped.iter().for_each(|pid| send(*pid, libc::SIGSTOP));
    shows(&cluster, &["who", link], &["whole volume", "does not answer", &holding, "inode "]);
    stopped.iter().for_each(|pid| send(*pid, libc::SIGCONT));
}

fn top_finds_the_busy_program_and_mounts_report_only_to_viewers() {
    let (cluster, a, _) = secret_volume();
    let read = r#"echo data > "$ODD"; ln -s /bin/sh "$SCRATCH/$ODD"
        exec "$SCRATCH/$ODD" -c 'while sleep 0.1; do read line < "$ODD"; done'"#;
    let reader = Script::start(&cluster, &a, read);
    let program = format!("{ODD:?} ({})", reader.child.id());
    shows(&cluster, &["top", "--all", "-n1"], &[&program]);
    shows(&cluster, &["top", "--all", "-n1", "--by=file", "--json"], &[r#""/v/<b>\u001b[2J\n""#]);
    wait_for("the reports end", PATIENCE, || {
        let before = messages(&a);
        std::thread::sleep(Duration::from_millis(1500));
        (messages(&a) == before).then_some(())
    });
}

fn watch_prints_each_change_with_its_plain_name() {
    let (cluster, a, b) = secret_volume();
    shell(&a, "mkdir in out");
    let watchers = ["--json", ""]
        .map(|flag| Script::start(&cluster, &b, &format!("exec $OKAPIFS watch in {flag}")));
    watchers.iter().for_each(|watcher| drop(watcher.wait_for("watching")));
    let work = r#"mkdir in/d; echo x > in/d/f; sync in/d/f; flock in/d/f cat in/d/f; ln in/d/f in/g; chmod 600 in/g
        mv in/d in/e; rm -r in/e; mv in/g out; mv out/g "in/$ODD"; mkdir in/end; sleep 600"#;
    let _worker = Script::start(&cluster, &a, work);
    let output = watchers[0].wait_for("\"end\"");
    let changes = output.lines().filter(|line| line.starts_with('{')).map(|line| {
        let change: Value = serde_json::from_str(line).expect("JSON");
        Vec::from_iter(["kind", "from", "path"].iter().filter_map(|it| change[it].as_str()))
            .join(" ")
    });
    let expected = format!(
        "created d, created d/f, written d/f, created g, attributes d/f, attributes g, renamed d e, \
         removed e/f, removed e, removed g, created {ODD}, created end"
    );
    assert_eq!(Vec::from_iter(changes).join(", "), expected);
    watchers[1].wait_for(&format!("created     {ODD:?}\n"));
    shell(&a, "mv in gone");
    watchers[1].wait_for("was moved, removed or unmounted");
}

fn assert_wakes(watched: &Path, name: &str, change: &dyn Fn()) {
    let events =
        File::from(inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).expect("created"));
    inotify::add_watch(&events, watched, WatchFlags::ATTRIB).expect("added");
    change();
    let buffer = &mut [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(events, buffer);
    wait_for(&format!("an event for {}/{name}", watched.display()), PATIENCE, || {
        (reader.next().ok()?.file_name().unwrap_or_default().to_str() == Ok(name)).then_some(())
    });
}

/// A restart of the monitor ends its recording, so only a walk can find this change.
fn miss(cluster: &Cluster, notifier: &Script, change: impl FnOnce()) {
    send(notifier.child.id(), libc::SIGSTOP);
    change();
    send(cluster.unit_pid("monitor-1"), libc::SIGKILL);
    wait_for("the monitor's end", PATIENCE, || {
        (!cluster.okapifs(&["events"]).status.success()).then_some(())
    });
    cluster.up();
    send(notifier.child.id(), libc::SIGCONT);
}

/// To a watcher whose clock is ahead, a write looks as old as one that is replayed after a day.
fn a_gap_wakes_the_top_directory_even_if_no_ctime_is_recent() {
    let (cluster, a, b) = two_mounts();
    let script = "NO_FAKE_STAT=1 FAKETIME=+1d exec $OKAPIFS watch . --inotify";
    let notifier = Script::start_in(with_fake_clock("sh"), &cluster, &b, script);
    notifier.wait_for("watching");
    assert_wakes(&b, "", &|| miss(&cluster, &notifier, || drop(shell(&a, "echo x > f; sync f"))));
}

fn touches_wake_a_watcher_and_change_nothing() {
    need_resend();
    let (mut cluster, a, b) = two_mounts();
    shell(&a, "mkdir d; echo old > d/saved; ln -s nowhere d/link; touch d/gone; sync d");
    let notifier = Script::start(&cluster, &b, "exec $OKAPIFS watch . --inotify");
    notifier.wait_for("watching");
    let wakes = |watched: &str, name: &str, change: &dyn Fn()| {
        assert_wakes(&b.join(watched), name, change);
    };
    let run = |line: &str| drop(shell(&a, line));
    wakes("d", "", &|| run("rm d/gone"));
    wakes("d/saved", "", &|| run("echo new > d/tmp; mv d/tmp d/saved"));
    wakes("d/saved", "", &|| run("mv d/saved d/saved~; echo newer > d/saved; rm d/saved~"));
    wakes("d", "link", &|| run("chown -h 5 d/link"));

    let feed = Script::start(&cluster, &a, "exec $OKAPIFS watch .");
    feed.wait_for("watching");
    let touch = "while :; do setfattr -x trusted.okapifs.touch d d/saved; echo touched; done";
    let (toucher, daemons) = (Script::start(&cluster, &b, touch), Mount::of(&cluster, &b));
    toucher.wait_for("touched");
    daemons.crash();
    daemons.upgrade();
    assert!(toucher.wait_for("touched").lines().all(|line| line == "touched"));
    drop(toucher);
    wakes("d", "new", &|| run("mkdir d/new"));
    assert_eq!(feed.wait_for("d/new").lines().filter(|line| line.contains("  ")).count(), 1);

    wakes("d", "missed", &|| miss(&cluster, &notifier, || run("mkdir d/missed; sync d")));
    feed.wait_for("changes were missed");
    let read_only = cluster.mount_root_with("ro");
    shows(&cluster, &["watch", "--inotify", &read_only.to_string_lossy()], &["mounted read-only"]);
}

/// A touch locks a directory, while the kernel needs that lock to move a cached child out of it.
fn moved_directories_stay_visible_beside_touches() {
    let (cluster, a, b) = two_mounts();
    shell(&a, "mkdir -p p/d q; sync p");
    let notifier = Script::start(&cluster, &b, "exec $OKAPIFS watch . --inotify");
    notifier.wait_for("watching");
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).expect("created");
    inotify::add_watch(&events, b.join("q"), WatchFlags::ATTRIB).expect("added");
    wait_for("a batch of touches", PATIENCE, || {
        for (from, to) in [("p/d", "q/d"), ("q/d", "p/d")].repeat(20) {
            fs::write(a.join(from).join("f"), to).expect("written");
            fs::rename(a.join(from), a.join(to)).expect("moved");
            assert_eq!(fs::read_to_string(b.join(to).join("f")).expect("read"), to);
            assert!(!b.join(from).try_exists().expect("looked up"));
        }
        rustix::io::read(&events, &mut [0; 4096]).ok()
    });
}

fn who_and_watch_find_the_files_of_a_mount_with_inode32() {
    let mut cluster = Cluster::supervised(2, 1, 1);
    let narrow = cluster.mount_root_with("inode32");
    shell(&cluster.mnt(), "mkdir -p d/e; touch d/e/locked gone; sync d/e .");
    let notifier = Script::start(&cluster, &narrow, "exec $OKAPIFS watch . --inotify");
    notifier.wait_for("watching");
    let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).expect("created");
    inotify::add_watch(&events, narrow.join("gone"), WatchFlags::ATTRIB).expect("added");
    shell(&cluster.mnt(), "rm gone");
    wait_for("an event", PATIENCE, || rustix::io::read(&events, &mut [0; 4096]).ok());

    let hold = "exec flock e/locked sh -c '$OKAPIFS --cluster $CLUSTER who .; sleep 600'";
    let holder = Script::start(&cluster, &narrow.join("d"), hold);
    holder.wait_for("/d/e/locked");
    let daemon = Mount::of(&cluster, &narrow).daemon();
    send(daemon, libc::SIGSTOP);
    shows(&cluster, &["who"], &["does not answer", &format!("flock ({})", holder.child.id())]);
    send(daemon, libc::SIGCONT);
}
