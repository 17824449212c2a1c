//! The filesystem operations that the FUSE adapter calls.
//!
//! A metadata operation is one request to the monitors, unless its directory is delegated to this
//! mount. Repeated queries are answered from the cache, under shared leases. Changing a file's
//! content requires the exclusive grant, under which the local size, mtime and content are
//! authoritative. Without a lease or a grant, every result is checked with the monitors during the
//! same operation. Each kind of operation has its own file.

mod accessed;
pub(crate) mod acl_ids;
pub(super) mod args;
mod attrs;
mod cluster;
mod databases;
pub(super) mod dirty_attrs;
mod handles;
mod handover;
mod kernel_cache;
mod locks;
mod names;
mod prepare;
mod quotas;
mod ranges;
mod referred;
mod removed;
mod requester;
mod snapshots;
mod survey;
mod write_back;
mod writing;
mod xattrs;

use std::fmt;
use std::sync::{Arc, OnceLock};

use bincode::{Decode, Encode};

use self::accessed::Accesses;
use self::removed::Removed;
use super::activity::Activity;
use super::config::{Config, ConnectError, Snapdir, View};
use super::files::Files;
use super::grants::Grants;
use super::journal::{JournaledMap, tables};
use super::locks::Locks;
use super::memory::MemoryBudget;
use super::mutex::Mutex;
use super::prefetch::scans::Ahead;
use super::reconnect::Reconnector;
use super::session::{Root, Session};
use crate::net::counts::Counts;
use crate::read::reader::Reader;
use crate::write::flusher::Flusher;
use okapifs_protocol::types::limits::SNAPDIR;
use okapifs_protocol::types::{Attr, Errno, Ino};
use okapifs_protocol::wire::queries::Space;
use okapifs_runtime::system::lock::RunLock;

pub use args::{Allocate, Caller, Handle, Listing, NewInode, OpenMode, Place, Seek, SetAttr};
pub use attrs::Changed;
pub use handover::Frozen;
pub(super) use handover::KERNEL_EXPIRY;
pub use locks::Lock;
pub use prepare::{Preparation, Prepare};
pub use requester::Requester;
pub(super) use snapshots::keep_snapshots;

pub use super::file::pages::Route;
pub use super::files::Unlinking;
pub use super::snapshot_dir::SnapshotHold;

/// A mounted filesystem.
pub struct Fs {
    pub(super) config: Config,
    pub memory: MemoryBudget,
    pub session: Arc<Session>,
    pub flusher: Arc<Flusher>,
    pub(super) grants: Arc<Grants>,
    pub(super) reader: Arc<Reader>,
    pub files: Arc<Files>,
    pub counts: Arc<Counts>,
    pub locks: Arc<Locks>,
    pub accesses: Arc<Accesses>,
    pub activity: Arc<Activity>,
    pub(super) ahead: Ahead,
    pub(super) removed: Removed,
    root_seen: RootSeen,
    pub(super) reconnector: Arc<Reconnector>,
    status: cluster::LastAnswer,
    outlook: cluster::LastAnswer,
    /// Held while a user moves a file into a group with a quota, so that the next such call sees it.
    changing_group: tokio::sync::Mutex<()>,
    started: OnceLock<Started>,
}

/// The last attributes and space usage that the monitors reported for the mount's root.
struct RootSeen {
    attr: Mutex<JournaledMap<Seen<Attr>>>,
    space: Mutex<JournaledMap<Seen<Space>>>,
}

#[derive(Clone, PartialEq, Debug, Encode, Decode)]
struct Seen<T>(T);

tables! {
    RootAttr: () => Seen<Attr>,
    RootSpace: () => Seen<Space>,
}

struct Started {
    root: Ino,
    snapdir: String,
    view: View,
    /// Keeps the snapshot that is mounted, if one is.
    _snapshot: Option<SnapshotHold>,
    run_lock: Mutex<RunLock>,
}

impl Fs {
    /// The inode that the mount shows as its root.
    pub fn root(&self) -> Ino {
        self.started.get().map_or(Ino::ROOT, |started| started.root)
    }

    /// Returns the path of the subtree that the client is restricted to, if the mount also shows
    /// directories outside it.
    pub fn kept_to(&self) -> Option<String> {
        fn names(path: &[u8]) -> Vec<&[u8]> {
            path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect()
        }
        let only = &self.session.subtree();
        let is_shown_alone = names(&self.config.subdir).starts_with(&names(only));
        (!is_shown_alone).then(|| format!("/{}", String::from_utf8_lossy(only)))
    }

    /// Whether closing a file waits until it is durable.
    pub fn syncs_on_close(&self) -> bool {
        self.config.sync_on_close
    }

    pub(super) fn new(
        config: Config,
        memory: MemoryBudget,
        parts: &Arc<Reconnector>,
        reader: Reader,
        counts: Arc<Counts>,
    ) -> Self {
        let journal = &parts.session.journal;
        let is_atime_off = config.no_atime || config.read_only;
        Self {
            config,
            memory,
            session: Arc::clone(&parts.session),
            flusher: Arc::clone(&parts.flusher),
            grants: Arc::clone(&parts.grants),
            reader: Arc::new(reader),
            files: Arc::clone(&parts.files),
            counts,
            locks: Arc::clone(&parts.locks),
            accesses: Accesses::new(Arc::clone(&parts.session), is_atime_off),
            activity: Activity::new(Arc::clone(parts)),
            ahead: Ahead::default(),
            removed: Removed::new(journal),
            root_seen: RootSeen {
                attr: Mutex::new(JournaledMap::new(journal)),
                space: Mutex::new(JournaledMap::new(journal)),
            },
            reconnector: Arc::clone(parts),
            status: cluster::LastAnswer::default(),
            outlook: cluster::LastAnswer::default(),
            changing_group: tokio::sync::Mutex::default(),
            started: OnceLock::new(),
        }
    }

    /// Finds the root of the mount. The lock is kept for as long as the process lives.
    pub(super) async fn start(&self, view: &View, run_lock: RunLock) -> Result<(), ConnectError> {
        // The first change already needs the cluster's time.
        self.session.renew().await;
        let mut root = match view.root.filter(|_| view.snapshot.is_none()) {
            Some(root) => root,
            None => self.find_root().await?,
        };
        if let Some(name) = &view.snapshot {
            let found = self.mounted_snapshot(root, name).await;
            root = found.map_err(|_| ConnectError::NoSnapshot(name.clone()))?.ino;
        }
        self.session.journal.put((), &Root(root));
        self.start_at(root, view, run_lock);
        Ok(())
    }

    fn start_at(&self, root: Ino, view: &View, run_lock: RunLock) {
        self.session.is_dirsync.store(view.dirsync, std::sync::atomic::Ordering::Relaxed);
        let snapdir = match &view.snapdir {
            Snapdir::Usual => SNAPDIR.to_owned(),
            Snapdir::Named(name) => name.clone(),
            Snapdir::Off => self.reserved_snapdir(),
        };
        let _snapshot = self.hold_snapshot(root);
        self.started.get_or_init(|| Started {
            root,
            snapdir,
            view: view.clone(),
            _snapshot,
            run_lock: Mutex::new(run_lock),
        });
    }

    /// The name under which every directory lists its snapshots.
    fn snapdir(&self) -> &[u8] {
        self.started.get().map_or(SNAPDIR, |started| &started.snapdir).as_bytes()
    }

    /// Returns true if the mount has the option `dirsync` or `sync`.
    pub fn is_dirsync(&self) -> bool {
        self.started().view.dirsync
    }

    /// Returns true if a change of names or attributes may return before the monitors have it.
    pub(super) fn may_defer(&self) -> bool {
        !self.is_dirsync() && !Requester::current().is_nfs_server && self.session.is_working()
    }

    /// Returns true if this mount can save the changes that an earlier one has parked.
    pub(crate) fn may_replay_parked(&self) -> bool {
        let View { snapshot, hold, .. } = &self.started().view;
        self.must_be_writable().is_ok()
            && snapshot.is_none()
            && hold.is_none()
            && self.can_hand_over()
    }

    fn must_be_writable(&self) -> Result<(), Errno> {
        let is_read_only = self.config.read_only || self.session.read_only();
        if is_read_only { Err(Errno::ReadOnly) } else { Ok(()) }
    }
}

#[cfg(any(test, feature = "testing"))]
mod audit;

#[cfg(any(test, feature = "testing"))]
impl Fs {
    pub fn session_id(&self) -> okapifs_protocol::types::SessionId {
        self.session.id()
    }
}

impl fmt::Debug for Fs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fs").field("session", &self.session.id()).finish_non_exhaustive()
    }
}
