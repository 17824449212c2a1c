//! Mirrors that are copied, moved or nested, machines with changed names, and mistakes in
//! schedules.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::mirror::prepare;
use super::{
    HOME, PausedRun, assert_fails, assert_mirrored, join_guest, mirror, mirror_command,
    mirror_fails,
};
use crate::common::cluster::{Cluster, OKAPIFS, text};
use crate::common::mounts::shell;
use crate::common::{wait_for, wait_until};

const SOON: Duration = Duration::from_secs(60);

fn records(cluster: &Cluster) -> Vec<Value> {
    cluster.status()["mirrors"].as_array().expect("a list").clone()
}

pub(super) fn a_copy_of_a_mirror_gets_its_own_record() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "touch file missing");
    let scratch = cluster.scratch().to_owned();
    mirror(&source, &copy, &[]);
    shell(
        &scratch,
        "cp -a copy second; cp -a copy clone; cp -a copy guests; ln -s copy alias; rm second/missing clone/missing guests/missing",
    );
    assert!(!mirror(&source, &scratch.join("alias"), &[]).contains("--forget"));
    let first = records(&cluster).pop().expect("recorded");
    let advice = format!("--forget {}", first["id"].as_str().expect("text"));

    shell(&scratch, "mv copy drawer; mv clone copy");
    let (_, guest) = join_guest(&mut cluster);
    for (source, name) in [(&source, "second"), (&source, "copy"), (&guest, "guests")] {
        let said = mirror(source, &scratch.join(name), &[]);
        assert!(said.contains(&advice) && said.contains("checked 3 paths: 1 copied"), "{said}");
    }
    let all = records(&cluster);
    let is_first =
        |it: &Value| ["id", "destination", "copied"].iter().all(|key| it[key] == first[key]);
    assert!(all.len() == 4 && all.iter().any(is_first), "{all:?}");
}

pub(super) fn a_host_name_does_not_identify_a_mirror() {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let (source, copy) = prepare(&cluster, "echo one > file");
    assert!(mirror(&source, &copy, &["--every", "1,5h"]).contains("every 1 hour 30 minutes"));
    let (_, namesake) = join_guest(&mut cluster);
    mirror_fails(&namesake, &copy, &["--every", "off"], "has no mirror");

    fs::rename(&copy, copy.with_file_name("drawer")).expect("renamed");
    let renamed = |flags: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(["-u", "sh", "-c", "hostname renamed && exec \"$@\"", "-", OKAPIFS, "mirror"]);
        command.args([&source, &copy]).args(flags).output().expect("run")
    };
    assert_fails(&renamed(&[]), "is not there");
    assert!(renamed(&["--new-destination"]).status.success());
    let scheduled = || records(&cluster).iter().filter(|it| it["every_s"] == 5400).count();
    assert_eq!(scheduled(), 1);
    assert!(text(&renamed(&["--every", "off"])).contains("is no longer updated"));
    assert!(mirror(&source, &copy, &["--every", "off"]).contains("has no schedule"));
    assert_eq!(scheduled(), 0);
}

pub(super) fn a_mirror_inside_another_is_refused_or_left_alone() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "mkdir dir ../other; echo inner > ../other/file");
    let other = cluster.mnt().join("other");
    mirror(&source, &copy, &[]);
    mirror_fails(&other, &copy.join("dir/inner"), &[], "is inside the mirror");
    mirror(&other, &cluster.scratch().join("inner"), &[]);
    shell(&copy, "mv ../inner dir");
    assert!(mirror(&source, &copy, &["--verify"]).contains("dir/inner is left alone"));
    for script in ["mkdir dir/inner; echo outer > dir/inner/file", "rm -r dir; touch dir"] {
        shell(&source, script);
        mirror_fails(&source, &copy, &[], "another mirror is in its place");
        assert_mirrored(&other, &copy.join("dir/inner"));
    }

    // A mirror that lies in the source is ordinary content.
    shell(&copy, &format!("rm {0}/dir; mv dir {0}", source.display()));
    mirror(&source, &copy, &[]);
    assert!(copy.join("dir/inner").join(HOME).exists());
    shell(&source, "rm -r dir");
    mirror(&source, &copy, &[]);
    assert_mirrored(&source, &copy);
}

pub(super) fn a_mirror_spares_servers_and_nodes_and_names_other_files() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "mkdir dir old; touch dir/file old/own");
    mirror(&source, &copy, &[]);
    shell(&copy, &format!("{OKAPIFS} init node; mv node/server-1 dir; touch notes new old/stray"));
    shell(&source, "rm -r old; echo 1 > new; mv dir renamed");
    let said = mirror(&source, &copy, &["--verify"]);
    for kept in ["dir/server-1", "node"] {
        assert!(said.contains(&format!("{kept} is left alone")), "{said}");
    }
    let is_named = |path| said.contains(&format!("{path} does not match the source"));
    assert!(["notes", "new", "old/stray"].into_iter().all(is_named), "{said}");
    assert!(!is_named("old/own"), "{said}");

    // A running server is not mistaken for the copy of a source directory with the same names.
    shell(&cluster.root(), &format!("ln -f server-1/lock {}/dir/server-1", copy.display()));
    shell(&source, "mkdir -p dir/server-1; touch dir/server-1/server.toml");
    mirror_fails(&source, &copy, &[], "an OkapiFS server is in its place");
    shell(&copy, "test -s dir/server-1/server.toml -a -d node/ca -a -f renamed/file");
}

pub(super) fn a_second_run_names_the_first() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "echo one > file");
    let run = PausedRun::spawn(&mirror_command(&source, &copy, &[]), "syncfs", 1);
    wait_for("the run has copied the file", SOON, || copy.join("file").exists().then_some(()));
    let pid = run.0.as_ref().expect("it runs").id();
    mirror_fails(&source, &copy, &[], &format!("okapifs: another run (process {pid} on "));
    assert!(run.finish().status.success());
    let mut remote = mirror_command(&source, "nas:backup".as_ref(), &[]);
    assert_fails(&remote.current_dir(cluster.scratch()).output().expect("run"), "mount the share");
}

pub(super) fn mistakes_in_a_schedule_show_in_the_status() {
    let cluster = Cluster::supervised(3, 2, 1);
    let (source, copy) = prepare(&cluster, "echo one > file");
    mirror(&source, &copy, &["--every", "1h"]);
    let edit = |script: &str| shell(&cluster.root(), &format!("sed -i '{script}' mirrors.toml"));
    let wait_for_reason = |part: &str, is_there: bool| {
        wait_until(part, SOON, || match cluster.status()["reasons"].to_string() {
            reasons if reasons.contains(part) == is_there => Ok(()),
            reasons => Err(reasons),
        });
    };
    edit("s|/copy|/typo|; s/= 3600/= \"1h\"/");
    wait_for_reason("no such mirror", true);
    assert!(!copy.with_file_name("typo").exists());
    assert!(text(&cluster.okapifs(&["config"])).contains("3600"));

    edit("s|/typo|/copy|; s/\"1h\"/0/; $a [[mirror]]");
    wait_for_reason("starts a run every second", true);
    wait_for_reason("[[mirror]] 2: missing field", true);
    wait_for_reason("no such mirror", false);
    assert_fails(&cluster.okapifs(&["config"]), "every_s = 0");
    cluster.down();
    edit("$a every_s = 1h");
    cluster.up();
    fs::write(source.join("later"), "").expect("written");
    wait_for("the valid entry has run", SOON, || copy.join("later").exists().then_some(()));
}
