//! The records that [`moved_dirs`](super::moved_dirs) keeps between two requests of a thread.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use fuser::INodeNo;
use parking_lot::Mutex;

use okapifs_protocol::types::Ino;

/// How long a program waits for the kernel's locks. The wait needs a limit, because their holder
/// may be waiting for that program.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// With this many records, the old ones are dropped, because their threads may have exited.
const THREADS_MAX: usize = 1024;

/// For each thread, the directory that its last lookup has found under a new name.
pub(super) struct MovedDirs {
    pub mountpoint: PathBuf,
    found: Mutex<HashMap<u32, Moved>>,
}

pub(super) struct Moved {
    pub node: INodeNo,
    pub parent: Ino,
    pub name: Vec<u8>,
    pub found_at: Instant,
}

impl MovedDirs {
    pub(super) fn new(mountpoint: PathBuf) -> Self {
        Self { mountpoint, found: Mutex::default() }
    }

    pub(super) fn take(&self, thread: u32) -> Option<Moved> {
        self.found.lock().remove(&thread)
    }

    pub(super) fn insert(&self, thread: u32, moved: Moved) {
        let mut found = self.found.lock();
        if found.len() >= THREADS_MAX {
            found.retain(|_, moved| moved.found_at.elapsed() < MOVE_TIMEOUT);
        }
        found.insert(thread, moved);
    }
}
