//! The mounts that show a single exclusive volume or snapshot, for pods or for a copy.
//!
//! An exclusive volume has its own mount because the hold belongs to a mount's sessions. Losing it
//! then fences everything that the old pods have left in the kernel and in the mount, and affects
//! no other volume. The mount table and the mounts' directories are the only state.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::{Condvar, Mutex};
use rustix::fs::OFlags;

use super::bind;
use super::claims::Claims;
use crate::calls::Error;
use crate::mount::Mount;
use okapifs_agent::processes::Running;
use okapifs_config::find::default_run_dir;
use okapifs_config::node_dir::make_dir;
use okapifs_fuse::MountEntry;
use okapifs_mount::daemon::default_log;
use okapifs_protocol::types::limits::REVOKED_ATTRIBUTE;
use okapifs_protocol::wire::claims::{Change, Hold, Holder, MOUNTS_DIR, Volume};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::system::files::remove_if_exists;
use okapifs_runtime::system::mount_sync::sync_and_report;

/// A node may have dozens of these mounts. The driver's own `-o` overrides this.
const MEMORY_OPTION: &str = "memory=384M";
/// How long a call waits for a mount that is being started or stopped.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a mount that has saved everything may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct ClaimMounts {
    claims: Claims,
    node_name: String,
    locked: Mutex<BTreeSet<String>>,
    unlocked: Condvar,
}

/// The sole right to start, bind and stop one mount.
pub(super) struct Locked<'a> {
    all: &'a ClaimMounts,
    name: String,
    pub(super) mount: Mount,
}

impl ClaimMounts {
    pub(super) fn new(claims: Claims, node_name: &str) -> anyhow::Result<Arc<Self>> {
        make_dir(MOUNTS_DIR.as_ref(), 0o700)?;
        let (locked, unlocked) = Default::default();
        Ok(Arc::new(Self { claims, node_name: node_name.to_owned(), locked, unlocked }))
    }

    /// `name` must be a single path component.
    pub(super) fn lock(&self, name: &str) -> Result<Locked<'_>, Error> {
        let mut locked = self.locked.lock();
        self.unlocked.wait_while_for(&mut locked, |locked| locked.contains(name), LOCK_TIMEOUT);
        if !locked.insert(name.to_owned()) {
            return Err(Error::Busy(format!("saving or mounting {name}")));
        }
        Ok(Locked { all: self, name: name.to_owned(), mount: self.mount(name) })
    }

    /// Stops a mount in the background, if it exists and nothing uses it.
    pub(super) fn release(self: &Arc<Self>, name: &str) -> anyhow::Result<()> {
        let (this, name) = (Arc::clone(self), name.to_owned());
        let release = move || match this.lock(&name).and_then(|it| Ok(it.stop_if_unused()?)) {
            Ok(_) | Err(Error::Busy(_)) => {}
            Err(error) => log::warn!("the mount of {name} will be stopped later: {error}"),
        };
        std::thread::Builder::new().spawn(release).map(drop).context("cannot start a thread")
    }

    /// Upgrades the mounts that pods use, and releases the others.
    pub(super) fn maintain_all(self: &Arc<Self>) -> Result<(), Error> {
        let table = MountEntry::all().context("cannot read the mount table")?;
        for (name, _) in Dir::open(MOUNTS_DIR.as_ref())?.names()? {
            let name = name.to_string_lossy();
            let mount = self.mount(&name);
            match is_bound(&mount, &table) {
                true => mount.upgrade()?,
                false => self.release(&name)?,
            }
        }
        Ok(())
    }

    fn mount(&self, name: &str) -> Mount {
        let mut mount = self.claims.0.shared.mount.clone();
        mount.dir = Path::new(MOUNTS_DIR).join(name);
        mount.options.insert(0, MEMORY_OPTION.to_owned());
        mount
    }
}

impl Locked<'_> {
    /// Returns the root of the mount if it is running. Fails while pods have a fenced mount.
    pub(super) fn running(&self) -> Result<Option<Dir>, Error> {
        if !self.mount.is_alive()? {
            return Ok(None);
        }
        let root = self.root()?;
        if root.attribute("", REVOKED_ATTRIBUTE)?.as_deref() != Some("1") {
            return Ok(Some(root));
        }
        drop(root);
        if self.stop_if_unused()? { Ok(None) } else { Err(self.lost()) }
    }

    /// Takes the next generation of a volume's hold, and mounts the volume.
    pub(super) fn start_holding(&self, volume: &Volume, options: &str) -> Result<Dir, Error> {
        let (directory, generation) = (volume.container.directory, volume.generation);
        let node = self.all.node_name.clone();
        // The pods of a dead mount stay fenced if another node has had the claim since.
        if volume.last_node.as_ref() != Some(&node) && !self.stop_if_unused()? {
            return Err(self.lost());
        }
        match &volume.holder {
            Some(Holder { is_recallable: true, .. }) => {
                self.all.claims.change(directory, Change::Recall { generation })?;
            }
            Some(Holder { node: holder, .. }) if *holder != node => {
                return Err(Error::Unavailable(format!(
                    "node {holder} holds this ReadWriteOnce claim until its pods have stopped and their writes are saved. A Deployment needs the strategy Recreate, or a ReadWriteMany claim"
                )));
            }
            // The new mount closes the sessions of this node's dead ones.
            _ => {}
        }
        let hold = Hold { directory, generation: generation + 1, nonce: SystemRandom.u64(), node };
        self.start(volume, &format!("hold={hold},{options}"))
    }

    pub(super) fn start(&self, volume: &Volume, options: &str) -> Result<Dir, Error> {
        let mut mount = self.mount.clone();
        mount.options.push(options.to_owned());
        mount.start(&(self.all.claims.0.cluster)()?, &volume.path)?;
        self.root()
    }

    /// Saves the mount's changes however long that takes, and then ends it with its hold. Returns
    /// false if pods use it.
    pub(super) fn stop_if_unused(&self) -> anyhow::Result<bool> {
        let (mount, at) = (&self.mount, self.mount.path());
        if !mount.dir.exists() {
            return Ok(true);
        }
        if is_bound(mount, &MountEntry::all()?) {
            return Ok(false);
        }
        let log = default_log(&default_run_dir(), &at);
        if mount.is_alive()?
            && let Err(error) = Dir::open(&at).and_then(|root| sync(&root))
        {
            log::warn!("{error}: {} says whether data was parked", log.display());
        }
        if let Some(daemon) = Running::read(&mount.run_file()) {
            daemon.stop(EXIT_TIMEOUT)?;
        }
        bind::remove(&at).with_context(|| format!("{} cannot be removed", at.display()))?;
        fs::remove_dir_all(&mount.dir)?;
        // Only the log says which files the parked data belongs to. A reply that races with the
        // unmount fails harmlessly.
        let matters = |line: &str| line.contains("ERROR") && !line.contains("send FUSE reply");
        if fs::read_to_string(&log).is_ok_and(|text| !text.lines().any(matters)) {
            remove_if_exists(&log)?;
        }
        Ok(true)
    }

    fn lost(&self) -> Error {
        Error::Unavailable(format!(
            "node {} has lost this claim to another node, or was revoked: delete the claim's old pods on this node, and look for their unsaved data in its /var/spool/okapifs/parked",
            self.all.node_name
        ))
    }

    /// The descriptor cannot lead to the local directory beneath the mount.
    fn root(&self) -> Result<Dir, Error> {
        let root = Dir::open(&self.mount.path())?;
        root.attribute("", REVOKED_ATTRIBUTE)?.context("the mount has just ended: try again")?;
        Ok(root)
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        self.all.locked.lock().remove(&self.name);
        self.all.unlocked.notify_all();
    }
}

/// Saves all changes on a mount. Fails if any were lost without a program being told.
pub(super) fn sync(root: &Dir) -> Result<(), PathError> {
    sync_and_report(&root.file("", OFlags::DIRECTORY)?).map_err(root.error(""))
}

/// Returns true for one of the driver's mounts, even where another mount of `/run` shows it again.
pub(super) fn is_own(entry: &MountEntry) -> bool {
    entry.mountpoint.to_string_lossy().contains("/run/okapifs-csi/")
}

/// Returns true if a pod has a bind mount of it.
fn is_bound(mount: &Mount, table: &[MountEntry]) -> bool {
    let at = mount.path();
    let mut own = table.iter().filter(|entry| entry.mountpoint == at);
    own.any(|own| table.iter().any(|entry| entry.device == own.device && !is_own(entry)))
}
