//! Lets a system test kill a debug build at a [`sometimes!`](crate::sometimes) mark, because a
//! kill at a random moment rarely hits a short window.
//!
//! The test starts the processes with `OKAPIFS_TEST_TRAPS=DIR`. It sets a trap by creating a file
//! in that directory, named after the mark. The next process that reaches the mark removes the file
//! and dies, so each trap kills one process.

use std::path::PathBuf;
use std::sync::LazyLock;

static TRAPS: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("OKAPIFS_TEST_TRAPS").map(PathBuf::from));

/// Kills this process with SIGKILL if a trap is set at `mark`.
pub(crate) fn reach(mark: &str) {
    if TRAPS.as_ref().is_some_and(|dir| std::fs::remove_file(dir.join(mark)).is_ok()) {
        // SAFETY: raise(3) takes a number and touches no memory.
        unsafe { libc::raise(libc::SIGKILL) };
    }
}
