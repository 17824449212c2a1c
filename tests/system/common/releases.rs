//! Builds released programs, and waits for the end of an upgrade.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::cluster::{Cluster, status_of, success, text};
use super::mounts::shell;
use super::runner::{only_if_long, skip};
use super::tools::cache_dir;
use super::wait_until;

/// Today's level.
pub(crate) const LEVEL: u64 = okapifs_protocol::types::Levels::OURS.newest as u64;
/// The level of the previous release.
pub(crate) const PREVIOUS_LEVEL: u64 = okapifs_protocol::types::Levels::OURS.oldest as u64;

pub(crate) fn previous_program() -> PathBuf {
    released_program("ebaad4ef")
}

/// Builds a released program from this repository's history, once, and keeps it in the cache.
pub(crate) fn released_program(commit: &str) -> PathBuf {
    only_if_long("building the released program takes minutes");
    let root = cache_dir().join("released");
    fs::create_dir_all(&root).expect("made");
    // The releases share one target directory, because they have most dependencies in common.
    let lock = File::create(root.join("lock")).expect("made");
    lock.lock().expect("locked");
    let program = root.join(format!("okapifs-{commit}"));
    if program.exists() {
        return program;
    }
    let source = tempfile::tempdir().expect("made");
    let mut git = Command::new("git");
    git.args(["-C", env!("CARGO_MANIFEST_DIR"), "archive", commit, "-o"]);
    let output = git.arg(source.path().join("source.tar")).output().expect("git can be run");
    if !output.status.success() {
        skip(&format!("{commit} is not in this repository: {}", text(&output)));
    }
    // With the commit's old times, Cargo would take another release's build for this one's.
    shell(source.path(), "tar --touch -xf source.tar");
    println!("building {commit}");
    let mut build = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    build
        .args(["build", "--locked"])
        .current_dir(&source)
        .env("CARGO_TARGET_DIR", root.join("target"));
    success(&mut build);
    fs::rename(root.join("target/debug/okapifs"), &program).expect("renamed");
    program
}

/// Replaces all processes with the installed program, and waits until the level has risen.
pub(crate) fn upgrade_machine(cluster: &Cluster, level: u64) {
    success(Command::new(cluster.scratch().join("okapifs")).arg("upgrade").arg(cluster.root()));
    wait_for_level(cluster, level);
}

/// A released janitor that is stopped at work can leave its session behind, which counts for ten
/// minutes. No other member may delay the rise.
pub(crate) fn wait_for_level(cluster: &Cluster, level: u64) {
    let has_risen = || {
        let status = status_of(&cluster.root()).unwrap_or_default();
        if status["level"] == level { Ok(()) } else { Err(status["rise"]["waits_for"].clone()) }
    };
    let is_only_janitor = |members: &Value| {
        members[0].as_str().is_some_and(|it| it.contains("janitor")) && members[1].is_null()
    };
    wait_until("only a janitor delays the rise", Duration::from_secs(30), || match has_risen() {
        Err(members) if is_only_janitor(&members) => Ok(()),
        risen => risen,
    });
    wait_until("the level has risen", Duration::from_secs(11 * 60), has_risen);
}
