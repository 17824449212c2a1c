//! Injects the faults of a plan. Each fault is healed before the next one begins.

use std::fs;
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use libc::{SIGCONT, SIGKILL, SIGSTOP, SIGUSR2};

use super::plan::Fault;
use super::story::{TIMEOUT, report};
use super::world::{View, World};
use crate::common::cluster::{OKAPIFS, is_okapifs, is_stopped, send, success};
use crate::common::wait_for;
use crate::crashes::journal_of;

/// Longer than a mount may use its cache, and much shorter than its session lasts.
const SHORT_OUTAGE: Duration = Duration::from_secs(4);
/// Longer than a session lasts.
const LONG_OUTAGE: Duration = Duration::from_secs(17);
/// Enough for requests to pile up, or to be answered.
const MOMENT: Duration = Duration::from_millis(300);
/// A daemon that does not reach a trap in this time is killed wherever it is.
const TRAP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn inject(world: &World, view: &View, fault: Fault) {
    let (cluster, mount, daemon) = (&world.cluster, &view.mount, view.mount.daemon());
    match fault {
        Fault::Crash => mount.crash(),
        Fault::CrashAt(mark) => mount.resumes_after(|| {
            let since = Instant::now();
            with_trap(view, mark, || (), || since.elapsed() > TRAP_TIMEOUT);
            send(daemon, SIGKILL);
        }),
        Fault::CrashAgainAt(mark) => with_trap(view, mark, || mount.crash(), || true),
        Fault::CrashBeforeReplies => mount.resumes_after(|| crash_before_replies(world, view)),
        Fault::CrashDuringMirror { after_ms } => thread::scope(|scope| {
            scope.spawn(|| world.mirror(view));
            sleep(Duration::from_millis(after_ms));
            mount.crash();
        }),
        Fault::Upgrade => mount.upgrade(),
        Fault::UpgradeDiesAt(mark) => {
            with_trap(view, mark, || send(daemon, SIGUSR2), || !is_okapifs(daemon));
        }
        Fault::KillKeeper => kill(mount.keeper()),
        Fault::KillLeader => {
            kill(cluster.unit_pid(&cluster.leader()));
            cluster.wait_healthy();
        }
        Fault::Pause => pause(daemon, SHORT_OUTAGE),
        Fault::PauseUntilEvicted => pause(daemon, LONG_OUTAGE),
        Fault::Cut => cut(world, view, SHORT_OUTAGE),
        Fault::CutUntilEvicted => cut(world, view, LONG_OUTAGE),
        Fault::Remount => view.remount("noexec"),
        Fault::SetVolume(flag) => {
            cluster.have_done(&["volume", "set", &world.volume().to_string_lossy(), flag]);
        }
        Fault::MoveOut => move_out(world, view),
        Fault::SecondCluster => {
            let words = ["up", "--detach", "--servers=1", "--data=1", "--parity=0"];
            success(Command::new(OKAPIFS).args(words).arg(cluster.scratch().join("second")));
        }
    }
}

/// Waits until a mount has both its processes, so that it can survive the next fault.
pub(super) fn wait_until_guarded(view: &View) {
    wait_for("the mount has a daemon and a keeper", TIMEOUT, || {
        journal_of(view.mount.keeper()).filter(|_| is_okapifs(view.mount.daemon()))
    });
}

/// Sets a trap, calls `begin`, and waits until the trap has killed a process or `is_over`.
fn with_trap(view: &View, mark: &str, begin: impl FnOnce(), is_over: impl Fn() -> bool) {
    let trap = view.traps.join(mark);
    fs::write(&trap, "").expect("written");
    begin();
    wait_for(mark, TIMEOUT, || (!trap.exists() || is_over()).then_some(()));
    let victim = if fs::remove_file(trap).is_ok() { "no" } else { "a" };
    report(&format!("{victim} process has died at {mark:?}"));
}

fn crash_before_replies(world: &World, view: &View) {
    let (cluster, daemon) = (&world.cluster, view.mount.daemon());
    let names = (1..=world.plan.monitors).map(|number| format!("monitor-{number}"));
    let monitors: Vec<u32> = names.map(|name| cluster.unit_pid(&name)).collect();
    monitors.iter().for_each(|pid| send(*pid, SIGSTOP));
    wait_for("the monitors stop", TIMEOUT, || monitors.iter().all(is_stopped).then_some(()));
    view.has_outage(|| sleep(MOMENT));
    send(daemon, SIGSTOP);
    monitors.iter().for_each(|pid| send(*pid, SIGCONT));
    sleep(MOMENT);
    send(daemon, SIGKILL);
}

fn kill(pid: u32) {
    send(pid, SIGKILL);
    wait_for("the process dies", TIMEOUT, || (!is_okapifs(pid)).then_some(()));
}

fn pause(pid: u32, duration: Duration) {
    send(pid, SIGSTOP);
    sleep(duration);
    send(pid, SIGCONT);
}

fn cut(world: &World, view: &View, duration: Duration) {
    world.net.cut(view.host);
    view.has_outage(|| sleep(duration));
    world.net.heal();
}

fn move_out(world: &World, view: &View) {
    let root = world.cluster.mnt();
    fs::create_dir(view.subtree.join("moved")).expect("made");
    fs::write(view.subtree.join("moved/file"), "unsaved").expect("written");
    fs::rename(root.join("subtree/moved"), root.join("moved")).expect("moved");
    assert_eq!(fs::read_to_string(root.join("moved/file")).expect("read"), "unsaved");
    fs::remove_dir_all(root.join("moved")).expect("removed");
}
