//! Tests of `okapifs mirror`: copying, refusals, schedules and warnings.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::{
    HOME, PausedRun, assert_fails, assert_mirrored, join_guest, killed_at, mirror, mirror_command,
    mirror_fails,
};
use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::files::make_tree;
use crate::common::mounts::{shell, shell_as};
use crate::common::tools::need;
use crate::common::{wait_for, wait_until};

const SOON: Duration = Duration::from_secs(60);

/// Returns a source that a script has filled, and a path for its mirror.
pub(super) fn prepare(cluster: &Cluster, script: &str) -> (PathBuf, PathBuf) {
    need(&["rsync"]);
    let source = cluster.mnt().join("source");
    fs::create_dir(&source).expect("made");
    shell(&source, script);
    (source, cluster.scratch().join("copy"))
}

pub(super) fn a_run_copies_only_changed_files_and_keeps_the_replaced_versions() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(
        &cluster,
        "echo old > saved; echo gone > gone; echo x > linked; truncate -s 1T sparse",
    );
    make_tree(&source.join("tree"), 100, 2, 1);
    mirror(&source, &copy, &[]);
    assert_eq!(shell(&copy, "stat -c '%s %b' sparse"), "1099511627776 0\n");
    assert!(mirror(&source, &copy, &[]).contains("checked 1 path: 0 copied"));

    shell(
        &source,
        "mkdir new; mv tree new; echo new > saved; rm gone sparse; ln linked new/link; chmod 600 linked",
    );
    let said = mirror(&source, &copy, &[]);
    assert!(said.contains("checked 6 paths: 1 copied (4 bytes), 1 renamed, 2 removed"), "{said}");
    assert_mirrored(&source, &copy);
    assert_eq!(shell(&copy.join(HOME), "cat replaced/*/saved replaced/*/gone"), "old\ngone\n");
    assert!(!shell(&source, "ls .snapshot").contains("_mirror"));

    // A restored mirror brings a state directory along.
    shell(&source, &format!("mkdir {HOME}; echo junk > {HOME}/state; touch file"));
    assert!(mirror(&source, &copy, &[]).contains("was skipped"));
    assert!(mirror(&source, &copy, &["--verify"]).contains(" 0 copied"));
    assert_mirrored(&source, &copy);
}

pub(super) fn renames_are_finished_after_a_kill_even_without_the_source() {
    need(&["strace"]);
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "mkdir a b; echo a > a/file; echo b > b/file");
    mirror(&source, &copy, &[]);
    shell(&source, "mv a c; mv b a; mv c b");
    // The first rename saves the state, and the next two empty the mirror.
    let run = mirror_command(&source, &copy, &[]);
    killed_at(&run, "?renameat,renameat2", 4).output().expect("it can be run");
    assert_eq!(shell(&copy, "ls"), "");
    mirror_fails(cluster.scratch(), &copy, &[], "is not on an OkapiFS mount");
    assert_eq!(shell(&copy, "cat a/file b/file"), "b\na\n");
    assert!(mirror(&source, &copy, &[]).contains(" 0 copied"));
    assert_mirrored(&source, &copy);
}

pub(super) fn a_lost_base_or_verify_finds_every_difference() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "mkdir dir; echo one > dir/file; touch -d @9 dir/file");
    mirror(&source, &copy, &[]);
    let victim = cluster.scratch().join("victim");
    fs::create_dir(&victim).expect("made");
    shell(&copy, &format!("rm -r dir; ln -s {} dir; touch stray", victim.display()));
    mirror(&source, &copy, &["--verify"]);
    assert_mirrored(&source, &copy);
    assert_eq!(shell(&victim, "ls"), "", "a symbolic link was followed");

    // A link among the replaced files needs no new copy, but a link between two originals does.
    shell(&source, "ln dir/file link; cp -p link twin");
    mirror(&source, &copy, &[]);
    shell(&source, "rm link");
    mirror(&source, &copy, &[]);
    assert!(mirror(&source, &copy, &["--verify"]).contains(" 0 copied"));
    shell(&copy, "ln -f dir/file twin");
    assert!(mirror(&source, &copy, &["--verify"]).contains(" 1 copied"));

    shell(&copy, "rm -r *");
    mirror(&source, &copy, &[]);
    assert_mirrored(&source, &copy);

    let file = source.join("dir/file");
    cluster.have_done(&["snapshot", "delete", "--yes", "--showing", &file.to_string_lossy()]);
    shell(&source, "echo two > dir/file; touch -d @9 dir/file");
    assert!(mirror(&source, &copy, &[]).contains("all files in it are compared"));
    assert_mirrored(&source, &copy);

    shell(
        &copy,
        &format!("echo damaged >> {HOME}/state; echo rot > dir/file; touch -d @9 dir/file"),
    );
    mirror_fails(&source, &copy, &[], "is damaged");
    mirror(&source, &copy, &["--new-source"]);
    assert_mirrored(&source, &copy);
}

pub(super) fn wrong_places_are_refused() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "mkdir dir ../other; echo x > file");
    let again = cluster.add_mount();
    mirror_fails(&source, &source.join("copy"), &[], "is inside");
    mirror_fails(&source, &again.join("source/dir/copy"), &[], "is inside");
    mirror_fails(&source, &again, &[], "is inside");
    mirror_fails(&source, &cluster.root(), &[], "neither empty nor a mirror");
    mirror_fails(&source, &copy.join("deeper"), &[], "does not exist");
    assert_eq!(shell(&source, "find . | sort"), ".\n./dir\n./file\n");

    mirror(&source, &copy, &[]);
    let lock = File::open(copy.join(HOME).join("lock")).expect("opened");
    lock.lock().expect("free");
    mirror_fails(&source, &copy, &[], "another run");
    drop(lock);
    let other = cluster.mnt().join("other");
    mirror_fails(&other, &copy, &[], "a mirror of another directory");
    assert_mirrored(&source, &copy);
    mirror(&other, &copy, &["--new-source"]);
    assert_eq!(shell(&copy, &format!("ls; cat {HOME}/replaced/*/file")), "x\n");
    assert_fails(&shell_as(1000, &[1000], &source, "okapifs du"), "only root");
}

pub(super) fn the_agent_repeats_runs_and_status_warns_when_they_fail() {
    let cluster = Cluster::supervised(3, 2, 1);
    let (source, copy) = prepare(&cluster, "echo one > file");
    assert!(mirror(&source, &copy, &["--every", "2s"]).contains("the agent repeats"));
    fs::write(source.join("later"), "two").expect("written");
    wait_for("the agent has made a run", SOON, || fs::read(copy.join("later")).ok());
    let wait_for_status = |what: &str, is_so: &dyn Fn(&Value) -> bool| {
        wait_until(what, SOON, || match cluster.status() {
            status if is_so(&status) => Ok(status),
            status => Err(status),
        })
    };

    let drawer = cluster.scratch().join("drawer");
    fs::rename(&copy, &drawer).expect("renamed");
    let status = wait_for_status("it warns", &|status| {
        let reasons = status["reasons"].to_string();
        reasons.contains("is overdue") && reasons.contains("mount the disk")
    });
    let listed = &status["mirrors"][0];
    assert!(status["health"] == "warn" && listed["overdue"] == true && listed["every_s"] == 2);
    let id = listed["id"].as_str().expect("text");
    let metrics = text(&cluster.okapifs(&["metrics"]));
    assert!(metrics.contains(&format!("okapifs_mirror_overdue{{mirror=\"{id}\"}} 1")), "{metrics}");
    assert!(text(&cluster.okapifs(&["status"])).contains(id) && !copy.exists());

    fs::rename(&drawer, &copy).expect("renamed");
    wait_for_status("it is copied again", &|status| status["mirrors"][0]["trouble"].is_null());
    // A run that has just begun may record the mirror once more.
    wait_for_status("it is forgotten", &|status| {
        let is_forgotten = status["mirrors"][0].is_null();
        if !is_forgotten {
            cluster.have_done(&["mirror", "--forget", id]);
        }
        is_forgotten
    });
    assert!(!shell(&cluster.root(), "cat mirrors.toml").contains("destination"));
}

pub(super) fn a_run_does_not_undo_every_off_or_forget() {
    let cluster = Cluster::supervised(3, 2, 1);
    let (source, copy) = prepare(&cluster, "echo one > file");
    mirror(&source, &copy, &["--every", "1h"]);
    let during_a_run = |name: &str, action: &dyn Fn()| {
        fs::write(source.join(name), "").expect("written");
        let run = PausedRun::spawn(&mirror_command(&source, &copy, &[]), "syncfs", 1);
        wait_for("the run has copied the file", SOON, || copy.join(name).exists().then_some(()));
        action();
        let output = run.finish();
        assert!(output.status.success(), "{}", text(&output));
        cluster.status()["mirrors"][0].clone()
    };

    let listed = during_a_run("second", &|| drop(mirror(&source, &copy, &["--every", "off"])));
    assert!(listed["every_s"].is_null() && !listed["copied"].is_null(), "{listed}");
    let id = listed["id"].as_str().expect("text");
    let listed = during_a_run("third", &|| cluster.have_done(&["mirror", "--forget", id]));
    assert!(listed.is_null(), "{listed}");
}

pub(super) fn a_restricted_client_mirrors_only_its_subtree() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (source, copy) =
        prepare(&cluster, "echo x > file; mkdir ../private; ln file ../private/secret");
    mirror(&cluster.mnt().join("private"), &cluster.scratch().join("private"), &[]);
    let (config, guest) = join_guest(&mut cluster);
    mirror(&guest, &copy, &[]);
    shell(&source, "echo y >> ../private/secret; touch ../private/new");
    let listed = success(Command::new(OKAPIFS).args(["diff", "--from", "1 hour ago"]).arg(&guest));
    assert_eq!(listed, "created  file\n");
    mirror(&guest, &copy, &[]);
    assert_mirrored(&source, &copy);

    let as_guest = |words: &[&str]| {
        Command::new(OKAPIFS).args(["--cluster", &config]).args(words).output().expect("run")
    };
    let status = cluster.status();
    let mut mirrors = status["mirrors"].as_array().expect("a list").iter();
    let private = mirrors.find(|it| it["source"].to_string().contains("private")).expect("listed");
    assert_fails(
        &as_guest(&["mirror", "--forget", private["id"].as_str().expect("text")]),
        "there is no mirror",
    );
}
