//! Tests of `okapifs diff`, `du` and `mirror`.

mod conformance;
mod destinations;
mod disks;
mod identity;
mod mirror;
mod model;
mod nightly;
mod recipes;
mod restores;
mod sources;
mod surveys;

use std::ffi::OsStr;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, send, success, text};
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    conformance::mirrors_keep_their_rules_on_every_filesystem,
    model::killed_runs_lose_nothing_and_the_next_run_repairs_them,
    nightly::the_agent_runs_a_mirror_at_its_time_and_makes_up_a_missed_run: Waits,
    model::exclusions_hold_across_renames_links_and_kills,
    restores::a_destroyed_cluster_returns_with_its_ten_volumes,
    restores::a_restore_says_what_it_cannot_provide,
    restores::a_restore_needs_only_a_readable_mirror,
    restores::an_unfinished_restore_does_not_replace_a_backup,
    restores::a_restore_keeps_private_files_private,
    restores::a_restore_leaves_no_half_of_an_excluded_directory,
    nightly::exclusions_stay_until_a_run_gives_others,
    mirror::a_run_copies_only_changed_files_and_keeps_the_replaced_versions: Quick,
    mirror::renames_are_finished_after_a_kill_even_without_the_source,
    mirror::a_lost_base_or_verify_finds_every_difference,
    mirror::wrong_places_are_refused,
    mirror::the_agent_repeats_runs_and_status_warns_when_they_fail,
    mirror::a_run_does_not_undo_every_off_or_forget,
    mirror::a_restricted_client_mirrors_only_its_subtree,
    identity::a_copy_of_a_mirror_gets_its_own_record,
    identity::a_host_name_does_not_identify_a_mirror,
    identity::a_mirror_inside_another_is_refused_or_left_alone,
    identity::a_mirror_spares_servers_and_nodes_and_names_other_files,
    identity::a_second_run_names_the_first,
    identity::mistakes_in_a_schedule_show_in_the_status,
    recipes::restic_saves_and_restores_ten_nested_volumes,
    recipes::a_nested_volume_is_in_a_snapshot_or_cannot_be_opened,
    recipes::rclone_uploads_nested_volumes_and_fails_on_a_name_that_it_would_skip,
    sources::no_user_or_mount_stops_the_rest_of_a_mirror,
    sources::a_restricted_client_reads_a_file_whose_first_name_is_elsewhere,
    sources::a_copy_is_closed_before_it_gets_private_content,
    sources::the_mirror_of_a_source_in_a_private_directory_is_private,
    sources::records_and_logs_keep_encrypted_names_private,
    sources::the_manual_restores_a_mirror_into_a_new_cluster,
    destinations::files_that_are_missing_from_a_copy_return,
    destinations::old_versions_of_any_mirror_give_way_only_if_that_helps,
    destinations::an_overfilled_mirror_recovers_when_the_source_shrinks,
    destinations::sshfs_gets_links_that_it_refuses_to_read,
    destinations::a_damaged_copy_stays_in_doubt_after_a_kill,
    destinations::ext4_that_is_unplugged_during_a_run_or_not_mounted,
    destinations::a_full_destination_keeps_the_last_complete_copy,
    destinations::a_disk_without_modes_is_refused_while_all_users_can_read_it,
    destinations::exfat_gets_the_content_and_unsupported_features_are_reported,
    destinations::only_changed_blocks_are_written_to_a_clone_or_in_place,
    destinations::a_second_cluster_holds_everything,
    surveys::diff_lists_each_kind_of_change_and_quotes_names,
    surveys::diff_finds_the_state_at_a_time,
    surveys::diff_finds_hard_links_that_were_removed_since,
    surveys::diff_fails_if_a_volume_has_left_since,
    surveys::long_lists_with_encrypted_names_are_complete,
    surveys::du_counts_files_users_and_history,
];

pub(crate) const HOME: &str = ".okapifs-mirror";

/// Returns the command `okapifs mirror`.
pub(crate) fn mirror_command(source: &Path, destination: &Path, flags: &[&str]) -> Command {
    let mut command = Command::new(OKAPIFS);
    command.arg("mirror").args([source, destination]).args(flags);
    command
}

/// Makes a run that must succeed, and returns all that it has printed.
pub(crate) fn mirror(source: &Path, destination: &Path, flags: &[&str]) -> String {
    let output = mirror_command(source, destination, flags).output().expect("it can be run");
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

/// Makes a run that must fail for that reason.
fn mirror_fails(source: &Path, destination: &Path, flags: &[&str], why: &str) {
    let output = mirror_command(source, destination, flags).output().expect("it can be run");
    assert_fails(&output, why);
}

pub(crate) fn assert_fails(output: &Output, why: &str) {
    assert!(output.status.code() == Some(1) && text(output).contains(why), "{}", text(output));
}

/// Joins a read-only client that is restricted to the source. Returns its configuration and mount.
fn join_guest(cluster: &mut Cluster) -> (String, PathBuf) {
    cluster.join_guest(&["--ro", "--subtree", "/source"], "/source")
}

/// Returns what rsync would change in a mirror.
fn rsync_changes(source: &Path, destination: &Path, flags: &[impl AsRef<OsStr>]) -> String {
    let mut rsync = Command::new("rsync");
    rsync.args(["-niaAXc", "--delete", "--modify-window=-1", "--exclude=/lost+found"]).args(flags);
    success(rsync.arg(format!("--exclude=/{HOME}")).args([source.join(""), destination.join("")]))
}

pub(crate) fn assert_mirrored(source: &Path, destination: &Path) {
    assert_eq!(rsync_changes(source, destination, &["-H"]), "");
}

/// Returns a command that is killed when one of its threads makes a system call for the nth time.
fn killed_at(command: &Command, calls: &str, nth: u64) -> Command {
    signaled_at(command, "KILL", calls, nth)
}

fn signaled_at(command: &Command, signal: &str, calls: &str, nth: impl Display) -> Command {
    let mut strace = Command::new("strace");
    // With -D, the program keeps the pid of the spawned process.
    strace.args(["-D", "-f", "-o", "/dev/null", "-e", &format!("trace={calls}"), "-e"]);
    strace.arg(format!("inject={calls}:signal={signal}:when={nth}"));
    strace.arg(command.get_program()).args(command.get_args());
    strace
}

/// A run that stops when one of its threads makes a system call for the nth time.
pub(crate) struct PausedRun(Option<Child>);

impl PausedRun {
    pub(crate) fn spawn(command: &Command, calls: &str, nth: impl Display) -> Self {
        need(&["strace"]);
        let mut command = signaled_at(command, "STOP", calls, nth);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        Self(Some(child.expect("it can be run")))
    }

    /// Lets the run continue to its end. Each of its threads may stop it once more.
    pub(crate) fn finish(self) -> Output {
        self.finish_with(|| {})
    }

    /// Calls `check` each time before it lets the run continue.
    fn finish_with(mut self, check: impl Fn()) -> Output {
        let child = self.0.as_mut().expect("it has not finished");
        wait_for("the run has ended", Duration::from_secs(120), || {
            check();
            send(child.id(), libc::SIGCONT);
            child.try_wait().expect("it is our child")
        });
        self.0.take().expect("it has not finished").wait_with_output().expect("it has ended")
    }
}

impl Drop for PausedRun {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            drop(child.kill());
        }
    }
}
