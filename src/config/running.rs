//! Finds the clusters that run on this machine from the command lines of their processes.
//!
//! A user who has just run `okapifs up ~/okapi` expects `status` to work without naming the
//! directory. An agent starts every process with paths inside its node's directory, and any user
//! can read a process's command line.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Returns the directories of the nodes that have a running monitor or server on this machine.
pub fn nodes() -> BTreeSet<PathBuf> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let started = processes.filter(|entry| entry.file_name().as_bytes()[0].is_ascii_digit());
    // A process that has exited in the meantime has no command line.
    started.filter_map(|entry| node(&fs::read(entry.path().join("cmdline")).ok()?)).collect()
}

/// The directory of the node that a process belongs to: `okapifs server run DIR/server-1 --ready
/// FILE …`.
fn node(command: &[u8]) -> Option<PathBuf> {
    let words: Vec<&OsStr> = command.split(|byte| *byte == 0).map(OsStr::from_bytes).collect();
    let [program, role, run, home, ready, ..] = words.as_slice() else { return None };
    let is_member = Path::new(program).file_name()?.as_bytes().starts_with(b"okapifs")
        && (*role == "monitor" || *role == "server")
        && *run == "run"
        && *ready == "--ready";
    is_member.then(|| Path::new(home).parent().map(Path::to_owned)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_lead_to_their_node() {
        let of = |line: &str| node(line.replace(' ', "\0").as_bytes());
        let found = Some(PathBuf::from("/root/okapi"));
        assert_eq!(of("/usr/bin/okapifs monitor run /root/okapi/monitor-1 --ready f"), found);
        assert_eq!(of("okapifs server run /root/okapi/server-3 --ready f --start 2"), found);
        for other in ["okapifs status", "vi server run /root/okapi/server-1 --ready", ""] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
