//! Lets a system test kill a debug build at a [`sometimes!`](crate::sometimes) mark, because a
//! kill at a random moment rarely hits a short window.
//!
//! The test starts the processes with `OKAPIFS_TEST_TRAPS=DIR`. It sets a trap by creating a file
//! in that directory, named after the mark. The next process that reaches the mark removes the file
//! and dies, so each trap kills one process.

use std::path::PathBuf;
use std::sync::LazyLock;

use rustix::process::{Signal, getpid, kill_process};

static TRAPS: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("OKAPIFS_TEST_TRAPS").map(PathBuf::from));

/// Kills this process with SIGKILL if a trap is set at `mark`.
pub(crate) fn reach(mark: &str) {
    if TRAPS.as_ref().is_some_and(|dir| std::fs::remove_file(dir.join(mark)).is_ok()) {
        kill_process(getpid(), Signal::KILL).expect("a process may signal itself");
    }
}
