//! The PostgreSQL servers for which the mount holds the locks of [PID files](super::pid_files).

use bincode::{Decode, Encode};
use parking_lot::Mutex;

use okapifs_client::fs::Handle;
use okapifs_client::journal::{Journal, JournaledMap, tables};
use okapifs_protocol::types::Ino;

/// A process that has created a PID file.
#[derive(Clone, Copy, PartialEq, Debug, Encode, Decode)]
pub(super) struct Server {
    pub(super) dir: Ino,
    pub(super) file: Ino,
    pub(super) pid: u32,
    /// Distinguishes it from a later process with the same ID.
    pub(super) start_time: u64,
}

tables!(PidFiles: u64 => Server);

/// The running servers, by the handles that hold their locks.
pub(super) struct PidFiles(Mutex<JournaledMap<Server>>);

impl PidFiles {
    pub(super) fn new(journal: &Journal) -> Self {
        Self(Mutex::new(JournaledMap::new(journal)))
    }

    pub(super) fn inherit(&self) {
        self.0.lock().inherit();
    }

    pub(super) fn insert(&self, handle: Handle, server: Server) {
        self.0.lock().insert(handle.0, server);
    }

    pub(super) fn remove(&self, handle: Handle) {
        self.0.lock().remove(handle.0);
    }

    pub(super) fn get(&self, handle: Handle) -> Option<Server> {
        self.0.lock().get(&handle.0).copied()
    }

    pub(super) fn all(&self) -> Vec<(Handle, Server)> {
        self.0.lock().iter().map(|(handle, server)| (Handle(*handle), *server)).collect()
    }

    pub(super) fn find(&self, file: Ino) -> Option<(Handle, Server)> {
        self.all().into_iter().find(|(_, server)| server.file == file)
    }
}
