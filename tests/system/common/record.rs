//! Records passed tests in the file that `OKAPIFS_TEST_RECORD` names, so that an interrupted run
//! can be continued. The caller must use another file for another program or other flags.
//!
//! A line is `passed NAME SECONDS`, or `uses DIRECTORY` for the temporary directory of a cluster.
//! A long test can record its seeds under names of their own.

use std::env;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

const VARIABLE: &str = "OKAPIFS_TEST_RECORD";

static EARLIER: LazyLock<String> =
    LazyLock::new(|| match env::var_os(VARIABLE).map(fs::read_to_string) {
        Some(Ok(text)) => text,
        Some(Err(error)) if error.kind() != ErrorKind::NotFound => panic!("{VARIABLE}: {error}"),
        _ => String::new(),
    });

pub(crate) fn has_passed(name: &str) -> bool {
    earlier("passed ").any(|rest| rest.rsplit_once(' ').is_some_and(|(passed, _)| passed == name))
}

pub(crate) fn note_passed(name: &str, took: Duration) {
    append(&format!("passed {name} {}\n", took.as_secs()));
}

pub(super) fn note_directory(dir: &Path) {
    append(&format!("uses {}\n", dir.display()));
}

/// Returns the directories that an interrupted run has left. Their clusters may still be running.
pub(super) fn abandoned_directories() -> impl Iterator<Item = &'static Path> {
    earlier("uses ").map(Path::new).filter(|dir| dir.exists())
}

/// Returns the rest of each complete line that begins with `prefix`.
fn earlier(prefix: &'static str) -> impl Iterator<Item = &'static str> {
    let lines = EARLIER.split_inclusive('\n');
    lines.filter_map(move |line| line.strip_prefix(prefix)?.strip_suffix('\n'))
}

fn append(line: &str) {
    if let Some(path) = env::var_os(VARIABLE) {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the record is writable");
    }
}
