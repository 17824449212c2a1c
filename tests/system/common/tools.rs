//! Third-party programs for tests: tools that every distribution has, and test suites that are
//! published as crates. The suites are built once and kept in [`cache_dir`].

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::cluster::text;
use super::runner::skip;

/// Returns the directory for programs that the tests build once: `OKAPIFS_TEST_CACHE`, or else
/// Cargo's target directory.
pub(crate) fn cache_dir() -> PathBuf {
    match std::env::var_os("OKAPIFS_TEST_CACHE") {
        Some(dir) => std::path::absolute(dir).expect("OKAPIFS_TEST_CACHE is not empty"),
        None => Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("it is absolute").into(),
    }
}

pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).exists())
}

/// Skips the test where one of these is not installed.
pub(crate) fn need(programs: &[&str]) {
    for program in programs {
        if !is_installed(program) {
            skip(&format!("{program} is not installed"));
        }
    }
}

/// A command that runs under libfaketime, which leaves the monotonic clock alone. Skips the test
/// where that is not installed.
pub(crate) fn with_fake_clock(program: &str) -> Command {
    let library =
        format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&library).exists() {
        skip("libfaketime is not installed");
    }
    let mut command = Command::new(program);
    command.env("LD_PRELOAD", library).env("DONT_FAKE_MONOTONIC", "1");
    command.env("FAKETIME_DISABLE_SHM", "1");
    command
}

/// The program of the crate `name`, at exactly that version. The first call builds it, which needs
/// the network and a minute, and skips the test if that fails. `.ci/run` builds the same
/// versions into the same directories in advance.
pub(crate) fn program(name: &str, version: &str) -> PathBuf {
    let root = cache_dir().join(format!("tools/{name}-{version}"));
    let program = root.join("bin").join(name);
    fs::create_dir_all(&root).expect("made");
    // Two tests may want it at the same time.
    let lock = File::create(root.join("lock")).expect("made");
    lock.lock().expect("locked");
    if !program.exists() {
        build(name, version, &root);
    }
    program
}

fn build(name: &str, version: &str, root: &Path) {
    println!("building {name} {version}, once");
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut install = Command::new(cargo);
    // Only the suite's own code is optimized: fsx generates its data one byte at a time.
    install
        .env("CARGO_PROFILE_DEV_DEBUG", "false")
        .env_remove("CARGO_TARGET_DIR")
        .args(["install", "--locked", "--debug", "--root"])
        .arg(root)
        .arg(format!("--config=profile.dev.package.{name}.opt-level=2"))
        .arg(format!("{name}@={version}"));
    match install.output() {
        Ok(output) if output.status.success() => {}
        Ok(output) => skip(&format!("{name} {version} cannot be built: {}", text(&output))),
        Err(error) => skip(&format!("{name} {version} cannot be built without cargo: {error}")),
    }
}
