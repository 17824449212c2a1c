//! Tests of a mirror's exclusions and its time of day.

use std::fs;
use std::time::Duration;

use jiff::{ToSpan, ZonedDateTime};

use super::mirror::prepare;
use super::{HOME, assert_mirrored, mirror, mirror_command, mirror_fails};
use crate::common::cluster::{Cluster, parse_json};
use crate::common::mounts::shell;
use crate::common::wait_for;

const SOON: Duration = Duration::from_secs(90);

pub(super) fn exclusions_stay_until_a_run_gives_others() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) =
        prepare(&cluster, "mkdir tmp data; echo 1 > tmp/a; echo 2 > data/b; ln tmp/a data/a");
    let files = || shell(&copy, "find * -type f | sort | xargs");
    mirror_fails(&source, &copy, &["--exclude", "tpm"], "has no such path");
    mirror_fails(&source, &copy, &["--exclude", "/tmp"], "name a path inside");
    assert!(!copy.exists());
    mirror(&source, &copy, &[]);

    let flags = ["--json", &format!("--exclude={}/tmp/", source.display())];
    let output = mirror_command(&source, &copy, &flags).output().expect("run");
    let report = parse_json(&output);
    assert!(
        report["complete"] == true && report["removed"] == 1 && report["copied"] == 0,
        "{report}"
    );
    assert_eq!(shell(&copy.join(HOME), "cat replaced/*/tmp/a"), "1\n");

    shell(&source, "echo 3 >> tmp/a; mv data/b tmp; echo 4 > tmp/c");
    assert!(mirror(&source, &copy, &[]).contains("leaves out tmp"));
    assert_eq!((files(), shell(&copy, "cat data/a")), ("data/a\n".into(), "1\n3\n".into()));
    mirror(&source, &copy, &["--exclude-nothing"]);
    assert_mirrored(&source, &copy);
}

pub(super) fn the_agent_runs_a_mirror_at_its_time_and_makes_up_a_missed_run() {
    let cluster = Cluster::supervised(3, 2, 1);
    let (source, copy) = prepare(&cluster, "mkdir tmp cache; touch file");
    let soon = |seconds: i32| (ZonedDateTime::now() + seconds.seconds()).round(jiff::Unit::Second);
    let at = |time: &ZonedDateTime| time.strftime("%T").to_string();
    let is_copied = |name: &str| copy.join(name).exists().then_some(());
    mirror_fails(&source, &copy, &["--at", "02:00", "--every", "1h"], "whole days");
    mirror(&source, &copy, &["--at", &at(&soon(-3600).expect("a time")), "--exclude", "cache"]);
    assert_eq!(cluster.status()["mirrors"][0]["every_s"], 86_400);

    // The schedule takes over the exclusions of a run by hand, and gives them to a new disk.
    mirror(&source, &copy, &["--exclude", "tmp"]);
    fs::rename(&copy, cluster.scratch().join("drawer")).expect("renamed");
    mirror(&source, &copy, &["--new-destination"]);
    assert_eq!(shell(&copy, "ls"), "cache\nfile\n");

    let set_time = |time: &ZonedDateTime| {
        let edit = format!("sed -i 's/^at = .*/at = \"{}\"/' mirrors.toml", at(time));
        shell(&cluster.root(), &edit);
    };
    shell(&source, "touch first");
    set_time(&soon(3).expect("a time"));
    wait_for("the agent has made a run", SOON, || is_copied("first"));

    shell(&source, "touch missed");
    cluster.down();
    let missed = soon(2).expect("a time");
    set_time(&missed);
    wait_for("the time has passed", SOON, || (ZonedDateTime::now() > missed).then_some(()));
    cluster.up();
    wait_for("the agent has made up the run", SOON, || is_copied("missed"));
    assert_eq!(is_copied("tmp"), None);
}
