//! Tests of the web UI in a real browser. Each test starts a cluster and runs one of the scenarios
//! in `tests/gui/`.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::common::cluster::{Cluster, OKAPIFS, need_fuse, success};
use crate::common::disks::SmallDisk;
use crate::common::nodes::Machines;
use crate::common::runner::{long, skip, tests};
use crate::common::tools::need;
use okapifs_runtime::system::copy::overwrite;

tests![
    the_overview_follows_the_clusters_health,
    a_user_has_files_back_without_root,
    no_other_user_gets_in_and_no_path_leads_out,
    a_mount_that_hangs_holds_up_nothing_else,
    large_files_and_folders_pass_through,
    the_activity_page_shows_names_as_text,
    entries_are_sorted_selected_moved_and_downloaded,
    archives_are_exact_and_moves_replace_nothing,
    root_sees_folder_sizes_and_mirrors,
    a_user_sees_their_quota_and_root_the_fullest,
    names_contents_and_other_pages_run_nothing,
    no_old_state_is_shown_while_machines_fail: Waits,
    a_connection_that_stalls_or_breaks_is_noticed_and_loses_nothing,
    a_click_does_what_was_shown_and_no_more,
    names_are_found_sorted_and_opened_as_people_expect,
    a_node_may_do_without,
    an_upload_in_place_that_does_not_fit_keeps_the_old_content,
];

/// A file with hard links or another owner cannot be replaced by a rename.
fn an_upload_in_place_that_does_not_fit_keeps_the_old_content() {
    need_fuse();
    let scratch = tempfile::tempdir().expect("temporary directory");
    let [dir, upload, file] = ["disk", "upload", "disk/file"].map(|it| scratch.path().join(it));
    fs::create_dir(&dir).expect("made");
    let _disk = SmallDisk::under(&dir, 1);
    fs::write(&file, "old content").expect("written");
    let replace = |new: &[u8]| {
        fs::write(&upload, new).expect("written");
        let to = File::options().write(true).open(&file).expect("opened");
        let outcome = overwrite(&File::open(&upload).expect("opened"), &to);
        (outcome.is_ok(), fs::read(&file).expect("read"))
    };
    assert_eq!(replace(&vec![1; 2 << 20]), (false, b"old content".to_vec()));
    for new in [vec![2; 10_000], b"short".to_vec()] {
        assert_eq!(replace(&new), (true, new));
    }
}

fn the_overview_follows_the_clusters_health() {
    play("health.js");
}

fn a_user_has_files_back_without_root() {
    play("files.js");
}

fn no_other_user_gets_in_and_no_path_leads_out() {
    play("guards.js");
}

fn a_mount_that_hangs_holds_up_nothing_else() {
    play("hanging.js");
}

fn names_contents_and_other_pages_run_nothing() {
    play("scripts.js");
}

fn large_files_and_folders_pass_through() {
    play("sizes.js");
}

fn entries_are_sorted_selected_moved_and_downloaded() {
    play("selection.js");
}

fn archives_are_exact_and_moves_replace_nothing() {
    play("trees.js");
}

fn root_sees_folder_sizes_and_mirrors() {
    play("surveys.js");
}

fn a_user_sees_their_quota_and_root_the_fullest() {
    play("quotas.js");
}

fn the_activity_page_shows_names_as_text() {
    play("activity.js");
}

fn a_connection_that_stalls_or_breaks_is_noticed_and_loses_nothing() {
    play("connection.js");
}

fn a_click_does_what_was_shown_and_no_more() {
    play("clicks.js");
}

fn names_are_found_sorted_and_opened_as_people_expect() {
    play("names.js");
}

fn no_old_state_is_shown_while_machines_fail() {
    let mut node = browser("machines.js");
    need(&["xfs_io"]);
    let mut machines = Machines::new(3600);
    let disk = machines.format_disk("disk", "ext4");
    machines.init();
    for options in [&[][..], &["--disk", &disk]] {
        machines.join(&machines.token(&[]), options);
    }
    machines.wait_for(1, &["monitor-1", "monitor-host2", "monitor-host3"], 3);
    node.env("OKAPIFS_CLUSTER", machines.home(1)).env("MNT", machines.mount(1)).env("DISK", disk);
    print!("{}", success(node.env("SCRATCH", machines.scratch())));
}

/// Returns the command that plays a scenario.
fn browser(scenario: &str) -> Command {
    need(&["node", "chromium", "setpriv"]);
    let scenarios = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/gui");
    if !scenarios.join("node_modules").exists() {
        skip("playwright-core is not installed: npm ci --prefix tests/gui");
    }
    let mut node = Command::new("node");
    node.arg(scenarios.join(scenario)).env("OKAPIFS", OKAPIFS).env("LONG", long().to_string());
    node
}

fn play(scenario: &str) {
    let (mut node, cluster) = (browser(scenario), Cluster::new(3, 2, 1));
    cluster.wait_healthy();
    // Other users have to get to the mount.
    fs::set_permissions(cluster.scratch(), Permissions::from_mode(0o755)).expect("changed");
    node.env("OKAPIFS_CLUSTER", cluster.root()).env("MNT", cluster.mnt());
    print!("{}", success(node.env("SCRATCH", cluster.scratch())));
}

fn a_node_may_do_without() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.down();
    let agent = cluster.root().join("agent/agent.toml");
    let settings = fs::read_to_string(&agent).expect("read");
    fs::write(&agent, format!("{settings}gui = false\n")).expect("written");
    let said = success(Command::new(OKAPIFS).args(["up", "--detach"]).arg(cluster.root()));
    assert!(!said.contains("http://"), "{said}");
    assert!(!cluster.status()["units"].to_string().contains("\"gui\""));
}
