//! Names the programs that hold locks, for `okapifs who`, while their mount does not answer.

use std::fs;

use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::activity::ProcessState;
use okapifs_runtime::system::proc;

/// Describes a process if it has the inode open. Otherwise its ID may have been reused, or may be
/// from another PID namespace. Nothing that this reads waits for a mount.
pub(super) fn describe(pid: u32, ino: Ino) -> Option<ProcessState> {
    let (dir, numbers) = (proc::dir(pid), [ino.0, ino.narrow()]);
    let files = fs::read_dir(dir.join("fdinfo")).ok()?.flatten();
    let details = files.flat_map(|file| fs::read_to_string(file.path()));
    let mut open = details.filter_map(|text| {
        text.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse::<u64>().ok())
    });
    open.find(|number| numbers.contains(number))?;
    Some(ProcessState::Running { name: proc::stat(&dir)?.comm, uid: proc::status(pid)?.fuid })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn only_a_process_that_has_the_file_open_is_named() {
        let file = tempfile::tempfile().unwrap();
        assert!(describe(std::process::id(), Ino(file.metadata().unwrap().ino())).is_some());
        assert_eq!(describe(std::process::id(), Ino(u64::MAX)), None);
    }
}
