//! Keeps a rename from succeeding on two mounts at once.
//!
//! For rename(2) the kernel looks up the source and then the target. If both are the same inode it
//! takes them for hard links and returns 0 without sending a request. That also happens when
//! another mount makes the same rename between the two lookups, and then both mounts believe that
//! they have claimed the file.
//!
//! The only chance to intervene is the lookup of the target, and FUSE does not say what a lookup is
//! for. So when a lookup finds a recently changed inode that the kernel knows by another name,
//! [`rename_call`](super::rename_call) asks `/proc` whether the thread is renaming that other name
//! to this one. If it is, the source is looked up again:
//!
//! | the source is now | answer to the lookup of the target |
//! |---|---|
//! | the same inode | the inode: the two are hard links |
//! | gone | ENOENT, so that the kernel sends the rename, which then fails with ENOENT |
//! | an inode that the kernel has not seen there | ESTALE, so that the kernel starts again |
//!
//! `/proc` does not show a rename through io_uring, or any call of a program that this process
//! cannot examine. Such a caller gets ESTALE once, whatever its call is.
//!
//! Delete this when the kernel sends every rename, even between two names of one inode.

use std::collections::VecDeque;
use std::time::Duration;
use std::{fmt, io};

use bincode::{Decode, Encode};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::rename_call::{self, Source};
use crate::inode_table::NameKey;
use crate::mount_state::Shared;
use okapifs_client::journal::{Journal, JournaledMap, tables};
use okapifs_protocol::types::{Attr, Errno, Ino};
use okapifs_runtime::task;

/// A rename sets the ctime, so an inode with an older ctime than this was not just renamed. The
/// value is twice the largest difference between the clocks of a cluster.
const RECENT_SECONDS: i64 = 10 * 60;

/// How long a lookup waits to learn about its system call. Resolving the program's paths can block
/// on a directory that the same system call has locked.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// A restart follows its ESTALE at once, so few need to be remembered.
const RESTARTED_MAX: usize = 256;

/// The source and the target of a rename.
#[derive(Clone, PartialEq, Encode, Decode)]
pub(crate) struct Names(NameKey, NameKey);

/// The fingerprint of a journal's table includes this text, and is that of a plain pair.
impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (&self.0, &self.1).fmt(f)
    }
}

pub(crate) struct LostRenames {
    /// The names of each thread whose rename has lost a race.
    pub(crate) names: Mutex<JournaledMap<Names>>,
    /// The threads that have lately got ESTALE for a name of an inode.
    restarted: Mutex<VecDeque<(u32, NameKey, Ino)>>,
}
tables!(LostRenames: u64 => Names);

impl LostRenames {
    pub(crate) fn new(journal: &Journal) -> Self {
        Self { names: Mutex::new(JournaledMap::new(journal)), restarted: Mutex::default() }
    }

    /// Returns true unless this lookup has been restarted already.
    fn restarts(&self, lookup: (u32, NameKey, Ino)) -> bool {
        let mut restarted = self.restarted.lock();
        let is_first = !restarted.contains(&lookup);
        if is_first {
            restarted.truncate(RESTARTED_MAX - 1);
            restarted.push_front(lookup);
        }
        is_first
    }

    pub(crate) fn has(&self, thread: u32, (source, target): (NameKey, NameKey)) -> bool {
        self.names.lock().get(&thread.into()) == Some(&Names(source, target))
    }

    /// Removes a thread's entry. Each lookup and rename calls this.
    pub(crate) fn forget(&self, thread: u32) {
        self.names.lock().remove(thread.into());
    }
}

impl Shared {
    /// Returns the error with which to answer a lookup that found `attr`, if the kernel would
    /// otherwise skip a rename.
    pub(crate) async fn check_rename_target(
        &self,
        thread: u32,
        (dir, name): (Ino, &[u8]),
        attr: &Attr,
    ) -> Result<(), Errno> {
        let (node, target) = (self.nodes.node(attr.ino), NameKey::of(dir, name));
        let others = self.known.other_names(node, target);
        let age = || self.fs.session.now().seconds.saturating_sub(attr.ctime.seconds);
        if others.is_empty() || age() > RECENT_SECONDS {
            return Ok(());
        }
        let Source { dir, name } = match self.source_of_rename(thread, (dir, name)).await {
            Ok(Some(source)) => source,
            Ok(None) => return Ok(()),
            Err(error) => {
                log::debug!("the system call of thread {thread} is unknown: {error}");
                let is_new_name = !self.known.has_name(node, target);
                let restarts =
                    is_new_name && self.lost_renames.restarts((thread, target, attr.ino));
                return if restarts { Err(Errno::Stale) } else { Ok(()) };
            }
        };
        let dir = self.nodes.ino(dir);
        let source = NameKey::of(dir, &name);
        if !others.contains(&source) {
            return Ok(());
        }
        match self.fs.lookup(dir, &name).await {
            Ok(now) if now.ino == attr.ino => Ok(()),
            Ok(now) if self.known.is_latest_name(self.nodes.node(now.ino), source) => Ok(()),
            Ok(_) => Err(Errno::Stale),
            Err(Errno::NotFound) => {
                // The kernel checks no permissions for a target that it believes absent, so the
                // rename must fail even if the source is created again before it arrives.
                self.lost_renames.names.lock().insert(thread.into(), Names(source, target));
                Err(Errno::NotFound)
            }
            Err(errno) => Err(errno),
        }
    }

    /// The source of the rename that a thread is making, if its target is this name.
    async fn source_of_rename(
        &self,
        thread: u32,
        (dir, name): (Ino, &[u8]),
    ) -> io::Result<Option<Source>> {
        let (device, dir, name) = (self.device.clone(), self.nodes.node(dir), name.to_vec());
        let inspection = task::blocking(move || {
            rename_call::source(thread, &device, (dir, &name), INSPECTION_TIMEOUT)
        });
        timeout(INSPECTION_TIMEOUT, inspection).await??
    }
}
