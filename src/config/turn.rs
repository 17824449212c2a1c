//! Makes the commands that change one directory's configuration take turns.
//!
//! Such a command first looks for a free name, port or disk, and then writes several files, so
//! replacing each file atomically is not enough. `down` and the daemons never wait for a turn.

use std::path::Path;
use std::time::Duration;

use okapifs_runtime::system::lock::{LockError, RunLock};
use okapifs_text::print;

/// The file that exists during a turn.
pub const LOCK_FILE: &str = "change.lock";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until no other command is changing `dir`. The turn lasts until the result is dropped.
pub fn take(dir: &Path) -> anyhow::Result<RunLock> {
    let mut is_announced = false;
    loop {
        let pid = match RunLock::create(&dir.join(LOCK_FILE)) {
            Err(LockError::Held { pid, .. }) => pid,
            taken => return Ok(taken?),
        };
        if let Some(pid) = pid
            && !std::mem::replace(&mut is_announced, true)
        {
            print::note(format_args!(
                "waiting for process {pid}, which is changing {} …",
                dir.display()
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
